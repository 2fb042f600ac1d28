//! Tests of increments, and of the full reads that find a change that they missed.

use super::*;
use holdfast_policy::Anomaly;

fn back_up(world: &mut World, n: u8, is_increment: bool, found_missed_changes: bool) -> SnapshotId {
    let (session, fence, job) = world.session(n);
    let mut command = commit(session, fence, world.index);
    if let Command::CommitSnapshot { snapshot, .. } = &mut command {
        (snapshot.is_increment, snapshot.found_missed_changes) = (is_increment, found_missed_changes);
    }
    let Reply::Snapshot(snapshot) = world.ok(command) else {
        panic!("no snapshot")
    };
    world.ok(finish(job, JobState::Succeeded));
    snapshot.id
}

#[test]
fn a_missed_change_marks_only_the_increments_since_the_last_full_read() {
    let mut world = World::new();
    let mut ids = vec![
        back_up(&mut world, 1, false, false),
        back_up(&mut world, 2, true, false),
        back_up(&mut world, 3, false, false),
        // The claim is ignored, because the parent is not an increment.
        back_up(&mut world, 4, false, true),
        back_up(&mut world, 5, true, false),
        back_up(&mut world, 6, true, false),
    ];
    assert!(!world.kv.shortfall(&source()).unwrap().has_missed_changes());
    ids.push(back_up(&mut world, 7, false, true));
    let is_marked = |id: &SnapshotId| {
        let snapshot = world.kv.snapshot(*id).unwrap().unwrap();
        snapshot.anomaly == Some(Anomaly::MissedChanges)
    };
    let marked: Vec<bool> = ids.iter().map(is_marked).collect();
    assert_eq!(marked, [false, false, false, false, true, true, false]);
    let shortfall = world.kv.shortfall(&source()).unwrap();
    assert!(shortfall.has_missed_changes());
    assert_eq!(shortfall.anomalies.unwrap().incidents[0].last_good, Some(ids[3]));
}
