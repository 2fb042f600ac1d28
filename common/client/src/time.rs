//! Parses times as people type them, and as logs and `date` print them.

use holdfast_core::{Fault, Result, fault::invalid};
use jiff::{
    Span, Timestamp, ZonedDateTime,
    civil::{Date, DateTime, Time},
    tz::{self, TimeZone},
};

/// Parses a time. The zone of this machine is that of `today` and `yesterday`, and decides between the meanings of an
/// abbreviation. Returns `None` for text that is not a time at all.
pub fn parse(text: &str) -> Result<Option<Timestamp>> {
    let local = TimeZone::try_system().unwrap_or(TimeZone::UTC);
    parse_at(text, &now_in(local), Zoneless::Ambiguous)
}

/// Like [`parse`], for a user who has chosen `zone`. It also applies to a date without a zone.
pub fn parse_in(text: &str, zone: TimeZone) -> Result<Option<Timestamp>> {
    parse_at(text, &now_in(zone), Zoneless::Local)
}

/// The meaning of a date without a zone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Zoneless {
    Ambiguous,
    Local,
}

fn now_in(zone: TimeZone) -> ZonedDateTime {
    let now = Timestamp::try_from(holdfast_core::now()).unwrap_or_default();
    now.to_zoned_datetime(zone)
}

/// Replaces a relative time with the instant that it means now, so that every later use gets the same one.
pub fn pinned(text: &str) -> String {
    let instant = is_relative(text).then(|| parse(text).ok().flatten()).flatten();
    instant.map_or_else(|| text.into(), |instant| instant.to_string())
}

/// Whether the meaning of a time depends on the current one.
fn is_relative(text: &str) -> bool {
    let words = text.split_whitespace();
    (words.map(str::to_lowercase)).any(|word| matches!(&*word, "now" | "today" | "yesterday" | "ago"))
}

fn parse_at(text: &str, now: &ZonedDateTime, zoneless: Zoneless) -> Result<Option<Timestamp>> {
    let mut words: Vec<&str> = text.split_whitespace().collect();
    let first = words.first().map(|word| word.to_lowercase()).unwrap_or_default();
    let days_back = match &*first {
        "now" | "today" => Some(0),
        "yesterday" => Some(1),
        _ => None,
    };
    let before = |span: Span| now.checked_sub(span).ok().map(|time| time.timestamp());
    match (&words[..], days_back) {
        ([_], Some(days)) => return Ok(before(Span::new().days(days))),
        ([amount @ .., last], _) if last.eq_ignore_ascii_case("ago") => {
            return Ok(amount.join(" ").to_lowercase().parse().ok().and_then(before));
        }
        // The output of `date`.
        (&[_, month, day, time, zone, year], None) if !month.starts_with(|c: char| c.is_ascii_digit()) => {
            let civil = DateTime::strptime("%Y %b %d %T", format!("{year} {month} {day} {time}")).ok();
            return civil.map(|civil| in_zone(text, civil, zone, now)).transpose();
        }
        // The same in the locale en_US, which has two forms.
        (&[_, month, day, time, half, zone, year], None) if month.starts_with(char::is_alphabetic) => {
            return twelve_hours(text, [year, month, day, time, half], zone, now);
        }
        (&[_, day, month, year, time, half, zone], None) => {
            return twelve_hours(text, [year, month, day, time, half], zone, now);
        }
        // A weekday, as systemd prints it.
        ([weekday, _, ..], None) if weekday.chars().all(char::is_alphabetic) => drop(words.remove(0)),
        _ => {}
    }
    let joined = words.join(" ");
    let with_offset = [joined.clone(), joined.replace(" +", "+").replace(" -", "-")];
    if let Some(instant) = with_offset.iter().find_map(|text| text.parse().ok()) {
        return Ok(Some(instant));
    }

    let bracketed = joined.strip_suffix(']').and_then(|rest| rest.split_once('['));
    let is_zone =
        |word: &str| word.starts_with(char::is_alphabetic) && !matches!(&*word.to_lowercase(), "am" | "pm");
    let named = (joined.rsplit_once(' ')).filter(|(_, word)| is_zone(word));
    let (civil, zone) = match bracketed.or(named) {
        Some((civil, zone)) => (civil.trim_end(), Some(zone)),
        None => (&*joined, None),
    };
    if let Some(days) = days_back {
        let time = civil.split_once(' ').map_or("", |(_, time)| time);
        if time.contains(['+', '-']) {
            let date = now.date().saturating_sub(Span::new().days(days));
            return Ok(format!("{date}T{}", time.replace(' ', "")).parse().ok());
        }
        let time = time_of_day(time);
        // The day is that of the named zone, if it is not an abbreviation.
        let today = zone
            .and_then(|name| now.in_tz(name).ok())
            .map_or(now.date(), |there| there.date());
        let civil = (today.checked_sub(Span::new().days(days)).ok()).zip(time);
        let resolve = |(date, time): (Date, Time)| match zone {
            Some(name) => in_zone(text, date.to_datetime(time), name, now),
            None => one_of(text, readings(date.to_datetime(time), now.time_zone())),
        };
        return civil.map(resolve).transpose();
    }
    match (civil.parse::<DateTime>(), zone) {
        (Ok(civil), Some(name)) => in_zone(text, civil, name, now).map(Some),
        (Ok(civil), None) if zoneless == Zoneless::Local => {
            one_of(text, readings(civil, now.time_zone())).map(Some)
        }
        (Ok(civil), None) => Err(lacks_zone(text, civil, now.time_zone())),
        (Err(_), _) => Ok(None),
    }
}

/// Resolves a year, a month's name, a day, a time and AM or PM.
fn twelve_hours(text: &str, words: [&str; 5], zone: &str, now: &ZonedDateTime) -> Result<Option<Timestamp>> {
    let civil = DateTime::strptime("%Y %b %d %I:%M:%S %p", words.join(" ")).ok();
    civil.map(|civil| in_zone(text, civil, zone, now)).transpose()
}

fn time_of_day(text: &str) -> Option<Time> {
    let text = text.strip_prefix("at ").unwrap_or(text);
    let formats = ["%H:%M", "%I %p", "%I:%M %p", "%I:%M:%S %p"];
    let by_format = || {
        formats
            .into_iter()
            .find_map(|format| Time::strptime(format, text).ok())
    };
    text.parse().ok().or_else(by_format)
}

/// Resolves a local time in the zone with this name or abbreviation.
fn in_zone(text: &str, civil: DateTime, name: &str, now: &ZonedDateTime) -> Result<Timestamp> {
    let abbreviated = |civil: DateTime, zone: &TimeZone| {
        let mut found = readings(civil, zone);
        found.retain(|time| time.strftime("%Z").to_string().eq_ignore_ascii_case(name));
        found
    };
    // People also use the abbreviation of the other season, as with CET in July.
    let other_season = civil.saturating_add(Span::new().months(6));
    let meant = |zone: TimeZone| match abbreviated(civil, &zone) {
        found if found.is_empty() && !abbreviated(other_season, &zone).is_empty() => readings(civil, &zone),
        found => found,
    };
    let mut found = abbreviated(civil, now.time_zone());
    if found.is_empty() && !name.contains('/') {
        let zones = (tz::db().available()).filter_map(|name| TimeZone::get(name.as_str()).ok());
        found = zones.flat_map(meant).collect();
    }
    if !found.is_empty() {
        return one_of(text, found);
    }
    let zone = TimeZone::get(name).map_err(|_| {
        invalid(format!("{text:?} has the unknown time zone {name:?}"))
            .with_hint("use a name such as UTC or Europe/Berlin, or an offset such as +01:00")
    })?;
    one_of(text, readings(civil, &zone))
}

/// The instants at which the clocks of a zone show a time: none if they skip it, and two if they repeat it.
fn readings(civil: DateTime, zone: &TimeZone) -> Vec<ZonedDateTime> {
    let candidates = zone.to_ambiguous_zoned_datetime(civil);
    let both = [candidates.clone().earlier(), candidates.later()];
    both.into_iter()
        .flatten()
        .filter(|time| time.datetime() == civil)
        .collect()
}

fn one_of(text: &str, mut readings: Vec<ZonedDateTime>) -> Result<Timestamp> {
    readings.sort_by_key(ZonedDateTime::timestamp);
    readings.dedup_by_key(|time| time.timestamp());
    match &readings[..] {
        [only] => Ok(only.timestamp()),
        [] => Err(invalid(format!(
            "{text:?} does not exist, because the clocks skip that hour"
        ))
        .with_hint("give the time with an offset, such as +01:00")),
        _ => {
            let all = Vec::from_iter(readings.iter().map(with_offset)).join(" or ");
            Err(invalid(format!("{text:?} is ambiguous: it can mean {all}")).with_hint("use one of those"))
        }
    }
}

fn lacks_zone(text: &str, civil: DateTime, local: &TimeZone) -> Fault {
    let utc = format!("{civil}Z");
    let here = readings(civil, local)
        .into_iter()
        .find(|time| !time.offset().is_zero());
    let hint = match here {
        Some(here) => format!(
            "use {} for this machine's zone, or {utc} for UTC",
            with_offset(&here)
        ),
        None => format!("use {utc} for UTC, or add a zone such as +01:00 or Europe/Berlin"),
    };
    invalid(format!("{text:?} is ambiguous without a time zone")).with_hint(hint)
}

fn with_offset(time: &ZonedDateTime) -> String {
    time.timestamp().display_with_offset(time.offset()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Option<String>> {
        let now: ZonedDateTime = "2027-01-06T00:30:00[Europe/Berlin]".parse().unwrap();
        Ok(parse_at(text, &now, Zoneless::Ambiguous)?.map(|time| time.to_string()))
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for (text, expected) in [
            ("now", "2027-01-05T23:30:00Z"),
            ("1 hour ago", "2027-01-05T22:30:00Z"),
            ("2h 30m ago", "2027-01-05T21:00:00Z"),
            ("3 Days ago", "2027-01-02T23:30:00Z"),
            ("yesterday", "2027-01-04T23:30:00Z"),
            ("yesterday 14:00", "2027-01-05T13:00:00Z"),
            ("Yesterday at 9:05", "2027-01-05T08:05:00Z"),
            ("yesterday 14:00 UTC", "2027-01-04T14:00:00Z"),
            ("yesterday 14:00 +05:30", "2027-01-05T08:30:00Z"),
            ("yesterday 2pm", "2027-01-05T13:00:00Z"),
            ("yesterday 2:30 pm", "2027-01-05T13:30:00Z"),
            ("yesterday at 12 AM", "2027-01-04T23:00:00Z"),
            ("yesterday 2 pm UTC", "2027-01-04T14:00:00Z"),
            ("today 00:10", "2027-01-05T23:10:00Z"),
            ("2027-01-04 10:00:00.123 CET", "2027-01-04T09:00:00.123Z"),
            ("2026-10-25 02:30 CEST", "2026-10-25T00:30:00Z"),
            ("2027-01-04 10:00 EST", "2027-01-04T15:00:00Z"),
            ("2027-01-04 10:00:00 +0530", "2027-01-04T04:30:00Z"),
            (" 2027-01-04  10:00 asia/tokyo ", "2027-01-04T01:00:00Z"),
            ("2027-01-04T10:00[Asia/Tokyo]", "2027-01-04T01:00:00Z"),
            ("Mon 2027-01-04 10:00:00 UTC", "2027-01-04T10:00:00Z"),
            ("Mon 04 Jan 2027 02:00:00 PM CET", "2027-01-04T13:00:00Z"),
            ("Fri Jan  8 01:00:00 PM UTC 2027", "2027-01-08T13:00:00Z"),
            ("Mon Jan  4 10:00:00 CET 2027", "2027-01-04T09:00:00Z"),
        ] {
            assert_eq!(parsed(text).unwrap().as_deref(), Some(expected), "{text}");
        }
        for text in ["", "ago", "soon", "2h", "yesterday 25:00", "2027-13-01 10:00 UTC"] {
            assert_eq!(parsed(text).unwrap(), None, "{text}");
        }
    }

    #[test]
    fn an_ambiguous_time_is_refused_with_its_readings() {
        for (text, parts) in [
            (
                "2026-10-25 02:30 Europe/Berlin",
                ["02:30:00+02:00", "02:30:00+01:00"],
            ),
            ("2026-07-01 10:00 PST", ["10:00:00-07:00", "10:00:00+08:00"]),
            ("2027-01-04 10:00 IST", ["10:00:00+05:30", "10:00:00+02:00"]),
            ("2027-01-04 10:00", ["10:00:00+01:00", "10:00:00Z"]),
            ("2027-03-28 02:30 Europe/Berlin", ["does not exist", "offset"]),
            ("2027-01-04 10:00 Mars", ["unknown time zone", "Mars"]),
        ] {
            let fault = parsed(text).unwrap_err();
            let message = format!("{} {}", fault.message, fault.hint.unwrap());
            assert!(parts.iter().all(|part| message.contains(part)), "{message}");
        }
    }
}
