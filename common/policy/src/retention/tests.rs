//! Tests retention against a model that sees the full history, and on specific cases.

use super::*;
use crate::testing::Rng;
use jiff::Timestamp;
use std::collections::BTreeMap;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

fn zone(name: &str) -> TimeZone {
    TimeZone::get(name).unwrap()
}

fn at(text: &str) -> UnixMillis {
    text.parse::<Timestamp>().unwrap().as_millisecond() as u64
}

/// Removes the snapshots that the rules do not retain.
fn prune(newest_first: &mut Vec<RetentionCandidate>, rules: &Rules, zone: &TimeZone) {
    let mut reasons = retention_reasons(newest_first, rules, zone).into_iter();
    newest_first.retain(|_| reasons.next().is_some_and(|reasons| !reasons.is_empty()));
}

/// The reference model. It selects the last snapshot of each period from a history in which nothing was deleted.
fn model(all: &[RetentionCandidate], rules: &Rules, zone: &TimeZone) -> Vec<UnixMillis> {
    let mut kept: Vec<UnixMillis> = Vec::new();
    let newest = all[0].at;
    kept.push(newest);
    kept.extend(all.iter().take(rules.last as usize).map(|snapshot| snapshot.at));
    let within = rules.within.as_millis() as u64;
    kept.extend(
        all.iter()
            .map(|snapshot| snapshot.at)
            .filter(|at| within > 0 && newest - at <= within),
    );
    let tiers: [(u32, bool, &str); 5] = [
        (rules.hourly, true, "%Y-%m-%d %H %z"),
        (rules.daily, true, "%Y-%m-%d"),
        (rules.weekly, false, "%G-%V"),
        (rules.monthly, false, "%Y-%m"),
        (rules.yearly, false, "%Y"),
    ];
    for (count, counts_current_period, format) in tiers {
        if count == 0 {
            continue;
        }
        let mut last: BTreeMap<UnixMillis, String> = BTreeMap::new();
        for snapshot in all {
            let name = zoned(snapshot.at, zone).strftime(format).to_string();
            if !last.values().any(|known| *known == name) {
                last.insert(snapshot.at, name);
            }
        }
        let count = count as usize + usize::from(!counts_current_period);
        kept.extend(last.keys().rev().take(count));
    }
    kept.sort_unstable_by(|a, b| b.cmp(a));
    kept.dedup();
    kept
}

#[test]
fn pruning_after_each_backup_matches_the_full_history_model() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let zone = zone(["Europe/Berlin", "America/New_York", "Australia/Lord_Howe"][rng.below(3) as usize]);
        let mut up_to = |max: u64| rng.below(max + 1) as u32;
        let rules = Rules {
            last: up_to(3),
            within: Duration::from_millis(u64::from(up_to(4)) * DAY),
            hourly: up_to(30),
            daily: up_to(12),
            weekly: up_to(6),
            monthly: up_to(14),
            yearly: up_to(3),
            at_least: 0,
        };
        if rules.is_empty() {
            continue;
        }
        let mut now = at("2023-11-20T00:00:00Z") + rng.below(300) * DAY;
        let (mut all, mut kept) = (Vec::new(), Vec::new());
        for _ in 0..300 {
            let longest = [3 * HOUR, DAY, 5 * DAY][rng.below(3) as usize];
            now += HOUR / 2 + rng.below(longest);
            let snapshot = RetentionCandidate {
                at: now,
                counted: None,
                is_whole: true,
            };
            all.insert(0, snapshot);
            kept.insert(0, snapshot);
            prune(&mut kept, &rules, &zone);
        }
        let kept: Vec<UnixMillis> = kept.iter().map(|snapshot| snapshot.at).collect();
        assert_eq!(kept, model(&all, &rules, &zone), "seed {seed}: {rules:?}");
    }
}

/// Checks the same property with partial snapshots and controller downtime. A model would be as complex as the code, so
/// the reference is a single prune of the full history.
#[test]
fn incremental_pruning_is_stable_with_partial_snapshots_and_downtime() {
    for seed in 0..40 {
        let mut rng = Rng::new(2000 + seed);
        let mut up_to = |max: u64| rng.below(max + 1) as u32;
        let rules = Rules {
            last: up_to(3),
            hourly: up_to(8),
            daily: 1 + up_to(7),
            weekly: up_to(5),
            monthly: up_to(5),
            ..Rules::default()
        };
        let (mut now, mut counted) = (at("2024-02-01T03:00:00Z"), 0);
        let (mut all, mut kept) = (Vec::new(), Vec::new());
        for _ in 0..120 {
            // About one step in five includes downtime, during which the monotonic clock does not advance.
            let (uptime, downtime) = (
                rng.below(2 * DAY),
                rng.below(5).saturating_sub(3) * rng.below(9 * DAY),
            );
            (now, counted) = (now + uptime + downtime, counted + uptime);
            let snapshot = RetentionCandidate {
                at: now,
                counted: Some(counted),
                is_whole: rng.below(3) > 0,
            };
            all.insert(0, snapshot);
            kept.insert(0, snapshot);
            prune(&mut kept, &rules, &TimeZone::UTC);
        }
        prune(&mut all, &rules, &TimeZone::UTC);
        assert_eq!(kept, all, "seed {seed}: {rules:?}");
    }
}

#[test]
fn partial_snapshots_never_displace_complete_ones() {
    for seed in 0..30 {
        let mut rng = Rng::new(1000 + seed);
        let rules = Rules {
            daily: 1 + rng.below(7) as u32,
            weekly: rng.below(5) as u32,
            monthly: rng.below(5) as u32,
            at_least: 3,
            ..Rules::default()
        };
        let (mut now, mut kept) = (at("2024-02-01T03:00:00Z"), Vec::new());
        let mut complete = 0;
        for _ in 0..200 {
            now += DAY / 2 + rng.below(DAY);
            let is_whole = rng.below(3) > 0;
            complete += usize::from(is_whole);
            kept.insert(
                0,
                RetentionCandidate {
                    at: now,
                    counted: None,
                    is_whole,
                },
            );
            prune(&mut kept, &rules, &TimeZone::UTC);
            let left = kept.iter().filter(|snapshot| snapshot.is_whole).count();
            assert!(
                left >= complete.min(3),
                "seed {seed}: {left} complete snapshots are left"
            );
            // A loose upper bound, which checks that partial snapshots do not accumulate.
            let max = 2 * (rules.daily + rules.weekly + rules.monthly) as usize + 8;
            assert!(
                kept.len() <= max,
                "seed {seed}: {} snapshots are retained",
                kept.len()
            );
        }
    }
}

#[test]
fn ages_count_from_the_newest_snapshot_and_empty_rules_keep_all() {
    let days = |days: &[u64]| -> Vec<RetentionCandidate> {
        let begin = at("2026-01-01T02:00:00Z");
        let snapshots = days.iter().map(|day| RetentionCandidate {
            at: begin + day * DAY,
            counted: None,
            is_whole: true,
        });
        snapshots.collect()
    };
    let rules = Rules {
        daily: 3,
        within: Duration::from_secs(2 * 24 * 3600),
        ..Rules::default()
    };
    // The result does not depend on the current time.
    let reasons = retention_reasons(&days(&[4, 3, 2, 1, 0]), &rules, &TimeZone::UTC);
    let kept: Vec<bool> = reasons.iter().map(|reasons| !reasons.is_empty()).collect();
    assert_eq!(kept, [true, true, true, false, false]);
    let reasons = retention_reasons(&days(&[1, 0]), &Rules::default(), &TimeZone::UTC);
    assert_eq!(reasons, [[Reason::NoRules], [Reason::NoRules]]);
    assert!(retention_reasons(&[], &rules, &TimeZone::UTC).is_empty());
}

#[test]
fn a_months_last_snapshot_outlives_the_daily_rule() {
    let rules = Rules {
        daily: 2,
        monthly: 12,
        ..Rules::default()
    };
    let (mut now, mut kept) = (at("2026-01-01T02:00:00Z"), Vec::new());
    while now < at("2026-04-10T00:00:00Z") {
        kept.insert(
            0,
            RetentionCandidate {
                at: now,
                counted: None,
                is_whole: true,
            },
        );
        prune(&mut kept, &rules, &TimeZone::UTC);
        now += DAY;
    }
    let days: Vec<String> = kept
        .iter()
        .map(|snapshot| zoned(snapshot.at, &TimeZone::UTC).date().to_string())
        .collect();
    assert_eq!(
        days,
        [
            "2026-04-09",
            "2026-04-08",
            "2026-03-31",
            "2026-02-28",
            "2026-01-31"
        ]
    );
}

#[test]
fn a_clock_that_is_years_ahead_does_not_age_snapshots() {
    let rules = Rules {
        within: Duration::from_secs(7 * 24 * 3600),
        ..Rules::default()
    };
    let snapshot = |at, day| RetentionCandidate {
        at,
        counted: Some(day * DAY),
        is_whole: true,
    };
    let begin = at("2026-01-01T02:00:00Z");
    let all = [
        snapshot(begin + 3650 * DAY, 12),
        snapshot(begin + 10 * DAY, 10),
        snapshot(begin + 5 * DAY, 5),
        snapshot(begin, 0),
    ];
    let kept = retention_reasons(&all, &rules, &TimeZone::UTC);
    let kept: Vec<bool> = kept.iter().map(|reasons| !reasons.is_empty()).collect();
    assert_eq!(kept, [true, true, true, false]);
}

#[test]
fn a_misdated_snapshot_does_not_displace_others() {
    let snapshot = |date, counted| RetentionCandidate {
        at: at(date),
        counted,
        is_whole: true,
    };
    let rules = Rules {
        weekly: 1,
        yearly: 1,
        ..Rules::default()
    };
    let (now, ahead) = ("2026-07-03T02:00:00Z", "2035-07-03T02:00:00Z");
    let old = [
        "2026-07-02T02:00:00Z",
        "2026-06-28T02:00:00Z",
        "2025-12-31T02:00:00Z",
    ];
    // Check both while the clock is ahead and after it has been corrected.
    for newest in [&[(ahead, 201)][..], &[(now, 202), (ahead, 201)]] {
        let newest = newest.iter().map(|(date, day)| snapshot(date, Some(day * DAY)));
        let old = old
            .iter()
            // The days of these snapshots on the monotonic clock.
            .zip([200, 196, 17])
            .map(|(date, day)| snapshot(date, Some(day * DAY)));
        let all: Vec<RetentionCandidate> = newest.chain(old).collect();
        let retained = retention_reasons(&all, &rules, &TimeZone::UTC)
            .into_iter()
            .map(|reasons| !reasons.is_empty());
        assert_eq!(
            retained.skip(all.len() - 2).collect::<Vec<_>>(),
            [true, true],
            "{all:?}"
        );
    }
    // A snapshot that is dated earlier than its neighbours does not end the `within` range either.
    let rules = Rules {
        within: Duration::from_secs(7 * 24 * 3600),
        ..Rules::default()
    };
    let all = [
        snapshot(now, None),
        snapshot("1970-01-01T00:00:00Z", None),
        snapshot(old[0], None),
    ];
    let reasons = retention_reasons(&all, &rules, &TimeZone::UTC);
    assert_eq!(reasons[2], [Reason::Within]);
}

#[test]
fn partial_snapshots_are_retained_if_none_is_complete() {
    let all: Vec<RetentionCandidate> = (0..9)
        .map(|day| RetentionCandidate {
            at: at("2026-07-03T02:00:00Z") - day * DAY,
            counted: None,
            is_whole: false,
        })
        .collect();
    for rules in [
        Rules {
            last: 4,
            ..Rules::default()
        },
        Rules {
            daily: 4,
            ..Rules::default()
        },
    ] {
        let mut kept = all.clone();
        prune(&mut kept, &rules, &TimeZone::UTC);
        assert_eq!(kept, all[..4], "{rules:?}");
    }
}

#[test]
fn extra_snapshots_are_thinned_to_one_per_hour_for_a_day() {
    let at_minute = |minute: u64| RetentionCandidate {
        at: minute * 60_000,
        counted: None,
        is_whole: true,
    };
    // One every ten minutes for three days.
    let extras = Vec::from_iter((0..432).rev().map(|number| at_minute(number * 10)));
    let retained = |newest: u64| {
        let flags = recent_extras(&at_minute(newest), &extras);
        Vec::from_iter((0..flags.len()).filter(|index| flags[*index]))
    };
    let hourly = (1..24).map(|hour| hour * 6);
    assert_eq!(retained(4310), Vec::from_iter((0..3).chain(hourly)));
    // After the load has ended, a later scheduled snapshot makes all of them expire.
    assert!(retained(4310 + 1440).is_empty());
}
