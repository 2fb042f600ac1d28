//! The disks of two of three members are rolled back together.

use super::{assert_recovers, copy};
use holdfast_integration::{
    harness::{Cluster, Members, Options, exit_code::FINDINGS},
    scenario::Scenario,
    seed, wait,
};

/// Kills the members, then saves their data and store directories. If `restore` is set, puts the saved copies back
/// instead.
fn save_or_restore_disks(members: &Members, names: &[String], restore: bool) {
    for name in names {
        members.process(name).kill();
    }
    for member in names.iter().map(|name| &members.all[name]) {
        for dir in [&member.data_dir, &member.store_dir] {
            let saved = dir.with_extension("saved");
            if restore {
                copy(&saved, dir)
            } else {
                copy(dir, &saved)
            }
        }
    }
}

fn start(cluster: &Cluster, members: &mut Members, names: &[String]) {
    for name in names {
        members.start(cluster, name);
    }
}

fn wait_for_status(cluster: &Cluster, text: &str) -> String {
    wait::until(text, || {
        Some(cluster.ctl(["status"]).text()).filter(|status| status.contains(text))
    })
}

/// Runs a backup, then rolls the followers back to before it. Returns the scenario, the members, the leader, the
/// stopped followers and the snapshot's ID.
fn roll_back_followers_after_backup(test: &str) -> (Scenario, Members, String, Vec<String>, String) {
    let mut scenario = Scenario::start(Options::default(), seed::of_run(test), 5);
    let mut members = Members::three(&mut scenario.cluster);
    let leader = scenario.cluster.wait_in_sync();
    let followers = members.except(&leader);
    save_or_restore_disks(&members, &followers, false);
    start(&scenario.cluster, &mut members, &followers);
    let _ = scenario.cluster.wait_in_sync();
    let _ = scenario.cluster.ctl(["cluster", "transfer-leader", &leader]).ok();
    let id = scenario.backup();
    scenario.cluster.wait_equal_catalogs();
    save_or_restore_disks(&members, &followers, true);
    (scenario, members, leader, followers, id)
}

#[test]
fn a_running_leader_refills_a_majority_that_was_rolled_back() {
    let (mut scenario, mut members, _, followers, _) = roll_back_followers_after_backup("refilled");
    start(&scenario.cluster, &mut members, &followers);
    wait_for_status(&scenario.cluster, "rolled back");
    scenario.change();
    scenario.backup();
    scenario.assert_all_restore();
}

#[test]
fn the_only_member_with_the_lost_backups_keeps_them() {
    let (mut scenario, mut members, leader, followers, id) = roll_back_followers_after_backup("forked");
    members.process(&leader).kill();
    let cluster = &scenario.cluster;
    start(cluster, &mut members, &followers);
    cluster.wait_for_members("serving", |_| true);

    members.start(cluster, &leader);
    let status = wait_for_status(cluster, "only copy of acknowledged backups");
    assert!(!status.contains("cluster remove"), "{status}");
    let _ = cluster.ctl(["status", "--check"]).expect_code(FINDINGS);
    let store = &members.all[&leader].store_dir;
    assert_recovers(cluster, store, &id, scenario.root(), scenario.expected(&id));

    // Recover as `status` advises.
    for name in &followers {
        members.process(name).kill();
    }
    let force = [
        "site", "failover", "primary", "--force", "--kit", "kit.txt", "--yes",
    ];
    let _ = cluster.ctl(force).ok();
    scenario.change();
    scenario.backup();
    scenario.assert_all_restore();
}
