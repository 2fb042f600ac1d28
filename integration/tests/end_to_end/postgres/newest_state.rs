//! What is said of the newest state of a cluster is what its WAL holds.

use holdfast_integration::{
    harness::{Archiving, Cluster, Options, Server, archiving::SOURCE},
    wait,
};
use std::fs;

#[test]
fn a_planned_test_restore_replays_what_is_archived() {
    let cluster = Cluster::start_with(Options {
        env: vec![("HOLDFAST_TEST_CLOCK".into(), "clock".into())],
        ..Options::default()
    });
    let mut world = Archiving::start_in(cluster, "archive_mode = off", "");
    let scratch = world.path("scratch");
    world.reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    world.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let _ = world.cluster.backup(SOURCE).ok();
    // Neither is due while the test prepares, whenever it runs.
    let hour = holdfast_core::unix_millis(holdfast_core::now()) / 3_600_000;
    let [first, second, backup] = [2, 4, 12].map(|later| (hour + later) % 24);
    world.cluster.apply(&format!(
        "kind: Policy\nname: tested\nschedule: '0 {backup} * * *'\ntime_zone: UTC\ntest_restore: '0 {first},{second} * * *'\n---\n\
         kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\npolicy: tested\n"
    ));
    let rows_of_test = |cluster: &Cluster, number: usize| {
        let new = cluster.dir().join("clock.new");
        fs::write(&new, (number * 7200).to_string()).unwrap();
        rustix::fs::rename(&new, cluster.dir().join("clock")).unwrap();
        let job = wait::until("the planned test to end", || {
            let mut jobs = cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
            jobs.retain(|job| job["kind"] == "test-restore" && job["finished_at"].is_string());
            jobs.sort_by_key(|job| job["finished_at"].to_string());
            jobs.into_iter().nth(number - 1)
        });
        assert_eq!(job["test"]["verdict"], "ok", "{job:#}");
        job["test"]["rows"].clone()
    };
    assert_eq!(rows_of_test(&world.cluster, 1), 1);

    world.server.execute("ALTER SYSTEM SET archive_mode = on");
    world.server.stop();
    world.server.start();
    world.server.execute("INSERT INTO t VALUES (2)");
    world.archive_all();
    assert_eq!(rows_of_test(&world.cluster, 2), 2);
    assert_eq!(world.cluster.snapshots(SOURCE).len(), 1);
}

#[test]
fn a_backlog_of_archiving_is_not_taken_for_a_quiet_server() {
    let world = Archiving::start("archive_command = '/bin/false'");
    let server = &world.server;
    let _ = world.cluster.backup(SOURCE).ok();
    let switch = || server.query("SELECT 'pg_wal/' || pg_walfile_name(pg_switch_wal())");
    server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let late = switch();
    server.execute("INSERT INTO t VALUES (2)");
    let time = server.query("SELECT now()");
    let _ = world.agent(&["wal", "push", &late]).ok();

    let to = world.path("copy");
    let refused = world
        .cluster
        .ctl(["restore", SOURCE, "--at", &time, "--to", to.to_str().unwrap()]);
    let said = refused.expect_code(10).stderr;
    assert!(said.contains("no WAL is archived for that time"), "{said}");
    let status = world.cluster.ctl(["status", "-o", "json"]).ok().json();
    let until = status["recoverable"][0]["until"].as_str().unwrap();
    assert_eq!(
        server.query(&format!("SELECT '{until}'::timestamptz < '{time}'")),
        "t"
    );

    // Here the server was quiet from that time on.
    let _ = world.agent(&["wal", "push", &switch()]).ok();
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE, "--at", &time]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 2);
}

/// Makes a restored server the one that the agent serves.
fn serve(world: &mut Archiving, server: Server) {
    let new = server.data().display().to_string();
    let old = std::mem::replace(&mut world.server, server);
    world.reconfigure(|text| text.replace(old.data().to_str().unwrap(), &new));
}

fn archive_again(world: &mut Archiving) {
    world.server.execute("ALTER SYSTEM SET archive_mode = on");
    world.server.stop();
    world.server.start();
    world.archive_all();
}

#[test]
fn a_backup_is_not_recovered_through_another_timeline_of_its_number() {
    let mut world = Archiving::start("");
    world.server.execute("CREATE TABLE t (n int)");
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.execute("INSERT INTO t VALUES (1)");
    world.archive_all();
    world.server.stop();
    let (archived, _) = world.started_copy("archived", &["restore", SOURCE, "--immediate"]);
    let (twin, _) = world.started_copy("twin", &["restore", SOURCE, "--immediate"]);
    let (later, _) = world.started_copy("later", &["restore", SOURCE]);
    serve(&mut world, archived);
    archive_again(&mut world);
    for _ in 0..3 {
        world.archive_all();
    }
    // The twin has the very same history: only its records differ.
    for (server, code, why) in [
        (twin, 1, "another server wrote it"),
        (later, 11, "used that number"),
    ] {
        serve(&mut world, server);
        world.server.execute("INSERT INTO t VALUES (2)");
        let _ = world.cluster.backup(SOURCE).ok();
        let to = world.path("copy");
        let refused = world
            .cluster
            .ctl(["restore", SOURCE, "--to", to.to_str().unwrap()]);
        let said = refused.expect_code(code).stderr;
        assert!(said.contains(why), "{said}");
    }
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE, "--immediate"]);
    assert_eq!(copy.number("SELECT sum(n) FROM t"), 3);
}

#[test]
fn a_backup_does_not_lead_to_a_fork_just_before_its_end() {
    let mut world = Archiving::start("");
    let _ = world.cluster.backup(SOURCE).ok();
    let older = world.cluster.snapshots(SOURCE).remove(0);
    let _ = world.cluster.backup(SOURCE).ok();
    let within = world
        .server
        .query("SELECT checkpoint_lsn FROM pg_control_checkpoint()");
    world.archive_all();
    world.server.stop();
    let (fork, _) = world.started_copy("fork", &["restore", SOURCE, "--lsn", &within]);
    serve(&mut world, fork);
    archive_again(&mut world);
    let reason =
        || world.cluster.ctl(["status", "-o", "json"]).ok().json()["recoverable"][0]["reason"].clone();
    assert_eq!(reason(), "end-of-archive");
    let _ = world.cluster.ctl(["snapshot", "delete", &older]).ok();
    wait::until("the fork to be told", || (reason() == "forked").then_some(()));
}

#[test]
fn backups_of_a_promoted_copy_do_not_displace_the_last_one_of_production() {
    let mut world = Archiving::start("");
    let _ = world.cluster.backup(SOURCE).ok();
    let production = world.cluster.snapshots(SOURCE).remove(0);
    world.archive_all();
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE]);
    serve(&mut world, copy);
    let _ = world.cluster.backup(SOURCE).ok();
    world.cluster.apply(&format!(
        "kind: Policy\nname: few\nschedule: '@yearly'\ntime_zone: UTC\nkeep: {{last: 1, at_least: 1, manual: true}}\n---\n\
         kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\npolicy: few\n"
    ));
    let plan = world.cluster.ctl(["retention", "plan", SOURCE]).ok().text();
    assert!(
        plan.lines()
            .any(|line| line.contains(&production) && line.contains("recently received WAL")),
        "{plan}"
    );
}

#[test]
fn a_timeline_is_alive_from_its_promotion_on() {
    let mut world = Archiving::start("");
    world.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.execute("INSERT INTO t VALUES (20)");
    world.archive_all();
    let (rolled_back, _) = world.started_copy("rolled-back", &["restore", SOURCE, "--immediate"]);
    let time = rolled_back.query("SELECT now()");
    rolled_back.execute("INSERT INTO t VALUES (300)");
    world.server.execute("CHECKPOINT");
    world.server.stop();
    serve(&mut world, rolled_back);
    archive_again(&mut world);
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE, "--at", &time]);
    assert_eq!(copy.number("SELECT sum(n) FROM t"), 1);
}

#[test]
fn the_first_transaction_after_a_backup_can_be_left_out_whole() {
    let world = Archiving::start("autovacuum = off");
    world.server.execute("CREATE DATABASE shop");
    let _ = world.cluster.backup(SOURCE).ok();
    let xid = world
        .server
        .query("SELECT txid_snapshot_xmax(txid_current_snapshot())");
    world.server.execute("DROP DATABASE shop");
    world.archive_all();
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE, "--xid", &xid, "--exclusive"]);
    copy.execute("CREATE DATABASE proof TEMPLATE shop");
    assert!(copy.number("SELECT pg_database_size('proof')") > 1_000_000);
}

#[test]
fn a_cluster_without_its_control_file_keeps_its_unarchived_commits() {
    let mut world = Archiving::start("");
    let _ = world.cluster.backup(SOURCE).ok();
    world.archive_all();
    world.server.execute("CREATE TABLE t AS SELECT 7 AS n");
    world.server.kill();
    fs::remove_dir_all(world.server.data().join("global")).unwrap();
    let _ = world
        .cluster
        .ctl([
            "restore",
            SOURCE,
            "--in-place",
            "--to",
            world.server.data().to_str().unwrap(),
        ])
        .ok();
    world.server.start();
    wait::until("the end of recovery", || {
        (world.server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(world.server.number("SELECT n FROM t"), 7);
}

#[test]
fn the_backup_of_a_lagging_standby_does_not_hide_one_that_goes_further() {
    let mut world = Archiving::start("");
    world.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let mut standby = world.server.standby(world.base.path(), "standby");
    standby.start();
    standby.execute("SELECT pg_wal_replay_pause()");
    world.archive_all();
    world.server.execute("ALTER SYSTEM SET archive_mode = off");
    world.server.stop();
    world.server.start();
    world.server.execute("INSERT INTO t VALUES (2)");
    let _ = world.cluster.backup(SOURCE).ok();
    serve(&mut world, standby);
    let _ = world.cluster.backup(SOURCE).ok();
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 2);
}
