//! Members that lag, lose objects, or come back with an emptied or reverted disk.

use super::{DAY, assert_verifies, copy, objects};
use holdfast_integration::{
    harness::{Members, Options, exit_code::FINDINGS},
    scenario::Scenario,
    seed, wait,
};
use std::{fs, path::Path};

fn start(test: &str) -> (Scenario, Members) {
    let mut scenario = Scenario::start(Options::with_test_clock(), seed::of_run(test), 20);
    let members = Members::three(&mut scenario.cluster);
    scenario.rewrite_blob(4 << 20);
    scenario.backup();
    scenario.cluster.wait_in_sync();
    (scenario, members)
}

#[test]
fn member_that_missed_backups_and_gc_catches_up() {
    let (mut scenario, mut members) = start("lagging");
    let (first, before) = (
        scenario.recorded_snapshots().remove(0),
        objects(&members.all["ctl2"].store_dir),
    );
    members.process("ctl2").kill();
    scenario.rewrite_blob(4 << 20);
    scenario.backup();
    scenario.forget(&first);
    let cluster = &scenario.cluster;
    let _ = cluster.ctl(["snapshot", "delete", &first]).ok();
    cluster.set_clock_ahead(2 * DAY);
    wait::until("garbage collection", || {
        (cluster.ctl(["gc", "--ignore-undo-period"]).code == 0).then_some(())
    });

    // Only one member with complete data is left, so the next backup must wait for a second one to catch up.
    members.process("ctl1").kill();
    members.start(cluster, "ctl2");
    scenario.change();
    scenario.backup();
    members.start(&scenario.cluster, "ctl1");
    scenario.cluster.wait_in_sync();
    wait::until("equal stores without the garbage", || {
        let stores: Vec<_> = members
            .all
            .values()
            .map(|member| objects(&member.store_dir))
            .collect();
        (stores.iter().all(|store| *store == stores[0]) && before.difference(&stores[0]).count() > 1)
            .then_some(())
    });
    let _ = scenario.cluster.ctl(["cluster", "transfer-leader", "ctl2"]).ok();
    scenario.assert_all_restore();
    assert_verifies(&scenario.cluster);
}

#[test]
fn missing_and_corrupt_objects_are_repaired_from_other_members() {
    let (scenario, mut members) = start("repair");
    let cluster = &scenario.cluster;
    let stores: Vec<_> = members
        .all
        .values()
        .map(|member| member.store_dir.clone())
        .collect();
    let object_names = objects(&stores[2]);
    let is_intact = |store: &Path| {
        object_names
            .iter()
            .all(|name| fs::read(store.join(name)).ok() == fs::read(stores[2].join(name)).ok())
    };
    // Flip one bit of every object in two of the three stores.
    for name in &object_names {
        for store in &stores[..2] {
            let mut bytes = fs::read(store.join(name)).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(store.join(name), bytes).unwrap();
        }
    }
    scenario.assert_all_restore();
    let _ = cluster.ctl(["verify", "--read-data"]).ok();
    assert!(is_intact(&stores[0]) && is_intact(&stores[1]));
    cluster.wait_for_members("reported as repaired", |rows| {
        rows[..2]
            .iter()
            .all(|row| row["problems"].to_string().contains("were repaired"))
    });

    // A corrupt copy is not forgotten when its first repair fails.
    let (name, upload_dir) = (object_names.first().unwrap(), stores[1].join("tmp"));
    fs::write(
        stores[1].join(name),
        vec![0; fs::read(stores[2].join(name)).unwrap().len()],
    )
    .unwrap();
    wait::until("uploads to be impossible", || fs::remove_dir(&upload_dir).ok());
    let _ = cluster.ctl(["verify", "--read-data"]).expect_code(FINDINGS);
    fs::create_dir(&upload_dir).unwrap();
    wait::until("the repair", || is_intact(&stores[1]).then_some(()));

    // A member loses its objects while the catalog still counts it as in sync.
    members.process("ctl2").kill();
    object_names
        .iter()
        .for_each(|name| fs::remove_file(stores[1].join(name)).unwrap());
    members.start(cluster, "ctl2");
    wait::until("the store to be refilled", || is_intact(&stores[1]).then_some(()));

    // A leader that loses its store hands leadership over to another member.
    let leader = cluster.wait_in_sync();
    fs::remove_file(members.all[&leader].store_dir.join(holdfast_store::MARKER)).unwrap();
    cluster.wait_for_members("led by another", |rows| {
        rows.iter()
            .any(|row| row["name"] == *leader && row["role"] == "follower" && row["state"] == "failed")
    });
    scenario.assert_all_restore();
}

#[test]
fn a_member_with_an_emptied_or_reverted_disk_does_not_take_part() {
    let (mut scenario, mut members) = start("reverted");
    let (data, old) = (
        members.all["ctl1"].data_dir.clone(),
        scenario.cluster.dir().join("old"),
    );
    members.process("ctl1").kill();
    copy(&data, &old);
    fs::remove_dir_all(&data).unwrap();
    members.start(&scenario.cluster, "ctl1");
    let assert_exits_with = |members: &Members, text: &str| {
        let process = members.process("ctl1");
        assert!(
            process
                .wait_for_line(0, wait::TIMEOUT, |line| line.contains(text))
                .is_some()
        );
        assert!(!wait::until("the member to exit", || process.exited()).success());
    };
    // With an empty data directory, the member refuses to run.
    assert_exits_with(&members, "the Raft log of member ctl1 is not in");

    scenario.change();
    scenario.backup();
    let cluster = &scenario.cluster;
    copy(&old, &data);
    members.start(cluster, "ctl1");
    cluster.wait_in_sync();
    cluster.wait_equal_catalogs();
    members.process("ctl1").kill();
    copy(&old, &data);
    members.start(cluster, "ctl1");
    // The member had caught up before it was rolled back again, so it has lost entries that it acknowledged.
    assert_exits_with(&members, "no longer a member");
    assert!(
        cluster
            .ctl(["status", "--check"])
            .expect_code(FINDINGS)
            .text()
            .contains("rolled back")
    );
    members.replace(cluster, "ctl1");
    assert_verifies(cluster);
}
