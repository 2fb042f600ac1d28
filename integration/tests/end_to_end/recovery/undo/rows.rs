//! The rows that `undo` writes: exact values, conflicts and refusals.

use super::{DATABASE, Shop, code};
use holdfast_core::ErrorKind::{Conflict, Invalid, Timeout, Unsupported};
use serde_json::Value;
use std::{fs, os::unix::fs::PermissionsExt as _};

/// Tables with cascades, a cycle, a self-reference, triggers, partitions, inheritance and no key.
const TABLES: &str = "
    CREATE TABLE users (id serial PRIMARY KEY, email text UNIQUE, password text, boss int REFERENCES users ON DELETE SET NULL ON UPDATE CASCADE,
        last_order int);
    CREATE TABLE orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        buyer int REFERENCES users ON DELETE CASCADE ON UPDATE CASCADE, net numeric(8, 2),
        gross numeric GENERATED ALWAYS AS (net * 2) STORED);
    ALTER TABLE users ADD FOREIGN KEY (last_order) REFERENCES orders;
    INSERT INTO users (email, password, boss) SELECT 'user' || n, 'old', nullif(n - 1, 0) FROM generate_series(1, 500) n;
    INSERT INTO orders (buyer, net) SELECT n, n FROM generate_series(1, 500) n;
    UPDATE users SET last_order = id WHERE id = 2;
    CREATE TABLE log (action text, details json);
    INSERT INTO log VALUES ('DELETE', NULL), ('note', '{}'), ('note', '{}'), ('note', '{}'), ('typo', '1');
    CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.log VALUES (TG_OP); RETURN NULL; END';
    CREATE TRIGGER log AFTER INSERT OR DELETE ON orders FOR EACH ROW EXECUTE FUNCTION log();
    ALTER TABLE orders ENABLE ALWAYS TRIGGER log;
    CREATE TABLE stock (id int, site int, count int, PRIMARY KEY (id, site)) PARTITION BY LIST (site);
    CREATE TABLE north PARTITION OF stock FOR VALUES IN (1);
    CREATE TABLE south (count int, site int NOT NULL, id int NOT NULL);
    ALTER TABLE stock ATTACH PARTITION south FOR VALUES IN (2);
    INSERT INTO stock SELECT n, 1, 10 FROM generate_series(1, 3) n;
    CREATE TABLE seats (id int PRIMARY KEY, place int UNIQUE, ticket int UNIQUE DEFERRABLE INITIALLY DEFERRED,
        version int GENERATED ALWAYS AS IDENTITY);
    CREATE TABLE boxes (PRIMARY KEY (id)) INHERITS (seats);
    INSERT INTO seats VALUES (1, 1, 1), (2, 2, 2), (3, 3, 3);
    INSERT INTO boxes VALUES (1, 1, 1, 1);";

/// A table with unusual names and values. Its domain's check needs the default search path.
const VALUES: &str = r#"
    CREATE TYPE mood AS ENUM ('a', 'b');
    CREATE TYPE pair AS (x int, y text);
    CREATE FUNCTION inner_check() RETURNS bool LANGUAGE sql AS 'SELECT true';
    CREATE FUNCTION outer_check(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN inner_check(); END';
    CREATE DOMAIN checked AS int CHECK (outer_check(VALUE));
    CREATE TABLE U&"it's ""\00e9"" :x %s\000a\\!" (k mood, code char(3), "a""%I" json, list int[], pair pair, checked checked,
        bytes bytea, float float8, price money, long text, empty text, bits bit(3), span interval, at timestamptz,
        relation regclass, point point, exact numeric, t int, first int, last int, block int, PRIMARY KEY (k, code));
    CREATE VIEW odd AS TABLE U&"it's ""\00e9"" :x %s\000a\\!";
    INSERT INTO odd SELECT k, 'x', '{"a" : 1, "a":2}', '[2:3]={1,NULL}', '(,)', 1, '\x00ff5c', 0.1::float8 + 0.2, 1.23,
        (SELECT string_agg(md5(n::text), E'\n\\.\n\t",' || chr(233)) FROM generate_series(1, 3000) n), '', B'101',
        '-1 day +2 hours', '2020-01-01 12:00:00.000001+05', 'users', '(1,2)', 1.500, 1 FROM unnest(enum_range(NULL::mood)) k;"#;

/// Selects all rows of all tables, and the state of the triggers.
const CONTENT: &str = "SELECT relname, query_to_xml(format('SELECT md5(t::text) FROM ONLY %s t ORDER BY 1', oid::regclass), \
    true, true, ''), ARRAY(SELECT tgenabled FROM pg_trigger WHERE tgrelid = c.oid ORDER BY 1) \
    FROM pg_class c WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace ORDER BY 1";

/// The numbers of restored, reverted, removed and conflicting rows of each table.
fn counts(outcome: &Value) -> Vec<String> {
    let line = |item: &Value| {
        let name = item["name"].as_str().unwrap();
        let [restored, reverted, removed, conflicts] =
            ["restored", "reverted", "removed", "conflicts"].map(|key| &item[key]);
        format!("{name} {restored} {reverted} {removed} {conflicts}")
    };
    outcome["items"].as_array().unwrap().iter().map(line).collect()
}

#[test]
fn database_equals_a_twin_without_the_accident() {
    let shop = Shop::start("SELECT");
    let server = &shop.world.server;
    server.execute("DROP DATABASE shop");
    server.execute("CREATE DATABASE shop TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'");
    shop.sql(&format!("{TABLES}{VALUES}"));
    server.execute("CREATE DATABASE twin TEMPLATE shop");
    let settings =
        "ALTER DATABASE shop SET extra_float_digits = 0; ALTER DATABASE shop SET DateStyle = 'SQL, DMY'";
    shop.sql(settings);
    shop.sql(&settings.replace("shop", "twin"));
    shop.backup();

    let event = &shop.accident(
        r#"BEGIN; DELETE FROM users WHERE id IN (2, 499, 500);
        SELECT setval('users_id_seq', 498);
        UPDATE users SET id = 1000 WHERE id = 10;
        UPDATE users SET email = upper(email) WHERE id BETWEEN 20 AND 300;
        SAVEPOINT failed; DELETE FROM orders WHERE id > 100; ROLLBACK TO failed;
        INSERT INTO orders (buyer, net) VALUES (1, 1);
        DELETE FROM log WHERE ctid IN ('(0,2)', '(0,3)');
        UPDATE log SET details = '2' WHERE action = 'typo';
        UPDATE stock SET site = 2 WHERE id < 3;
        UPDATE seats SET place = -place; UPDATE seats SET place = 4 + place, ticket = 4 - ticket;
        UPDATE ONLY seats SET version = DEFAULT WHERE id = 2;
        DELETE FROM odd WHERE k = 'a';
        UPDATE odd SET "a""%I" = '1', list = NULL, pair = NULL, checked = 2, bytes = '', float = 0.3, price = 0, long = '',
            empty = NULL, bits = NULL, span = NULL, at = NULL, relation = NULL, point = NULL, exact = 1.5;
        COMMIT"#,
    );
    let later =
        "UPDATE users SET password = 'new' WHERE id BETWEEN 15 AND 25; DELETE FROM users WHERE id = 30;
        INSERT INTO log VALUES ('later'); UPDATE odd SET t = 2 WHERE k = 'b';
        ALTER TABLE orders RENAME TO purchases; ALTER TABLE users RENAME email TO address;
        ALTER TABLE users ADD points int NOT NULL DEFAULT 5; ALTER TABLE stock ALTER count TYPE bigint";
    shop.sql(later);
    server.query_in("twin", later);
    // The later deletion logged a row that is identical to those of the accident.
    let expected = server.query_in("twin", CONTENT);

    let options = ["--yes", "--single", "--convert", "count"];
    let _ = shop.undo(event, &options).ok();
    assert_eq!(shop.sql(CONTENT), expected);
    let _ = shop.undo(event, &[&options[..], &["--again"]].concat()).ok();
    assert_eq!(shop.sql(CONTENT), expected);
    assert!(shop.sql("SELECT nextval('users_id_seq')").parse::<u32>().unwrap() > 500);
}

#[test]
fn conflicts_stop_it_or_are_skipped_with_their_dependents() {
    let shop = Shop::start(&format!(
        "{TABLES}
        CREATE TABLE pages (id int PRIMARY KEY, title text, body text, touched timestamptz, \"updatedAt\" timestamptz);
        INSERT INTO pages VALUES (1, 'home', 'old');
        CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.touched := now(); RETURN NEW; END';
        CREATE TRIGGER touch BEFORE UPDATE ON pages FOR EACH ROW EXECUTE FUNCTION touch();
        DROP TRIGGER log ON orders;"
    ));
    // This lock makes the scratch server promote itself, after which reading prunes the old row versions.
    let server = &shop.world.server;
    let _holder = server.hold(DATABASE, "CREATE TEMPORARY TABLE held ()");
    server.wait_for_session("application_name = 'held' AND wait_event = 'PgSleep'");
    let event = &shop.accident(
        "DELETE FROM users WHERE id IN (100, 200, 300);
        UPDATE users SET password = 'wrong' WHERE id IN (5, 6);
        INSERT INTO users (id) VALUES (601), (602), (603);
        UPDATE users SET id = 700 WHERE id = 500;
        UPDATE log SET details = '2' WHERE action = 'typo';
        UPDATE stock SET site = 2 WHERE id < 3;
        DELETE FROM ONLY seats WHERE id < 3;
        UPDATE pages SET title = 'wrong', \"updatedAt\" = now()",
    );
    server.end_held_sessions();
    shop.sql(
        "INSERT INTO users (id, email) VALUES (100, 'stranger'), (800, 'user200');
        UPDATE users SET password = 'new' WHERE id IN (5, 601, 700);
        INSERT INTO orders (buyer) VALUES (602);
        UPDATE log SET details = '3' WHERE action = 'typo';
        UPDATE stock SET count = 9 WHERE id = 1;
        INSERT INTO seats VALUES (9, 9, 1);
        UPDATE pages SET body = 'new', \"updatedAt\" = now()",
    );
    let unchanged = shop.sql(CONTENT);
    let stopped = shop.undo(event, &["--yes", "--single", "-o", "json"]);
    let expected = [
        "public.log 0 0 0 1",
        "public.north 1 0 0 1",
        // The orders of the users 100 and 200, and the one that followed its buyer from 500 to 700.
        "public.orders 1 0 0 3",
        "public.pages 0 1 0 0",
        "public.seats 1 0 0 1",
        "public.south 0 0 1 1",
        // The users 5, 100, 200, 601 and 602, both keys of 500, and 101 and 201, whose bosses cannot return.
        "public.users 1 2 1 9",
    ];
    assert_eq!(counts(&stopped.expect_code(code(Conflict)).json()), expected);
    assert_eq!(shop.sql(CONTENT), unchanged);

    let options = [
        "--yes",
        "--single",
        "--skip-conflicts",
        "--conflicts",
        "skipped",
        "-o",
        "json",
    ];
    assert_eq!(counts(&shop.undo(event, &options).ok().json()), expected);
    let state = "SELECT (SELECT array_agg(buyer ORDER BY buyer) FROM orders WHERE buyer % 100 = 0),
        (SELECT array_agg(password ORDER BY id) FROM users WHERE id IN (5, 6, 500, 700)),
        (SELECT array_agg(details) FROM log WHERE action = 'typo'), (SELECT array_agg(site ORDER BY id) FROM stock),
        (SELECT title || ' ' || body FROM pages WHERE touched IS NOT NULL)";
    assert_eq!(
        shop.sql(state),
        "{300,400,700}|{new,old,new}|{3}|{2,1,1}|home new"
    );
    let path = shop.world.cluster.dir().join("skipped");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let lines = fs::read_to_string(path).unwrap();
    let conflicts: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(conflicts.len(), 16);
    let edited = conflicts
        .iter()
        .find(|line| line["old"]["email"] == "user5")
        .unwrap();
    assert_eq!(
        ["old", "incident", "live"].map(|row| &edited[row]["password"]),
        ["old", "wrong", "new"]
    );

    // The restored user 300 stays deleted when the resolved conflict of user 100 is retried.
    shop.sql("DELETE FROM users WHERE id IN (100, 300)");
    let _ = shop
        .undo(
            event,
            &["--yes", "--single", "--skip-conflicts", "--retry", "skipped"],
        )
        .ok();
    assert_eq!(
        shop.sql(state),
        "{100,400,700}|{new,old,new}|{3}|{2,1,1}|home new"
    );
}

#[test]
fn steps_are_combined_and_inexact_changes_are_refused() {
    let shop = Shop::start(
        "CREATE TABLE teams AS SELECT generate_series(1, 9000) AS id; ALTER TABLE teams ADD PRIMARY KEY (id);
        CREATE TABLE games (id int PRIMARY KEY, home int REFERENCES teams ON DELETE SET NULL,
            away int REFERENCES teams ON DELETE SET NULL, note text);
        INSERT INTO games VALUES (1, 1, 3001, 'old');
        CREATE TABLE files (id int PRIMARY KEY, size int, content oid);
        INSERT INTO files SELECT n, n, lo_from_bytea(0, 'x') FROM generate_series(1, 50) n",
    );
    // The transaction in the middle is not part of the incident.
    shop.sql(
        "BEGIN; DELETE FROM teams WHERE id <= 3000; COMMIT;
        BEGIN; UPDATE games SET note = 'between'; COMMIT;
        BEGIN; DELETE FROM teams WHERE id <= 6000; COMMIT",
    );
    let events = shop.events(&[]);
    let event = events[0]["id"].as_str().unwrap();
    let server = &shop.world.server;
    let _holder = server.hold(DATABASE, "SELECT FROM games FOR UPDATE");
    server.wait_for_session("application_name = 'held' AND wait_event = 'PgSleep'");
    let _ = shop
        .undo(event, &["--yes", "--lock-timeout", "1s"])
        .expect_code(code(Timeout));
    server.end_held_sessions();
    let outcome = shop.undo(event, &["--yes", "-o", "json"]).ok().json();
    assert_eq!(
        counts(&outcome),
        ["public.games 0 1 0 0", "public.teams 6000 0 0 0"]
    );
    assert_eq!(shop.sql("TABLE games"), "1|1|3001|between");

    let event =
        &shop.accident("SELECT lo_unlink(content) FROM files; DELETE FROM files; UPDATE games SET note = ''");
    shop.sql("ALTER TABLE files ALTER size TYPE text");
    let unchanged = shop.sql(CONTENT);
    let refused = |options: &[&str], kind, text: &str| {
        let output = shop
            .undo(event, &[&["--yes"][..], options].concat())
            .expect_code(code(kind));
        assert!(output.stderr.contains(text), "{}", output.stderr);
        assert_eq!(shop.sql(CONTENT), unchanged);
    };
    refused(&[], Unsupported, "large objects");
    let skip = ["--skip-table", "pg_catalog.pg_largeobject"];
    refused(&skip, Unsupported, "public.files: the type of the column size");
    refused(
        &[skip, ["--skip-table", "file"]].concat(),
        Invalid,
        "no such table",
    );
    let _ = shop
        .undo(event, &["--yes", skip[0], skip[1], "--skip-table", "files"])
        .ok();
    assert_eq!(
        shop.sql("SELECT note, (SELECT count(*) FROM files) FROM games"),
        "between|0"
    );
}
