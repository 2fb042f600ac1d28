//! Clusters whose primary store is a bucket: faults during garbage collection, replaced members, forced failover and
//! migration.

use super::{
    DAY, assert_recovers,
    network::{self, set_link},
    objects,
};
use crate::stores::primary_bucket::PrimaryBucket;
use holdfast_integration::{
    harness::{Archiving, Cluster, Members, ObjectServer, Options, archiving},
    scenario::{SOURCE, Scenario},
    seed, wait,
};
use std::{fs, sync::atomic::Ordering};

/// A deleted snapshot can be collected after a day.
const GARBAGE_AGE: u64 = DAY + 600;

/// Repeats a command until it succeeds. An election can interrupt it.
fn retry(cluster: &Cluster, args: &[&str]) {
    wait::until(&args.join(" "), || {
        let output = cluster.ctl(args);
        print!("{}", output.stderr);
        (output.code == 0).then_some(())
    });
}

/// Makes a snapshot that nothing else shares its largest file with, and deletes it.
fn make_garbage(scenario: &mut Scenario, round: u64) {
    scenario.rewrite_blob(2 << 20);
    let garbage = scenario.backup();
    scenario.rewrite_blob(100_000);
    scenario.backup();
    scenario.forget(&garbage);
    retry(&scenario.cluster, &["snapshot", "delete", &garbage]);
    scenario.cluster.set_clock_ahead((round + 1) * GARBAGE_AGE);
}

#[test]
fn late_deletions_of_deposed_leaders_lose_nothing() {
    if network::reran_in_namespace("controllers::bucket::late_deletions") {
        return;
    }
    let seed = seed::of_run("bucket-faults");
    let (cluster, mut members) = network::start(|_| {});
    let bucket = PrimaryBucket::new(ObjectServer::s3(), "192.0.2.254", seed);
    // A new leader receives uploads itself until it has tested the service, so both routes are used.
    bucket.add_settings("direct_transfers = true\ntrust_clients = true");
    let _ = bucket.migrate(&cluster, &["--wait"]).ok();
    let Archiving {
        cluster,
        server,
        base,
    } = Archiving::start_in(cluster, "", "");
    server.execute("CREATE TABLE rounds (round int)");
    let base_backup = cluster.ctl(["backup", "run", archiving::SOURCE, "--wait", "-o", "name"]);
    let base_backup = base_backup.ok().text().trim().to_owned();
    let mut scenario = Scenario::on(cluster, seed, 30);

    let rounds = seed::count(3, 50) as u64;
    for round in 0..rounds {
        // The fault begins when the leader's deletions are under way. They arrive after its successor has taken backups.
        bucket.delay_deletions(true);
        make_garbage(&mut scenario, round);
        let leader = scenario.cluster.wait_in_sync();
        let gc = scenario
            .cluster
            .ctl_in_background(&["gc", "--ignore-undo-period"]);
        bucket.wait_for_delayed_deletion();
        server.execute(&format!("INSERT INTO rounds VALUES ({round})"));
        let segment = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        server.execute("SELECT pg_switch_wal()");
        scenario.rewrite_blob(300_000);
        let job = scenario.cluster.start_backup(SOURCE);
        let set_links = |is_up| {
            for other in members.except(&leader) {
                set_link(&leader, &other, is_up);
                set_link(&other, &leader, is_up);
            }
        };
        match round % 3 {
            0 => members.process(&leader).kill(),
            1 => members.process(&leader).suspend(),
            _ => set_links(false),
        }
        bucket.faults.store(10, Ordering::SeqCst);
        bucket.delay_deletions(false);
        // A client that connects to the cut-off leader receives a no-quorum error.
        wait::until("the backup to succeed", || {
            let output = scenario.cluster.ctl(["get", "jobs", "-o", "json"]);
            let rows = (output.code == 0).then(|| output.rows())?;
            let state = &rows.iter().find(|row| row["id"] == job)?["state"];
            assert_ne!(state, "failed", "{rows:?}");
            (state == "succeeded").then_some(())
        });
        let done = server
            .data()
            .join(format!("pg_wal/archive_status/{segment}.done"));
        wait::until("the segment to be archived", || done.exists().then_some(()));
        let delivered = bucket.deliver_deletions();
        match round % 3 {
            0 => members.start(&scenario.cluster, &leader),
            1 => members.process(&leader).resume(),
            _ => set_links(true),
        }
        bucket.faults.store(0, Ordering::SeqCst);
        let code = gc.join().unwrap().code;
        scenario.cluster.wait_in_sync();
        assert_eq!(scenario.record_new_snapshots().len(), 1);
        println!("{round}: {delivered} late deletions; gc exited with {code}");
    }

    let leader = scenario.cluster.wait_in_sync();
    retry(&scenario.cluster, &["gc"]);
    retry(&scenario.cluster, &["verify", "--read-data"]);
    scenario.cluster.wait_equal_catalogs();
    scenario.assert_all_restore();
    assert!(objects(&members.all[&leader].store_dir).is_empty());
    drop(members);

    bucket.assert_all_recover(&scenario);
    let cluster = scenario.cluster;
    let archiving = Archiving {
        cluster,
        server,
        base,
    };
    let recover = ["recover", &base_backup, "--latest", "--kit", "kit.txt"];
    let (copy, _) = archiving.restore_and_start("recovered", &[&recover[..], &bucket.from()].concat());
    assert_eq!(copy.query("SELECT count(*) FROM rounds"), rounds.to_string());
}

#[test]
fn a_forced_failover_does_not_rely_on_packs_that_the_former_members_are_deleting() {
    let seed = seed::of_run("bucket-forced");
    let bucket = PrimaryBucket::new(ObjectServer::s3(), "127.0.0.1", seed);
    let mut cluster = Cluster::start_with(bucket.options());
    let mut members = Members::of(&mut cluster);
    members.grow_at(&cluster, "primary");
    let standby = members.grow_at(&cluster, "standby");
    cluster.wait_in_sync();
    let mut scenario = Scenario::on(cluster, seed, 30);
    scenario.rewrite_blob(2 << 20);
    let (deleted, blob) = (scenario.backup(), scenario.root().join("blob"));
    let content = fs::read(&blob).unwrap();
    scenario.cluster.wait_equal_catalogs();

    // Without the standby, the others take a backup, hold it, and start to delete the first one.
    members.process(&standby).kill();
    scenario.rewrite_blob(100_000);
    let missed = scenario.backup();
    let cluster = &scenario.cluster;
    retry(cluster, &["snapshot", "hold", &missed, "--reason", "audit"]);
    retry(cluster, &["snapshot", "delete", &deleted]);
    let _ = cluster.ctl(["doctor"]);
    cluster.set_clock_ahead(GARBAGE_AGE);
    bucket.delay_deletions(true);
    let gc = cluster.ctl_in_background(&["gc", "--ignore-undo-period"]);
    bucket.wait_for_delayed_deletion();
    for name in members.except(&standby) {
        members.process(&name).kill();
    }
    bucket.delay_deletions(false);
    drop(gc);

    // The standby's catalog still lists the packs. The same content must not be deduplicated against them.
    members.start(cluster, &standby);
    retry(
        cluster,
        &[
            "site", "failover", "standby", "--force", "--kit", "kit.txt", "--yes",
        ],
    );
    fs::write(&blob, content).unwrap();
    scenario.reread_source();
    let after = scenario.backup();
    assert!(bucket.deliver_deletions() > 0);
    scenario.assert_restores(&after);

    let cluster = &scenario.cluster;
    let stores = [
        format!("ctl1={}", members.all["ctl1"].store_dir.display()),
        format!("ctl2={}", bucket.location),
    ];
    let import = [
        "site", "failback", "--kit", "kit.txt", "--import", &stores[0], "--import", &stores[1],
    ];
    let output = cluster.ctl(import.iter().chain(&bucket.from()[2..]));
    assert!(
        output.stderr.contains("All former members are resolved"),
        "{}",
        output.stderr
    );
    scenario.assert_restores(&missed);
    assert_ne!(
        cluster.ctl(["snapshot", "delete", &missed]).code,
        0,
        "the hold was lost"
    );
    scenario.forget(&deleted);
    bucket.assert_all_recover(&scenario);
}

#[test]
fn an_asynchronous_member_takes_the_bucket_over() {
    let seed = seed::of_run("bucket-async");
    let bucket = PrimaryBucket::new(ObjectServer::s3(), "127.0.0.1", seed);
    let mut cluster = Cluster::start_with(bucket.options());
    let mut members = Members::of(&mut cluster);
    let far = members.join(&cluster, &cluster.next_address());
    members.start(&cluster, &far);
    let add = "cluster add ctl2 --site far --kit kit.txt --async --wait";
    let _ = cluster.ctl(add.split(' ')).ok();
    let mut scenario = Scenario::on(cluster, seed, 30);
    scenario.backup();
    (scenario.cluster).wait_for_members("no lag", |rows| rows[1]["lag_ms"] == 0);
    scenario.cluster.wait_equal_catalogs();
    members.process("ctl1").kill();
    let failover = ["site", "failover", "far", "--force", "--kit", "kit.txt", "--yes"];
    retry(&scenario.cluster, &failover);
    scenario.change();
    scenario.backup();
    scenario.assert_all_restore();
    bucket.assert_all_recover(&scenario);
    assert!(objects(&members.all[&far].store_dir).is_empty());
}

#[test]
fn a_follower_that_reaches_an_old_copy_of_the_bucket_is_reported() {
    let seed = seed::of_run("bucket-copy");
    let bucket = PrimaryBucket::new(ObjectServer::s3(), "127.0.0.1", seed);
    let mut cluster = Cluster::start_with(bucket.options());
    let mut members = Members::of(&mut cluster);
    let (_copy, copy_credentials) = bucket.copy();
    // The leader keeps its connection, and the new members read the changed file.
    fs::copy(copy_credentials, &bucket.credentials).unwrap();
    members.grow(&cluster, 2);
    let mut scenario = Scenario::on(cluster, seed, 30);
    scenario.backup();
    let reports_it = |cluster: &Cluster| {
        cluster
            .ctl(["cluster", "members"])
            .stderr
            .contains("it lacks pack")
    };
    wait::until("the report", || reports_it(&scenario.cluster).then_some(()));
    fs::copy(&bucket.direct, &bucket.credentials).unwrap();
    wait::until("the report to end", || {
        (!reports_it(&scenario.cluster)).then_some(())
    });

    // The member has indexed the pack that it missed.
    retry(&scenario.cluster, &["cluster", "transfer-leader", "ctl2"]);
    scenario.assert_all_restore();
}

#[test]
fn a_cluster_migrates_both_ways_and_replaces_a_member_without_copying_packs() {
    let seed = seed::of_run("bucket-members");
    let bucket = PrimaryBucket::new(ObjectServer::s3(), "127.0.0.1", seed);
    let mut cluster = Cluster::start_with(Options::with_test_clock());
    let mut members = Members::three(&mut cluster);
    let mut scenario = Scenario::on(cluster, seed, 30);
    // Takes backups until the migration has finished. The leader is restarted first.
    let finish_migration = |scenario: &mut Scenario, members: &mut Members| {
        let leader = scenario.cluster.wait_in_sync();
        members.start(&scenario.cluster, &leader);
        wait::until("the migration to finish", || {
            scenario.rewrite_blob(200_000);
            retry(&scenario.cluster, &["backup", "run", SOURCE, "--wait"]);
            scenario.record_new_snapshots();
            let state = scenario.cluster.ctl(["store", "migrate", "-o", "json"]);
            (state.code == 0 && state.json()["moving_to"].is_null()).then_some(())
        });
    };
    scenario.backup();
    let _ = bucket.migrate(&scenario.cluster, &[]).ok();
    finish_migration(&mut scenario, &mut members);
    scenario.change();
    scenario.backup();
    bucket.assert_all_recover(&scenario);

    let leader = scenario.cluster.wait_in_sync();
    let _ = bucket.take_requests();
    members.replace(&scenario.cluster, &members.except(&leader)[0]);
    scenario.cluster.wait_in_sync();
    let mut reads = bucket.take_requests();
    reads.retain(|(line, _)| line.starts_with("GET") && line.contains("/packs/"));
    assert!(
        !reads.is_empty() && reads.iter().all(|(_, has_range)| *has_range),
        "{reads:?}"
    );
    assert!(objects(&members.all["ctl4"].store_dir).is_empty());
    retry(&scenario.cluster, &["cluster", "transfer-leader", "ctl4"]);
    scenario.assert_all_restore();

    retry(&scenario.cluster, &["store", "migrate", "--to", "directory"]);
    finish_migration(&mut scenario, &mut members);
    bucket.set_down(true);
    scenario.cluster.wait_in_sync();
    scenario.change();
    scenario.backup();
    retry(&scenario.cluster, &["verify", "--read-data"]);
    for member in members.all.values() {
        for id in scenario.recorded_snapshots() {
            assert_recovers(
                &scenario.cluster,
                &member.store_dir,
                &id,
                scenario.root(),
                scenario.expected(&id),
            );
        }
    }
}
