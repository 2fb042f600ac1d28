//! Instant restores: the server runs before its data is fetched, keeps its commits, and ends on an ordinary directory.

mod benchmark;
mod kills;
mod messages;
mod overlap;

pub(crate) use benchmark::{median, peak_memory_mib};

use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Members, Options, Output, Server,
        archiving::{AGENT, SOURCE},
        entries,
        exit_code::{CONFLICT, FAILURE},
    },
    wait,
};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Holds if the tables of pgbench are consistent.
const IS_BALANCED: &str = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = ALL (ARRAY[
    (SELECT sum(bbalance) FROM pgbench_branches), (SELECT coalesce(sum(delta), 0) FROM pgbench_history)])";

/// The directory with the state of a restore that has fetched everything.
const FETCHED_STATE: &str = "pgsql_tmp.holdfast-instant";

struct Fixture {
    members: Option<Members>,
    archiving: Archiving,
    /// While this file exists, nothing is fetched in the background.
    pause: tempfile::TempPath,
    /// While this file exists, a restore that has launched its server withholds a WAL segment.
    wal_pause: tempfile::TempPath,
}

impl Fixture {
    /// Starts a server with the tables of pgbench. The background fetch is paused.
    fn start(has_three_controllers: bool) -> Self {
        let new_file = || tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let (pause, wal_pause) = (new_file(), new_file());
        fs::remove_file(&wal_pause).unwrap();
        let mut cluster = Cluster::start_with(Options {
            env: vec![
                ("HOLDFAST_TEST_PAUSE_FILL".into(), pause.display().to_string()),
                ("HOLDFAST_TEST_PAUSE_WAL".into(), wal_pause.display().to_string()),
            ],
            ..Options::default()
        });
        let members = has_three_controllers.then(|| Members::three(&mut cluster));
        // With few buffers, the server writes pages between its checkpoints.
        let archiving = Archiving::start_in(cluster, "shared_buffers = 1MB", "");
        pgbench(&archiving.server, &["--initialize", "--quiet"]);
        Self {
            members,
            archiving,
            pause,
            wal_pause,
        }
    }

    fn set_paused(&self, is_paused: bool) {
        let _ = if is_paused {
            fs::write(&self.pause, "")
        } else {
            fs::remove_file(&self.pause)
        };
    }

    /// Restores into `dir` with `command`, and starts the server.
    fn restore(&self, dir: &Path, command: &[&str]) -> Restored {
        let restored = self.restored(dir);
        let _ = Output::of(restored.restore_command(&self.archiving.cluster, command, "")).ok();
        restored
    }

    fn restored(&self, dir: &Path) -> Restored {
        Restored::at(&self.archiving, dir)
    }
}

/// The server of an instant restore. Its mount is removed on drop.
struct Restored {
    /// A template for `holdfastctl` commands, so that a test can restart the cluster meanwhile.
    ctl: Command,
    server: Server,
}

impl Drop for Restored {
    fn drop(&mut self) {
        let _ = self.instant("stop", &[]);
    }
}

impl Restored {
    fn at(archiving: &Archiving, dir: &Path) -> Self {
        Self {
            ctl: archiving.cluster.command(&archiving.cluster.binaries().ctl()),
            server: Server::at(dir, &archiving.path("restored.socket")).adopt(),
        }
    }

    /// Completes `args` to the command that restores and starts this server, with these additional server options.
    fn restore_command(&self, cluster: &Cluster, args: &[&str], options: &str) -> Command {
        let mut command = cluster.command(&cluster.binaries().ctl());
        command.args(args).arg("--to").arg(self.server.data());
        command.args(["--instant", "--start", "--server-options"]);
        command.arg(format!("{} -c fsync=on {options}", self.server.options()));
        command
    }

    fn instant(&self, action: &str, options: &[&str]) -> Output {
        let mut command = Command::new(self.ctl.get_program());
        command.args(self.ctl.get_args());
        for (name, value) in self.ctl.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
            .args(["instant", action])
            .arg(self.server.data())
            .args(options);
        Output::of(command)
    }

    fn status(&self) -> Value {
        self.instant("status", &["-o", "json"]).json()
    }

    /// Checks that the running server needs no mount, and that its data is intact. Stops the server.
    fn assert_ordinary(&self) {
        let (server, dir) = (&self.server, self.server.data());
        assert!(!is_mounted(dir));
        let is_leftover = |path: &PathBuf| {
            let name = path.file_name().unwrap().to_string_lossy();
            name.starts_with(".holdfast") || name == FETCHED_STATE
        };
        assert!(!entries(dir).iter().any(is_leftover));
        assert_eq!(server.query(IS_BALANCED), "t");
        let mut amcheck = server.client("pg_amcheck");
        amcheck.args(["--all", "--install-missing", "--heapallindexed"]);
        let _ = Output::of(amcheck).ok();
        let _ = tool("pg_ctl", &["stop", "--mode=fast"], dir).ok();
        let _ = tool("pg_checksums", &["--check"], dir).ok();
    }
}

fn tool(name: &str, args: &[&str], dir: &Path) -> Output {
    let mut command = Server::tool(name);
    command.args(args).arg("--pgdata").arg(dir);
    Output::of(command)
}

fn pgbench(server: &Server, args: &[&str]) {
    let mut command = server.client("pgbench");
    command.args(args);
    let _ = Output::of(command).ok();
}

fn is_mounted(dir: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    mounts.contains(&format!(" {} fuse", dir.display()))
}

fn kill(pid: &Value) {
    let _ = Command::new("kill")
        .args(["-KILL", &pid.to_string()])
        .status()
        .unwrap();
}

#[test]
fn server_is_usable_before_its_data_is_fetched() {
    let mut fixture = Fixture::start(false);
    let base = fixture.archiving.base.path().to_owned();
    fixture.archiving.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("allow".into(), vec![base.to_str().unwrap()].into());
        config.to_string()
    });
    let (archiving, cluster) = (&fixture.archiving, &fixture.archiving.cluster);
    let (dir, space) = (base.join("restored"), base.join("restored-space"));
    let at = back_up_and_drop_accounts(archiving, &base);

    let mapping = format!("space={}", space.display());
    let command = ["restore", SOURCE, "--at", &at, "--tablespace", &mapping];
    let restored = fixture.restore(&dir, &command);
    server_reads_and_writes_missing_pages(&restored);

    assert!(is_mounted(&dir) && !is_mounted(&space));

    stopped_restore_is_protected(cluster, &restored, &command, &dir);
    changed_directory_is_not_resumed(&restored, &base, &dir);
    restore_resumes_after_a_stop_and_a_kill(cluster, &restored);
    fixture.set_paused(false);
    finish_requires_valid_settings(&restored, &dir);
    table_is_restored_from_a_tablespace(cluster, &archiving.server, &at);
    shutdown_ends_the_mount(&fixture, &command, &dir);
}

/// Returns the time just before the table was dropped.
fn back_up_and_drop_accounts(archiving: &Archiving, base: &Path) -> String {
    let (cluster, server) = (&archiving.cluster, &archiving.server);
    Server::make_dir(&base.join("space"));
    server.execute(&format!(
        "CREATE TABLESPACE space LOCATION '{}/space'",
        base.display()
    ));
    for (table, options) in [("spaced", "TABLESPACE space"), ("dropped", ""), ("shrunk", "")] {
        server.execute(&format!(
            "CREATE TABLE {table} {options} AS SELECT generate_series(1, 50000) i"
        ));
    }
    let _ = cluster.backup(SOURCE).ok();
    pgbench(server, &["--no-vacuum", "--transactions=50"]);
    let at = server.query(r#"SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')"#);
    server.execute("DROP TABLE pgbench_accounts");
    archiving.archive_all();
    at
}

fn server_reads_and_writes_missing_pages(restored: &Restored) {
    let (copy, status) = (&restored.server, restored.status());
    assert_eq!(status["phase"], "fetching");
    assert_eq!(copy.query("SHOW recovery_prefetch"), "off");
    assert!(status["missing_bytes"].as_u64().unwrap() > 15_000_000, "{status}");
    assert_eq!(copy.number("SELECT count(*) FROM pgbench_history"), 50);
    assert_eq!(copy.query(IS_BALANCED), "t");
    // These statements write, truncate, extend, remove and copy files whose pages are missing.
    for statement in [
        "UPDATE spaced SET i = 0 WHERE i = 7",
        "DROP TABLE dropped",
        "DELETE FROM shrunk WHERE i > 100",
        "VACUUM shrunk",
        "INSERT INTO shrunk SELECT generate_series(1, 1000)",
        "CREATE DATABASE copied STRATEGY file_copy",
    ] {
        copy.execute(statement);
    }
    assert_changed(copy);
}

/// Without the mount, the directory can neither be started nor be overwritten.
fn stopped_restore_is_protected(cluster: &Cluster, restored: &Restored, command: &[&str], dir: &Path) {
    let overwrite = [command, &["--in-place", "--yes", "--to", dir.to_str().unwrap()]].concat();
    assert_reports(cluster.ctl(&overwrite), CONFLICT, "unfinished instant restore");
    let _ = restored.instant("stop", &[]).ok();
    assert!(!is_mounted(dir));
    assert_reports(restored.instant("status", &[]), FAILURE, "instant resume");
    assert_reports(cluster.ctl(&overwrite), CONFLICT, "unfinished instant restore");
    let start = tool("pg_ctl", &["start", "--wait"], dir);
    assert!(
        start.code != 0 && start.text().contains("pg_control"),
        "{}",
        start.text()
    );
}

fn changed_directory_is_not_resumed(restored: &Restored, base: &Path, dir: &Path) {
    // PostgreSQL suggests creating the missing control file. That must not be taken for a finished restore.
    fs::write(dir.join("global/pg_control"), "").unwrap();
    assert_reports(restored.instant("resume", &[]), CONFLICT, "remove that file");
    fs::remove_file(dir.join("global/pg_control")).unwrap();
    // Files on a disk that is not mounted must not be taken for removed ones.
    let rename = |from: &Path, to: &Path| rustix::fs::rename(from, to).unwrap();
    rename(&dir.join("base"), &base.join("moved"));
    assert_reports(restored.instant("resume", &[]), FAILURE, "open base/");
    rename(&base.join("moved"), &dir.join("base"));
}

fn restore_resumes_after_a_stop_and_a_kill(cluster: &Cluster, restored: &Restored) {
    let copy = &restored.server;
    let _ = restored.instant("resume", &[]).ok();
    assert_changed(copy);
    kill(&restored.status()["pid"]);
    wait::until("the kill", || {
        (restored.status()["phase"] == "interrupted").then_some(())
    });
    let (store, kit) = (cluster.store_dir(), cluster.kit());
    let _ = restored
        .instant(
            "resume",
            &["--from", store.to_str().unwrap(), "--kit", kit.to_str().unwrap()],
        )
        .ok();
    assert_changed(copy);
}

/// A server that could not be restarted as it runs now is left running.
fn finish_requires_valid_settings(restored: &Restored, dir: &Path) {
    let copy = &restored.server;
    let settings = dir.join("postgresql.conf");
    let valid = fs::read_to_string(&settings).unwrap();
    fs::write(&settings, format!("{valid}shared_buffers = 12XB\n")).unwrap();
    assert_reports(restored.instant("finish", &[]), FAILURE, "12XB");
    fs::write(&settings, valid).unwrap();
    assert_changed(copy);
    let _ = restored.instant("finish", &[]).ok();
    assert_changed(copy);
    assert_eq!(copy.query("SHOW recovery_prefetch"), "try");
    restored.assert_ordinary();
}

/// A table restore also reads tablespaces on demand.
fn table_is_restored_from_a_tablespace(cluster: &Cluster, server: &Server, at: &str) {
    let table = [
        "--table",
        "spaced",
        "--as",
        "copy",
        "--at",
        at,
        "--into",
        &server.connection(),
    ];
    assert_reports(
        cluster.ctl([&["restore", SOURCE], &table[..]].concat()),
        0,
        "with 50000 rows",
    );
}

/// An instant restore may replace that cluster. Once all is fetched, any shutdown ends the mount.
fn shutdown_ends_the_mount(fixture: &Fixture, command: &[&str], dir: &Path) {
    fixture.set_paused(true);
    let restored = fixture.restore(dir, &[command, &["--in-place", "--yes"]].concat());
    let (options, log) = (restored.server.options(), dir.join("log"));
    let _ = tool(
        "pg_ctl",
        &["restart", "--options", &options, "--log", log.to_str().unwrap()],
        dir,
    )
    .ok();
    fixture.set_paused(false);
    assert_reports(
        restored.instant("finish", &[]),
        CONFLICT,
        "something else has started it",
    );
    assert_eq!(restored.server.number("SELECT count(*) FROM dropped"), 50_000);
    wait::until("the fetch", || {
        (restored.status()["phase"] == "fetched").then_some(())
    });
    let _ = tool("pg_ctl", &["stop", "--mode=fast"], dir).ok();
    wait::until("the unmount", || {
        (!is_mounted(dir) && !dir.join(FETCHED_STATE).exists()).then_some(())
    });
    let _ = tool("pg_checksums", &["--check"], dir).ok();
    assert_reports(
        restored.instant("resume", &[]),
        CONFLICT,
        "its server is not running",
    );
}

fn assert_changed(copy: &Server) {
    assert_eq!(copy.number("SELECT sum(i) FROM spaced"), 50_000 * 50_001 / 2 - 7);
    assert_eq!(copy.number("SELECT count(*) FROM shrunk"), 1100);
}

#[test]
fn a_plan_restores_instantly_on_an_agent() {
    let mut fixture = Fixture::start(false);
    let (targets, socket) = (
        fixture.archiving.path("restores"),
        fixture.archiving.path("restored.socket"),
    );
    Server::make_dir(&targets);
    fixture.archiving.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        config.to_string()
    });
    let (cluster, server) = (&fixture.archiving.cluster, &fixture.archiving.server);
    // Settings for the restored server. The running server has them on its command line.
    server.configure(&format!(
        "fsync = off\nlisten_addresses = ''\nport = 5432\nunix_socket_directories = '{}'",
        socket.display()
    ));
    let _ = cluster.backup(SOURCE).ok();
    fixture.archiving.archive_all();
    let dir = targets.join("pg");
    let step = json!({"source": SOURCE, "agent": AGENT, "to": dir, "start": true, "instant": true});
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: test\nsteps: {}\n",
        json!([{"name": "db", "restore": step}])
    ));
    let restored = fixture.restored(&dir);
    let report = cluster.ctl(["plan", "run", "test", "-o", "json"]).ok().json();
    assert!(
        report["findings"]
            .to_string()
            .contains("holdfast-agent instant finish"),
        "{report}"
    );
    // The stop below must keep these changes, although the server never syncs them.
    assert_eq!(restored.server.query("SHOW fsync"), "off");
    pgbench(&restored.server, &["--no-vacuum", "--transactions=20"]);

    let agent = |action: &str, options: &[&str]| {
        let mut command = cluster.command(&cluster.binaries().agent());
        command.args(["instant", action]).arg(&dir).args(options);
        Output::of(command).ok().text()
    };
    assert!(agent("status", &[]).starts_with("fetching"));
    assert!(agent("stop", &[]).starts_with("interrupted"));
    agent(
        "resume",
        &["--config", cluster.agent(AGENT).config.to_str().unwrap()],
    );
    fixture.set_paused(false);
    assert!(agent("finish", &[]).contains("finished"));
    assert_eq!(restored.server.number("SELECT count(*) FROM pgbench_history"), 20);
    restored.assert_ordinary();

    // Beside the running original, the copy listens on a socket in its mounted directory.
    fixture.set_paused(true);
    let (_original, private) = (
        std::os::unix::net::UnixListener::bind(socket.join(".s.PGSQL.5432")),
        targets.join("copy"),
    );
    let copy = fixture.restored(&private);
    let to = private.to_str().unwrap();
    let job = cluster.ctl([
        "restore",
        SOURCE,
        "--agent",
        AGENT,
        "--to",
        to,
        "--instant",
        "--start",
        "-o",
        "json",
    ]);
    assert!(job.ok().json()["postgres"]["deferred_bytes"].as_u64().unwrap() > 15_000_000);
    let mut query = copy.server.client("psql");
    query.args(["--host", to, "--tuples-only", "--command", IS_BALANCED]);
    assert_eq!(Output::of(query).ok().text().trim(), "t");
}

#[test]
fn damaged_pages_fail_their_queries_and_prevent_the_finish() {
    let fixture = Fixture::start(false);
    let (cluster, server) = (&fixture.archiving.cluster, &fixture.archiving.server);
    // This table fills most of the packs. It is unknown to WAL replay and to the start of the server.
    server.execute(
        "CREATE TABLE noise AS SELECT sha512(i::text::bytea) || sha512((-i)::text::bytea) FROM generate_series(1, 100000) i;
         SELECT pg_switch_wal()",
    );
    let _ = cluster.backup(SOURCE).ok();
    let restored = fixture.restore(
        &fixture.archiving.path("restored"),
        &["restore", SOURCE, "--immediate"],
    );
    restored.server.execute("CREATE TABLE kept AS SELECT 1 i");
    // This also fetches the catalog pages that the query needs, before they are damaged.
    assert_eq!(restored.server.number("SELECT i FROM kept"), 1);
    let packs = entries(&cluster.store_dir().join("packs"));
    let packs: Vec<_> = packs.iter().flat_map(|dir| entries(dir)).collect();
    let intact: Vec<_> = packs.iter().map(|pack| fs::read(pack).unwrap()).collect();
    for (pack, bytes) in packs
        .iter()
        .zip(&intact)
        .filter(|(_, bytes)| bytes.len() > 1 << 20)
    {
        let mut damaged = bytes.clone();
        damaged
            .iter_mut()
            .skip(100_000)
            .step_by(200_000)
            .for_each(|byte| *byte ^= 1);
        fs::write(pack, damaged).unwrap();
    }

    let mut query = restored.server.client("psql");
    query.args(["--command", "SELECT count(*) FROM noise"]);
    assert!(Output::of(query).stderr.contains("Input/output error"));
    fixture.set_paused(false);
    assert_reports(restored.instant("finish", &[]), FAILURE, "data cannot be fetched");
    assert_eq!(restored.status()["phase"], "fetching");
    assert_eq!(restored.server.number("SELECT i FROM kept"), 1);
}

#[test]
fn an_accident_is_undone_across_an_outage_of_the_controller() {
    let mut fixture = Fixture::start(false);
    let (cluster, server) = (&fixture.archiving.cluster, &fixture.archiving.server);
    server.execute("CREATE TABLE unread AS SELECT generate_series(1, 200000) i");
    let _ = cluster.backup(SOURCE).ok();
    pgbench(server, &["--no-vacuum", "--transactions=20"]);
    server.execute("TRUNCATE pgbench_history");
    fixture.archiving.archive_all();
    let events = cluster.ctl(["events", SOURCE, "-o", "json"]).ok().json();
    let accident = events["items"].as_array().unwrap().last().unwrap();
    let dir = fixture.archiving.path("restored");
    let command = ["restore", SOURCE, "--before", accident["id"].as_str().unwrap()];
    let restored = fixture.restore(&dir, &command);

    // A commit needs no controller. A query on missing pages and the background fetch wait for it.
    let (copy, insert) = (&restored.server, "INSERT INTO pgbench_history (delta) VALUES (0)");
    copy.execute(insert);
    fixture.archiving.cluster.kill_controller();
    copy.execute(insert);
    fixture.set_paused(false);
    let rows = std::thread::scope(|scope| {
        let query = scope.spawn(|| copy.number("SELECT count(*) FROM unread"));
        // The query ends only after the restart, so a failure must not skip that.
        let status = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            wait::until("the outage to be reported", || {
                Some(restored.instant("status", &[])).filter(|status| status.code != 0)
            })
        }));
        fixture.archiving.cluster.start_controller(None);
        assert_reports(status.unwrap(), FAILURE, "no controller could be reached");
        query.join().unwrap()
    });
    assert_eq!(rows, 200_000);
    wait::until("the end of the outage", || {
        (restored.instant("status", &[]).code == 0).then_some(())
    });
    let _ = restored.instant("finish", &[]).ok();
    assert_eq!(restored.server.number("SELECT count(*) FROM pgbench_history"), 22);
    restored.assert_ordinary();
}
