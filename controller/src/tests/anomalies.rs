//! Tests of how anomalies are recorded, resolved and accepted.

use super::*;
use crate::anomalies::{holds_journal, incidents, unaccepted};
use crate::catalog::model::PolicyChange;

const DAY: u64 = 24 * 3600 * 1000;

fn world() -> World {
    let mut world = World::new();
    world.ok(put_source(PolicyChange::Is(name("standard"))));
    world
}

/// Runs backup number `n` one day later, with `files` files of 1000 bytes each, of which `bytes_new` bytes are new.
/// Without `is_assessed`, it commits as at cluster level 1, which has no anomaly detection.
fn back_up(world: &mut World, n: u8, files: u64, bytes_new: u64, is_assessed: bool) -> SnapshotId {
    back_up_with(world, n, files, bytes_new, |snapshot| {
        snapshot.comparison = is_assessed.then(Box::default);
    })
}

/// Like `back_up` with an assessment, after `adjust` has changed the report.
fn back_up_with(
    world: &mut World,
    n: u8,
    files: u64,
    bytes_new: u64,
    adjust: impl FnOnce(&mut crate::catalog::NewSnapshot),
) -> SnapshotId {
    world.time += DAY;
    let (session, fence, job) = world.session(n);
    let stats = RunStats {
        files,
        dirs: 1,
        bytes: files * 1000,
        bytes_new,
        ..RunStats::default()
    };
    let mut commit = commit(session, fence, world.index);
    if let Command::CommitSnapshot { snapshot, .. } = &mut commit {
        snapshot.stats = stats;
        snapshot.comparison = Some(Box::default());
        adjust(snapshot);
    }
    world.ok(commit);
    let id = world.kv.source(&source()).unwrap().unwrap().latest.unwrap();
    let mut finish = finish(job, JobState::Succeeded);
    if let Command::FinishJob { outcome, .. } = &mut finish {
        (outcome.stats, outcome.snapshot) = (stats, Some(id));
    }
    world.ok(finish);
    id
}

/// The last good snapshot of each incident, which retention must keep.
fn held(world: &World) -> Vec<SnapshotId> {
    let incidents = incidents(&world.kv, &source()).unwrap();
    incidents
        .iter()
        .filter_map(|incident| incident.last_good)
        .collect()
}

/// The anomalous snapshots that no operator has accepted.
fn suspects(world: &World) -> Vec<SnapshotId> {
    unaccepted(&world.kv, &source()).unwrap().into_keys().collect()
}

#[test]
fn a_hold_lasts_until_the_data_returns_or_the_change_is_accepted() {
    let mut world = world();
    let first = back_up(&mut world, 1, 4000, 0, true);
    let unmounted = back_up(&mut world, 2, 0, 0, true);
    assert_eq!((held(&world), suspects(&world)), (vec![first], vec![unmounted]));
    let good = back_up(&mut world, 3, 4000, 0, true);
    assert_eq!(held(&world), []);

    for n in 4..40 {
        back_up(&mut world, n, 12, 0, true);
        assert_eq!(held(&world), [good]);
        // The journal is held for 30 days after the incident began, on day 4.
        assert_eq!(holds_journal(&world.kv, &source()).unwrap(), n < 34, "day {n}");
    }
    assert_eq!(suspects(&world).len(), 37);
    world.ok(Command::AcceptChange { source: source() });
    back_up(&mut world, 40, 12, 0, true);
    assert_eq!((held(&world), suspects(&world)), (vec![], vec![unmounted]));
}

#[test]
fn repeated_anomalies_hold_a_bounded_number_of_snapshots() {
    let mut world = world();
    let mut good = Vec::new();
    for n in 1..20 {
        good.push(back_up(&mut world, 2 * n, 4000, 4_000_000, true));
        back_up(&mut world, 2 * n + 1, 0, 0, true);
    }
    // At most 8 incidents are kept: the first seven and the newest.
    assert_eq!(held(&world), [&good[..7], &good[18..]].concat());
}

#[test]
fn a_loss_from_before_an_upgrade_becomes_an_incident() {
    let mut world = world();
    let good = back_up(&mut world, 1, 4000, 0, false);
    let lost = back_up(&mut world, 2, 0, 0, false);
    assert_eq!((held(&world), suspects(&world)), (vec![], vec![lost]));
    let still_lost = back_up(&mut world, 3, 0, 0, true);
    assert_eq!(
        (held(&world), suspects(&world)),
        (vec![good], vec![lost, still_lost])
    );
    assert_eq!(world.kv.source_plan(&source()).unwrap().unwrap().lost_since, None);
}

#[test]
fn missed_changes_do_not_cancel_the_journal_hold_of_another_incident() {
    let mut world = world();
    let full_read = back_up(&mut world, 1, 4000, 0, true);
    back_up_with(&mut world, 2, 4000, 0, |snapshot| snapshot.is_increment = true);
    back_up_with(&mut world, 3, 4000, 0, |snapshot| {
        snapshot.found_missed_changes = true
    });
    assert!(holds_journal(&world.kv, &source()).unwrap());
    world.time += 30 * DAY;
    let good = back_up(&mut world, 4, 4000, 0, true);
    assert!(!holds_journal(&world.kv, &source()).unwrap());
    back_up(&mut world, 5, 12, 0, true);
    assert_eq!(held(&world), [full_read, good]);
    assert!(holds_journal(&world.kv, &source()).unwrap());
}
