//! Sequences of failovers among three servers. Every time restores exactly the commits that have survived.

use super::{
    hosts::Hosts,
    setup::{NOTES, SOURCE, VERSION_VARIABLE, await_true, follow, note, primary, standby},
};
use crate::sources::verdicts::recover;
use holdfast_integration::{
    harness::{Output, Server},
    seed::{self, Rng},
    wait,
};
use jiff::{SignedDuration, Timestamp};
use std::{fs, time::Duration};

const NAMES: [&str; 3] = ["db1", "db2", "db3"];
const MARGIN: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    Switchover,
    /// A crash after a commit that no standby has received. The former primary is rewound.
    Failover,
    /// A second failover goes to the standby that has missed the first one.
    ReusedTimeline,
    /// A standby is promoted for a drill and discarded, and the former primary continues.
    Failback,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Outage {
    None,
    Controller,
    /// The agent of the server that is promoted first.
    Agent,
}

const STEPS: [Step; 4] = [
    Step::Switchover,
    Step::Failover,
    Step::ReusedTimeline,
    Step::Failback,
];
const OUTAGES: [Outage; 4] = [Outage::None, Outage::None, Outage::Controller, Outage::Agent];

pub(super) struct History {
    pub hosts: Hosts,
    pub servers: Vec<Server>,
    pub primary: usize,
    /// Each commit, with a time at which it was the newest.
    pub commits: Vec<(String, Timestamp)>,
    pub base: tempfile::TempDir,
}

impl History {
    pub(super) fn start() -> Self {
        let base = Server::base();
        let mut first = primary(base.path());
        first.execute("ALTER SYSTEM SET wal_log_hints = on");
        first.stop();
        first.start();
        let others = [standby(&first, NAMES[1]), standby(&first, NAMES[2])];
        let servers = Vec::from_iter([first].into_iter().chain(others));
        let hosts = Hosts::start(&["db1", "db2 --vault db1", "db3 --vault db1"]);
        for (name, server) in NAMES.iter().zip(&servers) {
            let _ = hosts.protect(name, server.data(), "").ok();
        }
        let mut this = Self {
            hosts,
            servers,
            primary: 0,
            commits: Vec::new(),
            base,
        };
        this.settle();
        this.commit(0);
        this
    }

    pub(super) fn commit(&mut self, index: usize) {
        let text = format!("c{}", self.commits.len());
        note(&self.servers[index], &text);
        let now = Timestamp::try_from(holdfast_core::now()).unwrap();
        let at = Timestamp::from_millisecond(now.as_millisecond()).unwrap() + SignedDuration::from_millis(1);
        wait::pause_for(MARGIN);
        // The next commit is in another segment.
        self.servers[index].execute("SELECT pg_switch_wal()");
        self.servers[index].execute("CHECKPOINT");
        self.commits.push((text, at));
    }

    /// Waits until protection has resumed, and every node is ready.
    pub(super) fn settle(&self) {
        self.hosts.await_protected(SOURCE, NAMES[self.primary]);
        for name in NAMES {
            self.hosts.await_node(name, "ready", true);
        }
    }

    pub(super) fn promote(&mut self, index: usize) {
        self.servers[index].execute("SELECT pg_promote()");
        self.primary = index;
        self.commit(index);
    }

    pub(super) fn detach(&self, index: usize) {
        self.servers[index].set("primary_conninfo", "");
        await_true(
            &self.servers[index],
            "SELECT count(*) = 0 FROM pg_stat_wal_receiver",
        );
    }

    fn repoint(&self, index: usize) {
        let address = format!(
            "host={} user=postgres",
            self.servers[self.primary].socket_dir().display()
        );
        self.servers[index].set("primary_conninfo", &address);
    }

    /// Starts a stopped server as a standby.
    fn rejoin(&mut self, index: usize) {
        let [server, primary] = self.servers.get_disjoint_mut([index, self.primary]).unwrap();
        follow(server, primary);
    }

    pub(super) fn rewind(&mut self, index: usize) {
        let mut command = self.servers[index].own_client("pg_rewind");
        command.args([
            "--no-sync",
            "--source-server",
            &self.servers[self.primary].connection(),
        ]);
        command.arg("--target-pgdata").arg(self.servers[index].data());
        let _ = Output::of(command).ok();
        self.rejoin(index);
    }

    pub(super) fn recreate(&mut self, index: usize) {
        fs::remove_dir_all(self.servers[index].data()).unwrap();
        self.servers[index] = standby(&self.servers[self.primary], NAMES[index]);
    }

    /// Performs a step. `first` is the standby that is promoted first.
    pub(super) fn perform(&mut self, step: Step, first: usize, outage: Outage) {
        let old = self.primary;
        let second = 3 - old - first;
        match outage {
            Outage::None => {}
            Outage::Controller => self.hosts.cluster.kill_controller(),
            Outage::Agent => drop(self.hosts.agents.remove(NAMES[first])),
        }
        let await_stream = |this: &Self| {
            if matches!(outage, Outage::None) {
                this.servers[this.primary].wait_streamed();
            }
        };
        self.commit(old);
        for index in [first, second] {
            self.servers[index].wait_for_replay_of(&self.servers[old]);
        }
        match step {
            Step::Switchover => {
                self.servers[old].stop();
                self.promote(first);
                self.repoint(second);
                self.rejoin(old);
            }
            Step::Failover => {
                self.detach(first);
                self.detach(second);
                self.commit(old);
                await_stream(self);
                self.servers[old].stop_with("immediate");
                self.promote(first);
                self.servers[second].stop();
                self.recreate(second);
                self.rewind(old);
            }
            Step::ReusedTimeline | Step::Failback => {
                self.servers[old].stop();
                self.promote(first);
                await_stream(self);
                self.servers[first].stop();
                if matches!(step, Step::Failback) {
                    self.servers[old].start();
                    self.primary = old;
                    self.commit(old);
                } else {
                    self.promote(second);
                    self.rejoin(old);
                }
                self.recreate(first);
            }
        }
        match outage {
            Outage::None => {}
            Outage::Controller => {
                self.hosts.cluster.start_controller(None);
                self.hosts.cluster.wait_ready();
            }
            Outage::Agent => self.hosts.start_agent(NAMES[first]),
        }
        self.commit(self.primary);
    }

    /// Restores the latest state and the time of each commit. Only a time in a reported gap may be refused.
    pub(super) fn check(&self) {
        let surviving = self.servers[self.primary].query(NOTES);
        assert_eq!(self.hosts.query_copy(SOURCE, NOTES), surviving);
        let (gaps, mut expected) = (self.hosts.gaps(SOURCE), Vec::new());
        for (text, at) in &self.commits {
            expected.extend(surviving.split(' ').find(|survivor| survivor == text));
            match self.hosts.try_query_copy(&format!("{SOURCE} --at {at}"), NOTES) {
                Ok(restored) => assert_eq!(restored, expected.join(" "), "after {text}"),
                Err(output) => assert!(
                    gaps.iter().any(|gap| gap.contains(at)),
                    "after {text}: {output:?}"
                ),
            }
        }
    }

    /// Restores the discarded commits with the command that `status` advises.
    pub(super) fn restore_discarded(&self) -> String {
        let status = self.hosts.ctl("status -o json").text();
        let (_, command) = status.split_once("`holdfastctl restore ").expect(&status);
        self.hosts
            .query_copy(command.split_once(" --to DIR").unwrap().0, NOTES)
    }
}

#[test]
fn every_time_restores_the_surviving_commits() {
    for number in 0..seed::count(
        1,
        if std::env::var_os(VERSION_VARIABLE).is_some() {
            10
        } else {
            100
        },
    ) {
        let mut rng = Rng::part(seed::of_run("histories"), number as u64);
        let mut history = History::start();
        for _ in 0..3 + rng.index(2) {
            let (step, outage) = (STEPS[rng.index(STEPS.len())], OUTAGES[rng.index(OUTAGES.len())]);
            let first = (history.primary + 1 + rng.index(2)) % NAMES.len();
            println!(
                "history {number}: {step:?} through {} with outage {outage:?}",
                NAMES[first]
            );
            history.perform(step, first, outage);
            history.settle();
        }
        history.check();
    }
}

#[test]
fn discarded_commits_are_restored_only_by_the_advised_command() {
    let mut history = History::start();
    history.perform(Step::Failover, 1, Outage::None);
    history.settle();
    assert_eq!(history.restore_discarded(), "c0 c1 c2");
    history.perform(Step::ReusedTimeline, 0, Outage::None);
    history.settle();
    assert_eq!(history.restore_discarded(), "c0 c1 c3 c4 c5 c6");
    assert!(history.hosts.gaps(SOURCE).is_empty());
    history.check();
}

#[test]
fn a_time_after_a_failback_is_recovered_from_the_store_alone() {
    let mut history = History::start();
    let snapshots = history
        .hosts
        .ctl(&format!("get snapshots {SOURCE} -o name"))
        .ok()
        .text();
    history.perform(Step::Failback, 1, Outage::None);
    history.settle();
    history.check();
    // A time during the drill is on the surviving history, and the warning leads to the drill's commits.
    history.hosts.back_up(SOURCE);
    let (drill, target) = (history.commits[2].1, history.base.path().join("unused"));
    let preview = format!(
        "restore {SOURCE} --at {drill} --to {} --dry-run",
        target.display()
    );
    let warning = history.hosts.ctl(&preview).ok().stderr;
    assert!(warning.contains("use --timeline 2"), "{warning}");
    assert_eq!(
        history.hosts.query_copy(&format!("{SOURCE} --timeline 2"), NOTES),
        "c0 c1 c2"
    );

    let base = history.base.path();
    let mut copy = Server::at(&base.join("copy"), &base.join("copy.socket"));
    let (first, at) = (snapshots.lines().next().unwrap(), history.commits[3].1);
    let _ = recover(
        &history.hosts.cluster,
        &format!("{first} --at {at} --to {}", copy.data().display()),
    )
    .ok();
    copy.start();
    await_true(&copy, "SELECT NOT pg_is_in_recovery()");
    assert_eq!(copy.query(NOTES), "c0 c1 c3");
}
