//! The time zone in which a browser's pages show times and read entered ones.

use crate::address::parse_time;
use holdfast_client::time;
use holdfast_core::{Result, UnixMillis, fault::invalid, timestamp};
use jiff::{civil::DateTime, tz::TimeZone};

pub(in crate::console) const COOKIE: &str = "holdfast_zone";
/// Stands for the zone of the machine that runs the console.
pub(in crate::console) const SYSTEM: &str = "system";

tokio::task_local! {
    /// The zone of the request that is being handled.
    pub(in crate::console) static CURRENT: TimeZone;
}

pub(in crate::console) fn current() -> TimeZone {
    CURRENT.try_with(TimeZone::clone).unwrap_or(TimeZone::UTC)
}

pub(in crate::console) fn system() -> TimeZone {
    TimeZone::try_system().unwrap_or(TimeZone::UTC)
}

pub(in crate::console) fn parse(name: &str) -> Option<TimeZone> {
    match name {
        SYSTEM => Some(system()),
        name => TimeZone::get(name).ok(),
    }
}

/// The name that [`parse`] accepts.
pub(in crate::console) fn name(zone: &TimeZone) -> String {
    zone.iana_name().unwrap_or(SYSTEM).to_owned()
}

/// Converts a time to milliseconds since 1970 on the local clock, on which every day has 24 hours.
pub(in crate::console) fn to_local(at: UnixMillis) -> u64 {
    let offset = timestamp(at).map_or(0, |at| current().to_offset(at).seconds());
    at.saturating_add_signed(i64::from(offset) * 1000)
}

/// The reverse of [`to_local`]. Of a repeated time, it returns the first occurrence.
pub(in crate::console) fn from_local(local: u64) -> UnixMillis {
    let at = timestamp(local).and_then(|local| current().to_timestamp(TimeZone::UTC.to_datetime(local)).ok());
    at.and_then(|at| u64::try_from(at.as_millisecond()).ok())
        .unwrap_or(local)
}

/// Adds the offset of `zone` to an entered time that has none. The time may end with the zone's abbreviation, as pages
/// show it. Any other text is returned unchanged, for the command to accept or refuse.
pub(in crate::console) fn with_offset(text: &str, zone: &str) -> Result<String> {
    if let Some(zone) = parse(zone).filter(|_| time::is_relative(text)) {
        return Ok(time::parse_in(text, zone)?.map_or_else(|| text.into(), |time| time.to_string()));
    }
    let (Some(zone), None) = (parse(zone), parse_time(text)) else {
        return Ok(text.to_owned());
    };
    // `DateTime` would ignore a bracketed zone that `parse_time` has refused.
    let civil = |text: &str| text.parse::<DateTime>().ok().filter(|_| !text.contains('['));
    let (local, abbreviation) = match (civil(text), text.rsplit_once(' ')) {
        (None, Some((time, abbreviation))) => (civil(time), Some(abbreviation)),
        (local, _) => (local, None),
    };
    let Some(local) = local else {
        return Ok(text.to_owned());
    };
    let candidates = zone.to_ambiguous_zoned_datetime(local);
    let mut times: Vec<String> = [candidates.clone().earlier(), candidates.later()]
        .into_iter()
        .flatten()
        .filter(|time| time.datetime() == local)
        .filter(|time| abbreviation.is_none_or(|given| time.strftime("%Z").to_string() == given))
        .map(|time| time.timestamp().display_with_offset(time.offset()).to_string())
        .collect();
    times.dedup();
    let zone = name(&zone);
    match &times[..] {
        [only] => Ok(only.clone()),
        [] => Err(invalid(format!("{text} does not exist in the time zone {zone}."))
            .with_hint("Check the time, or enter it with an offset, as in 2027-03-28 02:30+01:00.")),
        _ => Err(invalid(format!(
            "{text} occurs twice in the time zone {zone}, because the clocks change."
        ))
        .with_hint(format!("Enter {}.", times.join(" or ")))),
    }
}
