//! Invariant 4: data is durable before it is acknowledged.
//!
//! All controller and agent state is on a simulated file system that loses power at a chosen sync. Everything
//! acknowledged before the cut must exist afterwards.

use holdfast_integration::{
    harness::{Options, Output},
    powercut::{IgnoredSyncs, Model, PowerCut, Survival},
    scenario::{AGENT, SOURCE, Scenario},
    seed::{self, Rng},
    wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

const FILES: usize = 60;

/// A scenario on a file system with simulated power cuts, and the disk state that every experiment starts from.
struct Fixture {
    // Dropped in this order: processes, mount, directory.
    scenario: Scenario,
    power: Option<PowerCut>,
    mount: PathBuf,
    initial_state: Model,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("holdfast-power-")
            .tempdir()
            .unwrap();
        let mount = dir.path().join("mnt");
        fs::create_dir(&mount).unwrap();
        let power = PowerCut::mount(Model::new(), &mount).unwrap();
        let options = Options {
            data_dir: Some(mount.join("data")),
            store_dir: Some(mount.join("store")),
            agents_dir: Some(mount.join("agents")),
            ..Options::default()
        };
        for sub in ["data", "store", "agents"] {
            fs::create_dir(mount.join(sub)).unwrap();
        }
        let mut scenario = Scenario::start(options, seed, FILES);
        scenario.backup();
        scenario.change();
        scenario.cluster.kill_agent(AGENT);
        scenario.cluster.stop_controller();
        sync_everything(&mount);
        let initial_state = power.with(|model| model.after_power_cut(Survival::Nothing));
        Self {
            scenario,
            power: Some(power),
            mount,
            initial_state,
            _dir: dir,
        }
    }

    fn power(&self) -> &PowerCut {
        self.power.as_ref().expect("mounted")
    }

    /// Kills all processes and mounts `model` in place of the current file system.
    fn remount(&mut self, model: Model) {
        self.scenario.cluster.kill_agent(AGENT);
        self.scenario.cluster.kill_controller();
        self.power = None;
        self.power = Some(PowerCut::mount(model, &self.mount).unwrap());
    }

    fn start_processes(&mut self) {
        self.scenario.cluster.start_controller(None);
        self.scenario.cluster.start_agent(AGENT, None);
    }

    /// Runs one backup from the common initial state, and cuts the power at sync number `boundary`, if given.
    ///
    /// The disk acknowledges but ignores syncs of paths that contain one of `ignored_syncs`. Returns the output of
    /// `backup run`, or `None` if the command did not finish before the cut.
    fn run(&mut self, boundary: Option<u64>, ignored_syncs: &[&str]) -> Option<Output> {
        self.remount(self.initial_state.clone());
        self.power().with(|model| {
            if let Some(boundary) = boundary {
                model.cut_at(boundary);
            }
            ignored_syncs
                .iter()
                .for_each(|path| model.ignore_syncs(IgnoredSyncs::of_paths_containing(path)));
        });
        self.start_processes();
        let ready = wait::poll(wait::TIMEOUT, || {
            let cluster = &self.scenario.cluster;
            if self.power().with(|model| model.is_cut()) {
                return Some(false);
            }
            let connected = cluster.ctl(["get", "agents", "-o", "json"]);
            (connected.code == 0 && connected.rows().iter().any(|row| row["connected"] == true))
                .then_some(true)
        });
        if !ready.expect("controller and agent to start, or the cut") {
            return None;
        }
        let mut command = self
            .scenario
            .cluster
            .command(&self.scenario.cluster.binaries().ctl());
        command.args(["backup", "run", SOURCE, "--wait"]);
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let is_power_off = Arc::new(AtomicBool::new(false));
        let running = std::thread::spawn({
            let is_power_off = Arc::clone(&is_power_off);
            move || sender.send(Output::of_until(command, &is_power_off))
        });
        let backup_output = wait::poll(wait::TIMEOUT, || {
            if let Ok(output) = receiver.try_recv() {
                return Some(Some(output));
            }
            self.power().with(|model| model.is_cut()).then_some(None)
        })
        .expect("the backup to end, or the cut");
        // The power is off, so all processes on the machine stop.
        self.power().with(Model::cut_now);
        self.scenario.cluster.kill_agent(AGENT);
        self.scenario.cluster.kill_controller();
        // Stop `holdfastctl` too, which would otherwise wait minutes for the controller to return.
        is_power_off.store(true, Ordering::Relaxed);
        let _ = running.join();
        // A success that arrived between the cut and this check counts as acknowledged.
        backup_output.or_else(|| receiver.try_recv().ok().filter(|output| output.code == 0))
    }

    /// Restores the power, and checks that every snapshot that was visible or acknowledged before the cut exists and
    /// restores.
    fn check(&mut self, backup_output: Option<&Output>, survival: Survival) -> Result<(), String> {
        let after = self.power().with(|model| model.after_power_cut(survival));
        self.remount(after);
        self.start_processes();
        let ready = wait::poll(wait::TIMEOUT, || {
            if let Some(status) = self.scenario.cluster.controller().exited() {
                return Some(Err(format!(
                    "the controller does not start any more ({status}):\n{}",
                    self.scenario.cluster.controller().tail(20)
                )));
            }
            (self.scenario.cluster.ctl(["status"]).code == 0).then_some(Ok(()))
        });
        ready.unwrap_or_else(|| Err("the controller does not answer any more".into()))?;
        let visible = self.scenario.cluster.snapshots(SOURCE);
        for id in self.scenario.recorded_snapshots() {
            if !visible.contains(&id) {
                return Err(format!("snapshot {id} is lost"));
            }
        }
        let known = self.scenario.recorded_snapshots();
        let acknowledged = backup_output.is_some_and(|output| output.code == 0);
        if acknowledged && visible.len() == known.len() {
            return Err("a backup was acknowledged, and its snapshot is lost".into());
        }
        // A snapshot that the Raft log has lost is reimported from the store, but without the agent's statistics.
        let rows = self
            .scenario
            .cluster
            .ctl(["get", "snapshots", "-o", "json"])
            .ok()
            .rows();
        if acknowledged && rows.iter().any(|row| row["stats"].is_null()) {
            return Err("a backup was acknowledged, and the catalog has lost its record".into());
        }
        let restored = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let new = self.scenario.record_new_snapshots();
            for id in self.scenario.recorded_snapshots() {
                self.scenario.assert_restores(&id);
            }
            new
        }));
        // Forget the snapshots of this experiment, because the next one starts from the initial state again.
        let created: Vec<String> = self
            .scenario
            .recorded_snapshots()
            .into_iter()
            .filter(|id| !known.contains(id))
            .collect();
        created.iter().for_each(|id| self.scenario.forget(id));
        restored.map_err(|_| "a visible snapshot does not restore".to_string())?;
        let verified = self.scenario.cluster.ctl(["verify", "--read-data"]);
        // Objects that the cut left unregistered are orphans, not lost data. `gc` removes them.
        let text = format!("{}\n{}", verified.text(), verified.stderr);
        let found: Vec<_> = text.lines().filter(|line| line.starts_with("FOUND")).collect();
        let only_orphans =
            !found.is_empty() && found.iter().all(|line| line.contains("it is not in the catalog"));
        if verified.code != 0 && !only_orphans {
            return Err(format!(
                "verify finds damage: {}{}",
                verified.text(),
                verified.stderr
            ));
        }
        // New backups still succeed.
        self.scenario.cluster.wait_connected(AGENT);
        let next = wait::poll(wait::TIMEOUT, || {
            (self.scenario.cluster.backup(SOURCE).code == 0).then_some(())
        });
        next.ok_or_else(|| "no backup succeeds any more".to_string())
    }
}

/// Makes everything below `dir` durable, as a clean shutdown does.
fn sync_everything(dir: &Path) {
    fs::File::open(dir).unwrap().sync_all().unwrap();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            sync_everything(&entry.path());
        } else if entry.file_type().unwrap().is_file() {
            fs::File::open(entry.path()).unwrap().sync_all().unwrap();
        }
    }
}

#[test]
fn a_cut_at_any_sync_loses_nothing_acknowledged() {
    let seed = seed::of_run("power_cut");
    let mut rng = Rng::new(seed);
    let mut fixture = Fixture::new(seed);
    let backup_output = fixture.run(None, &[]).expect("a complete run");
    assert_eq!(
        backup_output.code, 0,
        "the run without a cut: {}",
        backup_output.stderr
    );
    let log = fixture.power().with(|model| model.log().to_vec());
    let total = log.len() as u64;
    eprintln!("power_cut: one run has {total} syncs");
    assert!(total > 10, "a backup with {total} syncs cannot be durable");
    let mut boundaries: Vec<u64> = (1..=total + 1).collect();
    if !seed::long() {
        // The last boundary is after everything was acknowledged. The others are random.
        boundaries = (0..3).map(|_| 1 + rng.below(total)).chain([total + 1]).collect();
    }
    let mut problems = Vec::new();
    for boundary in &boundaries {
        for survival in [Survival::Nothing, Survival::Some(rng.bits())] {
            let backup_output = fixture.run(Some(*boundary), &[]);
            if let Err(problem) = fixture.check(backup_output.as_ref(), survival) {
                let sync = log.get(*boundary as usize - 1).map_or("the end", String::as_str);
                problems.push(format!(
                    "cut at {boundary} of {total} ({sync}), {survival:?}: {problem}"
                ));
            }
        }
    }
    assert!(
        problems.is_empty(),
        "HOLDFAST_SEED={seed}\n{}",
        problems.join("\n")
    );
    println!(
        "power_cut: {} cuts at {} boundaries of {total}",
        boundaries.len() * 2,
        boundaries.len()
    );
}

/// Shows that the test above can fail: it must detect each kind of missing sync. The disk acknowledges those syncs but
/// ignores them, which is equivalent to a missing call.
#[test]
fn a_planted_missing_sync_is_caught() {
    let seed = seed::of_run("planted");
    let mut fixture = Fixture::new(seed);
    // The catalog may have persisted the Raft log's entries in the background, so ignore the syncs of both.
    for ignored_syncs in [
        &["/data/raft", "/data/catalog"][..],
        &["/store/packs"],
        &["/store/roots"],
    ] {
        let backup_output = fixture.run(None, ignored_syncs).expect("a complete run");
        assert_eq!(backup_output.code, 0, "{}", backup_output.stderr);
        let found = fixture.check(Some(&backup_output), Survival::Nothing);
        assert!(
            found.is_err(),
            "syncs of {ignored_syncs:?} were missing, and the check did not notice"
        );
        eprintln!(
            "without syncs of {ignored_syncs:?}: {}",
            found.unwrap_err().lines().next().unwrap_or_default()
        );
    }
}

#[test]
fn created_directory_and_its_parents_are_durable() {
    let dir = tempfile::tempdir().unwrap();
    let power = PowerCut::mount(Model::new(), dir.path()).unwrap();
    let deep = dir.path().join("spool/main/aside");
    holdfast_net::durable::create_private_dir(&deep).unwrap();
    let after = power.with(|model| model.after_power_cut(Survival::Nothing));
    drop(power);
    let _power = PowerCut::mount(after, dir.path()).unwrap();
    assert!(deep.is_dir());
}
