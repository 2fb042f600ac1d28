//! Tests dumps that read large tables on several connections.

use super::{NO_FSYNC, SOURCE, apply, assert_reports, back_up_blocked, restore};
use holdfast_integration::{
    bench::measure::stored_bytes,
    harness::{Cluster, Options, Output, Server, exit_code::FAILURE, managed::programs},
};
use std::{env, fs::File, process::Command};

/// Three tables that are large because their pages are nearly empty, and objects that remain with `pg_dump`.
///
/// The numbers in the long row keep its blocks distinct. Identical blocks would each need an extent, so their chunk
/// would be stored in full, together with a share of the other rows that differs for each vault.
const SCHEMA: &str = r#"
    CREATE TABLE a (id int PRIMARY KEY, gone int, n int, body text, twice int GENERATED ALWAYS AS (id * 2) STORED)
        WITH (fillfactor = 10);
    ALTER TABLE a DROP gone, ALTER body SET STORAGE EXTERNAL;
    CREATE TABLE parent (id int REFERENCES a, n int, U&"\00e9: x" text) PARTITION BY RANGE (id);
    CREATE TABLE "b""; *" PARTITION OF parent DEFAULT WITH (fillfactor = 10);
    CREATE INDEX ON parent (id);
    CREATE TABLE c (at timestamptz, span interval, ratio float8, price money, class regclass, raw bytea)
        WITH (fillfactor = 10);
    CREATE TABLE heir () INHERITS (c);
    CREATE TABLE small AS SELECT 0 AS n, lo_from_bytea(0, 'large') AS object;
    INSERT INTO a SELECT id, 0, (SELECT string_agg(md5(id || '.' || i), '') FROM generate_series(1, 12) i)
        FROM generate_series(1, 6000) id;
    INSERT INTO a SELECT 0, 0, E'\u00e9\n\\.\n' || string_agg(i || repeat('\', 1000), '')
        FROM generate_series(1, 1200) i;
    INSERT INTO parent SELECT id, 0, reverse(body) FROM a WHERE id > 0;
    INSERT INTO c SELECT '2026-02-03', '-1 day 2 h', 1.0 / i, i, 'a', convert_to(repeat('x', 500), 'UTF8')
        FROM generate_series(1, 1200) i;
    INSERT INTO heir DEFAULT VALUES;
    CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM a;
    ALTER DATABASE shop SET DateStyle = 'SQL, DMY';
    ANALYZE"#;
/// Increments a counter in each of three tables, in one transaction, until its session ends.
const WRITER: &str = "DO 'BEGIN LOOP UPDATE a SET n = n + 1 WHERE id = 6000; UPDATE small SET n = n + 1;
    UPDATE parent SET n = n + 1 WHERE id = 6000; COMMIT; PERFORM pg_sleep(0.01); END LOOP; END'";
const COUNTERS: &str = "SELECT DISTINCT n FROM
    (SELECT n FROM a WHERE id = 6000 UNION ALL SELECT n FROM parent WHERE id = 6000 UNION ALL SELECT n FROM small) t";
/// Only the workers send this.
const WORKER_STATEMENT: &str = "TO STDOUT (ENCODING";
const FALLBACK: &str = "was dumped on one connection";

fn start(base: &tempfile::TempDir, major: u32, encoding: &str) -> (Cluster, Server) {
    let mut server = Server::init_with(base.path(), "main", &programs(major), &[]);
    server.configure(NO_FSYNC);
    server.configure("autovacuum = off");
    server.start();
    server.execute("CREATE ROLE backup SUPERUSER LOGIN; ALTER ROLE backup SET log_statement = 'all'");
    server.execute(&format!(
        "CREATE DATABASE shop ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0"
    ));
    server.query_in("shop", SCHEMA);
    let path = format!("{}:{}", programs(major).display(), env::var("PATH").unwrap());
    let mut cluster = Cluster::start_with(Options {
        env: vec![("PATH".into(), path)],
        ..Options::default()
    });
    let section = format!(
        "[postgres_dump.main]\nconnection = '{} user=backup'",
        server.connection()
    );
    cluster.add_dump_agent("db1", &section);
    apply(&cluster, "databases: [shop], globals: false, jobs: 2");
    (cluster, server)
}

fn restore_copy(cluster: &Cluster, server: &Server) {
    server.execute("DROP DATABASE IF EXISTS copy");
    let _ = restore(
        cluster,
        &server.connection(),
        "--database shop --as copy --jobs 3",
    )
    .ok();
}

/// The sorted lines of the script that a program writes.
fn sorted_script(mut command: Command) -> Vec<Vec<u8>> {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let is_random = |line: &&[u8]| line.starts_with(b"\\restrict") || line.starts_with(b"\\unrestrict");
    let lines = output
        .stdout
        .split(|byte| *byte == b'\n')
        .filter(|line| !is_random(line));
    let mut lines: Vec<_> = lines
        .filter(|line| !line.is_empty())
        .map(<[u8]>::to_vec)
        .collect();
    lines.sort_unstable();
    lines
}

fn dump_of(server: &Server, major: u32, database: &str) -> Vec<Vec<u8>> {
    let mut command = Command::new(programs(major).join("pg_dump"));
    command.env("PGOPTIONS", "-c lc_monetary=C");
    command.arg(format!("{} dbname={database}", server.connection()));
    sorted_script(command)
}

fn assert_parallel(output: Output) {
    assert!(
        output.code == 0 && !format!("{output:?}").contains(FALLBACK),
        "{output:?}"
    );
}

fn round_trip(major: u32, encoding: &str) {
    let base = Server::base();
    let (cluster, server) = &start(&base, major, encoding);

    // All connections see the same transactions.
    let mut writer = server.client("psql");
    writer
        .env("PGDATABASE", "shop")
        .env("PGAPPNAME", "writer")
        .args(["-Xc", WRITER]);
    let writer = std::thread::spawn(move || writer.output().unwrap());
    server.wait_for_session("application_name = 'writer' AND wait_event = 'PgSleep'");
    assert_parallel(cluster.backup(SOURCE));
    server
        .execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'writer'");
    writer.join().unwrap();
    assert_eq!(server.log().matches(WORKER_STATEMENT).count(), 3);
    restore_copy(cluster, server);
    assert!(server.query_in("copy", COUNTERS).parse::<u32>().is_ok());

    // Every chunk of two tables changes, and the part before them grows, which moves them.
    let first = stored_bytes(&cluster.store_dir());
    server.query_in(
        "shop",
        "UPDATE a SET n = -1 WHERE id % 1000 = 1; UPDATE parent SET n = -1 WHERE id % 1000 = 1;
         INSERT INTO heir (raw) VALUES (repeat('y', 1500000)::bytea)",
    );
    assert_parallel(cluster.backup(SOURCE));
    let second = stored_bytes(&cluster.store_dir()) - first;
    assert!(second < first / 4, "{second} bytes after {first}");
    let expected = dump_of(server, major, "shop");
    restore_copy(cluster, server);
    assert!(dump_of(server, major, "copy") == expected);

    // A table restore finds the blocks of a worker and of `pg_dump`.
    server.query_in("copy", "TRUNCATE parent, small");
    let into = format!("{} dbname=copy", server.connection());
    let _ = restore(cluster, &into, "--table parent --table small").ok();
    assert!(dump_of(server, major, "copy") == expected);

    // The file is an ordinary archive, which `pg_restore` also reads without seeking.
    let dir = base.path().join("restored");
    let _ = cluster
        .ctl(["restore", SOURCE, "--to", dir.to_str().unwrap()])
        .ok();
    let mut command = Command::new("sh");
    command
        .args(["-c", "cat | \"$0\" --file=-"])
        .arg(programs(major).join("pg_restore"));
    command.stdin(File::open(dir.join("postgres-dump/shop.dump")).unwrap());
    assert!(sorted_script(command) == expected);
    let test = cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]);
    assert_reports(test, 0, "loaded 1 database");
}

#[test]
fn parallel_dumps_are_consistent_complete_and_deduplicated() {
    round_trip(15, "LATIN1");
}

#[test]
#[ignore = "needs other versions of PostgreSQL"]
fn parallel_dumps_in_other_versions() {
    round_trip(
        env::var("HOLDFAST_POSTGRES_VERSION").unwrap().parse().unwrap(),
        "UTF8",
    );
}

#[test]
fn parallel_dumps_survive_migrations_and_fail_with_a_worker() {
    let base = Server::base();
    let (cluster, server) = &start(&base, 15, "UTF8");
    let killed = back_up_blocked(cluster, server, "shop", "a", |pid| {
        server.execute(&format!("SELECT pg_terminate_backend({pid})"));
    });
    assert_reports(killed, FAILURE, "psql failed");
    apply(
        cluster,
        "databases: [shop], globals: false, jobs: 2, yield_to_locks: true",
    );
    assert!(cluster.snapshots(SOURCE).is_empty());
    super::assert_yields_and_retries(cluster, server, "a", "a");
    apply(cluster, "databases: [shop], globals: false, jobs: 2");

    // Each migration continues once `pg_dump` waits for it. The first then waits for a worker, which is a deadlock that the
    // server cannot see. The second would make its table appear empty in the snapshot.
    for (statements, reason) in [
        (
            "TRUNCATE ONLY c; INSERT INTO c DEFAULT VALUES",
            "another session waited",
        ),
        (
            "TRUNCATE small; INSERT INTO small VALUES (7)",
            "was changed before it was locked",
        ),
    ] {
        let _migration = server.hold(
            "shop",
            &format!(
                "LOCK ONLY parent; DO 'BEGIN WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP
                 PERFORM pg_sleep(0.05); END LOOP; END'; {statements}; COMMIT"
            ),
        );
        server.wait_for_session("wait_event = 'PgSleep'");
        assert_reports(cluster.backup(SOURCE), 0, reason);
        server.end_held_sessions();
        restore_copy(cluster, server);
        assert!(
            dump_of(server, 15, "copy") == dump_of(server, 15, "shop"),
            "{statements}"
        );
    }

    server.execute("ALTER ROLE backup NOSUPERUSER CONNECTION LIMIT 2; GRANT pg_read_all_data TO backup");
    server.query_in("shop", "SELECT lo_unlink(oid) FROM pg_largeobject_metadata");
    assert_reports(cluster.backup(SOURCE), 0, "too many connections");
}
