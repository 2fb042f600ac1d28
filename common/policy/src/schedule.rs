//! Schedules: cron expressions in local time, and fixed intervals.
//!
//! Across daylight saving changes, a run at a fixed hour (`30 2 * * *`) happens exactly once: right after the change if
//! that hour is skipped, and in the first occurrence if it repeats. Runs with a wildcard hour (`0 * * * *`, `0 */6 * *
//! *`) happen whenever the local time matches.

use crate::{
    duration::millis,
    local_time::{first_instant, zoned},
};
use croner::{
    Cron,
    parser::{CronParser, Seconds, Year},
};
use holdfast_core::UnixMillis;
use jiff::{civil::DateTime, tz::TimeZone};

/// Minimum interval between two runs.
pub(crate) const EVERY_MIN_MS: u64 = 60_000;
/// Maximum interval between two runs: one year.
pub(crate) const EVERY_MAX_MS: u64 = 366 * 24 * 3_600_000;
/// Maximum number of missed runs that are counted individually. Counting must be cheap, because an offline host's
/// schedule is evaluated every second.
const MISSED_MAX: u32 = 100;

/// The accepted cron shorthands.
const SHORTHANDS: [&str; 6] = ["@hourly", "@daily", "@weekly", "@monthly", "@yearly", "@annually"];

/// A parsed schedule.
#[derive(Debug, Clone)]
pub struct Schedule(Timing);

#[derive(Debug, Clone)]
enum Timing {
    /// A cron expression in a time zone's local time.
    Cron(Box<Cron>, TimeZone),
    /// A fixed interval, starting at `from`.
    Every { step: u64, from: UnixMillis },
}

/// A run that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// Its scheduled time. If several runs were missed, this is the time of the last.
    pub planned: UnixMillis,
    /// The number of earlier runs that were missed, capped at 100.
    pub missed: u32,
}

/// An invalid schedule. The message says how to correct it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// The expression does not have five fields.
    #[error(
        "{text:?} must have 5 fields, not {fields}: minute, hour, day of the month, month and weekday, for \
         example \"30 2 * * *\""
    )]
    Fields {
        /// The schedule as written.
        text: String,
        /// The number of fields found.
        fields: usize,
    },
    /// A field cannot be parsed.
    #[error("{text:?} is not a valid schedule: {why}")]
    Pattern {
        /// The schedule as written.
        text: String,
        /// The parser's message.
        why: String,
    },
    /// The date never occurs, such as 31 February.
    #[error("{0:?} never runs: that date does not exist")]
    Never(String),
    /// The interval after `@every` is missing, too short or too long.
    #[error("{0:?}: `@every` needs an interval from 1m to 366d, for example \"@every 6h\"")]
    Every(String),
    /// The time zone is unknown.
    #[error("unknown time zone {0:?}; use a name such as \"Europe/Berlin\" or \"UTC\"")]
    Zone(String),
}

impl Schedule {
    /// Parses five cron fields, `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`, or an interval such as `@every
    /// 6h`, which counts from `from`.
    pub fn parse(text: &str, zone: &str, from: UnixMillis) -> Result<Self, ScheduleError> {
        let zone = TimeZone::get(zone).map_err(|_| ScheduleError::Zone(zone.to_owned()))?;
        let text = text.trim();
        if let Some(interval) = text.strip_prefix("@every") {
            let step = millis(interval.trim()).filter(|step| (EVERY_MIN_MS..=EVERY_MAX_MS).contains(step));
            let step = step.ok_or_else(|| ScheduleError::Every(text.to_owned()))?;
            return Ok(Self(Timing::Every { step, from }));
        }
        let fields = text.split_whitespace().count();
        if text.starts_with('@') && !SHORTHANDS.iter().any(|name| name.eq_ignore_ascii_case(text)) {
            return Err(ScheduleError::Pattern {
                text: text.to_owned(),
                why: format!(
                    "use \"@every 6h\", five cron fields or one of {}",
                    SHORTHANDS.join(", ")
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
        let cron = parser
            .parse(&without_empty_entries(text))
            .map_err(|error| ScheduleError::Pattern {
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

    /// Whether traditional cron would run this expression on different days than Holdfast. If both the day of the month
    /// and the weekday are restricted, Holdfast runs when either matches. Cron requires both to match if one of them
    /// begins with `*`.
    pub fn differs_from_cron(text: &str) -> bool {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [_, _, day, _, weekday] = fields[..] else {
            return false;
        };
        let days = [day, weekday];
        days.iter().all(|field| !matches!(*field, "*" | "?"))
            && days.iter().any(|field| field.starts_with('*'))
    }

    /// Returns the first scheduled time after `after`, or `None` beyond the end of the calendar.
    pub fn next(&self, after: UnixMillis) -> Option<UnixMillis> {
        match &self.0 {
            Timing::Cron(cron, zone) if cron.pattern.hours.from_wildcard => {
                next_local_match(cron, zone, after)
            }
            Timing::Cron(cron, zone) => {
                let mut time = zoned(after, zone).datetime();
                loop {
                    time = next_date(cron, time, false)?;
                    // Skip a time that has already passed, so that a repeated hour does not repeat its runs.
                    if let Some(next) = first_instant(time, zone).filter(|next| *next > after) {
                        return Some(next);
                    }
                }
            }
            Timing::Every { step, from } => match after.checked_sub(*from) {
                None => Some(*from),
                Some(elapsed) => from.checked_add((elapsed / step + 1).checked_mul(*step)?),
            },
        }
    }

    /// Returns the run that is due, if one was scheduled after `since` (the previous run, or the schedule's start) and
    /// no later than `now`. One run makes up for any number of missed ones.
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
            planned = self.last_until(planned, now);
        }
        Some(Due { planned, missed })
    }

    /// Finds the last scheduled time up to `until` by binary search. `known` is a scheduled time at or before it.
    fn last_until(&self, mut known: UnixMillis, mut until: UnixMillis) -> UnixMillis {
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

/// Removes empty list entries, as in `2,14,`. Stored schedules may have them, and the parser refuses them.
fn without_empty_entries(text: &str) -> String {
    let fields = text.split_whitespace().map(|field| {
        let entries: Vec<&str> = field.split(',').filter(|entry| !entry.is_empty()).collect();
        // A field without any entry is left for the parser to refuse.
        if entries.is_empty() {
            field.to_owned()
        } else {
            entries.join(",")
        }
    });
    fields.collect::<Vec<_>>().join(" ")
}

/// Returns the first instant after `after` at which the local time matches the pattern, including in a repeated hour.
fn next_local_match(cron: &Cron, zone: &TimeZone, after: UnixMillis) -> Option<UnixMillis> {
    let mut from = zoned(after, zone).timestamp();
    // Search within one UTC offset at a time. If the offset changes before the match, search again from that change.
    let mut starts_at_change = false;
    loop {
        let offset = zone.to_offset(from);
        let next = next_date(cron, offset.to_datetime(from), starts_at_change)?;
        let next = offset.to_timestamp(next).ok()?;
        match zone.following(from).next().map(|change| change.timestamp()) {
            Some(change) if change <= next => (from, starts_at_change) = (change, true),
            _ => return u64::try_from(next.as_millisecond()).ok(),
        }
    }
}

/// Returns the next matching date and time, ignoring clock changes.
fn next_date(cron: &Cron, after: DateTime, inclusive: bool) -> Option<DateTime> {
    let after = after.to_zoned_datetime(TimeZone::UTC).ok()?;
    let next = cron.find_next_occurrence(&after, inclusive).ok()?;
    Some(next.datetime())
}

#[cfg(test)]
mod tests;
