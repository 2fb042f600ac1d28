//! `protect redis` with a Sentinel.

use super::{
    group::{Group, Node, protect},
    restore, wait_status, wait_stored,
};
use crate::sources::redis::{SOURCE, assert_reports};
use holdfast_integration::{
    harness::{
        Cluster,
        exit_code::{CONFLICT, DENIED, FINDINGS, INVALID, NOT_FOUND, PARTIAL},
        redis::AGENT,
    },
    wait,
};
use std::fs;

const USER: &str = "holdfast_cache1_main";

#[test]
fn every_server_gets_the_user_until_the_set_up_is_undone() {
    let mut cluster = Cluster::start();
    let mut group = Group::start(&mut cluster, 3, "");
    let _ = group.protect(&cluster, "--dry-run").ok();
    assert!(group.servers.iter().all(|server| server.users() == ["default"]));
    group.servers[2].process.kill();
    assert_reports(group.protect(&cluster, "--name main"), 0, "is skipped");
    let repeated = group.protect(&cluster, "").ok().text();
    assert!(repeated.contains("2. Check"), "{repeated}");

    // One server returns, and another one, which has an ACL file, is added.
    group.servers[2].restart(&cluster);
    let acl = cluster.dir().join("users.acl");
    fs::write(&acl, "user default on >data-secret ~* &* +@all").unwrap();
    let settings = format!("aclfile {acl:?}\nreplicaof 127.0.0.1 {}", group.servers[0].port);
    group.servers.push(Node::server(&cluster, &settings));
    group.wait_settled();
    for server in &group.servers[2..] {
        let text = format!("cannot log in on 127.0.0.1:{}", server.port);
        wait_status(&cluster, &text);
        assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, &text);
    }
    wait_status(&cluster, "protect redis --name main");
    let _ = protect(&cluster, AGENT, "--name main").ok();
    assert_reports(cluster.ctl(["check", SOURCE]), 0, "no problems found");
    wait::until("the warnings to end", || {
        (!cluster.ctl(["status"]).text().contains("cannot log in")).then_some(())
    });
    for server in &mut group.servers[2..] {
        server.restart(&cluster);
        assert_eq!(server.users(), ["default", USER]);
    }

    // The other Sentinels replace the local one.
    group.sentinels[0].process.kill();
    let _ = cluster.backup(SOURCE).ok();
    fs::write(cluster.dir().join("password"), "data-secret").unwrap();
    let _ = group.protect(&cluster, "--undo --password-file password").ok();
    for server in &mut group.servers {
        server.restart(&cluster);
        assert_eq!(server.users(), ["default"]);
        assert_eq!(server.client.info("repl_backlog_size"), "1048576");
    }
}

#[test]
fn a_group_replaces_its_server_and_remains_one_source() {
    let mut cluster = Cluster::start();
    let group = Group::start(&mut cluster, 2, "");
    let single = format!("--port {} --name main", group.servers[1].port);
    assert_reports(protect(&cluster, AGENT, &single), 0, "Sentinel group shop");
    let refusal = group.protect(&cluster, "").expect_code(CONFLICT);
    for (_, advised) in refusal
        .stderr
        .lines()
        .filter_map(|line| line.split_once("protect redis"))
    {
        let _ = protect(&cluster, AGENT, advised).ok();
    }
    let primary = &group.servers[0].client;
    primary.run("SET key value; WAIT 1 0");
    wait_stored(&cluster);
    assert_eq!(restore(&cluster, "").1.digest(), primary.digest());

    cluster.add_agent("cache2", &[]);
    let _ = cluster.ctl(["agent", "allow-protect", "cache2"]).ok();
    let second = format!("--port {}", group.sentinels[1].port);
    let approval = format!("agent add-member {SOURCE} cache2");
    assert_reports(protect(&cluster, "cache2", &second), PARTIAL, &approval);
    assert_reports(protect(&cluster, "cache2", "--group shop --undo"), 0, "Leave");
    cluster.kill_agent(AGENT);
    assert_reports(protect(&cluster, "cache2", &second), CONFLICT, "not connected");
    let _ = protect(&cluster, "cache2", &format!("{second} --name copy")).ok();
    let _ = protect(&cluster, "cache2", "--group shop --undo").ok();
    assert!(
        group
            .servers
            .iter()
            .all(|server| server.users() == ["default", USER])
    );
}

#[test]
fn ambiguous_groups_wrong_passwords_and_unsaved_users_are_refused() {
    let mut cluster = Cluster::start();
    let group = Group::start(&mut cluster, 2, "");
    let other = Node::server(&cluster, "");
    group.sentinels[0]
        .client
        .run(&format!("SENTINEL MONITOR other 127.0.0.1 {} 2", other.port));
    fs::write(cluster.dir().join("wrong"), "wrong-secret").unwrap();
    for (options, code, text) in [
        ("", INVALID, "--group other"),
        ("--group missing", NOT_FOUND, "--group shop"),
        ("--group other", DENIED, "--password-file"),
        ("--group shop --password-file wrong", DENIED, "--password-file"),
        (
            "--sentinel-password-file wrong",
            DENIED,
            "--sentinel-password-file",
        ),
    ] {
        assert_reports(group.protect(&cluster, options), code, text);
    }
    let replica = &group.servers[1];
    replica.client.run(&format!("ACL SETUSER {USER}"));
    let options = "--group shop --name main";
    assert_reports(
        group.protect(&cluster, options),
        CONFLICT,
        "no record of creating it",
    );
    replica.client.run(&format!(
        "ACL DELUSER {USER}; ACL SETUSER default -config|rewrite"
    ));
    assert_reports(group.protect(&cluster, options), DENIED, "configuration files");
    let _ = group.protect(&cluster, "--undo").ok();
    assert!(group.servers.iter().all(|server| server.users() == ["default"]));
}

#[test]
fn the_stream_leaves_a_replica_that_has_lost_its_primary() {
    let mut cluster = Cluster::start();
    let group = Group::start(&mut cluster, 2, "");
    let _ = group.protect(&cluster, "--name main").ok();
    let (primary, replica) = (&group.servers[0].client, &group.servers[1].client);
    primary.run("SET key first");
    replica.wait_for("connected_slaves", "1");
    replica.run("CONFIG SET masterauth wrong; CLIENT KILL TYPE master");
    primary.run("SET key second");
    wait_stored(&cluster);
    assert_eq!(
        restore(&cluster, "").1.try_query::<String>("GET key").unwrap(),
        "second"
    );
}
