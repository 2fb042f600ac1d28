//! The timetable of a source whose policy has an adaptive interval. It is derived from the source's snapshots.

use super::forecast::{newest_restorable, newest_restorable_of};
use crate::{
    catalog::{Queries, model::Snapshot, query::groups::GroupQueries as _},
    error::Result,
    policies::CompiledPolicy,
};
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_policy::{Bounds, Interval, Sample, Timetable};

/// The current interval of a source and the resulting timetable, or `None` if its policy is not adaptive.
///
/// The interval counts from the newest restorable snapshot, so that backups which fail or lose files never postpone a
/// deadline.
pub(super) fn adapt(
    view: &impl Queries,
    policy: &CompiledPolicy,
    name: &SourceRef,
    now: UnixMillis,
) -> Result<Option<(Interval, Timetable)>> {
    let Some(bounds) = policy.timetable.bounds() else {
        return Ok(None);
    };
    // A source that its group schedules does not adapt, because a group always uses the policy's longest interval.
    if view.scheduling_group(name)?.is_some() {
        return Ok(None);
    }
    let Some(source) = view.source(name)? else {
        return Ok(None);
    };
    // Ignore timestamps in the future, which come from a wrong clock. With `since` at 0, a backup is due at once.
    let newest = newest_restorable(view, &source)?.filter(|newest| newest.started_at <= now);
    let (since, samples) = match newest {
        Some(newest) if newest.is_extra => {
            // Extra backups show the rate of change, but must not postpone the scheduled one.
            let regular = newest_restorable_of(view, &source, |snapshot| !snapshot.is_extra)?;
            let since = regular.map(|regular| regular.started_at).filter(|at| *at <= now);
            (since.unwrap_or(0), samples(view, newest)?)
        }
        Some(newest) => (newest.started_at, samples(view, newest)?),
        None if source.created_at <= now => (source.created_at, Vec::new()),
        None => (0, Vec::new()),
    };
    let interval = bounds.interval(&samples);
    Ok(Some((interval, policy.timetable.with_interval(interval, since))))
}

/// Samples a snapshot and its direct predecessors, including deleted ones. Sampling across a gap would understate the
/// rate of change.
fn samples(view: &impl Queries, newest: Snapshot) -> Result<Vec<Sample>> {
    let sample = |snapshot: &Snapshot| Sample {
        at: snapshot.started_at,
        new: snapshot.stats.bytes_new,
        size: snapshot.stats.bytes,
    };
    let recent = view.snapshots_of(&newest.source, None, Bounds::SAMPLES)?.items;
    let (mut samples, mut newer) = (vec![sample(&newest)], newest);
    for older in recent {
        if older.sequence + 1 == newer.sequence || newer.prev_root_hash == Some(older.root_hash) {
            samples.push(sample(&older));
            newer = older;
        }
    }
    Ok(samples)
}
