//! Backups and restores of files that applications are using, above all SQLite databases.
//!
//! Exit code 3 means a partial backup or restore, and 4 a warning.

mod btrfs;
mod damage;
mod gaps;
mod locks;

use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Process,
        exit_code::{CONFLICT, FINDINGS, PARTIAL},
        restored_root, source_document, stdout_of,
    },
    seed, wait,
};
use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

const SOURCE: &str = "web1/app";
/// The sum of all balances in `bank.py`.
const TOTAL_BALANCE: u64 = 1_000_000;

/// A running `bank.py`.
struct Bank {
    database: PathBuf,
    process: Process,
}

impl Bank {
    fn start(cluster: &Cluster, database: PathBuf, journal_mode: &str, connections: &str) -> Self {
        Self::start_with(cluster, database, &[journal_mode, connections, "off"])
    }

    fn start_with(cluster: &Cluster, database: PathBuf, arguments: &[&str]) -> Self {
        let mut command = cluster.command(Path::new("python3"));
        command.args(["-c", include_str!("live_data/bank.py")]);
        command.arg(&database).args(arguments);
        let process = Process::start("bank", command, None);
        let ready = process.wait_for_line(0, wait::TIMEOUT, |line| line.contains("ready"));
        assert!(ready.is_some(), "{}", process.tail(20));
        Self { database, process }
    }

    /// Waits for another commit, and returns the number of commits. Fails if a write has failed.
    fn next_commit(&self) -> u64 {
        let counter = format!("{}.acknowledged", self.database.display());
        let count = || fs::metadata(&counter).unwrap().len();
        let before = count();
        wait::until("a commit", || {
            assert!(self.process.exited().is_none(), "{}", self.process.tail(20));
            Some(count()).filter(|count| *count > before)
        })
    }

    /// Asserts that the database restored below `target` is intact, balanced, and has at least these commits.
    fn assert_restored(&self, target: &Path, commits: u64) {
        let copy = restored_root(target, &self.database);
        assert_eq!(side_files(&copy), [""; 0]);
        let query = format!(
            "PRAGMA integrity_check; SELECT sum(balance) FROM accounts; SELECT transfers >= {commits} FROM totals"
        );
        assert_eq!(
            sql(&copy, &query),
            format!("ok\n{TOTAL_BALANCE}\n1\n"),
            "{copy:?}"
        );
    }
}

pub(crate) fn sql(database: &Path, statements: &str) -> String {
    stdout_of(Command::new("sqlite3").arg(database).arg(statements))
}

/// Runs statements in a process that is then killed, so that its log or journal remains.
fn sql_and_crash(database: &Path, statements: &str) {
    let script = "import os, sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.executescript(sys.argv[2]); os._exit(0)";
    stdout_of(
        Command::new("python3")
            .args(["-c", script])
            .arg(database)
            .arg(statements),
    );
    assert_ne!(side_files(database), [""; 0]);
}

fn side_files(database: &Path) -> Vec<&'static str> {
    let exists = |suffix: &&str| Path::new(&format!("{}{suffix}", database.display())).exists();
    ["-journal", "-shm", "-wal"].into_iter().filter(exists).collect()
}

/// Starts a cluster whose agent may read the returned directory.
pub(crate) fn setup() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    cluster.add_agent_with("web1", Some("agent-restores/app"), "");
    let root = cluster.dir().join("agent-restores/app");
    (cluster, root)
}

#[test]
fn busy_sqlite_databases_are_saved_consistently() {
    let (cluster, root) = setup();
    cluster.apply(&source_document(SOURCE, &root, &["*.acknowledged"]));
    let banks = [("wal", "keep"), ("wal", "reopen"), ("delete", "keep")].map(|(mode, connections)| {
        Bank::start(
            &cluster,
            root.join(format!("{mode} {connections}?.db")),
            mode,
            connections,
        )
    });
    let (backups, mut complete) = (seed::count(10, 200), 0);
    for _ in 0..backups {
        let commits = banks.each_ref().map(Bank::next_commit);
        let backup = cluster.backup(SOURCE);
        if backup.code != 0 {
            // On an overloaded machine, a copy may find no pause between commits.
            assert_reports(backup, PARTIAL, "it kept changing");
            continue;
        }
        complete += 1;
        let target = tempfile::tempdir_in(cluster.dir()).unwrap();
        let _ = cluster.restore(&cluster.snapshots(SOURCE)[0], target.path()).ok();
        for (bank, commits) in banks.iter().zip(commits) {
            bank.assert_restored(target.path(), commits);
        }
    }
    let commits = banks.each_ref().map(Bank::next_commit);
    println!("{complete} of {backups} snapshots were complete; the applications made {commits:?} commits");
    assert!(complete * 2 > backups);

    // A restore over a database that is in use is refused, and the database keeps its log.
    let restore = ["restore", SOURCE, "--to", "/", "--in-place", "--path"];
    let restored = cluster.ctl(restore.into_iter().chain(banks[0].database.to_str()));
    assert_reports(restored, CONFLICT, "is a SQLite database that is in use");
    assert_eq!(side_files(&banks[0].database), ["-shm", "-wal"]);
    banks[0].next_commit();
}

#[test]
fn side_files_are_merged_in_backups_and_removed_in_restores() {
    let (cluster, root) = setup();
    let (logged, journaled) = (root.join("logged.db"), root.join("journaled.db"));
    let rows = |database: &Path| sql(database, "PRAGMA integrity_check; SELECT count(*) FROM t");
    let fill = "CREATE TABLE t (v); INSERT INTO t SELECT randomblob(100) FROM generate_series(1, 5000)";
    sql(&logged, &format!("PRAGMA journal_mode = WAL; {fill}"));
    sql(&journaled, fill);
    fs::write(root.join("notes"), "text").unwrap();
    fs::write(root.join("notes-journal"), "not a side file").unwrap();
    cluster.apply(&source_document(SOURCE, &root, &["*-wal"]));
    let _ = cluster.backup(SOURCE).ok();
    let first = cluster.snapshots(SOURCE).remove(0);

    // One database has a commit only in its excluded log, and the other has pages of an unfinished transaction.
    sql_and_crash(&logged, "DELETE FROM t WHERE rowid > 10");
    sql_and_crash(
        &journaled,
        "PRAGMA cache_size = 2; BEGIN; DELETE FROM t WHERE rowid % 2 = 0",
    );
    let files = format!(
        "kind: Source\nname: web1/files\nfiles: {{roots: [{logged:?}, \"{}-shm\"]}}\n",
        logged.display()
    );
    cluster.apply(&files);
    let before = holdfast_integration::tree::read(&root);
    for source in [SOURCE, "web1/files"] {
        let _ = cluster.backup(source).ok();
        let target = cluster.dir().join(source);
        let _ = cluster.restore(source, &target).ok();
        let copy = restored_root(&target, &logged);
        assert_eq!((side_files(&copy), rows(&copy)), (Vec::new(), "ok\n10\n".into()));
    }
    holdfast_integration::tree::assert_same("the source", &before, &holdfast_integration::tree::read(&root));
    let copies = restored_root(&cluster.dir().join(SOURCE), &root);
    assert_eq!(rows(&copies.join("journaled.db")), "ok\n5000\n");
    assert!(copies.join("notes-journal").exists());

    // A database that is kept keeps its log. One that is restored loses it, even if its own file is unchanged.
    let restore = |options: &str| {
        let root = root.display();
        ctl(
            &cluster,
            &format!("restore {SOURCE}@{first} --in-place --to {root} --strip-prefix {root} {options}"),
        )
    };
    let _ = restore("--keep-newer").ok();
    assert_reports(
        restore("--dry-run"),
        0,
        "restart any application that has them open: 1",
    );
    assert_eq!(side_files(&logged), ["-shm", "-wal"]);
    assert_reports(
        restore(&format!("--path {}", logged.display())),
        0,
        "logged.db-wal",
    );
    assert_eq!(
        (side_files(&logged), side_files(&journaled)),
        (Vec::new(), vec!["-journal"])
    );
    assert_eq!(rows(&logged), "ok\n5000\n");
    sql_and_crash(&logged, "DELETE FROM t WHERE rowid > 20");
    fs::remove_file(&logged).unwrap();
    let _ = restore("--agent web1").ok();
    for database in [&logged, &journaled] {
        assert_eq!(
            (side_files(database), rows(database)),
            (Vec::new(), "ok\n5000\n".into())
        );
    }

    // The test restore fails for a database that was corrupt when it was saved.
    let test = || ctl(&cluster, &format!("verify {SOURCE} --test-restore --wait"));
    assert_reports(test(), 0, "2 databases passed `integrity_check`");
    // The keys of this index come from a function that the application has redefined, which is not corruption.
    let script = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); \
                  db.create_function('lower', 1, str.upper, deterministic=True); \
                  db.executescript('CREATE TABLE t (v); CREATE INDEX i ON t (lower(v)); INSERT INTO t VALUES (char(97))')";
    stdout_of(
        Command::new("python3")
            .args(["-c", script])
            .arg(root.join("redefined.db")),
    );
    let file = fs::File::options().write(true).open(&journaled).unwrap();
    file.write_all_at(&[0; 8192], 40_960).unwrap();
    let _ = cluster.backup(SOURCE).ok();
    let failure = format!(
        "{}: this SQLite database failed `integrity_check`",
        journaled.display()
    );
    assert_reports(test(), FINDINGS, &failure);
}

#[test]
fn data_that_cannot_be_read_consistently_is_named() {
    let (cluster, root) = setup();
    cluster.apply(&source_document(SOURCE, &root, &["*.acknowledged"]));
    for (dir, files) in [
        ("pg", &["PG_VERSION", "postmaster.pid"][..]),
        ("a/b/c/mysql", &["ibdata1", "ibtmp1"]),
        ("mongo", &["WiredTiger", "mongod.lock"]),
        ("stopped", &["PG_VERSION"]),
    ] {
        fs::create_dir_all(root.join(dir)).unwrap();
        for file in files {
            fs::write(root.join(dir).join(file), "1").unwrap();
        }
    }
    let _ = cluster.backup(SOURCE).expect_code(FINDINGS);
    let printed = ctl(&cluster, &format!("get snapshots {SOURCE} -o json"))
        .ok()
        .text();
    for product in ["PostgreSQL", "MySQL or MariaDB", "MongoDB"] {
        assert_eq!(
            printed.matches(&format!("of a running {product} server")).count(),
            1,
            "{printed}"
        );
    }

    // This application admits no reader, and has no journal on disk. The rate limit makes it write during every read.
    let locked = cluster.dir().join("agent-restores/app/locked");
    fs::create_dir(&locked).unwrap();
    let bank = Bank::start(&cluster, locked.join("bank.db"), "memory", "exclusive");
    let document = source_document("web1/locked", &locked, &["*.acknowledged"]);
    cluster.apply(&format!("{document}limits: {{read_rate: 8MiB/s}}\n"));
    let backup = cluster.backup("web1/locked").expect_code(PARTIAL);
    let printed = backup.text() + &backup.stderr;
    let path = bank.database.display();
    assert!(
        printed.contains(&format!("FAILED {path}: this SQLite database may be corrupt")),
        "{printed}"
    );
    bank.next_commit();
}
