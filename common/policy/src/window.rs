//! Hours of the day in which runs may begin.

use crate::local_time::{first, zoned};
use holdfast_core::UnixMillis;
use jiff::{ToSpan as _, civil, tz::TimeZone};

/// Days that are looked at: a window of yesterday may be open still, and the clock may skip a day.
const DAYS: i64 = 4;

/// From one time of the day to another, on the clock on the wall; over midnight where the second is earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Window {
    from: civil::Time,
    to: civil::Time,
}

impl Window {
    /// Reads `22:00-06:00`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (from, to) = text.split_once('-')?;
        let time = |text: &str| {
            let (hour, minute) = text.trim().split_once(':')?;
            let is_short =
                |part: &str| (1..=2).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_digit());
            if !is_short(hour) || minute.len() != 2 || !is_short(minute) {
                return None;
            }
            civil::Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()
        };
        let (from, to) = (time(from)?, time(to)?);
        (from != to).then_some(Self { from, to })
    }

    /// The first moment from `at` on at which a run may begin.
    pub(crate) fn opens(&self, at: UnixMillis, zone: &TimeZone) -> UnixMillis {
        let today = zoned(at, zone).date();
        let days = (-1..DAYS).filter_map(|days| today.checked_add(days.days()).ok());
        let mut windows = days.filter_map(|day| self.on(day, zone));
        let next = windows.find(|(_, closes)| at < *closes);
        next.map_or(at, |(opens, _)| at.max(opens))
    }

    /// The window that opens on that day. One that the clock skips is open as long after the change: each day has one.
    fn on(&self, day: civil::Date, zone: &TimeZone) -> Option<(UnixMillis, UnixMillis)> {
        let end = if self.from < self.to {
            day
        } else {
            day.tomorrow().ok()?
        };
        let (from, to) = (day.to_datetime(self.from), end.to_datetime(self.to));
        let (opens, closes) = (first(from, zone)?, first(to, zone)?);
        let lasts = u64::try_from(from.duration_until(to).as_millis()).ok()?;
        Some((opens, if closes > opens { closes } else { opens + lasts }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Zoned;

    fn at(text: &str) -> UnixMillis {
        u64::try_from(text.parse::<Zoned>().unwrap().timestamp().as_millisecond()).unwrap()
    }

    #[test]
    fn a_window_may_go_over_midnight_and_over_a_change_of_the_clocks() {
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
            assert_eq!(night.opens(at(now), &zone), at(opens), "{now}");
        }
        // On 29 March the clock goes from 2 to 3, on 25 October from 3 to 2.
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
            assert_eq!(window.opens(at(now), &zone), at(opens), "{window:?} at {now}");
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
