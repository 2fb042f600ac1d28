//! Tests that a table restore loads only the objects that the table needs, and that the result is complete.

use super::{NO_FSYNC, hazards::dumped, restore};
use crate::sources::redis::assert_reports;

const SCHEMA: &str = "
    CREATE TYPE status AS ENUM ('new', 'paid'); CREATE DOMAIN positive AS int CHECK (VALUE > 0);
    CREATE TABLE customers (id serial PRIMARY KEY); INSERT INTO customers DEFAULT VALUES;
    CREATE TABLE orders (id serial PRIMARY KEY, customer int REFERENCES customers, state status, n positive)
        PARTITION BY RANGE (id);
    CREATE TABLE early PARTITION OF orders FOR VALUES FROM (0) TO (50); CREATE TABLE late PARTITION OF orders DEFAULT;
    CREATE INDEX ON orders (customer); GRANT SELECT ON orders TO PUBLIC; COMMENT ON TABLE late IS 'new';
    INSERT INTO orders (customer, state, n) SELECT 1, 'paid', n FROM generate_series(1, 100) n;
    CREATE VIEW totals AS SELECT count(*) FROM orders;
    CREATE TABLE parent (id serial); CREATE TABLE child () INHERITS (parent); ALTER TABLE child ALTER id DROP DEFAULT;
    CREATE TABLE unrelated AS SELECT 7 AS id;
    CREATE TABLE catalog AS SELECT 'unrelated'::regclass AS relation;
    CREATE FUNCTION is_known(n int) RETURNS bool LANGUAGE sql AS 'SELECT count(*) = 1 FROM public.unrelated WHERE id = n';
    CREATE TABLE verified (id int CHECK (is_known(id))); INSERT INTO verified VALUES (7)";

#[test]
fn a_table_is_restored_without_the_unrelated_ones() {
    let (cluster, server, _base) = dumped(NO_FSYNC, SCHEMA);
    let into = format!("{} dbname=a", server.connection());
    let restore = |options: &str| restore(&cluster, &into, options);
    server.query_in("a", "DROP VIEW totals");
    let expected = server.dump(&["a"]);

    server.query_in("a", "DROP TABLE orders, child");
    assert_reports(restore("--table orders --table child"), 0, "the table had 1");
    // The value in this table needs an object for which the archive records no dependency.
    server.query_in("a", "DROP TABLE catalog");
    let _ = restore("--table catalog").ok();
    assert_eq!(server.dump(&["a"]), expected);

    // The scratch server evaluates the condition, and has no such table.
    let absent = "--table orders --as few --where (id<=3)and(to_regclass('unre'||'lated'))isnull";
    assert_reports(restore(absent), 0, "with 3 rows");
}

#[test]
fn rows_of_other_tables_are_loaded_for_a_condition_that_needs_them() {
    let (cluster, server, _base) = dumped(NO_FSYNC, SCHEMA);
    let into = format!("{} dbname=a", server.connection());
    // One connection loads the table `unrelated` before the one whose check reads it.
    let restore = |options: &str| restore(&cluster, &into, &format!("{options} --jobs 1"));
    let subquery = "--table orders --as few --where id=any(table\"unrelated\")";
    assert_reports(restore(subquery), 0, "with 1 row");
    // The check of this table reads rows, so the first attempt fails.
    assert_reports(
        restore("--table verified --as copy --where true"),
        0,
        "with 1 row",
    );
}
