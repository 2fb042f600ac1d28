//! Invariants 1, 2 and 4 under SIGKILL. The agent and the controller are killed in every phase of a backup and during
//! startup. Visible snapshots remain visible and restorable, and the next backup succeeds. The short run kills in a
//! seeded subset of the phases.

use holdfast_integration::{
    harness::{Options, Output, Trap},
    scenario::{AGENT, SOURCE, Scenario},
    seed::{self, Rng},
    wait,
};
use std::{collections::BTreeMap, time::Duration};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Program {
    Agent,
    Controller,
}

/// The phases in which to kill: the program that logs the phase, and the phase's name in that log.
const PHASES: &[(Program, &str)] = &[
    (Program::Agent, "walk"),
    (Program::Agent, "upload"),
    (Program::Agent, "commit"),
    (Program::Controller, "upload"),
    (Program::Controller, "register"),
    (Program::Controller, "commit-check"),
    (Program::Controller, "commit"),
    (Program::Controller, "raft-append"),
    (Program::Controller, "raft-snapshot-build"),
];

struct KillTest {
    scenario: Scenario,
    rng: Rng,
    /// Number of kills, by victim and phase.
    kills: BTreeMap<String, usize>,
}

impl KillTest {
    fn new(name: &str) -> Self {
        let seed = seed::of_run(name);
        // Take a Raft snapshot every few entries, so that one occurs during every backup.
        let env = vec![("HOLDFAST_SNAPSHOT_LOG_BYTES".to_string(), "512".to_string())];
        let mut scenario = Scenario::start(
            Options {
                env,
                ..Options::default()
            },
            seed,
            seed::count(100, 300),
        );
        scenario.backup();
        Self {
            scenario,
            rng: Rng::new(seed),
            kills: BTreeMap::new(),
        }
    }

    /// Runs a backup, and kills `victim` when `watched` logs `phase` for the `nth` time. Returns the output of
    /// `holdfastctl` and whether that trap was triggered.
    fn backup_with_trap(
        &mut self,
        watched: Program,
        victim: Program,
        phase: &str,
        nth: usize,
    ) -> (Output, bool) {
        let cluster = &mut self.scenario.cluster;
        let delay = Duration::from_micros(if self.rng.chance(0.5) {
            0
        } else {
            self.rng.below(8_000)
        });
        let victim_handle = match victim {
            Program::Agent => cluster.agent_process(AGENT).victim(),
            Program::Controller => cluster.controller().victim(),
        };
        let watched_process = match watched {
            Program::Agent => cluster.agent_process(AGENT),
            Program::Controller => cluster.controller(),
        };
        watched_process.arm(Trap {
            nth,
            delay,
            victim: Some(victim_handle),
            ..Trap::at(phase)
        });
        let mut command = cluster.command(&cluster.binaries().ctl());
        command.args(["backup", "run", SOURCE, "--wait"]);
        // `holdfastctl` waits for the victim to restart, so it must run on another thread.
        let running = std::thread::spawn(move || Output::of(command));
        wait::until("the trap to trigger or the backup to finish", || {
            (watched_process.trap_triggered() || running.is_finished()).then_some(())
        });
        // Raft phases also occur after the backup, so the trap can trigger until it is removed.
        let triggered = watched_process.disarm();
        if triggered {
            self.restart(victim);
        }
        (running.join().unwrap(), triggered)
    }

    fn restart(&mut self, victim: Program) {
        let cluster = &mut self.scenario.cluster;
        match victim {
            Program::Agent => cluster.start_agent(AGENT, None),
            Program::Controller => cluster.start_controller(None),
        }
    }

    fn wait_until_ready(&mut self) {
        self.scenario.cluster.wait_ready();
        self.scenario.cluster.wait_connected(AGENT);
    }

    /// Changes the source, kills `victim` during a backup when `watched` enters `phase`, and checks the result.
    fn kill_in_phase(&mut self, watched: Program, victim: Program, phase: &str) {
        let name = format!("{victim:?} in {watched:?}'s {phase}").to_lowercase();
        for attempt in 0.. {
            self.scenario.change();
            // A phase may occur only once in a backup, so retries use its first occurrence.
            let nth = if attempt == 0 { 1 + self.rng.index(3) } else { 1 };
            let start = std::time::Instant::now();
            let (output, triggered) = self.backup_with_trap(watched, victim, phase, nth);
            let answered_after = start.elapsed();
            self.wait_until_ready();
            eprintln!(
                "{name}: sprung {triggered}, exit code {} after {:.1} s, settled after {:.1} s: {}",
                output.code,
                answered_after.as_secs_f64(),
                start.elapsed().as_secs_f64(),
                output.stderr.lines().last().unwrap_or_default()
            );
            let mut new_snapshots = self.scenario.record_new_snapshots();
            // An acknowledged backup has its snapshot.
            assert!(
                output.code != 0 || new_snapshots.len() == 1,
                "{name}: the backup was reported as done, and {} snapshots are new\n{}",
                new_snapshots.len(),
                output.stderr
            );
            // The next backup succeeds, and no snapshot is lost.
            self.finish_backup(&name);
            new_snapshots.extend(self.scenario.record_new_snapshots());
            self.scenario.assert_none_lost();
            new_snapshots
                .iter()
                .for_each(|id| self.scenario.assert_restores(id));
            if triggered {
                *self.kills.entry(name).or_default() += 1;
                return;
            }
            assert!(
                attempt < 5,
                "{name}: the phase was not reached in {attempt} backups"
            );
        }
    }

    /// Retries a backup until it succeeds. The job from before the kill may still be running and must finish first.
    fn finish_backup(&self, name: &str) {
        let mut last = None;
        let done = wait::poll(wait::TIMEOUT, || {
            let output = self.scenario.cluster.backup(SOURCE);
            let code = output.code;
            last = Some(output);
            (code == 0).then_some(())
        });
        assert!(done.is_some(), "{name}: no backup succeeds any more: {last:?}");
    }

    /// Kills the victim at a random moment during its startup.
    fn kill_at_start(&mut self, victim: Program) {
        let name = format!("{victim:?} in its start").to_lowercase();
        let moment = Duration::from_micros(self.rng.below(250_000));
        match victim {
            Program::Agent => self.scenario.cluster.kill_agent(AGENT),
            Program::Controller => self.scenario.cluster.kill_controller(),
        }
        self.restart(victim);
        wait::pause_for(moment);
        match victim {
            Program::Agent => self.scenario.cluster.kill_agent(AGENT),
            Program::Controller => self.scenario.cluster.kill_controller(),
        }
        self.restart(victim);
        self.wait_until_ready();
        self.scenario.assert_none_lost();
        *self.kills.entry(name).or_default() += 1;
    }

    fn report(&self) {
        println!("kills by phase:");
        for (name, count) in &self.kills {
            println!("  {count:>3}  {name}");
        }
    }
}

fn kill_in_each_phase(victim: Program) {
    let per_phase = seed::count(1, 20);
    let mut run = KillTest::new(&format!("kill_everywhere {victim:?}"));
    let phases = run.rng.phases(PHASES, 4);
    for (watched, phase) in &phases {
        for _ in 0..per_phase {
            run.kill_in_phase(*watched, victim, phase);
        }
    }
    for _ in 0..per_phase {
        run.kill_at_start(victim);
    }
    run.scenario.assert_all_restore();
    let _ = run.scenario.cluster.ctl(["verify", "--read-data"]).ok();
    run.report();
    assert!(run.kills.values().all(|count| *count >= per_phase));
    // The additional entry counts the kills during startup.
    assert_eq!(run.kills.len(), phases.len() + 1);
}

#[test]
fn the_agent_dies_in_every_phase() {
    kill_in_each_phase(Program::Agent);
}

#[test]
fn the_controller_dies_in_every_phase() {
    kill_in_each_phase(Program::Controller);
}
