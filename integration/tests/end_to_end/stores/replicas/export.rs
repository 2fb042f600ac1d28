//! Tests `export`: the directory restores the chosen snapshots and their WAL with only the kit, and holds nothing else.

mod copies;

use super::*;
use holdfast_integration::harness::{Archiving, archiving, exit_code::FINDINGS};
use holdfast_store::MARKER;

fn listed(cluster: &Cluster, export: &str) -> Vec<String> {
    let rows = recover(cluster, &[export], &["--list", "-o", "json"]).ok().rows();
    rows.iter()
        .map(|row| row["id"].as_str().unwrap().into())
        .collect()
}

fn export(cluster: &Cluster, args: &[&str]) -> Output {
    cluster.ctl([&["export", "-o", "json"], args].concat())
}

#[test]
fn an_export_holds_only_the_chosen_snapshots_and_resumes() {
    let mut scenario = scenario("export");
    // The chosen snapshots share packs with this one, which alone has the large file.
    let large = scenario.root().join("large");
    fs::write(&large, random_bytes(1, 24 << 20)).unwrap();
    scenario.reread_source();
    let omitted = scenario.backup();
    fs::remove_file(&large).unwrap();
    scenario.reread_source();
    let first = scenario.backup();
    scenario.change();
    let second = scenario.backup();
    let (cluster, dir) = (&scenario.cluster, scenario.cluster.dir().join("usb"));
    let args = [&first, SOURCE, "--to", "usb"];
    let bytes = export(cluster, &args).ok().json()["bytes"].as_u64().unwrap();
    let stored = objects(&cluster.store_dir()).into_iter();
    let stored: u64 = stored
        .map(|name| cluster.store_dir().join(name).metadata().unwrap().len())
        .sum();
    assert!(bytes + (24 << 20) <= stored, "{bytes} of {stored}");
    assert_eq!(listed(cluster, "usb"), [first.clone(), second.clone()]);

    // Another selection cannot be added, and a cluster does not adopt the export.
    let before = objects(&dir);
    let owner = export_is_neither_extended_nor_adopted(cluster, &dir, &omitted);
    export_cannot_be_claimed(cluster, &dir, &first, owner);
    assert_eq!(objects(&dir), before);

    nothing_is_written_inside_a_store(cluster, &dir, &first);

    // An incomplete copy is detected, and repeating the command adds only what is missing.
    fs::remove_file(dir.join(&before[0])).unwrap();
    let _ = recover(cluster, &["usb"], &["--list"]).expect_code(FINDINGS);
    assert_eq!(export(cluster, &args).ok().json()["bytes"], bytes);
    damaged_export_is_detected(cluster, &first);
    damaged_store_fails_the_export(cluster, &omitted);

    scenario.cluster.kill_controller();
    fs::remove_dir_all(scenario.cluster.store_dir()).unwrap();
    assert_eq!(listed(&scenario.cluster, "usb").len(), 2);
    assert_recovers(&scenario, &["usb"], &first);
    assert_recovers(&scenario, &["usb"], &second);
}

/// Returns the content of the owner file, which is left deleted.
fn export_is_neither_extended_nor_adopted(cluster: &Cluster, dir: &Path, omitted: &str) -> Vec<u8> {
    assert!(
        export(cluster, &[omitted, "--to", "usb"])
            .stderr
            .contains("not empty")
    );
    let assert_not_added = || {
        let refused = cluster.ctl(["store", "add", "copy", dir.to_str().unwrap(), "--yes"]);
        assert!(
            refused.code != 0 && refused.stderr.contains("holds an export"),
            "{refused:?}"
        );
    };
    let policies = || cluster.ctl(["get", "policies", "-o", "json"]).ok().text();
    let old_policies = policies();
    assert_not_added();
    let owner_file = dir.join("holdfast-store.owner");
    let owner = fs::read(&owner_file).unwrap();
    fs::remove_file(&owner_file).unwrap();
    assert_not_added();
    assert_eq!(policies(), old_policies);
    assert_ne!(cluster.ctl(["delete", "store", "copy"]).code, 0);
    owner
}

fn export_cannot_be_claimed(cluster: &Cluster, dir: &Path, first: &str, owner: Vec<u8>) {
    let (owner_file, marker_file) = (dir.join("holdfast-store.owner"), dir.join(MARKER));
    // Earlier versions accepted an export as a store. To reach that state, hide both of its signs during `apply`.
    let marker = fs::read_to_string(&marker_file).unwrap();
    fs::remove_file(&marker_file).unwrap();
    fs::write(&marker_file, marker.strip_suffix("export = true\n").unwrap()).unwrap();
    fs::write(&owner_file, "damaged").unwrap();
    cluster.apply(&store_document("copy", dir));
    wait_for_state(cluster, "copy", "foreign");
    fs::write(&marker_file, marker).unwrap();
    fs::write(&owner_file, &owner).unwrap();
    assert!(
        cluster
            .ctl(["store", "claim", "copy"])
            .stderr
            .contains("holds an export")
    );
    // The marker also identifies a copy that lacks the owner file.
    fs::remove_file(&owner_file).unwrap();
    let claimed = cluster.ctl(["store", "claim", "copy"]);
    assert!(claimed.stderr.contains("holds an export"));
    fs::write(&owner_file, owner).unwrap();
    for remote in ["sftp://nas/archive", "root@nas:archive"] {
        assert!(
            export(cluster, &[first, "--to", remote])
                .stderr
                .contains("on this machine")
        );
    }
    let _ = cluster.ctl(["delete", "store", "copy"]).ok();
}

/// Nothing is written inside a store or another export, however the path leads there.
fn nothing_is_written_inside_a_store(cluster: &Cluster, dir: &Path, first: &str) {
    std::os::unix::fs::symlink(cluster.store_dir().join("packs"), cluster.dir().join("link")).unwrap();
    let inside = cluster.store_dir().join("new/export");
    for to in [
        inside.to_str().unwrap(),
        "link/new",
        "missing/../link/new",
        "usb/new",
    ] {
        let refused = export(cluster, &[first, "--to", to]);
        assert!(
            refused.code != 0 && refused.stderr.contains("is inside the store"),
            "{refused:?}"
        );
    }
    for parent in [cluster.store_dir(), cluster.dir().join("link"), dir.to_owned()] {
        assert!(!parent.join("new").exists());
    }
}

fn damaged_export_is_detected(cluster: &Cluster, first: &str) {
    let _ = export(cluster, &[first, "--to", "damaged"]).ok();
    let damaged = cluster.dir().join("damaged");
    flip_byte(&damaged.join(&objects(&damaged)[0]), 30);
    let repeated = export(cluster, &[first, "--to", "damaged"]);
    assert!(
        repeated.code != 0 && repeated.stderr.contains("read back"),
        "{}",
        repeated.stderr
    );
}

/// Damage in the cluster's store fails the export, which then shows no snapshot.
fn damaged_store_fails_the_export(cluster: &Cluster, omitted: &str) {
    for name in objects(&cluster.store_dir())
        .iter()
        .filter(|name| name.starts_with("packs"))
    {
        flip_byte(&cluster.store_dir().join(name), 50);
    }
    assert_ne!(export(cluster, &[omitted, "--to", "failed"]).code, 0);
    let failed = recover(cluster, &["failed"], &["--list"]).expect_code(FINDINGS);
    assert!(
        !failed.text().contains(omitted) && failed.stderr.contains("unfinished"),
        "{failed:?}"
    );
}

fn back_up(archiving: &Archiving) -> String {
    let cluster = &archiving.cluster;
    let known = cluster.snapshots(archiving::SOURCE);
    let _ = cluster.backup(archiving::SOURCE).ok();
    let mut all = cluster.snapshots(archiving::SOURCE).into_iter();
    all.find(|id| !known.contains(id)).unwrap()
}

/// Recovers a snapshot from an export, and returns the highest value in the table.
fn recovered_value(archiving: &Archiving, export: &str, snapshot: &str, target: &[&str]) -> i64 {
    let command = [
        &["recover", "--kit", "kit.txt", "--from", export, snapshot],
        target,
    ]
    .concat();
    let (mut server, _) = archiving.restore_and_start(&format!("{export}{}", target.len()), &command);
    let value = server.number("SELECT max(n) FROM t");
    server.stop();
    value
}

#[test]
fn an_export_has_the_wal_up_to_the_next_snapshot() {
    let mut archiving = Archiving::start("");
    let insert = |n: u32| {
        archiving.server.execute(&format!("INSERT INTO t VALUES ({n})"));
        archiving.archive_all();
    };
    archiving.server.execute("CREATE TABLE t (n int)");
    insert(1);
    let first = back_up(&archiving);
    insert(2);
    back_up(&archiving);
    insert(3);
    insert(4);
    let cluster = &archiving.cluster;
    let _ = cluster.ctl(["key", "rotate", archiving::AGENT]).ok();
    insert(5);
    let pages = |to: &str, options: &[&str]| {
        let report = export(cluster, &[&[first.as_str(), "--to", to], options].concat())
            .ok()
            .json();
        report["journals"][0]["pages"].as_u64().unwrap_or(0)
    };
    assert!(pages("next", &[]) < pages("all", &["--wal-until", "latest"]));
    assert_eq!(pages("none", &["--no-wal"]), 0);

    // A gap in the archive is reported.
    let command = archiving.server.query("SHOW archive_command");
    archiving.server.set("archive_command", "true");
    insert(6);
    archiving.server.set("archive_command", &command);
    insert(7);
    let gap = export(cluster, &[&first, "--to", "gap", "--wal-until", "latest"]).expect_code(FINDINGS);
    assert!(gap.stderr.contains("is not archived"), "{}", gap.stderr);
    archiving.cluster.kill_controller();
    assert_eq!(listed(&archiving.cluster, "next"), [first.as_str()]);
    // The first segment that was completed after the next snapshot is included too.
    assert!((2..=3).contains(&recovered_value(&archiving, "next", &first, &["--latest"])));
    assert_eq!(recovered_value(&archiving, "all", &first, &["--latest"]), 5);
    assert_eq!(recovered_value(&archiving, "none", &first, &[]), 1);
}

#[test]
fn an_export_has_the_streamed_wal_that_is_not_in_a_page_yet() {
    let mut archiving = Archiving::start_streaming(Cluster::start(), "sync", "");
    archiving.server.execute("CREATE TABLE t (n int)");
    let snapshot = back_up(&archiving);
    archiving.server.execute("INSERT INTO t VALUES (7)");
    archiving.wait_streamed();
    let _ = export(&archiving.cluster, &[&snapshot, "--to", "usb"]).ok();
    archiving.cluster.kill_controller();
    assert_eq!(recovered_value(&archiving, "usb", &snapshot, &["--latest"]), 7);
}
