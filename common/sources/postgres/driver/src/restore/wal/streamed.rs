//! Accounts for streamed WAL in a `WalPlan`: how far replay can go, and which WAL is missing before the end of the
//! stream.

use super::available_wal::AvailableWal;
use crate::restore::{Note, RecoverTo, WalJournal as _, error::PostgresError};
use holdfast_core::{Code, UnixMillis};
use holdfast_postgres::{LastPart, Lsn, RecoveryMode, RecoveryTarget, Segment, SegmentRun, WalPlan};
use holdfast_restore::{Result, TailState, read::journal::Journal};

/// Adjusts a plan that leads to the end of the WAL. If the plan has a gap, the streamed beginning of the first missing
/// segment can still be replayed. If it has none but the stream continued beyond its end, the WAL in between is
/// recorded as missing.
pub(super) fn adjust(
    plan: &mut WalPlan,
    available: &AvailableWal,
    journal: &Journal,
    target: &RecoveryTarget,
) {
    if matches!(target, RecoveryTarget::Immediate | RecoveryTarget::Lsn(_)) {
        return;
    }
    let size = available.segments.size();
    if let Some(gap) = plan.missing.first() {
        let first = Segment::new(gap.timeline, gap.first, size);
        if let Some(segment) =
            first.filter(|first| plan.part.is_none() && available.streamed_to(*first).is_some())
        {
            plan.reaches = Some(segment);
            plan.part = Some(LastPart { segment, until: None });
        }
        return;
    }
    if let (Some(reached), Some((stream_end, _))) =
        (known_end(plan, available), journal.added_wal().end(plan.timeline))
        && let Some(last) = stream_end.checked_sub(1).filter(|last| *last >= reached)
    {
        plan.missing.push(SegmentRun::new(
            plan.timeline,
            size.number_at(reached)..=size.number_at(last),
        ));
    }
}

/// The last byte of a recovery path that ends in streamed data. The record there may be incomplete, which is not
/// damage.
pub(super) fn last_byte(part: Option<LastPart>, available: &AvailableWal) -> Option<Lsn> {
    available.streamed_to(part?.segment)?.checked_sub(1)
}

/// The time up to which a recovery to the latest state has every commit, if it reaches the end of a stream.
pub(super) fn complete_at(
    plan: &WalPlan,
    available: &AvailableWal,
    recover_to: &RecoverTo,
) -> Option<UnixMillis> {
    let (stream_end, complete_until) = recover_to.journal.added_wal().end(plan.timeline)?;
    let is_reached = recover_to.recovery.target == RecoveryTarget::Latest
        && known_end(plan, available) == Some(stream_end);
    is_reached.then_some(complete_until)
}

/// A warning if the newest streamed WAL may be missing.
pub(super) fn tail_note(recover_to: &RecoverTo) -> Option<Note> {
    let is_affected = recover_to.recovery.target != RecoveryTarget::Immediate;
    Some(Note { code: Code::Problem,
        text: recover_to.journal.streams().tail_warning().filter(|_| is_affected)?,
        next: "if commits are missing, recover from another controller's store: holdfastctl recover --from STORE".into(),
    })
}

/// Refuses a recovery to the latest state if the stream tail is damaged, because an older state would pass for the
/// latest. A standby is exempt, as it gets the rest from its primary.
pub(super) fn refuse_damaged_tail(recover_to: &RecoverTo) -> Result<(), PostgresError> {
    match &recover_to.journal.tail().state {
        TailState::Damaged(reason)
            if recover_to.recovery.target == RecoveryTarget::Latest
                && recover_to.recovery.mode != RecoveryMode::Standby =>
        {
            Err(PostgresError::DamagedTail(reason.clone()))
        }
        _ => Ok(()),
    }
}

/// The known end of the WAL on the recovery path.
pub(super) fn known_end(plan: &WalPlan, available: &AvailableWal) -> Option<Lsn> {
    match plan.part {
        Some(LastPart { segment, until: None }) if !available.has(segment) => {
            available.partials.get(&segment).copied()
        }
        _ => plan.end(),
    }
}
