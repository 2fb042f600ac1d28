//! Tests directories that are processed in many sections. The snapshot must equal that of a single section and memory
//! use must stay bounded, even if the directory changes during the backup.

use crate::fixture::{Host, MemoryRemote, real_tree, spec};
use bytes::Bytes;
use holdfast_core::{ChunkId, PackId, Result};
use holdfast_engine::{
    engine::{self, Settings, Stats, Width},
    remote::Remote,
};
use holdfast_repo::EntryKind;
use parking_lot::Mutex;
use proptest::prelude::*;
use std::{collections::BTreeSet, fs, os::unix::fs::symlink, path::Path, sync::Arc};

/// Small sections, and almost no memory for names.
const NARROW: Width = Width {
    section: 3,
    names_held: 100,
};

fn narrow_host() -> Host {
    let mut host = Host::new();
    host.width = NARROW;
    host
}

/// Replaces the entry `name` with nothing, a symlink, a directory or a file, depending on `kind`.
fn replace_entry(dir: &Path, name: u16, kind: u8) {
    let path = dir.join(format!("n{name}"));
    if path.is_dir() && !path.is_symlink() {
        fs::remove_dir_all(&path).unwrap();
    } else if path.symlink_metadata().is_ok() {
        fs::remove_file(&path).unwrap();
    }
    match kind % 6 {
        0 => {}
        1 => symlink("elsewhere", &path).unwrap(),
        2 => {
            fs::create_dir(&path).unwrap();
            // The quotient determines the number of entries in the directory.
            (0..kind / 6).for_each(|n| replace_entry(&path, n.into(), n));
        }
        3 => fs::write(&path, vec![kind; 200_000]).unwrap(),
        _ => fs::write(&path, [kind; 9]).unwrap(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        if std::env::var_os("HOLDFAST_LONG").is_some() { 12 } else { 4 }
    ))]

    #[test]
    fn reading_in_sections_produces_the_same_nodes(
        runs in proptest::collection::vec(proptest::collection::vec((0..60_u16, any::<u8>()), 0..80), 1..4),
        section in 1..9_usize,
        names_held in 1..2000_usize,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (mut unsplit, mut split) = (Host::new(), Host::new());
        split.width = Width { section, names_held };
        for run in runs {
            run.into_iter().for_each(|(name, kind)| replace_entry(dir.path(), name, kind));
            let (expected, expected_stats) = unsplit.back_up(&spec(dir.path()));
            let (found, stats) = split.back_up(&spec(dir.path()));
            prop_assert_eq!(&found.trees, &expected.trees);
            let (expected_stats, stats) = (expected_stats.snapshot(), stats.snapshot());
            prop_assert_eq!(
                (stats.files, stats.dirs, stats.files_unchanged, stats.bytes_read, stats.files_vanished),
                (expected_stats.files, expected_stats.dirs, expected_stats.files_unchanged, expected_stats.bytes_read, 0)
            );
            prop_assert_eq!((&found.uids, &found.gids), (&expected.uids, &expected.gids));
            prop_assert_eq!(split.stored_tree(&found), real_tree(dir.path()));
        }
    }
}

#[test]
fn changes_at_section_boundaries_are_detected() {
    let dir = tempfile::tempdir().unwrap();
    let path = |n: u32| dir.path().join(format!("f{n:05}"));
    (0..3000).for_each(|n| fs::write(path(n), n.to_le_bytes()).unwrap());
    let mut host = Host::new();
    host.width = Width {
        section: 10,
        names_held: 20_000,
    };
    let (first, _) = host.back_up(&spec(dir.path()));
    assert_eq!(host.stored_tree(&first), real_tree(dir.path()));
    let (again, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(again.trees, first.trees);
    assert_eq!(stats.snapshot().files_unchanged, 3000);
    // Remove the first and last names of sections, and whole sections.
    for n in [0, 9, 10, 19, 20, 2999].into_iter().chain(500..520) {
        fs::remove_file(path(n)).unwrap();
    }
    for n in [29, 30, 1000, 1009] {
        fs::write(path(n), b"changed").unwrap();
    }
    for n in [39, 40, 2998] {
        fs::write(path(n).with_extension("new"), b"new").unwrap();
    }
    let (changed, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(host.stored_tree(&changed), real_tree(dir.path()));
    let counts = stats.snapshot();
    assert_eq!((counts.files, counts.files_unchanged), (2977, 2970));
    // Four changed files of 7 bytes, and three new files of 3 bytes.
    assert_eq!(counts.bytes_read, 4 * 7 + 3 * 3);
}

#[test]
fn only_leaves_that_are_needed_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let path = |n: u32| dir.path().join(format!("f{n:05}"));
    (0..20_000).for_each(|n| fs::write(path(n), b"").unwrap());
    let mut host = Host::new();
    let (_, _) = host.back_up(&spec(dir.path()));
    let nodes = host.remote.blobs.lock().len();
    (0..20_000)
        .filter(|n| n % 5000 != 0)
        .for_each(|n| fs::remove_file(path(n)).unwrap());
    fs::write(host.state.path().join("source.nodes"), b"").unwrap();
    let (_, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(stats.snapshot().files_unchanged, 4);
    let fetched = *host.remote.fetched.lock();
    assert!(nodes > 40 && fetched <= 6, "{fetched} of {nodes}");
}

#[test]
fn subdirectories_and_hard_links_work_across_sections() {
    let dir = tempfile::tempdir().unwrap();
    for n in 0..40 {
        let sub = dir.path().join(format!("d{n:02}"));
        fs::create_dir(&sub).unwrap();
        for m in 0..n % 9 {
            fs::create_dir_all(sub.join(format!("s{m}/deep"))).unwrap();
            fs::write(sub.join(format!("s{m}/deep/f")), [n; 5]).unwrap();
        }
        // A large file whose hard links are in different sections, which must wait for each other.
        let linked = dir.path().join("linked");
        if n == 0 {
            fs::write(&linked, crate::fixture::noise(5, 3 << 20)).unwrap();
        }
        fs::hard_link(&linked, dir.path().join(format!("x{n:02}"))).unwrap();
    }
    let mut host = narrow_host();
    let (first, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(host.stored_tree(&first), real_tree(dir.path()));
    assert_eq!(
        stats.snapshot().bytes_read,
        // The large file is read once for its 41 names. Every other file has 5 bytes.
        (3 << 20) + 5 * stats.snapshot().files - 5 * 41
    );
    let (again, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(again.trees, first.trees);
    assert_eq!(stats.snapshot().bytes_read, 0);
}

/// A `Remote` that runs `event` during its first `known` query.
struct EventRemote {
    inner: Arc<MemoryRemote>,
    event: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Remote for EventRemote {
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
        if let Some(event) = self.event.lock().take() {
            event();
        }
        self.inner.known(ids)
    }

    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        self.inner.fetch(ids)
    }

    fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()> {
        self.inner.upload(pack, bytes)
    }
}

/// Backs up `root` with one worker, and runs `event` after part of it has been read.
fn back_up_while(
    host: &Host,
    root: &Path,
    width: Width,
    event: impl FnOnce() + Send + 'static,
) -> (engine::Outcome, Arc<Stats>) {
    let settings = Settings {
        workers: 1,
        width,
        ..host.settings(&spec(root))
    };
    let remote = EventRemote {
        inner: Arc::clone(&host.remote),
        event: Mutex::new(Some(Box::new(event))),
    };
    let stats = Arc::new(Stats::default());
    let outcome = engine::run(
        settings,
        Arc::new(remote),
        host.caches(),
        Arc::clone(&stats),
        Arc::default(),
    )
    .unwrap();
    (outcome, stats)
}

/// Returns the names in the snapshot's root directory, or in its subdirectory `subdir`.
fn names(host: &Host, outcome: &engine::Outcome, subdir: Option<&str>) -> BTreeSet<String> {
    let mut node = outcome.trees[0].entry.kind.clone();
    if let (Some(subdir), EntryKind::Dir { node: top, .. }) = (subdir, &node) {
        let entries = host.entries(*top);
        let entry = entries.iter().find(|entry| entry.name == subdir.as_bytes());
        node = entry.unwrap().kind.clone();
    }
    let EntryKind::Dir { node, .. } = node else {
        panic!("not a directory")
    };
    let entries = host.entries(node);
    entries
        .into_iter()
        .map(|entry| String::from_utf8(entry.name).unwrap())
        .collect()
}

#[test]
fn a_directory_replaced_during_the_backup_yields_a_mix_of_both() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    for (parent, range) in [("root/wide", 0..100), ("other", 50..150)] {
        let parent = dir.path().join(parent);
        fs::create_dir_all(&parent).unwrap();
        range.for_each(|n: u32| fs::write(parent.join(format!("f{n:03}")), n.to_le_bytes()).unwrap());
    }
    let (wide, other, moved_to) = (
        root.join("wide"),
        dir.path().join("other"),
        dir.path().join("away"),
    );
    let host = narrow_host();
    let (outcome, stats) = back_up_while(&host, &root, NARROW, move || {
        rename(&wide, moved_to).unwrap();
        rename(other, wide).unwrap();
    });
    // The snapshot has every listed name that still exists when it is read, with no duplicates and no other failures.
    let found = names(&host, &outcome, Some("wide"));
    assert!(!found.contains("f049") && found.contains("f099"), "{found:?}");
    let counts = stats.snapshot();
    assert_eq!(counts.unreadable, 0);
    assert!(counts.files_vanished > 0);
    assert_eq!(counts.files, found.len() as u64);
}

#[test]
fn files_of_a_directory_moved_during_the_backup_count_as_vanished() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    fs::create_dir_all(root.join("wide")).unwrap();
    (0..100_u32).for_each(|n| fs::write(root.join(format!("wide/f{n:03}")), n.to_le_bytes()).unwrap());
    let host = Host::new();
    let (wide, moved_to) = (root.join("wide"), dir.path().join("away"));
    let width = Width {
        section: 3,
        ..Width::default()
    };
    let (outcome, stats) = back_up_while(&host, &root, width, move || rename(&wide, moved_to).unwrap());
    let kept = names(&host, &outcome, Some("wide")).len() as u64;
    let counts = stats.snapshot();
    assert!(kept < 100 && counts.unreadable == 0);
    assert_eq!(counts.files_vanished + kept, 100);
}

#[expect(
    clippy::disallowed_methods,
    reason = "simulates a user's rename, which needs no fsync"
)]
fn rename(from: impl AsRef<std::path::Path>, to: impl AsRef<std::path::Path>) -> std::io::Result<()> {
    fs::rename(from, to)
}
