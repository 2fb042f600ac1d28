//! The periodic scrub of the members' stores.

use super::{DAY, objects};
use holdfast_integration::{
    harness::{Members, Options},
    scenario::Scenario,
    seed, wait,
};
use std::fs;

#[test]
fn a_follower_finds_and_repairs_its_corrupt_objects_within_a_month() {
    let mut scenario = Scenario::start(Options::with_test_clock(), seed::of_run("follower's scrub"), 20);
    let members = Members::three(&mut scenario.cluster);
    scenario.backup();
    scenario.cluster.wait_in_sync();
    let (follower, intact) = (&members.all["ctl2"], &members.all["ctl3"].store_dir);
    wait::until("the start of the scrub", || {
        follower.data_dir.join("scrubbed-day").exists().then_some(())
    });
    let names = objects(intact);
    assert!(!names.is_empty());
    for name in &names {
        let mut bytes = fs::read(intact.join(name)).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(follower.store_dir.join(name), bytes).unwrap();
    }

    scenario.cluster.set_clock_ahead(30 * DAY);
    for name in &names {
        let expected = fs::read(intact.join(name)).unwrap();
        wait::until("the repair", || {
            fs::read(follower.store_dir.join(name))
                .ok()
                .filter(|bytes| *bytes == expected)
        });
    }
}
