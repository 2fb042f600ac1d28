//! Catalog time. It does not go back, so that nothing is younger than what came before it; unless it had leapt ahead: then a
//! controller ran with a wrong clock for a while, and everything would be dated wrong for good.

use crate::{
    error::Result,
    keys,
    kv::{Read, Txn},
    model::ClockLeap,
    query::Queries as _,
};
use holdfast_core::UnixMillis;

const DAY: u64 = 24 * 3600 * 1000;
/// A time so far ahead of the last entry comes from a wrong clock, or all controllers were off.
const LEAP_MIN: u64 = DAY;
/// After so long it was no wrong clock.
const LEAP_KEPT: u64 = 30 * DAY;
/// A clock that is behind by less is only slow.
const BACK_MIN: u64 = DAY;

/// Whether a time is from before a leap that was wrong: between where it began and where it led.
pub(crate) fn undoes(leap: Option<ClockLeap>, last: UnixMillis, time: UnixMillis) -> bool {
    leap.is_some_and(|leap| time >= leap.from && time.saturating_add(BACK_MIN) < last)
}

/// Counts on by what the leader says has passed since its last entry.
pub(super) fn count<R: Read>(txn: &mut Txn<'_, R>, elapsed: u64) -> Result<()> {
    if elapsed == 0 {
        return Ok(());
    }
    let counted = txn.counted_time()?.saturating_add(elapsed);
    txn.put(vec![keys::COUNTED], &counted)
}

/// The time of an entry that was proposed at `time`, when the leader's boot clock had gone on by `elapsed` since its last one.
pub(super) fn advance<R: Read>(txn: &mut Txn<'_, R>, time: UnixMillis, elapsed: u64) -> Result<UnixMillis> {
    let (last, leap) = (txn.catalog_time()?, txn.clock_leap()?);
    let now = if undoes(leap, last, time) {
        txn.delete(vec![keys::CLOCK_LEAP]);
        time
    } else {
        let now = time.max(last);
        if last > 0 && (now - last).saturating_sub(elapsed) > LEAP_MIN {
            txn.put(vec![keys::CLOCK_LEAP], &ClockLeap { from: last, to: now })?;
        } else if leap.is_some_and(|leap| now > leap.to.saturating_add(LEAP_KEPT)) {
            txn.delete(vec![keys::CLOCK_LEAP]);
        }
        now
    };
    txn.put(vec![keys::CLOCK], &now)?;
    Ok(now)
}
