//! Masked copies: no original value reaches the staging server, and only a complete copy replaces the previous one.

mod benchmark;

use super::{NO_FSYNC, continuous::Protected};
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Archiving, Cluster, Output, Server,
    archiving::{AGENT, SOURCE},
    exit_code::{CONFLICT, FAILURE, FINDINGS, INVALID},
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const MARKER: &str = "zqmarker";
const RULES: &str = include_str!("masked/rules.toml");
/// Joins through both pseudonymised keys, and counts the rows of the view, the omitted table and the large objects.
const SHAPE: &str = r"SELECT count(*), (SELECT count(*) FROM mailing), (SELECT count(*) FROM sessions),
        (SELECT count(*) FROM pg_largeobject_metadata)
    FROM orders o JOIN users u ON buyer = email AND o.badge = u.badge
    WHERE item = E'line\n\\.\n' AND search = to_tsvector('simple', full_name) AND profile ->> 'theme' = 'dark'";
const EXPECTED_SHAPE: &str = "50|50|0|0";
/// The result changes with each delivery.
const COPY_OID: &str = "SELECT oid FROM pg_database WHERE datname = 'staging'";

/// Creates the database `shop`, and returns the file of its rules.
fn populate(server: &Server, base: &Path) -> PathBuf {
    server.execute("CREATE DATABASE shop");
    server.query_in("shop", include_str!("masked/shop.sql"));
    let rules = base.join("rules.toml");
    fs::write(&rules, RULES).unwrap();
    rules
}

fn has_marker(path: &Path) -> bool {
    let mut grep = Command::new("grep");
    grep.args(["-rqs", MARKER]).arg(path);
    Output::of(grep).code == 0
}

/// Runs `allow-masked-copy` for the database `shop` of a source.
fn allow_copy(cluster: &Cluster, name: &str, source: &str, rules: &Path, into: &str) -> Output {
    let mut allow = cluster.command(&cluster.binaries().agent());
    allow.args(["allow-masked-copy", name, "--source", source]);
    allow.args(["--database", "shop", "--into", into]);
    allow.arg("--rules").arg(rules);
    allow.arg("--config").arg(&cluster.agent(AGENT).config);
    Output::of(allow)
}

/// The schedule is yearly, so that no run begins during the test.
fn plan_mask(cluster: &Cluster, name: &str, source: &str) -> Output {
    cluster.ctl([
        "plan",
        "mask",
        name,
        "--source",
        source,
        "--schedule",
        "0 5 1 7 *",
    ])
}

/// Starts a staging server, and has the agent deliver the first copy to its database `staging`.
fn deliver(cluster: &Cluster, base: &Path, rules: &Path) -> Server {
    let mut staging = Server::init_small(base, "staging");
    staging.configure(&format!("{NO_FSYNC}\nlog_statement = all\n"));
    staging.start();
    let into = format!("{} dbname=staging", staging.connection());
    let _ = allow_copy(cluster, "staging", SOURCE, rules, &into).ok();
    let _ = plan_mask(cluster, "staging", SOURCE).ok();
    staging
}

fn assert_reports_only_masked_copies(cluster: &Cluster) {
    let report = cluster.ctl(["audit", "report", "--format", "json"]).ok().json();
    let total = |kind: &str, outcome: &str| -> u64 {
        let sources = report["sources"].as_array().unwrap().iter();
        sources
            .map(|source| source[kind][outcome].as_u64().unwrap())
            .sum()
    };
    assert!(total("masked_copies", "ok") > 0, "{report}");
    assert_eq!(
        total("restores", "ok") + total("restores", "failed"),
        0,
        "{report}"
    );
}

fn assert_has_no_marker(staging: &Server) {
    staging.execute("CHECKPOINT");
    assert!(!has_marker(staging.data()));
    assert!(!staging.log().contains(MARKER));
}

#[test]
fn a_migration_stops_the_masked_copy_of_a_physical_backup_until_it_has_a_rule() {
    let mut setup = Archiving::start(NO_FSYNC);
    let scratch = setup.path("scratch");
    setup.reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    let (cluster, server) = (&setup.cluster, &setup.server);
    let rules = populate(server, setup.base.path());
    let _ = cluster.backup(SOURCE).ok();
    assert!(has_marker(server.data()));
    let staging = deliver(cluster, setup.base.path(), &rules);
    assert_eq!(staging.query_in("staging", SHAPE), EXPECTED_SHAPE);
    let emails = || staging.query_in("staging", "SELECT string_agg(email, ',' ORDER BY id) FROM users");
    let first_emails = emails();

    // Nothing is delivered after a gap in the WAL, until the next backup.
    let drill = || cluster.ctl(["plan", "drill", "staging"]);
    let first_copy = staging.query(COPY_OID);
    setup.archive_all();
    setup.lose_segment();
    setup.archive_all();
    assert_reports(drill(), FAILURE, "is missing from the archive");
    assert_eq!(staging.query(COPY_OID), first_copy);

    server.query_in(
        "shop",
        "ALTER TABLE users ADD phone text; UPDATE users SET phone = 'zqmarker'",
    );
    setup.archive_all();
    let _ = cluster.backup(SOURCE).ok();
    // As after a kill during the replacement.
    staging.execute("ALTER DATABASE staging ALLOW_CONNECTIONS false");
    assert_reports(drill(), FAILURE, "column public.users.phone has no rule");
    assert_eq!(staging.query_in("staging", SHAPE), EXPECTED_SHAPE);
    let status = cluster.ctl(["status", "-o", "json"]).text();
    assert!(status.contains("the last masked copy failed"), "{status}");

    // The application's sessions do not prevent the replacement, and the pseudonyms remain the same.
    fs::write(&rules, RULES.replacen("id = ", "phone = \"phone\"\nid = ", 1)).unwrap();
    let _application = staging.hold("staging", "SELECT 1");
    staging.wait_for_session("wait_event = 'PgSleep'");
    let _ = drill().ok();
    assert_eq!(
        staging.query_in("staging", "SELECT count(phone) FROM users"),
        "50"
    );
    assert_eq!(emails(), first_emails);
    assert_eq!(
        staging.query("SELECT string_agg(datname, ',') FROM pg_database WHERE oid >= 16384"),
        "staging"
    );
    assert_has_no_marker(&staging);
}

/// A server with the database `shop`, and a dump of it.
struct Dumped {
    cluster: Cluster,
    server: Server,
    rules: PathBuf,
    base: tempfile::TempDir,
}

impl Dumped {
    fn start() -> Self {
        let mut cluster = Cluster::start();
        let base = Server::base();
        let mut server = Server::init_small(base.path(), "main");
        server.configure(NO_FSYNC);
        server.start();
        let rules = populate(&server, base.path());
        cluster.add_dump_agent(
            AGENT,
            &format!("[postgres_dump.main]\nconnection = '{}'\n", server.connection()),
        );
        cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npolicy: none\npostgres_dump: {{databases: [shop]}}\n"
        ));
        let _ = cluster.backup(SOURCE).ok();
        Self {
            cluster,
            server,
            rules,
            base,
        }
    }

    fn mask(&self, into: &str, options: &[&str]) -> Output {
        let arguments = [
            "restore",
            SOURCE,
            "--mask",
            self.rules.to_str().unwrap(),
            "--into",
            into,
        ];
        self.cluster.ctl(arguments.iter().chain(options).copied())
    }
}

#[test]
fn a_masked_copy_of_a_dump_replaces_no_other_database() {
    let dumped = Dumped::start();
    let staging = deliver(&dumped.cluster, dumped.base.path(), &dumped.rules);
    assert_eq!(staging.query_in("staging", SHAPE), EXPECTED_SHAPE);
    assert_eq!(staging.query_in("staging", "SHOW work_mem"), "7MB");
    assert_eq!(staging.query_in("staging", "TABLE desks"), "Ms O'Neill");
    assert_has_no_marker(&staging);
    let use_definitions = "INSERT INTO sessions DEFAULT VALUES;
        SELECT data, billing_login() IS NULL, (SELECT count(*) FROM balances()), to_regclass('staff_count') IS NULL,
            obj_description('users'::regclass) FROM sessions";
    assert_eq!(
        staging.query_in("staging", use_definitions),
        "anonymous|t|0|t|Customers"
    );

    let production = format!("{} dbname=shop", dumped.server.connection());
    assert_reports(dumped.mask(&production, &[]), CONFLICT, "is not a masked copy");
    let allow = |into: &str| allow_copy(&dumped.cluster, "other", SOURCE, &dumped.rules, into);
    assert_reports(allow(&production), CONFLICT, "is not a masked copy");
    staging.execute("CREATE ROLE locked NOLOGIN CREATEDB");
    let without_server = format!("host={} user=postgres", dumped.base.path().display());
    for server in [
        format!("host={} user=locked", staging.socket_dir().display()),
        without_server,
    ] {
        assert_reports(allow(&format!("{server} dbname=other")), FAILURE, "cannot log in");
    }
    let settings = dumped.cluster.agent(AGENT).config.with_extension("d");
    assert!(settings.join("masked-copy-staging.toml").exists());
    assert!(!settings.join("masked-copy-other.toml").exists());
    assert!(!settings.join("masked-copy-other.key").exists());

    let into = staging.connection();
    let without_rules = ["--mask-key", "key", "--as", "copy", "--into", &into];
    let refused = dumped
        .cluster
        .ctl(["restore", SOURCE].into_iter().chain(without_rules));
    assert_reports(refused, INVALID, "--mask");

    // A copy with old data is delivered and reported. The dump is older than the staging server.
    let first_copy = staging.query(COPY_OID);
    staging.execute("SELECT pg_sleep_until(pg_postmaster_start_time() + '1 s')");
    dumped.cluster.apply(&format!(
        "kind: RecoveryPlan\nname: staging\nrpo: 1s\nsteps:\n\
         - {{name: copy, restore: {{source: {SOURCE}, agent: {AGENT}, into: staging, masked: true}}}}\n"
    ));
    assert_reports(
        plan_mask(&dumped.cluster, "staging", SOURCE),
        FINDINGS,
        "the RPO was",
    );
    assert_ne!(staging.query(COPY_OID), first_copy);
    let status = dumped.cluster.ctl(["status", "-o", "json"]).text();
    assert!(
        status.contains("the last masked copy missed a target"),
        "{status}"
    );
}

#[test]
fn a_run_that_delivers_a_masked_copy_is_not_a_recovery() {
    // The source is continuous, so each copy also has the rows that followed the dump.
    let protected = Protected::start("CREATE TABLE users (id int PRIMARY KEY, email text)");
    let (cluster, db) = (&protected.cluster, &protected.db);
    let rules = db.dir().join("rules.toml");
    fs::write(&rules, "[public.users]\nid = 'keep'\nemail = 'email'\n").unwrap();
    let staging = deliver(cluster, db.dir(), &rules);
    for id in 1..=2 {
        db.sql(&format!("INSERT INTO users VALUES ({id}, '{MARKER}')"));
        protected.wait_protected();
        let run = cluster.ctl(["plan", "run", "staging", "--yes"]).ok();
        let text = run.text() + &run.stderr;
        assert!(text.contains("delivered a masked copy of"), "{text}");
        assert!(!text.contains("protect recovered"), "{text}");
        let masked_rows = "SELECT count(*) FROM users WHERE email LIKE '%@example.com'";
        assert_eq!(staging.query_in("staging", masked_rows), id.to_string());
    }
    assert_has_no_marker(&staging);
    let status = cluster.ctl(["status", "-o", "json"]).text();
    assert!(!status.contains("protect recovered"), "{status}");
}

#[test]
fn masked_archives_csv_files_and_proposed_rules_are_written() {
    let dumped = Dumped::start();
    let path = |name: &str| dumped.base.path().join(name);
    let into = |name: &str| format!("file:{}", path(name).display());

    let _ = dumped.mask(&into("shop.dump"), &[]).ok();
    assert!(!has_marker(&path("shop.dump")));
    assert_eq!(
        dumped.server.query_archive(&path("shop.dump"), SHAPE),
        EXPECTED_SHAPE
    );

    let _ = dumped.mask(&into("users.csv"), &["--table", "users"]).ok();
    let csv = fs::read_to_string(path("users.csv")).unwrap();
    assert!(
        csv.starts_with("id,email,full_name,badge,token,note,plan,profile,tags\n"),
        "{csv}"
    );
    assert_eq!(csv.matches("@example.com").count(), 50);
    assert!(!csv.contains(MARKER));

    let wrong_rules = RULES.replace("free", "gold").replace("short", "longer");
    fs::write(&dumped.rules, wrong_rules).unwrap();
    let refused = dumped.mask(&into("refused.dump"), &[]);
    assert_reports(
        refused.clone(),
        INVALID,
        "line 8: public.users.plan would violate",
    );
    assert_reports(refused, INVALID, "line 10: public.users.tags has the type");

    fs::write(
        &dumped.rules,
        RULES.replace(r#"{ replace = "anonymous" }"#, r#""omit""#),
    )
    .unwrap();
    let refused = dumped.mask(&into("refused.dump"), &[]);
    assert_reports(refused, INVALID, "table public.sessions cannot be omitted");

    let without_bound = RULES.replace(r#"acme = "keep""#, r#"acme = "omit""#);
    fs::write(&dumped.rules, without_bound).unwrap();
    let refused = dumped.mask(&into("refused.dump"), &[]);
    assert_reports(refused, INVALID, "public.first_tenant cannot be omitted");

    let without_view = RULES.replace(r#"{ replace = "blocked" }"#, r#""omit""#);
    fs::write(&dumped.rules, without_view).unwrap();
    let refused = dumped.mask(&into("refused.dump"), &[]);
    assert_reports(refused, INVALID, "view public.buyers cannot be omitted");

    let with_labels = RULES.replace(r#""empty" # nested label"#, r#""keep-any""#);
    fs::write(&dumped.rules, with_labels).unwrap();
    let refused = dumped.mask(&into("refused.dump"), &[]);
    assert!(!refused.stderr.contains(MARKER));
    for column in ["team", "span", "shift"] {
        let expected = format!("public.rotas.{column} can contain the enum label");
        assert_reports(refused.clone(), INVALID, &expected);
    }

    fs::write(&dumped.rules, RULES).unwrap();
    let view = "CREATE VIEW login AS SELECT 'postgresql://shop:zqmarker@billing/shop' AS url";
    dumped.server.query_in("shop", view);
    let column = "ALTER TABLE users ADD currency text DEFAULT 'zqmarker-currency'";
    dumped.server.query_in("shop", column);
    let _ = dumped.cluster.backup(SOURCE).ok();
    let refused = dumped.mask(&into("refused.dump"), &[]);
    assert!(!refused.stderr.contains(MARKER));
    for expected in [
        "column public.users.currency has no rule",
        "column currency of table public.users contains a string that has no rule",
        "view public.login contains a string that has no rule",
        "--propose-rules",
    ] {
        assert_reports(refused.clone(), INVALID, expected);
    }
    assert!(!path("refused.dump").exists());

    let file = into("proposed.toml");
    let _ = dumped
        .cluster
        .ctl(["restore", SOURCE, "--propose-rules", "--into", &file])
        .ok();
    let proposed = fs::read_to_string(path("proposed.toml")).unwrap();
    for expected in [
        "[public.orders]",
        "email = \"email\"",
        "profile = \"review\"",
        "gold = \"keep\"",
        "\"review\" # view public.login",
        "\"review\" # column currency of table public.users",
        "\"review\" # trigger public.sessions hook",
    ] {
        assert!(proposed.contains(expected), "{proposed}");
    }
    assert!(!proposed.contains(MARKER), "{proposed}");
    assert_reports_only_masked_copies(&dumped.cluster);
}
