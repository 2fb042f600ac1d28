//! Converts between Unix time and local time, allowing for clock changes that skip or repeat an hour or even a day.

use holdfast_core::UnixMillis;
use jiff::{
    Timestamp, ZonedDateTime,
    civil::DateTime,
    tz::{AmbiguousOffset, TimeZone},
};

/// Converts Unix milliseconds to local time, saturating at the end of the calendar.
pub(crate) fn zoned(at: UnixMillis, zone: &TimeZone) -> ZonedDateTime {
    let at = i64::try_from(at).unwrap_or(i64::MAX);
    let time = Timestamp::from_millisecond(at).unwrap_or(Timestamp::MAX);
    time.to_zoned_datetime(zone.clone())
}

/// Returns the first instant at which the local time reaches or passes `time`. An event tied to a time of day therefore
/// happens exactly once per day.
pub(crate) fn first_instant(time: DateTime, zone: &TimeZone) -> Option<UnixMillis> {
    let found = zone.to_ambiguous_timestamp(time);
    let mut first = found.earlier().ok()?;
    // A clock change skipped `time`, so the result is the instant of that change.
    if let AmbiguousOffset::Gap { .. } = found.offset() {
        let later = found.later().ok()?;
        let changes = zone.following(first).map(|change| change.timestamp());
        first = changes.take_while(|change| *change <= later).last()?;
    }
    u64::try_from(first.as_millisecond()).ok()
}
