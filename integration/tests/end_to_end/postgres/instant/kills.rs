//! No acknowledged commit of an instant restore is lost to a killed process, a power cut or a full disk.

use super::{Fixture, IS_BALANCED, Restored, is_mounted, kill, pgbench};
use holdfast_integration::{
    harness::{Output, Process, Server, archiving::SOURCE, stdout_of},
    seed, wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

const HISTORY_ROWS: &str = "SELECT count(*) FROM pgbench_history";
/// Settings that come from the server's options and from its isolation.
const SETTINGS: &str = "SELECT string_agg(setting, ';' ORDER BY name) FROM pg_settings
    WHERE name IN ('archive_mode', 'fsync', 'listen_addresses', 'port', 'unix_socket_directories')";
/// Stops an ext4 file system at once, without writing its journal or its cached data.
const SHUT_DOWN: &str = "import fcntl, os, struct, sys
EXT4_IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), EXT4_IOC_SHUTDOWN, struct.pack('I', NOLOGFLUSH))";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Mount,
    Power,
    Server,
    Leader,
}

/// An ext4 file system in a file.
struct Disk {
    image: PathBuf,
    point: PathBuf,
}

impl Disk {
    fn create(image: PathBuf, point: PathBuf) -> Self {
        fs::File::create(&image).unwrap().set_len(1 << 30).unwrap();
        stdout_of(Command::new("/usr/sbin/mkfs.ext4").arg("-q").arg(&image));
        fs::create_dir(&point).unwrap();
        let disk = Self { image, point };
        disk.mount();
        disk
    }

    /// Another test's mount namespace may still hold the stopped file system, which a mount of the same file would reuse.
    fn replace_with_copy(&self) {
        let copy = self.image.with_extension("copy");
        stdout_of(
            Command::new("cp")
                .arg("--sparse=always")
                .args([&self.image, &copy]),
        );
        rustix::fs::rename(&copy, &self.image).unwrap();
    }

    /// Allocates the free space to a file, which is deleted on drop.
    fn fill(&self) -> fs::File {
        const STEP: u64 = 1 << 20;
        let file = tempfile::tempfile_in(&self.point).unwrap();
        let mut len = 0;
        while rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), len, STEP).is_ok() {
            len += STEP;
        }
        file
    }

    fn mount(&self) {
        stdout_of(
            Command::new("mount")
                .args(["-o", "loop"])
                .args([&self.image, &self.point]),
        );
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        unmount("-l", &self.point);
    }
}

fn unmount(option: &str, point: &Path) -> bool {
    let mut command = Command::new("umount");
    command.args(["--no-canonicalize", option]).arg(point);
    Output::of(command).code == 0
}

fn is_alive(pid: &serde_json::Value) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

fn postmaster_pid(dir: &Path) -> serde_json::Value {
    let pid_file = fs::read_to_string(dir.join("postmaster.pid")).unwrap();
    pid_file.lines().next().unwrap().parse().unwrap()
}

fn wait_for_commits(server: &Server) {
    let count = || server.number(HISTORY_ROWS);
    let goal = count() + 100;
    wait::until("commits", || (count() >= goal).then_some(()));
}

/// Runs pgbench during a fault, and recovers. Returns the number of commits that pgbench saw.
fn run_with_fault(fault: Fault, restored: &Restored, disk: &Disk, before_fault: impl FnOnce()) -> i64 {
    let (server, dir) = (&restored.server, restored.server.data());
    let postmaster = postmaster_pid(dir);
    let mount = restored.status()["pid"].take();
    let mut command = server.client("pgbench");
    command.args(["--no-vacuum", "--client=2", "--time=3600"]);
    // The summary, which pgbench also prints if its connections break, goes to the process's log.
    let mut shell = Command::new("sh");
    shell
        .args(["-c", r#"exec "$@" >&2"#, "sh"])
        .arg(command.get_program())
        .args(command.get_args());
    shell.envs(
        command
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    let workload = Process::start("pgbench", shell, None);
    wait_for_commits(server);
    before_fault();
    match fault {
        Fault::Mount => kill(&mount),
        Fault::Server => kill(&postmaster),
        Fault::Leader => {
            wait_for_commits(server);
            server.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgbench'",
            );
        }
        Fault::Power => {
            stdout_of(Command::new("python3").args(["-c", SHUT_DOWN]).arg(&disk.point));
            kill(&mount);
            kill(&postmaster);
            unmount("-l", dir);
            wait::until("the disk to be unused", || {
                unmount("--", &disk.point).then_some(())
            });
            disk.replace_with_copy();
            disk.mount();
        }
    }
    wait::until("pgbench to exit", || workload.exited());
    if matches!(fault, Fault::Server | Fault::Power) {
        let uses_dir = |process: &PathBuf| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == dir);
        wait::until("the server's processes to exit", || {
            let processes = holdfast_integration::harness::entries("/proc".as_ref());
            (!is_alive(&postmaster) && !processes.iter().any(uses_dir)).then_some(())
        });
    }
    wait::until("the summary of pgbench", || {
        let lines = workload.lines();
        lines
            .iter()
            .find_map(|line| line.split_once("actually processed: ")?.1.trim().parse().ok())
    })
}

#[test]
fn acknowledged_commits_survive_kills_and_power_cuts() {
    let mut rng = seed::Rng::new(seed::of_run("instant_kills"));
    let mut fixture = Fixture::start(seed::every_phase());
    let archiving = &fixture.archiving;
    let _ = archiving.cluster.backup(SOURCE).ok();
    pgbench(&archiving.server, &["--no-vacuum", "--transactions=100"]);
    archiving.archive_all();
    let disk = Disk::create(archiving.path("disk.img"), archiving.path("disk"));
    let dir = disk.point.join("pg");
    let faults = [Fault::Mount, Fault::Power, Fault::Server, Fault::Leader];
    let rounds = seed::kill_rounds(3, faults.len(), 32);
    for (round, fault) in faults.into_iter().cycle().take(rounds).enumerate() {
        fixture.set_paused(true);
        let restored = fixture.restore(&dir, &["restore", SOURCE]);
        let leader = fixture
            .members
            .as_ref()
            .map(|_| fixture.archiving.cluster.wait_in_sync());
        let commits = run_with_fault(fault, &restored, &disk, || {
            // After this checkpoint, WAL replay no longer repairs the pages that were written before it.
            restored.server.execute("CHECKPOINT");
            wait_for_commits(&restored.server);
            // Some faults hit the background fetch, or its end.
            fixture.set_paused(rng.chance(0.3));
            if let (Fault::Leader, Some(members), Some(leader)) = (fault, &fixture.members, &leader) {
                members.process(leader).kill();
            }
            wait::pause_for(Duration::from_millis(rng.below(400)));
        });
        let was_mounted = is_mounted(&dir);
        let resumed = restored.instant("resume", &[]);
        println!(
            "round {round}: {fault:?}, {commits} commits, mounted: {was_mounted}; {}",
            resumed.text().trim()
        );
        // Without a server, a mount that has fetched everything may end automatically.
        let has_ended = fault == Fault::Server && resumed.stderr.contains("is an ordinary data directory");
        assert!(resumed.code == 0 || has_ended, "{}", resumed.stderr);
        if has_ended {
            let (options, log) = (restored.server.options(), dir.join("log"));
            let start = [
                "start",
                "--wait",
                "--options",
                &options,
                "--log",
                log.to_str().unwrap(),
            ];
            // PostgreSQL refuses to start until the previous server has been reaped.
            wait::until("the start", || {
                (super::tool("pg_ctl", &start, &dir).code == 0).then_some(())
            });
        }
        let history = || restored.server.number(HISTORY_ROWS) - 100;
        // Each client may have one commit whose acknowledgement it did not receive.
        assert!(
            (commits..=commits + 2).contains(&history()),
            "{} of {commits}",
            history()
        );
        assert_eq!(restored.server.query(IS_BALANCED), "t");
        fixture.set_paused(false);
        let _ = restored.instant("finish", &[]).ok();
        assert!(history() >= commits);
        restored.assert_ordinary();
        drop(restored);
        fs::remove_dir_all(&dir).unwrap();
        if let (Fault::Leader, Some(members), Some(leader)) = (fault, &mut fixture.members, &leader) {
            members.start(&fixture.archiving.cluster, leader);
        }
    }
}

#[test]
fn a_power_cut_before_the_first_checkpoint_keeps_the_target_and_new_commits() {
    let fixture = Fixture::start(false);
    let archiving = &fixture.archiving;
    let _ = archiving.cluster.backup(SOURCE).ok();
    pgbench(&archiving.server, &["--no-vacuum", "--transactions=300"]);
    let now = r#"SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')"#;
    let at = archiving.server.query(now);
    archiving.server.execute("DROP TABLE pgbench_tellers");
    archiving.archive_all();

    let disk = Disk::create(archiving.path("disk.img"), archiving.path("disk"));
    let dir = disk.point.join("pg");
    let restored = fixture.restored(&dir);
    // The first checkpoint then writes hundreds of buffers, at about ten per second.
    let options = "-c shared_buffers=32MB -c checkpoint_timeout=1h -c log_checkpoints=on";
    let command = restored.restore_command(&archiving.cluster, &["restore", SOURCE, "--at", &at], options);
    let _ = Output::of(command).ok();
    let server = &restored.server;
    assert_eq!(server.number(HISTORY_ROWS), 300);
    let log = fs::read_to_string(dir.join("holdfast-start.log")).unwrap();
    assert!(
        log.contains("received promote request") && !log.contains("end-of-recovery"),
        "{log}"
    );

    let commits = 300 + run_with_fault(Fault::Power, &restored, &disk, || {});
    let _ = restored.instant("resume", &[]).ok();
    let history = server.number(HISTORY_ROWS);
    assert!(
        (commits..=commits + 2).contains(&history),
        "{history} of {commits}"
    );
    assert_eq!(server.number("SELECT count(*) FROM pgbench_tellers"), 10);
    fixture.set_paused(false);
    let _ = restored.instant("finish", &[]).ok();
    restored.assert_ordinary();
}

#[test]
fn a_server_that_a_service_starts_after_a_power_cut_can_be_backed_up() {
    let fixture = Fixture::start(false);
    let archiving = &fixture.archiving;
    let _ = archiving.cluster.backup(SOURCE).ok();
    let disk = Disk::create(archiving.path("disk.img"), archiving.path("disk"));
    let dir = disk.point.join("pg");
    fixture.set_paused(false);
    let restored = fixture.restore(&dir, &["restore", SOURCE, "--immediate"]);
    wait_until_fetched(&restored);
    let commits = run_with_fault(Fault::Power, &restored, &disk, || {});

    let (server, log) = (&restored.server, dir.join("log"));
    let options = format!("{} -c wal_level=replica -c max_wal_senders=4", server.options());
    let start = [
        "start",
        "--wait",
        "--options",
        &options,
        "--log",
        log.to_str().unwrap(),
    ];
    let _ = super::tool("pg_ctl", &start, &dir).ok();
    assert!(dir.join(super::FETCHED_STATE).exists());
    let copy = archiving.path("base-backup");
    Server::make_dir(&copy);
    let mut backup = server.client("pg_basebackup");
    backup
        .args(["--checkpoint=fast", "--no-sync", "--pgdata"])
        .arg(&copy);
    let _ = Output::of(backup).ok();

    // Neither command disturbs the server, and the second removes the state.
    let postmaster = postmaster_pid(&dir);
    let _ = restored.instant("finish", &[]).ok();
    let _ = restored.instant("stop", &[]).ok();
    assert_eq!(postmaster_pid(&dir), postmaster);
    assert!(server.number(HISTORY_ROWS) >= commits);
    restored.assert_ordinary();
}

#[test]
fn a_full_disk_stops_the_server_and_loses_no_commit() {
    let fixture = Fixture::start(false);
    let archiving = &fixture.archiving;
    let _ = archiving.cluster.backup(SOURCE).ok();
    let disk = Disk::create(archiving.path("disk.img"), archiving.path("disk"));
    let restored = fixture.restore(&disk.point.join("pg"), &["restore", SOURCE, "--immediate"]);
    let server = &restored.server;
    pgbench(server, &["--no-vacuum", "--transactions=20"]);
    let settings = server.query(SETTINGS);
    fill_disk_and_resume(&restored, &disk, "while_fetching", || {});
    // The log is readable through the new mount.
    let status = restored.instant("status", &[]).ok().text();
    assert!(status.contains("No space left"), "{status}");

    fixture.set_paused(false);
    wait_until_fetched(&restored);
    fill_disk_and_resume(&restored, &disk, "when_fetched", || {
        // The failure is no longer reported once a service has started the server.
        let (dir, options) = (server.data(), server.options());
        let log = dir.join("log");
        let start = [
            "start",
            "--wait",
            "--options",
            &options,
            "--log",
            log.to_str().unwrap(),
        ];
        wait::until("the start", || {
            (super::tool("pg_ctl", &start, dir).code == 0).then_some(())
        });
        let _ = super::tool("pg_ctl", &["stop", "--mode=fast"], dir).ok();
        assert_eq!(restored.status()["phase"], "finished");
    });
    assert_eq!(server.query(SETTINGS), settings);
    assert_eq!(server.number(HISTORY_ROWS), 20);
    restored.assert_ordinary();
}

fn wait_until_fetched(restored: &Restored) {
    wait::until("the fetch", || {
        (restored.status()["phase"] == "fetched").then_some(())
    });
}

fn fill_disk_and_resume(restored: &Restored, disk: &Disk, table: &str, before_resume: impl FnOnce()) {
    let server = &restored.server;
    let postmaster = postmaster_pid(server.data());
    server.execute(&format!("CREATE TABLE {table} (i int)"));

    let filler = disk.fill();
    let mut insert = server.client("psql");
    insert
        .arg("--command")
        .arg(format!("INSERT INTO {table} SELECT generate_series(1, 100000)"));
    insert.args(["--command", "CHECKPOINT"]);
    let is_committed = Output::of(insert).text().contains("INSERT 0 100000");
    wait::until("the server and the mount to exit", || {
        (!is_alive(&postmaster) && !is_mounted(server.data())).then_some(())
    });
    let status = restored.status();
    assert_eq!(status["phase"], "interrupted");
    assert!(status["error"].to_string().contains("No space left"), "{status}");
    drop(filler);
    before_resume();

    let _ = restored.instant("resume", &[]).ok();
    let rows = server.number(&format!("SELECT count(*) FROM {table}"));
    assert!(rows == 100_000 || (rows == 0 && !is_committed), "{rows}");
}

#[test]
fn a_kill_after_the_fetch_is_resumed_with_the_same_settings() {
    let fixture = Fixture::start(false);
    let _ = fixture.archiving.cluster.backup(SOURCE).ok();
    let dir = fixture.archiving.path("restored");
    let restored = fixture.restore(&dir, &["restore", SOURCE, "--immediate"]);
    let server = &restored.server;
    pgbench(server, &["--no-vacuum", "--transactions=20"]);
    let settings = server.query(SETTINGS);
    fixture.set_paused(false);
    wait_until_fetched(&restored);
    let postmaster = postmaster_pid(&dir);
    kill(&restored.status()["pid"]);
    wait::until("the kill", || {
        (restored.status()["phase"] == "interrupted").then_some(())
    });
    // An idle server would not notice the dead mount.
    wait::until("the server to exit", || (!is_alive(&postmaster)).then_some(()));

    let _ = restored.instant("resume", &[]).ok();
    assert_eq!(server.query(SETTINGS), settings);
    assert_eq!(server.number(HISTORY_ROWS), 20);
    restored.assert_ordinary();
}
