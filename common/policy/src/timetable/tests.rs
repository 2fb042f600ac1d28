//! Tests timetables with nightly runs, long outages, failed runs, windows and wrong clocks.

use super::*;
use crate::{Policy, testing::Rng};

const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// A Wednesday, at midnight.
const BEGIN: u64 = 1_798_588_800_000;

fn timetable(json: &str) -> Timetable {
    let json = json.replacen('{', r#"{"kind":"Policy","name":"a","#, 1);
    Policy::from_json(&json).unwrap().timetable("UTC").unwrap()
}

fn last_planned_at(planned: UnixMillis) -> Progress {
    Progress {
        planned,
        ..Progress::default()
    }
}

#[test]
fn nightly_runs_are_a_day_apart() {
    let nightly = timetable(r#"{"schedule":"0 2 * * *"}"#);
    let run = nightly
        .next("a/b", &last_planned_at(BEGIN), BEGIN + HOUR)
        .unwrap();
    assert_eq!((run.planned, run.begins), (BEGIN + 2 * HOUR, BEGIN + 2 * HOUR));
    // Once a run has started, the next run is on the following night.
    let run = nightly
        .next("a/b", &last_planned_at(run.planned), BEGIN + 3 * HOUR)
        .unwrap();
    assert_eq!(run.begins, BEGIN + DAY + 2 * HOUR);
    assert_eq!(
        nightly.following("a/b", &run, 2),
        [run.begins + DAY, run.begins + 2 * DAY]
    );
}

#[test]
fn missed_runs_are_made_up_once_or_skipped() {
    let now = BEGIN + 9 * DAY + 12 * HOUR;
    let run = timetable(r#"{"schedule":"0 2 * * *"}"#)
        .next("a/b", &last_planned_at(BEGIN), now)
        .unwrap();
    assert_eq!((run.planned, run.missed), (BEGIN + 9 * DAY + 2 * HOUR, 9));
    assert!(run.begins <= now);
    let skips = timetable(r#"{"schedule":"0 2 * * *","missed":"skip"}"#);
    let run = skips.next("a/b", &last_planned_at(BEGIN), now).unwrap();
    assert_eq!(run.begins, BEGIN + 10 * DAY + 2 * HOUR);
    // A run that is a few minutes late is not missed.
    let late = BEGIN + 2 * HOUR + 20 * MINUTE;
    assert!(skips.next("a/b", &last_planned_at(BEGIN), late).unwrap().begins <= late);
}

#[test]
fn failed_runs_are_retried_until_the_next_scheduled_run() {
    let nightly = timetable(r#"{"schedule":"0 2 * * *"}"#);
    let mut progress = last_planned_at(BEGIN + 2 * HOUR);
    let mut now = BEGIN + 2 * HOUR;
    for pause in RETRY_PAUSES_MS {
        (progress.failures, progress.failed_at) = (progress.failures + 1, now);
        let run = nightly.next("a/b", &progress, now).unwrap();
        assert_eq!((run.begins, run.is_retry), (now + pause, true));
        assert_eq!(run.planned, progress.planned);
        now = run.begins;
    }
    progress.failures += 1;
    let run = nightly.next("a/b", &progress, now).unwrap();
    assert_eq!((run.begins, run.is_retry), (BEGIN + DAY + 2 * HOUR, false));
    // With a frequent schedule, the next scheduled run replaces the retry.
    let often = timetable(r#"{"schedule":"*/5 * * * *"}"#);
    assert!(!often.next("a/b", &progress, now).unwrap().is_retry);
}

#[test]
fn a_clock_that_was_ahead_does_not_block_runs() {
    let nightly = timetable(r#"{"schedule":"0 2 * * *"}"#);
    let run = nightly
        .next("a/b", &last_planned_at(BEGIN + 3650 * DAY), BEGIN)
        .unwrap();
    assert_eq!((run.planned, run.begins), (BEGIN, BEGIN));
}

#[test]
fn runs_due_outside_the_window_start_once_when_it_opens() {
    let hourly = timetable(r#"{"schedule":"0 * * * *","window":"22:00-23:30"}"#);
    let run = hourly
        .next("a/b", &last_planned_at(BEGIN), BEGIN + 10 * HOUR)
        .unwrap();
    assert_eq!(run.begins, BEGIN + 22 * HOUR);
    let run = hourly
        .next("a/b", &last_planned_at(BEGIN), BEGIN + 22 * HOUR)
        .unwrap();
    assert_eq!(run.begins, BEGIN + 22 * HOUR);
    let day = hourly.following("a/b", &run, 3);
    assert_eq!(
        day,
        [23 * HOUR, DAY + 22 * HOUR, DAY + 23 * HOUR].map(|time| BEGIN + time)
    );
}

#[test]
fn a_run_that_misses_its_window_waits_for_the_next() {
    let (noon, night) = (BEGIN + 9 * DAY + 12 * HOUR, BEGIN + 9 * DAY + 22 * HOUR);
    let nightly = timetable(r#"{"schedule":"0 2 * * *","window":"22:00-06:00"}"#);
    let run = nightly.next("a/b", &last_planned_at(BEGIN), noon).unwrap();
    assert_eq!((run.begins, run.missed), (night, 9));
    assert_eq!(nightly.following("a/b", &run, 1), [night + 4 * HOUR]);
    let failed = Progress {
        planned: BEGIN + 9 * DAY + 2 * HOUR,
        failures: 1,
        failed_at: BEGIN + 9 * DAY + 5 * HOUR,
    };
    let run = nightly.next("a/b", &failed, noon).unwrap();
    assert_eq!((run.begins, run.is_retry), (night, true));
    let skips = timetable(r#"{"schedule":"0 2 * * *","window":"22:00-06:00","missed":"skip"}"#);
    for progress in [last_planned_at(BEGIN), failed] {
        let run = skips.next("a/b", &progress, noon).unwrap();
        assert_eq!((run.begins, run.is_retry), (night + 4 * HOUR, false));
    }
}

#[test]
fn one_run_makes_up_for_a_failed_run_and_later_missed_runs() {
    let nightly = timetable(r#"{"schedule":"0 2 * * *"}"#);
    let failed = Progress {
        planned: BEGIN + 2 * HOUR,
        failures: 1,
        failed_at: BEGIN + 3 * HOUR,
    };
    let run = nightly.next("a/b", &failed, BEGIN + 2 * DAY).unwrap();
    assert_eq!((run.planned, run.is_retry), (BEGIN + DAY + 2 * HOUR, false));
}

#[test]
fn a_new_source_starts_at_its_offset_in_the_same_night() {
    let nightly = timetable(r#"{"schedule":"0 2 * * *","spread":"2h"}"#);
    let offset_start = nightly
        .next("web7/data", &last_planned_at(BEGIN), BEGIN)
        .unwrap()
        .begins;
    assert!(offset_start > BEGIN + 2 * HOUR + MINUTE);
    for (now, begins) in [
        (offset_start - MINUTE, offset_start),
        (offset_start, offset_start + DAY),
    ] {
        // A policy change records the current time as the last planned run. Earlier scheduled times are then skipped,
        // and later ones remain.
        let run = nightly.next("web7/data", &last_planned_at(now), now).unwrap();
        assert_eq!(run.begins, begins);
        assert_eq!(nightly.following("web7/data", &run, 1), [begins + DAY]);
        assert!(nightly.overdue_at("web7/data", now).unwrap() > begins);
    }
}

#[test]
fn sources_are_spread_with_constant_offsets() {
    let nightly = timetable(r#"{"schedule":"0 2 * * *","spread":"2h"}"#);
    let begins = |source: &str, planned| {
        nightly
            .next(source, &last_planned_at(planned), planned)
            .unwrap()
            .begins
    };
    let mut times: Vec<u64> = (0..60).map(|n| begins(&format!("web{n}/data"), BEGIN)).collect();
    times.sort_unstable();
    assert!(times[0] >= BEGIN + 2 * HOUR && times[59] < BEGIN + 4 * HOUR);
    times.dedup();
    assert!(times.len() > 35, "{} different times", times.len());
    let run = nightly.next("web7/data", &last_planned_at(BEGIN), BEGIN).unwrap();
    assert_eq!(begins("web7/data", run.planned), run.begins + DAY);
}

/// A scheduler that polls every five minutes starts each scheduled run exactly once, and no snapshot becomes overdue.
#[test]
fn polling_starts_every_scheduled_run_once() {
    for seed in 0..12 {
        let mut rng = Rng::new(seed);
        let schedule = [
            "0 2 * * *",
            "@every 6h",
            "*/20 * * * *",
            "30 3 * * 1,4",
            "0 0 1 * *",
        ][rng.below(5) as usize];
        let (spread, backup_minutes) = (rng.below(90), rng.below(10));
        let table = timetable(&format!(r#"{{"schedule":"{schedule}","spread":"{spread}m"}}"#));
        let (mut progress, mut now) = (last_planned_at(BEGIN), BEGIN);
        let (mut planned, mut overdue_at) = (Vec::new(), u64::MAX);
        while now < BEGIN + 9 * DAY {
            assert!(
                now < overdue_at,
                "seed {seed}: {schedule}, spread over {spread} min, is overdue"
            );
            let run = table.next("a/b", &progress, now).unwrap();
            if run.begins <= now {
                planned.push(run.planned);
                progress = last_planned_at(run.planned);
                overdue_at = table.overdue_at("a/b", now + backup_minutes * MINUTE).unwrap();
            }
            now += 5 * MINUTE;
        }
        let (schedule, offset) = (table.schedule.as_ref().unwrap(), table.offset("a/b"));
        let mut expected = Vec::new();
        let mut time = schedule.next(BEGIN - offset);
        while let Some(next) = time.filter(|next| next + offset <= now - 5 * MINUTE) {
            expected.push(next + offset);
            time = schedule.next(next);
        }
        assert!(planned == expected, "seed {seed}: {schedule:?}");
    }
}
