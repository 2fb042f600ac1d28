//! Records the schedule of maintenance tasks, and removes tombstones and old history.

use super::{Context, Outcome, jobs::history, refuse, snapshots, storage::gc};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    maintenance::{Horizon, MaintenanceChange, MaintenanceRecord},
    merges::is_deletion_paused,
    query::Queries as _,
};
use holdfast_core::{PackId, SnapshotId};
use std::collections::BTreeSet;

pub(super) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &MaintenanceChange) -> Outcome {
    let mut record = MaintenanceRecord::read(&*cx.txn)?;
    match change {
        MaintenanceChange::Schedule { task, at } => {
            record.due.insert(task.clone(), *at);
        }
        MaintenanceChange::EndLongCollection => {
            if let Some(run) = cx.txn.gc_run()? {
                record.long_collection = Some((run.started_at, cx.now));
            }
        }
        MaintenanceChange::AdvanceHorizon => {
            record.horizon = Some(Horizon {
                index: cx.index,
                time: snapshots::now(cx)?,
                cleared: BTreeSet::new(),
            });
        }
        MaintenanceChange::ClearStore { horizon, store } => {
            if let Some(current) = record
                .horizon
                .as_mut()
                .filter(|current| current.index == *horizon)
            {
                current.cleared.insert(*store);
            }
        }
        MaintenanceChange::RemoveTombstones { packs, roots } => {
            let horizon = expired_horizon(cx, record)?;
            return remove_tombstones(cx, &horizon, packs, roots);
        }
        MaintenanceChange::RemoveHistory => {
            let horizon = expired_horizon(cx, record)?;
            return history::remove_expired(cx, horizon.time.date).map(Reply::Count);
        }
    }
    cx.txn.put(vec![keys::MAINTENANCE], &record)?;
    Ok(Reply::Done)
}

/// Records that a secondary store is being removed, so that its tombstones are kept in case it is added again.
pub(super) fn record_store_removal<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome<()> {
    let mut record = MaintenanceRecord::read(&*cx.txn)?;
    // Below level 11, there is no horizon, so all versions get the same result.
    if record.horizon.is_some() {
        record.store_removed = Some(snapshots::now(cx)?);
        cx.txn.put(vec![keys::MAINTENANCE], &record)?;
    }
    Ok(())
}

/// Refuses a removal while the horizon is recent, or while another history of the catalog may have to be merged.
fn expired_horizon<R: Read>(cx: &Context<'_, '_, R>, record: MaintenanceRecord) -> Outcome<Horizon> {
    if is_deletion_paused(&*cx.txn)? {
        return refuse::conflict("retention is paused");
    }
    match record.horizon {
        Some(horizon) if horizon.is_expired(snapshots::now(cx)?) => Ok(horizon),
        _ => refuse::conflict("no records are old enough to be removed"),
    }
}

fn remove_tombstones<R: Read>(
    cx: &mut Context<'_, '_, R>,
    horizon: &Horizon,
    packs: &[PackId],
    roots: &[SnapshotId],
) -> Outcome {
    gc::check_batch(packs.len() + roots.len())?;
    for id in packs {
        if cx
            .txn
            .pack_deleted_at(*id)?
            .is_some_and(|index| horizon.covers_pack(index))
        {
            cx.txn.delete(keys::pack_deleted(*id));
        }
    }
    for id in roots {
        if cx
            .txn
            .root_forgotten_at(*id)?
            .is_some_and(|at| horizon.covers_root(at))
        {
            cx.txn.delete(keys::root_forgotten(*id));
        }
    }
    Ok(Reply::Done)
}
