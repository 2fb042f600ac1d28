//! Deleted files in a directory that remains in use.

use super::code;
use crate::sources::redis::{assert_reports, ctl};
use holdfast_core::ErrorKind;
use holdfast_integration::{
    harness::{Cluster, Output, entries, restored_root},
    seed,
};
use serde_json::Value;
use std::{
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::symlink},
    path::{Path, PathBuf},
};

const SOURCE: &str = "web1/data";

/// The IDs of the listed events, oldest first.
pub(super) fn events(cluster: &Cluster, source: &str) -> Vec<String> {
    let rows = cluster.ctl(["events", source, "-o", "json"]).ok().rows();
    rows.iter()
        .map(|row| row["id"].as_str().unwrap().to_owned())
        .collect()
}

/// Whether an event is listed as partly undone, and as undone.
pub(super) fn marks(cluster: &Cluster, source: &str, id: &str) -> [bool; 2] {
    let rows = cluster.ctl(["events", source, "-o", "json"]).ok().rows();
    let row = rows.iter().find(|row| row["id"] == id).unwrap();
    ["partly_undone_at", "undone_at"].map(|key| row[key].is_string())
}

/// The numbers of restored, already undone and recreated entries in the only item of a result.
pub(super) fn counts(result: &Value) -> [u64; 3] {
    assert_eq!(result["items"].as_array().unwrap().len(), 1, "{result}");
    ["restored", "already_undone", "conflicts"].map(|name| result["items"][0][name].as_u64().unwrap())
}

/// Runs the command in the note that begins with `start`, with `dir` in place of `DIR`.
pub(super) fn run_advice(cluster: &Cluster, notes: &Value, start: &str, dir: &Path) {
    let mut notes = notes
        .as_array()
        .unwrap()
        .iter()
        .map(|note| note.as_str().unwrap());
    let note = notes.find(|note| note.starts_with(start)).expect(start);
    let arguments = note.split_once(": holdfastctl ").unwrap().1;
    // At a terminal, a restore that replaces data would ask.
    let consent = if arguments.contains("--replace") {
        " --yes"
    } else {
        ""
    };
    let script = format!("\"$0\" {}{consent}", arguments.replace("--to DIR", "--to \"$1\""));
    let mut shell = cluster.command(Path::new("/bin/sh"));
    shell.args(["-c", &script]).arg(cluster.binaries().ctl()).arg(dir);
    let _ = Output::of(shell).ok();
}

#[test]
fn only_the_deleted_files_are_restored_and_none_is_replaced() {
    let count = seed::count(120, 100_000) as u64;
    let mut cluster = Cluster::start();
    let (root, outside) = (
        cluster.dir().join("agent-restores/data"),
        cluster.dir().join("outside"),
    );
    let unusual = create_files(&root, count);
    fs::create_dir(&outside).unwrap();
    (0..20).for_each(|number| fs::write(outside.join(number.to_string()), "").unwrap());
    cluster.add_agent("web1", &[&root, &outside]);
    cluster.apply_source(SOURCE, &root);
    delete_and_change_files(&cluster, &root);

    let id = events(&cluster, SOURCE).remove(0);
    let undone = deleted_files_are_restored(&cluster, &root, &id, &unusual, count);
    advice_recovers_the_old_versions(&cluster, &root, &undone);
    remove(&root, "lost.db-wal");
    assert_eq!(
        counts(&undo(&cluster, &id, "--yes --again -o json").ok().json()),
        [2, count, 1]
    );
    assert!(read(&root, "uploads/1").is_some() && read(&root, "lost.db").is_some());
    assert_reports(cluster.ctl(["audit"]), 0, "undo.run");
    the_event_is_undone_with_its_last_conflict(&cluster, &root, &id);

    undo_respects_restore_targets(&cluster, &outside);
}

/// Returns the path of a file whose name is not valid UTF-8.
fn create_files(root: &Path, count: u64) -> PathBuf {
    for number in 0..count {
        write(root, &format!("uploads/{number}"), number.to_string().as_bytes());
    }
    for name in ["earlier", "later", "photos/moved", "live.db-wal", "index"] {
        write(root, name, name.as_bytes());
    }
    for name in ["live.db", "lost.db"] {
        write(root, name, &[0; 512]);
    }
    let unusual = root.join("uploads").join(OsStr::from_bytes(b"caf\xe9 *"));
    fs::write(&unusual, "unusual").unwrap();
    fs::create_dir(root.join("uploads/empty")).unwrap();
    symlink("0", root.join("uploads/link")).unwrap();
    unusual
}

fn delete_and_change_files(cluster: &Cluster, root: &Path) {
    remove(root, "earlier");
    back_up(cluster);

    fs::remove_dir_all(root.join("uploads")).unwrap();
    remove(root, "live.db-wal");
    remove(root, "lost.db");
    write(root, "index", b"recreated before the next backup");
    #[expect(clippy::disallowed_methods, reason = "the test needs no durability")]
    fs::rename(root.join("photos"), root.join("pictures")).unwrap();
    back_up(cluster);
    write(root, "uploads/1", b"temporary");
    back_up(cluster);
    remove(root, "uploads/1");
    back_up(cluster);
    assert_eq!(cluster.snapshots(SOURCE).len(), 4);
    remove(root, "later");
    write(root, "uploads/2", b"recreated");
    write(root, "lost.db-wal", b"\x37\x7f\x06\x82 with later commits");
}

fn deleted_files_are_restored(cluster: &Cluster, root: &Path, id: &str, unusual: &Path, count: u64) -> Value {
    assert_eq!(
        counts(&undo(cluster, id, "--dry-run -o json").ok().json()),
        [count, 0, 2]
    );
    assert_eq!(entries(&root.join("uploads")).len(), 1);
    assert_eq!(marks(cluster, SOURCE, id), [false, false]);
    let conflicts = cluster.dir().join("conflicts");
    let undone = undo(
        cluster,
        id,
        &format!("--yes -o json --conflicts {}", conflicts.display()),
    )
    .ok()
    .json();
    assert_eq!(counts(&undone), [count, 0, 2]);
    assert!(fs::read_to_string(conflicts).unwrap().contains("/uploads/2\""));
    assert_eq!(entries(&root.join("uploads")).len() as u64, count + 2);
    assert!(unusual.is_file() && root.join("uploads/empty").is_dir());
    assert_eq!(read(root, "uploads/link").unwrap(), "0");
    assert_eq!(read(root, "uploads/2").unwrap(), "recreated");
    for name in [
        "earlier",
        "later",
        "photos",
        "uploads/1",
        "live.db-wal",
        "lost.db",
    ] {
        assert!(!root.join(name).exists(), "{name}");
    }
    assert_eq!(
        counts(&undo(cluster, id, "--yes -o json").ok().json()),
        [0, count, 2]
    );
    undone
}

fn advice_recovers_the_old_versions(cluster: &Cluster, root: &Path, undone: &Value) {
    let old = cluster.dir().join("old");
    run_advice(cluster, &undone["notes"], "to get the old version", &old);
    assert_eq!(
        fs::read(restored_root(&old, root).join("uploads/2")).unwrap(),
        b"2"
    );
    let old = cluster.dir().join("older");
    run_advice(
        cluster,
        &undone["notes"],
        "not restored: 1 file that the next",
        &old,
    );
    assert_eq!(
        fs::read(restored_root(&old, root).join("index")).unwrap(),
        b"index"
    );
}

fn the_event_is_undone_with_its_last_conflict(cluster: &Cluster, root: &Path, id: &str) {
    assert_eq!(marks(cluster, SOURCE, id), [true, false]);
    remove(root, "uploads/2");
    let _ = undo(cluster, id, "--yes").ok();
    // A later change of a restored file is a conflict for a repetition, but does not reopen the event.
    write(root, "uploads/2", b"edited");
    let _ = undo(cluster, id, "--yes").ok();
    assert_eq!(marks(cluster, SOURCE, id), [false, true]);
}

fn undo_respects_restore_targets(cluster: &Cluster, outside: &Path) {
    cluster.apply_source("web1/outside", outside);
    let _ = cluster.backup("web1/outside").ok();
    (1..20).for_each(|number| fs::remove_file(outside.join(number.to_string())).unwrap());
    let _ = cluster.backup("web1/outside");
    let id = events(cluster, "web1/outside").remove(0);
    let refused = cluster.ctl(["undo", "web1/outside", &id, "--yes"]);
    assert_reports(refused, code(ErrorKind::Denied), "restore_targets");
    assert_eq!(entries(outside).len(), 1);
}

fn write(root: &Path, name: &str, content: &[u8]) {
    let path = root.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn remove(root: &Path, name: &str) {
    fs::remove_file(root.join(name)).unwrap()
}

fn read(root: &Path, name: &str) -> Option<String> {
    fs::read_to_string(root.join(name)).ok()
}

/// A backup that finds most files missing exits with a warning.
fn back_up(cluster: &Cluster) {
    drop(cluster.backup(SOURCE))
}

fn undo(cluster: &Cluster, id: &str, options: &str) -> Output {
    ctl(cluster, &format!("undo {SOURCE} {id} {options}"))
}
