//! Tests that an in-place restore over a crashed PostgreSQL cluster preserves commits that were never archived.
//!
//! In a restore's report, `taken_over` lists the unarchived WAL that is replayed, and `left_aside` the unarchived WAL
//! that is not. Expected exit codes: 1 is a failure, 10 is not found, and 11 is a conflict.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Output, Process, Server,
        archiving::SOURCE,
        exit_code::{CONFLICT, FAILURE, NOT_FOUND},
    },
    wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{fs, path::PathBuf};

/// Field 0 is the archiving server. Field 1 is the LSN at which its table had 15 rows.
struct Fixture(Archiving, String);

impl Fixture {
    /// Starts a server whose table has 10 rows in the backup and 10 more in the archive, and then makes archiving fail.
    fn start() -> Self {
        let mut fixture = Self(Archiving::start(NO_FSYNC), String::new());
        fixture.0.server.execute("CREATE TABLE rows (i int)");
        fixture.insert_rows(1, 10);
        let _ = fixture.0.cluster.backup(SOURCE).ok();
        fixture.insert_rows(11, 15);
        fixture.1 = fixture.0.server.query("SELECT pg_current_wal_insert_lsn()");
        fixture.insert_rows(16, 20);
        fixture.0.archive_all();
        fixture
            .0
            .server
            .execute("ALTER SYSTEM SET archive_command = '/bin/false'");
        fixture.0.server.execute("SELECT pg_reload_conf()");
        fixture
    }

    fn insert_rows(&self, first: i64, last: i64) {
        let insert = format!("INSERT INTO rows SELECT generate_series({first}, {last})");
        self.0.server.execute(&insert);
    }

    /// Switches the WAL segment, which stays unarchived, and returns its name.
    fn switch_segment(&self) -> String {
        let server = &self.0.server;
        let name = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        server.execute("SELECT pg_switch_wal()");
        wait::until("the segment to be ready", || {
            let ready = format!("archive_status/{name}.ready");
            self.wal_dir().join(ready).exists().then_some(())
        });
        name
    }

    fn wal_dir(&self) -> PathBuf {
        self.0.server.data().join("pg_wal")
    }

    /// Restores in place to the latest state.
    fn restore(&self, extra_args: &[&str]) -> Output {
        self.restore_to(&[&["--latest"], extra_args].concat())
    }

    fn restore_to(&self, target: &[&str]) -> Output {
        let to = self.0.server.data().to_str().unwrap();
        let fixed = ["restore", SOURCE, "--to", to, "--in-place", "--yes", "-o", "json"];
        self.0.cluster.ctl(fixed.iter().chain(target))
    }

    /// Starts the server on the restored directory, and checks that the table has `count` rows with the highest value
    /// `last`.
    fn start_and_check(&mut self, count: i64, last: i64) {
        self.0.server.start();
        assert_recovered(&self.0.server, count, last);
    }

    /// Starts the restored server with archiving enabled again, and waits until its new timeline is archived.
    fn start_with_archiving(&mut self, count: i64) {
        let auto_conf = self.0.server.data().join("postgresql.auto.conf");
        let text = fs::read_to_string(&auto_conf).unwrap();
        // Comment out the setting by which the restore disabled archiving.
        fs::write(&auto_conf, text.replace("\narchive_mode", "\n#archive_mode")).unwrap();
        self.start_and_check(count, count);
        wait::until("the end of the old timeline to be archived", || {
            let archived = self.0.archived_names();
            let is_archived = |suffix: &str| archived.iter().any(|name| name.ends_with(suffix));
            (is_archived("00000002.history") && is_archived(".partial")).then_some(())
        });
    }

    /// Restores `timeline` into another directory and checks the rows there.
    fn assert_restores_elsewhere(&self, timeline: &str, rows: i64) {
        let to = self.0.path("elsewhere");
        let target = ["--latest", "--timeline", timeline];
        let fixed = ["restore", SOURCE, "--to", to.to_str().unwrap()];
        let _ = self.0.cluster.ctl(fixed.iter().chain(&target)).ok();
        let mut server = Server::at(&to, &self.0.path("elsewhere.socket"));
        server.start();
        assert_recovered(&server, rows, rows);
        server.stop();
        fs::remove_dir_all(&to).unwrap();
    }

    /// Checks that the server that the restore started with `--start` has the rows 1 to `last`, and stops it.
    fn assert_rows(self, last: i64) {
        let server = Server::at(self.0.server.data(), &self.0.path("again.socket"));
        let mut server = server.adopt();
        assert_eq!(server.number("SELECT count(*) FROM rows"), last);
        assert_eq!(server.number("SELECT coalesce(max(i), 0) FROM rows"), last);
        server.stop();
    }

    fn server_options(&self) -> String {
        Server::at(self.0.server.data(), &self.0.path("again.socket")).options()
    }
}

fn assert_recovered(server: &Server, count: i64, last: i64) {
    wait::until("the server to be promoted", || {
        (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    let found =
        ["count(*)", "max(i)"].map(|aggregate| server.number(&format!("SELECT {aggregate} FROM rows")));
    assert_eq!(found, [count, last]);
}

/// The strings in the array `key` of a report's `recovery` section.
fn wal_names(recovery: &serde_json::Value, key: &str) -> Vec<String> {
    let names = recovery[key].as_array().unwrap().iter();
    names.map(|name| name.as_str().unwrap().to_owned()).collect()
}

#[test]
fn unarchived_wal_of_the_crashed_server_is_replayed() {
    let mut fixture = Fixture::start();
    fixture.insert_rows(21, 30);
    let ready = fixture.switch_segment();
    fixture.insert_rows(31, 40);
    let last_segment = fixture
        .0
        .server
        .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    fixture.0.server.kill();
    let (ready_bytes, last_segment_bytes) = (
        fs::read(fixture.wal_dir().join(&ready)).unwrap(),
        fs::read(fixture.wal_dir().join(&last_segment)).unwrap(),
    );

    let options = fixture.server_options();
    let output = fixture.restore(&["--start", "--server-options", &options]).ok();
    let recovery = output.json()["postgres"]["recovery"].clone();
    assert_eq!(
        wal_names(&recovery, "taken_over"),
        [format!("{ready} to {last_segment}")]
    );
    assert!(wal_names(&recovery, "left_aside").is_empty(), "{recovery}");
    assert!(
        output.stderr.contains("using unarchived WAL"),
        "{}",
        output.stderr
    );
    // The old WAL was moved aside unchanged.
    let aside = output.json()["postgres"]["wal_aside"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(fs::read(PathBuf::from(&aside).join(&ready)).unwrap() == ready_bytes);
    assert!(fs::read(PathBuf::from(&aside).join(&last_segment)).unwrap() == last_segment_bytes);
    fixture.assert_rows(40);
}

#[test]
fn wal_after_a_gap_is_not_discarded_silently() {
    let mut fixture = Fixture::start();
    fixture.insert_rows(21, 30);
    let lost = fixture.switch_segment();
    fixture.insert_rows(31, 40);
    let after_gap = fixture.switch_segment();
    fixture.0.server.kill();
    fs::remove_file(fixture.wal_dir().join(&lost)).unwrap();
    let before = fs::read(fixture.0.server.data().join("global/pg_control")).unwrap();

    let refused = fixture.restore(&[]).expect_code(CONFLICT);
    assert!(refused.stderr.contains(&after_gap), "{}", refused.stderr);
    assert!(refused.stderr.contains("--accept-loss"), "{}", refused.stderr);
    let after = fs::read(fixture.0.server.data().join("global/pg_control")).unwrap();
    assert!(
        before == after && fixture.wal_dir().join(&after_gap).exists(),
        "the refused restore modified the directory"
    );

    let options = fixture.server_options();
    let output = fixture
        .restore(&["--accept-loss", "--start", "--server-options", &options])
        .ok();
    let recovery = output.json()["postgres"]["recovery"].clone();
    assert!(wal_names(&recovery, "taken_over").is_empty(), "{recovery}");
    assert!(
        wal_names(&recovery, "left_aside")[0].starts_with(&after_gap),
        "{recovery}"
    );
    fixture.assert_rows(20);
}

#[test]
fn wal_pushed_after_the_crash_is_read_from_the_archive() {
    let mut fixture = Fixture::start();
    fixture.insert_rows(21, 30);
    let ready = fixture.switch_segment();
    fixture.insert_rows(31, 40);
    let server = &fixture.0.server;
    let last_segment = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    fixture.0.server.kill();
    let _ = fixture.0.agent(&["wal", "push", &format!("pg_wal/{ready}")]).ok();

    let options = fixture.server_options();
    let output = fixture.restore(&["--start", "--server-options", &options]).ok();
    let recovery = output.json()["postgres"]["recovery"].clone();
    assert_eq!(wal_names(&recovery, "taken_over"), [last_segment]);
    fixture.assert_rows(40);
}

#[test]
fn timeline_without_archived_segments_is_followed_to_its_end() {
    let mut fixture = Fixture::start();
    fixture.insert_rows(21, 30);
    fixture.0.server.kill();
    let _ = fixture.restore(&[]).ok();
    fixture.start_with_archiving(30);
    fixture.insert_rows(31, 40);
    fixture.0.server.kill();
    // A restore from the archive alone reaches the very end of the old timeline.
    fixture.assert_restores_elsewhere("latest", 30);
    fixture.assert_restores_elsewhere("current", 30);
    // An in-place restore also recovers the crashed server's later writes.
    let _ = fixture.restore(&[]).ok();
    fixture.start_and_check(40, 40);
    fixture.0.server.stop();
}

#[test]
fn new_timeline_excludes_commits_after_its_fork() {
    let mut fixture = Fixture::start();
    fixture.0.server.kill();
    let _ = fixture.restore_to(&["--lsn", &fixture.1]).ok();
    fixture.start_with_archiving(15);
    fixture.0.server.kill();
    fixture.assert_restores_elsewhere("latest", 15);
    fixture.assert_restores_elsewhere("current", 20);
}

fn kill_pid(pid: &str) {
    let pid = Pid::from_raw(pid.parse().unwrap()).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
}

#[test]
fn sessions_that_outlive_the_postmaster_block_a_restore() {
    let mut fixture = Fixture::start();
    let mut busy = fixture.0.server.client("psql");
    busy.args([
        "-c",
        "DO $$ BEGIN WHILE clock_timestamp() < now() + interval '1 min' LOOP END LOOP; END $$",
    ]);
    let busy = Process::start("psql", busy, None);
    let session = wait::until("the session to run", || {
        let pid = "SELECT coalesce(max(pid), 0) FROM pg_stat_activity WHERE query LIKE 'DO %'";
        Some(fixture.0.server.number(pid)).filter(|pid| *pid > 0)
    });
    // Kill only the postmaster. The server's output stays open until its last session exits.
    let file = fs::read_to_string(fixture.0.server.data().join("postmaster.pid")).unwrap();
    kill_pid(file.lines().next().unwrap());
    let refused = fixture.restore(&[]);
    kill_pid(&session.to_string());
    fixture.0.server.kill();
    busy.kill();
    let refused = refused.expect_code(CONFLICT);
    assert!(
        refused.stderr.contains("sessions are still running"),
        "{}",
        refused.stderr
    );
    let _ = fixture.restore(&[]).ok();
    fixture.start_and_check(20, 20);
    fixture.0.server.stop();
}

#[test]
fn unarchived_timeline_and_older_unarchived_wal_are_kept() {
    let mut fixture = Fixture::start();
    fixture.insert_rows(21, 30);
    fixture.0.server.kill();
    let _ = fixture.restore_to(&["--lsn", &fixture.1]).ok();
    // The restored server continues on timeline 2 without archiving.
    fixture.start_and_check(15, 15);
    fixture.insert_rows(101, 105);
    fixture.0.server.kill();

    let refused = fixture.restore(&[]).expect_code(CONFLICT);
    for expected in ["timeline 2", "0000000200000000", "--timeline", "--accept-loss"] {
        assert!(
            refused.stderr.contains(expected),
            "{expected}: {}",
            refused.stderr
        );
    }
    let _ = fixture.restore(&["--timeline", "2"]).ok();
    fixture.start_and_check(20, 105);
    fixture.0.server.kill();
    // The first server's unarchived WAL was moved aside by the first restore and is still available.
    let _ = fixture.restore(&["--accept-loss"]).ok();
    fixture.start_and_check(30, 30);
    fixture.0.server.stop();
}

#[test]
fn target_time_in_unarchived_wal_is_reached() {
    let mut fixture = Fixture::start();
    fixture.insert_rows(21, 30);
    let time = "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
    let time = fixture.0.server.query(time);
    fixture.insert_rows(31, 40);
    fixture.0.server.kill();
    let _ = fixture
        .restore_to(&["--at", "2999-01-01T00:00:00Z"])
        .expect_code(NOT_FOUND);
    let _ = fixture.restore_to(&["--at", &time]).ok();
    fixture.start_and_check(30, 30);
    fixture.0.server.stop();
}

#[test]
fn timeline_is_restorable_when_archiving_is_enabled_late() {
    let mut fixture = Fixture::start();
    fixture.0.server.kill();
    let _ = fixture.restore_to(&["--lsn", &fixture.1]).ok();
    // The new timeline begins while archiving is off, so the server never pushes its history file.
    fixture.start_and_check(15, 15);
    fixture.insert_rows(16, 40);
    for statement in [
        "ALTER SYSTEM SET archive_mode = on",
        "ALTER SYSTEM RESET archive_command",
    ] {
        fixture.0.server.execute(statement);
    }
    fixture.0.server.stop();
    fixture.0.server.start();
    fixture.0.archive_all();
    assert!(
        fixture
            .0
            .archived_names()
            .iter()
            .any(|name| name == "00000002.history")
    );
    fixture.0.server.kill();
    fixture.assert_restores_elsewhere("latest", 40);
}

#[test]
fn replay_that_ends_at_a_damaged_record_fails() {
    let mut fixture = Fixture::start();
    fixture.insert_rows(21, 30);
    let damaged = fixture.wal_dir().join(fixture.switch_segment());
    fixture.insert_rows(31, 40);
    fixture.0.server.kill();
    let mut bytes = fs::read(&damaged).unwrap();
    // Corrupt the checksum of the segment's first record.
    bytes[60] ^= 0xff;
    fs::write(&damaged, bytes).unwrap();
    let stderr = fixture.restore(&[]).expect_code(FAILURE).stderr;
    assert!(stderr.contains("replay would end after"), "{stderr}");
    assert!(damaged.exists() && fixture.0.server.data().join("global/pg_control").exists());

    // A restore from the archive into a new directory fails in the same way.
    let _ = fixture.0.agent(&["wal", "push", damaged.to_str().unwrap()]).ok();
    let to = fixture.0.path("copy");
    let refused = fixture
        .0
        .cluster
        .ctl(["restore", SOURCE, "--to", to.to_str().unwrap()]);
    let stderr = refused.expect_code(FAILURE).stderr;
    let (_, rest) = stderr.split_once("after the record at ").expect(&stderr);
    let last_good_lsn = rest.split(',').next().unwrap();
    assert_recovered(
        &fixture
            .0
            .restore_and_start("copy", &["restore", SOURCE, "--lsn", last_good_lsn])
            .0,
        20,
        20,
    );

    let options = fixture.server_options();
    let output = fixture.restore(&["--accept-loss", "--start", "--server-options", &options]);
    fixture.assert_rows(20);
    let stderr = output.expect_code(FAILURE).stderr;
    assert!(stderr.contains("missing committed transactions"), "{stderr}");
}

#[test]
fn a_second_recovery_does_not_reuse_the_timeline_of_the_first() {
    let mut fixture = Fixture::start();
    for timeline in ["00000002", "00000003"] {
        fixture.0.server.kill();
        let _ = fixture.restore_to(&["--lsn", &fixture.1]).ok();
        fixture.start_and_check(15, 15);
        let segment = fixture
            .0
            .server
            .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        assert!(segment.starts_with(timeline), "{segment}");
    }
    fixture.0.server.stop();
}
