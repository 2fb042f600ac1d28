//! Clusters as people run them come back: with a forgotten promotion, configuration and WAL elsewhere, young tablespaces.

use holdfast_integration::harness::{
    Archiving, Output, Server,
    archiving::{AGENT, SOURCE},
};
use holdfast_integration::wait;
use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

const NOW: &str = "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
const SUM: &str = "SELECT sum(n) FROM t";

/// A server with a backup, in which the table has the number 1.
fn backed_up() -> Archiving {
    let world = Archiving::start("autovacuum = off\nwal_keep_size = 0");
    world.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let _ = world.cluster.backup(SOURCE).ok();
    world
}

/// Restores and starts; the server ends when it is dropped.
fn restore(world: &Archiving, to: &Path, more: &[&str]) -> (Output, Server) {
    let server = Server::at(to, &world.path("restored.socket"));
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
    (world.cluster.ctl(fixed.iter().chain(more)), server.adopt())
}

fn restored(world: &Archiving, to: &Path, more: &[&str]) -> Server {
    let (output, server) = restore(world, to, more);
    let _ = output.ok();
    server
}

#[test]
fn a_standby_that_was_promoted_for_a_test_does_not_replace_production() {
    let mut world = backed_up();
    world.archive_all();
    // The standby archives through the same agent.
    world.cluster.kill_agent(AGENT);
    let path = &world.cluster.agent(AGENT).config;
    let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
    config.insert("allow".into(), vec![world.base.path().to_str().unwrap()].into());
    fs::write(path, toml::to_string(&config).unwrap()).unwrap();
    world.cluster.start_agent(AGENT, None);
    world.cluster.wait_connected(AGENT);
    let mut test = restored(&world, &world.path("test"), &["--standby"]);
    world.server.execute("INSERT INTO t VALUES (10)");
    let before = world.server.query(NOW);
    world.archive_all();
    test.execute("SELECT pg_promote()");
    test.execute("INSERT INTO t VALUES (1000)");
    let segment = test.query("SELECT pg_walfile_name(pg_switch_wal())");
    wait::until("the test's WAL to be archived", || {
        world.kept().contains(&segment).then_some(())
    });
    test.stop();
    // Only production's own pg_wal shows that it went on.
    world.server.execute("INSERT INTO t VALUES (100)");
    world.server.kill();

    let refused = restore(&world, world.server.data(), &["--in-place"])
        .0
        .expect_code(11);
    for named in ["timeline 1 (", "timeline 2 (", "--timeline"] {
        assert!(refused.stderr.contains(named), "{}", refused.stderr);
    }
    assert_eq!(
        restored(&world, &world.path("before"), &["--at", &before]).number(SUM),
        11
    );
    assert_eq!(
        restored(&world, world.server.data(), &["--in-place", "--timeline", "1"]).number(SUM),
        111
    );
}

#[test]
fn the_moment_before_a_database_was_dropped_has_that_database() {
    let world = Archiving::start("autovacuum = off");
    world.server.execute("CREATE DATABASE shop");
    let _ = world.cluster.backup(SOURCE).ok();
    let before = world.server.query(NOW);
    world.server.execute("DROP DATABASE shop");
    world.archive_all();
    let copy = restored(&world, &world.path("copy"), &["--at", &before]);
    let mut enter = copy.client("psql");
    enter.args(["-XAt", "-d", "shop", "-c", "SELECT current_database()"]);
    assert_eq!(Output::of(enter).ok().text().trim(), "shop");
}

#[test]
fn configuration_outside_the_data_directory_comes_back_without_its_recovery() {
    let world = Archiving::start("");
    world.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    // Not below anything that the agent's `allow` names.
    let etc = Server::base();
    fs::write(
        etc.path().join("site.conf"),
        "work_mem = 77MB\nrecovery_target = immediate\n",
    )
    .unwrap();
    let main = world.server.data().join("postgresql.conf");
    let text = fs::read_to_string(&main).unwrap();
    fs::write(&main, format!("{text}\ninclude_dir '{}'\n", etc.path().display())).unwrap();
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.execute("INSERT INTO t VALUES (10)");
    world.archive_all();
    drop(etc);
    let copy = restored(&world, &world.path("copy"), &[]);
    assert_eq!((copy.number(SUM), &*copy.query("SHOW work_mem")), (11, "77MB"));
}

#[test]
fn a_wal_disk_stays_in_use_and_is_enough_for_every_row() {
    let mut world = backed_up();
    world.archive_all();
    // It removes the segment that both the server and the archive have.
    world.server.execute("CHECKPOINT");
    world.server.execute("INSERT INTO t VALUES (10)");
    world.server.kill();
    let (data, disk) = (world.server.data(), world.path("wal-disk"));
    let mut moving = Command::new("mv");
    moving.arg(data.join("pg_wal")).arg(&disk);
    let _ = Output::of(moving).ok();
    fs::remove_dir_all(data).unwrap();
    Server::make_dir(&data.join("lost+found"));
    symlink(&disk, data.join("pg_wal")).unwrap();
    let server = restored(&world, data, &["--in-place"]);
    assert_eq!(server.number(SUM), 11);
    assert_eq!(fs::read_link(data.join("pg_wal")).unwrap(), disk);

    let other = world.path("other");
    Server::make_dir(&other);
    symlink(&disk, other.join("pg_wal")).unwrap();
    let refused = restore(&world, &other, &["--in-place"]).0.expect_code(11);
    assert!(
        refused.stderr.contains("running in another directory"),
        "{}",
        refused.stderr
    );
}

#[test]
fn a_restore_in_place_keeps_logs_and_remakes_young_tablespaces() {
    let mut world = backed_up();
    let space = world.path("space");
    Server::make_dir(&space);
    world
        .server
        .execute(&format!("CREATE TABLESPACE young LOCATION '{}'", space.display()));
    world.server.execute("ALTER TABLE t SET TABLESPACE young");
    world.archive_all();
    let _ = restore(&world, &world.path("beside"), &[]).0.expect_code(11);
    assert_eq!(fs::read_dir(world.path("beside")).unwrap().count(), 0);

    world.server.kill();
    let data = world.server.data();
    fs::write(data.join("crash.log"), "why").unwrap();
    assert_eq!(restored(&world, data, &["--in-place"]).number(SUM), 1);
    assert_eq!(
        fs::read(data.join("files.before-restore-1/crash.log")).unwrap(),
        b"why"
    );
    assert!(!data.join("files.before-restore-1/pg_hba.conf").exists());
}

#[test]
fn a_server_is_known_by_its_directory_whatever_its_number_is() {
    let world = backed_up();
    // As from a container: the number in the file is that of no process here.
    let file = world.server.data().join("postmaster.pid");
    let own = fs::read(&file).unwrap();
    fs::write(&file, "99999999\n").unwrap();
    let to = world.server.data().to_str().unwrap();
    let refused = world.cluster.ctl(["restore", SOURCE, "--to", to, "--in-place"]);
    fs::write(&file, own).unwrap();
    assert!(
        refused
            .expect_code(11)
            .stderr
            .contains("a server is running there")
    );
}

#[test]
fn a_restore_over_a_copy_leaves_the_tablespace_of_the_original_alone() {
    let mut world = backed_up();
    let (space, copy) = (world.path("space"), world.path("copy"));
    Server::make_dir(&space);
    world.server.execute(&format!(
        "CREATE TABLESPACE shared LOCATION '{}'",
        space.display()
    ));
    world.server.execute("ALTER TABLE t SET TABLESPACE shared");
    world.archive_all();
    world.server.stop();
    let mut copying = Command::new("cp");
    copying.arg("-a").arg(world.server.data()).arg(&copy);
    let _ = Output::of(copying).ok();
    // Only the running server shows whose tablespace it is.
    fs::remove_file(copy.join("postmaster.opts")).unwrap();
    world.server.start();
    let said = restore(&world, &copy, &["--in-place"]).0.expect_code(11).stderr;
    assert!(said.contains("running in another directory"), "{said}");
    assert_eq!(world.server.number(SUM), 1);
}
