//! Failovers of a Patroni cluster under writes, also while Holdfast is down or frozen.

use super::{
    hosts::{Hosts, SLOT_IS_CURRENT, UNFINISHED},
    ledger::{DIGEST, Ledger, Mark},
    patroni::{NAMES, Patroni, psql},
};
use holdfast_integration::{
    harness::Process,
    seed::{self, Rng},
    wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{fs, time::Instant};

const SOURCE: &str = "db1/postgres";
const LIMIT: &str = "--slot-limit 1GiB";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    Switchover,
    Crash,
    /// A crash after commits that no standby has received.
    Rewind,
    /// A switchover to a standby that has just been created again.
    Reinitialisation,
    HostLoss,
}

#[derive(Debug, Clone, Copy)]
enum Outage {
    ControllerDown,
    ControllerFrozen,
    AgentsDown,
    AgentsFrozen,
}

const EVENTS: [Event; 5] = [
    Event::Switchover,
    Event::Crash,
    Event::Rewind,
    Event::Reinitialisation,
    Event::HostLoss,
];
const OUTAGES: [Outage; 4] = [
    Outage::ControllerDown,
    Outage::ControllerFrozen,
    Outage::AgentsDown,
    Outage::AgentsFrozen,
];

impl Outage {
    fn begin(self, hosts: &mut Hosts) {
        match self {
            Self::ControllerDown => hosts.cluster.kill_controller(),
            Self::ControllerFrozen => hosts.cluster.controller().suspend(),
            Self::AgentsDown => hosts.agents.values().for_each(Process::kill),
            Self::AgentsFrozen => hosts.agents.values().for_each(Process::suspend),
        }
    }

    fn end(self, hosts: &mut Hosts) {
        match self {
            Self::ControllerDown => hosts.cluster.start_controller(None),
            Self::ControllerFrozen => hosts.cluster.controller().resume(),
            Self::AgentsDown => Vec::from_iter(hosts.agents.keys().cloned())
                .iter()
                .for_each(|name| hosts.start_agent(name)),
            Self::AgentsFrozen => hosts.agents.values().for_each(Process::resume),
        }
        hosts.cluster.wait_ready();
    }
}

/// Runs `protect` on every node, and then the one command that the last run prints.
pub(super) fn protect(patroni: &Patroni) -> Hosts {
    let hosts = Hosts::start(&NAMES[..patroni.nodes.len()]);
    let mut advice = String::new();
    for (index, node) in patroni.nodes.iter().enumerate() {
        let code = if index == 0 { 0 } else { UNFINISHED };
        advice = hosts
            .protect(node.name, &node.data(), LIMIT)
            .expect_code(code)
            .stderr;
    }
    hosts.follow_advice(&advice);
    await_ready(patroni, &hosts);
    hosts
}

/// Waits until the source is protected, every node is ready, and the slot of each standby is current.
fn await_ready(patroni: &Patroni, hosts: &Hosts) {
    patroni.await_healthy();
    let leader = NAMES[patroni.leader()];
    hosts.await_protected(SOURCE, leader);
    for node in patroni.nodes.iter().filter(|node| node.name != leader) {
        hosts.await_node(node.name, "ready", true);
        wait::until("the slot to advance", || {
            node.query(SLOT_IS_CURRENT).filter(|is_current| is_current == "t")
        });
    }
    assert_eq!(hosts.sources(), [SOURCE]);
}

/// Makes another node than `old` the primary.
fn fail_over(event: Event, patroni: &mut Patroni, ledger: &Ledger, old: usize, candidate: usize) {
    match event {
        Event::Switchover => patroni.switch_over(candidate),
        Event::Reinitialisation => {
            let _ = patroni
                .ctl(&format!("reinit shop {} --force --wait", NAMES[candidate]))
                .ok();
            patroni.await_healthy();
            patroni.switch_over(candidate);
        }
        Event::Rewind => {
            let senders =
                patroni.nodes[old].query("SELECT pid FROM pg_stat_replication WHERE usename = 'replicator'");
            for pid in senders.unwrap().lines() {
                kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
            }
            ledger.next();
            patroni.nodes[old].crash();
        }
        Event::Crash | Event::HostLoss => patroni.nodes[old].crash(),
    }
    assert_ne!(patroni.leader(), old);
}

fn replace_host(patroni: &mut Patroni, hosts: &mut Hosts, index: usize) {
    let (name, data) = (NAMES[index], patroni.nodes[index].data());
    fs::remove_dir_all(&data).unwrap();
    patroni.nodes[index].start();
    patroni.await_healthy();
    hosts.join(&format!("{name} --replace"));
    let output = hosts.protect(name, &data, LIMIT);
    if index == 0 {
        let _ = output.ok();
    } else {
        hosts.follow_advice(&output.expect_code(UNFINISHED).stderr);
    }
}

/// Returns the commits whose times are in the gaps that the journal reports.
fn commits_in_gaps(hosts: &Hosts, ledger: &Ledger) -> Vec<Mark> {
    let gaps = hosts.gaps(SOURCE);
    let mut marks = ledger.marks();
    marks.retain(|mark| gaps.iter().any(|gap| gap.contains(&mark.at)));
    marks
}

/// Checks that a gap does not include the commit `stored`, and that a restore to a time in it is refused or exact.
fn check_gap(hosts: &Hosts, commits: &[Mark], stored: &Mark) {
    assert!(commits.iter().all(|mark| mark.id > stored.id), "{commits:?}");
    // There is no gap if the new primary still had all the WAL that the agents missed.
    println!("{} commits are in a gap", commits.len());
    for mark in commits.iter().step_by(commits.len() / 3 + 1) {
        let restored = hosts.try_query_copy(&format!("{SOURCE} --at {}", mark.at), DIGEST);
        println!(
            "restore to commit {} in the gap succeeded: {}",
            mark.id,
            restored.is_ok()
        );
        match restored {
            Ok(digest) => assert_eq!(digest, mark.digest, "{mark:?}"),
            Err(output) => assert!(output.stderr.contains("WAL"), "{}", output.stderr),
        }
    }
}

#[test]
#[ignore = "takes 20 minutes"]
fn every_failover_completes_and_every_recoverable_time_is_exact() {
    let mut rng = Rng::new(seed::of_run("patroni"));
    let mut patroni = Patroni::start(3);
    let ledger = Ledger::start(patroni.connection());
    let mut hosts = protect(&patroni);
    let (first, offset) = (ledger.next(), rng.index(EVENTS.len() * OUTAGES.len()));
    let (mut restores, mut unstored) = (0, Vec::new());
    for round in 0..seed::count(EVENTS.len(), 30) {
        let event = EVENTS[(round + offset) % EVENTS.len()];
        let outage = (round % 3 == 2).then(|| OUTAGES[(round / 3 + offset) % OUTAGES.len()]);
        let (old, stored) = (patroni.leader(), ledger.next());
        hosts.await_protected(SOURCE, NAMES[old]);
        let start = ledger.next();
        println!(
            "round {round}: {event:?} of {} with outage {outage:?}",
            NAMES[old]
        );
        if let Some(outage) = outage {
            outage.begin(&mut hosts);
        }
        fail_over(
            event,
            &mut patroni,
            &ledger,
            old,
            (old + 1 + rng.index(2)) % NAMES.len(),
        );
        let mut end = ledger.next();
        match event {
            Event::HostLoss => drop(hosts.agents.remove(NAMES[old])),
            Event::Crash | Event::Rewind => patroni.nodes[old].start(),
            Event::Switchover | Event::Reinitialisation => {}
        }
        if let Some(outage) = outage {
            outage.end(&mut hosts);
        }
        hosts.await_protected(SOURCE, NAMES[patroni.leader()]);
        if event == Event::HostLoss {
            replace_host(&mut patroni, &mut hosts, old);
        }
        await_ready(&patroni, &hosts);
        assert!(event != Event::Rewind || patroni.nodes[old].log().contains("pg_rewind exit code=0"));
        if event == Event::Reinitialisation
            && matches!(outage, Some(Outage::AgentsDown | Outage::AgentsFrozen))
        {
            // The new primary never had the WAL from before it was created, so an outage of the agents leaves a gap.
            end = ledger.next();
            hosts.await_protected(SOURCE, NAMES[patroni.leader()]);
            let mut commits = commits_in_gaps(&hosts, &ledger);
            commits.retain(|mark| !unstored.contains(&mark.id));
            check_gap(&hosts, &commits, &stored);
            unstored.extend(commits.iter().map(|mark| mark.id));
        }

        // A commit that did not reach the new primary is not part of the surviving history.
        let rows = psql(
            &patroni.connection(),
            &[&format!("SELECT id FROM ledger WHERE id >= {}", start.id)],
        )
        .unwrap();
        let lost = (start.id..end.id).filter(|id| rows.lines().all(|row| row != id.to_string()));
        unstored.extend(lost);
        let mut marks = ledger.marks();
        marks.retain(|mark| (first.id..=end.id).contains(&mark.id) && !unstored.contains(&mark.id));
        // The longest pause between two commits is the failover.
        let pairs = marks.windows(2).filter(|pair| pair[1].id > start.id);
        let around = pairs
            .max_by_key(|pair| pair[1].at.duration_since(pair[0].at))
            .unwrap();
        for mark in around.iter().chain([&marks[rng.index(marks.len())]]) {
            assert_eq!(
                hosts.query_copy(&format!("{SOURCE} --at {}", mark.at), DIGEST),
                mark.digest,
                "{mark:?}"
            );
            restores += 1;
        }
        if rng.chance(0.25) {
            assert_eq!(hosts.back_up(SOURCE), NAMES[patroni.leader()]);
        }
    }
    println!(
        "{restores} restores matched the record of {} commits",
        ledger.marks().len()
    );
}

/// Returns the seconds from the request for a switchover until the new primary accepts writes.
fn time_switchover(patroni: &Patroni) -> f64 {
    let (to, started) = (1 - patroni.leader(), Instant::now());
    let seconds = std::thread::scope(|scope| {
        scope.spawn(|| patroni.switch_over(to));
        wait::until("the promotion", || {
            patroni.nodes[to]
                .is_primary()
                .then(|| started.elapsed().as_secs_f64())
        })
    });
    patroni.await_healthy();
    seconds
}

#[test]
#[ignore = "a benchmark"]
fn switchovers_complete_during_each_outage_and_are_timed() {
    const RUNS: usize = 5;
    let (plain, protected) = (Patroni::start(2), Patroni::start(2));
    let _writers = [&plain, &protected].map(|patroni| Ledger::start(patroni.connection()));
    let mut hosts = protect(&protected);
    let (mut baseline, mut times) = (Vec::new(), OUTAGES.map(|_| Vec::new()));
    for index in (0..OUTAGES.len()).cycle().take(OUTAGES.len() * RUNS) {
        baseline.push(time_switchover(&plain));
        OUTAGES[index].begin(&mut hosts);
        times[index].push(time_switchover(&protected));
        OUTAGES[index].end(&mut hosts);
        await_ready(&protected, &hosts);
    }
    let median = |mut times: Vec<f64>| {
        times.sort_by(f64::total_cmp);
        times[times.len() / 2]
    };
    let baseline = median(baseline);
    for (outage, seconds) in OUTAGES.iter().zip(times.map(median)) {
        println!(
            "{outage:?}: {seconds:.2} s, {:.2} times the {baseline:.2} s without Holdfast",
            seconds / baseline
        );
    }
}
