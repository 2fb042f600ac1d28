//! Maintains catalog time.
//!
//! Catalog time normally never goes backwards, so that no record is dated before an earlier one. The exception is a
//! forward leap that turns out to come from a wrong clock on a controller. It is undone, because all later dates would
//! otherwise be permanently wrong.

use crate::{
    error::Result,
    keys,
    kv::{Read, Txn},
    model::ClockLeap,
    query::Queries as _,
};
use holdfast_core::UnixMillis;

const DAY: u64 = 24 * 3600 * 1000;
/// A forward jump larger than this is recorded as a leap: either the clock is wrong, or all controllers were down.
const LEAP_MIN: u64 = DAY;
/// After this time, a leap is assumed to be correct and can no longer be undone.
const LEAP_UNDO_PERIOD: u64 = 30 * DAY;
/// A clock must be behind by more than this to undo a leap. A smaller difference is only a slow clock.
const UNDO_LAG_MIN: u64 = DAY;

/// Whether the proposer's clock reading `time` shows that the recorded leap was wrong. That is the case if `time` is at
/// or after the catalog time before the leap, but more than `UNDO_LAG_MIN` behind the current catalog time `last`.
pub(crate) fn undoes_leap(leap: Option<ClockLeap>, last: UnixMillis, time: UnixMillis) -> bool {
    leap.is_some_and(|leap| time >= leap.from && time.saturating_add(UNDO_LAG_MIN) < last)
}

/// Adds `elapsed`, the time that the leader measured since its last entry, to the counted time. Counted time is the
/// total measured on boot clocks, so a wrong date does not affect it.
pub(super) fn add_elapsed<R: Read>(txn: &mut Txn<'_, R>, elapsed: u64) -> Result<()> {
    if elapsed == 0 {
        return Ok(());
    }
    let counted = txn.counted_time()?.saturating_add(elapsed);
    txn.put(vec![keys::COUNTED], &counted)
}

/// Updates and returns the catalog time for an entry proposed at `time`. `elapsed` is the time on the leader's boot
/// clock since its last entry.
pub(super) fn advance<R: Read>(txn: &mut Txn<'_, R>, time: UnixMillis, elapsed: u64) -> Result<UnixMillis> {
    let (last, leap) = (txn.catalog_time()?, txn.clock_leap()?);
    let now = if undoes_leap(leap, last, time) {
        txn.delete(vec![keys::CLOCK_LEAP]);
        time
    } else {
        let now = time.max(last);
        // Only the part of the jump that the boot clock does not account for is a leap. The first entry is never one.
        if last > 0 && (now - last).saturating_sub(elapsed) > LEAP_MIN {
            txn.put(vec![keys::CLOCK_LEAP], &ClockLeap { from: last, to: now })?;
        } else if leap.is_some_and(|leap| now > leap.to.saturating_add(LEAP_UNDO_PERIOD)) {
            txn.delete(vec![keys::CLOCK_LEAP]);
        }
        now
    };
    txn.put(vec![keys::CLOCK], &now)?;
    Ok(now)
}
