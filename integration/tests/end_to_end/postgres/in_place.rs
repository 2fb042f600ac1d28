//! A restore over a dead cluster keeps what that cluster alone has: transactions that were committed and archived nowhere.

use holdfast_integration::{
    harness::{Archiving, Output, Process, Server, archiving::SOURCE},
    wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{fs, path::PathBuf};

/// With the position at which there were 15 rows.
struct World(Archiving, String);

impl World {
    /// A server whose table has 10 rows in the backup and 10 more in the archive; archiving then stops.
    fn start() -> Self {
        let mut this = Self(Archiving::start(""), String::new());
        this.0.server.execute("CREATE TABLE rows (i int)");
        this.rows(1, 10);
        let _ = this.0.cluster.backup(SOURCE).ok();
        this.rows(11, 15);
        this.1 = this.0.server.query("SELECT pg_current_wal_insert_lsn()");
        this.rows(16, 20);
        this.0.archive_all();
        this.0
            .server
            .execute("ALTER SYSTEM SET archive_command = '/bin/false'");
        this.0.server.execute("SELECT pg_reload_conf()");
        this
    }

    fn rows(&self, first: i64, last: i64) {
        let insert = format!("INSERT INTO rows SELECT generate_series({first}, {last})");
        self.0.server.execute(&insert);
    }

    /// Ends a segment that nobody archives; its name.
    fn segment(&self) -> String {
        let server = &self.0.server;
        let name = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        server.execute("SELECT pg_switch_wal()");
        wait::until("the segment to be ready", || {
            let ready = format!("archive_status/{name}.ready");
            self.wal().join(ready).exists().then_some(())
        });
        name
    }

    fn wal(&self) -> PathBuf {
        self.0.server.data().join("pg_wal")
    }

    /// To the latest state.
    fn restore(&self, more: &[&str]) -> Output {
        self.restore_to(&[&["--latest"], more].concat())
    }

    fn restore_to(&self, target: &[&str]) -> Output {
        let to = self.0.server.data().to_str().unwrap();
        let fixed = ["restore", SOURCE, "--to", to, "--in-place", "-o", "json"];
        self.0.cluster.ctl(fixed.iter().chain(target))
    }

    /// Starts the server on what was restored, and looks at its rows: how many, and the last.
    fn start_again(&mut self, count: i64, last: i64) {
        self.0.server.start();
        assert_recovered(&self.0.server, count, last);
    }

    /// Lets what was restored archive as its origin did, and waits until its new timeline is known.
    fn archive_again(&mut self, count: i64) {
        let auto = self.0.server.data().join("postgresql.auto.conf");
        let text = fs::read_to_string(&auto).unwrap();
        fs::write(&auto, text.replace("archive_mode", "#archive_mode")).unwrap();
        self.start_again(count, count);
        wait::until("the end of the old timeline to be archived", || {
            let kept = self.0.kept();
            let is_there = |end: &str| kept.iter().any(|name| name.ends_with(end));
            (is_there("00000002.history") && is_there(".partial")).then_some(())
        });
    }

    /// Restores to another place, and looks at what is there.
    fn assert_elsewhere(&self, timeline: &str, rows: i64) {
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

    /// The rows of the server that was started on it.
    fn assert_rows(self, last: i64) {
        let server = Server::at(self.0.server.data(), &self.0.path("again.socket"));
        let mut server = server.adopt();
        assert_eq!(server.number("SELECT count(*) FROM rows"), last);
        assert_eq!(server.number("SELECT coalesce(max(i), 0) FROM rows"), last);
        server.stop();
    }

    fn options(&self) -> String {
        Server::at(self.0.server.data(), &self.0.path("again.socket")).options()
    }
}

fn assert_recovered(server: &Server, count: i64, last: i64) {
    wait::until("the server to be promoted", || {
        (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    let found = ["count(*)", "max(i)"].map(|what| server.number(&format!("SELECT {what} FROM rows")));
    assert_eq!(found, [count, last]);
}

fn names(recovery: &serde_json::Value, key: &str) -> Vec<String> {
    let names = recovery[key].as_array().unwrap().iter();
    names.map(|name| name.as_str().unwrap().to_owned()).collect()
}

#[test]
fn what_only_the_dead_server_had_is_recovered() {
    let mut world = World::start();
    world.rows(21, 30);
    let ready = world.segment();
    world.rows(31, 40);
    let tail = world
        .0
        .server
        .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    world.0.server.kill();
    let (of_ready, of_tail) = (
        fs::read(world.wal().join(&ready)).unwrap(),
        fs::read(world.wal().join(&tail)).unwrap(),
    );

    let options = world.options();
    let done = world.restore(&["--start", "--server-options", &options]).ok();
    let recovery = done.json()["postgres"]["recovery"].clone();
    assert_eq!(names(&recovery, "taken_over"), [format!("{ready} to {tail}")]);
    assert!(names(&recovery, "left_aside").is_empty(), "{recovery}");
    assert!(done.stderr.contains("using unarchived WAL"), "{}", done.stderr);
    // The old WAL lies aside as it was.
    let aside = done.json()["postgres"]["wal_aside"].as_str().unwrap().to_owned();
    assert!(fs::read(PathBuf::from(&aside).join(&ready)).unwrap() == of_ready);
    assert!(fs::read(PathBuf::from(&aside).join(&tail)).unwrap() == of_tail);
    world.assert_rows(40);
}

#[test]
fn wal_behind_a_gap_is_not_given_up_in_silence() {
    let mut world = World::start();
    world.rows(21, 30);
    let lost = world.segment();
    world.rows(31, 40);
    let behind = world.segment();
    world.0.server.kill();
    fs::remove_file(world.wal().join(&lost)).unwrap();
    let before = fs::read(world.0.server.data().join("global/pg_control")).unwrap();

    let refused = world.restore(&[]).expect_code(11);
    assert!(refused.stderr.contains(&behind), "{}", refused.stderr);
    assert!(refused.stderr.contains("--accept-loss"), "{}", refused.stderr);
    let after = fs::read(world.0.server.data().join("global/pg_control")).unwrap();
    assert!(
        before == after && world.wal().join(&behind).exists(),
        "nothing was touched"
    );

    let options = world.options();
    let done = world
        .restore(&["--accept-loss", "--start", "--server-options", &options])
        .ok();
    let recovery = done.json()["postgres"]["recovery"].clone();
    assert!(names(&recovery, "taken_over").is_empty(), "{recovery}");
    assert!(
        names(&recovery, "left_aside")[0].starts_with(&behind),
        "{recovery}"
    );
    world.assert_rows(20);
}

#[test]
fn what_is_pushed_from_the_dead_server_first_comes_from_the_archive() {
    let mut world = World::start();
    world.rows(21, 30);
    let ready = world.segment();
    world.rows(31, 40);
    let server = &world.0.server;
    let tail = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    world.0.server.kill();
    let _ = world.0.agent(&["wal", "push", &format!("pg_wal/{ready}")]).ok();

    let options = world.options();
    let done = world.restore(&["--start", "--server-options", &options]).ok();
    let recovery = done.json()["postgres"]["recovery"].clone();
    assert_eq!(names(&recovery, "taken_over"), [tail]);
    world.assert_rows(40);
}

#[test]
fn a_promotion_that_archived_no_segment_is_followed_as_far_as_it_goes() {
    let mut world = World::start();
    world.rows(21, 30);
    world.0.server.kill();
    let _ = world.restore(&[]).ok();
    world.archive_again(30);
    world.rows(31, 40);
    world.0.server.kill();
    // All that is archived: the old timeline up to its very end.
    world.assert_elsewhere("latest", 30);
    world.assert_elsewhere("current", 30);
    // Over the dead server also what it wrote since.
    let _ = world.restore(&[]).ok();
    world.start_again(40, 40);
    world.0.server.stop();
}

#[test]
fn what_a_promotion_left_behind_does_not_come_back_with_it() {
    let mut world = World::start();
    world.0.server.kill();
    let _ = world.restore_to(&["--lsn", &world.1]).ok();
    world.archive_again(15);
    world.0.server.kill();
    world.assert_elsewhere("latest", 15);
    world.assert_elsewhere("current", 20);
}

fn kill(pid: &str) {
    let pid = Pid::from_raw(pid.parse().unwrap()).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
}

#[test]
fn sessions_that_outlived_their_server_keep_restores_away() {
    let mut world = World::start();
    let mut busy = world.0.server.client("psql");
    busy.args([
        "-c",
        "DO $$ BEGIN WHILE clock_timestamp() < now() + interval '1 min' LOOP END LOOP; END $$",
    ]);
    let busy = Process::start("psql", busy, None);
    let session = wait::until("the session to compute", || {
        let pid = "SELECT coalesce(max(pid), 0) FROM pg_stat_activity WHERE query LIKE 'DO %'";
        Some(world.0.server.number(pid)).filter(|pid| *pid > 0)
    });
    // The server alone, whose output ends with its last session.
    let file = fs::read_to_string(world.0.server.data().join("postmaster.pid")).unwrap();
    kill(file.lines().next().unwrap());
    let refused = world.restore(&[]);
    kill(&session.to_string());
    world.0.server.kill();
    busy.kill();
    let refused = refused.expect_code(11);
    assert!(
        refused.stderr.contains("sessions are still running"),
        "{}",
        refused.stderr
    );
    let _ = world.restore(&[]).ok();
    world.start_again(20, 20);
    world.0.server.stop();
}

#[test]
fn neither_a_timeline_that_nobody_archived_nor_an_older_tail_is_lost() {
    let mut world = World::start();
    world.rows(21, 30);
    world.0.server.kill();
    let _ = world.restore_to(&["--lsn", &world.1]).ok();
    // It does not archive, and goes on along timeline 2.
    world.start_again(15, 15);
    world.rows(101, 105);
    world.0.server.kill();

    let refused = world.restore(&[]).expect_code(11);
    for named in ["timeline 2", "0000000200000000", "--timeline", "--accept-loss"] {
        assert!(refused.stderr.contains(named), "{named}: {}", refused.stderr);
    }
    let _ = world.restore(&["--timeline", "2"]).ok();
    world.start_again(20, 105);
    world.0.server.kill();
    // What the first server had lies aside since the first restore.
    let _ = world.restore(&["--accept-loss"]).ok();
    world.start_again(30, 30);
    world.0.server.stop();
}

#[test]
fn a_time_that_only_the_dead_server_reached_is_recovered() {
    let mut world = World::start();
    world.rows(21, 30);
    let time = "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
    let time = world.0.server.query(time);
    world.rows(31, 40);
    world.0.server.kill();
    let _ = world
        .restore_to(&["--at", "2999-01-01T00:00:00Z"])
        .expect_code(10);
    let _ = world.restore_to(&["--at", &time]).ok();
    world.start_again(30, 30);
    world.0.server.stop();
}

#[test]
fn what_a_restored_server_archives_later_is_recovered_with_it() {
    let mut world = World::start();
    world.0.server.kill();
    let _ = world.restore_to(&["--lsn", &world.1]).ok();
    // Its timeline begins while it does not archive, so that it hands its history in to nobody.
    world.start_again(15, 15);
    world.rows(16, 40);
    for statement in [
        "ALTER SYSTEM SET archive_mode = on",
        "ALTER SYSTEM RESET archive_command",
    ] {
        world.0.server.execute(statement);
    }
    world.0.server.stop();
    world.0.server.start();
    world.0.archive_all();
    assert!(world.0.kept().iter().any(|name| name == "00000002.history"));
    world.0.server.kill();
    world.assert_elsewhere("latest", 40);
}

#[test]
fn replay_that_ends_at_a_damaged_record_is_no_success() {
    let mut world = World::start();
    world.rows(21, 30);
    let damaged = world.wal().join(world.segment());
    world.rows(31, 40);
    world.0.server.kill();
    let mut bytes = fs::read(&damaged).unwrap();
    // The checksum of its first record.
    bytes[60] ^= 0xff;
    fs::write(&damaged, bytes).unwrap();
    let said = world.restore(&[]).expect_code(1).stderr;
    assert!(said.contains("replay would end after"), "{said}");
    assert!(damaged.exists() && world.0.server.data().join("global/pg_control").exists());

    // The same from the archive, into a new directory.
    let _ = world.0.agent(&["wal", "push", damaged.to_str().unwrap()]).ok();
    let to = world.0.path("copy");
    let refused = world
        .0
        .cluster
        .ctl(["restore", SOURCE, "--to", to.to_str().unwrap()]);
    let said = refused.expect_code(1).stderr;
    let (_, rest) = said.split_once("after the record at ").expect(&said);
    let last = rest.split(',').next().unwrap();
    assert_recovered(
        &world
            .0
            .started_copy("copy", &["restore", SOURCE, "--lsn", last])
            .0,
        20,
        20,
    );

    let options = world.options();
    let done = world.restore(&["--accept-loss", "--start", "--server-options", &options]);
    world.assert_rows(20);
    let said = done.expect_code(1).stderr;
    assert!(said.contains("missing committed transactions"), "{said}");
}

#[test]
fn a_second_recovery_does_not_reuse_the_timeline_of_the_first() {
    let mut world = World::start();
    for timeline in ["00000002", "00000003"] {
        world.0.server.kill();
        let _ = world.restore_to(&["--lsn", &world.1]).ok();
        world.start_again(15, 15);
        let segment = world
            .0
            .server
            .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        assert!(segment.starts_with(timeline), "{segment}");
    }
    world.0.server.stop();
}
