//! Tests logical PostgreSQL backups and their restores.
//!
//! The number passed to `assert_reports` is the exit code: 1 is a failure, 2 is invalid input, 4 is problems found, 11
//! is a conflict, and 12 is access denied.

mod excerpts;
mod hazards;
mod managed;
mod parallel;
mod target;

use super::NO_FSYNC;
use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{
        Cluster, Output, Server, entries,
        exit_code::{CONFLICT, DENIED, FAILURE, FINDINGS, INVALID},
    },
    wait,
};
use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
};

pub(crate) const SOURCE: &str = "db1/main";
/// Only one test may use this password, because that test searches the command lines of all processes for it.
const PASSWORD: &str = "planted-password";
/// A database name that must survive quoting in SQL, connection strings and paths.
const ODD_NAME: &str = r#"a'b "c"=\d/é"#;
const SHOP: &str = "
    CREATE SCHEMA shop AUTHORIZATION app;
    CREATE TYPE shop.status AS ENUM ('new', 'paid');
    CREATE TABLE shop.customers (id serial PRIMARY KEY, name text, notes text);
    CREATE TABLE shop.orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer int REFERENCES shop.customers,
        status shop.status DEFAULT 'new', twice int GENERATED ALWAYS AS (id * 2) STORED) PARTITION BY RANGE (id);
    CREATE TABLE shop.early PARTITION OF shop.orders FOR VALUES FROM (0) TO (50);
    CREATE TABLE shop.late PARTITION OF shop.orders DEFAULT;
    CREATE INDEX ON shop.orders (customer);
    CREATE TABLE shop.log AS SELECT 'line ' || n AS line FROM generate_series(1, 7) n;
    ALTER TABLE shop.customers ALTER notes SET STORAGE EXTERNAL;
    INSERT INTO shop.customers (name, notes) VALUES (E'a\\n\\\\.\\n', repeat('x', 10000)), ('é', NULL);
    INSERT INTO shop.orders (customer) SELECT 1 + n % 2 FROM generate_series(1, 100) n;
    GRANT SELECT ON shop.orders TO readers;
    ALTER DATABASE shop SET work_mem = '7MB'; ALTER ROLE app IN DATABASE shop SET search_path = shop;
    COMMENT ON DATABASE shop IS 'it''s; a shop'; REVOKE TEMPORARY ON DATABASE shop FROM PUBLIC";

fn populate(server: &Server) {
    server.execute(
        "CREATE ROLE readers; CREATE ROLE app LOGIN PASSWORD 'secret' IN ROLE readers;
         CREATE ROLE backup LOGIN PASSWORD 'initial'",
    );
    server.execute("CREATE DATABASE shop OWNER app");
    server.query_in("shop", SHOP);
}

/// Declares the source with these `postgres_dump` settings, in YAML flow style.
fn apply(cluster: &Cluster, settings: &str) {
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres_dump: {{{settings}}}\n"
    ));
}

/// Runs `restore --into`. `into` is a connection string or, with `--agent`, the name of a section in `agent.toml`.
fn restore(cluster: &Cluster, into: &str, options: &str) -> Output {
    cluster.ctl(
        ["restore", SOURCE, "--into", into]
            .into_iter()
            .chain(options.split_whitespace()),
    )
}

/// Runs a backup that blocks while it copies the rows of `table`, which must have TOASTed values. Calls `interfere`
/// with the PID of the blocked backend.
pub(crate) fn back_up_blocked(
    cluster: &Cluster,
    server: &Server,
    database: &str,
    table: &str,
    interfere: impl FnOnce(u32),
) -> Output {
    // This locks the table's TOAST index, which `pg_dump` needs only to read rows.
    let _holder = server.hold(database, &format!("REINDEX TABLE {table}"));
    server.wait_for_session("wait_event = 'PgSleep'");
    let backup = cluster.ctl_in_background(&["backup", "run", SOURCE, "--wait"]);
    interfere(server.wait_for_session("wait_event_type = 'Lock' AND query LIKE 'COPY%'"));
    let output = backup.join().unwrap();
    server.end_held_sessions();
    output
}

/// Locks the table `locked` while a dump of the database `shop` is blocked in the table `blocked`.
pub(crate) fn assert_yields_and_retries(cluster: &Cluster, server: &Server, blocked: &str, locked: &str) {
    let retried = back_up_blocked(cluster, server, "shop", blocked, |_| {
        let _migration = server.hold("shop", &format!("LOCK {locked}"));
        let agent = cluster.agent_process("db1");
        let has_yielded = |line: &String| line.contains("(yield_to_locks)");
        wait::until("the dump to yield", || {
            agent.lines().into_iter().find(has_yielded)
        });
        server.end_held_sessions();
    });
    let _ = retried.ok();
}

#[test]
fn dumps_restore_servers_databases_and_tables() {
    let (mut cluster, base) = (Cluster::start(), Server::base());
    let [mut server, mut target] = ["main", "target"].map(|name| Server::init(base.path(), name));
    server.configure(NO_FSYNC);
    target.configure(NO_FSYNC);
    server.start();
    target.start();
    populate(&server);
    server.execute(&format!(
        "CREATE DATABASE \"{}\" ENCODING 'LATIN1' TEMPLATE template0",
        ODD_NAME.replace('"', "\"\"")
    ));
    server.query_in(
        ODD_NAME,
        "CREATE TABLE t AS SELECT chr(233) AS e, lo_from_bytea(0, 'large') AS object",
    );
    let into = &target.connection();
    cluster.add_dump_agent("db1", &format!(
        "[postgres_dump.main]\nconnection = '{}'\n[postgres_dump.target]\nconnection = '{into}'\nallow_restore = true\n\
         [postgres_dump.other]\nconnection = '{into}'\nallow_restore = true\nrestore_from = ['db2/main']",
        server.connection()
    ));
    let cluster = &cluster;
    apply(cluster, "");
    assert_reports(cluster.ctl(["check", SOURCE]), 0, "no problems found");
    let _ = cluster.backup(SOURCE).ok();
    assert_reports(
        cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]),
        0,
        "loaded 4 databases with 110 rows",
    );

    failed_restore_leaves_no_database(cluster, &target, into);
    server_is_restored_with_its_roles(cluster, &server, &target, into);
    table_is_restored_on_the_agent(cluster, &server, &target);
    database_is_replaced_only_on_request(cluster, &server, &target, into);
    schema_and_data_are_combined(cluster, &server, &target, into);
    selected_tables_are_recovered_with_the_kit(cluster, &target, into);
}

/// A failed restore leaves no database behind.
fn failed_restore_leaves_no_database(cluster: &Cluster, target: &Server, into: &str) {
    let databases = || target.number("SELECT count(*) FROM pg_database");
    assert_reports(restore(cluster, into, "--database shop"), CONFLICT, "--no-owner");
    assert_reports(
        restore(cluster, into, "--dry-run"),
        0,
        "would restore 2 databases and 3 roles",
    );
    // Only `postgres` and the two templates exist.
    assert_eq!(databases(), 3);
}

fn server_is_restored_with_its_roles(cluster: &Cluster, server: &Server, target: &Server, into: &str) {
    target.execute("CREATE ROLE backup PASSWORD 'another'");
    let password = |server: &Server, role| {
        server.query(&format!(
            "SELECT rolpassword FROM pg_authid WHERE rolname = '{role}'"
        ))
    };
    let existing_password = password(target, "backup");
    let _ = restore(cluster, into, "--jobs 3").ok();
    assert_eq!(dump_shop(target), dump_shop(server));
    assert_eq!(
        target.query_in(
            ODD_NAME,
            "SELECT ascii(e), encode(lo_get(object), 'escape') FROM t"
        ),
        "233|large"
    );
    assert_eq!(
        (password(target, "app"), password(target, "backup")),
        (password(server, "app"), existing_password)
    );
    assert_eq!(
        target.query("SELECT pg_has_role('app', 'readers', 'MEMBER')"),
        "t"
    );
}

fn table_is_restored_on_the_agent(cluster: &Cluster, server: &Server, target: &Server) {
    target.query_in("shop", "DROP TABLE shop.orders");
    assert_reports(
        restore(
            cluster,
            "target",
            "--agent db1 --database shop --table shop.orders",
        ),
        0,
        "with 100 rows",
    );
    assert_eq!(dump_shop(target), dump_shop(server));
}

fn database_is_replaced_only_on_request(cluster: &Cluster, server: &Server, target: &Server, into: &str) {
    target.query_in("shop", "INSERT INTO shop.log VALUES ('newer')");
    assert_reports(
        restore(cluster, into, "--database shop"),
        CONFLICT,
        "already exists",
    );
    assert_reports(
        restore(cluster, "main", "--agent db1 --database shop --as x"),
        DENIED,
        "allow_restore",
    );
    assert_reports(
        restore(cluster, "other", "--agent db1 --database shop --as x"),
        DENIED,
        "restore_from",
    );
    assert_reports(
        restore(cluster, "target", "--agent db1 --table t --where true"),
        INVALID,
        "--where",
    );
    assert_reports(
        restore(cluster, "target", "--agent db1 --database shop --replace"),
        0,
        "was renamed",
    );
    assert_eq!(dump_shop(target), dump_shop(server));
    let replaced = target.query("SELECT datname FROM pg_database WHERE datname LIKE 'holdfast%'");
    assert_eq!(target.query_in(&replaced, "SELECT count(*) FROM shop.log"), "8");
    assert!(entries(&cluster.dir().join("scratch")).is_empty());
}

/// Restore the schema and the data from separate dumps.
fn schema_and_data_are_combined(cluster: &Cluster, server: &Server, target: &Server, into: &str) {
    for content in ["schema", "data"] {
        apply(cluster, &format!("databases: [shop], content: {content}"));
        assert_reports(cluster.backup(SOURCE), 0, "only");
        let _ = restore(cluster, into, "--database shop --as halves").ok();
    }
    assert_eq!(target.dump(&["halves"]), server.dump(&["shop"]));
    assert_reports(
        restore(cluster, into, "--database shop --as halves"),
        CONFLICT,
        "already has rows",
    );
}

fn selected_tables_are_recovered_with_the_kit(cluster: &Cluster, target: &Server, into: &str) {
    apply(cluster, "databases: [shop], tables: [shop.orders, 'cust*']");
    let _ = cluster.backup(SOURCE).ok();
    let snapshot = cluster.snapshots(SOURCE).remove(0);
    let options = [
        "recover",
        &snapshot,
        "--into",
        into,
        "--database",
        "shop",
        "--as",
        "some",
        "--no-owner",
    ];
    let _ = crate::stores::takeover::with_kit(cluster, &cluster.kit(), &options).ok();
    assert_eq!(
        target.query_in(
            "some",
            "SELECT count(*), (SELECT count(*) FROM shop.log) FROM shop.orders"
        ),
        "100|0"
    );
}

fn dump_shop(server: &Server) -> String {
    server.dump(&["--create", "shop"])
}

#[test]
fn triggers_partitions_sequences_and_child_tables_do_not_corrupt_a_restore() {
    let (mut cluster, base) = (Cluster::start(), Server::base());
    let mut server = Server::init(base.path(), "main");
    server.configure(NO_FSYNC);
    server.start();
    for database in ["a", "b"] {
        server.execute(&format!("CREATE DATABASE {database}"));
        server.query_in(
            database,
            "CREATE TABLE t (id serial PRIMARY KEY, n int DEFAULT 1);
             CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n = NEW.n * 2; RETURN NEW; END';
             CREATE TRIGGER f BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION f();
             CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child () INHERITS (parent);
             CREATE TABLE o (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE o1 PARTITION OF o DEFAULT;
             CREATE TABLE i (o int REFERENCES o) PARTITION BY RANGE (o); CREATE TABLE i1 PARTITION OF i DEFAULT",
        );
    }
    server.query_in("a", "INSERT INTO t DEFAULT VALUES; INSERT INTO parent VALUES (1)");
    let into = server.connection();
    cluster.add_dump_agent("db1", &format!("[postgres_dump.main]\nconnection = '{into}'"));
    let cluster = &cluster;

    apply(cluster, "databases: [a], exclude_tables: [o1]");
    let refused = cluster.backup(SOURCE);
    assert!(
        refused.code != 0 && refused.stderr.contains("has a foreign key"),
        "{refused:?}"
    );

    apply(cluster, "databases: [a], content: data");
    let _ = cluster.backup(SOURCE).ok();
    let _ = restore(cluster, &into, "--database a --as b").ok();
    // The trigger doubled the value once, in database `a`. It must not fire again during the restore.
    assert_eq!(server.query_in("b", "SELECT n FROM t"), "2");

    server.query_in("a", target::LEDGER);
    apply(cluster, "databases: [a, b]");
    let _ = cluster.backup(SOURCE).ok();
    server.query_in(
        "a",
        "DELETE FROM t; DELETE FROM parent; ALTER SEQUENCE t_id_seq RESTART WITH 11",
    );
    let into = format!("{into} dbname=a");
    let _ = restore(cluster, &into, "--table t --triggers fire").ok();
    assert_eq!(server.query_in("a", "SELECT nextval('t_id_seq')"), "11");
    assert_reports(restore(cluster, &into, "--table parent"), 0, "child tables");
    server.query_in("a", "DROP TABLE child");
    assert_reports(restore(cluster, &into, "--table child"), 0, "inherits columns");
    target::assert_table_restores(cluster, &server, &into);

    // Restoring the whole database fails, because the function `slug` needs a search path. The table restores above did
    // not depend on it.
    server.execute("ALTER ROLE web RESET work_mem; REVOKE readers FROM web");
    let failed = restore(cluster, &server.connection(), "--replace");
    for text in [
        r#"function "slug" probably"#,
        r#"not attempted: "b""#,
        r#"membership of "web" in "readers""#,
        r#"setting "work_mem" of "web""#,
    ] {
        assert_reports(failed.clone(), FAILURE, text);
    }
    let _ = restore(
        cluster,
        &into,
        "--database a --as c --search-path other,public --jobs 2",
    )
    .ok();
    assert_eq!(server.query_in("c", "TABLE balance"), "60", "a trigger fired");
    let indexes = "SELECT count(*) FROM pg_indexes WHERE tablename = 'posts'";
    assert_eq!(server.query_in("c", indexes), "1");
    server.query_in("a", "DROP TABLE posts");
    let _ = restore(cluster, &into, "--table posts --search-path public").ok();
    assert_eq!(server.query_in("a", indexes), "1");
}

#[test]
fn incomplete_dumps_and_unverified_servers_are_refused() {
    let (mut cluster, base) = (Cluster::start(), Server::base());
    let mut server = Server::init(base.path(), "main");
    server.configure(NO_FSYNC);
    let (port, data, dir) = (
        server.listen(),
        server.data().to_owned(),
        cluster.dir().to_owned(),
    );
    require_tls(&data);
    fs::write(dir.join("password"), format!("{PASSWORD}\n")).unwrap();
    server.start();
    populate(&server);
    server.execute(&format!("ALTER ROLE backup PASSWORD '{PASSWORD}'"));
    add_agent_with_tls_sections(&mut cluster, port, &dir, &data);
    let (cluster, server) = (&cluster, &server);
    assert_backup_fails(cluster, "instance: wrong-ca", "certificate");
    assert_backup_fails(cluster, "instance: wrong-name", "certificate");
    incomplete_dumps_are_refused(cluster, server);
    interrupted_dump_leaves_no_snapshot(cluster, server);
    assert_yields_and_retries(cluster, server, "shop.customers", "shop.log");

    passwords_are_neither_dumped_nor_logged(cluster, server, port);
    unloadable_dump_fails_its_test_restore(cluster, server);
}

fn require_tls(data: &Path) {
    for name in ["server", "other"] {
        let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        fs::write(data.join(format!("{name}.crt")), pair.cert.pem()).unwrap();
        let key = data.join(format!("{name}.key"));
        fs::write(&key, pair.signing_key.serialize_pem()).unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&key, Some(data.metadata().unwrap().uid()), None).unwrap();
    }
    fs::write(data.join("postgresql.auto.conf"), "ssl = on").unwrap();
    fs::write(
        data.join("pg_hba.conf"),
        "local all all trust\nhostssl all backup 127.0.0.1/32 scram-sha-256",
    )
    .unwrap();
}

fn add_agent_with_tls_sections(cluster: &mut Cluster, port: u16, dir: &Path, data: &Path) {
    let section = |name: &str, host: &str, ca: &str| {
        format!(
            "[postgres_dump.{name}]\nconnection = 'postgresql://backup@{host}:{port}'\npassword_file = {:?}\ntls_ca_file = {:?}\n",
            dir.join("password"),
            data.join(ca)
        )
    };
    let sections = [
        section("main", "127.0.0.1", "server.crt"),
        section("wrong-ca", "127.0.0.1", "other.crt"),
        section("wrong-name", "localhost", "server.crt"),
    ];
    cluster.add_dump_agent("db1", &sections.concat());
}

fn incomplete_dumps_are_refused(cluster: &Cluster, server: &Server) {
    assert_backup_fails(cluster, "", "pg_read_all_data");
    server.query_in(
        "shop",
        "GRANT pg_read_all_data TO backup; ALTER TABLE shop.log ENABLE ROW LEVEL SECURITY",
    );
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "BYPASSRLS");
    assert_backup_fails(cluster, "", "row security");
    server.query_in("shop", "ALTER ROLE backup BYPASSRLS; SELECT lo_create(4242)");
    assert_backup_fails(cluster, "", "large object");
    server.query_in("shop", "GRANT SELECT ON LARGE OBJECT 4242 TO backup");
    assert_backup_fails(cluster, "tables: [shop.log, shop.mistyped]", "matches no table");
    assert_backup_fails(cluster, "databases: [shop, mistyped]", "does not exist");
    assert_backup_fails(cluster, "exclude_tables: [customers]", "foreign key");
}

fn interrupted_dump_leaves_no_snapshot(cluster: &Cluster, server: &Server) {
    apply(cluster, "yield_to_locks: true");
    let truncated = back_up_blocked(cluster, server, "shop", "shop.customers", |pid| {
        let processes = entries("/proc".as_ref())
            .into_iter()
            .filter_map(|path| fs::read(path.join("cmdline")).ok());
        assert!(
            !processes
                .map(|line| String::from_utf8_lossy(&line).into_owned())
                .any(|line| line.contains(PASSWORD))
        );
        server.execute(&format!("SELECT pg_terminate_backend({pid})"));
    });
    assert_reports(truncated, FAILURE, "pg_dump failed");
    assert!(cluster.snapshots(SOURCE).is_empty());
}

fn passwords_are_neither_dumped_nor_logged(cluster: &Cluster, server: &Server, port: u16) {
    server.execute("REVOKE pg_read_all_data FROM backup");
    apply(cluster, "databases: [postgres]");
    assert_reports(cluster.backup(SOURCE), 0, "passwords were not dumped");
    server.execute("GRANT pg_read_all_data TO backup");
    apply(cluster, "databases: [shop]");
    let log = cluster.agent_process("db1").lines().join("\n");
    assert!(
        !log.contains(PASSWORD) && !log.contains(&format!("port {port}")),
        "{log}"
    );
}

/// `pg_dump` accepts a check constraint that the rows no longer meet, but a restore does not.
fn unloadable_dump_fails_its_test_restore(cluster: &Cluster, server: &Server) {
    server.query_in(
        "shop",
        "CREATE FUNCTION ok() RETURNS bool LANGUAGE sql AS 'SELECT true'; ALTER TABLE shop.log ADD CHECK (ok());
         CREATE OR REPLACE FUNCTION ok() RETURNS bool LANGUAGE sql AS 'SELECT false'",
    );
    let _ = cluster.backup(SOURCE).ok();
    // The test restore fails, and its error must not reveal row data such as `line 1`.
    let failed = cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]);
    assert!(
        failed.code != 0 && !format!("{failed:?}").contains("line 1"),
        "{failed:?}"
    );
    assert_eq!(
        cluster.ctl(["get", "sources", "-o", "json"]).ok().rows()[0]["last_test"]["verdict"],
        "failed"
    );
    // Name the snapshot explicitly, because a restore would otherwise skip it for its failed test restore.
    let (rejected, into) = (cluster.snapshots(SOURCE).remove(0), server.connection());
    assert_reports(
        cluster.ctl([
            "restore",
            &rejected,
            "--into",
            &into,
            "--database",
            "shop",
            "--as",
            "copy",
        ]),
        FAILURE,
        "check constraint",
    );
    // The failed restore has left no database behind.
    assert_eq!(server.number("SELECT count(*) FROM pg_database"), 4);
}

fn assert_backup_fails(cluster: &Cluster, settings: &str, text: &str) {
    apply(cluster, settings);
    let output = cluster.backup(SOURCE);
    assert!(
        output.code != 0 && output.stderr.contains(text),
        "{settings}: {output:?}"
    );
}
