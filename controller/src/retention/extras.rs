//! Thins the extra snapshots that `max_replay` creates. They only shorten recoveries, so they take no part in a policy's
//! rules, and are not the base from which WAL is retained.

use super::{RetentionDecision, age, is_base, is_usable};
use crate::{
    catalog::{Queries, model::Snapshot},
    error::Result,
};
use holdfast_core::{Generation, SnapshotId};
use holdfast_policy::{RetentionCandidate, recent_extras};
use holdfast_postgres::{Lsn, Segment, segment_size_of};
use std::{collections::HashMap, iter::successors};

/// Returns the reason for each extra snapshot that is retained for its own sake.
pub(super) fn reasons(
    newest_first: &[Snapshot],
    candidate: impl Fn(&Snapshot) -> RetentionCandidate,
) -> HashMap<SnapshotId, &'static str> {
    let mut reasons = HashMap::new();
    let Some(newest) = newest_first.first() else {
        return reasons;
    };
    let extras = Vec::from_iter(newest_first.iter().filter(|snapshot| snapshot.is_extra));
    let candidates = Vec::from_iter(extras.iter().copied().map(&candidate));
    for (extra, is_recent) in extras
        .into_iter()
        .zip(recent_extras(&candidate(newest), &candidates))
    {
        // If the next full read finds a missed change, this is the last good snapshot.
        if extra.sequence == newest.full_read {
            reasons.insert(extra.id, "full read on which the increments build");
        } else if is_recent {
            reasons.insert(extra.id, "recent extra backup");
        }
    }
    reasons
}

/// Retains the extra snapshots in the recovery window that the WAL of the previous snapshot does not reach.
pub(super) fn keep_after_gaps(
    view: &impl Queries,
    newest_first: &mut [RetentionDecision],
    window: u64,
) -> Result<()> {
    let Some(newest) = newest_first.first().map(|decision| &decision.snapshot) else {
        return Ok(());
    };
    let before_window = (newest_first.iter())
        .position(|decision| is_base(&decision.snapshot) && age(&decision.snapshot, newest) >= window);
    let oldest_retained =
        (newest_first.iter()).rposition(|decision| is_base(&decision.snapshot) && !decision.stays.is_empty());
    for index in 0..oldest_retained
        .unwrap_or(0)
        .min(before_window.unwrap_or(usize::MAX))
    {
        let RetentionDecision { snapshot, stays } = &newest_first[index];
        if !snapshot.is_extra || !is_usable(snapshot) || !stays.is_empty() {
            continue;
        }
        let previous = (newest_first[index + 1..].iter()).find(|decision| is_usable(&decision.snapshot));
        if let Some(previous) = previous
            && !leads_to(view, &previous.snapshot, snapshot)?
        {
            (newest_first[index].stays).push("first backup after a gap or a fork in the WAL".into());
        }
    }
    Ok(())
}

/// Whether two snapshots are on one timeline, and the journal has every segment between them.
fn leads_to(view: &impl Queries, older: &Snapshot, newer: &Snapshot) -> Result<bool> {
    let generation = Generation::of_snapshot(newer.sequence);
    let ends = older
        .wal
        .as_ref()
        .zip(newer.wal.as_ref())
        .and_then(|(older, newer)| {
            let size = segment_size_of(&newer.last, Lsn(newer.stop_lsn))?;
            Some((
                Segment::parse(&older.last, size).ok()?,
                Segment::parse(&newer.first, size).ok()?,
            ))
        });
    let Some((from, to)) = ends else {
        return Ok(false);
    };
    if from.timeline() != to.timeline() || Generation::of_snapshot(older.sequence) != generation {
        return Ok(false);
    }
    for segment in successors(Some(from), |segment| segment.next()).take_while(|segment| *segment < to) {
        if (view.journal_file(&newer.source, generation, &segment.to_string())?).is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
