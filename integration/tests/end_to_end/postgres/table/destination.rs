//! A table is restored only into the database that the restore has printed, and the jobs and the audit log record what
//! happened.

use crate::sources::redis::assert_reports;
use holdfast_integration::harness::{
    Cluster, Output, Server,
    console::Console,
    exit_code::{INTERRUPTED, INVALID},
};
use std::path::Path;

const RESTORE: &str = "restore db1/main --database shop --table customers";

struct Fixture {
    cluster: Cluster,
    server: Server,
    _base: tempfile::TempDir,
}

impl Fixture {
    /// Backs up 40 rows of `shop`, and then deletes them. The agent's section `scratch` connects to another database.
    fn start() -> Self {
        let mut cluster = Cluster::start();
        let base = Server::base();
        let mut server = Server::init(base.path(), "main");
        server.start();
        for database in ["shop", "scratch"] {
            server.execute(&format!("CREATE DATABASE {database}"));
            server.query_in(database, "CREATE TABLE customers (id int PRIMARY KEY)");
        }
        server.query_in("shop", "INSERT INTO customers SELECT generate_series(1, 40)");
        let connection = server.connection();
        cluster.add_dump_agent(
            "db1",
            &format!(
                "[postgres_dump.main]\nconnection = '{connection}'\n\
                 [postgres_dump.shop]\nconnection = '{connection} dbname=shop'\nallow_restore = true\n\
                 [postgres_dump.scratch]\nconnection = '{connection} dbname=scratch'\nallow_restore = true\n"
            ),
        );
        cluster.apply("kind: Source\nname: db1/main\npolicy: none\npostgres_dump: {databases: [shop]}\n");
        let _ = cluster.backup("db1/main").ok();
        server.query_in("shop", "DELETE FROM customers");
        Self {
            cluster,
            server,
            _base: base,
        }
    }

    fn restore_on_agent(&self, options: &str) -> Output {
        let line = format!("{RESTORE} --agent db1 --into scratch {options}");
        self.cluster.ctl(line.split_whitespace())
    }

    /// The numbers of rows in `shop` and in `scratch`.
    fn rows(&self) -> [String; 2] {
        ["shop", "scratch"].map(|database| self.server.query_in(database, "SELECT count(*) FROM customers"))
    }
}

#[test]
fn an_agent_never_guesses_the_database() {
    let fixture = Fixture::start();
    assert_reports(fixture.restore_on_agent(""), INVALID, "--into-database scratch");
    assert_eq!(fixture.rows(), ["0", "0"]);
    assert_reports(
        fixture.restore_on_agent("--into-database scratch"),
        0,
        "destination: database scratch on server scratch",
    );
    assert_eq!(fixture.rows(), ["0", "40"]);
}

#[test]
fn the_databases_of_a_dump_are_named_without_being_selected() {
    let fixture = Fixture::start();
    for options in [
        "--into shop --replace --yes",
        "--into scratch --table customers --into-database shop",
    ] {
        let line = format!("restore db1/main --agent db1 --dry-run -o json {options}");
        let job = fixture.cluster.ctl(line.split(' ')).ok().json();
        assert_eq!(
            job["destination"]["databases"],
            serde_json::json!(["shop"]),
            "{job}"
        );
        assert_eq!(job["recovery_point"]["kind"], "snapshot", "{job}");
    }
}

#[test]
fn a_database_is_not_replaced_through_a_connection_to_another() {
    let fixture = Fixture::start();
    let replace = |options: &str| {
        let line = format!("restore db1/main --agent db1 --into scratch --replace --yes {options}");
        fixture.cluster.ctl(line.split_whitespace())
    };
    let advised = "--database shop --as scratch";
    assert_reports(replace(""), INVALID, advised);
    assert_reports(replace("--database shop"), INVALID, advised);
    assert_eq!(fixture.rows(), ["0", "0"]);
    let _ = replace(advised).ok();
    assert_eq!(fixture.rows(), ["0", "40"]);
}

#[test]
fn a_local_restore_is_recorded_with_its_outcome() {
    let fixture = Fixture::start();
    let into = format!("{} dbname=shop", fixture.server.connection());
    for table in ["missing", "customers"] {
        let arguments = ["restore", "db1/main", "--yes", "--into", &into, "--table", table];
        let _ = fixture.cluster.ctl(arguments);
    }
    let audit = fixture.cluster.ctl(["audit", "-o", "json"]).ok().rows();
    let finished = audit
        .iter()
        .filter(|record| record["action"] == "restore.local.finish");
    let outcomes = Vec::from_iter(finished.map(|record| &record["outcome"]));
    assert_eq!(outcomes, ["ok", "not-found"]);
}

#[test]
fn a_terminal_is_asked_before_a_database_changes() {
    let fixture = Fixture::start();
    let cluster = &fixture.cluster;
    let answer = |answer: &str| {
        let line = format!(
            "{} {RESTORE} --into '{} dbname=shop' -o json",
            cluster.binaries().ctl().display(),
            fixture.server.connection()
        );
        let mut command = cluster.command(Path::new("bash"));
        command.args(["-c", r#"script -qec "$0" /dev/null <<< "$1""#, &line, answer]);
        Output::of(command)
    };
    assert_reports(answer("n"), INTERRUPTED, "destination: database shop on server");
    assert_eq!(fixture.rows(), ["0", "0"]);
    let _ = answer("y").ok();
    assert_eq!(fixture.rows(), ["40", "0"]);
}

#[test]
fn a_dry_run_and_a_failure_are_not_recorded_as_a_restore() {
    let fixture = Fixture::start();
    let cluster = &fixture.cluster;
    let _ = fixture.restore_on_agent("--into-database scratch --dry-run").ok();
    let _ = fixture.restore_on_agent("").expect_code(INVALID);

    let jobs = cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
    let restores = jobs.iter().filter(|job| job["kind"] == "restore");
    let mut recorded: Vec<_> = restores
        .map(|job| [job["work"].as_str(), job["state"].as_str()].map(Option::unwrap))
        .collect();
    recorded.sort_unstable();
    assert_eq!(
        recorded,
        [["restore", "failed"], ["restore-dry-run", "succeeded"]]
    );

    let audit = cluster.ctl(["audit", "-o", "json"]).ok().rows();
    let outcome = |action: &str| &audit.iter().find(|record| record["action"] == action).unwrap()["outcome"];
    assert_eq!(outcome("restore-dry-run.finish"), "ok");
    assert_eq!(outcome("restore.finish"), "invalid: failed");
    let request = audit
        .iter()
        .find(|record| record["action"] == "restore.run")
        .unwrap();
    assert!(
        request["object"]
            .as_str()
            .unwrap()
            .contains(r#"table: "customers""#),
        "{request}"
    );
    let _ = Console::start(cluster)
        .get("/jobs")
        .expect(200)
        .shows(&["Dry run"]);
}
