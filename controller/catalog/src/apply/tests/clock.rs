//! Tests of catalog time when the system clock is wrong.

use super::*;

#[test]
fn catalog_time_never_goes_back() {
    let mut world = World::new();
    let before = world.kv.catalog_time().unwrap();
    world.time = 5;
    world.ok(create_job(1));
    assert_eq!(world.kv.catalog_time().unwrap(), before);
    assert_eq!(world.kv.job(JobId([1; 16])).unwrap().unwrap().created_at, before);
}

#[test]
fn catalog_time_recovers_from_a_clock_that_was_far_ahead() {
    const DAY: u64 = 24 * 3600 * 1000;
    let mut world = World::new();
    let start = world.kv.catalog_time().unwrap();
    // Proposes an entry with the clock at `time`, and returns the resulting catalog time.
    let mut propose_at = |time: u64, job: u8| {
        world.time = time;
        let _ = world.system(create_job(job));
        world.kv.catalog_time().unwrap()
    };
    assert_eq!(propose_at(start + 730 * DAY, 1), start + 730 * DAY);
    // A clock reset by a dead battery is also wrong, and is ignored.
    assert_eq!(propose_at(5, 2), start + 730 * DAY);
    assert_eq!(propose_at(start + DAY, 3), start + DAY);
    assert_eq!(propose_at(start, 4), start + DAY);
    // All controllers were switched off for three months. Once that leap is more than 30 days old, it can no longer be
    // undone.
    assert_eq!(propose_at(start + 100 * DAY, 5), start + 100 * DAY);
    assert_eq!(propose_at(start + 131 * DAY, 6), start + 131 * DAY);
    assert_eq!(propose_at(start + 50 * DAY, 7), start + 131 * DAY);
}
