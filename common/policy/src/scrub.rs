//! The schedule of a scrub, which rereads a store to find damage.
//!
//! An object's hash assigns it to one day of a cycle. The only state is the last day whose share was read, so neither
//! deletions nor restarts disturb the schedule. Days are counted from 1970.

use crate::{
    duration,
    error::{PolicyError, invalid_setting},
};
use holdfast_core::UnixMillis;
use std::ops::RangeInclusive;

const DAY_MS: u64 = 24 * 3600 * 1000;
const DEFAULT_PERIOD_DAYS: u64 = 30;
const PERIOD_DAYS: RangeInclusive<u64> = 1..=366;
/// A scrub is overdue if it is more than this many days behind.
const DELAY_MAX_DAYS: u64 = 7;

/// How much of a store is reread, and how often. Each period covers other objects, until all have been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubSchedule {
    period_days: u64,
    percent: u64,
}

impl Default for ScrubSchedule {
    fn default() -> Self {
        Self {
            period_days: DEFAULT_PERIOD_DAYS,
            percent: 100,
        }
    }
}

impl ScrubSchedule {
    /// The schedule of a store that is never reread.
    pub const OFF: Self = Self {
        period_days: DEFAULT_PERIOD_DAYS,
        percent: 0,
    };

    /// The default for a bucket, whose provider may charge for reads.
    pub const OF_BUCKET: Self = Self {
        period_days: 90,
        percent: 100,
    };

    /// Parses the settings `scrub_period` and `scrub_share`.
    pub fn parse(period: Option<&str>, share: Option<&str>) -> Result<Self, PolicyError> {
        let mut schedule = Self::default();
        if let Some(text) = period {
            let days = duration::millis(text).map(|millis| millis / DAY_MS);
            schedule.period_days = days.filter(|days| PERIOD_DAYS.contains(days)).ok_or_else(|| {
                invalid_setting("scrub_period", text, "is not a valid duration from 1d to 366d")
            })?;
        }
        if let Some(text) = share {
            let percent = text
                .strip_suffix('%')
                .and_then(|number| number.trim().parse().ok());
            schedule.percent = percent.filter(|percent| *percent <= 100).ok_or_else(|| {
                invalid_setting("scrub_share", text, "is not a whole percentage from 0% to 100%")
            })?;
        }
        Ok(schedule)
    }

    /// The number of days within which every object is read; `None` if the scrub is off.
    pub fn cycle_days(self) -> Option<u64> {
        (self.percent > 0).then(|| (self.period_days * 100).div_ceil(self.percent))
    }

    /// Whether less is read than by default.
    pub fn is_reduced(self) -> bool {
        self.cycle_days().is_none_or(|days| days > DEFAULT_PERIOD_DAYS)
    }

    /// The days whose shares are due, which cover at most one cycle. A `last_day` in the future came from a wrong clock.
    pub fn days_due(self, last_day: u64, now: UnixMillis) -> Option<RangeInclusive<u64>> {
        let (cycle, today) = (self.cycle_days()?, now / DAY_MS);
        let first = last_day
            .saturating_add(1)
            .clamp((today + 1).saturating_sub(cycle), today);
        (last_day != today).then_some(first..=today)
    }

    /// The first day, from `first_day` on, whose share includes the object with this hash.
    pub fn day_of(self, hash: &[u8; 32], first_day: u64) -> Option<u64> {
        let cycle = self.cycle_days()?;
        // In the default cycle, only `hash[1]` has an effect. Stores that earlier versions have scrubbed rely on that.
        let wide = u32::from_le_bytes([hash[2], hash[3], hash[4], hash[5]]);
        let number = u64::from(hash[1]) + DEFAULT_PERIOD_DAYS * u64::from(wide);
        Some(first_day + (number + cycle - first_day % cycle) % cycle)
    }

    /// The time by which the share that follows `last_day` must have been read; `None` if the scrub is off.
    pub fn deadline(self, last_day: u64) -> Option<UnixMillis> {
        self.cycle_days()
            .map(|_| last_day.saturating_add(1 + DELAY_MAX_DAYS).saturating_mul(DAY_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_object_is_read_once_in_each_cycle() {
        for (period_days, percent) in [(1, 100), (30, 100), (7, 33), (366, 1)] {
            let schedule = ScrubSchedule { period_days, percent };
            for byte in 0..=u8::MAX {
                let (hash, first) = ([byte; 32], 20_000 + u64::from(byte));
                let (cycle, day) = (
                    schedule.cycle_days().unwrap(),
                    schedule.day_of(&hash, first).unwrap(),
                );
                assert!((first..first + cycle).contains(&day));
                assert_eq!(schedule.day_of(&hash, day), Some(day));
                assert_eq!(schedule.day_of(&hash, day + 1), Some(day + cycle));
            }
        }
    }

    #[test]
    fn missed_days_are_due_for_at_most_one_cycle() {
        let due = |last_day| ScrubSchedule::default().days_due(last_day, 100 * DAY_MS);
        assert_eq!(
            [100, 97, 3, 500].map(due),
            [None, Some(98..=100), Some(71..=100), Some(100..=100)]
        );
        assert_eq!(ScrubSchedule::OFF.days_due(3, 100 * DAY_MS), None);
    }

    #[test]
    fn settings_are_validated() {
        let cycle = |period, share| {
            ScrubSchedule::parse(period, share)
                .map(ScrubSchedule::cycle_days)
                .ok()
        };
        assert_eq!(cycle(Some("1w"), Some("10%")), Some(Some(70)));
        assert_eq!(cycle(None, Some("0%")), Some(None));
        for text in ["", "6m", "2y", "10", "101%", "0.5%"] {
            assert_eq!(
                (cycle(Some(text), None), cycle(None, Some(text))),
                (None, None),
                "{text}"
            );
        }
    }
}
