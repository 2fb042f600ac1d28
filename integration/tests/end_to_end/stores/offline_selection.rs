//! `recover SOURCE` exits with 0 only if it has delivered the newest good data.

use super::takeover::files;
use crate::sources::{commands::random_bytes, redis::assert_reports};
use holdfast_integration::harness::{
    Archiving, Cluster, Output, archiving,
    exit_code::{CONFLICT, FINDINGS, PARTIAL},
    restored_root,
};
use std::{
    fs,
    path::{Path, PathBuf},
};

const SOURCE: &str = "web1/data";
const FILE_COUNT: u64 = 40;

fn ctl(cluster: &Cluster, line: &str) -> Output {
    cluster.ctl(line.split_whitespace())
}

fn recover(cluster: &Cluster, options: &str) -> Output {
    let store = cluster.store_dir();
    ctl(
        cluster,
        &format!("recover --kit kit.txt --from {} {options}", store.display()),
    )
}

/// Starts a cluster whose source has these roots, each with text files. Returns the parent of the roots.
fn start(roots: &[&str]) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    let top = cluster.dir().join("source");
    let roots = Vec::from_iter(roots.iter().map(|name| top.join(name)));
    let text = String::from_iter((0..3000).map(|line| line.to_string() + "\n"));
    for root in &roots {
        fs::create_dir_all(root).unwrap();
        for index in 0..FILE_COUNT {
            fs::write(root.join(index.to_string()), &text).unwrap();
        }
    }
    cluster.add_agent("web1", &[&top]);
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\nfiles: {{roots: {roots:?}}}\n"
    ));
    (cluster, top)
}

/// Returns the ID of the new snapshot, once the catalog backup has it.
fn back_up(cluster: &Cluster) -> String {
    let known = cluster.snapshots(SOURCE);
    let _ = cluster.backup(SOURCE);
    // `doctor` waits for the catalog backup.
    let _ = cluster.ctl(["doctor"]);
    let mut all = cluster.snapshots(SOURCE).into_iter();
    all.find(|id| !known.contains(id)).unwrap()
}

/// Returns a cluster, its source's root, a good snapshot, and a newer one with an anomaly.
fn encrypted() -> (Cluster, PathBuf, [String; 2]) {
    let (cluster, top) = start(&["a"]);
    let root = top.join("a");
    let good = back_up(&cluster);
    for index in 0..FILE_COUNT {
        fs::write(root.join(index.to_string()), random_bytes(index, 14_000)).unwrap();
    }
    let suspect = back_up(&cluster);
    (cluster, root, [good, suspect])
}

fn truncate(path: &Path) {
    let bytes = fs::read(path).unwrap();
    fs::remove_file(path).unwrap();
    fs::write(path, &bytes[..20]).unwrap();
}

#[test]
fn a_lost_newest_snapshot_is_no_success() {
    let (mut cluster, top) = start(&["a"]);
    let older = back_up(&cluster);
    fs::write(top.join("a/0"), "new").unwrap();
    let newest = back_up(&cluster);
    cluster.kill_controller();
    let roots = files(&cluster.store_dir().join("roots"));
    let root = roots.iter().find(|path| path.ends_with(&newest)).unwrap();
    let assert_reported = |to: &str| {
        assert_reports(
            recover(&cluster, &format!("{SOURCE} --to {to}")),
            PARTIAL,
            &newest,
        );
        let in_place = format!("{SOURCE} --to {to} --in-place --yes");
        assert_reports(recover(&cluster, &in_place), CONFLICT, &newest);
    };
    truncate(root);
    assert_reported("truncated");
    fs::remove_file(root).unwrap();
    assert_reported("missing");
    let _ = recover(&cluster, &format!("{older} --to named")).ok();
}

#[test]
fn a_replay_refuses_to_stop_at_a_lost_page() {
    let mut fixture = Archiving::start("");
    let _ = fixture.cluster.backup(archiving::SOURCE).ok();
    fixture.archive_all();
    fixture.server.execute("CREATE TABLE t (n int)");
    fixture.archive_all();
    fixture.cluster.kill_controller();
    let roots = files(&fixture.cluster.store_dir().join("roots"));
    truncate(roots.iter().max().unwrap());
    let options = format!("{} --to {}", archiving::SOURCE, fixture.path("copy").display());
    assert_reports(recover(&fixture.cluster, &options), FINDINGS, "--accept-loss");
    let _ = recover(&fixture.cluster, &format!("{options} --accept-loss")).ok();
}

#[test]
fn a_selection_without_current_records_is_no_success() {
    let (mut cluster, _, [good, _]) = encrypted();
    cluster.kill_controller();
    assert_reports(recover(&cluster, &format!("{SOURCE} --to intact")), 0, &good);
    let mut catalog = files(&cluster.store_dir().join("catalog"));
    catalog.sort();
    catalog.iter().rev().take(2).for_each(|path| truncate(path));
    let _ = recover(&cluster, "--list").expect_code(FINDINGS);
    let assert_reported = |to: &str| {
        assert_reports(
            recover(&cluster, &format!("{SOURCE} --to {to}")),
            PARTIAL,
            "catalog backup",
        );
    };
    assert_reported("damaged");
    catalog.iter().for_each(|path| fs::remove_file(path).unwrap());
    assert_reported("missing");
}

#[test]
fn an_export_knows_which_snapshot_is_suspect() {
    let (cluster, _, [good, suspect]) = encrypted();
    let _ = ctl(&cluster, &format!("export {good} {suspect} --to usb")).ok();
    let line = format!("recover --kit kit.txt --from usb {SOURCE} --to copy -o json");
    assert_eq!(ctl(&cluster, &line).ok().json()["snapshot"], good);
}

#[test]
fn a_skipped_snapshot_is_not_overwritten() {
    let (cluster, root, [_, suspect]) = encrypted();
    let options = format!(
        "{SOURCE} --in-place --yes --to {0} --strip-prefix {0}",
        root.display()
    );
    assert_reports(recover(&cluster, &options), CONFLICT, &suspect);
    assert_eq!(fs::read(root.join("0")).unwrap(), random_bytes(0, 14_000));
}

#[test]
fn paths_of_current_and_lost_roots_are_restored_together() {
    let (cluster, top) = start(&["a", "b"]);
    let older = back_up(&cluster);
    fs::remove_dir_all(top.join("b")).unwrap();
    fs::write(top.join("a/0"), "new").unwrap();
    back_up(&cluster);
    let offline = format!("recover --kit kit.txt --from {}", cluster.store_dir().display());
    for (command, to) in [("restore", "online"), (offline.as_str(), "offline")] {
        let lost = format!("{command} {SOURCE} --path {}/b/0", top.display());
        let both = format!("{lost} --path {}/a/0 --to {to} -o json", top.display());
        let report = ctl(&cluster, &both).expect_code(PARTIAL).json();
        assert_eq!(report["older_items"][0]["snapshot"], older, "{report}");
        let restored = restored_root(&cluster.dir().join(to), &top);
        assert_eq!(fs::read_to_string(restored.join("a/0")).unwrap(), "new");
        assert!(restored.join("b/0").exists());
        let _ = ctl(&cluster, &format!("{lost} --to {to}-lost")).ok();
    }
    let _ = ctl(&cluster, &format!("export {SOURCE} --to usb")).expect_code(PARTIAL);
}
