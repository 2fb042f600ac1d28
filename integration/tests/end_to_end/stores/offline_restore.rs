//! Invariant 10: one store and the recovery kit restore everything without a controller. Forged objects are rejected.

use holdfast_integration::{
    harness::{Cluster, Options, Output, restored_root},
    scenario::{AGENT, SOURCE, Scenario},
    seed, tree,
};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Runs `holdfastctl recover` as on a machine that has only the store and the kit.
fn recover(cluster: &Cluster, store: &Path, kit: &Path, args: &[&str]) -> Output {
    let mut command = cluster.command(&cluster.binaries().ctl());
    command
        .env("HOLDFAST_CONFIG_DIR", cluster.dir().join("nothing-here"))
        .args(["recover", "--from"])
        .arg(format!("file://{}", store.display()))
        .arg("--kit")
        .arg(kit)
        .args(args);
    Output::of(command)
}

/// Returns a scenario with two snapshots whose controller and agent are permanently lost, and the snapshot IDs.
fn lost_cluster(name: &str) -> (Scenario, Vec<String>) {
    let mut scenario = Scenario::start(Options::default(), seed::of_run(name), 200);
    let first = scenario.backup();
    scenario.change();
    let second = scenario.backup();
    scenario.cluster.kill_agent(AGENT);
    scenario.cluster.kill_controller();
    fs::remove_dir_all(scenario.cluster.controller_dir()).unwrap();
    fs::remove_dir_all(scenario.cluster.config_dir()).unwrap();
    fs::remove_dir_all(&scenario.cluster.agent(AGENT).state_dir).unwrap();
    (scenario, vec![first, second])
}

/// All files below `dir`, which must exist, in sorted order.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display())) {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&entry.path()));
        } else {
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

#[test]
fn store_and_kit_alone_restore_every_snapshot() {
    let (scenario, ids) = lost_cluster("recover");
    let (cluster, store) = (&scenario.cluster, scenario.cluster.store_dir());
    let list = recover(cluster, &store, &cluster.kit(), &["--list", "-o", "json"]).ok();
    for id in &ids {
        assert!(
            list.text().contains(id.as_str()),
            "snapshot {id} is not listed: {}",
            list.text()
        );
    }
    for id in &ids {
        let to = cluster.dir().join(format!("recovered-{id}"));
        let _ = recover(
            cluster,
            &store,
            &cluster.kit(),
            &[id, "--to", to.to_str().unwrap()],
        )
        .ok();
        let root = restored_root(&to, scenario.root());
        tree::assert_same(id, scenario.expected(id), &tree::read(&root));
    }
}

#[test]
fn roots_and_keys_of_another_cluster_are_refused() {
    let (scenario, ids) = lost_cluster("forged");
    let (other, other_ids) = lost_cluster("forger");
    let store = scenario.cluster.store_dir();
    let kit = scenario.cluster.kit();
    let to = scenario.cluster.dir().join("forged");
    let assert_refused = |id: &str| {
        let _ = fs::remove_dir_all(&to);
        let output = recover(
            &scenario.cluster,
            &store,
            &kit,
            &[id, "--to", to.to_str().unwrap()],
        );
        assert_ne!(output.code, 0, "a forged object was accepted: {}", output.text());
        assert!(!output.stderr.trim().is_empty(), "refused without a reason");
        let written = if to.exists() { files(&to) } else { Vec::new() };
        assert!(
            written.is_empty(),
            "refused, and yet {} files were written",
            written.len()
        );
    };

    // Replace this cluster's root object with one that another cluster's agent signed.
    let root_of = |store: &Path, id: &str| {
        files(&store.join("roots"))
            .into_iter()
            .find(|path| path.file_name().unwrap().to_string_lossy().starts_with(id))
            .unwrap_or_else(|| panic!("no root object of snapshot {id}"))
    };
    let root_path = root_of(&store, &ids[1]);
    let foreign_root = fs::read(root_of(&other.cluster.store_dir(), &other_ids[1])).unwrap();
    let good = fs::read(&root_path).unwrap();
    replace(&root_path, &foreign_root);
    assert_refused(&ids[1]);
    // Substitute an older root object of this cluster for the newer one.
    replace(&root_path, &fs::read(root_of(&store, &ids[0])).unwrap());
    assert_refused(&ids[1]);
    // Flip one bit of the signature.
    let mut flipped = good.clone();
    *flipped.last_mut().unwrap() ^= 1;
    replace(&root_path, &flipped);
    assert_refused(&ids[1]);
    replace(&root_path, &good);

    // Replace this cluster's key objects with one that another cluster's administrator signed. Delete the catalog
    // backups too, because they also contain the keys.
    fs::remove_dir_all(store.join("catalog")).unwrap();
    let our_keys = files(&store.join("keys"));
    let foreign_key = fs::read(&files(&other.cluster.store_dir().join("keys"))[0]).unwrap();
    let good_keys: Vec<_> = our_keys.iter().map(|path| fs::read(path).unwrap()).collect();
    our_keys.iter().for_each(|path| replace(path, &foreign_key));
    assert_refused(&ids[1]);
    our_keys
        .iter()
        .zip(&good_keys)
        .for_each(|(path, good)| replace(path, good));

    // Another cluster's kit cannot open the store.
    let output = recover(
        &scenario.cluster,
        &store,
        &other.cluster.kit(),
        &[&ids[1], "--to", to.to_str().unwrap()],
    );
    assert_ne!(output.code, 0, "a foreign kit opened the store");
    // With the original objects back, the restore works, so the forgeries caused the refusals above.
    let _ = fs::remove_dir_all(&to);
    let _ = recover(
        &scenario.cluster,
        &store,
        &kit,
        &[&ids[1], "--to", to.to_str().unwrap()],
    )
    .ok();
    tree::assert_same(
        "restored",
        scenario.expected(&ids[1]),
        &tree::read(&restored_root(&to, scenario.root())),
    );
}

fn replace(path: &Path, bytes: &[u8]) {
    fs::remove_file(path).unwrap();
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_store_without_its_marker_is_offline_and_never_empty() {
    let (scenario, _) = lost_cluster("marker");
    let store = scenario.cluster.store_dir();
    fs::remove_file(store.join("holdfast-store.toml")).unwrap();
    let output = recover(&scenario.cluster, &store, &scenario.cluster.kit(), &["--list"]);
    assert_ne!(
        output.code, 0,
        "a store without its marker was read as an empty one"
    );
}

/// Stops the controller, copies or moves `from` to `to` with `program` (`cp` or `mv`), and starts the controller again.
fn restart_with(cluster: &mut Cluster, program: &str, from: &Path, to: &Path) {
    cluster.stop_controller();
    let _ = fs::remove_dir_all(to);
    let mut command = Command::new(program);
    if program == "cp" {
        command.arg("-a");
    }
    assert!(command.args([from, to]).status().unwrap().success());
    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.wait_connected(AGENT);
}

#[test]
fn rolled_back_controller_reimports_snapshots_from_its_store() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("older controller"), 200);
    scenario.backup();
    let (state, copy) = (
        scenario.cluster.data_dir(),
        scenario.cluster.dir().join("state-copy"),
    );
    restart_with(&mut scenario.cluster, "cp", &state, &copy);
    scenario.change();
    let newer = scenario.backup();
    restart_with(&mut scenario.cluster, "mv", &copy, &state);
    assert!(scenario.cluster.snapshots(SOURCE).contains(&newer));
    for _ in 0..2 {
        scenario.change();
        scenario.backup();
    }
    scenario.assert_all_restore();
    let _ = scenario.cluster.ctl(["gc"]).ok();
    scenario.assert_all_restore();
    let _ = scenario.cluster.ctl(["verify", "--read-data"]).ok();
}
