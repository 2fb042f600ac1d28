//! Tests the agent's WAL spool: its size is bounded, WAL is never lost silently, and the archive is not reported as
//! complete while the spool may hold WAL. One test mounts a small tmpfs and needs root.
//!
//! `holdfastctl` exits with 10 for not found and with 11 for a conflict. `wal fetch` exits with 1 if the file is
//! absent, and with 126 if it cannot tell.

use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        exit_code::{CONFLICT, FAILURE, NOT_FOUND, WAL_FATAL},
        transfers,
    },
    seed, wait,
};
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

/// An archiving server whose WAL is spooled, with helpers for these tests.
struct Fixture(Archiving);

impl std::ops::Deref for Fixture {
    type Target = Archiving;
    fn deref(&self) -> &Archiving {
        &self.0
    }
}

impl std::ops::DerefMut for Fixture {
    fn deref_mut(&mut self) -> &mut Archiving {
        &mut self.0
    }
}

impl Fixture {
    fn start(size: &str) -> Self {
        let fixture = Archiving::start_spooling(size);
        fixture.server.execute("CREATE TABLE rows (i int, text text)");
        Self(fixture)
    }

    /// Inserts rows, switches the WAL segment and returns the name of the finished one.
    fn write_segment(&self) -> String {
        self.server.execute(
            "INSERT INTO rows SELECT i, md5(i::text || random()::text) FROM generate_series(1, 2000) i",
        );
        let name = self
            .server
            .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        self.server.execute("SELECT pg_switch_wal()");
        name
    }

    /// Writes a segment with enough random data that it stays large when compressed.
    fn write_large_segment(&self) -> String {
        self.server
            .execute("INSERT INTO rows SELECT i, md5(random()::text) FROM generate_series(1, 120000) i");
        self.write_segment()
    }

    /// Writes a segment and waits until it is acknowledged to the server as archived. Returns its name.
    fn archive_segment(&self) -> String {
        let name = self.write_segment();
        self.wait_archived(&name);
        name
    }

    fn push(&self, name: &str) -> Output {
        self.agent(&["wal", "push", &format!("pg_wal/{name}")])
    }

    fn pg_wal_path(&self, name: &str) -> PathBuf {
        self.server.data().join("pg_wal").join(name)
    }

    fn fetch(&self, name: &str, extra_args: &[&str]) -> (Output, PathBuf) {
        let dir = self.path("fetched");
        Server::make_dir(&dir);
        let to = dir.join(name);
        let _ = fs::remove_file(&to);
        let mut args = vec!["wal", "fetch", "--fetch-timeout", "1"];
        args.extend(extra_args);
        args.extend([name, to.to_str().unwrap()]);
        (self.agent(&args), to)
    }

    fn assert_fetched(&self, name: &str, expected: &[u8]) {
        let (output, to) = self.fetch(name, &[]);
        let _ = output.ok();
        assert!(
            fs::read(to).unwrap() == expected,
            "{name} was fetched with different content"
        );
    }

    fn start_controller_again(&mut self) {
        self.cluster.start_controller(None);
        self.cluster.wait_ready();
    }

    fn start_agent_again(&mut self) {
        self.cluster.start_agent(AGENT, None);
        self.cluster.wait_connected(AGENT);
    }

    fn restore(&self, to: &str, extra_args: &[&str]) -> Output {
        let to = self.path(to);
        let fixed = ["restore", SOURCE, "--to", to.to_str().unwrap()];
        self.cluster.ctl(fixed.iter().chain(extra_args))
    }

    /// The controllers' spool records for the source, which the JSON output calls `tails`. A record is `open` while its
    /// spool may hold unarchived WAL.
    fn spool_records(&self) -> serde_json::Value {
        let described = self.cluster.ctl(["describe", "journal", SOURCE, "-o", "json"]);
        described.ok().json()["tails"].clone()
    }

    fn wait_status(&self, expected: &str) {
        wait::until("the expected status", || {
            self.cluster
                .ctl(["status"])
                .text()
                .contains(expected)
                .then_some(())
        });
    }

    /// Starts a server on a restored directory and waits until it accepts writes.
    fn start_recovered(&self, to: &str) -> Server {
        let mut server = Server::at(&self.path(to), &self.path("restored.socket"));
        server.start();
        wait::until("the server to be promoted", || {
            (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
        });
        server
    }
}

/// Asserts that the journal received the segments in name order, and that none is missing.
fn assert_in_order(fixture: &Fixture) {
    let rows = fixture
        .cluster
        .ctl(["get", "journal", SOURCE, "-o", "json"])
        .ok()
        .rows();
    // Only segments have names of 24 characters. Backup history files are ignored, because they arrive when the backup
    // ends, whichever segment they are named after.
    let segments = rows
        .iter()
        .filter(|row| row["name"].as_str().unwrap().len() == 24);
    let times: Vec<&str> = segments.map(|row| row["kept_at"].as_str().unwrap()).collect();
    assert!(times.is_sorted(), "{rows:?}");
    let described = fixture
        .cluster
        .ctl(["describe", "journal", SOURCE, "-o", "json"])
        .ok();
    assert_eq!(described.rows()[0]["missing"], serde_json::json!([]));
}

#[test]
fn commits_continue_during_an_outage_and_wal_arrives_in_order() {
    const LIMIT: u64 = 64 << 20;
    let mut fixture = Fixture::start("64MiB");
    transfers::create_tables(&fixture.server, "");
    let workload = fixture.workload(4, 400);
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.archive_segment();
    fixture.wait_drained();

    fixture.cluster.kill_controller();
    let outage_start = Instant::now();
    let min_outage = Duration::from_secs(if seed::long() { 600 } else { 0 });
    let (mut peak_bytes, mut last_count) = (0, transfers::count(&fixture.server));
    // Write until the spool is full and WAL accumulates on the server.
    loop {
        fixture.write_large_segment();
        // WAL also accumulates if the archiver is merely slower than this loop.
        wait::until("the archiver to catch up, or the spool to be half full", || {
            let (_, bytes) = fixture.spooled();
            peak_bytes = peak_bytes.max(bytes);
            (fixture.ready_count() < 4 || peak_bytes > LIMIT / 2).then_some(())
        });
        assert!(peak_bytes <= LIMIT, "{peak_bytes} bytes in a spool of {LIMIT}");
        last_count = wait::until("a commit while the controllers are offline", || {
            Some(transfers::count(&fixture.server)).filter(|count| *count > last_count)
        });
        if fixture.ready_count() >= 6 && outage_start.elapsed() >= min_outage {
            break;
        }
        if fixture.ready_count() >= 6 {
            // Slow down, so that a ten-minute outage does not fill the disk.
            wait::pause_for(Duration::from_secs(5));
        }
    }
    println!(
        "offline for {:?}: at most {} MiB spooled, {} files ready at the server",
        outage_start.elapsed(),
        peak_bytes >> 20,
        fixture.ready_count()
    );
    assert!(peak_bytes > LIMIT / 2, "the spool was never used: {peak_bytes}");

    fixture.start_controller_again();
    fixture.cluster.wait_connected(AGENT);
    transfers::stop(&fixture.server, &workload);
    let total = transfers::count(&fixture.server);
    let last = fixture.write_segment();
    fixture.wait_archived(&last);
    fixture.wait_drained();
    assert_in_order(&fixture);
    assert!(fixture.archived_names().contains(&last));

    let _ = fixture.restore("restored", &["--latest"]).ok();
    let mut restored = fixture.start_recovered("restored");
    assert_eq!(transfers::count(&restored), total);
    transfers::check(&restored);
    restored.stop();
    fixture.server.stop();
}

#[test]
fn spooled_wal_keeps_the_spool_record_open() {
    let mut fixture = Fixture::start("1GiB");
    let _ = fixture.cluster.backup(SOURCE).ok();
    let first = fixture.archive_segment();
    fixture.wait_drained();
    assert_eq!(
        fixture.spool_records()[0]["open"],
        false,
        "{}",
        fixture.spool_records()
    );
    let _ = fixture.restore("closed", &["--latest"]).ok();
    let rows = fixture.server.number("SELECT count(*) FROM rows");

    fixture.cluster.kill_controller();
    let spooled_segment = fixture.archive_segment();
    assert_eq!(fixture.spooled().0, [spooled_segment.as_str()]);
    // Spooled WAL can be fetched on its own host. Without the controllers, a file that is not in the spool is not
    // reported as absent.
    let content = fs::read(fixture.pg_wal_path(&spooled_segment)).unwrap();
    fixture.assert_fetched(&spooled_segment, &content);
    let (unknown, _) = fixture.fetch("00000009.history", &[]);
    assert_eq!(unknown.code, WAL_FATAL, "{}", unknown.stderr);

    fixture.cluster.kill_agent(AGENT);
    fixture.start_controller_again();
    let refused = fixture.restore("refused", &["--latest"]).expect_code(CONFLICT);
    assert!(refused.stderr.contains("agent db1"), "{}", refused.stderr);
    assert!(refused.stderr.contains("--accept-loss"), "{}", refused.stderr);
    // A restore without a target means `--latest`, so it is refused too.
    let _ = fixture.restore("refused", &[]).expect_code(CONFLICT);
    assert!(!fixture.path("refused").exists());
    assert_eq!(fixture.spool_records()[0]["open"], true);
    fixture.wait_status("may contain unarchived WAL");

    let _ = fixture.restore("accepted", &["--latest", "--accept-loss"]).ok();
    let mut accepted = fixture.start_recovered("accepted");
    assert_eq!(accepted.number("SELECT count(*) FROM rows"), rows);
    accepted.stop();
    // The archived WAL is enough to reach the end of the backup, whatever the spool holds.
    let _ = fixture.restore("covered", &["--immediate"]).ok();

    fixture.start_agent_again();
    fixture.wait_drained();
    let _ = fixture.restore("complete", &["--latest"]).ok();
    let mut complete = fixture.start_recovered("complete");
    assert_eq!(complete.number("SELECT count(*) FROM rows"), rows + 2000);
    complete.stop();
    assert!(fixture.archived_names().contains(&first) && fixture.archived_names().contains(&spooled_segment));
    // The spool is empty, so a missing file is reported as absent again.
    let (absent, _) = fixture.fetch("00000009.history", &[]);
    assert_eq!(absent.code, FAILURE, "{}", absent.stderr);
    fixture.server.stop();
}

#[test]
fn given_up_spool_blocks_no_restore_until_it_returns() {
    let mut fixture = Fixture::start("1GiB");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.archive_segment();
    fixture.wait_drained();
    let give_up = |fixture: &Fixture| {
        fixture
            .cluster
            .ctl(["journal", "give-up", SOURCE, "--agent", AGENT])
    };
    let refused = give_up(&fixture).expect_code(CONFLICT);
    assert!(refused.stderr.contains("has that spool"), "{}", refused.stderr);

    let lose_spool = |fixture: &mut Fixture| {
        fixture.cluster.kill_controller();
        let spooled_segment = fixture.archive_segment();
        fixture.cluster.kill_agent(AGENT);
        fixture.start_controller_again();
        let _ = fixture.restore("refused", &["--latest"]).expect_code(CONFLICT);
        spooled_segment
    };
    let spooled_segment = lose_spool(&mut fixture);
    let _ = give_up(&fixture).ok();
    assert!(fixture.spool_records().is_null(), "{}", fixture.spool_records());
    let _ = give_up(&fixture).expect_code(NOT_FOUND);
    let _ = fixture.restore("without", &["--latest"]).ok();

    // The spool's disk was not lost after all: its WAL arrives, and the spool is registered again.
    fixture.start_agent_again();
    fixture.wait_drained();
    assert!(fixture.archived_names().contains(&spooled_segment));
    wait::until("the spool to be registered again", || {
        (!fixture.spool_records().is_null()).then_some(())
    });
    lose_spool(&mut fixture);
    fixture.server.stop();
}

#[test]
fn spool_removed_from_the_configuration_is_drained_and_closed() {
    let mut fixture = Fixture::start("1GiB");
    fixture.archive_segment();
    fixture.wait_drained();
    fixture.cluster.kill_controller();
    let spooled_segment = fixture.archive_segment();
    fixture.cluster.kill_agent(AGENT);
    let config = fixture.cluster.agent(AGENT).config.clone();
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("spool = \"1GiB\"", "")).unwrap();
    fixture.start_controller_again();
    assert_eq!(fixture.spool_records()[0]["open"], true);
    fixture.start_agent_again();
    fixture.wait_drained();
    assert!(fixture.archived_names().contains(&spooled_segment));
    wait::until("the spool record to be removed", || {
        fixture.spool_records().is_null().then_some(())
    });
    let next = fixture.archive_segment();
    assert!(
        fixture.archived_names().contains(&next),
        "the segment was acknowledged but is not in the journal"
    );
    fixture.server.stop();
}

fn flip_byte(path: &Path) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let middle = file.metadata().unwrap().len() / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle).unwrap();
    file.write_all_at(&[!byte[0]], middle).unwrap();
}

#[test]
fn spool_corruption_is_detected_and_repaired_if_possible() {
    let mut fixture = Fixture::start("1GiB");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.archive_segment();
    fixture.wait_drained();
    fixture.cluster.kill_controller();
    // Two spooled files get corrupted. The server still has the first one, but not the second.
    let repairable = fixture.archive_segment();
    let lost = fixture.archive_segment();
    let after = fixture.archive_segment();
    assert_eq!(fixture.spooled().0.len(), 3);
    fixture.cluster.kill_agent(AGENT);
    flip_byte(&fixture.spool().join(&repairable));
    flip_byte(&fixture.spool().join(&lost));
    let original = fs::read(fixture.pg_wal_path(&repairable)).unwrap();
    let lost_content = fs::read(fixture.pg_wal_path(&lost)).unwrap();
    fixture.server.stop();
    fs::remove_file(fixture.pg_wal_path(&lost)).unwrap();

    fixture.start_controller_again();
    fixture.start_agent_again();
    fixture.wait_drained();
    let archived = fixture.archived_names();
    assert!(
        archived.contains(&repairable) && archived.contains(&after) && !archived.contains(&lost),
        "{archived:?}"
    );
    fixture.assert_fetched(&repairable, &original);
    let aside = fixture.spool().join("aside");
    let set_aside: Vec<_> = fs::read_dir(&aside)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    assert_eq!(set_aside.len(), 1, "{set_aside:?}");
    assert!(set_aside[0].to_str().unwrap().contains(&lost));
    fixture.wait_status("set aside");
    assert_eq!(fixture.spool_records()[0]["open"], true);
    let _ = fixture.restore("refused", &["--latest"]).expect_code(CONFLICT);

    // An operator pushes an intact copy from elsewhere, and deletes the damaged file.
    fs::write(fixture.pg_wal_path(&lost), lost_content).unwrap();
    let owner = fs::metadata(fixture.server.data()).unwrap();
    let (uid, gid) = (
        std::os::unix::fs::MetadataExt::uid(&owner),
        std::os::unix::fs::MetadataExt::gid(&owner),
    );
    std::os::unix::fs::chown(fixture.pg_wal_path(&lost), Some(uid), Some(gid)).unwrap();
    let _ = fixture.push(&lost).ok();
    fs::remove_file(&set_aside[0]).unwrap();
    fixture.wait_drained();
    assert!(fixture.archived_names().contains(&lost));
    wait::until("the spool record to be closed", || {
        (fixture.spool_records()[0]["open"] == false).then_some(())
    });
}

#[test]
fn temporarily_unreadable_spool_file_is_archived_later() {
    let mut fixture = Fixture::start("1GiB");
    fixture.archive_segment();
    fixture.wait_drained();
    fixture.cluster.kill_controller();
    let name = fixture.archive_segment();
    // Make the spooled file temporarily unreadable by replacing it with a symlink loop. The replacement is atomic,
    // because the agent treats a missing file as damaged.
    let (path, saved) = (fixture.spool().join(&name), fixture.path("elsewhere"));
    let temporary = fixture.spool().join("replacement");
    fs::copy(&path, &saved).unwrap();
    symlink(&path, &temporary).unwrap();
    rustix::fs::rename(&temporary, &path).unwrap();
    fixture.server.stop();
    fs::remove_file(fixture.pg_wal_path(&name)).unwrap();
    // The controller starts only after the read error, because an earlier attempt may still have the original open.
    // If that attempt's failure was logged, the read error is logged a minute later.
    let agent = fixture.cluster.agent_process(AGENT);
    let is_retried = |line: &str| line.contains("retrying") && line.contains("symbolic links");
    let read_error = agent.wait_for_line(0, wait::TIMEOUT, is_retried);
    assert!(read_error.is_some(), "{}", agent.tail(40));
    fixture.start_controller_again();
    fixture.cluster.wait_connected(AGENT);
    assert!(!fixture.archived_names().contains(&name));
    let aside = fs::read_dir(fixture.spool().join("aside")).unwrap().count();
    assert_eq!(aside, 0);
    // Put the original content back.
    fs::copy(&saved, &temporary).unwrap();
    rustix::fs::rename(&temporary, &path).unwrap();
    wait::until("the file to arrive", || {
        fixture.archived_names().contains(&name).then_some(())
    });
    fixture.wait_drained();
}

#[test]
fn conflicting_content_is_refused_or_set_aside() {
    let mut fixture = Fixture::start("1GiB");
    let name = fixture.archive_segment();
    fixture.wait_drained();
    let second = fixture.write_segment();
    fixture.wait_archived(&second);
    fixture.wait_drained();
    let original = fs::read(fixture.pg_wal_path(&name)).unwrap();
    fixture.server.stop();
    // The shutdown archives another segment, whose upload would delay the lookups of the pushes below.
    fixture.wait_drained();
    // Pushing identical content again succeeds, whether the file is in the journal or in the spool.
    assert_eq!(fixture.push(&name).ok().code, 0);
    let file = File::options()
        .write(true)
        .open(fixture.pg_wal_path(&name))
        .unwrap();
    file.write_all_at(b"scribbled", original.len() as u64 / 2)
        .unwrap();
    let refused = fixture.push(&name);
    assert_eq!(refused.code, FAILURE);
    assert!(refused.stderr.contains("different content"), "{}", refused.stderr);

    // Without the controllers, the spool accepts the different content. It then refuses any further change under that
    // name.
    fixture.cluster.kill_controller();
    file.write_all_at(b"scribbled again", original.len() as u64 / 2)
        .unwrap();
    let _ = fixture.push(&name).ok();
    let _ = fixture.push(&name).ok();
    file.write_all_at(b"and otherwise", original.len() as u64 / 4)
        .unwrap();
    assert_eq!(fixture.push(&name).code, FAILURE);
    fixture.start_controller_again();
    fixture.cluster.wait_connected(AGENT);
    fixture.wait_drained();
    fixture.assert_fetched(&name, &original);
    let aside = fs::read_dir(fixture.spool().join("aside")).unwrap().count();
    assert_eq!(aside, 1);
    fixture.wait_status("set aside");
    fixture.wait_status("of the same name");
    assert_eq!(fixture.spool_records()[0]["open"], true);
}

/// A small tmpfs, unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: &Path, mib: u32) -> Self {
        let mut command = Command::new("mount");
        command
            .args([
                "-t",
                "tmpfs",
                "-o",
                &format!("size={mib}m,mode=700"),
                "holdfast-test",
            ])
            .arg(path);
        let _ = Output::of(command).ok();
        Self(path.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut command = Command::new("umount");
        command.arg("-l").arg(&self.0);
        let _ = Output::of(command);
    }
}

#[test]
fn full_spool_disk_is_bypassed_or_wal_stays_on_the_server() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let mut fixture = Fixture::start("1GiB");
    fixture.archive_segment();
    fixture.wait_drained();
    fixture.cluster.kill_agent(AGENT);
    // The agent leaves a tenth free, so there is space for only one or two segments.
    let disk = SmallDisk::mount(&fixture.spool(), 29);
    fixture.start_agent_again();
    let before = fixture.archive_segment();
    fixture.wait_drained();
    fixture.cluster.kill_controller();
    let names: Vec<String> = (0..6).map(|_| fixture.write_large_segment()).collect();
    wait::until("the disk to be full", || {
        let (spooled, _) = fixture.spooled();
        (!spooled.is_empty() && fixture.ready_count() > 0).then_some(())
    });
    // The archiver may lag, so that the next segment still fits.
    let mut pushes = names.iter().map(|name| fixture.push(name));
    let refused = pushes.find(|output| output.code != 0).expect("a refused push");
    assert_eq!(refused.code, FAILURE, "{}", refused.stderr);
    fixture.start_controller_again();
    for name in &names {
        fixture.wait_archived(name);
    }
    fixture.wait_drained();
    // When not even one segment fits, WAL goes directly to the controllers.
    fs::write(fixture.spool().join("ballast"), vec![0; 24 << 20]).unwrap();
    let unspooled = fixture.archive_segment();
    assert!(fixture.spooled().0.is_empty());
    let archived = fixture.archived_names();
    for name in names.iter().chain([&before, &unspooled]) {
        assert!(archived.contains(name), "{name} of {archived:?}");
    }
    assert_in_order(&fixture);
    fixture.server.stop();
    fixture.cluster.kill_agent(AGENT);
    drop(disk);
}
