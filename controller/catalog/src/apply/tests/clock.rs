//! Catalog time under clocks that are wrong.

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
fn one_start_with_a_clock_far_ahead_does_not_date_everything_wrong() {
    const DAY: u64 = 24 * 3600 * 1000;
    let mut world = World::new();
    let begin = world.kv.catalog_time().unwrap();
    let mut at = |time: u64, job: u8| {
        world.time = time;
        let _ = world.system(create_job(job));
        world.kv.catalog_time().unwrap()
    };
    assert_eq!(at(begin + 730 * DAY, 1), begin + 730 * DAY);
    // An empty battery: that clock is wrong, too.
    assert_eq!(at(5, 2), begin + 730 * DAY);
    assert_eq!(at(begin + DAY, 3), begin + DAY);
    assert_eq!(at(begin, 4), begin + DAY);
    // All controllers were off for a season.
    assert_eq!(at(begin + 100 * DAY, 5), begin + 100 * DAY);
    assert_eq!(at(begin + 131 * DAY, 6), begin + 131 * DAY);
    assert_eq!(at(begin + 50 * DAY, 7), begin + 131 * DAY);
}
