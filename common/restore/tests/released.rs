//! Checks that every file can be restored from a store written by the first release, using only that store and its
//! recovery kit.
//!
//! The agent and controller of commit 10db5cd wrote `released/` from synthetic data. It holds two snapshots of one
//! source, the second taken after changes within a large file. `files.txt` lists the original files.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

use holdfast_net::kit::RecoveryKit;
use holdfast_restore::{OfflineRepository, RestoreOptions, restore};
use holdfast_store::DirStore;
use std::{
    fmt::Write as _,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
    sync::Arc,
};

/// Writes one line for each entry below `dir`: type and mode, mtime, link count, content hash and path.
fn describe(dir: &Path, top: &Path, out: &mut String) {
    let mut entries: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    entries.sort();
    for path in entries {
        let stat = fs::symlink_metadata(&path).unwrap();
        let name = path
            .strip_prefix(top)
            .unwrap()
            .as_os_str()
            .as_bytes()
            .escape_ascii();
        let content = if stat.is_dir() {
            "directory".into()
        } else if stat.is_symlink() {
            fs::read_link(&path)
                .unwrap()
                .as_os_str()
                .as_bytes()
                .escape_ascii()
                .to_string()
        } else if stat.is_file() {
            blake3::hash(&fs::read(&path).unwrap()).to_string()
        } else {
            "special".into()
        };
        let links = if stat.is_dir() { 1 } else { stat.nlink() };
        // Ignore the setuid and setgid bits: they are restored only for the original owner, and tests may run as any
        // user.
        let (mode, time, nanos) = (stat.mode() & !0o6000, stat.mtime(), stat.mtime_nsec());
        writeln!(out, "{mode:06o} {time}.{nanos:09} {links} {content} {name}").unwrap();
        if stat.is_dir() {
            describe(&path, top, out);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_of_the_first_release_restores_completely() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let kit = RecoveryKit::load(&released.join("kit.txt")).unwrap();
    let store = DirStore::open_read_only(&released.join("store")).unwrap();
    let repository = OfflineRepository::open(Arc::new(store), &kit).await.unwrap();
    assert_eq!(repository.refused(), []);
    let mut actual = String::new();
    for snapshot in repository.snapshots() {
        let target = tempfile::tempdir().unwrap();
        let opened = repository.snapshot(snapshot.id).await.unwrap();
        let report = restore(&opened, target.path(), RestoreOptions::default())
            .await
            .unwrap();
        assert_eq!(report.problems.listed, []);
        assert_eq!((report.files, report.bytes), (snapshot.files, snapshot.bytes));
        let tree = &snapshot.paths[0][1..];
        writeln!(actual, "snapshot {} of {}", snapshot.sequence, snapshot.source).unwrap();
        let tree = target.path().join(std::str::from_utf8(tree).unwrap());
        describe(&tree, &tree, &mut actual);
    }
    let list = released.join("files.txt");
    if !list.exists() && std::env::var_os("HOLDFAST_GOLDEN_WRITE").is_some() {
        fs::write(&list, &actual).unwrap();
    }
    let expected = fs::read_to_string(&list).unwrap();
    assert!(expected.lines().count() > 20);
    for (actual, expected) in actual.lines().zip(expected.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(actual.lines().count(), expected.lines().count());
}
