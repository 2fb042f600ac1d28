//! Tests that the newest state that Holdfast reports or restores for a PostgreSQL cluster matches the cluster's WAL.
//!
//! Expected exit codes: 1 is a failure, 10 is not found, and 11 is a conflict.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Server,
        archiving::SOURCE,
        exit_code::{CONFLICT, FAILURE, NOT_FOUND},
    },
    wait,
};
use std::fs;

#[test]
fn scheduled_test_restore_replays_archived_wal() {
    let cluster = Cluster::start_with(Options {
        env: vec![("HOLDFAST_TEST_CLOCK".into(), "clock".into())],
        ..Options::default()
    });
    let mut fixture = Archiving::start_in(cluster, "archive_mode = off", "");
    let scratch = fixture.path("scratch");
    fixture.reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    fixture.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let _ = fixture.cluster.backup(SOURCE).ok();
    // Schedule the test restores and the backup so that none is due during setup, at any time of day.
    let hour = holdfast_core::unix_millis(holdfast_core::now()) / 3_600_000;
    let [first, second, backup] = [2, 4, 12].map(|later| (hour + later) % 24);
    fixture.cluster.apply(&format!(
        "kind: Policy\nname: tested\nschedule: '0 {backup} * * *'\ntime_zone: UTC\ntest_restore: '0 {first},{second} * * *'\n---\n\
         kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\npolicy: tested\n"
    ));
    // Moves the clock to test restore `number`, which are two hours apart, and returns the row count that it reports.
    let rows_of_test = |cluster: &Cluster, number: usize| {
        let temporary = cluster.dir().join("clock.new");
        fs::write(&temporary, (number * 7200).to_string()).unwrap();
        rustix::fs::rename(&temporary, cluster.dir().join("clock")).unwrap();
        let job = wait::until("the scheduled test restore to finish", || {
            let mut jobs = cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
            jobs.retain(|job| job["kind"] == "test-restore" && job["finished_at"].is_string());
            jobs.sort_by_key(|job| job["finished_at"].to_string());
            jobs.into_iter().nth(number - 1)
        });
        assert_eq!(job["test"]["verdict"], "ok", "{job:#}");
        job["test"]["rows"].clone()
    };
    assert_eq!(rows_of_test(&fixture.cluster, 1), 1);

    fixture.server.execute("ALTER SYSTEM SET archive_mode = on");
    fixture.server.stop();
    fixture.server.start();
    fixture.server.execute("INSERT INTO t VALUES (2)");
    fixture.archive_all();
    assert_eq!(rows_of_test(&fixture.cluster, 2), 2);
    assert_eq!(fixture.cluster.snapshots(SOURCE).len(), 1);
}

#[test]
fn archiving_backlog_is_not_mistaken_for_an_idle_server() {
    let fixture = Archiving::start("archive_command = '/bin/false'");
    let server = &fixture.server;
    let _ = fixture.cluster.backup(SOURCE).ok();
    let switch = || server.query("SELECT 'pg_wal/' || pg_walfile_name(pg_switch_wal())");
    server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let delayed_segment = switch();
    server.execute("INSERT INTO t VALUES (2)");
    let time = server.query("SELECT now()");
    let _ = fixture.agent(&["wal", "push", &delayed_segment]).ok();

    let to = fixture.path("copy");
    let refused = fixture
        .cluster
        .ctl(["restore", SOURCE, "--at", &time, "--to", to.to_str().unwrap()]);
    let stderr = refused.expect_code(NOT_FOUND).stderr;
    assert!(
        stderr.contains("the archived WAL does not cover that time"),
        "{stderr}"
    );
    let status = fixture.cluster.ctl(["status", "-o", "json"]).ok().json();
    let recoverable_until = status["recoverable"][0]["until"].as_str().unwrap();
    assert_eq!(
        server.query(&format!("SELECT '{recoverable_until}'::timestamptz < '{time}'")),
        "t"
    );

    // Once the next segment is archived, it shows that the server was idle after that time.
    let _ = fixture.agent(&["wal", "push", &switch()]).ok();
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE, "--at", &time]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 2);
}

/// Makes `server` the server that the agent backs up.
fn switch_server(fixture: &mut Archiving, server: Server) {
    let new_data_dir = server.data().display().to_string();
    let old_server = std::mem::replace(&mut fixture.server, server);
    fixture.reconfigure(|text| text.replace(old_server.data().to_str().unwrap(), &new_data_dir));
}

fn enable_archiving(fixture: &mut Archiving) {
    fixture.server.execute("ALTER SYSTEM SET archive_mode = on");
    fixture.server.stop();
    fixture.server.start();
    fixture.archive_all();
}

#[test]
fn replay_refuses_a_different_timeline_with_the_same_number() {
    let mut fixture = Archiving::start(NO_FSYNC);
    fixture.server.execute("CREATE TABLE t (n int)");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.execute("INSERT INTO t VALUES (1)");
    fixture.archive_all();
    fixture.server.stop();
    let (archived, _) = fixture.restore_and_start("archived", &["restore", SOURCE, "--immediate"]);
    let (twin, _) = fixture.restore_and_start("twin", &["restore", SOURCE, "--immediate"]);
    let (later, _) = fixture.restore_and_start("later", &["restore", SOURCE]);
    switch_server(&mut fixture, archived);
    enable_archiving(&mut fixture);
    for _ in 0..3 {
        fixture.archive_all();
    }
    // All three copies were promoted to timeline 2, but only the first has archived it. `twin` has an identical history
    // file, and only its WAL records differ. `later` forked at another position.
    for (server, code, expected) in [
        (twin, FAILURE, "written by another server"),
        (later, CONFLICT, "used that number"),
    ] {
        switch_server(&mut fixture, server);
        fixture.server.execute("INSERT INTO t VALUES (2)");
        let _ = fixture.cluster.backup(SOURCE).ok();
        let to = fixture.path("copy");
        let refused = fixture
            .cluster
            .ctl(["restore", SOURCE, "--to", to.to_str().unwrap()]);
        let stderr = refused.expect_code(code).stderr;
        assert!(stderr.contains(expected), "{stderr}");
    }
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE, "--immediate"]);
    assert_eq!(copy.number("SELECT sum(n) FROM t"), 3);
}

#[test]
fn backup_cannot_reach_a_timeline_forked_before_its_end() {
    let mut fixture = Archiving::start(NO_FSYNC);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let older = fixture.cluster.snapshots(SOURCE).remove(0);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let lsn_in_backup = fixture
        .server
        .query("SELECT checkpoint_lsn FROM pg_control_checkpoint()");
    fixture.archive_all();
    fixture.server.stop();
    let (fork, _) = fixture.restore_and_start("fork", &["restore", SOURCE, "--lsn", &lsn_in_backup]);
    switch_server(&mut fixture, fork);
    enable_archiving(&mut fixture);
    let reason =
        || fixture.cluster.ctl(["status", "-o", "json"]).ok().json()["recoverable"][0]["reason"].clone();
    wait::until("archiving to be reported", || {
        (reason() == "end-of-archive").then_some(())
    });
    let _ = fixture.cluster.ctl(["snapshot", "delete", &older]).ok();
    wait::until("the fork to be reported", || (reason() == "forked").then_some(()));
}

#[test]
fn backups_of_a_promoted_copy_do_not_expire_production_backups() {
    let mut fixture = Archiving::start(NO_FSYNC);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let production = fixture.cluster.snapshots(SOURCE).remove(0);
    fixture.archive_all();
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE]);
    switch_server(&mut fixture, copy);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.cluster.apply(&format!(
        "kind: Policy\nname: few\nschedule: '@yearly'\ntime_zone: UTC\nkeep: {{last: 1, at_least: 1, manual: true}}\n---\n\
         kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\npolicy: few\n"
    ));
    let plan = fixture.cluster.ctl(["retention", "plan", SOURCE]).ok().text();
    assert!(
        plan.lines()
            .any(|line| line.contains(&production) && line.contains("recently received WAL")),
        "{plan}"
    );
}

#[test]
fn timeline_is_active_from_the_time_of_its_promotion() {
    let mut fixture = Archiving::start(NO_FSYNC);
    fixture.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.execute("INSERT INTO t VALUES (20)");
    fixture.archive_all();
    let (rolled_back, _) = fixture.restore_and_start("rolled-back", &["restore", SOURCE, "--immediate"]);
    let time = rolled_back.query("SELECT now()");
    rolled_back.execute("INSERT INTO t VALUES (300)");
    fixture.server.execute("CHECKPOINT");
    fixture.server.stop();
    switch_server(&mut fixture, rolled_back);
    enable_archiving(&mut fixture);
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE, "--at", &time]);
    assert_eq!(copy.number("SELECT sum(n) FROM t"), 1);
}

#[test]
fn first_transaction_after_a_backup_can_be_excluded() {
    let fixture = Archiving::start("autovacuum = off");
    fixture.server.execute("CREATE DATABASE shop");
    let _ = fixture.cluster.backup(SOURCE).ok();
    let xid = fixture
        .server
        .query("SELECT txid_snapshot_xmax(txid_current_snapshot())");
    fixture.server.execute("DROP DATABASE shop");
    fixture.archive_all();
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE, "--xid", &xid, "--exclusive"]);
    // Copying the database proves that its files still exist.
    copy.execute("CREATE DATABASE proof TEMPLATE shop");
    assert!(copy.number("SELECT pg_database_size('proof')") > 1_000_000);
}

#[test]
fn a_cluster_without_its_control_file_keeps_its_unarchived_commits() {
    let mut fixture = Archiving::start(NO_FSYNC);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.archive_all();
    fixture.server.execute("CREATE TABLE t AS SELECT 7 AS n");
    fixture.server.kill();
    fs::remove_dir_all(fixture.server.data().join("global")).unwrap();
    let _ = fixture
        .cluster
        .ctl([
            "restore",
            SOURCE,
            "--in-place",
            "--yes",
            "--to",
            fixture.server.data().to_str().unwrap(),
        ])
        .ok();
    fixture.server.start();
    wait::until("the end of recovery", || {
        (fixture.server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(fixture.server.number("SELECT n FROM t"), 7);
}

#[test]
fn backup_of_a_lagging_standby_does_not_hide_newer_data() {
    let mut fixture = Archiving::start(NO_FSYNC);
    fixture.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let mut standby = fixture.server.standby(fixture.base.path(), "standby");
    standby.start();
    standby.execute("SELECT pg_wal_replay_pause()");
    fixture.archive_all();
    fixture.server.execute("ALTER SYSTEM SET archive_mode = off");
    fixture.server.stop();
    fixture.server.start();
    fixture.server.execute("INSERT INTO t VALUES (2)");
    let _ = fixture.cluster.backup(SOURCE).ok();
    switch_server(&mut fixture, standby);
    let _ = fixture.cluster.backup(SOURCE).ok();
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 2);
}
