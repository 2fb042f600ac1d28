//! Tests the replay of a logical stream into each kind of target, and the test restore that compares it with a dump.

use super::{AGENT, NOT_RECOVERABLE, Protected, SOURCE, contents, options};
use holdfast_integration::harness::{
    Cluster, Output,
    exit_code::CONFLICT,
    managed::{ADMIN, BACKUP, DATABASE, Flavor, Managed, programs},
};
use holdfast_integration::wait;
use std::process::Command;

const ORDERS: &str =
    "CREATE TABLE orders (id int PRIMARY KEY, note text); INSERT INTO orders VALUES (1), (2)";
const IDS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM orders";

#[track_caller]
fn assert_reports(output: &Output, expected: &str) {
    let text = output.text() + &output.stderr;
    assert!(text.contains(expected), "{expected:?} is not in {text}");
}

fn test_restore(protected: &Protected) -> Output {
    (protected.cluster).ctl(["verify", SOURCE, "--test-restore", "--wait"])
}

fn replays_every_kind_of_table(major: u32) {
    let db = Managed::new(Flavor::Rds, major, "");
    db.sql(include_str!("replay/schema.sql"));
    let protected = Protected::on(Cluster::start_with(options(&db)), db, "exclude_tables: [noise]");
    let (cluster, db) = (&protected.cluster, &protected.db);
    db.sql(include_str!("replay/changes.sql"));
    let (time, expected) = (db.now(), contents(db, DATABASE));
    db.sql("INSERT INTO cache VALUES (2); TRUNCATE orders RESTART IDENTITY CASCADE");
    protected.wait_recoverable(&db.now());

    // The archive in a directory has the definitions of the dump and the rows of the target time.
    let dir = cluster.dir().join("restored");
    let restore = ["restore", SOURCE, "--at", &time, "--to", dir.to_str().unwrap()];
    let output = cluster.ctl(restore).ok();
    assert_reports(&output, "cache");
    assert_reports(&output, "large objects");
    assert_reports(&cluster.ctl(restore), "not empty");
    let run = |program: &str, database: &str, arguments: &[&str]| {
        let mut command = Command::new(programs(major).join(program));
        command
            .arg(format!("--dbname={} dbname={database}", db.connection()))
            .args(arguments);
        Output::of(command).ok().text()
    };
    db.execute("CREATE DATABASE manual");
    let archive = dir.join("postgres-dump/shop.dump");
    run("pg_restore", "manual", &["--jobs=2", archive.to_str().unwrap()]);
    assert_eq!(contents(db, "manual"), expected);

    let _ = protected.restore_as("copy", &["--at", &time]).ok();
    assert_eq!(contents(db, "copy"), expected);
    let definitions = |database| {
        let script = run("pg_dump", database, &["--schema-only"]);
        // The lines `\restrict` and `\unrestrict` contain a random key.
        Vec::from_iter(
            script
                .lines()
                .filter(|line| !line.contains("restrict "))
                .map(String::from),
        )
    };
    assert_eq!(definitions("copy"), definitions(DATABASE));
    // A sequence continues after its column only if it was reset before the next check.
    let state = "SELECT nextval('tickets'), nextval('items_id_seq') IN (4, 501), nextval('orders_id_seq'), (TABLE total), \
                 (TABLE cache), encode(lo_get(4711), 'escape'), current_setting('work_mem')";
    assert_eq!(db.query_in("copy", state), "8|t|8|5|1|large|7MB");

    let _ = cluster.backup(SOURCE).ok();
    // The test itself waits for the stream to reach the dump.
    assert_reports(&test_restore(&protected).ok(), "the same rows in 9 tables");
}

#[test]
fn every_kind_of_table_is_replayed_and_keeps_its_definition() {
    replays_every_kind_of_table(15);
}

#[test]
#[ignore = "needs other versions of PostgreSQL"]
fn the_oldest_and_newest_versions_are_replayed() {
    [13, 16, 18].into_iter().for_each(replays_every_kind_of_table);
}

#[test]
fn agents_tables_and_offline_recoveries_replay_a_latin1_database() {
    let db = Managed::new(Flavor::Rds, 15, "");
    db.execute("DROP DATABASE shop");
    db.execute("CREATE DATABASE shop OWNER app TEMPLATE template0 ENCODING LATIN1 LOCALE 'C'");
    db.sql(&format!(
        "{ORDERS}; CREATE TABLE U&\"caf\\00e9\" (U&\"th\\00e9\" text PRIMARY KEY)"
    ));
    let mut cluster = Cluster::start_with(options(&db));
    let sections = format!(
        "{}[postgres_dump.target]\nconnection = '{}'\nallow_restore = true\n",
        db.section("main", BACKUP),
        db.connection()
    );
    cluster.add_dump_agent(AGENT, &sections);
    let protected = Protected { cluster, db };
    let (cluster, db) = (&protected.cluster, &protected.db);
    let ctl = |line: String| cluster.ctl(line.split(' '));
    protected.apply("");
    protected.wait_protected();
    db.sql(
        "INSERT INTO orders VALUES (3, chr(233)); INSERT INTO U&\"caf\\00e9\" VALUES (chr(255));
         UPDATE U&\"caf\\00e9\" SET U&\"th\\00e9\" = chr(254)",
    );
    let time = db.now();
    db.sql("DELETE FROM orders WHERE id > 1");
    protected.wait_recoverable(&db.now());

    let on_agent = format!("restore {SOURCE} --agent {AGENT} --at {time}");
    let _ = ctl(format!("{on_agent} --into target --database shop --as copy")).ok();
    let values = "SELECT ascii(U&\"th\\00e9\"), ascii(note) FROM U&\"caf\\00e9\", orders WHERE id = 3";
    assert_eq!(db.query_in("copy", values), "254|233");
    let dir = cluster.dir().join("agent-restores/shop");
    assert_reports(
        &ctl(format!("{on_agent} --to {}", dir.display())).ok(),
        "replayed 3 changes",
    );
    assert!(dir.join("postgres-dump/shop.dump").exists());

    let (into, snapshot) = (db.connection(), cluster.snapshots(SOURCE).remove(0));
    let (store, kit) = (cluster.store_dir(), cluster.kit());
    let recover = [
        "recover",
        "--from",
        store.to_str().unwrap(),
        "--kit",
        kit.to_str().unwrap(),
        &snapshot,
    ];
    let target = [
        "--latest",
        "--into",
        &into,
        "--database",
        DATABASE,
        "--as",
        "latest",
    ];
    let _ = cluster.ctl(recover.iter().chain(&target)).ok();
    assert_eq!(db.query_in("latest", IDS), "1");

    let into = format!("{into} dbname={DATABASE}");
    let table = [
        "restore",
        SOURCE,
        "--at",
        &time,
        "--into",
        &into,
        "--table",
        "public.orders",
    ];
    let _ = cluster.ctl(table).ok();
    assert_eq!(db.sql(IDS), "1 2 3");
}

#[test]
fn a_streamed_database_is_replaced_and_protected_again() {
    let protected = Protected::start(ORDERS);
    let db = &protected.db;
    let time = db.now();
    db.sql("DELETE FROM orders");
    protected.wait_recoverable(&db.now());
    let replace = |options: &str| {
        let line = format!(
            "restore {SOURCE} --at {time} --into {} --password-file {} --tls-ca-file {} --replace {options}",
            db.url(ADMIN, "postgres"),
            db.password_file().display(),
            db.ca_file().display()
        );
        protected.cluster.ctl(line.split_whitespace())
    };

    // The role may neither end the agent's sessions nor drop its slot. The exit code 11 is a conflict.
    db.execute(
        "REVOKE backup FROM master; REVOKE pg_signal_backend FROM rds_superuser; ALTER ROLE master NOREPLICATION",
    );
    let remedy = "GRANT pg_signal_backend TO master";
    for options in ["--dry-run", ""] {
        assert_reports(&replace(options).expect_code(CONFLICT), remedy);
    }
    db.execute(remedy);
    assert_reports(&replace("").ok(), "was renamed to holdfast_replaced_");
    assert_eq!(db.sql(IDS), "1 2");

    protected.wait_protected();
    let old_slots = "SELECT count(*) FROM pg_replication_slots WHERE database <> 'shop'";
    assert_eq!(db.number(old_slots), 0);
}

#[test]
fn a_refusal_names_the_nearest_time_and_accept_loss_replays_what_still_fits() {
    let mut protected = Protected::start(ORDERS);
    protected.cluster.kill_agent(AGENT);
    protected.db.sql("INSERT INTO orders VALUES (3)");
    protected
        .db
        .sql("ALTER TABLE orders ALTER id TYPE int USING id + 10; INSERT INTO orders VALUES (4)");
    let time = protected.db.now();
    protected.cluster.start_agent(AGENT, None);
    protected.wait_protected();

    let refusal = protected.dry_run(&time).expect_code(NOT_RECOVERABLE).stderr;
    let (_, nearest) = refusal
        .split_once("nearest recoverable time is ")
        .expect(&refusal);
    let _ = protected.dry_run(nearest.split(';').next().unwrap()).ok();
    let output = protected
        .restore_as("copy", &["--at", &time, "--accept-loss"])
        .ok();
    assert_reports(&output, "(unverified)");
    assert_reports(&output, "follow a change of their definitions: public.orders");
    assert_eq!(protected.db.query_in("copy", IDS), "1 2 3");
    assert_reports(&test_restore(&protected).ok(), "the stream was not tested");
    let _ = protected.cluster.backup(SOURCE).ok();
    assert_reports(&test_restore(&protected).ok(), "the same rows in 1 table");
}

#[test]
fn a_test_restore_catches_a_change_that_the_stream_lacks() {
    let db = Managed::new(Flavor::Rds, 15, "");
    db.query_in(DATABASE, "CREATE EXTENSION pg_surgery");
    db.sql(&format!("{ORDERS}; CREATE TABLE intact AS SELECT 1 AS id"));
    let protected = Protected::on(Cluster::start_with(options(&db)), db, "");
    let db = &protected.db;
    // Logical decoding does not see this deletion.
    db.query_in(DATABASE, "SELECT heap_force_kill('orders', '{\"(0,1)\"}')");
    db.sql("INSERT INTO orders VALUES (3); INSERT INTO intact VALUES (2)");
    let _ = protected.cluster.backup(SOURCE).ok();
    protected.wait_recoverable(&db.now());

    let output = test_restore(&protected);
    assert_ne!(output.code, 0, "{output:?}");
    assert_reports(
        &output,
        r#"different rows in "public"."orders" (2 rows dumped, 3 replayed);"#,
    );

    // The first dump of a new range is not compared, so its test does not clear the failure.
    db.set("synchronous_standby_names", "*");
    wait::until("the range to end", || {
        (db.number("SELECT count(*) FROM pg_replication_slots") == 0).then_some(())
    });
    db.set("synchronous_standby_names", "");
    protected.wait_protected();
    assert_reports(&test_restore(&protected).ok(), "stream was skipped");
    let status = protected.cluster.ctl(["status", "-o", "json"]);
    assert_reports(&status, "the later ones skipped the stream");
}
