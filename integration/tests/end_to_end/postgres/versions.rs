//! Tests every supported PostgreSQL version: check, backup, WAL archiving, restore to a point in time and to the end of
//! the WAL, the classification of settings, a trial start, test restore, streaming, and a backup over the
//! replication protocol.
//!
//! `integration/run.sh --long` installs the versions other than 15 as `$HOLDFAST_POSTGRES_DIR/VERSION/bin`, and runs
//! their tests.

use holdfast_integration::harness::{Archiving, Cluster, Options, Server, archiving::SOURCE};
use std::{env, path::PathBuf};

fn check_version(major: u32) {
    let mut world = start_version(major);
    let scratch = world.path("scratch");
    world.reconfigure(|text| format!("scratch = \"{}\"\n{text}", scratch.display()));
    let (server, cluster) = (&world.server, &world.cluster);
    assert_eq!(
        server.number("SHOW server_version_num") / 10_000,
        i64::from(major)
    );

    super::isolation::assert_settings_classified(server);

    check_finds_no_problem(cluster);
    server.execute("CREATE TABLE t (n int PRIMARY KEY); INSERT INTO t VALUES (1)");
    if major >= 18 {
        server.execute("ALTER TABLE t ADD CHECK (n < 0) NOT ENFORCED");
    }
    let _ = cluster.backup(SOURCE).ok();
    server.execute("INSERT INTO t VALUES (2)");
    let time = server.query("SELECT now()");
    server.execute("INSERT INTO t VALUES (3)");
    world.archive_all();

    dry_run_has_no_warning(&world);
    archived_wal_is_replayed(&world, &time);

    world.set_streaming("async", "");
    server.execute("INSERT INTO t VALUES (4)");
    world.wait_streamed();
    assert_eq!(restored_rows(&world, "streamed", &["restore", SOURCE]), 4);

    replication_includes_tablespaces(&world);
    world.server.stop();
}

fn start_version(major: u32) -> Archiving {
    let packaged = PathBuf::from(format!("/usr/lib/postgresql/{major}/bin"));
    let programs = match env::var("HOLDFAST_POSTGRES_DIR") {
        Ok(dir) if !packaged.join("initdb").exists() => format!("{dir}/{major}/bin").into(),
        _ => packaged,
    };
    let path = format!("{}:{}", programs.display(), env::var("PATH").unwrap());
    let cluster = Cluster::start_with(Options {
        env: vec![("PATH".into(), path)],
        ..Options::default()
    });
    let base = Server::base();
    // The other tests already cover version 15, so use it here to test large WAL segments.
    let size = if major == 15 {
        "--wal-segsize=64"
    } else {
        "--wal-segsize=1"
    };
    let server = Server::init_with(base.path(), "main", &programs, &[size]);
    Archiving::start_on(cluster, base, server, "archive_timeout = '5min'", "")
}

fn check_finds_no_problem(cluster: &Cluster) {
    let checked = cluster.ctl(["check", SOURCE, "-o", "json"]).json();
    // Ignore findings about free disk space, which do not depend on the version.
    assert!(
        checked["findings"]
            .as_array()
            .unwrap()
            .iter()
            .all(|finding| finding["what"] == "pg_wal"),
        "{checked}"
    );
}

fn dry_run_has_no_warning(world: &Archiving) {
    let (server, cluster) = (&world.server, &world.cluster);
    let (to, options) = (
        world.path("tried").display().to_string(),
        server.options() + " -p 5433",
    );
    let dry_run = [
        "restore",
        SOURCE,
        "--to",
        &to,
        "--start",
        "--dry-run",
        "--server-options",
        &options,
    ];
    let tried = cluster.ctl(dry_run).ok().stderr;
    assert!(!tried.contains("warning"), "{tried}");
}

fn archived_wal_is_replayed(world: &Archiving, time: &str) {
    let cluster = &world.cluster;
    assert_eq!(
        restored_rows(world, "then", &["restore", SOURCE, "--at", time]),
        2
    );
    assert_eq!(restored_rows(world, "now", &["restore", SOURCE]), 3);
    let job = cluster
        .ctl(["verify", SOURCE, "--test-restore", "--wait", "-o", "json"])
        .ok()
        .json();
    assert!(
        job["test"]["verdict"] == "ok" && job["test"]["rows"] == 3,
        "{job:#}"
    );
}

/// The replication method sends a tablespace as an archive of its own, and the format of archives differs.
fn replication_includes_tablespaces(world: &Archiving) {
    let (server, cluster) = (&world.server, &world.cluster);
    let (fast, moved) = (
        world.path("fast"),
        format!("fast={}", world.path("moved").display()),
    );
    Server::make_dir(&fast);
    server.execute(&format!("CREATE TABLESPACE fast LOCATION '{}'", fast.display()));
    server.execute("ALTER TABLE t SET TABLESPACE fast");
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, streaming: async, method: replication}}\n"
    ));
    let _ = cluster.backup(SOURCE).ok();
    server.execute("INSERT INTO t VALUES (5)");
    world.wait_streamed();
    assert_eq!(
        restored_rows(world, "sent", &["restore", SOURCE, "--tablespace", &moved]),
        5
    );
}

fn restored_rows(world: &Archiving, name: &str, command: &[&str]) -> i64 {
    world
        .restore_and_start(name, command)
        .0
        .number("SELECT count(*) FROM t")
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_13() {
    check_version(13);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_14() {
    check_version(14);
}

#[test]
fn version_15() {
    check_version(15);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_16() {
    check_version(16);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_17() {
    check_version(17);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_18() {
    check_version(18);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_19() {
    check_version(19);
}
