//! How often a policy starts backups: its next start, and comparisons with its retention rules and with another policy.
//! The results are only shown to users. The comparisons that decide about approvals are in `strength`.

use crate::{Keep, Missed, Policy, Schedule, duration::millis};
use holdfast_core::UnixMillis;
use std::iter::successors;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// The period over which schedules are compared, unless both repeat every week.
const COMPARED_MS: u64 = 400 * DAY;
/// Maximum number of runs that a comparison examines. It covers a week with a run every minute.
const COMPARED_RUNS_MAX: usize = 11_000;
/// The number of runs among which the shortest interval is searched.
const SAMPLED_RUNS: usize = 100;

/// Whether `new` is known to start a backup between any two consecutive backups of `old`. Time zones and `spread` are
/// ignored, because they only shift the runs.
pub fn is_as_frequent(new: &Policy, old: &Policy) -> bool {
    let (Some(new_runs), Some(old_runs)) = (new.schedule_in_utc(), old.schedule_in_utc()) else {
        return false;
    };
    let may_start_fewer = (new.window.is_some() && new.window != old.window)
        || (new.missed == Missed::Skip && old.missed == Missed::Run);
    let Some(first) = old_runs.next(0).filter(|_| !may_start_fewer) else {
        return false;
    };
    let is_weekly = [new, old]
        .iter()
        .all(|policy| policy.schedule.as_deref().is_some_and(repeats_weekly));
    let end = first + if is_weekly { WEEK } else { COMPARED_MS };
    let mut previous = first;
    for next in runs(&old_runs, first).take(COMPARED_RUNS_MAX) {
        if new_runs.next(previous).is_none_or(|run| run > next) {
            return false;
        }
        if next >= end {
            return true;
        }
        previous = next;
    }
    false
}

impl Policy {
    /// Returns the start of the first run that `schedule` plans after `now`, without a source's delay within `spread`.
    /// `zone` is used if the policy sets no time zone.
    pub fn next_start(&self, zone: &str, now: UnixMillis) -> Option<UnixMillis> {
        let timetable = self.timetable(zone).ok().filter(|_| self.schedule.is_some())?;
        Some(timetable.opens(timetable.schedule.as_ref()?.next(now)?))
    }

    /// Returns a period, such as "day", if several backups can start in it but retention selects only the last one, even
    /// among the newest.
    pub fn retains_only_one_per(&self) -> Option<&'static str> {
        let keep = self
            .keep
            .as_ref()
            .filter(|keep| keep.last == 0 && keep.within.is_none())?;
        let (_, unit, length) = keep.periods().next()?;
        let shortest = match &self.adaptive {
            Some(adaptive) => millis(&adaptive.min)?,
            None => {
                let schedule = self.schedule_in_utc()?;
                let times: Vec<UnixMillis> = runs(&schedule, 0).take(SAMPLED_RUNS).collect();
                times.windows(2).map(|pair| pair[1] - pair[0]).min()?
            }
        };
        (shortest < length).then_some(unit)
    }

    /// Sets `keep.within` to two periods of the shortest rule, if the policy would otherwise delete most of its backups
    /// at once.
    pub fn retain_every_run(&mut self) {
        if self.retains_only_one_per().is_some()
            && let Some(keep) = &mut self.keep
        {
            let length = keep.periods().next().map_or(DAY, |(.., length)| length);
            keep.within = Some(match length {
                ..DAY => format!("{}h", 2 * length / HOUR),
                _ => format!("{}d", 2 * length / DAY),
            });
        }
    }

    /// The schedule in a zone without clock changes.
    fn schedule_in_utc(&self) -> Option<Schedule> {
        Schedule::parse(self.schedule.as_deref()?, "UTC", 0).ok()
    }
}

impl Keep {
    /// The periodic rules that are set, shortest first: the count, the period's name, and its minimum length in
    /// milliseconds.
    pub(crate) fn periods(&self) -> impl Iterator<Item = (u32, &'static str, u64)> {
        let all = [
            (self.hourly, "hour", HOUR),
            (self.daily, "day", DAY),
            (self.weekly, "week", WEEK),
            (self.monthly, "month", 28 * DAY),
            (self.yearly, "year", 365 * DAY),
        ];
        all.into_iter().filter(|(count, ..)| *count > 0)
    }
}

fn runs(schedule: &Schedule, after: UnixMillis) -> impl Iterator<Item = UnixMillis> {
    successors(schedule.next(after), move |previous| schedule.next(*previous))
}

/// Whether an expression is known to have the same runs in every week.
fn repeats_weekly(expression: &str) -> bool {
    if let Some(interval) = expression.trim().strip_prefix("@every") {
        return millis(interval.trim()).is_some_and(|step| WEEK.is_multiple_of(step));
    }
    match expression.split_whitespace().collect::<Vec<_>>()[..] {
        ["@hourly" | "@daily" | "@weekly"] => true,
        // `1#2` and `5L` select a weekday by its position in the month.
        [_, _, "*", "*", weekday] => !weekday.contains(['#', 'L', 'l']),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::policy;

    #[test]
    fn a_schedule_is_as_frequent_if_it_leaves_no_interval_without_a_backup() {
        let scheduled = |expression: &str| policy(&format!(r#""schedule":"{expression}""#));
        for (old, new, expected) in [
            ("0 1 * * *", "0 * * * *", true),
            ("0 1 * * *", "@every 6h", true),
            ("0 1 * * *", "0 3 * * *", true),
            ("0 1 * * 1-5", "0 3 * * 1-5", true),
            ("0 9-17 * * *", "*/30 9-17 * * *", true),
            ("@monthly", "@weekly", true),
            ("@yearly", "@monthly", true),
            ("0 * * * *", "0 1 * * *", false),
            ("0 1 * * *", "0 * * * 1-5", false),
            ("0 1 * * *", "0 * * 1-11 *", false),
            ("0 1 * * 5", "0 1 * * 5#1", false),
            ("0 1 * * *", "@every 25h", false),
            ("*/5 9-17 * * *", "0 */12 * * *", false),
        ] {
            assert_eq!(
                is_as_frequent(&scheduled(new), &scheduled(old)),
                expected,
                "{old} to {new}"
            );
        }
        for limit in [r#""window":"22:00-06:00""#, r#""missed":"skip""#] {
            let limited = policy(&format!(r#""schedule":"@hourly",{limit}"#));
            assert!(!is_as_frequent(&limited, &scheduled("@hourly")));
            assert!(is_as_frequent(&scheduled("@hourly"), &limited));
        }
    }

    #[test]
    fn backups_that_no_rule_retains_are_detected() {
        for (expression, keep, expected) in [
            ("@every 1h", r#"{"daily":14,"weekly":8}"#, Some("day")),
            ("0 9,17 * * *", r#"{"daily":14}"#, Some("day")),
            ("*/15 * * * *", r#"{"hourly":24}"#, Some("hour")),
            ("@daily", r#"{"weekly":8}"#, Some("week")),
            ("@daily", r#"{"daily":14}"#, None),
            ("@monthly", r#"{"monthly":12}"#, None),
            ("@hourly", r#"{"hourly":24,"daily":14}"#, None),
            ("@hourly", r#"{"within":"2d","daily":14}"#, None),
            ("@hourly", "null", None),
        ] {
            let policy = policy(&format!(r#""schedule":"{expression}","keep":{keep}"#));
            assert_eq!(policy.retains_only_one_per(), expected, "{expression} {keep}");
        }
    }

    #[test]
    fn the_next_start_follows_the_zone_and_the_window() {
        let next = |settings: &str| policy(settings).next_start("UTC", 0);
        assert_eq!(
            next(r#""schedule":"0 3 * * *","time_zone":"Europe/Berlin""#),
            Some(2 * HOUR)
        );
        assert_eq!(
            next(r#""schedule":"0 3 * * *","window":"05:00-06:00""#),
            Some(5 * HOUR)
        );
        assert_eq!(next(r#""adaptive":{"min":"1h","max":"2h"}"#), None);
    }
}
