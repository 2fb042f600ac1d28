//! Daily time windows during which runs may start.

use crate::local_time::{first_instant, zoned};
use holdfast_core::UnixMillis;
use jiff::{ToSpan as _, civil, tz::TimeZone};

/// Number of days, starting with today, in which the next window is searched. It allows for a clock change that skips a
/// day. Yesterday is searched too, because its window may still be open.
const SEARCH_DAYS: i64 = 4;

/// A daily range of local time. It spans midnight if `to` is earlier than `from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Window {
    from: civil::Time,
    to: civil::Time,
}

impl Window {
    /// Parses a window such as `22:00-06:00`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (from, to) = text.split_once('-')?;
        let time = |text: &str| {
            let (hour, minute) = text.trim().split_once(':')?;
            let is_one_or_two_digits =
                |part: &str| (1..=2).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_digit());
            if !is_one_or_two_digits(hour) || minute.len() != 2 || !is_one_or_two_digits(minute) {
                return None;
            }
            civil::Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()
        };
        let (from, to) = (time(from)?, time(to)?);
        (from != to).then_some(Self { from, to })
    }

    /// Returns the earliest time at or after `at` at which the window is open.
    pub(crate) fn next_open(&self, at: UnixMillis, zone: &TimeZone) -> UnixMillis {
        let today = zoned(at, zone).date();
        let days = (-1..SEARCH_DAYS).filter_map(|days| today.checked_add(days.days()).ok());
        let mut windows = days.filter_map(|day| self.bounds_on(day, zone));
        let next = windows.find(|(_, closes)| at < *closes);
        next.map_or(at, |(opens, _)| at.max(opens))
    }

    /// Returns the opening and closing times of the window that opens on `day`. If a clock change skips the whole
    /// window, it opens after the change for its usual length, so that every day has one.
    fn bounds_on(&self, day: civil::Date, zone: &TimeZone) -> Option<(UnixMillis, UnixMillis)> {
        let end = if self.from < self.to {
            day
        } else {
            day.tomorrow().ok()?
        };
        let (from, to) = (day.to_datetime(self.from), end.to_datetime(self.to));
        let (opens, closes) = (first_instant(from, zone)?, first_instant(to, zone)?);
        let length = u64::try_from(from.duration_until(to).as_millis()).ok()?;
        Some((opens, if closes > opens { closes } else { opens + length }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::ZonedDateTime;

    fn at(text: &str) -> UnixMillis {
        u64::try_from(
            text.parse::<ZonedDateTime>()
                .unwrap()
                .timestamp()
                .as_millisecond(),
        )
        .unwrap()
    }

    #[test]
    fn a_window_may_span_midnight_and_clock_changes() {
        let zone = TimeZone::get("Europe/Berlin").unwrap();
        let night = Window::parse("22:00-06:00").unwrap();
        for (now, opens) in [
            (
                "2026-12-23T23:10[Europe/Berlin]",
                "2026-12-23T23:10[Europe/Berlin]",
            ),
            (
                "2026-12-23T05:59[Europe/Berlin]",
                "2026-12-23T05:59[Europe/Berlin]",
            ),
            (
                "2026-12-23T06:00[Europe/Berlin]",
                "2026-12-23T22:00[Europe/Berlin]",
            ),
        ] {
            assert_eq!(night.next_open(at(now), &zone), at(opens), "{now}");
        }
        // On 29 March the clocks go from 02:00 to 03:00, and on 25 October from 03:00 to 02:00.
        for (window, now, opens) in [
            ("2:30-4:00", "2026-03-29T00:00+01", "2026-03-29T03:00+02"),
            ("2:00-3:00", "2026-03-29T00:00+01", "2026-03-29T03:00+02"),
            ("2:00-3:00", "2026-03-29T03:59+02", "2026-03-29T03:59+02"),
            ("2:00-3:00", "2026-03-29T04:00+02", "2026-03-30T02:00+02"),
            ("2:30-4:00", "2026-10-25T02:10+02", "2026-10-25T02:30+02"),
            ("2:30-4:00", "2026-10-25T02:10+01", "2026-10-25T02:10+01"),
            ("22:00-2:30", "2026-10-25T02:10+01", "2026-10-25T22:00+01"),
        ] {
            let at = |text: &str| at(&format!("{text}[Europe/Berlin]"));
            let window = Window::parse(window).unwrap();
            assert_eq!(window.next_open(at(now), &zone), at(opens), "{window:?} at {now}");
        }
        for bad in [
            "",
            "22-6",
            "22:00",
            "24:00-06:00",
            "22:00-22:00",
            "2:5-3:00",
            "+1:00-2:00",
        ] {
            assert_eq!(Window::parse(bad), None, "{bad:?}");
        }
    }
}
