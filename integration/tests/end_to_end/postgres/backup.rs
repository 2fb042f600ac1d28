//! Tests PostgreSQL backups under write load. The restored PostgreSQL cluster starts, is consistent and contains every
//! earlier commit. A partly restored one never starts. A refused restore exits with code 11 (conflict).

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{Cluster, Output, Process, Server, exit_code::CONFLICT, transfers},
    seed::{self, Rng},
    wait,
};
use std::{
    ffi::{OsStr, OsString},
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

const AGENT: &str = "db1";
const SOURCE: &str = "db1/main";
/// Number of rows that never change (about 60 MB), so that a second backup has data to deduplicate.
const FILLER_ROWS: i64 = 400_000;
/// Files larger than this are only overwritten in place by `damage_files`, never truncated or deleted.
const LARGE_FILE_LEN: u64 = 8 << 20;
/// The directory of a tablespace that is created after the first backup.
const EXTRA_TABLESPACE_DIR: &str = "extra";

/// A PostgreSQL server and the Holdfast cluster that backs it up.
struct Fixture {
    // Declared before `base`, so that the processes exit before their files are deleted.
    cluster: Cluster,
    server: Server,
    base: tempfile::TempDir,
}

/// Declares the source with these `limits`, in YAML flow style.
fn apply_source(cluster: &Cluster, limits: &str) {
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\nlimits: {limits}\n"
    ));
}

impl Fixture {
    fn start() -> Self {
        let base = Server::base();
        let mut server = Server::init(base.path(), "main");
        server.configure(NO_FSYNC);
        let tablespace = base.path().join("tablespace");
        Server::make_dir(&tablespace);
        server.start();
        server.execute(&format!(
            "CREATE TABLESPACE fast LOCATION '{}'",
            tablespace.display()
        ));
        transfers::create_tables(&server, "TABLESPACE fast");
        server.execute(&format!(
            "CREATE TABLE filler AS SELECT i, md5(i::text) || md5((i + 1)::text) AS text
                 FROM generate_series(1, {FILLER_ROWS}) i"
        ));
        // Otherwise the first reader of the rows sets hint bits, which changes every page.
        server.execute("VACUUM FREEZE");
        // This setting would take effect only after a restart. It is there so that the restored configuration contains
        // it.
        server.execute("ALTER SYSTEM SET archive_mode = 'on'");
        let mut cluster = Cluster::start();
        let extra = base.path().join(EXTRA_TABLESPACE_DIR);
        Server::make_dir(&extra);
        cluster.join_agent(AGENT, &[server.data(), &tablespace, &extra]);
        let config = &cluster.agent(AGENT).config;
        let mut file = File::options().append(true).open(config).unwrap();
        writeln!(
            file,
            "\n[postgres.main]\nconnection = \"{}\"",
            server.connection()
        )
        .unwrap();
        cluster.start_agent(AGENT, None);
        cluster.wait_connected(AGENT);
        apply_source(&cluster, "{}");
        Self {
            cluster,
            server,
            base,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.base.path().join(name)
    }

    /// Starts a money transfer workload that runs until the process is stopped.
    fn start_workload(&self) -> Process {
        transfers::begin(&self.server, &self.path("transfer.sql"), 1, 200)
    }

    fn transfers(&self) -> i64 {
        transfers::count(&self.server)
    }

    /// Runs a backup. Returns the snapshot ID and the number of transfers committed before the backup began.
    fn backup(&self) -> (String, i64) {
        let before = self.transfers();
        let known_ids = self.cluster.snapshots(SOURCE);
        let _ = self.cluster.backup(SOURCE).ok();
        let mut new_ids = self.cluster.snapshots(SOURCE);
        new_ids.retain(|id| !known_ids.contains(id));
        assert_eq!(new_ids.len(), 1, "one backup made {} snapshots", new_ids.len());
        (new_ids.remove(0), before)
    }

    fn restore_args(&self, id: &str, to: &Path, extra_args: &[&str]) -> Vec<OsString> {
        let selector = format!("{SOURCE}@{id}");
        let mapping = format!("fast={}.tablespace", to.display());
        let fixed = ["restore", &selector, "--tablespace", &mapping, "--to"];
        let fixed = fixed.into_iter().map(OsString::from);
        let extra_args = extra_args.iter().map(OsString::from);
        fixed
            .chain([to.as_os_str().to_owned()])
            .chain(extra_args)
            .collect()
    }

    fn restore(&self, id: &str, to: &Path, extra_args: &[&str]) -> Output {
        self.cluster.ctl(self.restore_args(id, to, extra_args))
    }

    /// A handle for a server on a restored directory. The server is not started.
    fn server_at(&self, to: &Path) -> Server {
        Server::at(to, &self.path("restored.socket"))
    }

    /// Starts a server on a restored directory, checks its contents, and stops it.
    fn assert_restored(&self, to: &Path, committed: i64) {
        assert!(!to.join(".holdfast-restore").exists());
        let mut server = self.server_at(to);
        server.start();
        let transfers = transfers::count(&server);
        assert!(
            transfers >= committed,
            "only {transfers} of {committed} transfers were restored"
        );
        assert_eq!(server.number("SELECT count(*) FROM filler"), FILLER_ROWS);
        let location =
            server.query("SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'fast'");
        assert_eq!(location, format!("{}.tablespace", to.display()));
        transfers::check(&server);
        server.stop();
    }

    fn bytes_stored(&self, id: &str) -> u64 {
        let rows = self
            .cluster
            .ctl(["get", "snapshots", id, "-o", "json"])
            .ok()
            .rows();
        rows[0]["stats"]["bytes_stored"].as_u64().unwrap()
    }
}

#[test]
fn backup_under_write_load_restores_consistently() {
    let mut fixture = Fixture::start();
    let workload = fixture.start_workload();
    let backups = [fixture.backup(), fixture.backup()];
    assert!(workload.exited().is_none(), "{}", workload.tail(20));
    workload.kill();
    let [first, second] = backups.each_ref().map(|(id, _)| fixture.bytes_stored(id));
    eprintln!("stored: {first} bytes, then {second}");
    assert!(
        second * 2 < first,
        "the second backup stored {second} bytes, the first {first}"
    );
    for (index, (id, committed)) in backups.iter().enumerate() {
        let to = fixture.path(&format!("restored{index}"));
        let report = fixture.restore(id, &to, &["-o", "json"]).ok().json();
        assert_eq!(report["postgres"]["complete"], true);
        fixture.assert_restored(&to, *committed);
    }

    // The source has kind `postgres`, and its files can be browsed like those of any other source.
    let cluster = &fixture.cluster;
    let rows = cluster.ctl(["get", "sources", "-o", "json"]).ok().rows();
    assert_eq!(rows[0]["kind"], "postgres");
    let selector = format!("{SOURCE}@{}", backups[0].0);
    let listed = cluster.ctl(["ls", &selector, "/postgresql/backup"]).ok().text();
    assert!(listed.contains("backup_label"), "{listed}");
    let label = cluster
        .ctl(["cat", &selector, "/postgresql/backup/backup_label"])
        .ok()
        .text();
    assert!(label.contains("START WAL LOCATION"), "{label}");
    let raw = fixture.path("raw");
    let _ = cluster
        .ctl(
            [
                OsStr::new("restore"),
                OsStr::new(&selector),
                OsStr::new("--layout"),
                OsStr::new("files"),
            ]
            .into_iter()
            .chain([OsStr::new("--to"), raw.as_os_str()]),
        )
        .ok();
    assert!(raw.join("postgresql/data/PG_VERSION").exists());
    assert!(!raw.join("postgresql/data/global/pg_control").exists());
    let _ = cluster.ctl(["verify", "--read-data"]).ok();

    // An offline restore, without a controller, gives the same result.
    let (store, kit, to) = (cluster.store_dir(), cluster.kit(), fixture.path("recovered"));
    let (id, committed) = &backups[1];
    fixture.cluster.kill_agent(AGENT);
    fixture.cluster.kill_controller();
    let mapping = format!("fast={}.tablespace", to.display());
    let mut recover = fixture.cluster.command(&fixture.cluster.binaries().ctl());
    recover
        .args(["recover", "--from"])
        .arg(store)
        .arg("--kit")
        .arg(kit);
    recover.arg(id).args(["--tablespace", &mapping, "--to"]).arg(&to);
    let _ = Output::of(recover).ok();
    fixture.assert_restored(&to, *committed);
    fixture.server.stop();
}

#[test]
fn changes_during_a_backup_are_restored_correctly() {
    let mut fixture = Fixture::start();
    for table in ["truncated", "dropped", "vacuumed"] {
        fixture.server.execute(&format!(
            "CREATE TABLE {table} AS SELECT i FROM generate_series(1, 100000) i"
        ));
    }
    fixture.server.execute("DELETE FROM vacuumed WHERE i % 2 = 0");
    fixture.server.execute("CREATE TABLE grown AS SELECT 1 AS i");
    let _ = fixture.backup();

    // Add a tablespace that the previous backup did not have.
    fixture.server.execute(&format!(
        "CREATE TABLESPACE extra LOCATION '{}'",
        fixture.path(EXTRA_TABLESPACE_DIR).display()
    ));
    fixture
        .server
        .execute("CREATE TABLE added TABLESPACE extra AS SELECT i FROM generate_series(1, 1000) i");
    fixture.server.execute("INSERT INTO filler SELECT i, md5(random()::text) || md5(random()::text) FROM generate_series(1, 400000) i");
    fixture.server.execute("CHECKPOINT");
    // Suspend the agent when it has read only some of the files. The limit keeps the backup from stopping before that.
    apply_source(&fixture.cluster, "{bandwidth: 4MiB/s}");
    let agent = fixture.cluster.agent_process(AGENT);
    let mark = agent.mark();
    let (id, _) = std::thread::scope(|scope| {
        let backup = scope.spawn(|| fixture.backup());
        agent.wait_for_phase(mark, "upload");
        agent.suspend();
        for statement in [
            "TRUNCATE truncated",
            "INSERT INTO truncated SELECT i FROM generate_series(1, 7) i",
            "DROP TABLE dropped",
            "INSERT INTO grown SELECT i FROM generate_series(2, 100000) i",
            "VACUUM FULL vacuumed",
            "CREATE TABLE created AS SELECT i FROM generate_series(1, 1000) i",
            "CREATE TABLE created_elsewhere TABLESPACE extra AS SELECT i FROM generate_series(1, 1000) i",
            "DELETE FROM filler WHERE i > 399990",
            "CREATE DATABASE made",
            "CREATE DATABASE copied STRATEGY file_copy",
            "CHECKPOINT",
        ] {
            fixture.server.execute(statement);
        }
        agent.resume();
        backup.join().unwrap()
    });
    apply_source(&fixture.cluster, "{}");
    let to = fixture.path("restored");
    let extra = format!("extra={}.extra", to.display());
    let _ = fixture.restore(&id, &to, &["--tablespace", &extra]).ok();
    let mut server = fixture.server_at(&to);
    server.start();
    for (table, rows) in [
        ("truncated", 7),
        ("grown", 100_000),
        ("vacuumed", 50_000),
        ("created", 1000),
        ("added", 1000),
        ("created_elsewhere", 1000),
        // Every number was inserted twice, and the highest ten were deleted.
        ("filler", 2 * (FILLER_ROWS - 10)),
    ] {
        let found = server.number(&format!("SELECT count(*) FROM {table}"));
        assert_eq!(found, rows, "{table}");
    }
    assert_eq!(server.query("SELECT to_regclass('dropped') IS NULL"), "t");
    let databases = "SELECT count(*) FROM pg_database WHERE datname IN ('made', 'copied')";
    assert_eq!(server.number(databases), 2);
    let location =
        server.query("SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'extra'");
    assert_eq!(location, format!("{}.extra", to.display()));
    // This also checks the new databases.
    transfers::check(&server);
    server.stop();
    fixture.server.stop();
}

#[test]
fn partial_restore_never_starts_and_is_completed_in_place() {
    let mut fixture = Fixture::start();
    let mut rng = Rng::new(seed::of_run("postgres_in_place"));
    let workload = fixture.start_workload();
    let (id, committed) = fixture.backup();
    workload.kill();

    // Kill a restore partway through.
    let mut round = 0;
    let to = loop {
        round += 1;
        assert!(round <= 20, "no restore could be killed partway through");
        let to = fixture.path(&format!("half{round}"));
        let mut command = fixture.cluster.command(&fixture.cluster.binaries().ctl());
        command.args(fixture.restore_args(&id, &to, &[]));
        let process = Process::start("restore", command, None);
        wait::until("the restore to begin", || {
            (to.join("base").exists() || process.exited().is_some()).then_some(())
        });
        wait::pause_for(Duration::from_millis(rng.below(100)));
        process.kill();
        // The control file is restored last, so its absence shows that the restore is incomplete.
        if !to.join("global/pg_control").exists() {
            break to;
        }
    };
    // The startup error depends on how far the restore got. The check below shows that the completed directory does
    // start.
    eprintln!("not started: {}", fixture.server_at(&to).fails_to_start());
    let refused = fixture.restore(&id, &to, &[]).expect_code(CONFLICT);
    assert!(refused.stderr.contains("--in-place"), "{}", refused.stderr);
    let _ = fixture.restore(&id, &to, &["--in-place", "--yes"]).ok();
    fixture.assert_restored(&to, committed);

    // An in-place restore is refused while the server is running.
    let mut running = fixture.server_at(&to);
    running.start();
    let refused = fixture
        .restore(&id, &to, &["--in-place", "--yes"])
        .expect_code(CONFLICT);
    assert!(refused.stderr.contains("server is running"), "{}", refused.stderr);
    running.stop();

    // Restore in place over a copy that is damaged and has diverged.
    damage_files(&to.join("base"), &mut rng);
    damage_files(&fixture.path(&format!("half{round}.tablespace")), &mut rng);
    fs::write(to.join("base/1/99999"), "of nobody").unwrap();
    let report = fixture
        .restore(&id, &to, &["--in-place", "--yes", "-o", "json"])
        .ok()
        .json();
    assert!(to.join("pg_wal.before-restore-1").exists());
    assert!(!to.join("base/1/99999").exists());
    let (bytes, kept) = (
        report["bytes"].as_u64().unwrap(),
        report["bytes_kept"].as_u64().unwrap(),
    );
    eprintln!("in place: {kept} of {bytes} bytes were reused");
    assert!(kept * 2 > bytes);
    fixture.assert_restored(&to, committed);

    // The data directory of another PostgreSQL cluster is not modified.
    let other = Server::init(fixture.base.path(), "other");
    let before = fs::read(other.data().join("global/pg_control")).unwrap();
    let refused = fixture
        .restore(&id, other.data(), &["--in-place", "--yes"])
        .expect_code(CONFLICT);
    assert!(refused.stderr.contains("belongs to"), "{}", refused.stderr);
    assert_eq!(fs::read(other.data().join("global/pg_control")).unwrap(), before);
    fixture.server.stop();
}

/// Damages files at random: overwrites bytes, truncates files or deletes them.
fn damage_files(dir: &Path, rng: &mut Rng) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            damage_files(&path, rng);
            continue;
        }
        if !rng.chance(0.3) {
            continue;
        }
        let file = File::options().write(true).open(&path).unwrap();
        let len = file.metadata().unwrap().len();
        match rng.index(3) {
            // Most of a large file stays intact and need not be fetched again.
            _ if len > LARGE_FILE_LEN => file.write_all_at(b"scribbled", rng.below(len)).unwrap(),
            0 => file.write_all_at(b"scribbled", rng.below(len.max(1))).unwrap(),
            1 => file.set_len(len / 2).unwrap(),
            _ => fs::remove_file(&path).unwrap(),
        }
    }
}
