//! The time zone in which a browser's pages show times and read entered ones.

use holdfast_client::time;
use holdfast_core::{Result, UnixMillis, timestamp};
use jiff::tz::TimeZone;

pub(in crate::console) const COOKIE: &str = "holdfast_zone";
/// The cookie in which `console.js` reports the browser's zone. It applies unless [`COOKIE`] names a zone.
pub(in crate::console) const BROWSER_COOKIE: &str = "holdfast_browser_zone";
/// The value of [`COOKIE`] that withdraws the choice of a zone.
pub(in crate::console) const UNCHOSEN: &str = "unchosen";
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

/// Converts an entered time to one with the offset of `zone`. Any other text is returned unchanged, for the command to
/// accept or refuse.
pub(in crate::console) fn with_offset(text: &str, zone: &str) -> Result<String> {
    // The filter `exact_time` writes `2027-03-01 14:00:00 CET (UTC+01:00)`.
    if let Some((local, offset)) = text.strip_suffix(')').and_then(|rest| rest.rsplit_once(" (UTC"))
        && let Some((civil, _)) = local.rsplit_once(' ')
    {
        return with_offset(&format!("{civil}{offset}"), zone);
    }
    let Some(zone) = parse(zone) else {
        return Ok(text.to_owned());
    };
    Ok(match time::parse_in(text, zone.clone())? {
        Some(time) => time.display_with_offset(zone.to_offset(time)).to_string(),
        None => text.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_the_pages_print_them() {
        for text in [
            "2027-03-01 14:00:00",
            "2027-03-01 14:00:00 CET",
            "2027-03-01 16:00:00 +03",
            "2027-03-01 18:30:00 IST (UTC+05:30)",
        ] {
            let time = with_offset(text, "Europe/Berlin").unwrap();
            assert_eq!(time, "2027-03-01T14:00:00+01:00", "{text}");
        }
        for text in ["", "2h"] {
            assert_eq!(with_offset(text, "Europe/Berlin").unwrap(), text);
        }
    }
}
