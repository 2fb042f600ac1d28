//! The server replays WAL and answers queries while the restore is still fetching.

use super::{Fixture, IS_BALANCED, Restored, is_mounted, kill, pgbench};
use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{Output, Process, Server, archiving::SOURCE, entries, exit_code::CONFLICT},
    wait,
};
use std::fs;

const RESTORE: [&str; 2] = ["restore", SOURCE];
const HISTORY_ROWS: &str = "SELECT count(*) FROM pgbench_history";

/// Archives a segment with ten transactions, and returns its name.
fn archive_segment(fixture: &Fixture) -> String {
    let server = &fixture.archiving.server;
    pgbench(server, &["--no-vacuum", "--transactions=10"]);
    let name = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    fixture.archiving.archive_all();
    name
}

/// Starts a restore, and waits until its server has replayed all WAL before the segment `withheld`.
fn restore_until(fixture: &Fixture, restored: &Restored, withheld: &str) -> Process {
    fs::write(&fixture.wal_pause, "").unwrap();
    // At this level, the server logs each segment before it opens it.
    let logging = "-c log_min_messages=debug2";
    let command = restored.restore_command(&fixture.archiving.cluster, &RESTORE, logging);
    let (restore, dir) = (Process::start("restore", command, None), restored.server.data());
    wait::until("the server to request the withheld segment", || {
        assert!(restore.exited().is_none());
        let log = fs::read_to_string(dir.join("holdfast-start.log")).ok()?;
        log.contains(withheld).then_some(())
    });
    restore
}

/// Lets the restore continue, and returns whether it has succeeded.
fn release(fixture: &Fixture, restore: &Process) -> bool {
    fs::remove_file(&fixture.wal_pause).unwrap();
    wait::until("the restore to exit", || restore.exited()).success()
}

#[test]
fn replay_prefetches_the_pages_of_wal_without_page_images() {
    let fixture = Fixture::start(false);
    let server = &fixture.archiving.server;
    server.set("full_page_writes", "off");
    wait::until("a checkpoint that records the setting", || {
        server.execute("CHECKPOINT");
        (server.query("SELECT full_page_writes FROM pg_control_checkpoint()") == "f").then_some(())
    });
    let _ = fixture.archiving.cluster.backup(SOURCE).ok();
    archive_segment(&fixture);
    for name in ["first", "second"] {
        let restored = fixture.restore(&fixture.archiving.path(name), &RESTORE);
        assert_eq!(restored.server.query("SHOW recovery_prefetch"), "try");
        assert_eq!(restored.server.number(HISTORY_ROWS), 10);
        assert_eq!(restored.server.query(IS_BALANCED), "t");
    }
}

#[test]
fn replay_begins_before_the_wal_is_fetched_and_never_ends_early() {
    let fixture = Fixture::start(false);
    let cluster = &fixture.archiving.cluster;
    let _ = cluster.backup(SOURCE).ok();
    let segments: Vec<String> = (0..4).map(|_| archive_segment(&fixture)).collect();
    let (dir, withheld) = (fixture.archiving.path("restored"), &segments[2]);
    let restored = fixture.restored(&dir);
    let assert_complete_and_remove = || {
        assert_eq!(restored.server.number(HISTORY_ROWS), 40);
        assert_eq!(restored.server.query(IS_BALANCED), "t");
        let _ = restored.instant("stop", &[]).ok();
        // The state is the one that earlier versions write and read.
        let state = fs::read_to_string(dir.join(".holdfast-instant/state.json")).unwrap();
        assert!(state.starts_with(r#"{"version":1,"#), "{state}");
        assert!(!dir.join(".holdfast-restore").exists());
        fs::remove_dir_all(&dir).unwrap();
    };

    // The server of a killed restore is not promoted, and cannot be resumed without the rest of its WAL.
    restore_until(&fixture, &restored, withheld).kill();
    wait::until("the unmount", || (!is_mounted(&dir)).then_some(()));
    assert!(dir.join("recovery.signal").exists() && !dir.join("pg_wal/00000002.history").exists());
    let resumed = restored.instant("resume", &[]);
    assert!(
        resumed.code != 0 && resumed.stderr.contains("--in-place"),
        "{}",
        resumed.stderr
    );
    let _ = Output::of(restored.restore_command(cluster, &["restore", SOURCE, "--in-place"], "")).ok();
    assert_complete_and_remove();

    // The server waits for a segment that is late, although its promotion has been requested.
    let restore = restore_until(&fixture, &restored, withheld);
    assert_eq!(restored.status()["phase"], "fetching");
    assert!(release(&fixture, &restore), "{}", restore.tail(20));
    let log = fs::read_to_string(dir.join("holdfast-start.log")).unwrap();
    assert_eq!(log.matches("starting PostgreSQL").count(), 1);
    let requested = log.find("received promote request").unwrap();
    assert!(Some(requested) < log.find(withheld.as_str()));
    assert_complete_and_remove();

    // The restore replaces a killed mount.
    let restore = restore_until(&fixture, &restored, withheld);
    kill(&restored.status()["pid"]);
    wait::until("the kill", || {
        (restored.status()["phase"] == "interrupted").then_some(())
    });
    assert!(release(&fixture, &restore), "{}", restore.tail(20));
    assert_complete_and_remove();

    // A segment that cannot be fetched leaves neither a server nor files.
    let restore = restore_until(&fixture, &restored, withheld);
    let packs = entries(&cluster.store_dir().join("packs"));
    for pack in packs.iter().flat_map(|dir| entries(dir)) {
        let zeros = vec![0_u8; fs::metadata(&pack).unwrap().len() as usize];
        fs::write(&pack, zeros).unwrap();
    }
    assert!(!release(&fixture, &restore));
    assert!(
        !is_mounted(&dir) && entries(&dir).is_empty(),
        "{}",
        restore.tail(20)
    );
}

#[test]
fn a_tablespace_in_late_wal_is_checked_before_it_is_replayed() {
    let fixture = Fixture::start(false);
    let (cluster, server) = (&fixture.archiving.cluster, &fixture.archiving.server);
    let (dir, space) = (
        fixture.archiving.path("restored"),
        fixture.archiving.path("space"),
    );
    let _ = cluster.backup(SOURCE).ok();
    archive_segment(&fixture);
    archive_segment(&fixture);
    Server::make_dir(&space);
    server.execute(&format!("CREATE TABLESPACE space LOCATION '{}'", space.display()));
    archive_segment(&fixture);

    let restored = fixture.restored(&dir);
    let restore = || Output::of(restored.restore_command(cluster, &RESTORE, ""));
    assert_reports(restore(), CONFLICT, "creates tablespace");
    assert!(!is_mounted(&dir) && entries(&dir).is_empty());

    server.execute("DROP TABLESPACE space");
    let _ = restore().ok();
    assert_eq!(restored.server.number(HISTORY_ROWS), 30);
    restored
        .server
        .execute("CREATE TABLE spaced TABLESPACE space AS SELECT 1 i");
}

#[test]
fn queries_keep_what_they_fetch_and_the_fetch_finishes_under_load() {
    let fixture = Fixture::start(false);
    let _ = fixture.archiving.cluster.backup(SOURCE).ok();
    let restored = fixture.restore(
        &fixture.archiving.path("restored"),
        &["restore", SOURCE, "--immediate"],
    );
    let missing = || restored.status()["missing_bytes"].as_u64().unwrap();

    // These three pages are in different chunks, and reading them changes none.
    let before = missing();
    let pages =
        "SELECT count(*) FROM pgbench_accounts WHERE ctid = ANY ('{\"(200,1)\",\"(600,1)\",\"(1000,1)\"}')";
    assert_eq!(restored.server.number(pages), 3);
    wait::until("the chunks to be stored", || {
        (before - missing() >= 1 << 20).then_some(())
    });

    let mut command = restored.server.client("pgbench");
    command.args(["--no-vacuum", "--client=2", "--rate=100", "--time=3600"]);
    let workload = Process::start("pgbench", command, None);
    wait::until("commits", || {
        (restored.server.number(HISTORY_ROWS) > 0).then_some(())
    });
    fixture.set_paused(false);
    // The load makes the fetch several times slower.
    let fetched = wait::poll(wait::TIMEOUT * 4, || {
        (restored.status()["phase"] == "fetched").then_some(())
    });
    assert!(
        fetched.is_some() && workload.exited().is_none(),
        "{}",
        restored.status()
    );
    drop(workload);
    let _ = restored.instant("finish", &[]).ok();
    restored.assert_ordinary();
}
