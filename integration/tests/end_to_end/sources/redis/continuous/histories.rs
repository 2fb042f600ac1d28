//! Sequences of failures in a Sentinel group whose source has two members.

use super::{
    complete_until, dry_run,
    failovers::cycle,
    format_time,
    group::{Group, protect},
    load::now,
    new_dir, recoverable_time, restore, wait_status, wait_stored,
};
use crate::sources::redis::{SOURCE, assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Output,
        exit_code::{CONFLICT, FAILURE, PARTIAL},
        redis::{AGENT, Client, Server},
    },
    seed::{self, Rng},
    wait,
};
use std::{collections::BTreeSet, fs};

const MEMBER: &str = "cache2";
const SERVERS: usize = 3;
const FAILURES_PER_HISTORY: usize = 3;
const KEYS_PER_WRITE: usize = 20;

type Keys = BTreeSet<String>;

#[derive(Debug, Clone, Copy)]
enum Failure {
    /// `SENTINEL FAILOVER` demotes the primary.
    Switchover,
    /// The primary crashes, and Sentinel replaces it.
    Failover,
    /// A failover happens while the controller is down.
    FailoverInOutage,
    /// The primary and the agent that stores the stream are lost together.
    HostLoss,
    /// The primary restarts from an older RDB file before Sentinel notices.
    OlderRestart,
    /// The primary restarts without data before Sentinel notices.
    EmptyRestart,
}

/// A protected group, and the record of its writer.
struct History {
    group: Group,
    cluster: Cluster,
    /// The keys that the group should have.
    keys: Keys,
    /// The keys that it had at earlier times.
    states: Vec<(u64, Keys)>,
    /// The number of failures that have lost keys.
    losses: usize,
}

fn keys_of(server: &Client) -> Keys {
    server.query::<Vec<String>>("KEYS *").into_iter().collect()
}

impl History {
    fn start() -> Self {
        let mut cluster = Cluster::start();
        let group = Group::start(&mut cluster, SERVERS, "");
        fs::write(cluster.dir().join("password"), "data-secret").unwrap();
        let _ = group.protect(&cluster, "--name main").ok();
        cluster.add_agent(MEMBER, &[]);
        let _ = cluster.ctl(["agent", "allow-protect", MEMBER]).ok();
        let approval = format!("agent add-member {SOURCE} {MEMBER}");
        let options = format!("--port {}", group.sentinels[1].port);
        assert_reports(protect(&cluster, MEMBER, &options), PARTIAL, &approval);
        let _ = ctl(&cluster, &approval).ok();
        // The source is protected again when the members have restarted their followers.
        let _ = protect(&cluster, MEMBER, &options).ok();
        let mut history = Self {
            group,
            cluster,
            keys: Keys::new(),
            states: Vec::new(),
            losses: 0,
        };
        history.write();
        history
    }

    fn primary(&self) -> &Client {
        &self.group.servers[self.group.wait_settled()].client
    }

    /// Writes new keys to every server and to the journal, and records the state.
    fn write(&mut self) {
        let round = self.states.len();
        let mut commands = String::new();
        for index in 0..KEYS_PER_WRITE {
            let key = format!("order:{round}:{index}");
            commands += &format!("SET {key} paid; ");
            self.keys.insert(key);
        }
        self.primary().run(&format!("{commands} WAIT {} 0", SERVERS - 1));
        self.wait_for_journal();
        self.states.push((now(), self.keys.clone()));
        self.wait_for_journal();
    }

    /// Like [`wait_stored`], also for a server that has lost its keys.
    fn wait_for_journal(&self) {
        let present = now();
        wait::until("a heartbeat", || {
            let output = dry_run(&self.cluster, "--accept-loss -o json");
            (output.code == 0 && complete_until(&output) > present).then_some(())
        });
    }

    fn streaming_agent(&self) -> String {
        wait::until("a member to stream", || {
            let status = self.cluster.ctl(["status", "-o", "json"]).json();
            let stream = &status["streams"][0];
            let agent = stream["agent"].as_str()?;
            (stream["state"] == "streaming").then(|| agent.to_owned())
        })
    }

    fn wait_for_successor(&self, old: usize) {
        wait::until("the failover", || self.group.primary().filter(|new| *new != old));
    }

    fn fail_over(&mut self, old: usize) {
        self.group.servers[old].process.kill();
        self.wait_for_successor(old);
        self.group.servers[old].restart(&self.cluster);
    }

    fn cause(&mut self, failure: Failure) {
        let old = self.group.wait_settled();
        match failure {
            Failure::Switchover => {
                let sentinel = &self.group.sentinels[0].client;
                wait::until("Sentinel to accept the failover", || {
                    sentinel.try_query::<()>("SENTINEL FAILOVER shop").ok()
                });
                self.wait_for_successor(old);
            }
            Failure::Failover => self.fail_over(old),
            Failure::FailoverInOutage => {
                self.cluster.kill_controller();
                self.fail_over(old);
                self.cluster.start_controller(None);
            }
            Failure::HostLoss => {
                let agent = self.streaming_agent();
                self.cluster.kill_agent(&agent);
                self.fail_over(old);
                self.write();
                self.cluster.start_agent(&agent, None);
                self.cluster.wait_connected(&agent);
            }
            Failure::OlderRestart => {
                self.primary().run("SAVE");
                self.write();
                self.group.servers[old].restart(&self.cluster);
            }
            Failure::EmptyRestart => {
                self.primary().run("SAVE");
                let server = &mut self.group.servers[old];
                fs::remove_file(server.config.with_file_name("dump.rdb")).unwrap();
                server.restart(&self.cluster);
            }
        }
    }

    /// Asserts that exactly the failures that lost keys are events, and that the keys can be recovered. On a slow
    /// machine, Sentinel notices a restart and prevents the loss, so the primary's keys decide what is expected.
    fn check_loss(&mut self, should_undo: bool) {
        let remaining = keys_of(self.primary());
        self.wait_for_journal();
        let has_lost = remaining != self.keys;
        self.losses += usize::from(has_lost);
        let events = self.cluster.ctl(["events", SOURCE, "-o", "json"]).ok().rows();
        assert_eq!(events.len(), self.losses, "{events:?}");
        let Some(event) = events.last().filter(|_| has_lost) else {
            return;
        };
        assert_eq!(event["kind"], "rollback");
        wait_status(&self.cluster, "rolled back");
        let id = event["id"].as_str().unwrap();
        let before = format!("--before {id}");
        assert_eq!(keys_of(&restore(&self.cluster, &before).1), self.keys);

        let is_emptied = remaining.len() * 2 < self.keys.len();
        let code = if is_emptied { CONFLICT } else { 0 };
        assert_reports(dry_run(&self.cluster, ""), code, &before);
        assert_eq!(keys_of(&restore(&self.cluster, "--accept-loss").1), remaining);
        if is_emptied {
            let accepted = self.run_plan("accepted", "if_suspect: newest").unwrap();
            assert_eq!(keys_of(&accepted), remaining);
            // If the snapshot after the loss is already suspect, the plan restores the state before it.
            match self.run_plan("undecided", "replay: latest") {
                Ok(restored) => assert_eq!(keys_of(&restored), self.keys),
                Err(output) => assert_reports(output, FAILURE, &before),
            }
        }
        if !is_emptied && !should_undo {
            self.keys = remaining;
            return;
        }
        let port = self.group.servers[self.group.wait_settled()].port;
        let password = self.cluster.dir().join("password");
        let undo = format!(
            "undo {SOURCE} {id} --into redis://127.0.0.1:{port} --password-file {} --yes",
            password.display()
        );
        let _ = ctl(&self.cluster, &undo).ok();
        assert_eq!(keys_of(self.primary()), self.keys);
        wait_stored(&self.cluster);
    }

    /// Runs a new plan whose only step restores the source with this option, and starts a server on the result.
    fn run_plan(&self, prefix: &str, option: &str) -> Result<Server, Output> {
        let name = format!("{prefix}{}", self.losses);
        let dir = new_dir(&self.cluster);
        let step = format!("{{source: {SOURCE}, agent: {AGENT}, to: {dir:?}, {option}}}");
        self.cluster.apply(&format!(
            "kind: RecoveryPlan\nname: {name}\nsteps: [{{name: cache, restore: {step}}}]\n"
        ));
        let output = ctl(&self.cluster, &format!("plan run {name} -o json"));
        if output.code != 0 {
            return Err(output);
        }
        Ok(Server::start(&dir, "--appendonly yes"))
    }

    fn check_restores(&self) {
        assert_eq!(keys_of(&restore(&self.cluster, "").1), self.keys);
        for (time, keys) in &self.states {
            let at = format!("--at {}", format_time(recoverable_time(&self.cluster, *time)));
            assert_eq!(keys_of(&restore(&self.cluster, &at).1), *keys, "{at}");
        }
    }
}

#[test]
fn every_recorded_state_is_restored_and_every_loss_is_an_event() {
    use Failure::*;
    let mut random = Rng::new(seed::of_run("sentinel histories"));
    let all = vec![
        Switchover,
        Failover,
        FailoverInOutage,
        HostLoss,
        OlderRestart,
        EmptyRestart,
    ];
    // Two histories have every failure once. The later ones draw them freely.
    let mut first = cycle(&mut random, all.clone()).take(all.len());
    for number in 0..seed::count(2, 30) {
        let mut history = History::start();
        for _ in 0..FAILURES_PER_HISTORY {
            let failure = first.next().unwrap_or_else(|| all[random.index(all.len())]);
            println!("history {number}: {failure:?}");
            history.cause(failure);
            history.check_loss(random.chance(0.5));
            history.write();
        }
        history.check_restores();
    }
}

#[test]
fn a_member_takes_the_backups_of_a_lost_host() {
    let mut history = History::start();
    history.cluster.kill_agent(AGENT);
    history.write();
    assert_eq!(history.streaming_agent(), MEMBER);
    let _ = history.cluster.backup(SOURCE).ok();
    history.write();
    history.check_restores();
}
