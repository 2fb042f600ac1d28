//! Runs the sections of `deploy/examples/commands.toml` against real databases.

use super::{add_agent, apply};
use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Output, Process,
        exit_code::{FAILURE, FINDINGS},
    },
    wait,
};
use std::{fs, path::Path};

const EXAMPLES: &str = include_str!("../../../../../deploy/examples/commands.toml");

fn run(cluster: &Cluster, program: &str, arguments: &[&str]) -> Output {
    let mut command = cluster.command(Path::new(program));
    command.args(arguments);
    Output::of(command)
}

#[test]
fn sqlite_is_restored_and_a_damaged_database_fails_the_backup() {
    let mut cluster = Cluster::start();
    let examples = EXAMPLES
        .replace("/var/lib/app", "DIR")
        .replace("user = \"app\"", "");
    add_agent(&mut cluster, &examples);
    apply(&cluster, &["sqlite"]);
    let sql = |file: &str, sql: &str| run(&cluster, "sqlite3", &[file, sql]).ok().text();
    sql(
        "app.db",
        "PRAGMA journal_mode = WAL; PRAGMA user_version = 7; PRAGMA application_id = 42; \
         CREATE TABLE t (id INTEGER PRIMARY KEY, data BLOB, name TEXT); \
         CREATE INDEX names ON t (name); \
         INSERT INTO t SELECT value, randomblob(500), 'é''' || char(10) || value FROM generate_series(1, 2000)",
    );
    let _ = ctl(&cluster, "check db1/sqlite").ok();
    let _ = cluster.backup("db1/sqlite").ok();
    assert_reports(
        ctl(&cluster, "verify db1/sqlite --test-restore --wait"),
        0,
        "accepted",
    );
    let restore = || ctl(&cluster, "restore db1/sqlite --agent db1 --into sqlite");
    let _ = restore().ok();
    assert_eq!(
        sql("restored.db", ".sha3sum --schema"),
        sql("app.db", ".sha3sum --schema")
    );
    assert_eq!(
        sql(
            "restored.db",
            "PRAGMA user_version; PRAGMA application_id; PRAGMA journal_mode"
        ),
        "7\n42\nwal\n"
    );
    // A second restore fails, because the restored database exists already.
    assert_reports(restore(), FAILURE, "exited with status 1");

    // sqlite3 exits with status 0 although it cannot read these pages.
    let mut bytes = fs::read(cluster.dir().join("app.db")).unwrap();
    bytes[400_000..440_000].fill(0);
    fs::write(cluster.dir().join("app.db"), bytes).unwrap();
    assert_reports(
        cluster.backup("db1/sqlite"),
        FAILURE,
        "backup command of [command.sqlite]",
    );
    assert_eq!(cluster.snapshots("db1/sqlite").len(), 1);

    // sqlite3 accepts an empty file as a database. The backup reports the shrunken output, and the test restore fails.
    fs::write(cluster.dir().join("app.db"), "").unwrap();
    assert_reports(cluster.backup("db1/sqlite"), FINDINGS, "output shrank");
    assert!(ctl(&cluster, "status").text().contains("output shrank"));
    let tested = ctl(&cluster, "verify db1/sqlite --test-restore --wait");
    assert_reports(tested, FAILURE, "exited with status 1");
}

#[test]
#[ignore = "needs MariaDB: integration/run.sh --long"]
fn mariadb_is_restored_after_its_database_was_dropped() {
    let mut cluster = Cluster::start();
    let dir = cluster.dir().display().to_string();
    let (data, socket) = (
        format!("--datadir={dir}/mariadb"),
        format!("socket={dir}/mariadb.sock"),
    );
    let user = run(&cluster, "id", &["-un"]).ok().text();
    let user = format!("--user={}", user.trim());
    let install = [
        "--no-defaults",
        &data,
        &user,
        "--auth-root-authentication-method=normal",
    ];
    let _ = run(&cluster, "mariadb-install-db", &install).ok();
    let mut server = cluster.command(Path::new("/usr/sbin/mariadbd"));
    server.args([
        "--no-defaults",
        &data,
        &user,
        &format!("--{socket}"),
        "--skip-networking",
    ]);
    let server = Process::start("mariadb", server, None);
    fs::write(
        cluster.dir().join("mariadb.cnf"),
        format!("[client]\nuser=root\n{socket}\n"),
    )
    .unwrap();
    add_agent(&mut cluster, &EXAMPLES.replace("/etc/holdfast", "DIR"));
    apply(&cluster, &["mariadb"]);

    let sql = |sql: &str| run(&cluster, "mariadb", &["--defaults-file=mariadb.cnf", "-e", sql]);
    wait::until("MariaDB to start", || (sql("SELECT 1").code == 0).then_some(()));
    let _ = sql(
        "CREATE DATABASE shop; USE shop; CREATE TABLE t (id INT PRIMARY KEY, data BLOB); \
         INSERT INTO t SELECT seq, UNHEX(SHA2(seq, 512)) FROM seq_1_to_50000; \
         CREATE FUNCTION answer() RETURNS INT DETERMINISTIC RETURN 42",
    )
    .ok();
    let state = || {
        sql("CHECKSUM TABLE shop.t EXTENDED; SELECT shop.answer()")
            .ok()
            .text()
    };
    let before = state();
    let _ = cluster.backup("db1/mariadb").ok();
    let _ = sql("DROP DATABASE shop").ok();
    assert_reports(cluster.backup("db1/mariadb"), FAILURE, "exited with status 2");
    let _ = ctl(&cluster, "restore db1/mariadb --agent db1 --into mariadb").ok();
    assert_eq!(state(), before);
    server.terminate();
}
