//! Seeded rounds of failures in a Sentinel group that `protect` has set up, under writes.

use super::{
    complete_until, dry_run, format_time,
    group::{Group, Node, listed},
    load::{Load, WriteLog, now, writes},
    nearest_times, restore, wait_stored,
};
use holdfast_integration::{
    harness::{Cluster, exit_code::NOT_FOUND, redis::AGENT},
    seed::{self, Rng},
    wait,
};
use std::fs;

const NOT_RECOVERABLE: i32 = NOT_FOUND;

/// What happens to the primary.
#[derive(Debug, Clone, Copy)]
enum Failure {
    /// `SENTINEL FAILOVER` demotes it.
    Manual,
    /// It is killed, and restarts with outdated data.
    Crash,
    /// It is frozen, and rejoins as a second primary.
    Rejoin,
    /// It is killed, and restarts without data.
    Reinitialisation,
    /// It is lost. A server at another address replaces it, with a copy of the ACL users.
    Loss,
}

#[derive(Debug, Clone, Copy)]
enum Outage {
    AgentDown,
    AgentFrozen,
    ControllerDown,
    ControllerFrozen,
}

impl Outage {
    fn begin(self, cluster: &mut Cluster) {
        match self {
            Self::AgentDown => cluster.kill_agent(AGENT),
            Self::AgentFrozen => cluster.agent_process(AGENT).suspend(),
            Self::ControllerDown => cluster.kill_controller(),
            Self::ControllerFrozen => cluster.controller().suspend(),
        }
    }

    fn end(self, cluster: &mut Cluster) {
        match self {
            Self::AgentDown => cluster.start_agent(AGENT, None),
            Self::AgentFrozen => cluster.agent_process(AGENT).resume(),
            Self::ControllerDown => cluster.start_controller(None),
            Self::ControllerFrozen => cluster.controller().resume(),
        }
    }
}

impl Failure {
    /// Fails the primary `old`, and returns the index of its successor.
    fn cause(self, group: &Group, old: usize) -> usize {
        let server = &group.servers[old];
        server.client.run("SAVE");
        match self {
            Self::Manual => wait::until("Sentinel to accept the failover", || {
                group.sentinels[0].client.try_query("SENTINEL FAILOVER shop").ok()
            }),
            Self::Rejoin => server.process.suspend(),
            Self::Crash | Self::Reinitialisation | Self::Loss => server.process.kill(),
        }
        wait::until("the failover", || group.primary().filter(|new| *new != old))
    }

    fn repair(self, cluster: &Cluster, server: &mut Node, primary: u16) {
        match self {
            Self::Manual => {}
            Self::Rejoin => server.process.resume(),
            Self::Crash => server.restart(cluster),
            Self::Reinitialisation => {
                fs::remove_file(server.config.with_file_name("dump.rdb")).unwrap();
                server.restart(cluster);
            }
            Self::Loss => {
                let config = fs::read_to_string(&server.config).unwrap();
                let is_shared = |line: &&str| {
                    ["user ", "repl-", "min-"]
                        .iter()
                        .any(|start| line.starts_with(start))
                };
                let shared = Vec::from_iter(config.lines().filter(is_shared)).join("\n");
                *server = Node::server(cluster, &format!("{shared}\nreplicaof 127.0.0.1 {primary}"));
            }
        }
    }
}

/// Restores `target`, or else the times that its refusal offers. A failover discards acknowledged writes, so the data
/// must match the record of either the former or the new primary.
fn assert_matches_a_primary(cluster: &Cluster, records: [&WriteLog; 2], target: u64) {
    let preview = dry_run(cluster, &format!("--at {}", format_time(target)));
    let times = match preview.code {
        0 => vec![target],
        _ => nearest_times(&preview.expect_code(NOT_RECOVERABLE)),
    };
    assert!(!times.is_empty());
    for time in times {
        let (output, server) = restore(cluster, &format!("--at {} -o json", format_time(time)));
        let (found, allowed) = (
            writes(&server),
            records.map(|record| record.allowed(complete_until(&output), time)),
        );
        println!("target {target}: {found} writes at {time}, allowed {allowed:?}");
        assert!(allowed.iter().any(|range| range.contains(&found)));
    }
}

/// Repeats the cases in a random order.
pub(super) fn cycle<T: Clone>(random: &mut Rng, mut cases: Vec<T>) -> impl Iterator<Item = T> + use<T> {
    cases.sort_by_cached_key(|_| random.bits());
    cases.into_iter().cycle()
}

#[test]
fn protection_resumes_after_every_failover() {
    use {Failure::*, Outage::*};
    let mut random = Rng::new(seed::of_run("sentinel failovers"));
    let failures = cycle(&mut random, vec![Manual, Crash, Rejoin, Reinitialisation, Loss]);
    let mut outages = cycle(
        &mut random,
        vec![AgentDown, AgentFrozen, ControllerDown, ControllerFrozen],
    );
    let mut cluster = Cluster::start();
    let mut group = Group::start(&mut cluster, 3, "min-replicas-to-write 1");
    let _ = group.protect(&cluster, "--name main").ok();
    let mut record = WriteLog::default();
    for (round, failure) in failures.take(seed::count(2, 10)).enumerate() {
        let outage = (round % 3 == 0).then(|| outages.next().unwrap());
        // Without this setting, the agent may fall back to the primary.
        let setting = format!("min-replicas-to-write {}", random.below(2));
        println!("round {round}: {failure:?}, {outage:?}, {setting}");
        for server in &group.servers {
            server.client.run(&format!("CONFIG SET {setting}"));
        }
        let old = group.wait_settled();
        let load = Load::start(&group.servers[old].client, record);
        wait_stored(&cluster);
        let began = now();
        outage.inspect(|outage| outage.begin(&mut cluster));
        let new = failure.cause(&group, old);
        let (promoted, port) = (now(), group.servers[new].port);
        failure.repair(&cluster, &mut group.servers[old], port);
        let (former, primary) = (load.stop(), &group.servers[new].client);
        wait::until("a writable primary", || {
            primary.try_query::<()>("INCR failovers").ok()
        });
        let load = Load::start(primary, former.clone());
        assert_eq!(group.wait_settled(), new);
        outage.inspect(|outage| outage.end(&mut cluster));

        wait_stored(&cluster);
        let ended = now();
        record = load.stop();
        assert_eq!(writes(primary), record.count());
        wait_stored(&cluster);
        let (_, latest) = restore(&cluster, "");
        assert_eq!(
            (writes(&latest), latest.digest()),
            (record.count(), primary.digest())
        );
        for target in [began, promoted, began + random.below(ended - began), ended] {
            assert_matches_a_primary(&cluster, [&former, &record], target);
        }
        wait::until("the source to be protected", || {
            (cluster.ctl(["status", "-o", "json"]).json()["sources_by_state"]["protected"] == 1).then_some(())
        });
        assert!(!listed(&group.sentinels[0], "REPLICAS").contains(&0));
    }
}
