//! Tests backups with Redis Cluster, Sentinel, TLS, ACL users and managed services.

use crate::sources::redis::{SOURCE, assert_reports, ctl, setup};
use holdfast_integration::{
    harness::{
        Cluster,
        exit_code::{CONFLICT, DENIED, FAILURE, FINDINGS},
        free_port,
        redis::Server,
    },
    wait,
};
use std::fs;

const CLUSTER_MODE: &str = "--cluster-enabled yes";
/// Slot ranges, each with a hash tag that maps into it.
const SHARDS: [(&str, &str); 3] = [("0 5460", "b"), ("5461 10922", "c"), ("10923 16383", "a")];

/// The number of times that each server has forked. A backup that reads a server increases it.
fn forks(servers: &[Server]) -> Vec<String> {
    servers.iter().map(|server| server.info("total_forks")).collect()
}

#[test]
fn a_cluster_is_read_from_its_replicas_and_restored_as_a_new_cluster() {
    let mut cluster = Cluster::start();
    let nodes: Vec<_> = (0..6)
        .map(|n| Server::start(&cluster.dir().join(format!("node{n}")), CLUSTER_MODE))
        .collect();
    let (primaries, replicas) = nodes.split_at(3);
    for (primary, (slots, _)) in primaries.iter().zip(SHARDS) {
        primary.run(&format!("CLUSTER ADDSLOTSRANGE {slots}"));
    }
    cluster.add_redis_agent(&format!(
        "[redis.main]\nurl = 'unix://{}/absent.sock'\nfallback_urls = ['{}']",
        cluster.dir().display(),
        nodes[4].url
    ));
    Server::join(&nodes);
    let id = |node: &Server| node.query::<String>("CLUSTER MYID");
    for ((primary, replica), (_, tag)) in primaries.iter().zip(replicas).zip(SHARDS) {
        replica.run(&format!("CLUSTER REPLICATE {}", id(primary)));
        primary.populate(0, tag);
    }
    replicas
        .iter()
        .for_each(|replica| replica.wait_for("master_link_status", "up"));
    wait::until("the replicas to be announced", || {
        (nodes[4].query::<String>("CLUSTER NODES").matches("slave").count() == 3).then_some(())
    });
    let digests: Vec<_> = primaries.iter().map(|primary| primary.digest()).collect();
    let assert_data =
        |servers: &[Server]| (0..3).for_each(|n| servers[n].assert_data(&digests[n], SHARDS[n].1));

    let before = forks(primaries);
    cluster.apply_redis(SOURCE, "");
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(forks(primaries), before);
    let dir = cluster.dir().join("restored");
    let _ = cluster.restore(SOURCE, &dir).ok();
    let restored = [0, 1, 2].map(|n| Server::start(&dir.join(format!("shard-{n}")), CLUSTER_MODE));
    Server::join(&restored);
    assert_data(&restored);

    cluster.apply_redis(SOURCE, "method: scan, read_from: replica");
    let _ = cluster.backup(SOURCE).ok();
    primaries.iter().for_each(|primary| primary.run("FLUSHALL"));
    let _ = ctl(
        &cluster,
        &format!("restore {SOURCE} --keys * --into {}", nodes[5].url),
    )
    .ok();
    assert_data(primaries);

    primaries[0].run(&format!("CLUSTER SETSLOT 1 MIGRATING {}", id(&primaries[1])));
    assert_reports(cluster.backup(SOURCE), CONFLICT, "resharding");
}

#[test]
#[ignore = "needs Redis 8.4 or Valkey 9: integration/run.sh --long"]
fn a_backup_is_refused_during_an_atomic_slot_migration() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = ["a", "b"].map(|name| Server::start(&dir.path().join(name), CLUSTER_MODE));
    let commands = nodes[0].query::<Vec<String>>("COMMAND LIST");
    assert!(
        commands.iter().any(|name| name == "cluster|syncslots"),
        "this test needs Redis 8.4 or Valkey 9"
    );
    let is_valkey = !nodes[0].info("valkey_version").is_empty();
    nodes[0].run("CLUSTER ADDSLOTSRANGE 0 8191");
    nodes[1].run("CLUSTER ADDSLOTSRANGE 8192 16383");
    Server::join(&nodes);
    for (node, key) in (0..4000).map(|key| (&nodes[key % 2], key)) {
        // A node rejects the keys that belong to the other node.
        let _ = node.try_query::<()>(&format!("SET {key} value"));
    }
    for node in &nodes {
        node.run("ACL SETUSER minimal on nopass +info +psync +replconf +cluster|nodes");
    }
    let (mut cluster, url) = (Cluster::start(), &nodes[0].url);
    cluster.add_redis_agent(&format!(
        "[redis.main]\nurl = '{url}'\n[redis.minimal]\nurl = '{url}'\nuser = 'minimal'"
    ));
    cluster.apply_redis(SOURCE, "");
    cluster.apply_redis("cache1/minimal", "");
    nodes[0].run("CONFIG SET rdb-key-save-delay 15000");
    if is_valkey {
        let target = nodes[1].query::<String>("CLUSTER MYID");
        nodes[0].run(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 8000 NODE {target}"));
    } else {
        nodes[1].run("CLUSTER MIGRATION IMPORT 0 8000");
    }
    nodes[0].wait_for(
        if is_valkey {
            "slot_migration_fork_in_progress"
        } else {
            "rdb_bgsave_in_progress"
        },
        "1",
    );
    nodes[0].run("CONFIG SET rdb-key-save-delay 0");
    assert_reports(cluster.backup(SOURCE), CONFLICT, "resharding");
    assert_reports(cluster.backup("cache1/minimal"), CONFLICT, "resharding");
    wait::until("the migration to end", || {
        (cluster.backup(SOURCE).code == 0).then_some(())
    });
    assert_reports(cluster.backup("cache1/minimal"), 0, "grant +cluster|");
}

#[test]
fn sentinel_selects_a_replica_and_falls_back_to_the_primary() {
    let mut cluster = Cluster::start();
    let user = "--user backup on >secret +@all";
    let primary = Server::start(&cluster.dir().join("primary"), user);
    primary.populate(0, "a");
    let replica = Server::start(
        &cluster.dir().join("replica"),
        &format!("{user} --replicaof 127.0.0.1 {}", primary.port),
    );
    replica.wait_for("master_link_status", "up");
    let sentinel = Server::sentinel(&cluster.dir().join("sentinel"), &primary);
    let password = cluster.dir().join("password");
    fs::write(&password, "secret").unwrap();
    cluster.add_redis_agent(&format!(
        "[redis.main]\nurl = '{}'\nuser = 'backup'\npassword_file = {password:?}\n[redis.direct]\nurl = '{}'",
        sentinel.url, replica.url
    ));
    wait::until("the Sentinel to find the replica", || {
        sentinel.info("master0").contains("slaves=1").then_some(())
    });
    cluster.apply_redis(SOURCE, "");
    // `primary_syncs` is the primary's expected number of full synchronisations. The replica accounts for the first.
    let assert_backup = |name: &str, primary_syncs: &str| {
        primary.run("INCR writes");
        let _ = cluster.backup(SOURCE).ok();
        assert_eq!(primary.info("sync_full"), primary_syncs);
        let dir = cluster.dir().join(name);
        let _ = cluster.restore(SOURCE, &dir).ok();
        Server::start(&dir, "").assert_data(&primary.digest(), "a");
    };
    assert_backup("from-replica", "1");

    // Wrong credentials disconnect the replica, so its data becomes stale.
    replica.run("CONFIG SET masteruser backup masterauth wrong; CLIENT KILL TYPE master");
    cluster.apply_redis("cache1/direct", "method: scan");
    assert_reports(cluster.backup("cache1/direct"), FAILURE, "stale");
    assert_backup("from-primary", "2");
    cluster.apply_redis(SOURCE, "read_from: replica");
    assert_reports(cluster.backup(SOURCE), FAILURE, "no up-to-date replica");
}

#[test]
fn tls_sockets_and_minimal_acl_users_work_without_leaking_the_password() {
    const PASSWORD: &str = "correct-horse-battery";
    let mut cluster = Cluster::start();
    let dir = cluster.dir().join("redis");
    fs::create_dir(&dir).unwrap();
    for name in ["server", "client"] {
        let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        fs::write(dir.join(format!("{name}.crt")), pair.cert.pem()).unwrap();
        fs::write(dir.join(format!("{name}.key")), pair.signing_key.serialize_pem()).unwrap();
    }
    fs::write(dir.join("password"), format!("{PASSWORD}\n")).unwrap();
    let port = free_port();
    let server = Server::start(
        &dir,
        &format!(
            "--tls-port {port} --tls-cert-file server.crt --tls-key-file server.key --tls-ca-cert-file client.crt --unixsocket redis.sock"
        ),
    );
    server.populate(0, "a");
    server.run(&format!("ACL SETUSER backup on >{PASSWORD} +info +replconf"));
    let tls = format!(
        "url = 'rediss://backup@127.0.0.1:{port}'\npassword_file = 'DIR/password'\ntls_cert_file = 'DIR/client.crt'\ntls_key_file = 'DIR/client.key'"
    );
    let sections = format!(
        "[redis.main]\n{tls}\ntls_ca_file = 'DIR/server.crt'\n[redis.untrusted]\n{tls}\n\
         [redis.socket]\nurl = 'unix://DIR/redis.sock'\nuser = 'backup'\npassword_file = 'DIR/password'"
    );
    cluster.add_redis_agent(&sections.replace("DIR", dir.to_str().unwrap()));
    cluster.apply_redis(SOURCE, "instance: untrusted");
    assert_reports(cluster.backup(SOURCE), FAILURE, "certificate");
    cluster.apply_redis(SOURCE, "");
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "+psync");
    server.run("ACL SETUSER backup +psync");
    for instance in ["main", "socket"] {
        cluster.apply_redis(SOURCE, &format!("instance: {instance}"));
        assert_reports(cluster.backup(SOURCE), 0, "ACL users were not saved");
        let _ = cluster.restore(SOURCE, &dir.join(instance)).ok();
        Server::start(&dir.join(instance), "").assert_data(&server.digest(), "a");
    }
    server.run("ACL SETUSER backup resetpass >changed");
    assert_reports(cluster.backup(SOURCE), DENIED, "password file");
    let visible =
        cluster.agent_process("cache1").lines().concat() + &ctl(&cluster, "get jobs -o json").ok().text();
    assert!(!visible.contains(PASSWORD));
}

#[test]
fn a_server_without_psync_and_config_is_scanned() {
    let (cluster, server) = setup("--rename-command PSYNC hidden1 --rename-command CONFIG hidden2");
    assert_reports(cluster.backup(SOURCE), FAILURE, "method: scan");
    cluster.apply_redis(SOURCE, "method: scan");
    let _ = cluster.backup(SOURCE).ok();
    let dir = cluster.dir().join("restored");
    assert_reports(cluster.restore(SOURCE, &dir), 0, "not atomic");
    Server::start(&dir, "").assert_data(&server.digest(), "a");
}

#[test]
fn a_mapped_directory_must_be_that_of_the_connected_server() {
    let mut cluster = Cluster::start();
    let [server, other] = ["main", "other"].map(|name| {
        let server = Server::start(&cluster.dir().join("redis").join(name), "--appendonly yes");
        server.run("SAVE");
        server
    });
    server.populate(0, "a");
    let section = |name, dir: &std::path::Path| {
        format!(
            "[redis.{name}]\nurl = '{}'\ndata_directory = {dir:?}\n",
            server.url
        )
    };
    cluster.add_redis_agent(&(section("main", &server.dir) + &section("wrong", &other.dir)));
    for (count, method) in ["bgsave", "aof"].into_iter().enumerate() {
        cluster.apply_redis(SOURCE, &format!("method: {method}, instance: wrong"));
        assert_reports(cluster.backup(SOURCE), CONFLICT, "`data_directory`");
        cluster.apply_redis(SOURCE, &format!("method: {method}"));
        let _ = cluster.backup(SOURCE).ok();
        assert_eq!(cluster.snapshots(SOURCE).len(), count + 1);
    }
}
