//! Tests dumps and restores between servers that are set up like managed services, where no client is a superuser.
//!
//! The number passed to `assert_reports` is the exit code: 4 is problems found, and 12 is access denied.

use super::{SOURCE, apply, restore};
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Cluster, Output,
    exit_code::{DENIED, FINDINGS},
    managed::{ADMIN, BACKUP, DATABASE, Flavor, HOST_NAME, Managed},
};

/// What Azure adds to a database, and an application with its own owner and row security. A renamed extension replaces
/// the provider's, and has a configuration table with row security, as `pg_cron` does.
const AZURE: &str = r#"
    CREATE ROLE "ops@example.com" LOGIN; CREATE ROLE billing LOGIN BYPASSRLS; ALTER ROLE billing SET log_statement = 'all';
    INSERT INTO pg_shseclabel SELECT oid, tableoid, 'pgaadauth', 'aadauth,type=user' FROM pg_authid WHERE rolname LIKE 'ops@%';
    CREATE EXTENSION tsm_system_rows; UPDATE pg_extension SET extname = 'azure' WHERE extname = 'tsm_system_rows';
    CREATE TABLE jobs AS SELECT 1 AS id; ALTER TABLE jobs ENABLE ROW LEVEL SECURITY; ALTER EXTENSION azure ADD TABLE jobs;
    UPDATE pg_extension SET extconfig = ARRAY['jobs'::regclass::oid], extcondition = '{""}' WHERE extname = 'azure';
    CREATE SCHEMA tools AUTHORIZATION azuresu;
    GRANT EXECUTE ON FUNCTION pg_stat_reset() TO azure_pg_admin; GRANT SELECT (rolname) ON pg_authid TO azure_pg_admin;
    CREATE SCHEMA sales AUTHORIZATION app; GRANT ALL ON SCHEMA sales TO billing;
    CREATE TABLE sales.invoices (id int PRIMARY KEY); INSERT INTO sales.invoices VALUES (1), (2), (3);
    ALTER TABLE sales.invoices OWNER TO billing; ALTER TABLE sales.invoices ENABLE ROW LEVEL SECURITY;
    ALTER TABLE sales.invoices FORCE ROW LEVEL SECURITY; CREATE POLICY first ON sales.invoices USING (id = 1);
    INSERT INTO pg_seclabel VALUES ('sales.invoices'::regclass, 'pg_class'::regclass, 0, 'anon', 'label')"#;

#[test]
fn a_dump_moves_between_providers_without_a_superuser() {
    let mut cluster = Cluster::start();
    let [source, target] = [Flavor::Azure, Flavor::Rds].map(|flavor| Managed::new(flavor, 15, ""));
    source.query_in(DATABASE, AZURE);
    target.execute("DROP DATABASE shop");
    // The certificate names `HOST_NAME`, which does not resolve, and does not name localhost.
    let section = |name: &str, address: &str| {
        let connection = format!("{address} port={} user={BACKUP}", source.port);
        source
            .section(name, BACKUP)
            .replace(&source.url(BACKUP, "postgres"), &connection)
    };
    let sections = [
        section("main", &format!("host={HOST_NAME} hostaddr=127.0.0.1")),
        section("any-name", "host=localhost sslmode=verify-ca"),
        section("wrong-name", "host=other.example hostaddr=127.0.0.1"),
        section("wrong-ca", "host=localhost sslmode=verify-ca").replace(
            source.ca_file().to_str().unwrap(),
            target.ca_file().to_str().unwrap(),
        ),
        format!(
            "[postgres.physical]\nconnection = '{} user=app dbname=postgres'\n",
            source.connection()
        ),
    ];
    cluster.add_dump_agent("db1", &sections.concat());
    let cluster = &cluster;
    cluster.apply("kind: Source\nname: db1/physical\npostgres: {method: replication}\n");
    assert_reports(
        cluster.ctl(["check", "db1/physical"]),
        FINDINGS,
        "use a postgres_dump source",
    );

    check_source(cluster, &source);
    assert_reports(cluster.backup(SOURCE), 0, r#""azure_sys" belongs to Azure"#);
    assert_reports(
        cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]),
        0,
        "loaded 3 databases with 3 rows",
    );
    check_target(cluster, &target);
}

/// Backs up the source, and returns a function that restores it into `target` as the administrator.
fn back_up<'c>(
    cluster: &'c mut Cluster,
    source: &Managed,
    target: &Managed,
) -> impl Fn(&str) -> Output + use<'c> {
    cluster.add_dump_agent("db1", &source.section("main", BACKUP));
    let cluster = &*cluster;
    apply(cluster, "");
    let _ = cluster.backup(SOURCE).ok();
    let (url, files) = (target.url(ADMIN, "postgres"), file_options(target));
    move |options: &str| restore(cluster, &url, &format!("{files} {options}"))
}

fn file_options(target: &Managed) -> String {
    format!(
        "--password-file {} --tls-ca-file {}",
        target.password_file().display(),
        target.ca_file().display()
    )
}

#[test]
fn a_second_restore_joins_the_owners_that_the_first_created() {
    let mut cluster = Cluster::start();
    let [source, target] = [Flavor::Rds; 2].map(|flavor| Managed::new(flavor, 15, ""));
    source.execute("CREATE ROLE billing");
    source.execute("CREATE DATABASE invoices OWNER billing");
    source.query_in("invoices", "SET ROLE billing; CREATE TABLE t AS SELECT 1 AS id");
    let restore = back_up(&mut cluster, &source, &target);
    let is_member = || target.query("SELECT pg_has_role('master', 'billing', 'MEMBER')");

    let _ = restore("--database shop --as first --globals").ok();
    assert_reports(restore("--database invoices --dry-run"), 0, "becomes a member");
    assert_eq!(is_member(), "f");
    assert_reports(restore("--database invoices"), 0, "becomes a member");
    assert_eq!(
        target.query_in(
            "invoices",
            "SELECT tableowner FROM pg_tables WHERE tablename = 't'"
        ),
        "billing"
    );
}

#[test]
fn owners_without_create_on_their_schema_are_restored_with_the_same_privileges() {
    // The view depends on the primary key, so it is defined after the rows, like the statistics object.
    const OBJECTS: &str = r#"
        CREATE ROLE "old owner"; GRANT "old owner" TO master; CREATE SCHEMA "a b" AUTHORIZATION app;
        GRANT USAGE ON SCHEMA "a b" TO "old owner"; CREATE SCHEMA plain AUTHORIZATION app;
        CREATE TABLE t (id serial PRIMARY KEY, n int); ALTER TABLE t OWNER TO "old owner";
        CREATE TABLE plain.u (); ALTER TABLE plain.u OWNER TO "old owner";
        CREATE STATISTICS "a b".s ON id, n FROM t; ALTER STATISTICS "a b".s OWNER TO "old owner";
        CREATE MATERIALIZED VIEW "a b".v AS SELECT id, n FROM t GROUP BY id;
        ALTER MATERIALIZED VIEW "a b".v OWNER TO "old owner""#;
    const STATE: &str = "
        SELECT nspname || ' ' || unnest(coalesce(nspacl, acldefault('n', nspowner)))::text FROM pg_namespace WHERE nspname !~ '^pg_'
        UNION SELECT relname || ' ' || pg_get_userbyid(relowner) FROM pg_class WHERE relname IN ('t', 'u', 'v')
        UNION SELECT stxname || ' ' || pg_get_userbyid(stxowner) FROM pg_statistic_ext ORDER BY 1";
    let mut cluster = Cluster::start();
    let db = Managed::new(Flavor::Rds, 15, "");
    db.query_in(DATABASE, OBJECTS);
    let _ = back_up(&mut cluster, &db, &db)("--database shop --as copy").ok();
    assert_eq!(db.query_in("copy", STATE), db.query_in(DATABASE, STATE));
}

/// Checks the TLS modes and row security, and leaves a source that dumps everything.
fn check_source(cluster: &Cluster, source: &Managed) {
    let check = |settings: &str| {
        apply(cluster, settings);
        cluster.ctl(["check", SOURCE])
    };
    for (instance, text) in [("wrong-name", "sslmode=verify-ca"), ("wrong-ca", "certificate")] {
        let output = check(&format!("instance: {instance}"));
        assert!(
            output.code != 0 && (output.text() + &output.stderr).contains(text),
            "{output:?}"
        );
    }
    assert_reports(check("exclude_tables: [invoices]"), FINDINGS, "row security");
    assert_reports(
        check("instance: any-name, exclude_tables: [invoices, public.jobs]"),
        0,
        "no problems found",
    );
    assert_reports(check("databases: [azure_sys]"), FINDINGS, "azure_sys");

    // Only `pg_dump` itself reads this catalog.
    source.execute("ALTER ROLE backup BYPASSRLS; REVOKE pg_read_all_data FROM backup");
    source.query_in("postgres", "REVOKE SELECT ON pg_transform FROM PUBLIC");
    assert_reports(check("databases: [postgres]"), FINDINGS, "pg_dump failed");
    source.execute("GRANT pg_read_all_data TO backup; GRANT SELECT ON pg_transform TO PUBLIC");
    assert_reports(check(""), 0, "no problems found");
}

fn check_target(cluster: &Cluster, target: &Managed) {
    let files = file_options(target);
    let restore = |options: &str| {
        restore(
            cluster,
            &target.url(ADMIN, "postgres"),
            &format!("{files} {options}"),
        )
    };
    let roles = || target.number("SELECT count(*) FROM pg_roles");
    let original_roles = roles();

    // A refusal is the same in a dry run, and changes nothing.
    target.execute("REVOKE app FROM master; ALTER ROLE master NOCREATEROLE");
    let refusals = ["--dry-run", ""].map(|options| restore(options).expect_code(DENIED).stderr);
    assert_eq!(refusals[0], refusals[1]);
    // Only a superuser can grant a superuser's role, so the restoring role takes its place.
    target.execute("ALTER ROLE master CREATEROLE; ALTER ROLE app SUPERUSER");
    assert_reports(restore("--dry-run"), 0, "cannot act as \"app\"");
    let _ = restore("--database shop --as plain --no-owner").ok();
    target.execute("GRANT app TO master; ALTER ROLE app NOSUPERUSER");
    let dry_run = restore("--dry-run");
    for text in [
        "pgaadauth",
        "ALTER ROLE billing BYPASSRLS",
        "SET log_statement",
        r#"extension "azure""#,
    ] {
        assert_reports(dry_run.clone(), 0, text);
    }
    assert_eq!(roles(), original_roles);

    assert_reports(restore(""), 0, "skipped `SECURITY LABEL FOR anon");
    assert_eq!(
        target.query_in(
            DATABASE,
            "SELECT relowner::regrole, relrowsecurity, (SELECT count(*) FROM sales.invoices) FROM pg_class WHERE relname = 'invoices'"
        ),
        "billing|t|3"
    );
    assert_eq!(
        target.query("SELECT string_agg(rolname, ' ') FROM pg_roles WHERE rolcanlogin AND rolname IN ('azuresu', 'billing')"),
        "billing"
    );
}
