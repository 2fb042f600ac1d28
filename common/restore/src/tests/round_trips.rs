//! Tests that readers need few requests: ten times as much input takes at most twice as many.

use crate::{
    Difference, Progress, RestoreOptions, Result, Snapshot, TreeEntry,
    bounds::REGION_BYTES,
    compare,
    events::{self, Findings, scan_files},
    find, restore, shown,
    testing::*,
};
use holdfast_core::{ChunkId, SnapshotId};
use parking_lot::Mutex;
use std::{
    io,
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

/// The number of directories in a branch, and of files in each of them.
const DEPTH: usize = 4;
const FILES: usize = 5;

/// A path, and the content if it is that of a file.
type Member = (String, Vec<u8>);

/// A tree whose branches are chains of directories. The first file in each directory differs between versions.
fn tree(branches: usize, version: u8) -> Item {
    let branches = (0..branches).map(|n| {
        let name = format!("{n:03}");
        let item = branch(&format!("t/{name}"), DEPTH, version);
        (name.into_bytes(), item)
    });
    Item::Dir(0o755, branches.collect())
}

fn branch(path: &str, depth: usize, version: u8) -> Item {
    let files = (0..FILES).map(|n| {
        let content = format!("{path}/f{n} {}", if n == 0 { version } else { 0 });
        (format!("f{n}").into_bytes(), file(content))
    });
    let below = (depth > 1).then(|| {
        (
            b"sub".to_vec(),
            branch(&format!("{path}/sub"), depth - 1, version),
        )
    });
    Item::Dir(0o755, files.chain(below).collect())
}

/// The paths at and below an item in name order, with the content of the files.
fn flatten(path: &str, item: &Item) -> Vec<Member> {
    match item {
        Item::Dir(_, items) => {
            let mut all = vec![(path.to_owned(), Vec::new())];
            for (name, item) in items {
                all.extend(flatten(&format!("{path}/{}", shown(name)), item));
            }
            all
        }
        Item::File(_, content) => vec![(path.to_owned(), content.clone())],
        _ => vec![(path.to_owned(), Vec::new())],
    }
}

fn paths(path: &str, item: &Item) -> Vec<String> {
    flatten(path, item).into_iter().map(|(path, _)| path).collect()
}

/// `requests` returns the number of requests for an input of the given size.
pub(super) async fn assert_scales(size: usize, requests: impl AsyncFn(usize) -> usize) {
    let few = requests(size).await;
    let many = requests(10 * size).await;
    assert!(
        many <= 2 * few,
        "{few} requests, and {many} for ten times the input"
    );
}

/// Restores an item from a store that counts as remote, and verifies the result.
pub(super) async fn restore_remotely(item: &Item) -> Arc<Counts> {
    let (snapshot, counts) = counted(&mut Repo::new(), &[("/t", item.clone())]).await;
    counts.is_remote.store(true, Relaxed);
    let to = tempfile::tempdir().unwrap();
    restore(&snapshot, to.path(), RestoreOptions::default())
        .await
        .unwrap();
    assert_same(&to.path().join("t"), item);
    counts
}

async fn walked_paths(snapshot: &Snapshot) -> Vec<String> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&seen);
    let visit = move |found: TreeEntry| {
        sink.lock().push(shown(&found.path));
        ControlFlow::Continue(())
    };
    snapshot.walk(b"", visit).await.unwrap();
    std::mem::take(&mut *seen.lock())
}

/// Archives `/t`. Returns the outcome, and the names and the content of the complete members.
async fn archive(snapshot: &Snapshot) -> (Result<()>, Vec<Member>) {
    let this = snapshot.clone();
    let writing = snapshot.reader().blocking(move |opener| {
        let mut bytes: Vec<u8> = Vec::new();
        let outcome = this.write_exact_tar(opener, b"/t", &Progress::default(), &mut bytes);
        Ok((outcome, bytes))
    });
    let (outcome, bytes) = writing.await.unwrap();
    let mut members = Vec::new();
    let mut rest = &bytes[..];
    while let Some((header, after)) = rest.split_at_checked(512)
        && header[0] != 0
    {
        let name = str::from_utf8(&header[..100]).unwrap().trim_end_matches('\0');
        let len = usize::from_str_radix(str::from_utf8(&header[124..135]).unwrap(), 8).unwrap();
        let Some(content) = after.get(..len) else { break };
        members.push((name.to_owned(), content.to_vec()));
        rest = &after[len.next_multiple_of(512)..];
    }
    (outcome, members)
}

#[tokio::test]
async fn a_recursive_listing_takes_few_requests() {
    assert_scales(10, async |branches| {
        let item = tree(branches, 0);
        let (snapshot, counts) = counted(&mut Repo::new(), &[("/t", item.clone())]).await;
        assert_eq!(walked_paths(&snapshot).await, paths("/t", &item));
        assert_eq!(counts.nodes.load(Relaxed), 1 + branches * DEPTH);
        counts.requests.load(Relaxed)
    })
    .await;
}

#[tokio::test]
async fn a_listing_fetches_no_file_nodes() {
    let mut repo = Repo::new();
    repo.chunk_len = 1;
    let item = tree(3, 0);
    let (snapshot, counts) = counted(&mut repo, &[("/t", item.clone())]).await;
    assert_eq!(walked_paths(&snapshot).await, paths("/t", &item));
    assert_eq!(counts.nodes.load(Relaxed), 1 + 3 * DEPTH);
}

#[tokio::test]
async fn a_wide_directory_is_listed_and_compared_with_few_requests() {
    assert_scales(1500, async |links| {
        let wide = |target: &str| {
            let items = (0..links).map(|n| (format!("{n:05}").into_bytes(), link(target)));
            [("/t", Item::Dir(0o755, items.collect()))]
        };
        let (before, after, counts) = pair(&mut Repo::new(), &wide("a"), &wide("b")).await;
        assert_eq!(before.list(b"/t").await.unwrap().len(), links);
        assert_eq!(differences(&before, &after).await.len(), links);
        counts.requests.load(Relaxed)
    })
    .await;
}

async fn differences(before: &Snapshot, after: &Snapshot) -> Vec<String> {
    let lines = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&lines);
    let visit = move |difference: Difference| {
        sink.lock().push(match difference {
            Difference::Added(found) => format!("+{}", shown(&found.path)),
            Difference::Removed(found) => format!("-{}", shown(&found.path)),
            Difference::Changed { path, .. } => format!("~{}", shown(&path)),
        });
        ControlFlow::Continue(())
    };
    compare(before, after, visit).await.unwrap();
    std::mem::take(&mut *lines.lock())
}

#[tokio::test]
async fn a_comparison_takes_few_requests() {
    assert_scales(10, async |branches| {
        // Half of the branches change, and the others are new.
        let old = tree(branches / 2, 0);
        let new = tree(branches, 1);
        let old_paths = paths("/t", &old);
        let expected = paths("/t", &new).into_iter().filter_map(|path| {
            if old_paths.contains(&path) {
                path.ends_with("/f0").then(|| format!("~{path}"))
            } else {
                Some(format!("+{path}"))
            }
        });
        let expected: Vec<String> = expected.collect();
        let (before, after, counts) = pair(&mut Repo::new(), &[("/t", old)], &[("/t", new)]).await;
        assert_eq!(differences(&before, &after).await, expected);
        counts.requests.load(Relaxed)
    })
    .await;
}

#[tokio::test]
async fn a_search_takes_few_requests() {
    assert_scales(10, async |branches| {
        let old = [("/t", tree(branches, 0))];
        let new = [("/t", tree(branches, 1))];
        let (before, after, counts) = pair(&mut Repo::new(), &old, &new).await;
        let versions = find::find(vec![before, after], find::Query::new(b"f0"))
            .await
            .unwrap();
        assert_eq!(versions.found.len(), 2 * branches * DEPTH);
        counts.requests.load(Relaxed)
    })
    .await;
}

#[tokio::test]
async fn a_scan_for_deletions_takes_few_requests() {
    assert_scales(5, async |count| {
        let mut repo = Repo::new();
        let mut roots = Vec::new();
        for version in 1..=count as u8 {
            // The third snapshot has lost a branch.
            let item = tree(if version < 3 { 3 } else { 2 }, version);
            roots.push(repo.root(SnapshotId([version; 16]), &[("/t", item)]));
        }
        let (snapshots, counts) = open_counted(&repo, &roots).await;
        let query = events::Query {
            since: 0,
            until: 10,
            threshold: Some(1),
            deadline: None,
        };
        let findings = scan_files(&snapshots, Findings::new(query)).await.unwrap();
        let damage = findings.events().flat_map(|event| &event.damage);
        let deleted: Vec<_> = damage.map(|lost| (lost.name.as_str(), lost.count)).collect();
        assert_eq!(deleted, [("/t/002", Some((DEPTH * FILES) as u64))]);
        assert!(findings.omissions().is_empty());
        counts.requests.load(Relaxed)
    })
    .await;
}

#[tokio::test]
async fn a_restore_takes_few_requests() {
    assert_scales(15, async |branches| {
        restore_remotely(&tree(branches, 0)).await.requests.load(Relaxed)
    })
    .await;
}

#[tokio::test]
async fn an_archive_takes_few_requests() {
    assert_scales(10, async |branches| {
        let item = tree(branches, 0);
        let (snapshot, counts) = counted(&mut Repo::new(), &[("/t", item.clone())]).await;
        let (outcome, members) = archive(&snapshot).await;
        outcome.unwrap();
        assert!(members == flatten("t", &item));
        counts.requests.load(Relaxed)
    })
    .await;
}

#[tokio::test]
async fn an_archive_that_exceeds_the_read_ahead_is_complete() {
    // `b` and `e` have the same content, and `d` has a file node.
    let item = dir([
        ("a", file(noise(1, 5 << 20))),
        ("b", file(noise(2, 3000))),
        ("c", file("")),
        ("d", file(noise(3, 9 << 20))),
        ("e", file(noise(2, 3000))),
        ("f", file(noise(4, 5 << 20))),
        ("g", file(noise(1, 5 << 20))),
    ]);
    let (snapshot, _) = counted(&mut Repo::new(), &[("/t", item.clone())]).await;
    let (outcome, members) = archive(&snapshot).await;
    outcome.unwrap();
    assert!(members == flatten("t", &item));
}

#[tokio::test]
async fn an_archive_ends_at_the_first_damage() {
    let lost_dir = dir_of(ChunkId([9; 32]));
    let cases = [
        (missing_file(), lost_dir.clone(), &["t", "t/a"][..]),
        (lost_dir, missing_file(), &["t", "t/a", "t/b"][..]),
    ];
    for (first, second, expected) in cases {
        let item = dir([("a", file("a")), ("b", first), ("c", file("c")), ("d", second)]);
        let (snapshot, _) = counted(&mut Repo::new(), &[("/t", item)]).await;
        let (outcome, members) = archive(&snapshot).await;
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("/t/b"), "{error}");
        let names: Vec<&str> = members.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, expected);
    }
}

/// Accepts its first bytes only after a number of requests have been made.
struct AwaitsRequests(Arc<Counts>, usize);

impl io::Write for AwaitsRequests {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for _ in 0..6_000 {
            if self.0.requests.load(Relaxed) >= self.1 {
                return Ok(bytes.len());
            }
            thread::park_timeout(Duration::from_millis(10));
        }
        Err(io::Error::other("the later regions were not requested"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn three_regions_of_a_file_are_requested_before_the_first_is_written() {
    let content = noise(1, 5 * REGION_BYTES / 2);
    let (snapshot, counts) = counted(&mut Repo::new(), &[("/f", file(content))]).await;
    let before = counts.requests.load(Relaxed);
    snapshot.read_file(b"/f", io::sink()).await.unwrap();
    let after = counts.requests.load(Relaxed);
    assert!(after - before >= 3);
    let out = AwaitsRequests(counts, after + (after - before));
    snapshot.read_file(b"/f", out).await.unwrap();
}
