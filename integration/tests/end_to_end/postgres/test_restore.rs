//! Tests that a PostgreSQL test restore gives a correct verdict on a snapshot, and cleans up even if it is killed or
//! cancelled.
//!
//! Expected exit codes: 1 is a failure, 2 is invalid input, 4 is problems found, and 12 is access denied.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Output, Server, Trap,
        archiving::AGENT,
        archiving::SOURCE,
        as_server, entries,
        exit_code::{DENIED, FAILURE, FINDINGS, INVALID},
        transfers,
    },
    wait,
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// How often the agent is killed in one phase until a kill interrupts the job.
const KILLS_PER_PHASE_MAX: usize = 5;

struct Fixture {
    archiving: Archiving,
    scratch: PathBuf,
}

impl Fixture {
    /// Starts an archiving server with a tablespace and several databases, and an agent that may run test restores.
    fn start() -> Self {
        let archiving = Archiving::start(NO_FSYNC);
        let (scratch, tablespace) = (archiving.path("scratch"), archiving.path("space"));
        Server::make_dir(&tablespace);
        let mut fixture = Self { archiving, scratch };
        fixture.configure(|config, fixture| {
            config.insert("scratch".into(), fixture.scratch.to_str().unwrap().into());
            let base = fixture.archiving.base.path().to_str().unwrap();
            config.insert("allow".into(), vec![base].into());
        });
        let server = &fixture.archiving.server;
        server.execute(&format!(
            "CREATE TABLESPACE space LOCATION '{}'",
            tablespace.display()
        ));
        server.execute("CREATE DATABASE shop");
        // These settings are restored with the cluster, and would break every session or check unless overridden.
        server.execute(
            "ALTER DATABASE shop SET default_transaction_read_only = on;
             ALTER DATABASE shop SET statement_timeout = 1",
        );
        server.execute("ALTER DATABASE shop SET session_preload_libraries = 'nowhere'");
        transfers::create_tables(server, "TABLESPACE space");
        server.execute("INSERT INTO transfers (a, b, n) SELECT 1, 1, 0 FROM generate_series(1, 1000)");
        fixture
    }

    /// Changes the agent's configuration and restarts the agent.
    fn configure(&mut self, change: impl FnOnce(&mut toml::Table, &Self)) {
        let path = self.archiving.cluster.agent(AGENT).config.clone();
        let mut config: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
        change(&mut config, self);
        fs::write(&path, toml::to_string(&config).unwrap()).unwrap();
        self.restart_agent();
    }

    fn restart_agent(&mut self) {
        self.archiving.cluster.kill_agent(AGENT);
        self.archiving.cluster.start_agent(AGENT, None);
        self.archiving.cluster.wait_connected(AGENT);
    }

    fn backup(&self) -> String {
        let known_ids = self.archiving.cluster.snapshots(SOURCE);
        let _ = self.archiving.cluster.backup(SOURCE).ok();
        let mut new_ids = self.archiving.cluster.snapshots(SOURCE);
        new_ids.retain(|id| !known_ids.contains(id));
        new_ids.remove(0)
    }

    /// Overwrites one byte of a relation's file and disables checksums, so that the damage goes unnoticed until the
    /// page is used.
    fn damage(&mut self, relation: &str, offset: usize, byte: u8) {
        let server = &mut self.archiving.server;
        server.execute("CHECKPOINT");
        let file = server.query(&format!("SELECT pg_relation_filepath('{relation}')"));
        server.stop();
        let mut disable = as_server(server, Path::new("/usr/lib/postgresql/15/bin/pg_checksums"));
        disable.args(["--disable", "--no-sync", "-D"]).arg(server.data());
        let _ = Output::of(disable).ok();
        let path = server.data().join(file);
        let mut bytes = fs::read(&path).unwrap();
        bytes[offset] = byte;
        fs::write(&path, bytes).unwrap();
        server.start();
    }

    fn test_restore(&self, selector: &str) -> Output {
        self.archiving
            .cluster
            .ctl(["verify", selector, "--test-restore", "--wait", "-o", "json"])
    }

    fn start_test_restore(&self) -> String {
        let started = self.archiving.cluster.ctl(["verify", SOURCE, "--test-restore"]);
        started.ok().text().trim().to_owned()
    }

    /// The processes whose working directory is in the scratch directory.
    fn scratch_processes(&self) -> Vec<PathBuf> {
        let working_dir = |process: &PathBuf| fs::read_link(process.join("cwd")).ok();
        let mut processes = entries(Path::new("/proc"));
        processes.retain(|process| working_dir(process).is_some_and(|dir| dir.starts_with(&self.scratch)));
        processes
    }

    fn wait_for_cleanup(&self) {
        wait::until("the test restore to be cleaned up", || {
            (entries(&self.scratch).is_empty() && self.scratch_processes().is_empty()).then_some(())
        });
    }

    fn describe(&self, kind: &str, name: &str) -> Value {
        let args = ["describe", kind, name, "-o", "json"];
        self.archiving.cluster.ctl(args).ok().rows().remove(0)
    }
}

fn check_state<'a>(test: &'a Value, check: &str) -> &'a Value {
    let checks = test["checks"].as_array().unwrap();
    let found = checks.iter().find(|found| found["name"] == check);
    &found.unwrap_or_else(|| panic!("no {check} in {test:#}"))["state"]
}

#[test]
fn test_restore_replays_wal_and_finds_defects() {
    let mut fixture = Fixture::start();
    add_index_that_needs_a_library(&mut fixture);
    let good = fixture.backup();
    fixture
        .archiving
        .server
        .execute("INSERT INTO transfers (a, b, n) SELECT 1, 1, 0 FROM generate_series(1, 234)");
    fixture.archiving.archive_all();
    let rows = fixture
        .archiving
        .server
        .number("SELECT (SELECT count(*) FROM transfers) + (SELECT count(*) FROM accounts)");

    report_includes_replayed_rows(&fixture, rows);
    text_report_summarises_the_checks(&fixture);
    let job_report = named_snapshot_is_not_replayed_further(&fixture, &good, rows);
    result_is_recorded(&mut fixture, &good, &job_report);
    create_defects(&mut fixture);
    defects_are_found(&fixture);
    fixture.archiving.server.stop();
}

/// Checking this index reads a setting that exists only if the library is preloaded.
fn add_index_that_needs_a_library(fixture: &mut Fixture) {
    let server = &mut fixture.archiving.server;
    server.execute("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements");
    server.stop();
    server.start();
    server.execute(
        "CREATE FUNCTION is_tracked(bigint) RETURNS bool IMMUTABLE LANGUAGE sql
             AS $$ SELECT $1 < current_setting('pg_stat_statements.max')::int $$;
         CREATE INDEX ON transfers (is_tracked(n))",
    );
}

fn report_includes_replayed_rows(fixture: &Fixture, rows: i64) {
    let job_report = fixture.test_restore(SOURCE).ok().json();
    let test = &job_report["test"];
    assert_eq!(test["verdict"], "ok", "{job_report:#}");
    for check in [
        "recovery",
        "checksums",
        "amcheck",
        "constraints",
        "indexes",
        "rows",
    ] {
        assert_eq!(*check_state(test, check), "ok", "{check}: {job_report:#}");
    }
    // The rows written after the backup are included.
    assert_eq!(test["rows"], rows, "{job_report:#}");
    assert_eq!(
        (&test["databases"], &test["tables"]),
        (&4.into(), &2.into()),
        "{job_report:#}"
    );
    assert_eq!(test["recovered"]["timeline"], 2, "{job_report:#}");
    assert!(test["recovered"]["last_commit_at"].is_string(), "{job_report:#}");
    fixture.wait_for_cleanup();
}

fn text_report_summarises_the_checks(fixture: &Fixture) {
    let output = fixture
        .archiving
        .cluster
        .ctl(["verify", SOURCE, "--test-restore", "--wait"])
        .ok();
    eprintln!("{}{}", output.text(), output.stderr);
    for part in [
        ": ok\n",
        "on timeline 2",
        "4 databases, 2 user tables",
        "amcheck      ok",
    ] {
        assert!(output.text().contains(part), "{part}: {}", output.text());
    }
}

/// A named snapshot is replayed only to the end of the backup, where the server starts a new timeline.
fn named_snapshot_is_not_replayed_further(fixture: &Fixture, good: &str, rows: i64) -> Value {
    let job_report = fixture.test_restore(&format!("{SOURCE}@{good}")).ok().json();
    assert_eq!(job_report["test"]["recovered"]["timeline"], 2, "{job_report:#}");
    assert_eq!(job_report["test"]["rows"], rows - 234, "{job_report:#}");
    job_report
}

/// The result is recorded, and survives a controller restart.
fn result_is_recorded(fixture: &mut Fixture, good: &str, job_report: &Value) {
    fixture.archiving.cluster.stop_controller();
    fixture.archiving.cluster.start_controller(None);
    fixture.archiving.cluster.wait_ready();
    fixture.archiving.cluster.wait_connected(AGENT);
    for (kind, name) in [("snapshots", good), ("sources", SOURCE)] {
        let test = &fixture.describe(kind, name)["last_test"];
        assert_eq!(
            (&test["verdict"], &test["snapshot"]),
            (&"ok".into(), &good.into()),
            "{test:#}"
        );
        assert_eq!(test["job"], job_report["id"], "{test:#}");
    }
    let wide = fixture
        .archiving
        .cluster
        .ctl(["get", "snapshots", "-o", "wide"])
        .ok()
        .text();
    // The column shows the verdict and the date, whose year starts with 20.
    assert!(wide.contains("TESTED") && wide.contains("ok 20"), "{wide}");
}

/// Create defects in the source cluster itself, including a damaged index page.
fn create_defects(fixture: &mut Fixture) {
    let server = &fixture.archiving.server;
    server.execute(
        "ALTER TABLE accounts ADD CONSTRAINT positive CHECK (balance > -1000000) NOT VALID;
         CREATE INDEX never_ready ON transfers (n);
         UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'never_ready'::regclass;
         CHECKPOINT",
    );
    // Corrupt the B-tree level of the first page after the meta page. Pages have 8192 bytes, the level is stored in the
    // last 16, and it is 0 for a leaf.
    fixture.damage("accounts_pkey", 2 * 8192 - 8, 77);
}

fn defects_are_found(fixture: &Fixture) {
    let bad = fixture.backup();
    let found = fixture
        .test_restore(&format!("{SOURCE}@{bad}"))
        .expect_code(FINDINGS)
        .json();
    let test = &found["test"];
    assert_eq!(
        (&test["verdict"], &found["state"]),
        (&"findings".into(), &"succeeded".into())
    );
    assert_eq!(test["findings"], 3, "{found:#}");
    let findings = found["findings"].as_array().unwrap();
    for subject in ["postgres.public.accounts_pkey", "positive", "never_ready"] {
        let is_named = |finding: &Value| finding["what"].as_str().unwrap().contains(subject);
        assert!(findings.iter().any(is_named), "{subject}: {found:#}");
    }
    for check in ["amcheck", "constraints", "indexes"] {
        assert_eq!(*check_state(test, check), "findings", "{found:#}");
    }
    assert_eq!(*check_state(test, "checksums"), "not-run", "{found:#}");
    let described = fixture
        .archiving
        .cluster
        .ctl(["describe", "snapshots", &bad])
        .ok();
    eprintln!("{}", described.text());
    let jobs = fixture.archiving.cluster.ctl(["get", "jobs"]).ok().text();
    assert!(jobs.contains("3 findings"), "{jobs}");
    fixture.wait_for_cleanup();
}

#[test]
fn rows_are_read_from_tables_and_other_collations_are_not_damage() {
    let mut fixture = Fixture::start();
    let server = &fixture.archiving.server;
    server.execute(
        "CREATE COLLATION elsewhere (provider = icu, locale = 'de');
         CREATE TABLE words AS SELECT 'a' || i AS word FROM generate_series(1, 300) i;
         CREATE INDEX by_word ON words (word COLLATE elsewhere)",
    );
    // Simulate a host with another ICU version, in which a2 sorts before a10.
    server.execute(
        "UPDATE pg_collation SET colliculocale = 'de-u-kn-true', collversion = '1' WHERE collname = 'elsewhere'",
    );
    // An index-only scan could count this table's rows without reading its pages.
    server.execute(
        "CREATE TABLE wide AS SELECT i, repeat('x', 500) AS text FROM generate_series(1, 1000) i;
         CREATE INDEX ON wide (i)",
    );
    server.execute("VACUUM ANALYZE wide");
    let _ = fixture.backup();
    let job_report = fixture.test_restore(SOURCE).ok().json();
    let test = &job_report["test"];
    assert_eq!(
        (
            &test["verdict"],
            check_state(test, "amcheck"),
            check_state(test, "rows")
        ),
        (&"ok".into(), &"not-run".into(), &"ok".into()),
        "{job_report:#}"
    );
    assert!(
        job_report.to_string().contains("its collations differ"),
        "{job_report:#}"
    );

    // Corrupt the page header's pointer to the end of free space, with a value that no server writes.
    fixture.damage("wide", 3 * 8192 + 15, 0xff);
    let bad = fixture.backup();
    let found = fixture
        .test_restore(&format!("{SOURCE}@{bad}"))
        .expect_code(FINDINGS)
        .json();
    assert_eq!(*check_state(&found["test"], "rows"), "findings", "{found:#}");
    fixture.archiving.server.stop();
}

#[test]
fn refused_test_restore_records_no_verdict() {
    let mut fixture = Fixture::start();
    let id = fixture.backup();

    // Replaying the creation of this tablespace would write into the live server's own directory.
    let late = fixture.archiving.path("late");
    Server::make_dir(&late);
    let server = &fixture.archiving.server;
    server.execute(&format!("CREATE TABLESPACE late LOCATION '{}'", late.display()));
    server.execute("CREATE TABLE in_late TABLESPACE late AS SELECT generate_series(1, 100) AS i");
    fixture.archiving.archive_all();
    let refused = fixture.test_restore(SOURCE).expect_code(FAILURE);
    assert!(
        refused.stderr.contains("creates tablespace"),
        "{}",
        refused.stderr
    );
    assert!(
        refused.stderr.contains(late.to_str().unwrap()),
        "{}",
        refused.stderr
    );
    assert_eq!(
        fixture.archiving.server.number("SELECT count(*) FROM in_late"),
        100
    );
    fixture.wait_for_cleanup();

    // Too little scratch space. This case mounts a tmpfs, so it needs root.
    if rustix::process::geteuid().is_root() {
        let small = fixture.archiving.path("small");
        fs::create_dir_all(&small).unwrap();
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", "size=24m,mode=711", "holdfast-test"])
            .arg(&small);
        let _ = Output::of(mount).ok();
        let mut umount = Command::new("umount");
        umount.arg("-l").arg(&small);
        let selector = format!("{SOURCE}@{id}");
        fixture.configure(|config, _| {
            config.insert("scratch".into(), small.to_str().unwrap().into());
        });
        let refused = fixture.test_restore(&selector);
        let leftovers = entries(&small);
        let _ = Output::of(umount).ok();
        assert_eq!(refused.code, FAILURE, "{}", refused.stderr);
        assert!(
            refused.stderr.contains("nothing was written"),
            "{}",
            refused.stderr
        );
        assert_eq!(leftovers, Vec::<PathBuf>::new());
    }

    // A scratch directory that the server's user cannot access.
    if rustix::process::geteuid().is_root() {
        let closed = fixture.archiving.path("closed");
        fs::create_dir_all(&closed).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        fs::set_permissions(&closed, mode).unwrap();
        fixture.configure(|config, _| {
            config.insert("scratch".into(), closed.join("scratch").to_str().unwrap().into());
        });
        let refused = fixture
            .test_restore(&format!("{SOURCE}@{id}"))
            .expect_code(DENIED);
        assert!(refused.stderr.contains("cannot access"), "{}", refused.stderr);
    }

    fixture.configure(|config, _| {
        config.remove("scratch");
    });
    let refused = fixture.test_restore(SOURCE).expect_code(DENIED);
    assert!(refused.stderr.contains("scratch ="), "{}", refused.stderr);
    for (kind, name) in [("snapshots", id.as_str()), ("sources", SOURCE)] {
        let test = &fixture.describe(kind, name)["last_test"];
        assert!(test.is_null(), "{test:#}");
    }
    let _ = fixture
        .archiving
        .cluster
        .ctl(["verify", "--test-restore"])
        .expect_code(INVALID);
    fixture.archiving.server.stop();
}

/// Kills the agent when a test restore enters `phase`, and waits for the cleanup. Returns whether the job was
/// interrupted: the kill follows the log line, so a job in its last phase can still finish.
fn kill_in_phase(fixture: &mut Fixture, phase: &str) -> bool {
    let agent = fixture.archiving.cluster.agent_process(AGENT);
    agent.arm(Trap::at(phase));
    let job = fixture.start_test_restore();
    wait::until("the agent to be killed", || agent.trap_triggered().then_some(()));
    let leftovers = entries(&fixture.scratch);
    assert!(leftovers.len() <= 1, "{phase}: {leftovers:?}");
    if phase == "test-check" {
        assert!(
            !fixture.scratch_processes().is_empty(),
            "the scratch server should outlive the agent"
        );
    }
    fixture.restart_agent();
    fixture.wait_for_cleanup();
    let ended = fixture.archiving.cluster.wait_for_job(&job, "over", |job| {
        job["state"] == "interrupted" || job["state"] == "succeeded"
    });
    let was_interrupted = ended["state"] == "interrupted";
    assert_eq!(ended["test"].is_null(), was_interrupted, "{ended:#}");
    was_interrupted
}

#[test]
fn killed_or_cancelled_test_restore_leaves_nothing_behind() {
    let mut fixture = Fixture::start();
    let _ = fixture.backup();
    // Unrelated files in the scratch directory are retained.
    let foreign = fixture.scratch.join("test-of-somebody");
    for phase in ["test-restore", "test-recover", "test-check", "test-clean"] {
        let was_interrupted = (0..KILLS_PER_PHASE_MAX).any(|_| kill_in_phase(&mut fixture, phase));
        assert!(was_interrupted, "{phase}: every job finished before its kill");
    }

    fs::create_dir_all(foreign.join("data")).unwrap();
    for phase in ["test-restore", "test-recover", "test-check"] {
        let agent = fixture.archiving.cluster.agent_process(AGENT);
        let mark = agent.mark();
        let job = fixture.start_test_restore();
        agent.wait_for_phase(mark, phase);
        // The job must not finish while the command starts.
        agent.suspend();
        let _ = fixture.archiving.cluster.ctl(["job", "cancel", &job]).ok();
        agent.resume();
        wait::until("only the unrelated files to remain", || {
            (entries(&fixture.scratch) == [foreign.clone()] && fixture.scratch_processes().is_empty())
                .then_some(())
        });
        assert_eq!(fixture.archiving.cluster.job(&job)["state"], "cancelled");
    }
    // After all that, a test restore still completes.
    let job_report = fixture.test_restore(SOURCE).ok().json();
    assert_eq!(job_report["test"]["verdict"], "ok", "{job_report:#}");
    assert_eq!(entries(&fixture.scratch), [foreign]);
    fixture.archiving.server.stop();
}
