//! Describes schedules and retention rules in words. A description is exact: an expression that has none is shown as it
//! is.

use crate::{Policy, duration::millis, policy::DEFAULT_AT_LEAST};
use holdfast_core::count_of;
use std::{collections::BTreeSet, ops::RangeInclusive};

/// Maximum number of times of day, or of days of the month, that a description lists.
const LISTED_MAX: usize = 4;
/// The last day that every month has.
const COMMON_DAY_MAX: u64 = 28;
const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: u64 = 24 * 60;
const WEEKDAYS: [&str; 7] = [
    "Monday",
    "Tuesday",
    "Wednesday",
    "Thursday",
    "Friday",
    "Saturday",
    "Sunday",
];

/// Describes a `schedule` or `test_restore` expression, such as "every day at 03:00 Europe/Berlin".
pub fn describe_schedule(expression: &str, zone: &str) -> String {
    let expression = expression.trim();
    let words = match expression.strip_prefix("@every") {
        Some(interval) => millis(interval.trim()).and_then(every),
        None => describe_cron(expression, zone),
    };
    words.unwrap_or_else(|| format!("{expression} ({zone})"))
}

impl Policy {
    /// Describes when backups start, such as "every day at 03:00 Europe/Berlin, starting up to 2 h later". `zone` is
    /// used if the policy sets no time zone.
    pub fn describe_schedule(&self, zone: &str) -> String {
        let zone = self.time_zone.as_deref().unwrap_or(zone);
        let length = |text: &str| {
            millis(text)
                .and_then(exact_duration)
                .unwrap_or_else(|| text.to_owned())
        };
        let mut words = match (&self.schedule, &self.adaptive, &self.run_after) {
            (Some(expression), ..) => describe_schedule(expression, zone),
            (_, Some(adaptive), _) => format!(
                "adaptive: every {} to {}",
                length(&adaptive.min),
                length(&adaptive.max)
            ),
            (.., Some(source)) => format!("after each backup of {source}"),
            _ => return "no schedule".into(),
        };
        if let (Some(_), Some(spread)) = (&self.schedule, &self.spread)
            && millis(spread) != Some(0)
        {
            words.push_str(&format!(", starting up to {} later", length(spread)));
        }
        if let Some(window) = &self.window {
            words.push_str(&format!(", waiting for the window {window} {zone}"));
        }
        words
    }

    /// Describes what the policy retains, such as "the last snapshot of each of 14 days and 8 weeks".
    pub fn describe_retention(&self) -> String {
        let Some(keep) = &self.keep else {
            return "all snapshots".into();
        };
        let periods: Vec<String> = keep
            .periods()
            .map(|(count, unit, _)| count_of(count, unit))
            .collect();
        let at_least = keep.at_least.unwrap_or(DEFAULT_AT_LEAST);
        let rules = [
            (keep.last > 0).then(|| format!("the newest {}", count_of(keep.last, "snapshot"))),
            keep.within
                .as_ref()
                .map(|age| format!("all snapshots of the last {age}")),
            (!periods.is_empty()).then(|| format!("the last snapshot of each of {}", list(&periods))),
            (at_least > keep.last).then(|| format!("at least {}", count_of(at_least, "snapshot"))),
            (!keep.manual).then(|| "all manual backups".to_owned()),
            keep.recovery
                .as_ref()
                .map(|age| format!("point-in-time recovery for {age}")),
        ];
        rules.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}

fn describe_cron(expression: &str, zone: &str) -> Option<String> {
    let expression = expression.to_ascii_lowercase();
    let expanded = match expression.as_str() {
        "@hourly" => "0 * * * *",
        "@daily" => "0 0 * * *",
        "@weekly" => "0 0 * * 0",
        "@monthly" => "0 0 1 * *",
        "@yearly" | "@annually" => return Some(format!("every 1 January at 00:00 {zone}")),
        other => other,
    };
    let fields: Vec<&str> = expanded.split_whitespace().collect();
    let [minute, hour, day, "*", weekday] = fields[..] else {
        return None;
    };
    let days = match (day, weekday) {
        ("*", "*") => None,
        ("*", _) => Some(describe_weekdays(weekday)?),
        (_, "*") => Some(describe_days(day)?),
        _ => return None,
    };
    // The times of day, in minutes since midnight.
    let mut times: Vec<u64> = Vec::new();
    let minutes = values(minute, 0..=59)?;
    for hour in values(hour, 0..=23)? {
        times.extend(minutes.iter().map(|minute| hour * 60 + minute));
    }
    let clock = |time: u64| format!("{:02}:{:02}", time / 60, time % 60);
    if times.len() <= LISTED_MAX {
        let times: Vec<String> = times.into_iter().map(clock).collect();
        return Some(format!(
            "{} at {} {zone}",
            days.as_deref().unwrap_or("every day"),
            list(&times)
        ));
    }
    let (first, last, step) = (times[0], times[times.len() - 1], times[1] - times[0]);
    if times.windows(2).any(|pair| pair[1] - pair[0] != step) {
        return None;
    }
    let interval = every(step * MINUTE_MS)?;
    let range = format!("{interval} from {} to {} {zone}", clock(first), clock(last));
    Some(match days {
        Some(days) => format!("{days}, {range}"),
        None if first == 0 && step <= 60 && last + step == DAY_MINUTES => interval,
        None => range,
    })
}

fn describe_weekdays(field: &str) -> Option<String> {
    // Cron numbers Sunday both 0 and 7.
    let mut field = field.replace("-sun", "-7").replace("sun", "0");
    for (number, name) in (1..).zip(["mon", "tue", "wed", "thu", "fri", "sat"]) {
        field = field.replace(name, &format!("{number}"));
    }
    let from_monday: BTreeSet<usize> = values(&field, 0..=7)?
        .iter()
        .map(|day| (*day as usize + 6) % 7)
        .collect();
    let (first, last) = (*from_monday.first()?, *from_monday.last()?);
    let names: Vec<String> = from_monday.iter().map(|day| WEEKDAYS[*day].to_owned()).collect();
    Some(match names.len() {
        7 => "every day".into(),
        count @ 3.. if last - first + 1 == count => {
            format!("every {} to {}", WEEKDAYS[first], WEEKDAYS[last])
        }
        _ => format!("every {}", list(&names)),
    })
}

fn describe_days(field: &str) -> Option<String> {
    let days = values(field, 1..=31)?;
    if days.len() > LISTED_MAX || *days.last()? > COMMON_DAY_MAX {
        return None;
    }
    let noun = if days.len() == 1 { "day" } else { "days" };
    let days: Vec<String> = days.iter().map(ToString::to_string).collect();
    Some(format!("on {noun} {} of every month", list(&days)))
}

/// The values of a cron field that lists numbers, ranges and `*`, the last two with an optional step.
fn values(field: &str, all: RangeInclusive<u64>) -> Option<BTreeSet<u64>> {
    let number = |text: &str| text.parse::<u64>().ok().filter(|number| all.contains(number));
    let mut values = BTreeSet::new();
    for part in field.split(',') {
        let (range, step) = part.split_once('/').unwrap_or((part, "1"));
        let range = match range.split_once('-') {
            Some((from, to)) => number(from)?..=number(to)?,
            None if range == "*" => all.clone(),
            None => number(part)?..=number(part)?,
        };
        if range.is_empty() {
            return None;
        }
        values.extend(range.step_by(step.parse::<usize>().ok().filter(|step| *step > 0)?));
    }
    Some(values)
}

fn every(interval_ms: u64) -> Option<String> {
    Some(match exact_duration(interval_ms)?.as_str() {
        "1 min" => "every minute".into(),
        "1 h" => "every hour".into(),
        length => format!("every {length}"),
    })
}

/// Formats a duration in the largest unit that divides it, from seconds to days.
fn exact_duration(millis: u64) -> Option<String> {
    let day = DAY_MINUTES * MINUTE_MS;
    let units = [
        (day, "days"),
        (60 * MINUTE_MS, "h"),
        (MINUTE_MS, "min"),
        (1000, "s"),
    ];
    let (length, unit) = units
        .into_iter()
        .skip(usize::from(millis <= day))
        .find(|(length, _)| millis.is_multiple_of(*length))?;
    Some(format!("{} {unit}", millis / length))
}

/// Joins items as in "a, b and c".
fn list(items: &[String]) -> String {
    match items {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => items.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Schedule, testing::policy};

    #[test]
    fn common_expressions_are_put_in_words() {
        for (expression, words) in [
            ("0 3 * * *", "every day at 03:00 UTC"),
            ("@Daily", "every day at 00:00 UTC"),
            ("30 */8 * * *", "every day at 00:30, 08:30 and 16:30 UTC"),
            ("@hourly", "every hour"),
            ("* * * * *", "every minute"),
            ("*/15 * * * *", "every 15 min"),
            ("15 * * * *", "every hour from 00:15 to 23:15 UTC"),
            ("0 */2 * * *", "every 2 h from 00:00 to 22:00 UTC"),
            ("0 */5 * * *", "every 5 h from 00:00 to 20:00 UTC"),
            (
                "*/30 9-17 * * MON-FRI",
                "every Monday to Friday, every 30 min from 09:00 to 17:30 UTC",
            ),
            ("@weekly", "every Sunday at 00:00 UTC"),
            ("0 3 * * 7", "every Sunday at 03:00 UTC"),
            ("0 3 * * sat-sun", "every Saturday and Sunday at 03:00 UTC"),
            ("0 3 * * 0-6", "every day at 03:00 UTC"),
            ("0 3 1,15 * *", "on days 1 and 15 of every month at 03:00 UTC"),
            ("@monthly", "on day 1 of every month at 00:00 UTC"),
            ("@yearly", "every 1 January at 00:00 UTC"),
            ("@every 1h30m", "every 90 min"),
            ("@every 1d", "every 24 h"),
            ("@every 50h", "every 50 h"),
            ("@every 2w", "every 14 days"),
        ] {
            Schedule::parse(expression, "UTC", 0).unwrap();
            assert_eq!(describe_schedule(expression, "UTC"), words, "{expression}");
        }
    }

    #[test]
    fn other_expressions_are_shown_as_they_are() {
        for expression in [
            "*/7 * * * *",
            "*/45 * * * *",
            "0 3 31 * *",
            "0 3 */2 * *",
            "0 3 L * *",
            "0 3 1 * 1",
            "0 3 * * 1#2",
            "0 3 * 6 *",
            "0 22-2 * * *",
            "5/15 * * * *",
            "*/0 * * * *",
            "0 25 * * *",
            "@every soon",
            "",
        ] {
            assert_eq!(
                describe_schedule(expression, "UTC"),
                format!("{expression} (UTC)")
            );
        }
    }

    #[test]
    fn a_policy_states_everything_that_determines_a_start() {
        for (settings, words) in [
            (
                r#""schedule":"0 3 * * *","time_zone":"Europe/Berlin","spread":"2h""#,
                "every day at 03:00 Europe/Berlin, starting up to 2 h later",
            ),
            (
                r#""run_after":"db1/dump","spread":"2h","window":"22:00-06:00""#,
                "after each backup of db1/dump, waiting for the window 22:00-06:00 UTC",
            ),
            (
                r#""adaptive":{"min":"15m","max":"6h"}"#,
                "adaptive: every 15 min to 6 h",
            ),
            (r#""spread":"2h""#, "no schedule"),
        ] {
            assert_eq!(policy(settings).describe_schedule("UTC"), words);
        }
    }

    #[test]
    fn retention_rules_are_put_in_words() {
        for (settings, words) in [
            (r#""schedule":"@daily""#, "all snapshots"),
            (
                r#""keep":{"last":5,"within":"2d"}"#,
                "the newest 5 snapshots; all snapshots of the last 2d; all manual backups",
            ),
            (
                r#""keep":{"last":1,"manual":true}"#,
                "the newest 1 snapshot; at least 3 snapshots",
            ),
            (
                r#""keep":{"daily":14,"weekly":8,"yearly":1,"recovery":"14d"}"#,
                "the last snapshot of each of 14 days, 8 weeks and 1 year; at least 3 snapshots; all manual backups; \
                 point-in-time recovery for 14d",
            ),
        ] {
            assert_eq!(policy(settings).describe_retention(), words);
        }
    }
}
