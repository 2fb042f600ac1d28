//! Tests restores of real-world PostgreSQL setups: a forgotten promotion, configuration or WAL outside the data
//! directory, and tablespaces newer than the backup.
//!
//! Each row of table `t` is a different power of ten, so the sum shows which rows were restored. A refused restore
//! exits with code 11 (conflict).

use super::NO_FSYNC;
use holdfast_integration::harness::{
    Archiving, Output, Server,
    archiving::{AGENT, SOURCE},
    exit_code::CONFLICT,
};
use holdfast_integration::wait;
use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

const NOW: &str = "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
const SUM: &str = "SELECT sum(n) FROM t";

/// Returns a server with one backup, in which table `t` contains the number 1.
fn start_with_backup() -> Archiving {
    let fixture = Archiving::start(&format!("{NO_FSYNC}\nautovacuum = off\nwal_keep_size = 0"));
    fixture.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture
}

/// Runs a restore with `--start`. Returns the command's output and the server, which is stopped when it is dropped.
fn try_restore(fixture: &Archiving, to: &Path, extra_args: &[&str]) -> (Output, Server) {
    let server = Server::at(to, &fixture.path("restored.socket"));
    let options = server.options();
    let fixed = [
        "restore",
        SOURCE,
        "--to",
        to.to_str().unwrap(),
        "--start",
        "--server-options",
        &options,
    ];
    (
        fixture.cluster.ctl(fixed.iter().chain(extra_args)),
        server.adopt(),
    )
}

fn restore_and_start(fixture: &Archiving, to: &Path, extra_args: &[&str]) -> Server {
    let (output, server) = try_restore(fixture, to, extra_args);
    let _ = output.ok();
    server
}

#[test]
fn a_standby_that_was_promoted_for_a_test_does_not_replace_production() {
    let mut fixture = start_with_backup();
    fixture.archive_all();
    // The standby archives through the same agent.
    fixture.cluster.kill_agent(AGENT);
    let path = &fixture.cluster.agent(AGENT).config;
    let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
    config.insert("allow".into(), vec![fixture.base.path().to_str().unwrap()].into());
    fs::write(path, toml::to_string(&config).unwrap()).unwrap();
    fixture.cluster.start_agent(AGENT, None);
    fixture.cluster.wait_connected(AGENT);
    let mut test_server = restore_and_start(&fixture, &fixture.path("test"), &["--standby"]);
    fixture.server.execute("INSERT INTO t VALUES (10)");
    let before = fixture.server.query(NOW);
    fixture.archive_all();
    test_server.execute("SELECT pg_promote()");
    test_server.execute("INSERT INTO t VALUES (1000)");
    let segment = test_server.query("SELECT pg_walfile_name(pg_switch_wal())");
    wait::until("the test's WAL to be archived", || {
        fixture.archived_names().contains(&segment).then_some(())
    });
    test_server.stop();
    // Only production's own `pg_wal` shows that it continued after the promotion.
    fixture.server.execute("INSERT INTO t VALUES (100)");
    fixture.server.kill();

    let refused = try_restore(&fixture, fixture.server.data(), &["--in-place"])
        .0
        .expect_code(CONFLICT);
    for expected in ["timeline 1 (", "timeline 2 (", "--timeline"] {
        assert!(refused.stderr.contains(expected), "{}", refused.stderr);
    }
    assert_eq!(
        restore_and_start(&fixture, &fixture.path("before"), &["--at", &before]).number(SUM),
        11
    );
    assert_eq!(
        restore_and_start(
            &fixture,
            fixture.server.data(),
            &["--in-place", "--timeline", "1"]
        )
        .number(SUM),
        111
    );
}

#[test]
fn restore_to_just_before_a_drop_contains_the_database() {
    let fixture = Archiving::start("autovacuum = off");
    fixture.server.execute("CREATE DATABASE shop");
    let _ = fixture.cluster.backup(SOURCE).ok();
    let before = fixture.server.query(NOW);
    fixture.server.execute("DROP DATABASE shop");
    fixture.archive_all();
    let copy = restore_and_start(&fixture, &fixture.path("copy"), &["--at", &before]);
    let mut psql = copy.client("psql");
    psql.args(["-XAt", "-d", "shop", "-c", "SELECT current_database()"]);
    assert_eq!(Output::of(psql).ok().text().trim(), "shop");
}

#[test]
fn external_config_is_restored_without_its_recovery_settings() {
    let fixture = Archiving::start("");
    fixture.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    // This directory is outside the agent's `allow` list.
    let etc = Server::base();
    fs::write(
        etc.path().join("site.conf"),
        "work_mem = 77MB\nrecovery_target = immediate\n",
    )
    .unwrap();
    let main = fixture.server.data().join("postgresql.conf");
    let text = fs::read_to_string(&main).unwrap();
    fs::write(&main, format!("{text}\ninclude_dir '{}'\n", etc.path().display())).unwrap();
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.execute("INSERT INTO t VALUES (10)");
    fixture.archive_all();
    drop(etc);
    let copy = restore_and_start(&fixture, &fixture.path("copy"), &[]);
    assert_eq!((copy.number(SUM), &*copy.query("SHOW work_mem")), (11, "77MB"));
}

#[test]
fn separate_wal_disk_is_reused_and_recovers_every_row() {
    let mut fixture = start_with_backup();
    fixture.archive_all();
    // The checkpoint removes the segment that both the server and the archive have.
    fixture.server.execute("CHECKPOINT");
    fixture.server.execute("INSERT INTO t VALUES (10)");
    fixture.server.kill();
    let (data, disk) = (fixture.server.data(), fixture.path("wal-disk"));
    let mut mv = Command::new("mv");
    mv.arg(data.join("pg_wal")).arg(&disk);
    let _ = Output::of(mv).ok();
    fs::remove_dir_all(data).unwrap();
    Server::make_dir(&data.join("lost+found"));
    symlink(&disk, data.join("pg_wal")).unwrap();
    let server = restore_and_start(&fixture, data, &["--in-place"]);
    assert_eq!(server.number(SUM), 11);
    assert_eq!(fs::read_link(data.join("pg_wal")).unwrap(), disk);

    // A second directory must not use the WAL disk of the running server.
    let other = fixture.path("other");
    Server::make_dir(&other);
    symlink(&disk, other.join("pg_wal")).unwrap();
    let refused = try_restore(&fixture, &other, &["--in-place"])
        .0
        .expect_code(CONFLICT);
    assert!(
        refused.stderr.contains("running in another directory"),
        "{}",
        refused.stderr
    );
}

#[test]
fn in_place_restore_keeps_logs_and_recreates_new_tablespaces() {
    let mut fixture = start_with_backup();
    let tablespace = fixture.path("space");
    Server::make_dir(&tablespace);
    fixture.server.execute(&format!(
        "CREATE TABLESPACE young LOCATION '{}'",
        tablespace.display()
    ));
    fixture.server.execute("ALTER TABLE t SET TABLESPACE young");
    fixture.archive_all();
    // A restore next to the running server would replay into that server's tablespace, so it is refused.
    let _ = try_restore(&fixture, &fixture.path("beside"), &[])
        .0
        .expect_code(CONFLICT);
    assert_eq!(fs::read_dir(fixture.path("beside")).unwrap().count(), 0);

    fixture.server.kill();
    let data = fixture.server.data();
    fs::write(data.join("crash.log"), "why").unwrap();
    assert_eq!(restore_and_start(&fixture, data, &["--in-place"]).number(SUM), 1);
    assert_eq!(
        fs::read(data.join("files.before-restore-1/crash.log")).unwrap(),
        b"why"
    );
    assert!(!data.join("files.before-restore-1/pg_hba.conf").exists());
}

#[test]
fn running_server_is_detected_even_with_a_foreign_pid() {
    let fixture = start_with_backup();
    // Simulate a server in a container: the PID in the file matches no process on this host.
    let file = fixture.server.data().join("postmaster.pid");
    let original = fs::read(&file).unwrap();
    fs::write(&file, "99999999\n").unwrap();
    let to = fixture.server.data().to_str().unwrap();
    let refused = fixture.cluster.ctl(["restore", SOURCE, "--to", to, "--in-place"]);
    fs::write(&file, original).unwrap();
    assert!(
        refused
            .expect_code(CONFLICT)
            .stderr
            .contains("a server is using that directory")
    );
}

#[test]
fn in_a_container_every_pid_file_counts_as_a_running_server() {
    let mut fixture = start_with_backup();
    fixture.archive_all();
    fixture.server.stop();
    let data = fixture.server.data();
    fs::write(data.join("postmaster.pid"), "99999999\n").unwrap();
    let mut restore = fixture.cluster.command(&fixture.cluster.binaries().ctl());
    restore.env("HOLDFAST_IN_CONTAINER", "1");
    restore.args(["restore", SOURCE, "--in-place", "--to"]).arg(data);
    let stderr = Output::of(restore).expect_code(CONFLICT).stderr;
    assert!(
        stderr.contains("a server is using that directory (process 99999999)"),
        "{stderr}"
    );
    // On a host, the same file is recognised as stale.
    let _ = try_restore(&fixture, data, &["--in-place"]).0.ok();
}

#[test]
fn a_restore_over_a_copy_leaves_the_tablespace_of_the_original_alone() {
    let mut fixture = start_with_backup();
    let (tablespace, copy) = (fixture.path("space"), fixture.path("copy"));
    Server::make_dir(&tablespace);
    fixture.server.execute(&format!(
        "CREATE TABLESPACE shared LOCATION '{}'",
        tablespace.display()
    ));
    fixture.server.execute("ALTER TABLE t SET TABLESPACE shared");
    fixture.archive_all();
    fixture.server.stop();
    let mut cp = Command::new("cp");
    cp.arg("-a").arg(fixture.server.data()).arg(&copy);
    let _ = Output::of(cp).ok();
    // Without this file, only the running server shows who owns the tablespace.
    fs::remove_file(copy.join("postmaster.opts")).unwrap();
    fixture.server.start();
    let stderr = try_restore(&fixture, &copy, &["--in-place"])
        .0
        .expect_code(CONFLICT)
        .stderr;
    assert!(stderr.contains("running in another directory"), "{stderr}");
    assert_eq!(fixture.server.number(SUM), 1);
}
