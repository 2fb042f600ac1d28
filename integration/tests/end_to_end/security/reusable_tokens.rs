//! Reusable join tokens: each agent gets a new name and its own vault, within the token's limits.

use holdfast_integration::{
    harness::{Cluster, Members, Options, Output, Process, exit_code::INVALID, restored_root},
    wait,
};
use serde_json::{Value, json};
use std::{fs, path::PathBuf};

fn create(cluster: &Cluster, uses: &str) -> PathBuf {
    let file = cluster.dir().join(format!("node-{uses}.token"));
    let out = file.to_str().unwrap();
    let _ = cluster
        .ctl([
            "token", "create", "node", "--uses", uses, "--ttl", "30d", "--out", out,
        ])
        .ok();
    file
}

/// Joins the host whose files are in the directory `host`.
fn join(cluster: &Cluster, token: &std::path::Path, host: &str, args: &[&str]) -> Output {
    let dir = cluster.dir().join(host);
    let mut command = cluster.command(&cluster.binaries().agent());
    command.args(["join", "--token-file"]).arg(token).args(args);
    command.arg("--config").arg(dir.join("agent.toml"));
    command.arg("--state-dir").arg(dir.join("state"));
    command.arg("--allow").arg(cluster.dir().join("files"));
    Output::of(command)
}

#[track_caller]
fn assert_refused(output: &Output, text: &str) {
    assert!(
        output.code != 0 && output.stderr.contains(text),
        "{}: {}",
        output.code,
        output.stderr
    );
}

fn listed(cluster: &Cluster) -> Vec<Value> {
    cluster.ctl(["token", "list", "-o", "json"]).ok().rows()
}

fn vault_of(cluster: &Cluster, agent: &str) -> Value {
    cluster.ctl(["get", "agents", agent, "-o", "json"]).ok().rows()[0]["vault_name"].clone()
}

#[test]
fn each_agent_backs_up_into_its_own_vault() {
    let cluster = Cluster::start();
    let token = create(&cluster, "2");
    let _ = join(&cluster, &token, "a", &["--name", "node-a"]).ok();
    let _ = join(&cluster, &token, "b", &["--name", "node-b"]).ok();
    assert_refused(
        &join(&cluster, &token, "c", &["--name", "node-c"]),
        "no uses left",
    );
    assert_ne!(vault_of(&cluster, "node-a"), vault_of(&cluster, "node-b"));
    let row = &listed(&cluster)[0];
    assert_eq!(
        (&row["state"], &row["agents"]),
        (&json!("exhausted"), &json!(["node-a", "node-b"]))
    );

    // Revocation does not affect the agents.
    let _ = cluster.ctl(["token", "revoke", "node"]).ok();
    let (files, restored) = (cluster.dir().join("files"), cluster.dir().join("restored"));
    fs::create_dir(&files).unwrap();
    fs::write(files.join("file"), "content").unwrap();
    let _agents = [("node-a", "a"), ("node-b", "b")].map(|(name, host)| {
        let mut command = cluster.command(&cluster.binaries().agent());
        command.args(["run", "--config"]);
        command.arg(cluster.dir().join(host).join("agent.toml"));
        let agent = Process::start(name, command, None);
        wait::until("the agent to connect", || {
            cluster.is_connected(name).then_some(())
        });
        agent
    });
    cluster.apply_source("node-a/files", &files);
    let _ = cluster.backup("node-a/files").ok();
    let _ = cluster.restore("node-a/files", &restored).ok();
    assert_eq!(
        fs::read(restored_root(&restored, &files).join("file")).unwrap(),
        b"content"
    );
    let mut recover = cluster.command(&cluster.binaries().ctl());
    recover
        .args(["recover", "--list", "--from"])
        .arg(cluster.store_dir())
        .arg("--kit")
        .arg(cluster.kit());
    assert!(Output::of(recover).ok().text().contains("node-a/files"));
    let elsewhere = cluster.ctl([
        "restore",
        "node-a/files",
        "--agent",
        "node-b",
        "--to",
        "/restored",
    ]);
    assert_refused(&elsewhere, "vault");

    let audit = cluster.ctl(["audit", "-o", "json"]).ok().text();
    for text in [
        "agents node-* (at most 2)",
        "node-b (reusable token node)",
        "token.revoke",
    ] {
        assert!(audit.contains(text), "{text}: {audit}");
    }
    // Compare whole names, because the random suffix of a vault's name can start with `c`.
    let mut names = audit.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    assert!(!names.any(|name| name == "node-c"), "{audit}");
}

#[test]
fn existing_names_and_vaults_are_never_handed_out() {
    let mut cluster = Cluster::start();
    let token = create(&cluster, "3");
    let vaults = cluster.ctl(["get", "vaults", "-o", "json"]).ok().rows();
    cluster.join_agent("node-old", &[]);
    let try_name = |name| join(&cluster, &token, "refused", &["--name", name]);
    for name in ["db1", "node", "node-", "nodes-a"] {
        assert_refused(&try_name(name), "only names of the form node-NAME");
    }
    assert_refused(&join(&cluster, &token, "refused", &[]), "--name node-NAME");
    assert_refused(&try_name("node-old"), "never replaces an agent");
    let _ = cluster.ctl(["delete", "agent", "node-old"]).ok();
    assert_refused(&try_name("node-old"), "belongs to an earlier agent");
    assert_eq!(listed(&cluster)[0]["remaining"], 3);

    // An administrator gives two of the prepared vaults to other hosts.
    let single = cluster.dir().join("single.token");
    let join_once = |name: &str, option: &[&str]| {
        let args = ["token", "create", name, "--out", single.to_str().unwrap()];
        let _ = cluster.ctl(args.iter().chain(option)).ok();
        assert_refused(
            &join(&cluster, &single, "refused", &["--name", "node-x"]),
            "omit --name",
        );
        let _ = join(&cluster, &single, name, &[]).ok();
    };
    join_once("db1", &["--vault", vaults[0]["name"].as_str().unwrap()]);
    join_once("db2", &["--vault", vaults[1]["name"].as_str().unwrap()]);
    assert_eq!(listed(&cluster)[0]["remaining"], 1);
    let _ = join(&cluster, &token, "a", &["--name", "node-a"]).ok();
    assert_eq!(vault_of(&cluster, "node-a"), vaults[2]["name"]);
    assert_refused(&try_name("node-b"), "no uses left");

    // A rebuilt host keeps the vault that it received.
    join_once("node-a", &["--replace"]);
    assert_eq!(vault_of(&cluster, "node-a"), vaults[2]["name"]);
}

#[test]
fn refused_requests_create_no_vaults() {
    let cluster = Cluster::start();
    let long_name = "n".repeat(33);
    for args in [
        &["node", "--uses", "0"][..],
        &["node", "--uses", "257"],
        &["node", "--uses", "2", "--ttl", "366d"],
        &["node", "--uses", "2", "--replace"],
        &["node", "--uses", "2", "--vault", "db1"],
        &["node", "--uses", "2", "--allow-protect"],
        &["node", "--uses", "2", "--role", "controller"],
        &["node", "--ttl", "8d"],
        &[&long_name, "--uses", "2"],
    ] {
        let _ = cluster
            .ctl(["token", "create"].iter().chain(args))
            .expect_code(INVALID);
    }
    create(&cluster, "1");
    assert_refused(
        &cluster.ctl(["token", "create", "node", "--uses", "2"]),
        "token revoke node",
    );
    assert_refused(
        &cluster.ctl(["token", "revoke", "other"]),
        "no reusable token other",
    );
    assert_eq!(cluster.ctl(["get", "vaults", "-o", "json"]).ok().rows().len(), 1);
}

#[test]
fn revoked_and_expired_tokens_are_refused_by_a_cluster() {
    let mut cluster = Cluster::start_with(Options::with_test_clock());
    let _members = Members::three(&mut cluster);
    let revoked = create(&cluster, "3");
    let _ = join(&cluster, &revoked, "a", &["--name", "node-a"]).ok();
    let _ = cluster.ctl(["token", "revoke", "node"]).ok();
    assert!(listed(&cluster).is_empty());
    let token = create(&cluster, "2");
    assert_refused(&join(&cluster, &revoked, "b", &["--name", "node-b"]), "not valid");
    let _ = join(&cluster, &token, "b", &["--name", "node-b"]).ok();
    cluster.set_clock_ahead(31 * 24 * 3600);
    wait::until("the token to expire", || {
        let output = cluster.ctl(["token", "list", "-o", "json"]);
        (output.code == 0 && output.rows()[0]["state"] == "expired").then_some(())
    });
    assert_refused(&join(&cluster, &token, "c", &["--name", "node-c"]), "not valid");
    cluster.wait_equal_catalogs();
}
