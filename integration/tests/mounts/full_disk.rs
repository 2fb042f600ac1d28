//! Tests full disks on the controller and on the agent: the error is clear, nothing acknowledged is lost, and backups
//! resume once there is free space. These tests mount a tmpfs and need root or sudo.

use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Output, Receiver, Server, archiving,
        exit_code::{FAILURE, FINDINGS},
    },
    scenario::{AGENT, SOURCE, Scenario},
    seed::{self, Rng},
    wait,
};
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// A small tmpfs, unmounted on drop.
pub struct SmallDisk {
    path: PathBuf,
}

pub fn as_root(program: &str) -> Command {
    if rustix::process::geteuid().is_root() {
        Command::new(program)
    } else {
        let mut command = Command::new("sudo");
        command.args(["-n", program]);
        command
    }
}

impl SmallDisk {
    pub fn new(path: &Path, mib: u32) -> Self {
        fs::create_dir_all(path).unwrap();
        let mount_options = format!(
            "size={mib}m,mode=700,uid={},gid={}",
            rustix::process::geteuid().as_raw(),
            rustix::process::getegid().as_raw()
        );
        let mut command = as_root("mount");
        command
            .args(["-t", "tmpfs", "-o", &mount_options, "holdfast-test"])
            .arg(path);
        let _ = Output::of(command).ok();
        Self::mounted(path)
    }

    /// Wraps any file system that is already mounted at this path, so that it is unmounted on drop.
    pub fn mounted(path: &Path) -> Self {
        Self {
            path: path.to_path_buf(),
        }
    }

    pub fn resize(&self, mib: u32) {
        let mut command = as_root("mount");
        command
            .args(["-o", &format!("remount,size={mib}m")])
            .arg(&self.path);
        let _ = Output::of(command).ok();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut command = as_root("umount");
        command.arg("-l").arg(&self.path);
        let _ = Output::of(command);
    }
}

pub fn write_incompressible(path: &Path, mib: usize, seed: u64) {
    let mut bytes = vec![0; mib << 20];
    Rng::new(seed).fill(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn assert_reports_no_space(output: &Output) {
    assert_ne!(output.code, 0, "a backup into a full disk succeeded");
    let message = format!("{}{}", output.text(), output.stderr).to_lowercase();
    assert!(
        message.contains("space"),
        "the error does not mention space: {message}"
    );
}

#[test]
fn the_controllers_disk_fills_up() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::new(&dir.path().join("store"), 48);
    let options = Options {
        store_dir: Some(disk.path.clone()),
        reserve: Some("4MiB".into()),
        ..Options::default()
    };
    let mut scenario = Scenario::start(options, seed::of_run("full_store"), 100);
    let first = scenario.backup();

    write_incompressible(&scenario.root().join("big"), 80, 1);
    scenario.reread_source();
    assert_reports_no_space(&scenario.cluster.backup(SOURCE));
    assert!(
        scenario.record_new_snapshots().is_empty(),
        "a failed backup is visible"
    );
    scenario.assert_restores(&first);
    // The free-space reserve keeps operator commands working.
    let _ = scenario.cluster.ctl(["get", "snapshots"]).ok();
    let _ = scenario.cluster.ctl(["verify", "--read-data"]).ok();
    let _ = scenario.cluster.ctl(["gc", "--dry-run"]).ok();
    // A second attempt fails with the same clear error.
    assert_reports_no_space(&scenario.cluster.backup(SOURCE));

    disk.resize(256);
    scenario.backup();
    scenario.assert_all_restore();
}

#[test]
fn full_disk_alert_is_sent_once_and_then_resolved() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::new(&dir.path().join("store"), 48);
    let receiver = Receiver::start();
    let mut cluster = Cluster::start_with(Options {
        store_dir: Some(disk.path.clone()),
        reserve: Some("4MiB".into()),
        env: vec![("HOLDFAST_TEST_CLOCK".into(), "clock".into())],
        ..Options::default()
    });
    let channel = format!(
        "\n[notify.ops]\nwebhook = {{ style = \"generic\", url = {:?} }}\n",
        receiver.url("/ops")
    );
    let config = cluster.controller_config();
    fs::write(&config, fs::read_to_string(&config).unwrap() + &channel).unwrap();
    cluster.stop_controller();
    cluster.start_controller(None);
    cluster.wait_ready();

    let mut minutes = 0;
    // Advances the test clock in steps of 20 minutes until a notification of `kind` arrives, because only a lasting
    // change is notified. One more step gives the controller the opportunity to repeat the notification.
    let mut advance_until_notified = |kind: &str| {
        let mut advance_and_wait_for = |count: usize| {
            minutes += 20;
            cluster.set_clock_ahead(minutes * 60);
            wait::poll(Duration::from_secs(4), || {
                (receiver.reported_problems("/ops", kind).len() >= count).then_some(())
            })
        };
        wait::until(&format!("a notification of kind {kind}"), || {
            advance_and_wait_for(1)
        });
        assert_eq!(
            advance_and_wait_for(2),
            None,
            "a second notification of kind {kind}"
        );
    };
    let is_full = |cluster: &Cluster| cluster.ctl(["status"]).ok().text().contains("below the reserve");
    disk.resize(3);
    wait::until("status to report the full disk", || {
        is_full(&cluster).then_some(())
    });
    advance_until_notified("new");
    let alerts = receiver.reported_problems("/ops", "new");
    assert_eq!(alerts.len(), 1, "{alerts:?}");
    assert!(alerts[0].1.contains("below the reserve"), "{alerts:?}");
    disk.resize(48);
    wait::until("status to clear the warning", || {
        (!is_full(&cluster)).then_some(())
    });
    advance_until_notified("solved");
    let resolved = [(alerts[0].0.clone(), format!("resolved: {}", alerts[0].1))];
    assert_eq!(receiver.reported_problems("/ops", "solved"), resolved);
    assert_eq!(receiver.reported_problems("/ops", "new").len(), 1);
}

#[test]
fn controller_recovers_from_a_full_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::new(&dir.path().join("data"), 64);
    let options = Options {
        data_dir: Some(disk.path.clone()),
        ..Options::default()
    };
    let mut scenario = Scenario::start(options, seed::of_run("full_data"), 100);
    let first = scenario.backup();
    // Another program fills the disk. Halving the size after each failed write uses up the last blocks.
    let hog = disk.path.join("hog");
    let mut len = 64 << 20;
    while len > 4096 {
        let mut file = fs::File::options().create(true).append(true).open(&hog).unwrap();
        if std::io::Write::write_all(&mut file, &vec![0; len]).is_err() {
            len /= 2;
        }
    }
    scenario.change();
    let mut backup = scenario.cluster.command(&scenario.cluster.binaries().ctl());
    let mut backup = backup
        .args(["backup", "run", SOURCE, "--wait"])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    // The result depends on which write fails first. The controller stops if it cannot apply an entry, and refuses changes
    // if it cannot append one. A job whose request still fitted into the log waits for space to record its result.
    wait::until("the controller to stop or to refuse a change", || {
        let controller = scenario.cluster.controller();
        let is_refusal =
            |line: &String| line.contains("rejected a job update") && line.contains("Raft log is full");
        let has_reacted = controller.exited().is_some()
            || backup.try_wait().unwrap().is_some()
            || controller.lines().iter().any(is_refusal);
        has_reacted.then_some(())
    });
    fs::remove_file(&hog).unwrap();
    scenario.cluster.kill_controller();
    scenario.cluster.start_controller(None);
    scenario.cluster.wait_ready();
    // The waiting command either survives the restart or has reported an error.
    let acknowledged = backup.wait().unwrap().success();
    scenario.cluster.wait_connected(AGENT);
    // A job requested earlier may run now. Wait for it, because the source must not change while it runs.
    holdfast_integration::wait::until("earlier jobs to finish", || {
        let jobs = scenario.cluster.ctl(["get", "jobs", "-o", "json"]);
        let is_finished = |state: &str| !matches!(state, "queued" | "offered" | "running");
        let all_finished = jobs
            .rows()
            .iter()
            .all(|job| job["state"].as_str().is_some_and(is_finished));
        (jobs.code == 0 && all_finished).then_some(())
    });
    let new_snapshots = scenario.record_new_snapshots();
    assert!(
        !acknowledged || new_snapshots.len() == 1,
        "an acknowledged snapshot is lost"
    );
    scenario.assert_restores(&first);
    scenario.change();
    let done = holdfast_integration::wait::poll(holdfast_integration::wait::TIMEOUT, || {
        (scenario.cluster.backup(SOURCE).code == 0).then_some(())
    });
    assert!(done.is_some(), "no backup succeeded after space was freed");
    scenario.record_new_snapshots();
    scenario.assert_all_restore();
}

#[test]
fn the_agents_disk_fills_up() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::new(&dir.path().join("agents"), 32);
    let options = Options {
        agents_dir: Some(disk.path.clone()),
        ..Options::default()
    };
    let mut scenario = Scenario::start(options, seed::of_run("full_agent"), 100);
    let first = scenario.backup();
    let hog = disk.path.join("hog");
    let mut len = 32 << 20;
    while len > 4096 {
        let mut file = fs::File::options().create(true).append(true).open(&hog).unwrap();
        if std::io::Write::write_all(&mut file, &vec![0; len]).is_err() {
            len /= 2;
        }
    }
    write_incompressible(&scenario.root().join("big"), 80, 2);
    scenario.reread_source();
    // Without space for caches or the spool, the backup may still succeed. If it fails, it reports the reason.
    let output = scenario.cluster.backup(SOURCE);
    if output.code == 0 {
        assert_eq!(scenario.record_new_snapshots().len(), 1);
    } else {
        assert_reports_no_space(&output);
        assert!(
            scenario.record_new_snapshots().is_empty(),
            "a failed backup is visible"
        );
    }
    scenario.assert_restores(&first);
    fs::remove_file(&hog).unwrap();
    scenario.change();
    scenario.backup();
    scenario.assert_all_restore();
}

/// Fills a file system until only `mib` MiB are free.
fn leave_free(disk: &Path, mib: u64) {
    let hog = disk.join("hog");
    let _ = fs::remove_file(&hog);
    let stat = rustix::fs::statvfs(disk).unwrap();
    let len = stat.f_bavail * stat.f_frsize - (mib << 20);
    fs::write(hog, vec![0; usize::try_from(len).unwrap()]).unwrap();
}

#[test]
fn wal_may_use_half_of_the_reserve_that_backups_cannot() {
    let base = Server::base();
    let disk = SmallDisk::new(&base.path().join("store"), 64);
    let mut cluster = Cluster::start_with(Options {
        store_dir: Some(disk.path.clone()),
        reserve: Some("32MiB".into()),
        ..Options::default()
    });
    let mut server = Server::init(base.path(), "main");
    let command = archiving::attach(&mut cluster, &server, base.path());
    server.start();
    server.execute("ALTER SYSTEM SET archive_mode = on");
    server.execute(&format!("ALTER SYSTEM SET archive_command = '{command}'"));
    server.stop();
    server.start();
    let write_segment = || {
        server.execute("CREATE TABLE IF NOT EXISTS rows AS SELECT i FROM generate_series(1, 1000) i");
        let name = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        server.execute("INSERT INTO rows VALUES (1); SELECT pg_switch_wal()");
        name
    };
    let wait_archived = |name: &str| {
        let done = server.data().join(format!("pg_wal/archive_status/{name}.done"));
        wait::until("the segment to be archived", || done.exists().then_some(()));
    };

    // Free space is below the reserve of 32 MiB, but above half of it.
    leave_free(&disk.path, 24);
    assert_reports_no_space(&cluster.backup(archiving::SOURCE));
    wait_archived(&write_segment());
    assert_reports_no_space(&cluster.backup(archiving::SOURCE));

    // Below half of the reserve, WAL is refused too.
    leave_free(&disk.path, 8);
    let waiting = write_segment();
    wait::until("the server to be refused", || {
        let failed = server.query("SELECT coalesce(last_failed_wal, '') FROM pg_stat_archiver");
        (failed == waiting).then_some(())
    });
    fs::remove_file(disk.path.join("hog")).unwrap();
    server.execute("SELECT pg_reload_conf()");
    wait_archived(&waiting);
    let _ = cluster.backup(archiving::SOURCE).ok();
    server.stop();
}

/// Starts a server that archives its WAL, and has `pg_wal` on a disk of that size.
fn with_small_wal_disk(mib: u32, settings: &str) -> (SmallDisk, Archiving) {
    let mut fixture = Archiving::start(settings);
    let disk = SmallDisk::new(&fixture.path("wal"), mib);
    fixture.server.stop();
    // Move `pg_wal` to another file system and add it to `allow`, as an operator would be advised to.
    let wal = fixture.server.data().join("pg_wal");
    let moved = disk.path.join("pg_wal");
    let mut command = as_root("cp");
    command.arg("--archive").arg(&wal).arg(&moved);
    let _ = Output::of(command).ok();
    let owner = fs::metadata(&wal).unwrap();
    std::os::unix::fs::chown(&disk.path, Some(owner.uid()), Some(owner.gid())).unwrap();
    fs::remove_dir_all(&wal).unwrap();
    std::os::unix::fs::symlink(&moved, &wal).unwrap();
    fixture.server.start();
    let agent = &fixture.cluster.agent(archiving::AGENT).config;
    let text = fs::read_to_string(agent).unwrap();
    let allow = format!("allow = [{:?}, ", moved.to_str().unwrap());
    fs::write(agent, text.replacen("allow = [", &allow, 1)).unwrap();
    fixture.cluster.kill_agent(archiving::AGENT);
    wait::until("the agent to disconnect", || {
        (!fixture.cluster.is_connected(archiving::AGENT)).then_some(())
    });
    fixture.cluster.start_agent(archiving::AGENT, None);
    fixture.cluster.wait_connected(archiving::AGENT);
    (disk, fixture)
}

#[test]
fn unarchived_wal_is_given_up_before_it_fills_the_disk() {
    let (disk, mut fixture) =
        with_small_wal_disk(400, "max_wal_size = 32MB\nmin_wal_size = 32MB\nwal_keep_size = 0");
    fixture.server.execute("CREATE TABLE t (n int)");
    let _ = fixture.cluster.backup(archiving::SOURCE).ok();
    fixture.archive_all();
    fixture.cluster.kill_agent(archiving::AGENT);
    // The server writes more WAL than its disk holds. It retries a failed command after a second.
    for _ in 0..32 {
        fixture.server.execute("INSERT INTO t VALUES (1)");
        fixture.server.execute("SELECT pg_switch_wal()");
        wait::until("a tenth of the disk to be free", || {
            fixture.server.execute("CHECKPOINT");
            let space = rustix::fs::statvfs(&disk.path).unwrap();
            (space.f_bavail >= space.f_blocks / 10).then_some(())
        });
    }
    assert!(fixture.server.log().contains("giving up"));

    fixture.cluster.start_agent(archiving::AGENT, None);
    fixture.cluster.wait_connected(archiving::AGENT);
    fixture.archive_all();
    let status = fixture.cluster.ctl(["status", "--check", "-o", "json"]);
    assert!(status.expect_code(FINDINGS).text().contains("\"gap\""));
    fixture.server.stop();
}

#[test]
fn check_reports_a_full_wal_disk() {
    let (disk, mut fixture) = with_small_wal_disk(192, "archive_timeout = '10min'");
    let check = || fixture.cluster.ctl(["check", archiving::SOURCE, "-o", "json"]);
    let _ = check().ok();
    leave_free(&disk.path, 10);
    let found = check().expect_code(FINDINGS).json()["findings"].clone();
    assert_eq!(found.as_array().unwrap().len(), 1, "{found}");
    assert_eq!(found[0]["what"], "pg_wal");
    let fix = found[0]["fix"].as_str().unwrap();
    assert!(fix.starts_with("free up disk space"), "{fix}");
    fs::remove_file(disk.path.join("hog")).unwrap();
    let _ = check().ok();
    fixture.server.stop();
}

#[test]
fn postgres_restore_is_refused_without_enough_space() {
    let mut fixture = Archiving::start("");
    fixture.archive_all();
    let _ = fixture.cluster.backup(archiving::SOURCE).ok();
    // The disk is smaller than the data files alone.
    let disk = SmallDisk::new(&fixture.path("small"), 32);
    let to = disk.path.join("pg");
    let restore = |extra_args: &[&str]| {
        let to = to.to_str().unwrap();
        let fixed = ["restore", archiving::SOURCE, "--latest", "--to", to];
        fixture.cluster.ctl(fixed.iter().chain(extra_args))
    };
    let refused = restore(&[]).expect_code(FAILURE);
    let message = &refused.stderr;
    assert!(message.contains("MiB are needed in"), "{message}");
    assert!(
        message.contains("--tablespace"),
        "the error suggests no fix: {message}"
    );
    assert!(!to.exists(), "the refused restore created its target");
    // With `--no-space-check`, the restore fails later, and can be resumed once there is space.
    assert_ne!(restore(&["--no-space-check"]).code, 0);
    disk.resize(512);
    let _ = restore(&["--in-place", "--yes"]).ok();
    assert!(to.join("global/pg_control").exists());
    fixture.server.stop();
}

#[test]
fn a_controller_starts_while_its_data_directory_is_full() {
    let mut cluster = Cluster::init(Options::default());
    let disk = SmallDisk::new(&cluster.data_dir(), 64);
    cluster.start_controller(None);
    cluster.wait_ready();
    let mut scenario = Scenario::on(cluster, seed::of_run("full_data_dir"), 5);
    let id = scenario.backup();
    for filler in ["first", "second"] {
        scenario.cluster.stop_controller();
        fs::write(disk.path.join(filler), vec![1; 64 << 20]).unwrap_err();
        scenario.cluster.start_controller(None);
        scenario.cluster.wait_ready();
        scenario.assert_restores(&id);
    }
}

#[test]
fn a_restore_works_on_a_full_data_directory_and_is_audited_later() {
    let mut cluster = Cluster::init(Options::default());
    let disk = SmallDisk::new(&cluster.data_dir(), 128);
    cluster.start_controller(None);
    cluster.wait_ready();
    let mut scenario = Scenario::on(cluster, seed::of_run("audit_full"), 5);
    let id = scenario.backup();
    let is_audited = || {
        scenario
            .cluster
            .ctl(["audit"])
            .ok()
            .text()
            .contains("content.read")
    };
    // A little space remains for the writes that still follow the backup.
    let filler = disk.path.join("filler");
    let space = rustix::fs::statvfs(&disk.path).unwrap();
    fs::write(
        &filler,
        vec![1; (space.f_bavail * space.f_frsize) as usize - (2 << 20)],
    )
    .unwrap();
    scenario.assert_restores(&id);
    assert!(!is_audited());
    fs::remove_file(filler).unwrap();
    holdfast_integration::wait::until("the delayed record", || is_audited().then_some(()));
}
