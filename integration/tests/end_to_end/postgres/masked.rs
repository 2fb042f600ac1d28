//! Masked copies: no original value reaches the staging server, and only a complete copy replaces the previous one.

use super::NO_FSYNC;
use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Archiving, Cluster, Output, Server,
    archiving::{AGENT, SOURCE},
    exit_code::{CONFLICT, FAILURE, INVALID},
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

fn allow_copy(cluster: &Cluster, rules: &Path, into: &str) -> Output {
    let mut allow = cluster.command(&cluster.binaries().agent());
    allow.args([
        "allow-masked-copy",
        "staging",
        "--source",
        SOURCE,
        "--database",
        "shop",
        "--into",
        into,
    ]);
    allow.arg("--rules").arg(rules);
    allow.arg("--config").arg(&cluster.agent(AGENT).config);
    Output::of(allow)
}

/// Starts a staging server, and has the agent deliver the first copy to its database `staging`.
fn deliver(cluster: &Cluster, base: &Path, rules: &Path) -> Server {
    let mut staging = Server::init_small(base, "staging");
    staging.configure(&format!("{NO_FSYNC}\nlog_statement = all\n"));
    staging.start();
    let into = format!("{} dbname=staging", staging.connection());
    let _ = allow_copy(cluster, rules, &into).ok();
    // The schedule is yearly, so that no run begins during the test.
    let _ = cluster
        .ctl([
            "plan",
            "mask",
            "staging",
            "--source",
            SOURCE,
            "--schedule",
            "0 5 1 7 *",
        ])
        .ok();
    assert_eq!(staging.query_in("staging", SHAPE), EXPECTED_SHAPE);
    staging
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
    let emails = || staging.query_in("staging", "SELECT string_agg(email, ',' ORDER BY id) FROM users");
    let first_emails = emails();

    server.query_in(
        "shop",
        "ALTER TABLE users ADD phone text; UPDATE users SET phone = 'zqmarker'",
    );
    setup.archive_all();
    let _ = cluster.backup(SOURCE).ok();
    let drill = || cluster.ctl(["plan", "drill", "staging"]);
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
    assert_eq!(staging.query_in("staging", "SHOW work_mem"), "7MB");
    assert_has_no_marker(&staging);

    let production = format!("{} dbname=shop", dumped.server.connection());
    assert_reports(dumped.mask(&production, &[]), CONFLICT, "is not a masked copy");
    let allowed = allow_copy(&dumped.cluster, &dumped.rules, &production);
    assert_reports(allowed, CONFLICT, "is not a masked copy");

    let into = staging.connection();
    let without_rules = ["--mask-key", "key", "--as", "copy", "--into", &into];
    let refused = dumped
        .cluster
        .ctl(["restore", SOURCE].into_iter().chain(without_rules));
    assert_reports(refused, INVALID, "--mask");
}

#[test]
fn a_run_that_delivers_a_masked_copy_is_not_a_recovery() {
    let dumped = Dumped::start();
    let _staging = deliver(&dumped.cluster, dumped.base.path(), &dumped.rules);
    for _ in 0..2 {
        let run = dumped.cluster.ctl(["plan", "run", "staging", "--yes"]).ok();
        let text = run.text() + &run.stderr;
        assert!(text.contains("delivered a masked copy of"), "{text}");
        assert!(!text.contains("protect recovered"), "{text}");
    }
    let status = dumped.cluster.ctl(["status", "-o", "json"]).text();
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
        csv.starts_with("id,email,full_name,badge,token,note,plan,profile\n"),
        "{csv}"
    );
    assert_eq!(csv.matches("@example.com").count(), 50);
    assert!(!csv.contains(MARKER));

    fs::write(&dumped.rules, RULES.replace("free", "gold")).unwrap();
    let refused = dumped.mask(&into("refused.dump"), &[]);
    assert_reports(refused, INVALID, "line 8: public.users.plan would violate");
    assert!(!path("refused.dump").exists());

    let file = into("proposed.toml");
    let _ = dumped
        .cluster
        .ctl(["restore", SOURCE, "--propose-rules", "--into", &file])
        .ok();
    let proposed = fs::read_to_string(path("proposed.toml")).unwrap();
    for expected in ["[public.orders]", "email = \"email\"", "profile = \"review\""] {
        assert!(proposed.contains(expected), "{proposed}");
    }
}
