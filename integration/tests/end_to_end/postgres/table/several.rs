//! Tests restores of several tables and of one database from a physical backup, on this machine and on an agent.
//!
//! Expected exit codes: 1 is a failure, 10 is not found, 11 is a conflict, and 12 is access denied.

use crate::postgres::NO_FSYNC;
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Archiving, Output,
    archiving::{AGENT, SOURCE},
    entries,
    exit_code::{CONFLICT, DENIED, FAILURE, NOT_FOUND},
};
use std::path::PathBuf;

/// `teams` and `users` refer to each other. The key of `tags` has no equality operator in the search path.
const SHOP: &str = "
    CREATE SCHEMA ext; CREATE EXTENSION ltree SCHEMA ext;
    CREATE TABLE teams (id int PRIMARY KEY, lead int NOT NULL);
    CREATE TABLE users (id serial PRIMARY KEY, team int NOT NULL REFERENCES teams, email text, profile json);
    CREATE TABLE orders (id serial PRIMARY KEY, buyer int NOT NULL REFERENCES users);
    CREATE TABLE tags (path ext.ltree PRIMARY KEY); INSERT INTO tags VALUES ('a.b'), ('c');
    INSERT INTO teams VALUES (1, 1), (2, 2);
    INSERT INTO users (team, email, profile) SELECT 2 - n % 2, chr(233) || n, '{}' FROM generate_series(1, 10) n;
    INSERT INTO orders (buyer) SELECT 1 + n % 10 FROM generate_series(1, 2000) n;
    ALTER TABLE teams ADD FOREIGN KEY (lead) REFERENCES users;
    ALTER TABLE orders OWNER TO app; GRANT SELECT ON users TO app;
    ALTER DATABASE shop SET work_mem = '7MB'; REVOKE TEMPORARY ON DATABASE shop FROM PUBLIC";
const ALL_TABLES: &str = "--database shop --table orders --table tags --table users --table teams";

/// Starts a server whose database `shop` is filled after the backup. Also returns a time after that.
fn start() -> (Archiving, String) {
    let mut setup = Archiving::start(NO_FSYNC);
    let (scratch, connection) = (setup.path("scratch"), setup.server.connection());
    setup.reconfigure(|text| {
        format!(
            "scratch = {scratch:?}\n{text}\n[postgres_dump.live]\nconnection = '{connection}'\nallow_restore = true\n\
             [postgres_dump.closed]\nconnection = '{connection}'\n"
        )
    });
    let server = &setup.server;
    server.execute("CREATE ROLE app");
    server.execute("CREATE DATABASE shop OWNER app TEMPLATE template0 ENCODING LATIN1 LOCALE 'C'");
    let _ = setup.cluster.backup(SOURCE).ok();
    server.query_in("shop", SHOP);
    let at = server.query(r#"SELECT to_char(now() AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')"#);
    (setup, at)
}

fn restore(setup: &Archiving, into: &str, options: &str) -> Output {
    let arguments = ["restore", SOURCE, "--into", into].into_iter();
    setup.cluster.ctl(arguments.chain(options.split_whitespace()))
}

/// The definition and content of `shop`, as text that does not depend on the order of rows.
fn state(setup: &Archiving) -> (String, String) {
    let rows = "SELECT count(*), sum(hashtext(r)) FROM (SELECT t::text FROM teams t UNION ALL SELECT u::text FROM users u
        UNION ALL SELECT o::text FROM orders o UNION ALL SELECT t::text FROM tags t) every_row (r)";
    let server = &setup.server;
    (
        server.dump(&["--schema-only", "--create", "shop"]),
        server.query_in("shop", rows),
    )
}

#[test]
fn tables_are_compared_and_restored_in_one_transaction() {
    let (setup, at) = start();
    let into = format!("{} dbname=shop", setup.server.connection());
    let expected = state(&setup);
    let sql = |sql: &str| setup.server.query_in("shop", sql);
    let tables = |options: &str| restore(&setup, &into, &format!("{ALL_TABLES} --at {at} {options}"));
    sql("WITH o AS (DELETE FROM orders WHERE buyer % 2 = 0), u AS (DELETE FROM users WHERE team = 2) DELETE FROM teams WHERE id = 2;
         DELETE FROM tags WHERE path::text = 'c'; UPDATE users SET email = 'later' WHERE id = 1;
         ALTER TABLE orders ADD CONSTRAINT obstacle CHECK (buyer <> 10)");
    setup.archive_all();
    let damaged = state(&setup);

    let plan = tables("--dry-run -o json").ok().json();
    assert_eq!(plan["counts"]["rows_missing"], 1007, "{plan}");
    assert_eq!(plan["counts"]["rows_differing"], 1, "{plan}");
    // The warning precedes the write, which fails and leaves every table unchanged.
    let failed = tables("--replace --yes").expect_code(FAILURE);
    for text in [r#"other values (1 in "email")"#, "lacks 5 rows", "obstacle"] {
        assert!(failed.stderr.contains(text), "{}", failed.stderr);
    }
    assert_eq!(state(&setup), damaged);
    sql("ALTER TABLE orders DROP CONSTRAINT obstacle");
    let on_agent = format!("{ALL_TABLES} --at {at} --agent {AGENT} --replace --yes");
    assert_reports(restore(&setup, "closed", &on_agent), DENIED, "allow_restore");
    assert_reports(
        restore(&setup, "live", &on_agent),
        0,
        "discards every later change",
    );
    assert_eq!(state(&setup), expected);
    assert_eq!(entries(&setup.path("scratch")), Vec::<PathBuf>::new());

    // A trigger sees the referenced rows, although their tables are named later and form a cycle.
    sql("TRUNCATE users, teams CASCADE;
         CREATE FUNCTION vet() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN ASSERT EXISTS (SELECT FROM users WHERE id = NEW.buyer); RETURN NEW; END';
         CREATE TRIGGER vet BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION vet()");
    let _ = tables("--triggers fire").ok();
    sql("DROP FUNCTION vet CASCADE");
    assert_eq!(state(&setup), expected);

    // A new user reuses a key, and must not receive the orders of the lost one.
    sql("TRUNCATE users, teams RESTART IDENTITY CASCADE;
         WITH t AS (INSERT INTO teams VALUES (1, 1)) INSERT INTO users (team, email) VALUES (1, 'stranger')");
    assert_reports(tables(""), CONFLICT, "would refer to the wrong rows");
    assert_eq!(sql("SELECT count(*) FROM orders"), "0");

    sql("DROP TABLE orders, users, teams");
    let created = tables("").ok();
    assert!(!created.stderr.contains("are not restored"), "{}", created.stderr);
    assert_eq!(state(&setup), expected);
}

#[test]
fn dropped_database_is_restored_into_the_running_server() {
    let (setup, at) = start();
    let (cluster, server) = (&setup.cluster, &setup.server);
    server.query_in("shop", "CREATE UNLOGGED TABLE cache AS SELECT 1 AS n");
    let expected = state(&setup);
    server.execute("ALTER DATABASE shop ALLOW_CONNECTIONS false");
    server.execute("DROP DATABASE shop");
    setup.archive_all();
    let listing = cluster.ctl(["events", SOURCE]).ok().text();
    let line = listing.lines().find(|line| line.contains("drop-database"));
    let event = line.and_then(|line| line.split_whitespace().find(|word| word.starts_with("pg-")));
    let before = format!("--database shop --before {}", event.expect(&listing));
    let into = format!("{} dbname=shop", server.connection());

    let unknown = format!("--database missing --at {at} --dry-run");
    assert_reports(
        restore(&setup, &server.connection(), &unknown),
        NOT_FOUND,
        r#""shop""#,
    );
    assert_reports(
        restore(&setup, &into, &before),
        0,
        r#"1 table empty, including "public.cache""#,
    );
    assert_eq!(state(&setup), expected);
    assert_eq!(
        server.query_in("shop", "SELECT count(*), nextval('users_id_seq') > 10 FROM cache"),
        "0|t"
    );
    assert_reports(restore(&setup, &into, &before), CONFLICT, "already exists");

    // The earlier state has no table `cache`.
    let replace = format!("--database shop --at {at} --agent {AGENT} --replace --yes");
    assert_reports(
        restore(&setup, "live", &replace),
        0,
        "was renamed to holdfast_replaced_",
    );
    assert_eq!(
        server.query_in("shop", "SELECT to_regclass('cache') IS NULL"),
        "t"
    );
    assert_eq!(state(&setup).1, expected.1);
}
