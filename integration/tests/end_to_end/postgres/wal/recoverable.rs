//! Tests that `status` reports when the newest state of a PostgreSQL source cannot be restored, and that a promoted
//! standby archives the missing WAL.

use holdfast_integration::{
    harness::{Archiving, archiving::SOURCE, exit_code::FINDINGS},
    wait,
};
use std::{fs::File, time::SystemTime};

fn alter_system(fixture: &Archiving, setting: &str) {
    fixture.server.execute(&format!("ALTER SYSTEM {setting}"));
}

fn restart(fixture: &mut Archiving) {
    fixture.server.stop();
    fixture.server.start();
}

/// Waits until `status` gives `reason` for where the recoverable range ends. Any reason other than `end-of-archive` is
/// a problem (exit code 4).
fn wait_for_reason(fixture: &Archiving, reason: &str) {
    wait::until(reason, || {
        let status = fixture.cluster.ctl(["status", "-o", "json"]).ok().json();
        (status["recoverable"][0]["reason"] == reason).then_some(())
    });
    let code = if reason == "end-of-archive" { 0 } else { FINDINGS };
    // The agent reports its own alerts separately.
    wait::until(&format!("status to exit with {code}"), || {
        (fixture.cluster.ctl(["status", "--check"]).code == code).then_some(())
    });
}

#[test]
fn broken_archive_is_reported_until_the_next_backup() {
    let mut fixture = Archiving::start("");
    let _ = fixture.cluster.backup(SOURCE).ok();
    for setting in [
        "SET wal_level = minimal",
        "SET archive_mode = off",
        "SET max_wal_senders = 0",
    ] {
        alter_system(&fixture, setting);
    }
    restart(&mut fixture);
    let _ = fixture.cluster.ctl(["check", SOURCE]).expect_code(FINDINGS);
    wait_for_reason(&fixture, "archiving-off");

    // Archiving resumes and no segment is missing, but replay cannot pass the WAL written with `wal_level = minimal`.
    alter_system(&fixture, "RESET ALL");
    restart(&mut fixture);
    fixture.archive_all();
    wait_for_reason(&fixture, "minimal-wal");
    let _ = fixture.cluster.backup(SOURCE).ok();
    wait_for_reason(&fixture, "end-of-archive");

    // This command discards segments, which leaves a gap. The old `.ready` file simulates stalled archiving.
    alter_system(&fixture, "SET archive_command = '/bin/true'");
    restart(&mut fixture);
    fixture.archive_all();
    let stalled = fixture.server.data().join("pg_wal/archive_status/stalled.ready");
    File::create(stalled)
        .unwrap()
        .set_modified(SystemTime::UNIX_EPOCH)
        .unwrap();
    // A restarted agent detects the gap without any push.
    fixture.reconfigure(|text| text);
    wait_for_reason(&fixture, "gap");
    wait::until("the stalled archiving to be reported", || {
        let status = fixture.cluster.ctl(["status"]).ok().text();
        status.contains("waiting on the server").then_some(())
    });
}

#[test]
fn promoted_standby_pushes_wal_that_its_primary_did_not_archive() {
    let mut fixture = Archiving::start("");
    fixture.server.execute("CREATE TABLE t (n int)");
    let _ = fixture.cluster.backup(SOURCE).ok();
    let mut standby = fixture.server.standby(fixture.base.path(), "standby");
    alter_system(&fixture, "SET archive_command = '/bin/false'");
    restart(&mut fixture);
    standby.start();
    for _ in 0..3 {
        fixture.server.execute("INSERT INTO t VALUES (1)");
        fixture.server.execute("SELECT pg_switch_wal()");
    }
    wait::until("the standby to follow", || {
        (standby.number("SELECT count(*) FROM t") == 3).then_some(())
    });
    fixture.server.kill();
    let old_primary = std::mem::replace(&mut fixture.server, standby);
    let new_data_dir = fixture.path("standby");
    fixture.reconfigure(|text| {
        text.replace(
            old_primary.data().to_str().unwrap(),
            new_data_dir.to_str().unwrap(),
        )
    });
    fixture.server.execute("SELECT pg_promote()");
    fixture.server.execute("INSERT INTO t VALUES (1)");
    fixture.archive_all();

    wait_for_reason(&fixture, "end-of-archive");
    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 4);
}
