//! Invariant 4: no acknowledgement before data is on disk. All state of controller and agent lies on a file
//! system that loses power at a chosen sync; whatever was acknowledged before is there afterwards.

use holdfast_integration::{
    harness::{Options, Output},
    powercut::{Lie, Model, PowerCut, Survival},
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

/// A scenario on a file system that can be cut, with the state that every experiment starts from.
struct Bench {
    // Dropped in this order: processes, mount, directory.
    scenario: Scenario,
    power: Option<PowerCut>,
    mount: PathBuf,
    start: Model,
    _dir: tempfile::TempDir,
}

impl Bench {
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
        let start = power.with(|model| model.after(Survival::Nothing));
        Self {
            scenario,
            power: Some(power),
            mount,
            start,
            _dir: dir,
        }
    }

    fn power(&self) -> &PowerCut {
        self.power.as_ref().expect("mounted")
    }

    /// Kills everything, and mounts `model` in place of what was there.
    fn replace(&mut self, model: Model) {
        self.scenario.cluster.kill_agent(AGENT);
        self.scenario.cluster.kill_controller();
        self.power = None;
        self.power = Some(PowerCut::mount(model, &self.mount).unwrap());
    }

    fn switch_on(&mut self) {
        self.scenario.cluster.start_controller(None);
        self.scenario.cluster.start_agent(AGENT, None);
    }

    /// One backup from the common start, cut at sync number `boundary` if there is one, on a disk that forgets syncs of
    /// paths that contain one of `lies`. Returns what the operator was told, if anything before the cut.
    fn run(&mut self, boundary: Option<u64>, lies: &[&str]) -> Option<Output> {
        self.replace(self.start.clone());
        self.power().with(|model| {
            if let Some(boundary) = boundary {
                model.cut_at(boundary);
            }
            lies.iter().for_each(|lie| model.lie(Lie::about(lie)));
        });
        self.switch_on();
        let ready = wait::poll(wait::PATIENCE, || {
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
        let off = Arc::new(AtomicBool::new(false));
        let running = std::thread::spawn({
            let off = Arc::clone(&off);
            move || sender.send(Output::of_until(command, &off))
        });
        let told = wait::poll(wait::PATIENCE, || {
            if let Ok(output) = receiver.try_recv() {
                return Some(Some(output));
            }
            self.power().with(|model| model.is_cut()).then_some(None)
        })
        .expect("the backup to end, or the cut");
        // The machine is off: nothing that runs on it goes on.
        self.power().with(Model::cut_now);
        self.scenario.cluster.kill_agent(AGENT);
        self.scenario.cluster.kill_controller();
        // The command line would wait minutes for a controller that comes back: its machine is off too.
        off.store(true, Ordering::Relaxed);
        let _ = running.join();
        // An answer that arrived between the cut and our look at it counts as given.
        told.or_else(|| receiver.try_recv().ok().filter(|output| output.code == 0))
    }

    /// Power comes back: what was visible before the cut, or acknowledged by it, must be there and restore.
    fn check(&mut self, told: Option<&Output>, survival: Survival) -> Result<(), String> {
        let after = self.power().with(|model| model.after(survival));
        self.replace(after);
        self.switch_on();
        let ready = wait::poll(wait::PATIENCE, || {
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
        for id in self.scenario.noted() {
            if !visible.contains(&id) {
                return Err(format!("snapshot {id} is lost"));
            }
        }
        let noted = self.scenario.noted();
        let acknowledged = told.is_some_and(|output| output.code == 0);
        if acknowledged && visible.len() == noted.len() {
            return Err("a backup was acknowledged, and its snapshot is lost".into());
        }
        // What the log lost comes back from the store without what its agent said of it.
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
            let new = self.scenario.adopt();
            for id in self.scenario.noted() {
                self.scenario.assert_restores(&id);
            }
            new
        }));
        // What this experiment made is not there in the next one.
        let made: Vec<String> = self
            .scenario
            .noted()
            .into_iter()
            .filter(|id| !noted.contains(id))
            .collect();
        made.iter().for_each(|id| self.scenario.forget(id));
        restored.map_err(|_| "a visible snapshot does not restore".to_string())?;
        let verified = self.scenario.cluster.ctl(["verify", "--read-data"]);
        // What a cut left unregistered is left over, not lost; `gc` takes it away.
        let text = format!("{}\n{}", verified.text(), verified.stderr);
        let found: Vec<_> = text.lines().filter(|line| line.starts_with("FOUND")).collect();
        let is_whole =
            !found.is_empty() && found.iter().all(|line| line.contains("it is not in the catalog"));
        if verified.code != 0 && !is_whole {
            return Err(format!(
                "verify finds damage: {}{}",
                verified.text(),
                verified.stderr
            ));
        }
        // And the system still works.
        self.scenario.cluster.wait_connected(AGENT);
        let next = wait::poll(wait::PATIENCE, || {
            (self.scenario.cluster.backup(SOURCE).code == 0).then_some(())
        });
        next.ok_or_else(|| "no backup succeeds any more".to_string())
    }
}

/// Makes all that is there durable, as a machine that is shut down properly does.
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
    let mut bench = Bench::new(seed);
    let told = bench.run(None, &[]).expect("a whole run");
    assert_eq!(told.code, 0, "the run without a cut: {}", told.stderr);
    let log = bench.power().with(|model| model.log().to_vec());
    let total = log.len() as u64;
    eprintln!("power_cut: one run has {total} syncs");
    assert!(total > 10, "a backup with {total} syncs cannot be durable");
    let mut boundaries: Vec<u64> = (1..=total + 1).collect();
    if !seed::long() {
        // The last one is after everything was acknowledged; the others are drawn.
        boundaries = (0..10).map(|_| 1 + rng.below(total)).chain([total + 1]).collect();
    }
    let mut problems = Vec::new();
    for boundary in &boundaries {
        for survival in [Survival::Nothing, Survival::Some(rng.bits())] {
            let told = bench.run(Some(*boundary), &[]);
            if let Err(problem) = bench.check(told.as_ref(), survival) {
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

/// The test above can fail: with one kind of sync missing, it does. The disk acknowledges those syncs and
/// forgets them, which is what a missing call looks like from below.
#[test]
fn a_planted_missing_sync_is_caught() {
    let seed = seed::of_run("planted");
    let mut bench = Bench::new(seed);
    // What the log holds, the catalog may have written down as well by then, in its own time.
    for lies in [
        &["/data/raft", "/data/catalog"][..],
        &["/store/packs"],
        &["/store/roots"],
    ] {
        let told = bench.run(None, lies).expect("a whole run");
        assert_eq!(told.code, 0, "{}", told.stderr);
        let found = bench.check(Some(&told), Survival::Nothing);
        assert!(
            found.is_err(),
            "syncs of {lies:?} were missing, and nothing was noticed"
        );
        eprintln!(
            "without syncs of {lies:?}: {}",
            found.unwrap_err().lines().next().unwrap_or_default()
        );
    }
}

#[test]
fn a_directory_is_there_with_all_that_lead_to_it() {
    let dir = tempfile::tempdir().unwrap();
    let power = PowerCut::mount(Model::new(), dir.path()).unwrap();
    let deep = dir.path().join("spool/main/aside");
    holdfast_net::durable::create_private_dir(&deep).unwrap();
    let after = power.with(|model| model.after(Survival::Nothing));
    drop(power);
    let _power = PowerCut::mount(after, dir.path()).unwrap();
    assert!(deep.is_dir());
}
