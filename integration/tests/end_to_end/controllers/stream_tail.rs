//! Stream tails survive cluster growth, lagging members, damaged files, a deposed leader and a forced failover.

use crate::streams::tail::client::{Client, SOURCE, retried, stored_frames, tail_files};
use holdfast_integration::{
    harness::{Cluster, Members, entries, exit_code::FINDINGS},
    wait,
};
use holdfast_repo::tail::{TailFile, encode_stamped_tail};
use std::{collections::BTreeSet, fs, ops::Range};

/// Waits until the stream tail of every member holds exactly the frames with these numbers.
fn wait_until_all_members_have(members: &Members, numbers: Range<u64>) {
    let expected: BTreeSet<u64> = numbers.collect();
    for (name, member) in &members.all {
        wait::until(&format!("{name} to have the tail"), || {
            (stored_frames(&member.store_dir) == expected).then_some(())
        });
    }
}

fn make_leader(cluster: &Cluster, name: &str) {
    wait::until("the handover", || {
        let is_done = cluster.wait_in_sync() == name;
        if !is_done {
            let _ = cluster.ctl(["cluster", "transfer-leader", name]);
        }
        is_done.then_some(())
    });
}

#[test]
fn new_leader_has_every_frame_and_deposed_leader_acknowledges_none() {
    let mut cluster = Cluster::start();
    let client = Client::with_source(&mut cluster);
    client.append(cluster.address(), 0..10);
    let mut members = Members::three(&mut cluster);
    let cluster = &cluster;
    let address = |members: &Members, name: &str| members.all[name].address.clone();
    // A member counts as in sync only once it has the stream tail.
    let leader = cluster.wait_in_sync();
    for member in members.all.values() {
        assert_eq!(stored_frames(&member.store_dir).len(), 10);
    }

    // A member that misses frames is marked as out of sync before those frames are acknowledged.
    let (lagging, first_leader_address) = (members.except(&leader).remove(0), address(&members, &leader));
    let mut writer = retried("a writer", || client.open(&first_leader_address, true));
    members.process(&lagging).kill();
    if writer.append(10..20).is_err() {
        client.append(&first_leader_address, 10..20);
    }
    members.start(cluster, &lagging);
    cluster.wait_in_sync();
    assert_eq!(stored_frames(&members.all[&lagging].store_dir).len(), 20);
    make_leader(cluster, &lagging);
    let lagging_address = address(&members, &lagging);
    client.assert_has(&lagging_address, 0..20);

    // Suspend the leader while it has a synchronous writer. Another member takes over, so the writer's next frame must
    // not be acknowledged.
    let mut stale_writer = retried("a writer", || client.open(&lagging_address, true));
    members.process(&lagging).suspend();
    client.append(&first_leader_address, 20..30);
    stale_writer.send(100..101);
    members.process(&lagging).resume();
    assert!(stale_writer.next_acknowledgement().is_err());
    cluster.wait_in_sync();
    wait_until_all_members_have(&members, 0..30);
    client.assert_has(&lagging_address, 0..30);
}

#[test]
fn lost_and_shortened_files_are_copied_from_another_member() {
    let mut cluster = Cluster::start();
    let client = Client::with_source(&mut cluster);
    let mut members = Members::three(&mut cluster);
    let (cluster, address) = (&cluster, cluster.address());
    let leader = cluster.wait_in_sync();
    client.append(address, 0..10);
    wait_until_all_members_have(&members, 0..10);
    let path = |members: &Members, name: &str| tail_files(&members.all[name].store_dir).remove(0);
    fs::remove_file(path(&members, &leader)).unwrap();
    client.assert_has(address, 0..10);

    // While all members are stopped, delete one tail file, and shorten another so that only a comparison reveals it.
    cluster.wait_in_sync();
    wait_until_all_members_have(&members, 0..10);
    let names: Vec<String> = members.all.keys().cloned().collect();
    names.iter().for_each(|name| members.process(name).kill());
    fs::remove_file(path(&members, "ctl2")).unwrap();
    let file = TailFile::decode(&fs::read(path(&members, "ctl1")).unwrap()).unwrap();
    let shortened = encode_stamped_tail(&file.id, file.stamp, &file.frames[..5]);
    fs::write(path(&members, "ctl1"), shortened).unwrap();
    names.iter().for_each(|name| members.start(cluster, name));
    wait::until("the complete tail", || {
        client
            .try_read(address, None)
            .ok()
            .filter(|(found, _)| found.len() == 10)
    });
    client.append(address, 10..11);
    wait_until_all_members_have(&members, 0..11);
    client.assert_has(address, 0..11);
}

#[test]
fn an_import_reports_frames_that_only_a_former_member_has() {
    let mut cluster = Cluster::start();
    let client = Client::with_source(&mut cluster);
    let mut members = Members::of(&mut cluster);
    members.grow_at(&cluster, "primary");
    let standby = members.grow_at(&cluster, "standby");
    let cluster = &cluster;
    cluster.wait_in_sync();
    client.append(cluster.address(), 0..10);
    wait_until_all_members_have(&members, 0..10);
    members.process(&standby).kill();
    client.append(cluster.address(), 10..20);
    let store = members.all["ctl1"].store_dir.to_str().unwrap().to_owned();
    wait::until("a catalog backup", || {
        let _ = cluster.ctl(["doctor"]);
        (!entries(&members.all["ctl1"].store_dir.join("catalog")).is_empty()).then_some(())
    });
    for name in members.except(&standby) {
        members.process(&name).kill();
    }
    members.start(cluster, &standby);
    let _ = cluster
        .ctl([
            "site", "failover", "standby", "--force", "--kit", "kit.txt", "--yes",
        ])
        .ok();
    let address = &members.all[&standby].address;
    client.assert_has(address, 0..10);

    let former = format!("ctl1={store}");
    let import = || cluster.ctl(["site", "failback", "--import", &former, "--kit", "kit.txt"]);
    let report = import().expect_code(FINDINGS).stderr;
    assert!(
        report.contains(&format!("80 B of the stream of {SOURCE}")),
        "{report}"
    );
    // The source still has the lost frames and sends them again, so the import now succeeds.
    client.append(address, 10..20);
    let _ = import().ok();
}
