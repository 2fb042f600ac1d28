//! Tests restoring one table, or some of its rows, from a physical backup into the running server.
//!
//! Expected exit codes: 1 is a failure, 11 is a conflict, and 130 is interrupted.

mod destination;
mod several;

use super::NO_FSYNC;
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Archiving, Cluster, Output, Process, Server,
    archiving::SOURCE,
    entries,
    exit_code::{CONFLICT, FAILURE, INTERRUPTED},
    transfers,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{fs, path::PathBuf, process::Command};

const DIGEST: &str = "SELECT count(*), sum(hashtext(o::text)) FROM shop.orders o";

#[test]
fn dropped_table_and_deleted_rows_are_restored_under_load() {
    let rows = if holdfast_integration::seed::long() {
        1_000_000
    } else {
        5000
    };
    let setup = Archiving::start(NO_FSYNC);
    let (cluster, server) = (&setup.cluster, &setup.server);
    server.execute(
        "CREATE SCHEMA shop; CREATE ROLE app; CREATE TABLE shop.heartbeats (at timestamptz);
         CREATE TABLE shop.orders (id bigserial PRIMARY KEY, note text CHECK (note <> 'refused'), amount float8, tags text[]);
         CREATE INDEX ON shop.orders (amount); GRANT SELECT ON shop.orders TO app",
    );
    let _ = cluster.backup(SOURCE).ok();
    server.execute(&format!(
        r"INSERT INTO shop.orders (note, amount, tags) SELECT E'é\n\\.\n' || n, random(), ARRAY['a b', NULL] FROM generate_series(1, {rows}) n;
          INSERT INTO shop.heartbeats VALUES (now())"
    ));
    let expected = (server.query(DIGEST), definition(server));
    let at = server.query(r#"SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')"#);
    // The restores below go back to the time `at`, just before this statement.
    server.execute("DROP TABLE shop.orders");
    setup.archive_all();

    let restores = Restores::new(&setup, at);
    dropped_table_is_restored_under_load(&setup, &restores, rows, &expected);
    let damaged = failure_rolls_back(server, &restores);

    // Ctrl-C also rolls everything back. Here it arrives while the restore waits for a lock.
    let _holder = server.hold("postgres", "LOCK shop.orders IN SHARE MODE");
    interruption_rolls_back(server, &restores, &damaged);
    selected_rows_are_restored(&setup, &restores, &expected.0);
    table_without_a_key_needs_another_name(&restores);
    scratch_servers_archive_nothing(&setup);
}

fn dropped_table_is_restored_under_load(
    setup: &Archiving,
    restores: &Restores<'_>,
    rows: i64,
    expected: &(String, String),
) {
    let server = &setup.server;
    transfers::create_tables(server, "");
    let workload = setup.workload(1, 20);
    assert_reports(restores.run("shop.orders", &[]), 0, &format!("with {rows} rows"));
    assert!(workload.exited().is_none(), "{}", workload.tail(20));
    workload.kill();
    assert_eq!((server.query(DIGEST), definition(server)), *expected);
    assert_eq!(
        server
            .number("SELECT nextval('shop.orders_id_seq')")
            .min(rows + 1),
        rows + 1
    );
}

/// A failure in the last row rolls everything back.
fn failure_rolls_back(server: &Server, restores: &Restores<'_>) -> String {
    server.execute(
        "DELETE FROM shop.orders WHERE id <= 10; UPDATE shop.orders SET note = 'newer' WHERE id = 11;
         ALTER TABLE shop.orders ADD CONSTRAINT obstacle CHECK (id <> 10)",
    );
    let damaged = server.query(DIGEST);
    assert_reports(
        restores.run("shop.orders", &["--where", "id <= 20"]),
        FAILURE,
        "obstacle",
    );
    server.execute("ALTER TABLE shop.orders DROP CONSTRAINT obstacle");
    damaged
}

fn interruption_rolls_back(server: &Server, restores: &Restores<'_>, damaged: &str) {
    server.wait_for_session("wait_event = 'PgSleep'");
    let interrupted = Process::start(
        "holdfastctl",
        restores.table_command("shop.orders", &["--where", "id <= 20"]),
        None,
    );
    server.wait_for_session("wait_event_type = 'Lock' AND application_name = 'holdfast'");
    kill_process(Pid::from_raw(interrupted.pid() as i32).unwrap(), Signal::INT).unwrap();
    let status = holdfast_integration::wait::until("the restore to exit", || interrupted.exited());
    assert_eq!(status.code(), Some(INTERRUPTED), "{}", interrupted.tail(20));
    server.end_held_sessions();
    restores.assert_clean();
    assert_eq!(server.query(DIGEST), damaged);
}

fn selected_rows_are_restored(setup: &Archiving, restores: &Restores<'_>, digest: &str) {
    let (cluster, server) = (&setup.cluster, &setup.server);
    assert_reports(
        restores.run("shop.orders", &["--where", "id <= 20"]),
        0,
        "restored 10 of 20 rows",
    );
    assert_eq!(
        server.query("SELECT note FROM shop.orders WHERE id = 11"),
        "newer"
    );
    let snapshot = cluster.snapshots(SOURCE).remove(0);
    let mut recover = restores.command(&[
        "recover",
        &snapshot,
        "--table",
        "shop.orders",
        "--where",
        "id = 11",
        "--replace",
        "--yes",
    ]);
    recover
        .arg("--from")
        .arg(cluster.store_dir())
        .arg("--kit")
        .arg(cluster.kit());
    assert_reports(Output::of(recover), 0, "restored 1 of 1 row");
    assert_eq!(server.query(DIGEST), digest);
}

fn table_without_a_key_needs_another_name(restores: &Restores<'_>) {
    assert_reports(restores.run("shop.heartbeats", &[]), CONFLICT, "no primary key");
    assert_reports(
        restores.run("shop.heartbeats", &["--as", "old.heartbeats"]),
        0,
        "with 1 row",
    );
}

/// None of the scratch servers that the restores started has archived WAL of its new timeline.
fn scratch_servers_archive_nothing(setup: &Archiving) {
    setup.archive_all();
    assert!(
        setup
            .archived_names()
            .iter()
            .all(|name| name.starts_with("00000001")),
        "{:?}",
        setup.archived_names()
    );
}

fn definition(server: &Server) -> String {
    server.dump(&["--schema-only", "--table=shop.orders"])
}

/// Restores tables into the running server, as they were at one time.
struct Restores<'a> {
    cluster: &'a Cluster,
    temporary: PathBuf,
    connection: String,
    at: String,
}

impl<'a> Restores<'a> {
    fn new(setup: &'a Archiving, at: String) -> Self {
        let temporary = setup.path("tmp");
        fs::create_dir(&temporary).unwrap();
        Self {
            cluster: &setup.cluster,
            temporary,
            connection: setup.server.connection(),
            at,
        }
    }

    fn command(&self, options: &[&str]) -> Command {
        let mut command = self.cluster.command(&self.cluster.binaries().ctl());
        command.env("TMPDIR", &self.temporary).args(options).args([
            "--into",
            &self.connection,
            "--at",
            &self.at,
        ]);
        command
    }

    fn table_command(&self, table: &str, options: &[&str]) -> Command {
        self.command(&[&["restore", SOURCE, "--table", table], options].concat())
    }

    fn assert_clean(&self) {
        assert_eq!(entries(&self.temporary), Vec::<PathBuf>::new());
        let mut dirs = entries("/proc".as_ref())
            .into_iter()
            .filter_map(|path| fs::read_link(path.join("cwd")).ok());
        assert!(
            !dirs.any(|dir| dir.starts_with(&self.temporary)),
            "a scratch server is still running"
        );
    }

    fn run(&self, table: &str, options: &[&str]) -> Output {
        let output = Output::of(self.table_command(table, options));
        self.assert_clean();
        output
    }
}
