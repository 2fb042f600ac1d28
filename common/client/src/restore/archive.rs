//! Selects the generation of a source's journal that a restore reads, and warns about commits that are not archived.
//!
//! Each `journal reset` closes the current *generation* of the journal and starts a new one. The *stream tail* is the
//! newest WAL, which the controllers have not stored in a journal page yet.

use super::RecoveryOptions;
use crate::{
    address::{Address, At},
    cluster::Cluster,
    format::short_time,
    journal::{self, Journal},
    latest::{self, Purpose},
    notice::Notice,
    rows::SnapshotRow,
};
use holdfast_core::{Generation, Result, SourceRef, StreamRange, UnixMillis, fault::conflict};
use holdfast_driver_postgres::restore::{Lineage, RecoveryTarget, TargetTimeline};
use holdfast_postgres::TimelineId;
use holdfast_proto::{node_role, v1};
use holdfast_restore::{StreamTail, read_tail};
use std::sync::Arc;

/// A timeline is normally recorded within this time after its promotion.
const RECORD_DELAY_MS: u64 = 60_000;

/// The WAL of one generation of a journal.
pub(super) struct Archive {
    pub listing: Journal,
    pub generation: Generation,
    pub tail: Arc<StreamTail>,
}

impl Archive {
    async fn list(cluster: &Cluster, source: &SourceRef, generation: Generation) -> Result<Self> {
        // The stream tail is read first, because its frames may move into a journal page during the listing.
        let mut tail = read_tail(cluster.connection.clone(), source, Some(generation)).await?;
        let mut listing = journal::journal(cluster, source, Some(generation)).await?;
        // Keep only WAL. The journal may also hold the streams of other source kinds.
        tail.frames.retain(|frame| frame.range.stream.is_timeline());
        listing.files.retain(|file| {
            StreamRange::from_entry_name(&file.name).is_none_or(|range| range.stream.is_timeline())
        });
        Ok(Self {
            listing,
            generation,
            tail: Arc::new(tail),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.listing.files.is_empty() && self.tail.frames.is_empty()
    }

    fn lineage(&self) -> Lineage {
        Lineage::new((self.listing.files.iter()).map(|file| (file.name.as_str(), file.kept_millis)))
    }

    /// Returns the newest generation that has a timeline, among this one and those from which it inherits. Without one,
    /// returns this generation.
    async fn with_timeline(
        self,
        cluster: &Cluster,
        source: &SourceRef,
        timeline: TimelineId,
    ) -> Result<Self> {
        let mut earlier: Option<Self> = None;
        loop {
            let examined = earlier.as_ref().unwrap_or(&self);
            let lineage = examined.lineage();
            if lineage.branch(timeline).is_some() {
                return Ok(earlier.unwrap_or(self));
            }
            if lineage.inheritance().is_none() || examined.generation.is_first() {
                return Ok(self);
            }
            earlier = Some(Self::list(cluster, source, Generation(examined.generation.0 - 1)).await?);
        }
    }
}

/// Selects the journal generation for an address and a recovery target. Returns it, and the later generations that
/// continue its history.
pub(super) async fn select(
    cluster: &Cluster,
    address: &Address,
    options: &RecoveryOptions,
) -> Result<(Archive, Vec<Archive>)> {
    let target = options.target()?;
    let target = target.as_ref();
    let source = &address.source;
    let summary = journal::journal_summary(cluster, source).await?;
    let current = Generation(summary.current_generation);
    let deadline = finish_deadline(address, target);
    // Find the snapshot that determines the generation.
    let base = match address.at {
        // A journal that was never reset has only one generation, so no snapshot has to be looked up.
        _ if current.is_first() => None,
        At::Snapshot(_) => Some(cluster.resolve_to(Purpose::Examine, address, false).await?),
        _ => {
            let is_base_before_deadline = |row: &SnapshotRow| {
                latest::is_base(row) && deadline.is_none_or(|deadline| row.finished_millis <= deadline)
            };
            cluster
                .snapshots(Some(source), false)
                .await?
                .into_iter()
                .find(is_base_before_deadline)
        }
    };
    let generation = base.map_or(current, |row| Generation::of_snapshot(row.sequence));

    let mut archive = Archive::list(cluster, source, generation).await?;
    if let Some(TargetTimeline::Is(timeline)) = options.timeline
        && !matches!(address.at, At::Snapshot(_))
    {
        archive = archive.with_timeline(cluster, source, timeline).await?;
    }
    let generation = archive.generation;

    // Warn about commits that the restore cannot recover.
    let ends_with_backup = match target {
        Some(target) => *target == RecoveryTarget::Immediate,
        None => matches!(address.at, At::Snapshot(_)),
    };
    // No WAL after the backup is replayed, so the warnings below do not apply.
    if ends_with_backup {
        return Ok((archive, Vec::new()));
    }
    let is_latest = deadline.is_none() && target.is_none_or(|target| *target == RecoveryTarget::Latest);
    if is_latest && let Some(recoverable) = unfollowed_primary(&summary) {
        refuse_unfollowed_primary(source, &recoverable.text, &recoverable.remedy, options)?;
    }
    let mut later: Vec<Archive> = Vec::new();
    for next in (generation.0 + 1..=current.0).take_while(|_| follows_survivor(options)) {
        let next = Archive::list(cluster, source, Generation(next)).await?;
        let Some((inheritance, replaced_at)) = next.lineage().inheritance() else {
            break;
        };
        let left_at = later
            .last()
            .unwrap_or(&archive)
            .lineage()
            .left_at(inheritance.fork);
        if deadline.is_some_and(|deadline| {
            (left_at.saturating_sub(RECORD_DELAY_MS)..replaced_at).contains(&deadline)
        }) {
            cluster.notices.once(Notice::Warning(format!(
                "this recovery follows the surviving history, so it omits the commits that only the discarded timeline {0} \
                 has; to recover that timeline instead, use --timeline {0}",
                inheritance.discarded
            )));
        }
        later.push(next);
    }
    if later.last().unwrap_or(&archive).generation != current {
        cluster.notices.warn(format!(
            "the journal of {source} was reset after this backup; WAL archived after the reset is not \
             recovered"
        ));
        let closed_generation = summary
            .closed
            .iter()
            .find(|closed| closed.generation == generation.0);
        // `refused_at` is 0 unless the controllers refused WAL of that generation before the reset.
        if let Some(closed) = closed_generation
            && closed.refused_at > 0
        {
            let (since, until) = (short_time(closed.refused_at), short_time(closed.closed_at));
            cluster
                .notices
                .warn(format!("WAL was refused from {since} until the reset at {until}"));
        }
    } else if let Some(recoverable) = summary.recoverable.filter(|_| later.is_empty()) {
        // `recoverable` describes how far the archive reaches. It has a `remedy` only if the archive has a problem.
        if archive.is_empty() {
            cluster.notices.warn(format!(
                "no WAL of {source} is archived: the restore ends with the backup, and later commits are missing"
            ));
        } else if !recoverable.remedy.is_empty()
            && (recoverable.reason == node_role::TWO_PRIMARIES || deadline.is_none_or(|deadline| deadline > recoverable.until))
            // A position may be before the problem or on another timeline. The plan checks the WAL up to it.
            && !matches!(target, Some(RecoveryTarget::Lsn(_)))
        {
            // A restore may select the journal more than once.
            cluster.notices.once(Notice::Warning(format!(
                "according to its archive, {source} is {}",
                recoverable.text
            )));
        }
    }
    Ok((archive, later))
}

/// How far a source is recoverable, if it has a primary whose commits the journal does not receive.
pub fn unfollowed_primary(summary: &v1::ListJournalResponse) -> Option<&v1::Recoverable> {
    let is_unfollowed = |recoverable: &&v1::Recoverable| {
        matches!(
            recoverable.reason.as_str(),
            node_role::PROMOTED | node_role::TWO_PRIMARIES
        )
    };
    summary.recoverable.as_ref().filter(is_unfollowed)
}

/// Refuses the latest state of a source with such a primary, unless the options choose a timeline, accept the loss or
/// restore a standby. `limit` describes how far the source is recoverable.
pub fn refuse_unfollowed_primary(
    source: &SourceRef,
    limit: &str,
    remedy: &str,
    options: &RecoveryOptions,
) -> Result<()> {
    if !follows_survivor(options) || options.accept_loss || options.standby {
        return Ok(());
    }
    let hint = format!("{remedy}; to restore without that server's commits, add --accept-loss");
    Err(conflict(format!("{source} is {limit}")).with_hint(hint))
}

/// Whether the options leave the choice of the timeline to the recorded history.
fn follows_survivor(options: &RecoveryOptions) -> bool {
    options
        .timeline
        .is_none_or(|timeline| timeline == TargetTimeline::Latest)
}

/// The time by which the snapshot must have finished: the earlier of the target's time and the address's time.
fn finish_deadline(address: &Address, target: Option<&RecoveryTarget>) -> Option<UnixMillis> {
    let target_time = match target {
        Some(RecoveryTarget::Time(time)) => UnixMillis::try_from(time.as_millisecond()).ok(),
        _ => None,
    };
    let address_time = match address.at {
        At::Time(time) => Some(time),
        _ => None,
    };
    target_time.into_iter().chain(address_time).min()
}
