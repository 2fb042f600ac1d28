//! Schedules: when runs are due, by the clock on the wall or in even steps.
//!
//! Clocks are put forward and back. A run that belongs to an hour (`30 2 * * *`) takes place once all the same: after the change where
//! that hour is skipped, in the first one where there are two. Runs of any hour (`0 * * * *`, `0 */6 * * *`) go by what the clock shows.

use crate::{
    duration::millis,
    local_time::{first, zoned},
};
use croner::{
    Cron,
    parser::{CronParser, Seconds, Year},
};
use holdfast_core::UnixMillis;
use jiff::{civil::DateTime, tz::TimeZone};

/// Shortest time between two runs.
pub(crate) const EVERY_MIN_MS: u64 = 60_000;
/// Longest: a year.
pub(crate) const EVERY_MAX_MS: u64 = 366 * 24 * 3_600_000;
/// Missed runs that are counted one by one: while a host is away its runs are looked up each second.
const MISSED_MAX: u32 = 100;

/// Names of schedules.
const NAMES: [&str; 6] = ["@hourly", "@daily", "@weekly", "@monthly", "@yearly", "@annually"];

/// When something is due.
#[derive(Debug, Clone)]
pub struct Schedule(Timing);

#[derive(Debug, Clone)]
enum Timing {
    /// By the clock on the wall of a zone.
    Cron(Box<Cron>, TimeZone),
    /// In steps from a moment on.
    Every { step: u64, from: UnixMillis },
}

/// A run that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// For when it was planned: of several that were missed, the last.
    pub planned: UnixMillis,
    /// How many before it were missed, a hundred at most.
    pub missed: u32,
}

/// What is wrong with a schedule, and what helps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// Not five fields.
    #[error(
        "{text:?} must have 5 fields, not {fields}: minute, hour, day of the month, month and weekday, for \
         example \"30 2 * * *\""
    )]
    Fields {
        /// As it was written.
        text: String,
        /// How many there are.
        fields: usize,
    },
    /// A field that cannot be read.
    #[error("{text:?} is not a valid schedule: {why}")]
    Pattern {
        /// As it was written.
        text: String,
        /// What the parser says.
        why: String,
    },
    /// For example 31 February.
    #[error("{0:?} never runs: that date does not exist")]
    Never(String),
    /// `@every` without a length, or with one that is too short or too long.
    #[error("{0:?}: `@every` needs an interval from 1m to 366d, for example \"@every 6h\"")]
    Every(String),
    /// No such place.
    #[error("unknown time zone {0:?}; use a name such as \"Europe/Berlin\" or \"UTC\"")]
    Zone(String),
}

impl Schedule {
    /// Reads what people write: cron's five fields, `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`, or `@every 6h`, which
    /// counts from `from`.
    ///
    /// # Errors
    /// What is wrong, in words for who wrote it.
    pub fn parse(text: &str, zone: &str, from: UnixMillis) -> Result<Self, ScheduleError> {
        let zone = TimeZone::get(zone).map_err(|_| ScheduleError::Zone(zone.to_owned()))?;
        let text = text.trim();
        if let Some(length) = text.strip_prefix("@every") {
            let step = millis(length.trim()).filter(|step| (EVERY_MIN_MS..=EVERY_MAX_MS).contains(step));
            let step = step.ok_or_else(|| ScheduleError::Every(text.to_owned()))?;
            return Ok(Self(Timing::Every { step, from }));
        }
        let fields = text.split_whitespace().count();
        if text.starts_with('@') && !NAMES.iter().any(|name| name.eq_ignore_ascii_case(text)) {
            return Err(ScheduleError::Pattern {
                text: text.to_owned(),
                why: format!(
                    "use \"@every 6h\", five cron fields or one of {}",
                    NAMES.join(", ")
                ),
            });
        }
        if fields != 5 && !text.starts_with('@') {
            return Err(ScheduleError::Fields {
                text: text.to_owned(),
                fields,
            });
        }
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let cron = parser.parse(text).map_err(|error| ScheduleError::Pattern {
            text: text.to_owned(),
            why: error.to_string(),
        })?;
        let schedule = Self(Timing::Cron(Box::new(cron), zone));
        if schedule.next(from).is_none() {
            return Err(ScheduleError::Never(text.to_owned()));
        }
        Ok(schedule)
    }

    /// Runs at `from` and every `step` milliseconds after it. `step` is at least [`EVERY_MIN_MS`].
    pub(crate) fn every(step: u64, from: UnixMillis) -> Self {
        Self(Timing::Every { step, from })
    }

    /// Whether cron would run this expression on other days. Where both day fields are restricted, Holdfast runs if either matches.
    /// Cron requires both to match if one of them begins with `*`.
    #[must_use]
    pub fn differs_from_cron(text: &str) -> bool {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [_, _, day, _, weekday] = fields[..] else {
            return false;
        };
        let days = [day, weekday];
        days.iter().all(|field| !matches!(*field, "*" | "?"))
            && days.iter().any(|field| field.starts_with('*'))
    }

    /// The first time after that one. None once the calendar ends.
    #[must_use]
    pub fn next(&self, after: UnixMillis) -> Option<UnixMillis> {
        match &self.0 {
            Timing::Cron(cron, zone) if cron.pattern.hours.from_wildcard => next_shown(cron, zone, after),
            Timing::Cron(cron, zone) => {
                let mut time = zoned(after, zone).datetime();
                loop {
                    time = next_date(cron, time, false)?;
                    // While the clock shows an hour again, its runs are over.
                    if let Some(next) = first(time, zone).filter(|next| *next > after) {
                        return Some(next);
                    }
                }
            }
            Timing::Every { step, from } => match after.checked_sub(*from) {
                None => Some(*from),
                Some(passed) => from.checked_add((passed / step + 1).checked_mul(*step)?),
            },
        }
    }

    /// Whether a run is due that was planned after `since` (the last one, or the beginning) and until `now`. However many were
    /// missed, one makes up for all.
    #[must_use]
    pub fn due(&self, since: UnixMillis, now: UnixMillis) -> Option<Due> {
        let mut planned = self.next(since).filter(|first| *first <= now)?;
        let mut missed = 0;
        while missed < MISSED_MAX
            && let Some(next) = self.next(planned).filter(|next| *next <= now)
        {
            planned = next;
            missed += 1;
        }
        if missed == MISSED_MAX {
            planned = self.last(planned, now);
        }
        Some(Due { planned, missed })
    }

    /// The last time until `until`, of which `known` is one.
    fn last(&self, mut known: UnixMillis, mut until: UnixMillis) -> UnixMillis {
        while until.saturating_sub(known) >= EVERY_MIN_MS {
            let middle = known.midpoint(until);
            match self.next(middle).filter(|next| *next <= until) {
                Some(next) => known = next,
                None => until = middle,
            }
        }
        known
    }
}

/// The first time after that one at which the clock shows what the pattern wants.
fn next_shown(cron: &Cron, zone: &TimeZone, after: UnixMillis) -> Option<UnixMillis> {
    let mut from = zoned(after, zone).timestamp();
    let mut is_change = false;
    loop {
        let offset = zone.to_offset(from);
        let next = next_date(cron, offset.to_datetime(from), is_change)?;
        let next = offset.to_timestamp(next).ok()?;
        match zone.following(from).next().map(|change| change.timestamp()) {
            Some(change) if change <= next => (from, is_change) = (change, true),
            _ => return u64::try_from(next.as_millisecond()).ok(),
        }
    }
}

/// The next time in the calendar, where no clock is ever changed.
fn next_date(cron: &Cron, after: DateTime, inclusive: bool) -> Option<DateTime> {
    let after = after.to_zoned(TimeZone::UTC).ok()?;
    let next = cron.find_next_occurrence(&after, inclusive).ok()?;
    Some(next.datetime())
}

#[cfg(test)]
mod tests;
