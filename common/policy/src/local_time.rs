//! The clock on the wall of a time zone: it is put forward and back, and now and then by a day.

use holdfast_core::UnixMillis;
use jiff::{
    Timestamp, Zoned,
    civil::DateTime,
    tz::{AmbiguousOffset, TimeZone},
};

/// What it shows then; at the end of the calendar it stops.
pub(crate) fn zoned(at: UnixMillis, zone: &TimeZone) -> Zoned {
    let at = i64::try_from(at).unwrap_or(i64::MAX);
    let time = Timestamp::from_millisecond(at).unwrap_or(Timestamp::MAX);
    time.to_zoned(zone.clone())
}

/// When it first shows that time, or has passed it: what belongs to a time of the day happens once in each day.
pub(crate) fn first(time: DateTime, zone: &TimeZone) -> Option<UnixMillis> {
    let found = zone.to_ambiguous_timestamp(time);
    let mut first = found.earlier().ok()?;
    if let AmbiguousOffset::Gap { .. } = found.offset() {
        let later = found.later().ok()?;
        let changes = zone.following(first).map(|change| change.timestamp());
        first = changes.take_while(|change| *change <= later).last()?;
    }
    u64::try_from(first.as_millisecond()).ok()
}
