//! Tests what schema changes cost, and that they neither wait for Holdfast nor make a recoverable time fail.

use super::{AGENT, Protected, SOURCE, contents, options};
use holdfast_integration::harness::{
    Cluster,
    managed::{DATABASE, Flavor, Managed},
};

/// Makes the server count the rows that each statement returns.
pub(super) const STATISTICS: &str = "shared_preload_libraries = pg_stat_statements";

/// Sums a column of `pg_stat_statements` over the `COPY` statements of the agent since the last call.
pub(super) fn take_copied(db: &Managed, expression: &str) -> i64 {
    db.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements");
    let sum = db.number(&format!(
        "SELECT coalesce(sum({expression}), 0)::int8 FROM pg_stat_statements WHERE userid = 'backup'::regrole AND query LIKE 'COPY %'"
    ));
    db.execute("SELECT pg_stat_statements_reset()");
    sum
}

#[test]
fn a_schema_change_copies_only_the_rows_that_it_affects() {
    let db = Managed::new(Flavor::Rds, 15, STATISTICS);
    db.sql(
        "CREATE TABLE large (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
         CREATE TABLE large_1 PARTITION OF large FOR VALUES FROM (0) TO (9000);
         CREATE TABLE small (id serial PRIMARY KEY);
         INSERT INTO large SELECT generate_series(1, 5000); INSERT INTO small SELECT FROM generate_series(1, 7); ANALYZE",
    );
    let protected = Protected::on(Cluster::start_with(options(&db)), db, "");
    let (db, mut states) = (&protected.db, Vec::new());
    take_copied(db, "rows");
    for (statement, rows) in [
        (
            "CREATE INDEX by_n ON large (n); GRANT SELECT ON large TO master",
            0,
        ),
        ("CREATE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 1'", 0),
        (
            "CREATE TABLE large_2 PARTITION OF large FOR VALUES FROM (9000) TO (9999)",
            0,
        ),
        ("ALTER TABLE small ADD price float8 DEFAULT random()", 7),
        ("CREATE TABLE staging AS SELECT generate_series(1, 3) AS id", 3),
        ("DROP TABLE staging", 0),
        ("ALTER TABLE small RENAME TO renamed", 7),
    ] {
        db.sql(statement);
        protected.wait_protected();
        assert_eq!(take_copied(db, "rows"), rows, "{statement}");
        db.sql("UPDATE large SET n = coalesce(n, 0) + 1 WHERE id = 1");
        states.push((db.now(), contents(db, DATABASE)));
        protected.wait_recoverable(&db.now());
    }
    for (time, expected) in states.iter().step_by(2) {
        protected.assert_restores(time, expected);
    }
    let _ = protected
        .restore_as("newest", &["--at", &protected.wait_protected()])
        .ok();
    let definitions = "SELECT one(), 'by_n'::regclass, nextval('small_id_seq'), relacl::text ~ 'master=r' FROM pg_class WHERE relname = 'large'";
    assert_eq!(db.query_in("newest", definitions), "1|by_n|8|t");
    assert_eq!(protected.cluster.snapshots(SOURCE).len(), 1);
    let stream = &protected.cluster.ctl(["status", "-o", "json"]).json()["streams"][0];
    let share = stream["recoverable_share"].as_f64().unwrap();
    assert!(
        0.0 < share && share < 1.0 && stream["gap_cause"].to_string().contains("the schema changed"),
        "{stream}"
    );
}

#[test]
fn a_copy_yields_to_the_next_migration_and_is_repeated() {
    let protected =
        Protected::start("CREATE TABLE a (id int PRIMARY KEY); INSERT INTO a VALUES (1); CREATE TABLE b ()");
    let db = &protected.db;
    let _blocker = db.hold(DATABASE, "LOCK b");
    db.wait_for_session("application_name = 'held' AND wait_event = 'PgSleep'");
    db.sql("CREATE INDEX ON a (id)");
    db.wait_for_session("usename = 'backup' AND wait_event_type = 'Lock' AND query LIKE 'LOCK TABLE%'");
    // The copy has locked the first table, and waits for the second. Unless it yields, this waits as long.
    db.sql("SET lock_timeout = '50s'; ALTER TABLE a ADD note text DEFAULT 'x'");
    db.end_held_sessions();
    protected.assert_restores(&protected.wait_protected(), &contents(db, DATABASE));
}

#[test]
fn checks_unlogged_tables_views_and_computed_defaults_are_restored() {
    let db = Managed::new(Flavor::Rds, 15, "timezone = 'Asia/Tokyo'");
    db.sql(
        "CREATE TABLE shifts (starts timestamptz PRIMARY KEY, day date CHECK (day = starts::date));
         CREATE TABLE users (id int PRIMARY KEY); CREATE UNLOGGED TABLE sessions (owner int REFERENCES users ON DELETE CASCADE);
         INSERT INTO users VALUES (1); INSERT INTO sessions VALUES (1);
         CREATE SEQUENCE numbers; CREATE TABLE invoices (id int PRIMARY KEY DEFAULT 2027000000 + nextval('numbers'));
         CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM invoices WITH NO DATA",
    );
    let protected = Protected::on(Cluster::start_with(options(&db)), db, "");
    let db = &protected.db;
    db.sql(
        "INSERT INTO shifts VALUES ('2027-01-02 01:00+09', '2027-01-02'); DELETE FROM users;
         INSERT INTO invoices SELECT FROM generate_series(1, 3); REFRESH MATERIALIZED VIEW totals",
    );
    protected.wait_protected();
    let restore = protected
        .restore_as("copy", &["--at", &protected.wait_protected()])
        .ok();
    assert!(
        (restore.text() + &restore.stderr).contains("unlogged tables are empty"),
        "{restore:?}"
    );
    assert_eq!(contents(db, "copy"), contents(db, DATABASE));
    assert_eq!(
        db.query_in("copy", "SELECT nextval('numbers'), (TABLE totals)"),
        "4|3"
    );
}

#[test]
fn rows_from_before_a_change_need_not_fit_the_later_definitions() {
    let mut protected = Protected::start(
        "CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE all_events PARTITION OF events DEFAULT;
         CREATE TABLE twins (id int NOT NULL, v text); ALTER TABLE twins REPLICA IDENTITY FULL; INSERT INTO twins VALUES (1, 'a'), (1, 'b');
         CREATE TABLE keyless AS SELECT n, repeat('x', 100) FROM generate_series(1, 20000) n; INSERT INTO keyless VALUES (1); ANALYZE keyless;
         CREATE UNLOGGED TABLE cache AS TABLE twins; CREATE TYPE state AS ENUM ('new'); CREATE TABLE parcels (id int PRIMARY KEY, state state);
         CREATE TABLE old (id int PRIMARY KEY); CREATE TABLE audit (id int PRIMARY KEY, subject regclass); INSERT INTO audit VALUES (1, 'old')",
    );
    protected.db.sql(
        "TRUNCATE events; DELETE FROM twins WHERE v = 'b'; DELETE FROM cache WHERE v = 'b'; DELETE FROM keyless WHERE repeat IS NULL;
         CREATE TABLE brief (); TRUNCATE old, brief; DROP TABLE brief",
    );
    protected.wait_protected();
    protected.cluster.kill_agent(AGENT);
    protected.db.sql("ALTER TYPE state ADD VALUE 'snet'");
    protected.db.sql("INSERT INTO parcels VALUES (1, 'snet')");
    protected.db.sql(
        "ALTER TYPE state RENAME VALUE 'snet' TO 'sent'; DROP TABLE events; ALTER TABLE twins ADD PRIMARY KEY (id);
         CREATE UNIQUE INDEX ON keyless (n); CREATE UNIQUE INDEX ON cache (id); ALTER TABLE old RENAME TO new",
    );
    protected.cluster.start_agent(AGENT, None);
    protected.assert_restores(&protected.wait_protected(), &contents(&protected.db, DATABASE));
}
