//! Records missed deadlines, failed backups and lost files until they are resolved. A source's `Shortfall` record holds
//! these problems.

use crate::{
    apply::{Context, Outcome},
    command::{NewSnapshot, Reply},
    keys,
    kv::Read,
    model::{Deadline, FileCount, Loss, RunStats, Session, Shortfall, Source},
    query::Queries,
};
use holdfast_core::{JobId, SourceRef, UnixMillis, limits};
use holdfast_policy::{DataKind, Unit, items::Observation, lost_most};

/// Modifies the `Shortfall` record of a source. An empty record is not stored.
pub(crate) fn update<R: Read, T>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    change: impl FnOnce(&mut Shortfall) -> T,
) -> Outcome<T> {
    let before = cx.txn.shortfall(source)?;
    let mut shortfall = before.clone();
    let result = change(&mut shortfall);
    if shortfall == before {
        return Ok(result);
    }
    if shortfall == Shortfall::default() {
        cx.txn.delete(keys::shortfall(source));
    } else {
        cx.txn.put(keys::shortfall(source), &shortfall)?;
    }
    Ok(result)
}

/// Records a backup deadline that can no longer be postponed. Only a newer restorable snapshot clears it.
pub(crate) fn record_deadline<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    deadline: Deadline,
) -> Outcome {
    if cx.txn.source(source)?.is_some() {
        update(cx, source, |shortfall| shortfall.deadline = Some(deadline))?;
    }
    Ok(Reply::Done)
}

/// Adds the losses of the snapshot that finished `at` this time, and ends those whose data has returned.
pub(super) fn update_losses<R: Read>(
    cx: &mut Context<'_, '_, R>,
    session: &Session,
    details: &NewSnapshot,
    at: UnixMillis,
) -> Outcome<()> {
    let comparison = details.comparison.as_deref().filter(|found| found.tracks_items);
    let is_exempt = comparison.is_some_and(|found| found.is_exempt);
    let unit = match cx.txn.source(&session.source)?.as_ref().map(data_kind) {
        Some(DataKind::Git) => Unit::GitObjects,
        Some(DataKind::Dump) => Unit::Rows,
        _ => Unit::Files,
    };
    let parent = session
        .parent
        .map(|id| cx.txn.snapshot(id))
        .transpose()?
        .flatten();
    let previous_bytes = parent.map_or(0, |parent| parent.stats.bytes);
    let new_bytes = new_bytes(cx, session.job, &details.stats)?;
    let lost = details.file_counts.iter().filter(|count| count.is_lost);
    let reported: Vec<&str> = lost.map(|count| count.path.as_str()).collect();
    let unreadable: Vec<String> = (details.problems.iter())
        .map(|problem| String::from_utf8_lossy(&problem.path).into_owned())
        .collect();
    update(cx, &session.source, |Shortfall { losses, items, .. }| {
        let inventory = (details.inventory.as_deref()).filter(|_| comparison.is_some() && !is_exempt);
        // The file counts track what the history of the items does not, such as mount points.
        let mut counts: Vec<&FileCount> = details.file_counts.iter().collect();
        counts.retain(|count| !(count.is_lost && inventory.is_some() && items.has(&count.path)));
        match inventory {
            Some(inventory) => {
                let backup = Observation {
                    at,
                    previous: session.parent,
                    unit,
                    inventory,
                    reported: &reported,
                    unreadable: &unreadable,
                    new_bytes,
                    grown_bytes: details.stats.bytes.saturating_sub(previous_bytes),
                };
                if comparison.is_some_and(|found| found.forgets_peaks) {
                    items.forget_peaks(&backup);
                }
                items.note(losses, &backup);
            }
            None => items.restart(),
        }
        // As with an anomaly, the exemption makes new snapshots normal, but does not accept the earlier loss.
        for loss in losses
            .iter_mut()
            .filter(|loss| is_exempt && loss.damage.is_some())
        {
            loss.until.get_or_insert(at);
        }
        for count in counts {
            if !count.is_lost {
                // A loss remains while most of the files that the path once had are still missing.
                let has_returned = |loss: &mut Loss| {
                    loss.path == count.path && loss.damage.is_none() && !lost_most(loss.files, count.files)
                };
                for loss in losses.extract_if(.., has_returned) {
                    if comparison.is_some() {
                        items.close(loss, at);
                    }
                }
            } else if losses.len() < limits::FILE_COUNTS_MAX
                && losses
                    .iter()
                    .all(|loss| loss.path != count.path || loss.until.is_some())
            {
                losses.push(Loss {
                    path: count.path.clone(),
                    files: count.files,
                    since: at,
                    last_copy: session.parent,
                    damage: None,
                    until: None,
                });
            }
        }
    })
}

/// The kind of a source's data, which determines what is counted.
pub(super) fn data_kind(source: &Source) -> DataKind {
    holdfast_specs::snapshots(source.kind()).data_kind
}

/// The bytes of a backup that the vault did not have before its job.
pub(super) fn new_bytes<R: Read>(cx: &Context<'_, '_, R>, job: JobId, stats: &RunStats) -> Outcome<u64> {
    // An earlier attempt may have uploaded the new data, so count all data that was read as new.
    let is_retry = cx.txn.job(job)?.is_some_and(|job| job.attempt > 1);
    Ok(stats.bytes_new.max(if is_retry { stats.bytes_read } else { 0 }))
}
