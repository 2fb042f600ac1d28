//! The reported failure tolerance is accurate: whenever it is 1, backups survive the loss of the leader. Needs root,
//! for network namespaces and small file systems.

use super::network::{self, host, run, set_link};
use holdfast_integration::{
    harness::{Member, Members, console::Console, exit_code::FINDINGS},
    scenario::{SOURCE, Scenario},
    seed::{self, Rng},
    wait,
};
use serde_json::{Value, json};
use std::{fs, io, path::PathBuf, time::Duration};

/// How long random faults last before the tolerance is read. Debug builds probe each condition that the tolerance
/// depends on at least every 5 seconds.
const FAULT_DURATION: Duration = Duration::from_secs(12);
const HOUR: i64 = 3600;
const NAMES: [&str; 3] = ["ctl1", "ctl2", "ctl3"];

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Packets from the first member to the second are dropped.
    Link(&'static str, &'static str),
    /// The agent has no route to this member.
    AgentRoute(&'static str),
    /// This member's clock is ahead by that many seconds.
    Clock(&'static str, i64),
    StoreFull(&'static str),
    StoreUnmounted(&'static str),
    LogDiskFull(&'static str),
}

impl Fault {
    fn random(rng: &mut Rng) -> Self {
        let index = rng.index(3);
        let (name, other) = (NAMES[index], NAMES[(index + 1 + rng.index(2)) % 3]);
        match rng.index(9) {
            0 | 1 => Self::Link(name, other),
            2 | 3 => Self::AgentRoute(name),
            4 => Self::Clock(name, 3 * HOUR),
            5 => Self::Clock(name, -3 * HOUR),
            6 => Self::StoreFull(name),
            7 => Self::StoreUnmounted(name),
            _ => Self::LogDiskFull(name),
        }
    }
}

struct World {
    members: Members,
    scenario: Scenario,
}

fn disks(member: &Member) -> [&PathBuf; 2] {
    [&member.data_dir, &member.store_dir]
}

impl World {
    fn start(seed: u64) -> Self {
        let (cluster, members) = network::start(|member| {
            for dir in disks(member) {
                fs::create_dir_all(dir).unwrap();
                run(&format!(
                    "mount -t tmpfs -o size=96m,mode=700 none {}",
                    dir.display()
                ));
            }
        });
        let scenario = Scenario::on(cluster, seed, 5);
        Self { members, scenario }
    }

    /// Starts or ends a fault. Repeating either has no further effect.
    fn set_fault(&self, fault: Fault, is_on: bool) {
        let fill = |dir: &PathBuf| {
            let path = dir.join("filler");
            if is_on {
                let mut file = fs::File::create(path).unwrap();
                // Write until the file system is full.
                io::copy(&mut io::repeat(1), &mut file).unwrap_err();
            } else {
                let _ = fs::remove_file(path);
            }
        };
        match fault {
            Fault::Link(from, to) => set_link(from, to, !is_on),
            Fault::AgentRoute(name) if is_on => run(&format!("ip route replace unreachable {}", host(name))),
            Fault::AgentRoute(name) => run(&format!("ip route replace {} dev lan", host(name))),
            Fault::Clock(name, seconds) => {
                let (dir, pid) = (self.scenario.cluster.dir(), self.members.process(name).pid());
                let file = tempfile::NamedTempFile::new_in(dir).unwrap();
                // The fields are the offset of all clocks, a process ID, and the offset of that process's wall clock.
                fs::write(&file, format!("0 {pid} {}", if is_on { seconds } else { 0 })).unwrap();
                file.persist(dir.join("clock")).unwrap();
            }
            Fault::StoreFull(name) => fill(&self.members.all[name].store_dir),
            Fault::LogDiskFull(name) => fill(&self.members.all[name].data_dir),
            Fault::StoreUnmounted(name) => {
                // A store without its marker file looks unmounted.
                let marker = self.members.all[name].store_dir.join(holdfast_store::MARKER);
                let aside = marker.with_extension("aside");
                let (from, to) = if is_on { (marker, aside) } else { (aside, marker) };
                if from.exists() {
                    run(&format!("mv {} {}", from.display(), to.display()));
                }
            }
        }
    }

    fn status(&self) -> Option<Value> {
        let output = self.scenario.cluster.ctl(["status", "-o", "json"]);
        (output.code == 0).then(|| output.json())
    }

    fn wait_for(&self, description: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let mut last = None;
        let found = wait::poll(wait::TIMEOUT, || {
            last = self.status();
            last.clone().filter(&wanted)
        });
        found.unwrap_or_else(|| panic!("status never showed {description}: {last:?}"))
    }

    fn wait_for_reason(&self, reason: &str) -> Value {
        self.wait_for(reason, |status| {
            let tolerance = &status["failure_tolerance"];
            tolerance["current"] == 0 && tolerance["reasons"].to_string().contains(reason)
        })
    }

    /// Ends the faults and restarts stopped members. Once the tolerance is 1, returns the leader's name followed by the
    /// followers'.
    fn heal(&mut self, faults: &[Fault]) -> [&'static str; 3] {
        faults.iter().for_each(|fault| self.set_fault(*fault, false));
        let healthy = json!({"current": 1, "design": 1, "reasons": [], "unknown": []});
        let mut last = None;
        let found = wait::poll(wait::TIMEOUT, || {
            // A member whose disk was full may exit only after the fault has ended.
            for name in NAMES {
                if self.members.process(name).exited().is_some() {
                    self.members.start(&self.scenario.cluster, name);
                }
            }
            last = self.status();
            last.clone().filter(|status| {
                status["failure_tolerance"] == healthy
                    && status["agents_connected"] == 1
                    && status["broken"] == 0
            })
        });
        let status = found.unwrap_or_else(|| panic!("the tolerance did not return to 1: {last:?}"));
        let mut names = NAMES;
        names.sort_by_key(|name| *name != leader(&status));
        names
    }

    fn assert_backs_up(&mut self, after: &str) {
        self.scenario.rewrite_blob(20_000);
        wait::until(&format!("a backup after {after}"), || {
            (self.scenario.cluster.backup(SOURCE).code == 0).then_some(())
        });
        self.scenario.record_new_snapshots();
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for dir in self.members.all.values().flat_map(disks) {
            let _ = std::process::Command::new("umount").arg("-l").arg(dir).status();
        }
    }
}

fn leader(status: &Value) -> &str {
    let members = status["members"].as_array().unwrap();
    let leader = members.iter().find(|member| member["role"] == "leader");
    leader.unwrap()["name"].as_str().unwrap()
}

/// Faults that have no effect until the leader is lost must still be reported.
fn hidden_faults_are_reported(world: &mut World) {
    let [_, first, second] = world.heal(&[]);
    let faults = [
        Fault::Link(first, second),
        Fault::AgentRoute(first),
        Fault::AgentRoute(second),
    ];
    faults.iter().for_each(|fault| world.set_fault(*fault, true));
    world.wait_for_reason(&format!("{first} cannot connect to {second}"));
    world.wait_for_reason("agent web1 cannot connect to");
    let cluster = &world.scenario.cluster;
    let text = cluster.ctl(["cluster", "status"]).ok().text();
    assert!(
        text.contains("losing one controller can stop backups (designed for 1)"),
        "{text}"
    );
    let page = Console::start(cluster).get("/cluster").text();
    assert!(
        page.contains("Losing one controller can stop backups") && page.contains("MiB"),
        "{page}"
    );
    wait::until("the check to fail", || {
        let check = cluster.ctl(["status", "--check"]);
        (check.code == FINDINGS && check.text().contains("the failure tolerance is 0 instead of 1"))
            .then_some(())
    });
    faults.iter().for_each(|fault| world.set_fault(*fault, false));
}

/// A leader whose store is full must hand over to the healthy follower. The follower with the skewed clock has the
/// lower node ID, so it would otherwise be the first choice.
fn a_full_leader_hands_over_but_not_to_a_skewed_member(world: &mut World) {
    let [full, skewed, healthy] = world.heal(&[]);
    let faults = [Fault::Clock(skewed, 3 * HOUR), Fault::StoreFull(full)];
    world.set_fault(faults[0], true);
    world.wait_for("the clock", |status| {
        status["warnings"].to_string().contains("its clock is wrong")
    });
    world.set_fault(faults[1], true);
    let status = world.wait_for("another leader", |status| leader(status) != full);
    assert_eq!(leader(&status), healthy);
    world.wait_for_reason(&format!("{full} has a full store"));
    world.assert_backs_up("the leader's store was filled");
    faults.iter().for_each(|fault| world.set_fault(*fault, false));
}

#[test]
fn tolerance_of_one_survives_the_loss_of_the_leader() {
    if network::reran_in_namespace("controllers::tolerance::") {
        return;
    }
    let seed = seed::of_run("tolerance");
    let mut world = World::start(seed);
    hidden_faults_are_reported(&mut world);
    a_full_leader_hands_over_but_not_to_a_skewed_member(&mut world);
    world.heal(&[]);
    for round in 0..seed::count(1, 30) as u64 {
        let mut rng = Rng::part(seed, round);
        let faults: Vec<Fault> = (0..=rng.index(2)).map(|_| Fault::random(&mut rng)).collect();
        faults.iter().for_each(|fault| world.set_fault(*fault, true));
        wait::pause_for(FAULT_DURATION);
        let status = world.status().unwrap_or_default();
        let tolerance = &status["failure_tolerance"];
        println!("{round}: {faults:?}: {tolerance}");
        if tolerance["current"] == 1 && status["agents_connected"] == 1 {
            world.members.process(leader(&status)).kill();
            world.assert_backs_up(&format!("the loss of {} with {faults:?}", leader(&status)));
        }
        world.heal(&faults);
    }
    world.scenario.assert_all_restore();
}
