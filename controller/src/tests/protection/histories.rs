//! Property test over random histories: whenever a source is reported as protected, `restore` selects a snapshot within
//! the promised age.

use super::*;
use holdfast_restore::latest::{
    LatestRule,
    selection::{Candidate, Counts, select},
};
use proptest::{
    prelude::*,
    sample,
    test_runner::{RngSeed, TestRunner},
};
use std::{cell::RefCell, collections::BTreeSet, env};

#[derive(Debug, Clone)]
enum Event {
    AdvanceHours(u64),
    BackUp(BackupOutcome, u64),
    /// Sets the schedule to an interval in hours. `None` sets a `run_after` that names no existing source.
    Schedule(Option<u64>),
    Assign(bool),
    Stores(Copies),
    DeleteNewest,
    /// A database fails over to its second member; a file source is retired.
    DeleteFirstHost,
    Retention,
}

fn event() -> impl Strategy<Value = Event> {
    let runs = vec![
        BackupOutcome::Complete,
        BackupOutcome::Complete,
        BackupOutcome::Partial,
        BackupOutcome::Unmounted,
        BackupOutcome::Failed,
    ];
    let stores = vec![
        Copies::Complete,
        Copies::Complete,
        Copies::Awaited("new".into()),
        Copies::Failing("offline".into()),
    ];
    prop_oneof![
        10 => (0_u64..40).prop_map(Event::AdvanceHours),
        16 => (sample::select(runs), 0_u64..3).prop_map(|(run, hours)| Event::BackUp(run, hours)),
        4 => sample::select(vec![Some(1), Some(6), Some(24), Some(168), None]).prop_map(Event::Schedule),
        3 => prop::bool::weighted(0.7).prop_map(Event::Assign),
        2 => sample::select(stores).prop_map(Event::Stores),
        2 => Just(Event::DeleteNewest),
        1 => Just(Event::DeleteFirstHost),
        3 => Just(Event::Retention),
    ]
}

fn settings(interval: Option<u64>) -> String {
    match interval {
        Some(hours) => format!(r#""schedule":"@every {hours}h","keep":{{"last":2}}"#),
        None => r#""run_after":"web1/typo""#.into(),
    }
}

/// The snapshot that `restore` selects when none is named.
fn selected(scenario: &Scenario) -> Option<Snapshot> {
    let all = scenario.snapshots();
    let candidate = |snapshot: &Snapshot| Candidate {
        finished_at: snapshot.finished_at,
        counts: Some(Counts {
            files: snapshot.stats.files,
            bytes: 0,
        }),
        partial: snapshot.partial,
        ..Candidate::default()
    };
    let rule = if scenario.is_database {
        LatestRule::Cluster
    } else {
        LatestRule::Files
    };
    let candidates = Vec::from_iter(all.iter().map(candidate));
    select(&candidates, rule.rule())
        .chosen
        .map(|index| all[index].clone())
}

/// Checks the verdict after each event, and returns the states that occurred.
fn replay(is_database: bool, events: Vec<Event>) -> BTreeSet<Protection> {
    let (mut interval, mut has_policy, mut has_host) = (Some(24), true, true);
    let mut scenario = Scenario::new(is_database, &settings(interval));
    let mut states = BTreeSet::new();
    for event in events {
        match event.clone() {
            Event::AdvanceHours(hours) => scenario.advance_hours(hours),
            Event::BackUp(run, hours) => scenario.back_up(run, hours),
            Event::Schedule(hours) => {
                interval = hours;
                scenario.put_policy(&settings(hours));
            }
            Event::Assign(is_assigned) => {
                has_policy = is_assigned;
                scenario.assign(if is_assigned {
                    PolicyChange::Is(name("p"))
                } else {
                    PolicyChange::None
                });
            }
            Event::Stores(copies) => scenario.copies = copies,
            Event::DeleteNewest => {
                if let Some(snapshot) = scenario.source().latest {
                    scenario.world.ok(Command::DeleteSnapshot {
                        snapshot,
                        undo_ms: HOUR,
                    });
                }
            }
            Event::DeleteFirstHost => {
                has_host = is_database;
                scenario.delete_first_host();
            }
            Event::Retention => scenario.apply_retention(),
        }
        let state = scenario.state();
        let is_operable = has_policy && has_host && interval.is_some() && scenario.copies == Copies::Complete;
        if state == Protected {
            // A protected source may be late by a quarter of its interval, and by at most 6 hours.
            assert!(is_operable && scenario.is_mounted);
            let age = scenario.world.time - selected(&scenario).expect("nothing can be restored").finished_at;
            let interval = interval.unwrap() * HOUR;
            assert!(
                age <= interval + (interval / 4).min(6 * HOUR),
                "the snapshot is {age} ms old"
            );
        } else {
            assert!(
                !(is_operable && matches!(event, Event::BackUp(BackupOutcome::Complete, _))),
                "{state:?} after a complete backup"
            );
        }
        states.insert(state);
    }
    states
}

#[test]
fn a_protected_source_can_be_restored_within_the_promised_age() {
    let seed = env::var("HOLDFAST_SEED").map_or_else(
        |_| holdfast_core::unix_millis(holdfast_core::now()),
        |seed| seed.parse().unwrap(),
    );
    let mut runner = TestRunner::new(ProptestConfig {
        cases: if env::var_os("HOLDFAST_LONG").is_some() {
            3000
        } else {
            100
        },
        rng_seed: RngSeed::Fixed(seed),
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let states = RefCell::new(BTreeSet::new());
    let result = runner.run(
        &(any::<bool>(), prop::collection::vec(event(), 1..50)),
        |(is_database, events)| {
            let seen = replay(is_database, events);
            states.borrow_mut().extend(seen);
            Ok(())
        },
    );
    assert!(result.is_ok(), "HOLDFAST_SEED={seed}: {result:?}");
    assert_eq!(
        states.into_inner(),
        Protection::ALL.into(),
        "HOLDFAST_SEED={seed}"
    );
}
