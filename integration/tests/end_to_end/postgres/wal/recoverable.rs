//! When the newest state could not be restored, `status` says so; after a promotion the archive gets what it lacks.

use holdfast_integration::{
    harness::{Archiving, archiving::SOURCE},
    wait,
};
use std::{fs::File, time::SystemTime};

fn set(world: &Archiving, setting: &str) {
    world.server.execute(&format!("ALTER SYSTEM {setting}"));
}

fn restart(world: &mut Archiving) {
    world.server.stop();
    world.server.start();
}

fn wait_for_reason(world: &Archiving, reason: &str) {
    wait::until(reason, || {
        let status = world.cluster.ctl(["status", "-o", "json"]).ok().json();
        (status["recoverable"][0]["reason"] == reason).then_some(())
    });
    let code = if reason == "end-of-archive" { 0 } else { 4 };
    let _ = world.cluster.ctl(["status", "--check"]).expect_code(code);
}

#[test]
fn what_breaks_the_archive_is_told_until_the_next_backup() {
    let mut world = Archiving::start("");
    let _ = world.cluster.backup(SOURCE).ok();
    for setting in [
        "SET wal_level = minimal",
        "SET archive_mode = off",
        "SET max_wal_senders = 0",
    ] {
        set(&world, setting);
    }
    restart(&mut world);
    let _ = world.cluster.ctl(["check", SOURCE]).expect_code(4);
    wait_for_reason(&world, "archiving-off");

    // No segment is missing here.
    set(&world, "RESET ALL");
    restart(&mut world);
    world.archive_all();
    wait_for_reason(&world, "minimal-wal");
    let _ = world.cluster.backup(SOURCE).ok();
    wait_for_reason(&world, "end-of-archive");

    set(&world, "SET archive_command = '/bin/true'");
    restart(&mut world);
    world.archive_all();
    let stalled = world.server.data().join("pg_wal/archive_status/stalled.ready");
    File::create(stalled)
        .unwrap()
        .set_modified(SystemTime::UNIX_EPOCH)
        .unwrap();
    // An agent that has just started knows this without any push.
    world.reconfigure(|text| text);
    wait_for_reason(&world, "gap");
    let status = world.cluster.ctl(["status"]).ok().text();
    assert!(status.contains("waiting on the server"), "{status}");
}

#[test]
fn a_promoted_standby_hands_in_what_its_primary_did_not_archive() {
    let mut world = Archiving::start("");
    world.server.execute("CREATE TABLE t (n int)");
    let _ = world.cluster.backup(SOURCE).ok();
    let mut standby = world.server.standby(world.base.path(), "standby");
    set(&world, "SET archive_command = '/bin/false'");
    restart(&mut world);
    standby.start();
    for _ in 0..3 {
        world.server.execute("INSERT INTO t VALUES (1)");
        world.server.execute("SELECT pg_switch_wal()");
    }
    wait::until("the standby to follow", || {
        (standby.number("SELECT count(*) FROM t") == 3).then_some(())
    });
    world.server.kill();
    let dead = std::mem::replace(&mut world.server, standby);
    let new = world.path("standby");
    world.reconfigure(|text| text.replace(dead.data().to_str().unwrap(), new.to_str().unwrap()));
    world.server.execute("SELECT pg_promote()");
    world.server.execute("INSERT INTO t VALUES (1)");
    world.archive_all();

    wait_for_reason(&world, "end-of-archive");
    let (copy, _) = world.started_copy("copy", &["restore", SOURCE]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 4);
}
