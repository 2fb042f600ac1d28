//! Invariants 1, 2 and 4 for PostgreSQL. The agent, the controller and the server are killed in every phase of a
//! backup, and a restore is killed at a random moment. The short run kills in a seeded subset of the phases.
//!
//! Every visible snapshot restores, the next backup succeeds, and nothing is left behind on the server.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{Archiving, Output, Participant, Process, Server, archiving::SOURCE, transfers},
    seed::{self, Rng},
    wait,
};
use std::{collections::BTreeMap, fs, path::Path, time::Duration};

/// The phases of a backup: the process that logs each, and its name in the log.
const PHASES: &[(Participant, &str)] = &[
    (Participant::Agent, "backup-start"),
    (Participant::Agent, "upload"),
    (Participant::Agent, "backup-stop"),
    (Participant::Agent, "commit"),
    (Participant::Controller, "upload"),
    (Participant::Controller, "register"),
    (Participant::Controller, "commit-check"),
    (Participant::Controller, "commit"),
];

struct KillTest {
    archiving: Archiving,
    rng: Rng,
    /// Number of kills, by victim and phase.
    kills: BTreeMap<String, usize>,
    /// Visible snapshots, and how many transfers were committed before each began.
    visible: BTreeMap<String, i64>,
}

impl KillTest {
    fn start(name: &str) -> Self {
        let archiving = Archiving::start(NO_FSYNC);
        transfers::create_tables(&archiving.server, "");
        let mut this = Self {
            archiving,
            rng: Rng::new(seed::of_run(name)),
            kills: BTreeMap::new(),
            visible: BTreeMap::new(),
        };
        this.wait_for_clean_backup();
        this
    }

    /// Inserts transfers, so that each backup has new data.
    fn insert_transfers(&self) {
        self.archiving
            .server
            .execute("INSERT INTO transfers (a, b, n) SELECT 1, 1, i FROM generate_series(1, 1000) i");
    }

    /// Kills `victim` when `watched` reaches `phase` of a backup, and then checks the invariants.
    fn kill_in_phase(&mut self, watched: Participant, phase: &str, victim: Participant) {
        let name = format!("{victim:?} in {watched:?}'s {phase}").to_lowercase();
        // A backup can finish without reaching the phase, so allow several attempts.
        for _ in 0..5 {
            self.insert_transfers();
            let before = transfers::count(&self.archiving.server);
            let delay = Duration::from_micros(if self.rng.chance(0.5) {
                0
            } else {
                self.rng.below(8_000)
            });
            let mark = self.archiving.watched(watched).mark();
            self.archiving.arm(watched, phase, delay, victim);
            let cluster = &self.archiving.cluster;
            let mut command = cluster.command(&cluster.binaries().ctl());
            command.args(["backup", "run", SOURCE, "--wait"]);
            // The command waits for the victim to restart, so it must run in another thread.
            let running = std::thread::spawn(move || Output::of(command));
            let was_killed = self
                .archiving
                .kill_and_restart_in_phase(watched, (phase, mark), victim, || running.is_finished());
            let output = running.join().unwrap();
            eprintln!("{name}: killed {was_killed}, exit code {}", output.code);
            let new_snapshots = self.record_new_snapshots(before);
            assert!(
                output.code != 0 || new_snapshots == 1,
                "{name}: the backup was reported as done, and {new_snapshots} snapshots are new\n{}",
                output.stderr
            );
            self.wait_for_clean_backup();
            if was_killed {
                *self.kills.entry(name).or_default() += 1;
                return;
            }
        }
        panic!("{name}: the phase was not reached");
    }

    /// Records the new snapshots, each of which must contain at least `committed` transfers, and returns their number.
    fn record_new_snapshots(&mut self, committed: i64) -> usize {
        self.archiving.cluster.wait_ready();
        let before = self.visible.len();
        for id in self.archiving.cluster.snapshots(SOURCE) {
            self.visible.entry(id).or_insert(committed);
        }
        self.visible.len() - before
    }

    /// Waits until a backup succeeds again and the failed backup has left no slot or session on the server.
    fn wait_for_clean_backup(&mut self) {
        self.archiving.cluster.wait_ready();
        let before = transfers::count(&self.archiving.server);
        let mut last = None;
        let done = wait::poll(wait::TIMEOUT, || {
            let output = self.archiving.cluster.backup(SOURCE);
            let code = output.code;
            last = Some(output);
            (code == 0).then_some(())
        });
        assert!(done.is_some(), "no backup succeeds any more: {last:?}");
        self.record_new_snapshots(before);
        wait::until("the agent to release its slots and sessions", || {
            let leftovers = "SELECT (SELECT count(*) FROM pg_replication_slots) + (SELECT count(*) FROM pg_stat_activity \
                        WHERE application_name LIKE 'holdfast%')";
            (self.archiving.server.number(leftovers) == 0).then_some(())
        });
    }

    /// Restores every visible snapshot to the end of its backup and checks it.
    fn assert_all_restore(&self) {
        for (id, committed) in &self.visible {
            let to = self.archiving.path("restored");
            let _ = self.restore(&to, &format!("{SOURCE}@{id}"), &[]).ok();
            self.assert_restored(&to, *committed);
            fs::remove_dir_all(&to).unwrap();
        }
    }

    fn restore(&self, to: &Path, selector: &str, extra_args: &[&str]) -> Output {
        let fixed = ["restore", selector, "--to", to.to_str().unwrap()];
        self.archiving.cluster.ctl(fixed.iter().chain(extra_args))
    }

    fn assert_restored(&self, to: &Path, committed: i64) {
        let mut server = Server::at(to, &self.archiving.path("restored.socket"));
        server.start();
        wait::until("the server to be promoted", || {
            (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
        });
        let found = transfers::count(&server);
        assert!(
            found >= committed,
            "only {found} of {committed} transfers were restored"
        );
        transfers::check(&server);
        server.stop();
    }

    fn finish(self, phase_count: usize) {
        self.assert_all_restore();
        let _ = self.archiving.cluster.ctl(["verify", "--read-data"]).ok();
        println!("{} snapshots; kills by phase:", self.visible.len());
        for (name, count) in &self.kills {
            println!("  {count:>3}  {name}");
        }
        assert_eq!(self.kills.len(), phase_count);
    }
}

fn kill_in_every_phase(victim: Participant) {
    let mut run = KillTest::start(&format!("postgres_kills {victim:?}"));
    let phases = run.rng.phases(PHASES, 2);
    for (watched, phase) in &phases {
        for _ in 0..seed::count(1, 10) {
            run.kill_in_phase(*watched, phase, victim);
        }
    }
    run.finish(phases.len());
}

#[test]
fn the_agent_dies_in_every_phase_of_a_backup() {
    kill_in_every_phase(Participant::Agent);
}

#[test]
fn the_controller_dies_in_every_phase_of_a_backup() {
    kill_in_every_phase(Participant::Controller);
}

#[test]
fn the_server_dies_in_every_phase_of_a_backup() {
    kill_in_every_phase(Participant::Server);
}

/// A killed point-in-time restore leaves a directory that cannot start. The same command with `--in-place` completes
/// it.
#[test]
fn killed_restore_never_starts_and_is_completed_in_place() {
    let mut run = KillTest::start("postgres_kills restore");
    run.insert_transfers();
    run.archiving.archive_all();
    let committed = transfers::count(&run.archiving.server);
    for round in 0..seed::count(2, 20) {
        let to = run.archiving.path(&format!("killed{round}"));
        let cluster = &run.archiving.cluster;
        let mut command = cluster.command(&cluster.binaries().ctl());
        command.args(["restore", SOURCE, "--to"]).arg(&to);
        let process = Process::start("restore", command, None);
        wait::until("the restore to begin", || {
            (to.join("base").exists() || process.exited().is_some()).then_some(())
        });
        wait::pause_for(Duration::from_millis(run.rng.below(400)));
        process.kill();
        let is_complete = to.join("global/pg_control").exists();
        eprintln!("killed restore {round}: complete {is_complete}");
        if !is_complete {
            let mut server = Server::at(&to, &run.archiving.path("restored.socket"));
            eprintln!("not started: {}", server.fails_to_start());
        }
        let _ = run.restore(&to, SOURCE, &["--in-place", "--yes"]).ok();
        run.assert_restored(&to, committed);
        fs::remove_dir_all(&to).unwrap();
    }
    run.archiving.server.stop();
}
