//! Reports the commits that failovers have discarded, and marks the accidents among them.

use super::{Wal, backup_on, scan_wal};
use crate::restore::{Backup, Part, SurvivingHistory};
use holdfast_core::{Generation, Result, UnixMillis};
use holdfast_job::{event::EventId, wal::Mark};
use holdfast_postgres::{Commit, Lsn, SegmentSize, TimelineHistory, TimelineId, WalSurvey};
use holdfast_restore::{
    BlobOpener, Snapshot,
    events::{Cache, Damage, Entry, Event, EventKind, Findings, findings::as_omission},
};

/// A place at which the surviving history left a timeline that has later WAL.
#[derive(Clone, Copy)]
struct Fork {
    discarded: TimelineId,
    position: Lsn,
    /// When it was recorded.
    at: UnixMillis,
}

/// Searches the WAL of a history after `snapshots`, which are sorted oldest first, and lists the commits that it has
/// discarded. With a `cache`, it continues the scans that are saved there.
pub async fn scan_history(
    surviving: &SurvivingHistory,
    snapshots: &[Snapshot],
    newest: &Backup,
    findings: Findings,
    cache: Option<Cache>,
) -> Result<Findings> {
    let mut bases = Vec::new();
    for snapshot in snapshots {
        if surviving.applies_to(snapshot).await? {
            bases.push(snapshot.clone());
        }
    }
    let mut findings = scan_wal(&surviving.journal, &bases, newest, findings, cache).await?;
    if let Some(history) = surviving.timeline() {
        let mut ids = Vec::from_iter(findings.events().map(|event| event.id));
        ids.extend(findings.incidents().iter().map(|entry| entry.event.id));
        ids.retain(|id| {
            matches!(*id, EventId::Postgres(timeline, mark) if timeline <= history.timeline() && !history.holds(timeline, mark.lsn))
        });
        findings.discarded.extend(ids);
    }
    if findings.listing.filter.table.is_some() {
        return Ok(findings);
    }
    let size = newest.manifest.wal_segment_size;
    for part in &surviving.parts {
        for fork in forks(surviving, part) {
            if (findings.query.since..=findings.query.until).contains(&fork.at) {
                add_fork(part, fork, snapshots, size, &mut findings).await?;
            }
        }
    }
    Ok(findings)
}

/// The forks whose discarded WAL is in a generation. A rollback is none, because an administrator chose it.
fn forks(surviving: &SurvivingHistory, part: &Part) -> Vec<Fork> {
    let mut forks = Vec::new();
    for (record, at) in part.lineage.branches() {
        if let Some(discarded) = record.discarded.filter(|_| !record.is_rollback) {
            // The discarded timeline may be a sibling that left their parent earlier.
            let sibling = part
                .lineage
                .branch(discarded)
                .filter(|other| other.parent == record.parent);
            let position = sibling.map_or(record.fork, |other| other.fork.min(record.fork));
            forks.push(Fork {
                discarded,
                position,
                at,
            });
        }
    }
    let next = surviving
        .parts
        .iter()
        .find(|next| next.generation > part.generation);
    if let Some((inheritance, at)) = next.and_then(|next| next.lineage.inheritance()) {
        forks.push(Fork {
            discarded: inheritance.discarded,
            position: inheritance.fork,
            at,
        });
    }
    forks
}

/// Adds the event of a fork, unless it has discarded no commit.
async fn add_fork(
    part: &Part,
    fork: Fork,
    snapshots: &[Snapshot],
    size: SegmentSize,
    findings: &mut Findings,
) -> Result<()> {
    let Fork {
        discarded,
        position,
        at,
    } = fork;
    let wal = Wal::open(&part.journal, size).await?;
    let history = wal.history(discarded);
    let searched = history.clone();
    let search = move |opener: &mut BlobOpener| wal.first_commit(opener, &searched, position);
    let first = match part.journal.reader().blocking(search).await {
        Ok(Some(first)) => first,
        Ok(None) => return Ok(()),
        Err(error) => {
            findings.omit(format!(
                "the discarded WAL of timeline {discarded}: {}",
                as_omission(error)?
            ));
            return Ok(());
        }
    };
    let id = EventId::Postgres(
        history.timeline_at(first.lsn),
        Mark {
            lsn: first.lsn,
            check: 0,
        },
    );
    let damage = Damage {
        kind: EventKind::DiscardedCommits,
        name: format!("timeline {discarded} after {position}"),
        count: None,
        bytes: None,
    };
    let event = Event::new(id, at, vec![damage], format!("first commit at {}", first.lsn));
    findings.listing.add_transaction(Entry::of(event.clone()), id);
    findings.add(event);
    findings.discarded.insert(id);
    // The snapshot selects the generation, within which the number identifies the timeline.
    for snapshot in snapshots.iter().rev() {
        let clear = &snapshot.root().clear;
        if Generation::of_snapshot(clear.sequence) == part.generation
            && backup_on(snapshot, &history).await?.is_some()
        {
            let command = format!(
                "holdfastctl restore {}@{} --latest --timeline {discarded} --to DIR",
                clear.source, clear.snapshot
            );
            findings.restore_commands.insert(id, command);
            break;
        }
    }
    Ok(())
}

impl Wal {
    /// The first commit of a history from a position on.
    fn first_commit(
        &self,
        opener: &mut BlobOpener,
        history: &TimelineHistory,
        from: Lsn,
    ) -> holdfast_restore::Result<Option<Commit>> {
        let mut survey = WalSurvey::replayed_from(from);
        let last = self.ends.get(&history.timeline()).map_or(0, |(last, _)| *last);
        for number in self.size.number_at(from)..=last {
            if let Some(segment) = self.segment(history, number)
                && let Some(name) = self.name(segment)
            {
                survey.begin(segment);
                self.journal.write(opener, &name, &mut survey)?;
            }
            if let Some((first, _)) = survey.commits() {
                return Ok(Some(first));
            }
        }
        Ok(None)
    }
}
