//! Tests schedules against a model that checks every minute, across clock changes, and on invalid input.

use super::*;
use crate::testing::Rng;
use jiff::Timestamp;

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;
const ZONES: [&str; 3] = ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"];

fn at(text: &str) -> UnixMillis {
    text.parse::<Timestamp>().unwrap().as_millisecond() as u64
}

/// The scheduled times after `from` and up to `until`, as RFC 3339 text.
fn runs(schedule: &Schedule, from: UnixMillis, until: UnixMillis) -> Vec<String> {
    let mut all = Vec::new();
    let mut time = from;
    while let Some(next) = schedule.next(time).filter(|next| *next <= until) {
        all.push(Timestamp::from_millisecond(next as i64).unwrap().to_string());
        time = next;
    }
    all
}

#[test]
fn cron_schedules_match_a_minute_by_minute_model() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let zone = TimeZone::get(ZONES[rng.below(3) as usize]).unwrap();
        // Use days without a clock change. Other tests cover clock changes.
        let begin = at("2025-05-05T00:00:00Z") + rng.below(60) * DAY;
        let (minute, step) = (rng.below(60), 1 + rng.below(23));
        let weekday = rng.below(8);
        let text = match rng.below(4) {
            0 => format!("{minute} */{step} * * *"),
            1 => format!("{minute} {step} * * {weekday}"),
            2 => format!("*/{} * * * *", 1 + rng.below(59)),
            _ => format!("{minute} {step} {} * *", 1 + rng.below(28)),
        };
        let schedule = Schedule::parse(&text, zone.iana_name().unwrap(), begin).unwrap();
        let fields: Vec<&str> = text.split(' ').collect();
        let field_matches = |field: &str, value: u64| match field.strip_prefix("*/") {
            Some(step) => value.is_multiple_of(step.parse().unwrap()),
            None => field == "*" || field.parse::<u64>().unwrap() == value,
        };
        let until = begin + 20 * DAY;
        let mut expected = Vec::new();
        let mut time = begin + MINUTE;
        while time <= until {
            let local = zoned(time, &zone);
            let weekday = local.weekday().to_sunday_zero_offset() as u64;
            if field_matches(fields[0], local.minute() as u64)
                && field_matches(fields[1], local.hour() as u64)
                && field_matches(fields[2], local.day() as u64)
                && (field_matches(fields[4], weekday) || (weekday == 0 && fields[4] == "7"))
            {
                expected.push(local.timestamp().to_string());
            }
            time += MINUTE;
        }
        assert_eq!(
            runs(&schedule, begin, until),
            expected,
            "seed {seed}: {text} in {zone:?}"
        );
    }
}

#[test]
fn a_nightly_run_happens_once_per_night_across_clock_changes() {
    for zone in ZONES {
        for time in ["30 2", "0 2", "59 1", "0 3", "30 1"] {
            let begin = at("2025-01-01T12:00:00Z");
            let schedule = Schedule::parse(&format!("{time} * * *"), zone, begin).unwrap();
            let found = runs(&schedule, begin, begin + 365 * DAY);
            assert_eq!(found.len(), 365, "{time} in {zone}");
        }
    }
}

#[test]
fn runs_in_a_skipped_or_repeated_hour_happen_once() {
    for (text, zone, after, expected) in [
        (
            "30 2,14 * * *",
            "Europe/Berlin",
            "2026-03-28T20:00Z",
            ["2026-03-29T01:00:00Z", "2026-03-29T12:30:00Z"],
        ),
        (
            "*/20 2 * * *",
            "Europe/Berlin",
            "2026-03-28T20:00Z",
            ["2026-03-29T01:00:00Z", "2026-03-30T00:00:00Z"],
        ),
        (
            "30 2,14 * * *",
            "Europe/Berlin",
            "2026-10-24T20:00Z",
            ["2026-10-25T00:30:00Z", "2026-10-25T13:30:00Z"],
        ),
        (
            "30 0,13 * * *",
            "America/Havana",
            "2027-03-14T00:00Z",
            ["2027-03-14T05:00:00Z", "2027-03-14T17:30:00Z"],
        ),
        // The hour before midnight is skipped, so Saturday's run starts on Sunday.
        (
            "30 23 * * sat",
            "America/Nuuk",
            "2027-03-27T12:00Z",
            ["2027-03-28T01:00:00Z", "2027-04-04T00:30:00Z"],
        ),
        // A whole day is skipped.
        (
            "0 1 * * *",
            "Pacific/Apia",
            "2011-12-29T12:00Z",
            ["2011-12-30T10:00:00Z", "2011-12-30T11:00:00Z"],
        ),
        // Schedules with a wildcard hour follow the local time.
        (
            "0 * * * *",
            "Europe/Berlin",
            "2026-10-25T00:00Z",
            ["2026-10-25T01:00:00Z", "2026-10-25T02:00:00Z"],
        ),
        (
            "0 */2 * * *",
            "Europe/Berlin",
            "2026-03-28T22:59Z",
            ["2026-03-28T23:00:00Z", "2026-03-29T02:00:00Z"],
        ),
        (
            "30 * * * *",
            "Australia/Lord_Howe",
            "2026-10-03T15:00Z",
            ["2026-10-03T15:30:00Z", "2026-10-03T16:30:00Z"],
        ),
    ] {
        let schedule = Schedule::parse(text, zone, 0).unwrap();
        let found = runs(&schedule, at(after), at(after) + 9 * DAY);
        assert_eq!(found[..2], expected, "{text} in {zone}");
    }
}

#[test]
fn one_run_makes_up_for_all_that_were_missed() {
    let begin = at("2026-01-01T00:00:00Z");
    for (text, hours) in [("0 * * * *", 1), ("@every 6h", 6)] {
        let schedule = Schedule::parse(text, "UTC", begin).unwrap();
        assert_eq!(
            schedule.due(begin, begin + hours * 60 * MINUTE - 1),
            None,
            "{text}"
        );
        let now = begin + 48 * 60 * MINUTE + 5;
        let due = schedule.due(begin, now).unwrap();
        assert_eq!(due.planned, now - 5, "{text}");
        assert_eq!(u64::from(due.missed), 48 / hours - 1, "{text}");
        assert_eq!(schedule.due(due.planned, now), None, "{text}");
        // After years of downtime, the newest scheduled run is still the one that is due.
        let now = begin + 900 * DAY;
        assert_eq!(schedule.due(begin, now).unwrap().planned, now, "{text}");
    }
}

#[test]
fn invalid_schedules_are_explained() {
    for (text, zone, part) in [
        ("0 30 2 * * *", "UTC", "5 fields, not 6"),
        ("daily", "UTC", "5 fields, not 1"),
        ("0 25 * * *", "UTC", "not a valid schedule"),
        ("0 2 31 2 *", "UTC", "never runs"),
        ("@every", "UTC", "@every 6h"),
        ("@every 5s", "UTC", "1m"),
        ("@reboot", "UTC", "@daily"),
        ("0 2 * * *", "Berlin", "Europe/Berlin"),
    ] {
        let error = Schedule::parse(text, zone, 0).unwrap_err().to_string();
        assert!(error.contains(part), "{text}: {error}");
    }
    for good in ["@daily", "@hourly", "0 2 * * 7", "0 2 * * mon-fri", "15 3 L * *"] {
        assert!(Schedule::parse(good, "Europe/Berlin", 0).is_ok(), "{good}");
    }
}

#[test]
fn day_steps_that_differ_from_cron_are_detected_and_still_parse() {
    for text in ["0 3 */2 * 1", "0 3 1-7 * */7"] {
        assert!(Schedule::differs_from_cron(text), "{text}");
        // 1 January 1970 was a Thursday, so only the day of the month matches.
        assert_eq!(
            Schedule::parse(text, "UTC", 0).unwrap().next(0),
            Some(3 * 3_600_000)
        );
    }
    for text in [
        "0 3 */2 * *",
        "0 3 * * */2",
        "0 3 1-31/2 * 1",
        "0 3 * * 0#1",
        "@daily",
    ] {
        assert!(!Schedule::differs_from_cron(text), "{text}");
        assert!(Schedule::parse(text, "UTC", 0).is_ok(), "{text}");
    }
}

#[test]
fn empty_list_entries_are_ignored() {
    for text in ["0 2,14, * * *", "0 ,2,14 * * *", "0, 2,,14 * * *"] {
        let schedule = Schedule::parse(text, "UTC", 0).unwrap();
        assert_eq!(schedule.next(0), Some(2 * 3_600_000), "{text}");
        assert_eq!(schedule.next(2 * 3_600_000), Some(14 * 3_600_000), "{text}");
    }
    assert!(Schedule::parse("0 , * * *", "UTC", 0).is_err());
}
