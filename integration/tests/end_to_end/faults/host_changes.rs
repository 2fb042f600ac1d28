//! Backups remain restorable when a host is retired and added again, when the controller moves, and when the controller
//! is restored from an older copy.
//!
//! Expected exit codes: 2 is invalid input, 4 is problems found, and 10 is not found.

use holdfast_integration::{
    harness::{
        Cluster, Options, Output,
        exit_code::{FINDINGS, INVALID, NOT_FOUND},
    },
    seed::Rng,
    tree, wait,
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

const AGENT: &str = "web1";
const SOURCE: &str = "web1/data";

/// Starts a cluster with one backup, and returns it with the source's root.
fn start() -> (Cluster, PathBuf) {
    start_with(Options::default())
}

fn start_with(options: Options) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start_with(options);
    let root = cluster.dir().join("source");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "monday").unwrap();
    cluster.add_agent(AGENT, &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    (cluster, root)
}

#[test]
fn deleted_agent_keeps_its_backups_and_can_be_added_again() {
    let (mut cluster, root) = start();
    cluster.kill_agent(AGENT);
    let _ = cluster.ctl(["delete", "agent", AGENT]).ok();
    assert!(
        cluster
            .ctl(["get", "agents", "-o", "json"])
            .ok()
            .rows()
            .is_empty()
    );
    let _ = cluster.ctl(["delete", "agent", AGENT]).expect_code(NOT_FOUND);
    let refused = cluster.ctl(["backup", "run", SOURCE]).expect_code(NOT_FOUND);
    assert!(refused.stderr.contains("there is no agent"), "{}", refused.stderr);
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));

    cluster.start_agent(AGENT, None);
    wait::until("the deleted agent to be refused", || {
        let log = cluster.agent_process(AGENT).tail(40);
        log.contains("the controllers rejected this agent").then_some(())
    });
    cluster.kill_agent(AGENT);
    fs::remove_dir_all(&cluster.agent(AGENT).state_dir).unwrap();
    cluster.add_agent(AGENT, &[&root]);
    fs::write(root.join("file"), "tuesday").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(cluster.snapshots(SOURCE).len(), 2);
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
}

#[test]
fn agents_and_admins_follow_a_server_that_moves() {
    let (mut cluster, root) = start();
    let new_address = cluster.next_address();
    let old_data_dir = cluster.dir().join("old-machine");
    let _ = cluster.ctl(["address", "add", &new_address]).ok();
    let _ = cluster.ctl(["address", "add", "no address"]).expect_code(INVALID);
    cluster.stop_controller();
    copy_tree(&cluster.data_dir(), &old_data_dir);
    let config = fs::read_to_string(cluster.controller_config()).unwrap();
    cluster.move_controller(&new_address);
    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.wait_connected(AGENT);
    cluster.kill_agent(AGENT);
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);
    // The old machine is switched on again. It must refuse to start, even while the new one is down, so that it accepts
    // no backups.
    let old_config = cluster.dir().join("old.toml");
    let data = cluster.data_dir();
    fs::write(
        &old_config,
        config.replace(data.to_str().unwrap(), old_data_dir.to_str().unwrap()),
    )
    .unwrap();
    // The new controller runs during the first attempt, and is stopped for the second.
    for _ in 0..2 {
        let mut command = cluster.command(&cluster.binaries().controller());
        command.args(["run", "--config"]).arg(&old_config);
        let refused = Output::of(command);
        let printed = format!("{}{}", String::from_utf8_lossy(&refused.stdout), refused.stderr);
        assert!(refused.code != 0 && printed.contains("has moved to"), "{printed}");
        cluster.stop_controller();
    }
    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.wait_connected(AGENT);
    fs::write(root.join("file"), "moved").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
}

#[test]
fn a_controller_restored_from_an_older_copy_has_the_newer_backups() {
    let (mut cluster, root) = start_with(Options::with_test_clock());
    let copy = cluster.dir().join("copy");
    cluster.stop_controller();
    copy_tree(&cluster.data_dir(), &copy);
    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.wait_connected(AGENT);
    for day in ["tuesday", "wednesday"] {
        fs::write(root.join("file"), day).unwrap();
        fs::write(root.join(day), day.repeat(10_000)).unwrap();
        let _ = cluster.backup(SOURCE).ok();
    }
    let snapshots = cluster.snapshots(SOURCE);
    assert_eq!(snapshots.len(), 3);

    cluster.stop_controller();
    fs::remove_dir_all(cluster.data_dir()).unwrap();
    copy_tree(&copy, &cluster.data_dir());
    cluster.start_controller(None);
    cluster.wait_ready();
    assert_eq!(cluster.snapshots(SOURCE), snapshots);
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
    cluster.wait_connected(AGENT);
    let _ = cluster.ctl(["gc"]).ok();
    let _ = cluster.ctl(["verify", "--read-data"]).ok();
    // The next snapshot gets its own number and parent.
    fs::write(root.join("file"), "thursday").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(cluster.snapshots(SOURCE).len(), 4);
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));

    // A snapshot that is deleted afterwards is not imported from the store again.
    let _ = cluster.ctl(["snapshot", "delete", &snapshots[1]]).ok();
    cluster.set_clock_ahead(25 * 3600);
    let gc_report = cluster
        .ctl(["gc", "--ignore-undo-period", "-o", "json"])
        .ok()
        .json();
    assert_eq!(
        (&gc_report["snapshots_forgotten"], &gc_report["unknown_roots"]),
        (&1.into(), &0.into())
    );
    cluster.stop_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
    assert!(!cluster.snapshots(SOURCE).contains(&snapshots[1]));
    assert_eq!(cluster.snapshots(SOURCE).len(), 3);
}

#[test]
fn controller_rolled_back_past_gc_finds_the_rewritten_packs() {
    let (mut cluster, root) = start_with(Options::with_test_clock());
    let noise = |seed: u64| {
        let mut bytes = vec![0; 400_000];
        Rng::new(seed).fill(&mut bytes);
        bytes
    };
    fs::write(root.join("stays"), noise(1)).unwrap();
    (2..9).for_each(|n| fs::write(root.join(n.to_string()), noise(n)).unwrap());
    let _ = cluster.backup(SOURCE).ok();
    (2..9).for_each(|n| fs::remove_file(root.join(n.to_string())).unwrap());
    let _ = cluster.backup(SOURCE).ok();
    let snapshots = cluster.snapshots(SOURCE);

    let copy = cluster.dir().join("copy");
    cluster.stop_controller();
    copy_tree(&cluster.data_dir(), &copy);
    cluster.start_controller(None);
    cluster.wait_ready();
    for old in &snapshots[1..] {
        let _ = cluster.ctl(["snapshot", "delete", old]).ok();
    }
    cluster.set_clock_ahead(25 * 3600);
    let gc_report = cluster
        .ctl(["gc", "--ignore-undo-period", "-o", "json"])
        .ok()
        .json();
    assert!(gc_report["packs_rewritten"].as_u64() > Some(0), "{gc_report:#}");

    cluster.stop_controller();
    fs::remove_dir_all(cluster.data_dir()).unwrap();
    copy_tree(&copy, &cluster.data_dir());
    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
    cluster.wait_connected(AGENT);
    fs::write(root.join("file"), "later").unwrap();
    let _ = cluster.backup(SOURCE).ok();
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
    // `verify` reports the snapshots whose data was collected. Deleting them removes nothing that is still needed.
    let _ = cluster.ctl(["verify"]).expect_code(FINDINGS);
    for old in &snapshots[1..] {
        let _ = cluster.ctl(["snapshot", "delete", old]).ok();
    }
    cluster.set_clock_ahead(50 * 3600);
    let _ = cluster.ctl(["gc", "--ignore-undo-period"]).ok();
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
    let _ = cluster.ctl(["verify", "--read-data"]).ok();
}

#[test]
fn rolled_back_controller_does_not_repeat_a_finished_restore() {
    let (mut cluster, root) = start();
    // The agent still counts as connected, but cannot start the job.
    cluster.agent_process(AGENT).suspend();
    let to = cluster.dir().join("agent-restores/once");
    let restore_args = [
        "restore",
        SOURCE,
        "--agent",
        AGENT,
        "--in-place",
        "--to",
        to.to_str().unwrap(),
    ];
    let _restoring = cluster.ctl_in_background(&restore_args);
    wait::until("the restore job", || {
        let jobs = cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
        jobs.iter().any(|job| job["kind"] == "restore").then_some(())
    });
    cluster.kill_agent(AGENT);
    let copy = cluster.dir().join("copy");
    cluster.stop_controller();
    copy_tree(&cluster.data_dir(), &copy);
    cluster.start_controller(None);
    cluster.start_agent(AGENT, None);
    let file = to.join(root.strip_prefix("/").unwrap()).join("file");
    wait::until("the restore", || {
        (fs::read_to_string(&file).ok()? == "monday").then_some(())
    });
    cluster.wait_ready();
    let all_succeeded = || {
        cluster
            .ctl(["get", "jobs", "-o", "json"])
            .ok()
            .rows()
            .iter()
            .all(|job| job["state"] == "succeeded")
    };
    wait::until("the restore to finish", || all_succeeded().then_some(()));

    fs::write(&file, "edited since").unwrap();
    cluster.kill_agent(AGENT);
    cluster.stop_controller();
    fs::remove_dir_all(cluster.data_dir()).unwrap();
    copy_tree(&copy, &cluster.data_dir());
    cluster.start_controller(None);
    cluster.start_agent(AGENT, None);
    cluster.wait_ready();
    wait::until("the repeated restore to be refused", || {
        let jobs = cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows();
        jobs.iter().any(|job| job["state"] == "failed").then_some(())
    });
    assert_eq!(fs::read_to_string(&file).unwrap(), "edited since");
}

fn copy_tree(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}

#[test]
fn join_uses_the_state_directory_of_an_existing_configuration() {
    let cluster = Cluster::start();
    let state = cluster.dir().join("elsewhere");
    fs::write(
        cluster.dir().join("agent.toml"),
        format!("state_dir = {state:?}\n"),
    )
    .unwrap();
    let _ = cluster.ctl(["token", "create", "web1", "--out", "token"]).ok();
    let mut join = cluster.command(&cluster.binaries().agent());
    join.args(["join", "--token-file", "token", "--config", "agent.toml"]);
    let _ = holdfast_integration::harness::Output::of(join).ok();
    assert!(state.join("identity").is_dir());
}
