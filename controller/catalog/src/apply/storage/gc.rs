//! Garbage collection, while nothing writes or beside backups: begin, forget, rewrite, condemn, delete, end.

use crate::{
    apply::{Context, Outcome, Stop, refuse, sessions, snapshots},
    command::{PackOutcome, Reply, RewrittenPack},
    keys,
    kv::Read,
    model::{GcRun, SessionState, SnapshotState, VaultUse},
    query::{PackPlace, Queries},
};
use holdfast_core::{ErrorKind, PackId, SnapshotId, SourceRef, count_of};
use std::collections::BTreeSet;

/// Most packs or snapshots of one command: bounds the entry and the batch that it becomes.
pub const GC_BATCH: usize = 1024;

fn check_none_runs<R: Read>(cx: &Context<'_, '_, R>) -> Outcome<()> {
    match cx.txn.gc_run()? {
        Some(run) => refuse(
            ErrorKind::Conflict,
            format!(
                "garbage collection is already running (since entry {})",
                run.fence
            ),
        ),
        None => Ok(()),
    }
}

pub(crate) fn begin_beside<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome {
    check_none_runs(cx)?;
    put_run(cx, true)
}

fn put_run<R: Read>(cx: &mut Context<'_, '_, R>, is_beside: bool) -> Outcome {
    cx.txn.put(
        vec![keys::GC],
        &GcRun {
            fence: cx.index,
            started_at: cx.now,
            is_beside,
        },
    )?;
    Ok(Reply::Gc { fence: cx.index })
}

pub(crate) fn begin<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome {
    check_none_runs(cx)?;
    let (journals, open): (Vec<_>, Vec<_>) = cx
        .txn
        .open_sessions()?
        .into_iter()
        .partition(|session| session.is_journal);
    if let Some(session) = open.first() {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "{} in progress, including {}; try again when no backup is running",
                count_of(open.len(), "backup"),
                session.source
            ),
        );
    }
    // What they sent and is in no page yet they send again: agents hold files until they are kept.
    for session in journals {
        sessions::end(cx, session, SessionState::Closed, "a garbage collection began")?;
    }
    put_run(cx, false)
}

pub(crate) fn end<R: Read>(cx: &mut Context<'_, '_, R>, fence: u64) -> Outcome {
    check(cx, fence, 0)?;
    if !cx.txn.condemned_packs()?.is_empty() {
        return refuse(
            ErrorKind::Conflict,
            "some packs are still marked for deletion; they must be kept or deleted first",
        );
    }
    cx.txn.delete(vec![keys::GC]);
    Ok(Reply::Done)
}

pub(crate) fn forget<R: Read>(
    cx: &mut Context<'_, '_, R>,
    fence: u64,
    ids: &[SnapshotId],
    ignore_undo: bool,
) -> Outcome {
    check(cx, fence, ids.len())?;
    let mut touched: BTreeSet<SourceRef> = BTreeSet::new();
    let mut count = 0;
    let now = snapshots::now(cx)?;
    let open = cx.txn.open_sessions()?;
    let pinned: BTreeSet<SnapshotId> = open.into_iter().filter_map(|session| session.parent).collect();
    for id in ids {
        // Gone already: this entry is a retry.
        let Some(snapshot) = cx.txn.snapshot(*id)? else {
            continue;
        };
        if snapshot.state != SnapshotState::Deleted {
            return refuse(ErrorKind::Conflict, format!("snapshot {id} is not deleted"));
        }
        snapshots::check_hold(cx, &snapshot)?;
        if pinned.contains(id) {
            return refuse(
                ErrorKind::Conflict,
                format!("a running backup depends on snapshot {id}"),
            );
        }
        if snapshot.undo_left(now, ignore_undo) > 0 {
            return refuse(
                ErrorKind::Conflict,
                format!("snapshot {id} can still be undeleted"),
            );
        }
        cx.txn.delete(keys::snapshot(*id));
        crate::apply::groups::turns::note_forgotten(cx, *id)?;
        cx.txn.delete(keys::root_damage(&snapshot.source, *id));
        super::replicas::note_forgotten(cx, *id)?;
        // Until its root object is gone, which would count as one that only the store knows.
        cx.txn
            .put(keys::root_gone(snapshot.vault, *id), &(snapshot.vault, *id))?;
        cx.txn
            .delete(keys::snapshot_by_source(&snapshot.source, snapshot.sequence));
        touched.insert(snapshot.source);
        count += 1;
    }
    for source in &touched {
        snapshots::refresh_latest(cx, source)?;
    }
    Ok(Reply::Count(count))
}

pub(crate) fn register<R: Read>(cx: &mut Context<'_, '_, R>, fence: u64, packs: &[RewrittenPack]) -> Outcome {
    check(cx, fence, packs.len())?;
    add_all(cx, packs)
}

/// Adds packs that no session brought, each with an outcome of its own.
pub(super) fn add_all<R: Read>(cx: &mut Context<'_, '_, R>, packs: &[RewrittenPack]) -> Outcome {
    let mut outcomes = Vec::with_capacity(packs.len());
    for (ordinal, new) in (0..).zip(packs) {
        let pack = sessions::NewPack {
            id: new.pack,
            vault: new.vault,
            len: new.len,
            session: None,
        };
        outcomes.push(match sessions::add_pack(cx, ordinal, &pack) {
            Ok(outcome) => outcome,
            Err(Stop::Refused(refusal)) => PackOutcome::Refused(refusal),
            Err(failed) => return Err(failed),
        });
    }
    Ok(Reply::Packs(outcomes))
}

/// Nothing that is checked from now on relies on these packs, and what was checked before is refused.
pub(crate) fn condemn<R: Read>(cx: &mut Context<'_, '_, R>, fence: u64, packs: &[PackId]) -> Outcome {
    check(cx, fence, packs.len())?;
    let mut count = 0;
    for id in packs {
        let Some(pack) = cx.txn.pack(*id)? else { continue };
        cx.txn.put(keys::pack_condemned(*id), id)?;
        let used = VaultUse {
            last_loss_index: cx.index,
            ..cx.txn.vault_use(pack.vault)?
        };
        cx.txn.put(keys::vault_use(pack.vault), &used)?;
        count += 1;
    }
    Ok(Reply::Count(count))
}

pub(crate) fn spare<R: Read>(cx: &mut Context<'_, '_, R>, fence: u64, packs: &[PackId]) -> Outcome {
    check(cx, fence, packs.len())?;
    for id in packs {
        cx.txn.delete(keys::pack_condemned(*id));
    }
    Ok(Reply::Done)
}

pub(crate) fn delete<R: Read>(cx: &mut Context<'_, '_, R>, fence: u64, packs: &[PackId]) -> Outcome {
    check(cx, fence, packs.len())?;
    let is_beside = cx.txn.gc_run()?.is_some_and(|run| run.is_beside);
    let mut count = 0;
    for id in packs {
        // Its content was sent again meanwhile, which took it off.
        if is_beside && !cx.txn.is_condemned(*id)? {
            continue;
        }
        cx.txn.delete(keys::pack_condemned(*id));
        let Some(place) = cx.txn.record::<PackPlace>(&keys::pack_place(*id))? else {
            continue;
        };
        let Some(pack) = cx.txn.pack(*id)? else { continue };
        cx.txn.delete(keys::pack(place.vault, place.index, place.ordinal));
        cx.txn.delete(keys::pack_place(*id));
        let was_damaged = cx.txn.pack_damage(pack.vault, *id)?.is_some();
        cx.txn.delete(keys::pack_damage(pack.vault, *id));
        cx.txn.put(keys::pack_deleted(*id), &cx.index)?;
        let used = cx.txn.vault_use(pack.vault)?;
        let left = VaultUse {
            packs: used.packs.saturating_sub(1),
            bytes: used.bytes.saturating_sub(pack.len),
            // Whoever was checked since it was condemned does not rely on it.
            last_loss_index: if is_beside { used.last_loss_index } else { cx.index },
            last_repair_index: if was_damaged {
                cx.index
            } else {
                used.last_repair_index
            },
        };
        cx.txn.put(keys::vault_use(pack.vault), &left)?;
        count += 1;
    }
    Ok(Reply::Count(count))
}

/// Bounds an entry.
pub(crate) fn check_batch(items: usize) -> Outcome<()> {
    if items > GC_BATCH {
        return refuse(
            ErrorKind::TooLarge,
            format!("a command can contain at most {GC_BATCH} items"),
        );
    }
    Ok(())
}

pub(crate) fn check<R: Read>(cx: &Context<'_, '_, R>, fence: u64, items: usize) -> Outcome<()> {
    check_batch(items)?;
    match cx.txn.gc_run()? {
        Some(run) if run.fence == fence => Ok(()),
        Some(_) => refuse(ErrorKind::Fenced, "another garbage collection is running"),
        None => refuse(ErrorKind::Fenced, "this garbage collection has finished"),
    }
}
