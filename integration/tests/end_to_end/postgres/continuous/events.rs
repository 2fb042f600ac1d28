//! Tests `events`, `restore --before` and `undo` with a logical stream.

use super::{AGENT, ALLOW_UNDO, NOT_RECOVERABLE, Protected, SOURCE, contents};
use crate::sources::redis::assert_reports;
use holdfast_core::ErrorKind;
use holdfast_integration::harness::{
    managed::{DATABASE, Flavor, Managed},
    stdout_of,
};
use serde_json::Value;
use std::process::Command;

const SCHEMA: &str = r#"CREATE TABLE orders (id int PRIMARY KEY, state text);
    CREATE TABLE "Small" (id int PRIMARY KEY); CREATE TABLE child (id int PRIMARY KEY REFERENCES "Small");
    CREATE TABLE log (id serial PRIMARY KEY);
    INSERT INTO orders SELECT generate_series(1, 3000); INSERT INTO "Small" SELECT generate_series(1, 200); ANALYZE"#;

fn events(protected: &Protected, options: &[&str]) -> Value {
    let command = [&["events", SOURCE, "-o", "json"], options].concat();
    protected.cluster.ctl(command).ok().json()
}

fn items(listing: &Value) -> &[Value] {
    listing["items"].as_array().unwrap()
}

fn summary(item: &Value) -> String {
    let all = std::iter::once(item).chain(item["others"].as_array().unwrap());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let parts = all.map(|damage| {
        format!(
            "{} {} {}",
            text(&damage["kind"]),
            text(&damage["name"]),
            damage["count"]
        )
    });
    parts.collect::<Vec<_>>().join(", ")
}

#[test]
fn accidents_are_listed_and_restored_to_the_preceding_commit() {
    let protected = Protected::start(SCHEMA);
    let (cluster, db) = (&protected.cluster, &protected.db);
    db.sql("BEGIN; DELETE FROM orders; ROLLBACK");
    db.sql("UPDATE orders SET state = 'paid' WHERE id < 1000");
    let accidents = [
        (
            r#"DELETE FROM "Small" WHERE id > 50"#,
            r#"mass-delete public."Small" 150"#,
        ),
        (
            "UPDATE orders SET state = 'lost' WHERE id > 2000",
            "mass-update public.orders 1000",
        ),
        (
            r#"TRUNCATE "Small" CASCADE"#,
            r#"truncate public."Small" 50, truncate public.child null"#,
        ),
    ];
    let signal_sender = |signal: &str| {
        let sender = db.wait_for_session("backend_type = 'walsender' AND query LIKE 'START_REPLICATION%'");
        stdout_of(Command::new("sh").args(["-c", &format!("kill {signal} {sender}")]));
    };
    let mut states = Vec::new();
    for (index, (statement, _)) in accidents.iter().enumerate() {
        db.sql("INSERT INTO log DEFAULT VALUES");
        states.push(contents(db, DATABASE));
        if index == 1 {
            // This dump contains the accident, although its position in the stream precedes it.
            signal_sender("-STOP");
            db.sql(statement);
            let backup = cluster.backup(SOURCE);
            signal_sender("-CONT");
            let _ = backup.ok();
        } else {
            db.sql(statement);
        }
    }
    protected.wait_recoverable(&db.now());

    let listing = events(&protected, &[]);
    let found = items(&listing);
    assert_eq!(
        found.iter().map(summary).collect::<Vec<_>>(),
        accidents.map(|(_, expected)| expected)
    );
    assert_eq!(listing["not_scanned"].to_string(), "[]");
    assert!(
        found.iter().all(|item| item["not_recoverable"].is_null()),
        "{listing}"
    );
    assert_eq!(items(&events(&protected, &["--threshold", "999"])).len(), 3);
    let id = |index: usize| found[index]["id"].as_str().unwrap();
    for index in [0, 1] {
        let name = format!("before{index}");
        let _ = protected.restore_as(&name, &["--before", id(index)]).ok();
        assert_eq!(contents(db, &name), states[index], "{index}");
    }

    let restore = |id: &str| cluster.ctl(["restore", SOURCE, "--before", id, "--to", "unused", "--dry-run"]);
    // The truncation joins the deletion if it follows within seconds.
    let advice = format!("next: holdfastctl undo {SOURCE} tx-");
    assert_reports(cluster.ctl(["events", SOURCE]), 0, &advice);
    let _ = restore(id(2)).ok();
    let (head, offset) = id(0).rsplit_once('-').unwrap();
    let mistyped = format!("{head}-{}", offset.parse::<u64>().unwrap() + 1);
    assert_reports(restore(&mistyped), NOT_RECOVERABLE, "do not contain event");

    db.sql("BEGIN; TRUNCATE log; ALTER TABLE log ADD note text; ALTER TABLE log DROP note; COMMIT");
    let listed = protected.events(&[]);
    let (event, earlier) = listed.split_last().unwrap();
    assert!(
        event["not_recoverable"].is_string() && earlier == found,
        "{listed:?}"
    );
    assert_reports(
        restore(event["id"].as_str().unwrap()),
        NOT_RECOVERABLE,
        "--accept-loss",
    );
}

/// The ID of the newest event, which must have this summary.
#[track_caller]
fn newest(protected: &Protected, expected: &str) -> String {
    let event = protected.events(&[]).pop().unwrap();
    assert_eq!(summary(&event), expected);
    event["id"].as_str().unwrap().into()
}

#[test]
fn drops_are_listed_restored_and_undone_although_the_agent_was_down() {
    let mut protected = Protected::start(&format!(
        "{SCHEMA}; CREATE SCHEMA books; CREATE TYPE books.kind AS ENUM ('a');
         CREATE TABLE books.entries (id serial PRIMARY KEY, kind books.kind) PARTITION BY RANGE (id);
         CREATE TABLE books.all_entries PARTITION OF books.entries DEFAULT; GRANT SELECT ON books.entries TO master;
         CREATE SEQUENCE books.numbers"
    ));
    protected.db.execute(ALLOW_UNDO);
    protected.cluster.kill_agent(AGENT);
    protected.db.sql(
        "INSERT INTO books.entries (kind) VALUES ('a'), ('a'); UPDATE orders SET state = 'paid' WHERE id < 9",
    );
    let expected = contents(&protected.db, DATABASE);
    protected
        .db
        .sql("DROP SCHEMA books CASCADE; ALTER TABLE orders DROP state");
    protected.cluster.start_agent(AGENT, None);
    let id = newest(
        &protected,
        "drop-table books.all_entries null, drop-column public.orders.state 3000",
    );
    let db = &protected.db;
    for name in ["first", "second"] {
        assert_reports(protected.restore_as(name, &["--before", &id]), 0, "unverified");
        assert_eq!(contents(db, name), expected);
    }

    // A later migration creates the schema and the column again, and the application uses the column.
    db.sql("CREATE SCHEMA books; ALTER TABLE orders ADD state text; UPDATE orders SET state = 'later' WHERE id = 1");
    assert_reports(
        protected.undo(&id, &["--yes"]),
        ErrorKind::Conflict.exit_code().into(),
        "1 conflict",
    );
    db.sql("UPDATE orders SET state = NULL");
    assert_reports(
        protected.undo(&id, &["--dry-run"]),
        0,
        "would undo the changes to 10 rows",
    );
    assert_reports(protected.undo(&id, &["--yes"]), 0, "unverified");
    assert_eq!(contents(db, DATABASE), expected);
    let later = "INSERT INTO books.entries DEFAULT VALUES RETURNING id, nextval('books.numbers'), has_table_privilege('master', 'books.entries', 'SELECT')";
    assert_eq!(db.sql(later), "3|1|t");
    protected.assert_restores(&protected.wait_protected(), &contents(db, DATABASE));
}

#[test]
fn an_undo_keeps_later_work_is_recorded_and_refuses_what_it_cannot_know() {
    let protected = Protected::start(&format!("{SCHEMA}; CREATE TABLE notes AS SELECT 1 AS id"));
    let (cluster, db) = (&protected.cluster, &protected.db);
    db.sql("UPDATE orders SET state = 'lost'; UPDATE notes SET id = 2");
    db.sql("UPDATE orders SET state = 'later' WHERE id = 1; INSERT INTO orders VALUES (5000, 'lost')");
    let id = newest(&protected, "mass-update public.orders 3000");
    let [denied, unsupported, conflict] =
        [ErrorKind::Denied, ErrorKind::Unsupported, ErrorKind::Conflict].map(|kind| kind.exit_code().into());
    assert_reports(cluster.ctl(["undo", SOURCE, &id]), unsupported, "--into URL");
    assert_reports(
        protected.undo(&id, &["--yes"]),
        unsupported,
        "--skip-table public.notes",
    );
    let options = ["--yes", "--skip-table", "public.notes"];
    assert_reports(protected.undo(&id, &options), denied, "may set this parameter");
    db.execute(ALLOW_UNDO);
    assert_reports(protected.undo(&id, &options), conflict, "1 conflict");
    let other = Managed::new(Flavor::Rds, 15, "");
    let elsewhere = format!("{} dbname={DATABASE}", other.connection());
    assert_reports(
        cluster.ctl(["undo", SOURCE, &id, "--into", &elsewhere]),
        conflict,
        "not the cluster",
    );

    let file = cluster.dir().join("conflicts");
    let _ = protected
        .undo(
            &id,
            &[
                &options[..],
                &["--skip-conflicts", "--conflicts", file.to_str().unwrap()],
            ]
            .concat(),
        )
        .ok();
    let states = "SELECT string_agg(id || state, ' ' ORDER BY id) FROM orders";
    assert_eq!(db.sql(states), "1later 5000lost");
    let listed = protected.events(&[]);
    assert!(
        listed.len() == 1 && listed[0]["partly_undone_at"].is_string(),
        "{listed:?}"
    );
    db.sql("UPDATE orders SET state = 'lost' WHERE id = 2");
    assert_reports(protected.undo(&id, &options), 0, "was already undone at");
    assert_eq!(db.sql(states), "1later 2lost 5000lost");
}

#[test]
fn the_advice_for_an_event_in_a_gap_works_as_printed() {
    let protected = Protected::start(SCHEMA);
    let (cluster, db) = (&protected.cluster, &protected.db);
    db.sql("BEGIN; DELETE FROM orders; ALTER TABLE log ADD note text; COMMIT");
    protected.wait_protected();
    let advice = cluster.ctl(["events", SOURCE]).ok().stderr;
    let url = format!("{} dbname={DATABASE}", db.connection());
    let command = |introduction: &str| {
        let line = advice
            .lines()
            .find(|line| line.starts_with(introduction))
            .expect(&advice);
        let words = line.split_once("holdfastctl ").unwrap().1.split(' ');
        words.map(|word| if word == "URL" { url.as_str() } else { word })
    };
    assert_reports(cluster.ctl(command("or, without verification")), 0, "unverified");
    let _ = cluster.ctl(command("next, unless").chain(["--yes"])).ok();
    assert_eq!(db.sql("SELECT count(*) FROM orders"), "3000");
}

#[test]
fn a_repeated_undo_deletes_no_identical_later_row() {
    let protected = Protected::start(&format!(
        "{SCHEMA}; CREATE TABLE notes (note text); ALTER TABLE notes REPLICA IDENTITY FULL"
    ));
    let db = &protected.db;
    db.execute(ALLOW_UNDO);
    db.sql("DELETE FROM orders; INSERT INTO notes VALUES ('cleaned')");
    db.sql("INSERT INTO notes VALUES ('cleaned')");
    let id = newest(&protected, "mass-delete public.orders 3000");
    let undo = |more: &[&str]| protected.undo(&id, &[&["--yes", "--remove-from=*"], more].concat());
    let _ = undo(&[]).ok();
    assert_reports(undo(&[]), 0, "was already undone at");
    assert_reports(undo(&["--again"]), 0, "may be later work");
    assert_eq!(db.sql("SELECT count(*) FROM notes"), "1");
}

#[test]
fn a_repeated_retry_deletes_no_identical_later_row() {
    let protected = Protected::start(&format!(
        "{SCHEMA}; CREATE TABLE notes (note text); ALTER TABLE notes REPLICA IDENTITY FULL"
    ));
    let db = &protected.db;
    db.execute(ALLOW_UNDO);
    db.sql("DELETE FROM orders; INSERT INTO notes VALUES ('cleaned'), ('cleaned')");
    db.sql("DELETE FROM notes WHERE ctid = '(0,1)'");
    let id = newest(&protected, "mass-delete public.orders 3000");
    let undo = |more: &[&str]| protected.undo(&id, &[&["--yes", "--remove-from=*"], more].concat());
    let first = undo(&["--skip-conflicts", "-o", "json"]).ok().json();
    let retry = ["--retry", first["conflicts_file"].as_str().unwrap()];
    let _ = undo(&retry).ok();

    db.sql("DELETE FROM notes");
    db.sql("INSERT INTO notes VALUES ('cleaned')");
    assert_reports(undo(&retry), 0, "may be later work");
    assert_eq!(db.sql("SELECT count(*) FROM notes"), "1");
}

#[test]
fn a_rewrite_is_not_taken_for_insertions() {
    let protected = Protected::start(&format!("{SCHEMA}; CREATE TABLE notes AS SELECT 1 AS id"));
    let db = &protected.db;
    db.execute(ALLOW_UNDO);
    db.sql("DELETE FROM orders WHERE id > 1000; ALTER TABLE orders ALTER state TYPE text USING state || ''");
    let id = newest(&protected, "mass-delete public.orders 2000");
    assert_reports(
        protected.undo(&id, &["--yes"]),
        ErrorKind::Unsupported.exit_code().into(),
        "its definition changed",
    );
    db.sql("ALTER TABLE orders ALTER state TYPE text USING state || ''; ALTER TABLE notes ALTER id TYPE bigint; DROP TABLE orders, notes");
    let id = protected.events(&[]).pop().unwrap()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_reports(
        protected.undo(&id, &["--yes"]),
        ErrorKind::Unsupported.exit_code().into(),
        "its definition changed",
    );
    assert_eq!(
        db.sql("SELECT num_nulls(to_regclass('orders'), to_regclass('notes'))"),
        "2"
    );
}

#[test]
fn the_truncation_of_a_partitioned_table_is_undone() {
    let protected = Protected::start(
        "CREATE TABLE parts (id int PRIMARY KEY, note text) PARTITION BY RANGE (id);
         CREATE TABLE all_parts PARTITION OF parts DEFAULT; INSERT INTO parts VALUES (1), (2)",
    );
    protected.db.execute(ALLOW_UNDO);
    protected.db.sql("TRUNCATE parts");
    let event = protected.events(&[]).pop().unwrap();
    let _ = protected.undo(event["id"].as_str().unwrap(), &["--yes"]).ok();
    assert_eq!(protected.db.sql("SELECT sum(id) FROM parts"), "3");
}
