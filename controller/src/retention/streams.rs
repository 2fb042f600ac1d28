//! Retention for journals that hold only streams: which snapshots the recovery window needs, and which range entries
//! expire. A range entry is a journal file that holds one range of a stream, and a span is a gapless series of ranges.
//!
//! Entries expire strictly oldest first, so a single position in the catalog tells readers how much has been deleted.

use super::{RetentionDecision, age, deletion_suspension, is_usable, journal_snapshots, wal::JournalExpiry};
use crate::{
    anomalies::holds_journal,
    catalog::{
        Queries,
        apply::GC_BATCH,
        model::{Now, Snapshot, SnapshotState, Source},
        query::ranges::{RangeQueries as _, Span},
    },
    error::Result,
    policies::CompiledPolicy,
};
use holdfast_core::{SnapshotId, StreamPosition, StreamRange, UnixMillis, limits};

/// A range entry cannot be undeleted. To compensate, it is retained for this long after it leaves the recovery window,
/// and after any change of policy.
const GRACE_MS: u64 = limits::UNDO_PERIOD_MS;
/// A snapshot without a stream position may have been taken from a database replica, which is assumed to lag by at most
/// this long.
const REPLICA_LAG_MS: u64 = 3600 * 1000;

/// Returns the next batch of a source's range entries to delete; `None` while all must be retained.
pub fn expired_ranges(
    view: &impl Queries,
    source: &Source,
    policy: Option<&CompiledPolicy>,
    now: Now,
) -> Result<Option<JournalExpiry>> {
    unneeded_ranges(view, source, policy, now, GC_BATCH)
}

/// Like [`expired_ranges`], with batches of up to `max` entries.
pub(super) fn unneeded_ranges(
    view: &impl Queries,
    source: &Source,
    policy: Option<&CompiledPolicy>,
    now: Now,
    max: usize,
) -> Result<Option<JournalExpiry>> {
    if !source.has_stream_journal() || source.open_session.is_some() {
        return Ok(None);
    }
    let history = view.history_hash(&source.source)?;
    let Some(needed) = needed_ranges(view, source, policy, now)? else {
        return Ok(None);
    };
    let (mut files, mut has_remaining) = (Vec::new(), false);
    // Collect entries until the first one that is needed, or until the batch is full. Returning `false` stops the
    // iteration.
    view.each_range(source, None, |range, file| {
        has_remaining = files.len() == max || needed.includes(&range, file.at);
        if !has_remaining {
            files.push(file.name);
        }
        !has_remaining
    })?;
    // Keep the newest entry, because the agent's follower task resumes from it.
    if !has_remaining && needed != NeededRanges::NOTHING && source.is_followed() {
        files.pop();
    }
    Ok((!files.is_empty()).then(|| JournalExpiry {
        generation: source.generation(),
        files,
        history,
    }))
}

/// Retains the base snapshots needed to restore to any time in the window, unless another rule already retains them.
pub(super) fn keep_bases(
    view: &impl Queries,
    source: &Source,
    newest_first: &mut [RetentionDecision],
    window: u64,
) -> Result<()> {
    // Fast path: usually the journal need not be read.
    if newest_first.iter().all(|decision| !decision.stays.is_empty()) {
        return Ok(());
    }
    let snapshots = newest_first.iter().map(|decision| &decision.snapshot);
    let bases = window_bases(snapshots, &view.spans(source)?, window);
    let bases: Vec<SnapshotId> = bases.iter().map(|base| base.id).collect();
    for decision in newest_first {
        if decision.stays.is_empty() && bases.contains(&decision.snapshot.id) {
            decision.stays.push("base backup for the recovery window".into());
        }
    }
    Ok(())
}

/// Determines which range entries must be retained. Returns `None` while nothing may be deleted.
fn needed_ranges(
    view: &impl Queries,
    source: &Source,
    policy: Option<&CompiledPolicy>,
    now: Now,
) -> Result<Option<NeededRanges>> {
    let name = &source.source;
    let snapshots = journal_snapshots(view, name)?;
    let Some(journal) = &source.journal else {
        return Ok(None);
    };
    if deletion_suspension(view, &snapshots)?.is_some() || holds_journal(view, name)? {
        return Ok(None);
    }
    if let Some(deleted) = journal.deleted {
        return Ok((now.since(deleted) >= GRACE_MS).then_some(NeededRanges::NOTHING));
    }
    let Some(policy) = policy.filter(|policy| policy.policy.keep.is_some()) else {
        return Ok(None);
    };
    let window = policy.recovery_window_ms()?;
    let assigned_at = view
        .source_plan(name)?
        .map_or(now.date, |assignment| assignment.assigned_at);
    let is_grace_over = now.date.saturating_sub(assigned_at.max(policy.record.changed_at)) >= GRACE_MS;
    if !is_grace_over || (source.is_journal_only() && window.is_none()) {
        return Ok(None);
    }
    // The entries of a deleted host expire once its last snapshot is gone and its retention period is over.
    if let Some(retirement) = view.retirement(name)?
        && snapshots.is_empty()
    {
        return Ok(retirement.is_over(now).then_some(NeededRanges::NOTHING));
    }
    // Ages count from the newest data, so nothing expires while the source is not being recorded.
    let newest = now.date.min(journal.last_at.max(source.latest_at));
    let spans = if snapshots.is_empty() {
        Vec::new()
    } else {
        view.spans(source)?
    };
    Ok(Some(NeededRanges::of(&snapshots, &spans, window, newest)))
}

/// The limits of the retained data: a range entry is needed if it ends at or after either `position` or `time`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NeededRanges {
    position: Option<StreamPosition>,
    time: UnixMillis,
}

impl NeededRanges {
    const NOTHING: Self = Self {
        position: None,
        time: UnixMillis::MAX,
    };

    /// Computes the limits. `newest` is the time of the source's newest data, where the window ends.
    ///
    /// `newest_first` includes deleted snapshots, which keep their ranges while they can be undeleted. Without a
    /// window, every snapshot keeps its ranges.
    fn of(newest_first: &[Snapshot], spans: &[Span], window: Option<u64>, newest: UnixMillis) -> Self {
        let mut time = newest.saturating_sub(window.unwrap_or(0).saturating_add(GRACE_MS));
        // The sequence number of the oldest snapshot from which the stream must be replayable.
        let first_base = match window {
            Some(window) => {
                let bases = window_bases(newest_first.iter(), spans, window);
                bases.iter().map(|base| base.sequence).min()
            }
            None => Some(0),
        };
        let positions = newest_first
            .iter()
            .filter(|snapshot| {
                snapshot.state == SnapshotState::Deleted
                    || first_base.is_some_and(|first| snapshot.sequence >= first)
            })
            .filter_map(|snapshot| snapshot.position)
            .filter(|position| spans.iter().any(|span| span.contains(*position)));
        // An imported snapshot has no position in the catalog, but a restore finds one in the snapshot itself and
        // replays from there. So the ranges after a snapshot without a position are retained by time instead.
        let mut usable = newest_first.iter().filter(|snapshot| is_usable(snapshot));
        let newest_before_window = window
            .zip(usable.clone().next())
            .and_then(|(window, latest)| usable.find(|snapshot| age(snapshot, latest) >= window));
        let first_needed = newest_before_window.map_or(0, |snapshot| snapshot.sequence);
        for snapshot in newest_first {
            if snapshot.position.is_none() && snapshot.sequence >= first_needed {
                time = time.min(snapshot.started_at.saturating_sub(REPLICA_LAG_MS));
            }
        }
        Self {
            position: positions.min(),
            time,
        }
    }

    /// Whether an entry is needed. `stored_at` is the controller's timestamp of the entry, which an agent's clock
    /// cannot affect.
    fn includes(&self, range: &StreamRange, stored_at: UnixMillis) -> bool {
        range.last_time.max(stored_at) >= self.time
            || self
                .position
                .is_some_and(|position| range.end_position() >= position)
    }
}

/// Selects the base snapshots of each span that reaches into the window. The base is the span's newest snapshot from
/// before the window, or else its first snapshot. The snapshot that will become the next base is selected too.
fn window_bases<'s>(
    newest_first: impl Iterator<Item = &'s Snapshot>,
    spans: &[Span],
    window: u64,
) -> Vec<&'s Snapshot> {
    let usable: Vec<&Snapshot> = newest_first.filter(|snapshot| is_usable(snapshot)).collect();
    let Some(newest) = usable.first().copied() else {
        return Vec::new();
    };
    let is_before_window = |snapshot: &Snapshot| age(snapshot, newest) >= window;
    // Positions after `stored_end` exist only in the stream tail so far, so their spans are not known. Keep every
    // snapshot in the window that has such a position.
    let stored_end = spans.last().map(|span| span.range.end_position());
    let mut kept = usable.clone();
    kept.retain(|snapshot| snapshot.position > stored_end && !is_before_window(snapshot));
    for span in spans.iter().rev() {
        let mut in_span = usable.clone();
        in_span.retain(|snapshot| snapshot.position.is_some_and(|position| span.contains(position)));
        let Some(base) = in_span
            .iter()
            .find(|base| is_before_window(base))
            .or(in_span.last())
            .copied()
        else {
            continue;
        };
        // The last span of a stream that is behind may still grow into the window.
        let may_grow = spans.last() == Some(span)
            && newest
                .position
                .is_some_and(|position| position.stream == span.range.stream);
        let reaches_window = newest.finished_at.saturating_sub(span.range.last_time) <= window;
        if !is_before_window(base) || reaches_window || may_grow {
            kept.push(base);
            kept.extend(in_span.iter().rfind(|next| age(base, next) >= window).copied());
        }
        if is_before_window(base) {
            break;
        }
    }
    kept
}

#[cfg(test)]
mod tests;
