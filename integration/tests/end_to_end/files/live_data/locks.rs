//! SQLite databases whose state cannot be derived from the names of their side files, or that cannot be copied.

use super::{SOURCE, setup, side_files, sql, sql_and_crash};
use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Output, Process, entries,
        exit_code::{CONFLICT, FINDINGS, PARTIAL},
        restored_root, source_document,
    },
    wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
};

const FILL: &str = "CREATE TABLE t (v); INSERT INTO t SELECT randomblob(100) FROM generate_series(1, 5000)";
const IN_USE: &str = "is a SQLite database that is in use";

/// Starts a cluster whose source has one database in WAL mode, and backs it up.
fn with_database(name: &str) -> (Cluster, PathBuf) {
    let (cluster, root) = setup();
    sql(&root.join(name), &format!("PRAGMA journal_mode = WAL; {FILL}"));
    cluster.apply(&source_document(SOURCE, &root, &["*-wal"]));
    let _ = cluster.backup(SOURCE).ok();
    (cluster, root.join(name))
}

/// Starts a program that runs `statements` on its connection `db`, and then the Python code `rest`.
fn application(cluster: &Cluster, database: &Path, statements: &str, rest: &str) -> Process {
    let script = format!(
        "import sqlite3, sys, time\ndb = sqlite3.connect(sys.argv[1], isolation_level=None)\n\
         db.executescript(sys.argv[2])\nprint('ready', file=sys.stderr, flush=True)\n{rest}\ntime.sleep(600)"
    );
    let mut command = cluster.command(Path::new("python3"));
    command.args(["-c", &script]).arg(database).arg(statements);
    let process = Process::start("application", command, None);
    let ready = process.wait_for_line(0, wait::TIMEOUT, |line| line == "ready");
    assert!(ready.is_some(), "{}", process.tail(20));
    process
}

/// The target is not `/`, because a restore locks its target against those of other tests.
fn restore_in_place(cluster: &Cluster, options: &[&str]) -> Output {
    let root = cluster.dir().join("agent-restores/app");
    let root = root.to_str().unwrap();
    cluster.ctl(
        [
            "restore",
            SOURCE,
            "--in-place",
            "--to",
            root,
            "--strip-prefix",
            root,
        ]
        .iter()
        .chain(options),
    )
}

fn rows(database: &Path) -> String {
    sql(database, "PRAGMA integrity_check; SELECT count(*) FROM t")
}

#[test]
fn a_database_with_a_hidden_log_is_neither_protected_nor_replaced() {
    let (cluster, database) = with_database("state");
    // As with a bind mount of the file, the application creates the log beside its own path.
    let alias = cluster.dir().join("alias");
    fs::hard_link(&database, &alias).unwrap();
    wait::until("a backup that does not read the file", || {
        let _ = cluster.backup(SOURCE).ok();
        let snapshots = ctl(&cluster, &format!("get snapshots {SOURCE} -o json"))
            .ok()
            .json();
        (snapshots["items"][0]["stats"]["files_unchanged"] == 1).then_some(())
    });
    let running = application(&cluster, &alias, "DELETE FROM t WHERE rowid > 10", "");
    assert_reports(restore_in_place(&cluster, &[]), CONFLICT, IN_USE);
    assert_reports(
        cluster.backup(SOURCE),
        PARTIAL,
        "keeps the write-ahead log elsewhere",
    );
    assert_reports(
        ctl(&cluster, "status --check"),
        FINDINGS,
        "Database was not backed up consistently",
    );

    drop(running);
    assert_eq!(rows(&alias), "ok\n10\n");
    let _ = cluster.backup(SOURCE).ok();
    let _ = ctl(&cluster, "status --check").ok();
}

#[test]
fn a_restore_leaves_open_and_unchanged_databases_alone() {
    let (cluster, database) = with_database("app.db");
    sql_and_crash(&database, "SELECT count(*) FROM t");
    let _ = restore_in_place(&cluster, &[]).ok();
    assert_eq!(side_files(&database), ["-shm", "-wal"]);

    // The snapshot lacks this database.
    let newer = database.with_file_name("newer.db");
    let running = application(
        &cluster,
        &newer,
        "PRAGMA journal_mode = WAL; CREATE TABLE t (v)",
        "",
    );
    let deleting = restore_in_place(&cluster, &["--delete", "--yes"]);
    assert_reports(deleting, PARTIAL, "was not deleted");
    assert!(newer.exists() && side_files(&newer) == ["-shm", "-wal"]);
    drop(running);

    // Only the index is still locked.
    let running = application(&cluster, &database, "DELETE FROM t WHERE rowid > 10", "");
    fs::remove_file(&database).unwrap();
    assert_reports(restore_in_place(&cluster, &[]), CONFLICT, IN_USE);
    drop(running);
    let _ = restore_in_place(&cluster, &[]).ok();
    assert_eq!(rows(&database), "ok\n5000\n");

    // This transaction has no side file.
    let statements = "PRAGMA journal_mode = MEMORY; BEGIN; DELETE FROM t";
    let _running = application(&cluster, &database, statements, "");
    assert_reports(restore_in_place(&cluster, &[]), CONFLICT, IN_USE);
}

/// Puts a file in the place of the directory for temporary copies, which is beside the source's node cache.
fn prevent_copies(dir: &Path) {
    for path in entries(dir) {
        if path.is_dir() {
            prevent_copies(&path);
        } else if path.extension().is_some_and(|extension| extension == "nodes") {
            fs::write(path.with_extension("sqlite"), "").unwrap();
        }
    }
}

#[test]
fn a_log_or_journal_that_cannot_be_merged_is_stored() {
    let (cluster, logged) = with_database("logged.db");
    prevent_copies(&cluster.agent("web1").state_dir);
    let journaled = logged.with_file_name("journaled.db");
    sql(&journaled, FILL);
    sql_and_crash(&logged, "DELETE FROM t WHERE rowid > 10");
    sql_and_crash(
        &journaled,
        "PRAGMA cache_size = 2; BEGIN; DELETE FROM t WHERE rowid % 2 = 0",
    );
    let _ = cluster.backup(SOURCE).ok();
    for _ in 0..2 {
        let _ = restore_in_place(&cluster, &[]).ok();
        assert_eq!(
            [side_files(&logged), side_files(&journaled)],
            [["-wal"], ["-journal"]]
        );
        assert_eq!([rows(&logged), rows(&journaled)], ["ok\n10\n", "ok\n5000\n"]);
    }

    // The log of a root that is a single file is outside the source.
    cluster.apply(&source_document("web1/file", &logged, &[]));
    let _ = cluster.backup("web1/file").ok();
    prevent_copies(&cluster.agent("web1").state_dir);
    sql_and_crash(&logged, "DELETE FROM t WHERE rowid > 5");
    assert_reports(cluster.backup("web1/file"), PARTIAL, "may be corrupt or outdated");
}

#[test]
fn every_restored_row_has_its_attachment() {
    let (cluster, database) = with_database("app.db");
    let upload = "for n in range(50000): open(f'{sys.argv[1]}.{n}', 'w').close(); \
                  db.execute('INSERT INTO t VALUES (?)', (n,)); time.sleep(0.003)";
    let _running = application(
        &cluster,
        &database,
        "PRAGMA synchronous = OFF; DELETE FROM t",
        upload,
    );
    wait::until("an upload", || {
        database.with_file_name("app.db.1").exists().then_some(())
    });
    for _ in 0..3 {
        let _ = cluster.backup(SOURCE).ok();
        let target = tempfile::tempdir_in(cluster.dir()).unwrap();
        let _ = cluster.restore(SOURCE, target.path()).ok();
        let copy = restored_root(target.path(), &database);
        for number in sql(&copy, "SELECT v FROM t").lines() {
            assert!(
                copy.with_file_name(format!("app.db.{number}")).exists(),
                "{number}"
            );
        }
    }
}

#[test]
fn values_that_another_version_computed_are_not_called_corrupt() {
    let (cluster, database) = with_database("app.db");
    for (name, statements) in [
        (
            "float",
            "CREATE VIRTUAL TABLE s USING fts5(v); INSERT INTO s VALUES (13 / 3.0)",
        ),
        (
            "generated",
            "CREATE TABLE t (net, gross REAL AS (round(net * 1.19, 2))); CREATE INDEX i ON t (gross); \
             INSERT INTO t SELECT value / 2.0 FROM generate_series(1, 500)",
        ),
    ] {
        sql(&database.with_file_name(name), statements);
    }
    let _ = cluster.backup(SOURCE).ok();
    let _ = ctl(&cluster, &format!("verify {SOURCE} --test-restore --wait")).ok();
}
