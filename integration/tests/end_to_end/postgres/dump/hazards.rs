//! Tests dumps and restores with triggers that always fire, unusual settings, and objects that cannot be restored.
//!
//! The number passed to `assert_reports` is the exit code: 1 is a failure, 3 is a partial result, 4 is problems found,
//! and 11 is a conflict.

use super::{SOURCE, apply, restore};
use crate::{postgres::NO_FSYNC, sources::redis::assert_reports};
use holdfast_integration::harness::{
    Cluster, Server,
    exit_code::{CONFLICT, FAILURE, FINDINGS, PARTIAL},
};

const TABLES: &str = "
    CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n = -1; RETURN NEW; END';
    CREATE TABLE stamped (id int PRIMARY KEY, n int, tags text[]); INSERT INTO stamped VALUES (1, 1, ARRAY[NULL]);
    COMMENT ON INDEX stamped_pkey IS 'key';
    ALTER TABLE stamped ADD CHECK (n > 1) NOT VALID;
    CREATE TRIGGER stamp BEFORE INSERT ON stamped FOR EACH ROW EXECUTE FUNCTION stamp();
    ALTER TABLE stamped ENABLE ALWAYS TRIGGER stamp;
    CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE); INSERT INTO deferred VALUES (1), (2);
    CREATE TABLE ruled (id int PRIMARY KEY); INSERT INTO ruled VALUES (1), (2); CREATE TABLE audit (id int);
    CREATE RULE log AS ON INSERT TO ruled DO ALSO INSERT INTO audit VALUES (NEW.id);
    CREATE TABLE bare (); INSERT INTO bare DEFAULT VALUES;
    CREATE EXTENSION pg_stat_statements; CREATE FOREIGN DATA WRAPPER far; CREATE SERVER far FOREIGN DATA WRAPPER far;
    CREATE USER MAPPING FOR postgres SERVER far OPTIONS (password 'planted');
    ALTER DATABASE a SET TimeZone = 'Asia/Tokyo';
    CREATE MATERIALIZED VIEW zone AS SELECT current_setting('TimeZone');
    CREATE TABLE divisor AS SELECT 1 AS n; CREATE MATERIALIZED VIEW ratio AS SELECT 1 / n FROM divisor; UPDATE divisor SET n = 0";
// Returns `1|t` if the trigger did not change the row and the array's NULL element survived.
const STAMPED: &str = "SELECT n, tags[1] IS NULL FROM stamped";

#[test]
fn rows_are_exact_and_minor_errors_keep_the_loaded_database() {
    let (mut cluster, base) = (Cluster::start(), Server::base());
    let mut server = Server::init(base.path(), "main");
    server.configure(NO_FSYNC);
    server.start();
    server.execute(
        "CREATE ROLE dumper LOGIN BYPASSRLS IN ROLE pg_read_all_data; CREATE ROLE admin LOGIN CREATEDB",
    );
    server.execute("CREATE DATABASE a");
    server.query_in("a", TABLES);
    server.execute("ALTER ROLE ALL SET array_nulls = off");
    let mut standby = server.standby(base.path(), "standby");
    standby.start();
    let into = server.connection();
    cluster.add_dump_agent("db1", &format!(
        "[postgres_dump.main]\nconnection = '{into} user=dumper'\n[postgres_dump.standby]\nconnection = '{}'",
        standby.connection()
    ));
    let (cluster, server) = (&cluster, &server);
    apply(cluster, "databases: [a]");
    assert_reports(cluster.backup(SOURCE), 0, "options of 1 user mapping");

    check_database_restores(cluster, server);
    check_table_restores(cluster, server);

    apply(cluster, "databases: [a], content: data");
    let _ = cluster.backup(SOURCE).ok();
    server.query_in("b", "TRUNCATE stamped, deferred, ruled, bare, divisor");
    assert_reports(
        restore(cluster, &into, "--database a --as b --dry-run"),
        CONFLICT,
        "DISABLE TRIGGER",
    );

    check_restored_privileges(cluster, server);

    server.execute("CREATE DATABASE closed ALLOW_CONNECTIONS false");
    let others = server.query_in(
        "postgres",
        "SELECT string_agg(datname, ', ') FROM pg_database WHERE datallowconn AND datname <> 'postgres'",
    );
    apply(cluster, &format!("exclude_databases: [{others}]"));
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "snapshots are partial");
    assert_reports(cluster.backup(SOURCE), PARTIAL, "accepts no connections");

    apply(cluster, "instance: standby, databases: [postgres]");
    server.execute("CREATE UNLOGGED TABLE cache AS SELECT 1 AS n");
    standby.wait_for_replay_of(server);
    assert_reports(cluster.backup(SOURCE), FINDINGS, r#""public"."cache""#);
    let newest = cluster.snapshots(SOURCE).remove(0);
    let described = cluster.ctl(["describe", "snapshots", &newest, "-o", "json"]);
    assert_eq!(described.ok().rows()[0]["gaps"][0]["cause"], "unlogged-tables");
    server.execute("DROP TABLE cache");
    standby.wait_for_replay_of(server);

    standby.execute("SELECT pg_wal_replay_pause()");
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "paused its replay");
    assert_reports(cluster.backup(SOURCE), FINDINGS, "may lack recent changes");
}

fn check_database_restores(cluster: &Cluster, server: &Server) {
    let into = server.connection();
    assert_reports(
        restore(cluster, &into, "--database a --as b"),
        0,
        "skipped `REFRESH MATERIALIZED VIEW public.ratio`",
    );
    assert_eq!(server.query_in("b", STAMPED), "1|t");
    assert_eq!(server.query_in("b", "TABLE zone"), "Asia/Tokyo");

    assert_reports(
        restore(cluster, &into, "--database a --as b --replace --dry-run"),
        0,
        "renamed and replaced",
    );
    // The view `ratio` divides by zero and cannot be refreshed, so the restored database must not replace the existing
    // one.
    let unpopulated = restore(cluster, &into, "--database a --as b --replace");
    assert!(
        unpopulated.code != 0 && unpopulated.stderr.contains("REFRESH"),
        "{}",
        unpopulated.stderr
    );
    let retained =
        || server.query("SELECT datname FROM pg_database WHERE datname LIKE 'holdfast_restoring%'");
    server.execute(&format!("DROP DATABASE {}", retained()));
    server.query_in("a", "UPDATE divisor SET n = 1");
    let _ = cluster.backup(SOURCE).ok();
    server.query_in("a", "CREATE PUBLICATION everything FOR ALL TABLES");
    assert_reports(
        restore(
            cluster,
            &format!("{into} dbname=a"),
            "--table bare --as copy --dry-run",
        ),
        0,
        "REPLICATION STOPS",
    );
    server.query_in("a", "DROP PUBLICATION everything");

    let admin = format!("{into} user=admin");
    assert_reports(
        restore(cluster, &admin, "--database a --as c --no-owner"),
        0,
        "skipped `CREATE EXTENSION",
    );
    assert_eq!(server.query_in("c", STAMPED), "1|t");

    // The role may not rename `b`. The fully loaded database is retained and accepts connections.
    let refused = restore(cluster, &admin, "--database a --as b --no-owner --replace");
    assert_reports(refused.clone(), FAILURE, "is retained as");
    assert_reports(
        refused,
        FAILURE,
        r#"ALTER DATABASE "b" RENAME TO holdfast_replaced_"#,
    );
    assert_eq!(server.query_in(&retained(), STAMPED), "1|t");
}

fn check_table_restores(cluster: &Cluster, server: &Server) {
    let into = format!("{} dbname=a", server.connection());
    let (sql, restore) = (
        |sql| server.query_in("a", sql),
        |options| restore(cluster, &into, options),
    );
    sql("DROP TABLE stamped, bare; DELETE FROM deferred WHERE id = 2; DELETE FROM ruled WHERE id = 2");
    let _ = restore("--table stamped").ok();
    assert_eq!(sql(STAMPED), "1|t");
    assert_eq!(sql("SELECT obj_description('stamped_pkey'::regclass)"), "key");
    assert_eq!(
        sql("SELECT tgenabled FROM pg_trigger WHERE tgname = 'stamp'"),
        "A"
    );
    assert_reports(restore("--table bare"), 0, "with 1 row");
    assert_reports(restore("--table deferred"), 0, "restored 1 of 2");
    assert_reports(restore("--table ruled --triggers disable"), 0, "restored 1 of 2");
    sql("DELETE FROM deferred WHERE id = 1; DELETE FROM ruled WHERE id = 1");
    let _ = restore("--table ruled --table deferred --triggers disable").ok();
    assert_eq!(sql("SELECT count(*) FROM deferred, ruled"), "4");
    sql("DELETE FROM ruled WHERE id = 1");
    assert_reports(restore("--table ruled --triggers fire"), 0, "restored 1 of 2");
    assert_eq!(sql("TABLE audit"), "1");
}

/// Checks that a role that is not a superuser restores privileges, which it loads separately.
fn check_restored_privileges(cluster: &Cluster, server: &Server) {
    server.execute("CREATE DATABASE owned OWNER admin");
    server.query_in(
        "owned",
        "SET ROLE admin; CREATE TABLE t (n int PRIMARY KEY); GRANT INSERT ON t TO dumper",
    );
    apply(cluster, "databases: [owned]");
    let _ = cluster.backup(SOURCE).ok();
    let admin = format!("{} user=admin", server.connection());
    let _ = restore(cluster, &admin, "--database owned --as granted").ok();
    assert_eq!(
        server.query_in("granted", "SELECT has_table_privilege('dumper', 't', 'INSERT')"),
        "t"
    );
}

/// Dumps the database `a` of a new server, after `setup` has run in it.
pub(super) fn dumped(settings: &str, setup: &str) -> (Cluster, Server, tempfile::TempDir) {
    let mut cluster = Cluster::start();
    let base = Server::base();
    let mut server = Server::init_small(base.path(), "main");
    server.configure(settings);
    server.start();
    server.execute("CREATE DATABASE a");
    server.query_in("a", setup);
    let section = format!("[postgres_dump.main]\nconnection = '{}'", server.connection());
    cluster.add_dump_agent("db1", &section);
    apply(&cluster, "databases: [a]");
    let _ = cluster.backup(SOURCE).ok();
    (cluster, server, base)
}

#[test]
fn a_restore_neither_stops_subscribers_nor_strands_their_slots() {
    let setup = "CREATE TABLE t AS SELECT 1 AS n; CREATE PUBLICATION everything FOR ALL TABLES";
    let (cluster, server, _base) = dumped("wal_level = logical\nmax_wal_senders = 2", setup);
    server.query_in(
        "a",
        "SELECT pg_create_logical_replication_slot('reports', 'pgoutput')",
    );
    let into = format!("{} dbname=a", server.connection());

    let refused = restore(&cluster, &into, "--table t --as copy");
    assert!(
        refused.code != 0 && refused.stderr.contains("--republish"),
        "{}",
        refused.stderr
    );
    assert_eq!(server.query_in("a", "SELECT to_regclass('copy') IS NULL"), "t");
    let _ = restore(&cluster, &into, "--table t --as copy --republish").ok();
    assert_eq!(server.query_in("a", "TABLE copy"), "1");

    let replace = || restore(&cluster, &server.connection(), "--database a --replace");
    assert_reports(replace(), CONFLICT, "\"reports\"");
    server.execute("SELECT pg_drop_replication_slot('reports')");
    let _ = replace().ok();
}

#[test]
fn restored_cron_jobs_wait_for_the_printed_statement() {
    let settings = "shared_preload_libraries = pg_cron\ncron.database_name = a";
    let setup = "CREATE EXTENSION pg_cron; SELECT cron.schedule('0 0 1 1 *', 'SELECT ' || n) FROM generate_series(1, 2) n;
        UPDATE cron.job SET active = false WHERE jobid = 1";
    let (cluster, _original, base) = dumped(settings, setup);
    let mut target = Server::init_small(base.path(), "target");
    target.configure(settings);
    target.start();

    let restored = restore(&cluster, &target.connection(), "--database a").ok();
    let active = || {
        target.query_in(
            "a",
            "SELECT string_agg(active::text, ' ' ORDER BY jobid) FROM cron.job",
        )
    };
    assert_eq!(active(), "false false");
    let text = restored.text() + &restored.stderr;
    let statement = text
        .split('`')
        .find(|part| part.starts_with("UPDATE"))
        .expect(&text);
    target.query_in("a", statement);
    assert_eq!(active(), "false true");
}
