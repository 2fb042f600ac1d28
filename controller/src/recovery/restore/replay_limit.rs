//! Determines how far the journal can be replayed from a PostgreSQL backup, or from the base of a stream.

use super::postgres::{recoverable_from, segments, written_at};
use crate::{catalog::Queries, cluster::mirror::tail_spans::TailSpans, error::Result};
use holdfast_core::{SnapshotId, UnixMillis};
use holdfast_postgres::Limit;

/// The point at which replay ends.
pub(crate) struct ReplayLimit {
    /// No later commit can be recovered.
    pub until: UnixMillis,
    pub gap: Option<Gap>,
}

/// A WAL segment that is missing from the archive although later ones are present.
pub(crate) struct Gap {
    pub segment: String,
    /// A target time that a restore can reach despite the gap. PostgreSQL stops at a target only when it reads a later
    /// commit, so this time precedes the last segment before the gap.
    pub safe_target: UnixMillis,
}

/// Returns how far replay can go from a snapshot; `None` if the catalog does not know the snapshot's WAL.
pub(crate) fn replay_limit(
    view: &impl Queries,
    tails: &TailSpans,
    snapshot: SnapshotId,
) -> Result<Option<ReplayLimit>> {
    let Some(snapshot) = view.snapshot(snapshot)? else {
        return Ok(None);
    };
    if let Some(until) = super::stream::stored_until(view, tails, &snapshot)? {
        return Ok(Some(ReplayLimit { until, gap: None }));
    }
    let Some(found) = recoverable_from(view, tails, &snapshot, UnixMillis::MAX)? else {
        return Ok(None);
    };
    let gap = match found.limit {
        Limit::Gap(segment) => Some(Gap {
            segment: segment.to_string(),
            safe_target: (segments(view, &snapshot, UnixMillis::MAX)?.iter())
                .map(|file| written_at(file).min(file.at))
                .filter(|at| *at < found.until)
                .fold(snapshot.finished_at, u64::max),
        }),
        _ => None,
    };
    Ok(Some(ReplayLimit {
        until: found.until,
        gap,
    }))
}
