//! Tests table restores into a database that has its own triggers, time zone and default privileges.
//!
//! The number passed to `assert_reports` is the exit code: 1 is a failure, and 11 is a conflict.

use super::restore;
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Cluster, Server,
    exit_code::{CONFLICT, FAILURE},
};

/// Tables whose restore depends on the target's triggers, time zone and default privileges.
pub(super) const LEDGER: &str = "
    CREATE TABLE balance AS SELECT 60 AS total; CREATE SEQUENCE ids;
    CREATE TABLE pay (id int PRIMARY KEY DEFAULT nextval('ids'), amount int,
        o int REFERENCES o DEFERRABLE INITIALLY DEFERRED) PARTITION BY RANGE (id);
    CREATE TABLE pay1 PARTITION OF pay DEFAULT; INSERT INTO pay (amount) VALUES (10), (20), (30);
    CREATE FUNCTION book() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE balance SET total = total + NEW.amount; RETURN NEW; END';
    CREATE TRIGGER book BEFORE INSERT ON pay FOR EACH ROW EXECUTE FUNCTION book();
    CREATE TABLE events AS SELECT timestamptz '2026-03-01 00:00+09' + n * interval '1h' AS at FROM generate_series(0, 47) n;
    ALTER TABLE events ADD PRIMARY KEY (at);
    CREATE FUNCTION shift() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.at = clock_timestamp(); RETURN NEW; END';
    CREATE TRIGGER shift BEFORE INSERT ON events FOR EACH ROW EXECUTE FUNCTION shift();
    CREATE ROLE readers; CREATE ROLE web IN ROLE readers; ALTER ROLE web SET work_mem = '5MB';
    CREATE TABLE salaries (id serial, amount int); GRANT SELECT (id) ON salaries TO web; INSERT INTO salaries DEFAULT VALUES;
    CREATE PUBLICATION feed FOR TABLE salaries; CREATE STATISTICS pairs ON id, amount FROM salaries;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO web, PUBLIC; ALTER DEFAULT PRIVILEGES GRANT USAGE ON SEQUENCES TO web;
    CREATE FUNCTION fold(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)';
    CREATE FUNCTION slug(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT fold($1)';
    CREATE TABLE posts AS SELECT 'A' AS title; CREATE INDEX ON posts (slug(title))";

pub(super) fn assert_table_restores(cluster: &Cluster, server: &Server, into: &str) {
    let sql = |sql: &str| server.query_in("a", sql);
    let restore = |options: &str| restore(cluster, into, options);
    // Returns the sum of the payments, and the balance to which the trigger adds each inserted payment.
    let ledger = || sql("SELECT sum(amount), (TABLE balance) FROM pay");
    sql("DELETE FROM pay WHERE id = 3; ALTER SEQUENCE ids RESTART");
    assert_reports(restore("--table pay"), CONFLICT, r#""book"; add `--triggers"#);
    assert_reports(restore("--table pay --triggers disable"), 0, "restored 1 of 3");
    assert_eq!(
        (ledger(), sql("SELECT nextval('ids')")),
        ("60|60".into(), "4".into())
    );
    // The trigger is enabled again, and fires only for the missing row.
    sql("DELETE FROM pay WHERE id = 3; UPDATE pay SET amount = 0");
    assert_reports(
        restore("--table pay --triggers fire --replace --yes"),
        0,
        "restored 3 of 3",
    );
    assert_eq!(ledger(), "60|90");

    sql("ALTER DATABASE a SET TimeZone = 'Asia/Tokyo'; ALTER DATABASE a SET DateStyle = 'ISO, DMY'");
    // The condition must be evaluated with the target database's time zone and date style.
    let condition = "at::date='02/03/2026'";
    sql(&format!("DELETE FROM events WHERE {condition}"));
    let events = |triggers| {
        restore(&format!(
            "--table events --where {condition} --triggers {triggers}"
        ))
    };
    assert_reports(events("fire"), FAILURE, "changed its key");
    assert_reports(events("disable"), 0, "restored 24 of 24");
    assert_eq!(sql("SELECT count(*) FROM events"), "48");

    let definition = || server.dump(&["--schema-only", "--table=salaries", "a"]);
    let expected = definition();
    sql("DROP TABLE salaries");
    assert_reports(
        restore("--table salaries"),
        0,
        r#"publication "feed", statistics "pairs""#,
    );
    assert_eq!(definition(), expected);
    let _ = restore("--table salaries --as copy").ok();
    assert_eq!(
        sql("SELECT has_table_privilege('web', 'salaries', 'SELECT'), has_table_privilege('web', 'copy', 'SELECT'),
                has_sequence_privilege('web', 'salaries_id_seq', 'USAGE'), has_column_privilege('web', 'salaries', 'id', 'SELECT')"),
        "f|f|f|t"
    );
}
