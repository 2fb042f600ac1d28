//! A server neither counts the agent as a replica nor waits for it.

use super::{BACKLOG, replica_of, restore, start_following, wait_status, wait_stored};
use crate::sources::redis::{SOURCE, setup};
use holdfast_integration::{
    harness::{Cluster, redis::Server},
    wait,
};

fn assert_refuses_writes(server: &Server) {
    assert_eq!(
        server.try_query::<()>("SET key lost").unwrap_err().code(),
        Some("NOREPLICAS")
    );
}

#[test]
fn min_replicas_holds_after_a_promotion_and_after_a_change() {
    let mut cluster = Cluster::start();
    let primary = Server::start(&cluster.dir().join("primary"), BACKLOG);
    let server = replica_of(&cluster, &primary);
    server.run("CONFIG SET min-replicas-to-write 1");
    primary.run("SET key first; WAIT 1 0");
    start_following(&mut cluster, &server);
    let links = server.info("sync_partial_ok");
    server.run("REPLICAOF NO ONE");
    wait_status(&cluster, "would count for min-replicas-to-write");
    assert_ne!(cluster.ctl(["status", "--check"]).code, 0);
    assert_refuses_writes(&server);
    assert_eq!(server.info("sync_partial_ok"), links);

    server.run("CONFIG SET min-replicas-to-write 0; SET key second");
    wait_stored(&cluster);
    assert_eq!(restore(&cluster, "").1.digest(), server.digest());

    cluster.controller().suspend();
    server.run("CONFIG SET min-replicas-max-lag 3600 repl-timeout 3600 min-replicas-to-write 1");
    server.wait_for("connected_slaves", "0");
    assert_refuses_writes(&server);

    // A stream of version 0.3.0 has no marker. It continues, because the setting may have been raised for it.
    cluster.controller().resume();
    let (agent, name) = SOURCE.split_once('/').unwrap();
    let marker = format!("followers/{name}/data/uncounted");
    std::fs::remove_file(cluster.agent(agent).state_dir.join(marker)).unwrap();
    // The warning does not prove a new link, because it can remain from the previous one.
    server.wait_for("min_slaves_good_slaves", "1");
    wait_status(&cluster, "the agent counts as a replica");
    server.run("SET key third");
}

#[test]
fn a_shutdown_does_not_wait_for_a_frozen_controller() {
    let mut cluster = Cluster::start();
    let options = format!(
        "{BACKLOG} --shutdown-timeout 3600 --repl-timeout 3600 --client-output-buffer-limit replica 0 0 0"
    );
    let server = Server::start(&cluster.dir().join("redis"), &options);
    start_following(&mut cluster, &server);
    server.run("SET key value");
    server.wait_for("connected_slaves", "1");
    cluster.controller().suspend();
    // The link stops acknowledging once the agent's buffers are full.
    let write = format!("SET key {}", "x".repeat(2 << 20));
    wait::until("the link to block", || {
        if server.info("mem_clients_slaves") == "0" {
            server.run(&write);
        }
        let lag = server
            .info("slave0")
            .split_once("lag=")?
            .1
            .split(',')
            .next()?
            .parse::<u32>()
            .ok()?;
        (lag > 3).then_some(())
    });
    let _ = server.try_query::<()>("SHUTDOWN");
    wait::until("the shutdown", || server.process.exited());
}

#[test]
fn a_slow_backup_yields_to_a_replica() {
    let (cluster, server) = setup("--rdb-key-save-delay 200000 --repl-timeout 3600 --rdbcompression no");
    server.run("DEBUG POPULATE 1000 key 8192");
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.backup(SOURCE));
        server.wait_for("rdb_bgsave_in_progress", "1");
        server.run("CONFIG SET rdb-key-save-delay 0");
        assert_eq!(replica_of(&cluster, &server).digest(), server.digest());
    });
}

#[test]
fn sentinel_does_not_list_the_agent() {
    let mut cluster = Cluster::start();
    let server = Server::start(&cluster.dir().join("redis"), BACKLOG);
    let sentinel = Server::sentinel(&cluster.dir().join("sentinel"), &server);
    start_following(&mut cluster, &sentinel);
    server.wait_for("connected_slaves", "1");
    // A new Sentinel reads the list of replicas at once.
    let new = Server::sentinel(&cluster.dir().join("new"), &server);
    wait::until("the Sentinel to inspect the server", || {
        new.query::<Vec<String>>("SENTINEL MASTER group")
            .contains(&server.info("run_id"))
            .then_some(())
    });
    assert!(new.info("master0").contains("slaves=0"));
}
