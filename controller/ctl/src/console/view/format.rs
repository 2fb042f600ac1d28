//! Template filters for sizes, times and counts. A time is Unix milliseconds or RFC 3339 text; a missing value is a dash.

use super::zone;
use holdfast_core::{count_of, escape_lines, format_size};
use jiff::Timestamp;
use minijinja::{Environment, Value};

/// The `strftime` pattern of a time.
pub(in crate::console) const TIME: &str = "%Y-%m-%d %H:%M:%S %Z";
const YEAR: u64 = 365 * 24 * 3600 * 1000;
const MISSING: &str = "–";

pub(in crate::console) fn add_filters(environment: &mut Environment<'static>) {
    let mut add = |name: &'static str, filter: fn(&Value) -> Option<String>| {
        environment.add_filter(name, move |value: Value| {
            filter(&value).unwrap_or_else(|| MISSING.to_owned())
        });
    };
    add("bytes", |value| number(value).map(format_size));
    add("number", |value| number(value).map(grouped));
    add("duration", |value| number(value).map(duration));
    // Rounds up, so that an RTO or RPO is never understated.
    add("duration_up", |value| {
        number(value).map(crate::recovery::duration)
    });
    add("time", |value| instant(value).map(|at| date(at, TIME)));
    // A recovery target is shown with all its digits.
    add("exact_time", |value| {
        let text = value.as_str()?;
        let Some(time) = crate::address::parse_time(text) else {
            return Some(escape_lines(text));
        };
        Some(
            time.to_zoned_datetime(zone::current())
                .strftime("%Y-%m-%d %H:%M:%S%.f %Z (UTC%:z)")
                .to_string(),
        )
    });
    add("date", |value| instant(value).map(|at| date(at, "%Y-%m-%d")));
    add("ago", |value| instant(value).map(|at| relative(at, now())));
    // Makes control characters and bidirectional overrides in untrusted text visible.
    add("text", |value| value.as_str().map(escape_lines));
    // Empty unless the value is a source kind that has its own title.
    environment.add_filter("kind_title", |kind: Value| {
        let kind = kind.as_str().and_then(holdfast_specs::find);
        kind.and_then(|kind| kind.document.title)
            .unwrap_or_default()
            .to_owned()
    });
    environment.add_filter("count", |count: u64, noun: String| {
        count_of(grouped(count), &noun)
    });
}

/// The current time in Unix milliseconds.
pub(in crate::console) fn now() -> u64 {
    holdfast_core::unix_millis(holdfast_core::now())
}

/// Formats Unix milliseconds in the request's time zone with a `strftime` pattern.
pub(in crate::console) fn date(millis: u64, pattern: &str) -> String {
    let time = holdfast_core::timestamp(millis).map(|time| time.to_zoned_datetime(zone::current()));
    time.map_or_else(|| MISSING.to_owned(), |time| time.strftime(pattern).to_string())
}

/// Parses RFC 3339 text into Unix milliseconds.
pub(in crate::console) fn millis(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<Timestamp>().ok()?.as_millisecond()).ok()
}

pub(in crate::console) fn duration(millis: u64) -> String {
    match millis {
        0..1000 => format!("{millis} ms"),
        1000..10_000 => format!("{}.{} s", millis / 1000, millis % 1000 / 100),
        10_000..120_000 => format!("{} s", millis / 1000),
        _ => holdfast_policy::format_duration(millis),
    }
}

fn number(value: &Value) -> Option<u64> {
    u64::try_from(value.clone()).ok()
}

/// Reads a time as Unix milliseconds. Zero counts as a missing value.
fn instant(value: &Value) -> Option<u64> {
    value
        .as_str()
        .map_or_else(|| number(value), millis)
        .filter(|at| *at != 0)
}

fn relative(at: u64, now: u64) -> String {
    match now.checked_sub(at) {
        Some(0..1000) => "just now".to_owned(),
        Some(age) => format!("{} ago", period(age)),
        None => format!("in {}", period(at - now)),
    }
}

fn period(millis: u64) -> String {
    match millis / YEAR {
        0 | 1 => holdfast_policy::format_duration(millis),
        years => format!("{years} years"),
    }
}

/// Formats a number with thousands separators.
fn grouped(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", grouped(number / 1000), number % 1000),
    }
}
