//! Tests of restores that read ahead. A store in memory counts as remote.

use super::round_trips::restore_remotely;
use crate::{RestoreOptions, bounds::STEP_BYTES_AHEAD, restore, testing::*};
use holdfast_core::{SnapshotId, StoreId};
use holdfast_store::MemStore;
use std::{fs, sync::atomic::Ordering::Relaxed};

/// Builds `dirs` directories of 100 files. All begin with the same content, and then have content of their own.
fn tree(dirs: usize) -> Item {
    let directory = |dir: usize| {
        let content = |n: usize| format!("{} {n}", if n < 10 { 0 } else { dir });
        let files = (0..100).map(|n| (format!("{n:02}").into_bytes(), file(content(n))));
        (
            format!("{dir:02}").into_bytes(),
            Item::Dir(0o755, files.collect()),
        )
    };
    Item::Dir(0o755, (0..dirs).map(directory).collect())
}

#[tokio::test]
async fn repeated_content_is_fetched_once() {
    let item = tree(15);
    let counts = restore_remotely(&item).await;
    assert_eq!(counts.data.load(Relaxed), 10 + 15 * 90);
}

#[tokio::test]
async fn files_are_written_while_the_walk_continues() {
    // The links take more than the queue of steps holds.
    let target = "x".repeat(4_000);
    let links = STEP_BYTES_AHEAD / target.len() * 5 / 4;
    let directory = |n: usize| {
        let links = (0..links / 8).map(|n| (n.to_string().into_bytes(), link(&target)));
        let files = [("own", file(n.to_string())), ("same", file("same"))];
        let items = links.chain(files.map(|(name, item)| (name.into(), item)));
        (n.to_string().into_bytes(), Item::Dir(0o755, items.collect()))
    };
    let item = Item::Dir(0o755, (0..8).map(directory).collect());
    let counts = restore_remotely(&item).await;
    assert_eq!(counts.data.load(Relaxed), 9);
}

#[tokio::test]
async fn damage_costs_only_the_files_that_need_the_blob() {
    for store_twice in [false, true] {
        let mut repo = Repo::new();
        repo.store_twice = store_twice;
        let root = repo.root(SnapshotId([3; 16]), &[("/t", tree(3))]);
        let store = MemStore::new(StoreId([1; 16]), 1 << 30);
        repo.put_packs(&store).await;
        // Flips a bit in the ID of the first blob, which all directories use.
        let id = repo.keys.data_id(b"0 0");
        let position = |bytes: &[u8]| bytes.windows(32).position(|window| window == id.as_bytes());
        let (pack, bytes) = repo
            .packs
            .iter()
            .find(|(_, bytes)| position(bytes).is_some_and(|at| at < 100))
            .unwrap();
        let mut flipped = bytes.clone();
        flipped[position(bytes).unwrap()] ^= 1;
        damage(&store, pack, flipped);
        let snapshot = open(&repo, &root, &store).await;
        let to = tempfile::tempdir().unwrap();
        let report = restore(&snapshot, to.path(), RestoreOptions::default())
            .await
            .unwrap();
        let lost = if store_twice { 0 } else { 3 };
        assert_eq!((report.problems.count, report.files), (lost, 300 - lost));
        assert_eq!(fs::read(to.path().join("t/02/01")).unwrap(), b"0 1");
    }
}
