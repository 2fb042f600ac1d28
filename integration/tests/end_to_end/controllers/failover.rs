//! The leader dies during backups, WAL archiving and restores. Every operation finishes, and nothing acknowledged is lost.

use super::{DAY, assert_recovers, assert_verifies};
use holdfast_integration::{
    harness::{Archiving, Cluster, Members, Options, Trap, archiving},
    scenario::{self, Scenario},
    seed::{self, Rng},
    tree, wait,
};
use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

const FILES: &str = "web1/files";
const PHASES: [&str; 6] = [
    "upload",
    "register",
    "commit-check",
    "commit",
    "journal-page",
    "journal-append",
];
/// Large enough that a backup of the file needs more than one pack.
const FILE_LEN: usize = 18 << 20;

#[test]
fn killing_the_leader_loses_nothing() {
    let mut rng = Rng::new(seed::of_run("leader_kills"));
    let mut world = Archiving::start("");
    let root = world.cluster.dir().join("source");
    fs::create_dir(&root).unwrap();
    world.cluster.add_agent("web1", &[&root]);
    world.cluster.apply_source(FILES, &root);
    world.server.execute("CREATE TABLE t (n int)");
    let _ = world.cluster.backup(archiving::SOURCE).ok();
    let mut members = Members::three(&mut world.cluster);
    let (world, cluster) = (&world, &world.cluster);
    let (mut snapshots, mut outages) = (vec![back_up_random_data(cluster, &root, 0)], Vec::new());

    let mut untested_phases = Vec::new();
    for round in 0..seed::kill_rounds(2, PHASES.len(), 50) {
        cluster.wait_in_sync();
        let (loses_disk, seed) = (round % 3 == 1, rng.bits());
        if untested_phases.is_empty() {
            untested_phases.extend(PHASES);
        }
        let phase = untested_phases.remove(rng.index(untested_phases.len()));
        let trap = Trap {
            delay: Duration::from_millis(rng.below(20)),
            ..Trap::at(phase)
        };
        let (leader, snapshot, outage) = kill_leader_under_load(
            world,
            &members,
            &root,
            snapshots.last().unwrap(),
            &trap,
            seed,
            loses_disk,
        );
        outages.push(outage);
        println!(
            "{round}: {leader} killed at {phase}, disk lost: {loses_disk}; next write after {:.1?}",
            outages[round]
        );
        snapshots.push(snapshot);
        if loses_disk {
            members.replace(cluster, &leader)
        } else {
            members.start(cluster, &leader)
        }
    }
    outages.sort();
    println!(
        "next write: median {:.2?}, worst {:.2?}",
        outages[outages.len() / 2],
        outages[outages.len() - 1]
    );

    every_member_has_all_data(world, &members, &root, &snapshots);
}

/// Returns the name of the killed leader, the new snapshot, and the duration of the outage.
fn kill_leader_under_load(
    world: &Archiving,
    members: &Members,
    root: &Path,
    previous: &(String, tree::Tree),
    trap: &Trap,
    seed: u64,
    loses_disk: bool,
) -> (String, (String, tree::Tree), Duration) {
    let cluster = &world.cluster;
    // Arm every member. Only the leader enters these phases, but on a busy machine the leader can change before the
    // backup starts.
    let processes = || members.all.keys().map(|name| (name, members.process(name)));
    processes().for_each(|(_, process)| process.arm(trap.clone()));
    // Repeats `work` until a member has exited, and returns that member's name.
    let until_killed = |work: &dyn Fn()| {
        wait::until("the kill", || {
            work();
            processes().find_map(|(name, process)| process.exited().map(|_| name.clone()))
        })
    };
    // Run a backup, restores and WAL archiving concurrently until the trap kills the leader.
    std::thread::scope(|scope| {
        let (previous, expected) = previous;
        let backup = scope.spawn(|| back_up_random_data(cluster, root, seed));
        scope.spawn(|| until_killed(&|| cluster.assert_restores(previous, root, expected)));
        scope.spawn(|| {
            until_killed(&|| {
                world
                    .server
                    .execute("INSERT INTO t SELECT generate_series(1, 1000)");
                world.archive_all();
            })
        });
        let leader = until_killed(&|| {});
        let killed_at = Instant::now();
        for (name, process) in processes() {
            assert_eq!(process.disarm(), *name == leader, "{name} and its trap");
        }
        if loses_disk {
            fs::remove_dir_all(&members.all[&leader].data_dir).unwrap();
            fs::remove_dir_all(&members.all[&leader].store_dir).unwrap();
        }
        // Measure the outage: the time until the cluster accepts a write again.
        wait::until("a write", || {
            (cluster
                .ctl(["token", "create", "probe", "--role", "controller"])
                .code
                == 0)
                .then_some(())
        });
        let outage = killed_at.elapsed();
        (leader, backup.join().unwrap(), outage)
    })
}

fn every_member_has_all_data(
    world: &Archiving,
    members: &Members,
    root: &Path,
    snapshots: &[(String, tree::Tree)],
) {
    let cluster = &world.cluster;
    cluster.wait_in_sync();
    cluster.wait_equal_catalogs();
    assert_verifies(cluster);
    for member in members.all.values() {
        for (snapshot, expected) in snapshots {
            assert_recovers(cluster, &member.store_dir, snapshot, root, expected);
        }
    }
    let (copy, _) = world.restore_and_start("copy", &["restore", archiving::SOURCE]);
    assert_eq!(
        copy.number("SELECT count(*) FROM t"),
        world.server.number("SELECT count(*) FROM t")
    );
}

fn back_up_random_data(cluster: &Cluster, root: &Path, seed: u64) -> (String, tree::Tree) {
    let mut bytes = vec![0; FILE_LEN];
    Rng::new(seed).fill(&mut bytes);
    fs::write(root.join("data"), bytes).unwrap();
    let id = cluster
        .ctl(["backup", "run", FILES, "--wait", "-o", "name"])
        .ok()
        .text();
    (format!("{FILES}@{}", id.trim()), tree::read(root))
}

#[test]
fn clients_leave_a_frozen_leader_and_schedules_continue() {
    let mut scenario = Scenario::start(Options::with_test_clock(), seed::of_run("frozen_leader"), 20);
    let members = Members::three(&mut scenario.cluster);
    scenario.rewrite_blob(FILE_LEN);
    let cluster = &scenario.cluster;
    cluster.wait_in_sync();
    let processes = members.all.keys().map(|name| members.process(name));
    let marks: Vec<_> = processes.map(|process| (process, process.mark())).collect();
    let backup = cluster.ctl_in_background(&["backup", "run", scenario::SOURCE, "--wait"]);
    let (process, _) = wait::until("an upload to the leader", || {
        (marks.iter()).find(|(process, mark)| process.announced(*mark, "upload"))
    });
    process.suspend();
    let frozen_at = Instant::now();
    let _ = backup.join().unwrap().ok();
    println!(
        "the backup finished {:.1?} after the leader froze",
        frozen_at.elapsed()
    );
    let log = cluster.agent_process(scenario::AGENT).tail(100);
    assert!(
        log.contains("a request to the controller failed") && !log.contains("keep-alive timed out"),
        "the agent waited for a keepalive timeout:\n{log}"
    );

    let source = holdfast_integration::harness::source_document(scenario::SOURCE, scenario.root(), &[]);
    cluster.apply(&format!("{source}policy: standard\n"));
    cluster.set_clock_ahead(2 * DAY);
    wait::until("a scheduled backup", || {
        (cluster.snapshots(scenario::SOURCE).len() > 1).then_some(())
    });
    process.resume();
    cluster.wait_in_sync();
    scenario.record_new_snapshots();
    scenario.assert_all_restore();
}
