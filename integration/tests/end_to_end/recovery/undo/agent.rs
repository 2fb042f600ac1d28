//! `undo` without `--into`, which runs on the source's agent.

use super::{Shop, allow_undo, code};
use crate::security::access::{connect_with, user_identity};
use holdfast_core::ErrorKind::{ApprovalNeeded, Conflict, Denied};
use holdfast_integration::{
    harness::{Cluster, archiving::SOURCE},
    wait,
};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use serde_json::Value;
use std::fs;

/// Calls `RunUndo` as the user `script`, who has no keys, and returns the finished job.
fn call(cluster: &Cluster, mode: &str, options: &str) -> v1::Job {
    try_call(cluster, mode, options).unwrap()
}

fn try_call(cluster: &Cluster, mode: &str, options: &str) -> Result<v1::Job, tonic::Status> {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client = ControlServiceClient::new(
            connect_with(
                cluster,
                cluster.address(),
                &user_identity(&cluster.dir().join("script")),
            )
            .await,
        );
        let source = Some(v1::SourceRef {
            agent: "db1".into(),
            source: "main".into(),
        });
        let request = v1::RunUndoRequest {
            request_id: format!("{mode:16}").into(),
            source,
            agent: String::new(),
            mode: mode.into(),
            options: options.into(),
        };
        let job = client.run_undo(request).await?.into_inner().job;
        let (mut stream, mut last) = (
            client
                .watch_job(v1::WatchJobRequest { job })
                .await
                .unwrap()
                .into_inner(),
            None,
        );
        while let Some(update) = stream.message().await.unwrap() {
            last = update.job;
        }
        Ok(last.unwrap())
    })
}

#[test]
fn the_agent_needs_permission_and_approval_and_reveals_no_rows() {
    let mut shop = Shop::start(
        "CREATE TABLE users (id text PRIMARY KEY, name text); INSERT INTO users SELECT 'private' || n, 'private' FROM generate_series(1, 1500) n",
    );
    let scratch = shop.world.path("scratch");
    shop.world
        .reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    let (intact, event) = (shop.rows(&["users"]), &shop.accident("DELETE FROM users"));
    shop.sql("INSERT INTO users VALUES ('private7', 'newcomer')");
    let cluster = &shop.world.cluster;
    let undo = |options: &[&str]| cluster.ctl([&["undo", SOURCE, event, "-o", "json"], options].concat());
    let refusal = undo(&["--yes"]).expect_code(code(Denied));
    assert!(
        refusal
            .stderr
            .contains(&format!("holdfast-agent allow-undo {SOURCE}")),
        "{refusal:?}"
    );
    allow_undo(cluster, SOURCE, &[]);

    let _ = cluster
        .ctl("user create script --out script --role operator".split(' '))
        .ok();
    let listed: Value = serde_json::from_str(&call(cluster, "list", "{}").findings[0].why).unwrap();
    assert_eq!(listed["incidents"][0]["id"], **event);
    let unknown = try_call(
        cluster,
        "commit",
        &format!(r#"{{"events": ["{event}"], "sql": "SELECT 1"}}"#),
    );
    assert!(unknown.unwrap_err().message().contains("unknown field"));
    let stopped = undo(&["--dry-run"]).expect_code(code(Conflict)).json();
    assert!(
        fs::read_to_string(stopped["conflicts_file"].as_str().unwrap())
            .unwrap()
            .contains("newcomer")
    );

    let _ = cluster
        .ctl("user create bob --out bob --role admin".split(' '))
        .ok();
    let _ = cluster.ctl(["approve", "--enable"]).ok();
    let approved = |options: &[&str]| {
        let refusal = undo(options).expect_code(code(ApprovalNeeded));
        let (_, rest) = refusal.stderr.split_once("holdfastctl approve ").unwrap();
        let request: String = rest.chars().take_while(char::is_ascii_digit).collect();
        let _ = cluster
            .ctl(["--config-dir", "bob", "approve", &request, "--yes"])
            .ok();
        // An approval outlasts a backup.
        shop.backup();
        undo(options).ok().json()
    };
    let done = approved(&["--yes", "--skip-conflicts"]);
    assert_eq!(
        shop.sql("SELECT count(*) FROM users WHERE name = 'private'"),
        "1499"
    );
    shop.sql("DELETE FROM users WHERE name = 'newcomer'");
    approved(&["--yes", "--retry", done["conflicts_file"].as_str().unwrap()]);
    assert_eq!(shop.rows(&["users"]), intact);

    let audit = cluster.ctl(["audit", "-o", "json"]).ok();
    assert!(
        audit
            .rows()
            .iter()
            .any(|record| record["action"] == "undo.run" && record["object"].to_string().contains(event))
    );
    let known = audit.text() + &cluster.ctl(["get", "jobs", "-o", "json"]).ok().text();
    assert!(
        known.contains("public.users") && !known.contains("private") && !known.contains("newcomer"),
        "{known}"
    );
    wait::until("the scratch directory to be empty", || {
        (fs::read_dir(&scratch).unwrap().count() == 0).then_some(())
    });
    allow_undo(cluster, SOURCE, &["--revoke"]);
    let _ = undo(&["--dry-run"]).expect_code(code(Denied));
}

#[test]
fn the_advised_retries_finish_two_undos_with_conflicts() {
    let mut shop = Shop::start(
        "CREATE TABLE users (id int PRIMARY KEY, name text);
         INSERT INTO users SELECT n, 'old' FROM generate_series(1, 2000) n; ANALYZE users",
    );
    let scratch = shop.world.path("scratch");
    shop.world
        .reconfigure(|text| format!("scratch = {scratch:?}\n{text}"));
    let intact = shop.rows(&["users"]);
    shop.sql(
        "BEGIN; DELETE FROM users WHERE id > 1000; COMMIT;
        BEGIN; DELETE FROM users; COMMIT",
    );
    let items = shop.events(&[]);
    let event = items[0]["id"].as_str().unwrap();
    let second = items[1]["id"].as_str().unwrap();
    shop.sql("INSERT INTO users VALUES (1, 'later'), (2000, 'later')");
    let cluster = &shop.world.cluster;
    allow_undo(cluster, SOURCE, &[]);
    let undo = ["undo", SOURCE, event, "--yes", "--skip-conflicts"];
    let _ = cluster.ctl(undo.into_iter().chain(["--exclude", second])).ok();
    shop.world.archive_all();
    let _ = cluster.ctl(undo).ok();
    shop.sql("DELETE FROM users WHERE name = 'later'");
    shop.world.archive_all();

    let advice = cluster.ctl(["events", SOURCE]).ok().stderr;
    let commands = Vec::from_iter(advice.lines().filter_map(|line| {
        line.strip_prefix("next: holdfastctl ")
            .or_else(|| line.strip_prefix("then: holdfastctl "))
    }));
    assert_eq!(commands.len(), 2, "{advice}");
    for command in commands {
        let _ = cluster.ctl(command.split(' ').chain(["--yes"])).ok();
    }
    assert!(shop.rows(&["users"]) == intact);
    assert!(shop.events(&[])[0]["undone_at"].is_string());
}
