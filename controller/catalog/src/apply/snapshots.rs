//! Commits, deletes, undeletes and holds snapshots.
//!
//! A single Raft entry makes a snapshot visible. A deletion only hides the snapshot, so that it can be undone.

pub(super) mod anomalies;
mod increments;
pub(super) mod shortfalls;

use super::{Context, Outcome, policies, refuse, sessions, storage::gc};
use crate::{
    command::{Actor, NewSnapshot, Reply},
    keys,
    kv::Read,
    level,
    model::{Now, RunStats, Session, SessionState, Snapshot, SnapshotState, Source, UNDO_MIN_MS},
    paged,
    query::{Queries, groups::GroupQueries as _},
};
use holdfast_core::{SessionId, SnapshotId, SourceRef, UnixMillis, limits};

/// Maximum length of a hold's reason, in characters.
const HOLD_REASON_MAX: usize = 500;
/// How far the time of a snapshot's state may follow its commit, because it comes from the source's clock.
const CLOCK_LEAD_MAX_MS: u64 = 15 * 60_000;

/// Makes the snapshot of session `id` visible. `fence` is the session's fencing token.
///
/// Before it proposes a commit, the controller checks that all of the snapshot's data is stored. `as_of_index` is the
/// Raft log index at which that commit check was made.
pub(super) fn commit<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: SessionId,
    fence: u64,
    as_of_index: u64,
    details: &NewSnapshot,
) -> Outcome {
    // A commit with the same root object is a retry, whose first reply may have been lost.
    if let Some(session) = cx.txn.session(id)?
        && session.state == SessionState::Committed
        && session.fence == fence
        && let Some(snapshot) = cx.txn.snapshot(session.snapshot)?
        && snapshot.root_hash == details.root_hash
    {
        return repeat_commit(cx, &session, snapshot, details);
    }
    let session = sessions::find_open(cx, id, fence)?;
    if session.is_journal {
        return refuse::invalid(format!("session {id} is a journal session, not a backup session"));
    }
    if as_of_index > cx.index {
        return refuse::invalid("the index of the commit check must not be later than that of the commit");
    }
    if cx.txn.vault_use(session.vault)?.last_loss_index > as_of_index {
        return refuse::conflict(
            "packs of this vault were deleted or found damaged since the commit check; check again",
        );
    }
    if details.root_len == 0 || details.root_len > limits::ROOT_MAX as u64 {
        return refuse::invalid(format!(
            "a root object must not exceed {} bytes",
            limits::ROOT_MAX
        ));
    }
    let Some(mut source) = cx.txn.source(&session.source)? else {
        return refuse::not_found(format!("source {} no longer exists", session.source));
    };
    let job = cx.txn.job(session.job)?;
    let agent_actor = Actor::Agent(session.agent.clone()).to_string();
    let latest_state_at = match level::in_force(&*cx.txn)? {
        level::STREAM_GAPS.. => cx.now.saturating_add(CLOCK_LEAD_MAX_MS),
        _ => cx.now,
    };
    let mut snapshot = Snapshot {
        id: session.snapshot,
        source: session.source.clone(),
        vault: session.vault,
        sequence: session.sequence,
        root_hash: details.root_hash,
        root_len: details.root_len,
        prev_root_hash: details.prev_root_hash,
        started_at: session.opened_at,
        finished_at: cx.now,
        stats: details.stats,
        partial: details.partial,
        state: SnapshotState::Visible,
        deleted_at: 0,
        undo_until: 0,
        hold: String::new(),
        hold_until: 0,
        held_at: None,
        is_brought_back: false,
        policy: job.as_ref().and_then(policies::of_job),
        label: job.as_ref().and_then(|job| job.label.clone()),
        is_extra: job.as_ref().is_some_and(policies::is_extra_backup),
        is_on_change: job.is_some_and(|job| job.requested_by == agent_actor),
        finished_counted: cx.txn.counted_time()?,
        committed_index: cx.index,
        deleted_counted: 0,
        job: session.job,
        problems: details
            .problems
            .iter()
            .take(limits::LISTED_PROBLEMS_MAX)
            .cloned()
            .collect(),
        left_out: truncated(&details.left_out),
        unused_excludes: truncated(&details.unused_excludes),
        wal: details.wal.clone(),
        position: details.position,
        last_test: None,
        anomaly: None,
        is_assessed: false,
        used_at: None,
        full_read: 0,
        merged_from: None,
        listed_below: 0,
        // An agent must not be able to supply the data for a time before its backup.
        state_at: details
            .state_at
            .map(|at| at.max(session.opened_at).min(latest_state_at)),
    };
    increments::record(cx, &session, &mut snapshot, details)?;
    anomalies::assess(cx, &mut snapshot, details.comparison.as_deref())?;
    shortfalls::update_losses(cx, &session, details, cx.now)?;
    source.latest = Some(snapshot.id);
    source.latest_at = cx.now;
    source.snapshots += 1;
    cx.txn.put(keys::source(&session.source), &source)?;
    cx.txn.put(keys::snapshot(snapshot.id), &snapshot)?;
    cx.txn.put(snapshot.listing_key(), &snapshot.id)?;
    sessions::end(cx, session, SessionState::Committed, "its snapshot is visible")?;
    Ok(Reply::Snapshot(Box::new(snapshot)))
}

/// Handles the commit of a snapshot that is already visible.
fn repeat_commit<R: Read>(
    cx: &mut Context<'_, '_, R>,
    session: &Session,
    snapshot: Snapshot,
    details: &NewSnapshot,
) -> Outcome {
    if snapshot.stats != RunStats::default() {
        return Ok(Reply::Snapshot(Box::new(snapshot)));
    }
    // Empty statistics mean that the snapshot was imported from the store before its agent could report the details.
    // Add them now.
    let mut updated = Snapshot {
        stats: details.stats,
        problems: details
            .problems
            .iter()
            .take(limits::LISTED_PROBLEMS_MAX)
            .cloned()
            .collect(),
        left_out: truncated(&details.left_out),
        unused_excludes: truncated(&details.unused_excludes),
        position: details.position,
        ..snapshot
    };
    // Below cluster level 7, a loss is dated by this entry, which is later than the snapshot.
    let tracks_items = details
        .comparison
        .as_ref()
        .is_some_and(|found| found.tracks_items);
    let at = if tracks_items { updated.finished_at } else { cx.now };
    shortfalls::update_losses(cx, session, details, at)?;
    increments::record(cx, session, &mut updated, details)?;
    anomalies::assess(cx, &mut updated, details.comparison.as_deref())?;
    cx.txn.put(keys::snapshot(updated.id), &updated)?;
    Ok(Reply::Snapshot(Box::new(updated)))
}

/// Returns at most `LISTED_LEFT_OUT_MAX` items of a list of excluded mounts or patterns.
fn truncated<T: Clone>(all: &[T]) -> Vec<T> {
    all.iter().take(limits::LISTED_LEFT_OUT_MAX).cloned().collect()
}

pub(super) fn delete<R: Read>(cx: &mut Context<'_, '_, R>, id: SnapshotId, undo_ms: u64) -> Outcome {
    let mut snapshot = find(cx, id)?;
    snapshot.merged_from = None;
    check_hold(cx, &snapshot)?;
    if snapshot.state == SnapshotState::Deleted {
        return Ok(Reply::Deleted {
            undo_until: snapshot.undo_until,
        });
    }
    let source = snapshot.source.clone();
    let undo_until = mark_deleted(cx, snapshot, undo_ms)?;
    refresh_latest(cx, &source)?;
    Ok(Reply::Deleted { undo_until })
}

/// Returns the current catalog time, and the counted time that the controllers have measured on their boot clocks.
pub(super) fn now<R: Read>(cx: &Context<'_, '_, R>) -> Outcome<Now> {
    Ok(Now {
        date: cx.now,
        counted: cx.txn.counted_time()?,
    })
}

/// Refuses a snapshot that has an active hold.
pub(super) fn check_hold<R: Read>(cx: &Context<'_, '_, R>, snapshot: &Snapshot) -> Outcome<()> {
    if snapshot.is_held(now(cx)?) {
        return refuse::conflict(format!(
            "snapshot {0} is held: {1}; release it first: holdfastctl snapshot release {0}",
            snapshot.id, snapshot.hold
        ));
    }
    Ok(())
}

/// Hides a snapshot, and returns the time until which that can be undone.
fn mark_deleted<R: Read>(cx: &mut Context<'_, '_, R>, mut snapshot: Snapshot, undo_ms: u64) -> Outcome<u64> {
    snapshot.state = SnapshotState::Deleted;
    snapshot.deleted_at = cx.now;
    snapshot.deleted_counted = cx.txn.counted_time()?;
    snapshot.undo_until = cx.now.saturating_add(undo_ms);
    cx.txn.put(keys::snapshot(snapshot.id), &snapshot)?;
    Ok(snapshot.undo_until)
}

/// Deletes the snapshots that retention has selected. `history` is the hash of the snapshot history on which that
/// decision was based.
pub(super) fn delete_by_policy<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    ids: &[SnapshotId],
    history: &[u8; 32],
    undo_ms: u64,
) -> Outcome {
    gc::check_batch(ids.len())?;
    if cx.txn.history_hash(source)? != *history {
        return refuse::conflict(format!(
            "the snapshots of {source} changed after the retention decision was made; it will be recomputed"
        ));
    }
    let mut deletes_complete_snapshot = false;
    for id in ids {
        let snapshot = find(cx, *id)?;
        check_hold(cx, &snapshot)?;
        deletes_complete_snapshot |= !snapshot.partial;
        if let Some(run) = cx.txn.run_of_snapshot(*id)?.filter(|run| !run.is_expired) {
            return refuse::conflict(format!(
                "snapshot {id} belongs to run {} of group {}",
                run.number, run.group
            ));
        }
        if snapshot.source != *source || snapshot.state != SnapshotState::Visible {
            return refuse::invalid(format!("snapshot {id} does not belong to {source}"));
        }
        // Extra snapshots are numerous, and each occupies its space until it can no longer be undeleted.
        let undo_ms = if snapshot.is_extra {
            undo_ms.min(UNDO_MIN_MS)
        } else {
            undo_ms
        };
        mark_deleted(cx, snapshot, undo_ms)?;
    }
    refresh_latest(cx, source)?;
    let now = now(cx)?;
    // A visible snapshot must remain, and a complete one if a complete one was deleted. The exception is a source whose
    // agents were deleted and whose retention period has expired. A refusal also undoes the deletions above.
    let is_retirement_over = cx
        .txn
        .retirement(source)?
        .is_some_and(|retirement| retirement.is_over(now));
    if !ids.is_empty() && !is_retirement_over && !has_visible_snapshot(cx, source, deletes_complete_snapshot)?
    {
        return refuse::internal(format!(
            "retention never deletes the last complete snapshot of {source}"
        ));
    }
    Ok(Reply::Count(ids.len() as u64))
}

/// Whether the source has a visible snapshot. With `must_be_complete`, partial snapshots do not count.
fn has_visible_snapshot<R: Read>(
    cx: &Context<'_, '_, R>,
    source: &SourceRef,
    must_be_complete: bool,
) -> Outcome<bool> {
    for snapshot in paged(|after, limit| cx.txn.snapshots_of(source, after, limit)).page_size(256) {
        let snapshot = snapshot?;
        if snapshot.state == SnapshotState::Visible && (!must_be_complete || !snapshot.partial) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Protects a snapshot from deletion until `until`, where 0 means indefinitely. An empty `reason` releases the hold.
pub(super) fn hold<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: SnapshotId,
    reason: &str,
    until: UnixMillis,
) -> Outcome {
    let mut snapshot = find(cx, id)?;
    if snapshot.state == SnapshotState::Deleted && !reason.is_empty() {
        return refuse::conflict(format!(
            "snapshot {id} is deleted; undelete it first: holdfastctl snapshot undelete {id}"
        ));
    }
    if until != 0 && until <= cx.now {
        return refuse::invalid("the hold would expire in the past");
    }
    snapshot.merged_from = None;
    snapshot.hold = reason.chars().take(HOLD_REASON_MAX).collect();
    snapshot.hold_until = if reason.is_empty() { 0 } else { until };
    snapshot.held_at = (snapshot.hold_until != 0).then_some(now(cx)?);
    cx.txn.put(keys::snapshot(id), &snapshot)?;
    Ok(Reply::Snapshot(Box::new(snapshot)))
}

/// Records the use of a snapshot. It may already be deleted; garbage collection then keeps its content.
pub(super) fn mark_in_use<R: Read>(cx: &mut Context<'_, '_, R>, id: SnapshotId) -> Outcome {
    let mut snapshot = find(cx, id)?;
    snapshot.used_at = Some(now(cx)?);
    cx.txn.put(keys::snapshot(id), &snapshot)?;
    Ok(Reply::Snapshot(Box::new(snapshot)))
}

pub(super) fn undelete<R: Read>(cx: &mut Context<'_, '_, R>, id: SnapshotId) -> Outcome {
    let mut snapshot = find(cx, id)?;
    // A snapshot's content stays complete until garbage collection removes its record, so it can be undeleted even
    // after the undo period. But a running exclusive garbage collection may already have selected it for removal.
    if cx.txn.is_gc_exclusive()? {
        return refuse::unavailable("garbage collection is running; try again when it has finished");
    }
    if snapshot.state == SnapshotState::Deleted {
        snapshot.state = SnapshotState::Visible;
        snapshot.deleted_at = 0;
        snapshot.deleted_counted = 0;
        snapshot.undo_until = 0;
        snapshot.is_brought_back = true;
        snapshot.merged_from = None;
        cx.txn.put(keys::snapshot(id), &snapshot)?;
        refresh_latest(cx, &snapshot.source)?;
    }
    Ok(Reply::Snapshot(Box::new(snapshot)))
}

/// Recomputes the newest snapshot and the snapshot count in a source's record.
pub(super) fn refresh_latest<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef) -> Outcome<()> {
    let Some(source) = cx.txn.source(name)? else {
        return Ok(());
    };
    let mut latest: Option<Snapshot> = None;
    let mut count = 0;
    for snapshot in paged(|after, limit| cx.txn.snapshots_of(name, after, limit)).page_size(256) {
        let snapshot = snapshot?;
        if snapshot.state == SnapshotState::Visible {
            count += 1;
            latest.get_or_insert(snapshot);
        }
    }
    let source = Source {
        latest: latest.as_ref().map(|s| s.id),
        latest_at: latest.as_ref().map_or(0, |s| s.finished_at),
        snapshots: count,
        ..source
    };
    cx.txn.put(keys::source(name), &source)?;
    Ok(())
}

fn find<R: Read>(cx: &Context<'_, '_, R>, id: SnapshotId) -> Outcome<Snapshot> {
    match cx.txn.snapshot(id)? {
        Some(snapshot) => Ok(snapshot),
        None => refuse::not_found(format!("there is no snapshot {id}")),
    }
}
