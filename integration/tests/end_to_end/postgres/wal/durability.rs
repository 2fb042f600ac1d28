//! Invariant 4 for WAL: every file that was acknowledged to the server as archived can be fetched, whichever process is
//! killed in whichever phase, and archiving resumes afterwards. The short run kills in a seeded subset of the
//! phases.

use crate::postgres::NO_FSYNC;
use holdfast_integration::{
    harness::{Archiving, Output, Participant, Server},
    seed::{self, Rng},
};
use std::{collections::BTreeMap, fs, time::Duration};

/// The phases of a push: the process that logs each, and its name in the log.
const PHASES: &[(Participant, &str)] = &[
    (Participant::Agent, "wal-seal"),
    (Participant::Agent, "wal-append"),
    (Participant::Agent, "wal-kept"),
    (Participant::Controller, "upload"),
    (Participant::Controller, "register"),
    (Participant::Controller, "journal-check"),
    (Participant::Controller, "journal-page"),
    (Participant::Controller, "journal-append"),
];

/// The phases of a push when the agent spools WAL first.
const SPOOL_PHASES: &[(Participant, &str)] = &[
    (Participant::Agent, "spool-seal"),
    (Participant::Agent, "spool-write"),
    (Participant::Agent, "spool-note"),
    (Participant::Agent, "spool-sync"),
    (Participant::Agent, "spool-rename"),
    (Participant::Agent, "spool-kept"),
    (Participant::Agent, "drain-send"),
    (Participant::Agent, "drain-append"),
    (Participant::Agent, "drain-kept"),
    (Participant::Controller, "journal-page"),
];

struct KillTest {
    archiving: Archiving,
    rng: Rng,
    /// Number of kills, by victim and phase.
    kills: BTreeMap<String, usize>,
    /// The name and content of every file that was acknowledged to the server as archived.
    archived: BTreeMap<String, Vec<u8>>,
}

impl KillTest {
    fn start(name: &str) -> Self {
        Self::new(Archiving::start(NO_FSYNC), name)
    }

    fn new(archiving: Archiving, name: &str) -> Self {
        archiving.server.execute("CREATE TABLE rows (i int, text text)");
        Self {
            archiving,
            rng: Rng::new(seed::of_run(name)),
            kills: BTreeMap::new(),
            archived: BTreeMap::new(),
        }
    }

    /// Inserts rows, switches the WAL segment and returns the name of the finished one.
    fn write_segment(&mut self) -> String {
        let n = self.rng.below(1 << 40);
        let server = &self.archiving.server;
        server.execute(&format!(
            "INSERT INTO rows SELECT i, md5(i::text || '{n}') FROM generate_series(1, 500) i"
        ));
        let name = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        server.execute("SELECT pg_switch_wal()");
        name
    }

    /// Kills `victim` when `watched` reaches `phase` of a push, then waits for the segment and records the archived
    /// files.
    fn kill_in_phase(&mut self, watched: Participant, phase: &str, victim: Participant) {
        let name = format!("{victim:?} in {watched:?}'s {phase}").to_lowercase();
        let delay = Duration::from_micros(if self.rng.chance(0.5) {
            0
        } else {
            self.rng.below(5_000)
        });
        let mark = self.archiving.watched(watched).mark();
        self.archiving.arm(watched, phase, delay, victim);
        let segment = self.write_segment();
        let _ = self
            .archiving
            .kill_and_restart_in_phase(watched, (phase, mark), victim, || false);
        self.archiving.cluster.wait_ready();
        self.archiving.wait_archived(&segment);
        self.record_archived();
        *self.kills.entry(name).or_default() += 1;
    }

    /// Records the content of each file that the server has marked as archived. These files no longer change.
    fn record_archived(&mut self) {
        let wal = self.archiving.server.data().join("pg_wal");
        for entry in fs::read_dir(wal.join("archive_status")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let Some(name) = name.strip_suffix(".done") else {
                continue;
            };
            if !self.archived.contains_key(name)
                && let Ok(bytes) = fs::read(wal.join(name))
            {
                self.archived.insert(name.to_owned(), bytes);
            }
        }
    }

    fn assert_none_lost(&self) {
        let dir = self.archiving.path("fetched");
        Server::make_dir(&dir);
        for (name, bytes) in &self.archived {
            let to = dir.join(name);
            let _ = self
                .archiving
                .agent(&["wal", "fetch", name, to.to_str().unwrap()])
                .ok();
            assert!(
                fs::read(&to).unwrap() == *bytes,
                "{name} was fetched with different content"
            );
            fs::remove_file(&to).unwrap();
        }
    }

    fn finish(mut self) {
        self.record_archived();
        self.assert_none_lost();
        // If there is a spool, the files must also have reached the journal.
        self.archiving.wait_drained();
        let in_journal = self.archiving.archived_names();
        for name in self.archived.keys() {
            assert!(in_journal.contains(name), "{name} did not reach the journal");
        }
        println!("{} files archived; kills by phase:", self.archived.len());
        for (name, count) in &self.kills {
            println!("  {count:>3}  {name}");
        }
        let rows = self
            .archiving
            .cluster
            .ctl(["get", "sources", "-o", "json"])
            .ok()
            .rows();
        assert_eq!(rows[0]["journal"]["divergent"], 0);
        let _ = self.archiving.cluster.ctl(["verify", "--read-data"]).ok();
        self.archiving.server.stop();
    }
}

fn kill_in_every_phase(victim: Participant) {
    let mut run = KillTest::start(&format!("wal_is_never_lost {victim:?}"));
    for (watched, phase) in run.rng.phases(PHASES, 3) {
        for _ in 0..seed::count(1, 10) {
            run.kill_in_phase(watched, phase, victim);
        }
    }
    run.finish();
}

#[test]
fn the_agent_dies_in_every_phase_of_a_push() {
    kill_in_every_phase(Participant::Agent);
}

#[test]
fn the_controller_dies_in_every_phase_of_a_push() {
    kill_in_every_phase(Participant::Controller);
}

#[test]
fn the_server_dies_in_every_phase_of_a_push() {
    kill_in_every_phase(Participant::Server);
}

fn kill_in_every_spool_phase(victim: Participant) {
    let archiving = Archiving::start_spooling("1GiB");
    let mut run = KillTest::new(archiving, &format!("wal_is_never_lost spool {victim:?}"));
    for (watched, phase) in run.rng.phases(SPOOL_PHASES, 3) {
        for _ in 0..seed::count(1, 10) {
            run.kill_in_phase(watched, phase, victim);
        }
    }
    run.finish();
}

#[test]
fn the_agent_dies_in_every_phase_of_spooling_and_draining() {
    kill_in_every_spool_phase(Participant::Agent);
}

#[test]
fn the_controller_dies_while_the_spool_is_drained() {
    kill_in_every_spool_phase(Participant::Controller);
}

#[test]
fn the_server_dies_while_its_wal_is_spooled() {
    kill_in_every_spool_phase(Participant::Server);
}

/// A recovering server's fetch returns the file, and never reports it as absent, even if the agent or the controller is
/// killed meanwhile.
#[test]
fn fetch_succeeds_when_the_agent_or_controller_is_killed() {
    let mut run = KillTest::start("wal_is_never_lost fetch");
    for _ in 0..seed::count(3, 12) {
        let name = run.write_segment();
        run.archiving.wait_archived(&name);
    }
    run.record_archived();
    let dir = run.archiving.path("fetched");
    Server::make_dir(&dir);
    // Fetch in reverse order, so that no file has been prefetched.
    let names: Vec<String> = run.archived.keys().rev().cloned().collect();
    let kills = seed::count(2, 20);
    for (round, name) in (0..kills).zip(names.iter().cycle()) {
        let victim = [Participant::Agent, Participant::Controller][round % 2];
        let delay = Duration::from_micros(run.rng.below(20_000));
        let to = dir.join(name);
        let mark = run.archiving.watched(Participant::Agent).mark();
        run.archiving.arm(Participant::Agent, "wal-fetch", delay, victim);
        let command = run
            .archiving
            .agent_command(&["wal", "fetch", name, to.to_str().unwrap()]);
        let running = std::thread::spawn(move || Output::of(command));
        let was_killed =
            run.archiving
                .kill_and_restart_in_phase(Participant::Agent, ("wal-fetch", mark), victim, || {
                    running.is_finished()
                });
        let output = running.join().unwrap();
        assert_eq!(output.code, 0, "{victim:?} killed: {}", output.stderr);
        assert!(
            fs::read(&to).unwrap() == run.archived[name],
            "{name} was fetched with different content"
        );
        run.archiving.cluster.wait_ready();
        *run.kills
            .entry(format!("{victim:?} in a fetch: {was_killed}"))
            .or_default() += 1;
    }
    run.finish();
}
