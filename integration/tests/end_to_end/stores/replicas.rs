//! Tests secondary stores: each can be restored from on its own, repairs the others, and loses nothing when another
//! store loses data.
//!
//! This module also holds the helpers that its submodules share. The secondary store of most tests is named `copy` and
//! belongs to the site `standby`. Renaming its directory to `drawer` simulates an unplugged disk, which has the state
//! `away`.

mod accounts;
mod admission;
mod after;
mod audit_objects;
mod buckets;
mod clones;
mod cost;
mod deletion;
mod encryption;
mod export;
mod gateways;
mod healing;
mod identities;
mod immutability;
mod increments;
mod location_test;
mod locks;
mod merges;
mod period_report;
mod priorities;
mod providers;
mod proxies;
mod rebuild;
mod repair;
mod replacement;
mod settings;
mod sftp;

use crate::{
    sources::commands::random_bytes,
    stores::takeover::{reinit_cluster, with_kit},
};
use holdfast_integration::{
    harness::{Cluster, Options, Output, exit_code::FINDINGS, free_port, restored_root, source_document},
    scenario::{SOURCE, Scenario},
    seed, tree, wait,
};
use serde_json::Value;
use std::{
    fs,
    os::unix::fs::{FileExt as _, symlink},
    path::{Path, PathBuf},
};

const DAY: u64 = 24 * 3600;

fn scenario(name: &str) -> Scenario {
    let env = vec![("HOLDFAST_TEST_CLOCK".into(), "clock".into())];
    Scenario::start(
        Options {
            env,
            ..Options::default()
        },
        seed::of_run(name),
        30,
    )
}

fn store_document(name: &str, location: &Path) -> String {
    format!(
        "kind: Store\nname: {name}\nsite: standby\nlocation: {}\n",
        location.display()
    )
}

fn add_store(cluster: &Cluster) -> PathBuf {
    let path = cluster.dir().join("copy");
    fs::create_dir(&path).unwrap();
    cluster.apply(&store_document("copy", &path));
    path
}

/// Assigns the scenario's source a policy with these YAML lines.
fn set_policy(scenario: &Scenario, lines: &str) {
    let source = source_document(SOURCE, scenario.root(), &[]);
    scenario.cluster.apply(&format!(
        "kind: Policy\nname: ours\n{lines}\n---\n{source}policy: ours\n"
    ));
}

/// Returns a scenario with one snapshot that is replicated to the store `copy`, that store's path, and the snapshot ID.
fn replicated_scenario(name: &str) -> (Scenario, PathBuf, String) {
    let mut scenario = scenario(name);
    let copy = add_store(&scenario.cluster);
    set_policy(&scenario, "sites: [standby]");
    let id = scenario.backup();
    wait_for_state(&scenario.cluster, "copy", "ok");
    (scenario, copy, id)
}

fn store_row(cluster: &Cluster, store: &str) -> Value {
    cluster
        .ctl(["get", "stores", store, "-o", "json"])
        .ok()
        .rows()
        .remove(0)
}

/// Waits until `store` is in `state`, and returns its row of `get stores`.
fn wait_for_state(cluster: &Cluster, store: &str, state: &str) -> Value {
    let found = wait::poll(wait::TIMEOUT, || {
        Some(store_row(cluster, store)).filter(|row| row["state"] == state)
    });
    found.unwrap_or_else(|| panic!("not {state}: {}", store_row(cluster, store)))
}

fn status(cluster: &Cluster) -> String {
    cluster.ctl(["status", "-o", "wide"]).ok().text()
}

fn try_apply(cluster: &Cluster, document: &str) -> Output {
    fs::write(cluster.dir().join("try.yaml"), document).unwrap();
    cluster.ctl(["apply", "-f", "try.yaml"])
}

fn rename(from: &Path, to: &Path) {
    rustix::fs::rename(from, to).unwrap();
}

/// Sets the test clock `ahead` seconds ahead of real time, and waits until the agent is connected.
fn set_clock(cluster: &Cluster, ahead: u64) {
    fs::write(cluster.dir().join("clock.new"), ahead.to_string()).unwrap();
    rename(&cluster.dir().join("clock.new"), &cluster.dir().join("clock"));
    cluster.wait_connected("web1");
}

fn restart(cluster: &mut Cluster) {
    cluster.kill_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
}

/// The sorted paths of a store's packs and root objects, relative to the store.
fn objects(store: &Path) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let files = ["packs", "roots"]
        .into_iter()
        .flat_map(|area| entries(store.join(area)))
        .flat_map(entries);
    let mut found: Vec<_> = files
        .map(|path| path.strip_prefix(store).unwrap().to_owned())
        .collect();
    found.sort();
    found
}

/// Inverts the byte at `percent` of the file's length.
fn flip_byte(path: &Path, percent: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let (offset, mut byte) = (file.metadata().unwrap().len() * percent / 100, [0]);
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[!byte[0]], offset).unwrap();
}

/// Runs `holdfastctl recover`. `from` is the store's location, followed by any arguments needed to access it.
fn recover(cluster: &Cluster, from: &[&str], args: &[&str]) -> Output {
    cluster.ctl([&["recover", "--kit", "kit.txt", "--from"], from, args].concat())
}

fn assert_recovers(scenario: &Scenario, from: &[&str], id: &str) {
    let to = tempfile::tempdir_in(scenario.cluster.dir()).unwrap();
    let _ = recover(
        &scenario.cluster,
        from,
        &[id, "--to", to.path().to_str().unwrap()],
    )
    .ok();
    tree::assert_same(
        id,
        scenario.expected(id),
        &tree::read(&restored_root(to.path(), scenario.root())),
    );
}

#[test]
fn secondary_store_restores_alone_and_its_lag_is_not_understated() {
    let (mut scenario, copy, first) = replicated_scenario("lag");
    let (offline_path, primary) = (copy.with_file_name("drawer"), scenario.cluster.store_dir());
    rename(&copy, &offline_path);
    fs::create_dir(&copy).unwrap();
    scenario.change();
    let second = scenario.backup();
    let missing = objects(&primary)
        .into_iter()
        .filter(|name| !offline_path.join(name).exists());
    let bytes: u64 = missing
        .map(|name| primary.join(name).metadata().unwrap().len())
        .sum();
    let cluster = &mut scenario.cluster;
    assert_eq!(wait_for_state(cluster, "copy", "away")["missing_bytes"], bytes);

    set_clock(cluster, 2 * DAY);
    let (port, config) = (free_port(), cluster.controller_config());
    let listen = format!("[telemetry]\nmetrics_listen = \"127.0.0.1:{port}\"\n");
    fs::write(
        &config,
        fs::read_to_string(&config)
            .unwrap()
            .replace("[telemetry]\n", &listen),
    )
    .unwrap();
    restart(cluster);
    let offline_row = wait_for_state(cluster, "copy", "away");
    assert!(
        offline_row["missing_bytes"].as_u64() >= Some(bytes)
            && offline_row["lag_seconds"].as_u64() >= Some(2 * DAY),
        "{offline_row}"
    );
    assert!(
        cluster
            .ctl(["status", "--check"])
            .expect_code(FINDINGS)
            .text()
            .contains("policy's `max_lag` is 24 h")
    );
    let gauge = format!(
        "holdfast_copy_missing_bytes{{site=\"standby\",store=\"copy\"}} {}",
        offline_row["missing_bytes"]
    );
    wait::until("the gauge", || {
        crate::monitoring::metrics::get(port, "/metrics").filter(|body| body.contains(&gauge))
    });

    // Removing the mount point succeeds only if nothing was written to it.
    fs::remove_dir(&copy).unwrap();
    rename(&offline_path, &copy);
    // A host whose policy names no site is not replicated, and does not count as missing from the secondary store.
    let other = cluster.dir().join("other");
    fs::create_dir(&other).unwrap();
    cluster.add_agent("web2", &[&other]);
    cluster.apply_source("web2/data", &other);
    let _ = cluster.backup("web2/data").ok();
    restart(cluster);
    wait_for_state(cluster, "copy", "ok");
    cluster.kill_controller();
    fs::remove_dir_all(primary).unwrap();
    assert!(
        !recover(cluster, &["copy"], &["--list"])
            .ok()
            .text()
            .contains("web2")
    );
    assert_recovers(&scenario, &["copy"], &first);
    assert_recovers(&scenario, &["copy"], &second);
}

#[test]
fn invalid_locations_are_refused_and_capacity_is_enforced() {
    let (mut scenario, copy, _) = replicated_scenario("refused");
    let (cluster, other) = (&scenario.cluster, self::scenario("other"));
    for (document, expected) in [
        (store_document("b", &cluster.store_dir()), "is the primary store"),
        (store_document("b", &copy), "already contains store copy"),
        (store_document("b", &copy.join("tmp")), "inside another store"),
        (store_document("b", &other.cluster.store_dir()), "another cluster"),
        (store_document("b", scenario.root()), "needs an empty directory"),
        (store_document("b", &cluster.dir().join("none")), "mount the disk"),
        (store_document("copy", scenario.root()), "delete store copy"),
        (
            "kind: Policy\nname: p\nsites: [moon]\n".into(),
            "primary, standby",
        ),
    ] {
        let refused = try_apply(cluster, &document);
        assert!(
            refused.code != 0 && refused.stderr.contains(expected),
            "{refused:?}"
        );
    }
    cluster.apply(&(store_document("copy", &copy) + "capacity: 1KiB\n"));
    let before = objects(&copy);
    scenario.change();
    scenario.backup();
    let cluster = &scenario.cluster;
    wait_for_state(cluster, "copy", "failing");
    let _ = cluster.ctl(["delete", "store", "copy"]).ok();
    assert!(status(cluster).contains("it has no store"));
    assert_eq!(objects(&copy), before);
    cluster.apply(&store_document("again", &copy));
    wait_for_state(cluster, "again", "ok");
}

#[test]
fn rotating_removable_disks_satisfy_the_3_2_1_rule() {
    let mut scenario = scenario("turns");
    let mount = scenario.cluster.dir().join("usb");
    // The conditions of the 3-2-1-1-0 rule that are not met.
    let not_met = |cluster: &Cluster| {
        cluster.ctl(["status", "-o", "json"]).ok().json()["rule_3_2_1_1_0"]["not_met"].to_string()
    };
    // A directory on the same disk as the primary store does not count as another copy.
    add_store(&scenario.cluster);
    set_policy(&scenario, "sites: [standby]");
    scenario.backup();
    wait_for_state(&scenario.cluster, "copy", "ok");
    assert!(not_met(&scenario.cluster).contains("3 copies"));
    assert!(status(&scenario.cluster).contains("copies (2 of 3)"));
    let mut disks = Vec::new();
    for (name, expected_unmet) in [
        ("odd", r#"["0 errors","1 offline","1 offsite"]"#),
        ("even", r#"["0 errors"]"#),
    ] {
        // `/dev/shm` is another file system, so it counts as a separate disk.
        let disk = tempfile::tempdir_in("/dev/shm").unwrap();
        symlink(disk.path(), &mount).unwrap();
        scenario
            .cluster
            .apply(&(store_document(name, &mount) + "removable: true\noffsite: true\n"));
        scenario.change();
        let id = scenario.backup();
        wait_for_state(&scenario.cluster, name, "ok");
        assert_eq!(not_met(&scenario.cluster), expected_unmet);
        fs::remove_file(&mount).unwrap();
        wait_for_state(&scenario.cluster, name, "away");
        assert_recovers(&scenario, &[disk.path().to_str().unwrap()], &id);
        disks.push(disk);
    }
    let _ = scenario.cluster.ctl(["status", "--check"]).ok();
    assert!(
        scenario
            .cluster
            .ctl(["verify"])
            .ok()
            .text()
            .contains("offline, not checked")
    );
    symlink(disks[0].path(), &mount).unwrap();
    wait_for_state(&scenario.cluster, "odd", "ok");
    assert_eq!(objects(disks[0].path()), objects(disks[1].path()));
}

#[test]
fn overdue_corrupt_or_unreadable_disk_is_not_reported_as_ok() {
    let (mut scenario, copy, id) = replicated_scenario("carried");
    let (offline_path, marker) = (copy.with_file_name("drawer"), copy.join("holdfast-store.toml"));
    scenario
        .cluster
        .apply(&(store_document("copy", &copy) + "removable: true\nmax_lag: 15d\n"));
    set_policy(&scenario, "sites: [standby]\nmax_lag: 100d");
    rename(&copy, &offline_path);
    scenario.backup();
    let cluster = &scenario.cluster;
    set_clock(cluster, 40 * DAY);
    wait::until("the warning", || {
        status(cluster).contains("its `max_lag` is 15 days").then_some(())
    });

    objects(&offline_path)
        .iter()
        .for_each(|name| flip_byte(&offline_path.join(name), 50));
    rename(&offline_path, &copy);
    wait_for_state(cluster, "copy", "ok");
    rename(&copy, &offline_path);
    assert_recovers(&scenario, &["drawer"], &id);

    rename(&offline_path, &copy);
    let text = fs::read_to_string(&marker).unwrap();
    fs::write(&marker, "").unwrap();
    wait::until("the marker's text", || {
        status(cluster)
            .contains(text.lines().last().unwrap())
            .then_some(())
    });
    let _ = cluster.ctl(["status", "--check"]).expect_code(FINDINGS);
}

#[test]
fn a_source_is_pending_until_its_new_roots_are_backed_up() {
    let mut scenario = scenario("new roots");
    let cluster = &scenario.cluster;
    let [old_root, new_root] = ["old", "new"].map(|name| scenario.root().join(name));
    for root in [&old_root, &new_root] {
        fs::create_dir(root).unwrap();
        fs::write(root.join("file"), random_bytes(1, 1 << 20)).unwrap();
    }
    let apply = |root: &Path, exclude: &[&str], keep: u32| {
        let source = source_document(SOURCE, root, exclude);
        cluster.apply(&format!(
            "kind: Policy\nname: ours\nschedule: 0 0 29 2 *\nkeep: {{last: {keep}}}\n---\n{source}policy: ours\n"
        ));
    };
    let verdict = || cluster.ctl(["status", "-o", "json"]).ok().json()["protection"][0].clone();
    apply(&old_root, &[], 5);
    let _ = cluster.backup(SOURCE).ok();
    // A new exclusion leaves the source protected. Removing it adds data that no backup is known to cover.
    apply(&old_root, &["*.tmp"], 6);
    assert_eq!(verdict()["state"], "protected");
    apply(&old_root, &[], 6);
    assert_eq!(verdict()["state"], "pending");
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(verdict()["state"], "protected");
    apply(&new_root, &[], 6);
    let pending = verdict();
    assert_eq!(pending["state"], "pending");
    assert!(pending["reason"].as_str().unwrap().contains("new roots"));
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(verdict()["state"], "protected");
    let _ = cluster
        .ctl(["snapshot", "delete", &cluster.snapshots(SOURCE)[0]])
        .ok();
    assert_eq!(verdict(), pending);

    // A takeover preserves both the pending state and the record of a corrupt pack. `doctor` waits for the catalog
    // backup.
    let store = cluster.store_dir();
    let paths = objects(&store).into_iter().map(|name| store.join(name));
    let pack = paths.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    flip_byte(&pack, 50);
    let _ = cluster.ctl(["verify", "--read-data"]).expect_code(FINDINGS);
    let _ = cluster.ctl(["doctor"]).expect_code(FINDINGS);
    let cluster = &mut scenario.cluster;
    let old_kit = reinit_cluster(cluster);
    let _ = with_kit(cluster, &old_kit, &["takeover"]).expect_code(FINDINGS);
    let verdict = || cluster.ctl(["status", "-o", "json"]).ok().json()["protection"][0].clone();
    assert_eq!(verdict()["state"], "at-risk");
    flip_byte(&pack, 50);
    let _ = cluster.ctl(["verify", "--read-data"]).ok();
    assert_eq!(verdict()["reason"], pending["reason"]);
}
