//! Tests that a directory tree is stored completely, and that later runs store only the changes.

use crate::fixture::{Host, make_tree, noise, real_tree, spec};
use holdfast_core::{ChunkId, ErrorKind};
use holdfast_engine::{engine, selection::Selection};
use holdfast_proto::v1::FilesSpec;
use holdfast_repo::{EntryKind, LeftOut};
use std::{
    collections::HashSet,
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

#[test]
fn a_tree_is_stored_completely_and_later_runs_send_only_changes() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    let mut host = Host::new();
    let (outcome, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(host.stored_tree(&outcome), real_tree(dir.path()));
    let counts = stats.snapshot();
    assert_eq!((counts.files, counts.symlinks, counts.unreadable), (804, 1, 0));
    assert!(counts.files_unchanged == 0 && counts.bytes > 23_000_000);

    let (again, stats) = host.back_up(&spec(dir.path()));
    let counts = stats.snapshot();
    assert_eq!(again.trees, outcome.trees, "an unchanged tree is the same tree");
    assert_eq!(
        (counts.files_unchanged, counts.bytes_read, counts.packs),
        (804, 0, 0)
    );
    assert_eq!(*host.remote.fetched.lock(), 0, "nodes come from the cache");

    fs::write(dir.path().join("dir-3/sub/f5"), b"changed").unwrap();
    fs::remove_file(dir.path().join("dir-4/sub/f6")).unwrap();
    let (changed, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(host.stored_tree(&changed), real_tree(dir.path()));
    let counts = stats.snapshot();
    assert_eq!(
        (counts.files, counts.files_unchanged, counts.bytes_read),
        (803, 802, 7)
    );
}

#[test]
fn losing_the_cache_only_causes_extra_fetches() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    let mut host = Host::new();
    let (first, _) = host.back_up(&spec(dir.path()));
    fs::write(host.state.path().join("source.nodes"), noise(1, 5000)).unwrap();
    let (again, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(again.trees, first.trees);
    assert_eq!(stats.snapshot().bytes_read, 0);
    assert!(*host.remote.fetched.lock() > 20);
}

#[test]
fn chunks_that_the_remote_lost_are_sent_again() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    let mut host = Host::new();
    let (first, _) = host.back_up(&spec(dir.path()));
    let everything: HashSet<ChunkId> = host.remote.blobs.lock().keys().copied().collect();
    let lost: HashSet<ChunkId> = everything.iter().copied().filter(|id| id.0[0] % 3 == 0).collect();
    host.remote.blobs.lock().retain(|id, _| !lost.contains(id));
    let (again, _) = host.back_up_missing(&spec(dir.path()), lost);
    assert_eq!(again.trees, first.trees);
    assert_eq!(host.stored_tree(&again), real_tree(dir.path()));
}

#[test]
fn excluded_paths_and_holdfast_stores_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    fs::create_dir(dir.path().join("store")).unwrap();
    fs::create_dir(dir.path().join("store/packs")).unwrap();
    fs::write(dir.path().join("store/holdfast-store.toml"), b"x").unwrap();
    let mut host = Host::new();
    let exclude = vec!["large".into(), "/dir-1*/".into()];
    let (outcome, _) = host.back_up(&FilesSpec {
        exclude,
        ..spec(dir.path())
    });
    let tree = host.stored_tree(&outcome);
    assert!(!tree.keys().any(|path| path.starts_with("large")
        || path.starts_with("dir-1")
        || path.starts_with("store/packs")));
    assert!(tree.contains_key(Path::new("dir-2/sub/f1")));

    // The snapshot records what it omits on purpose.
    let top = &outcome.trees[0].entry;
    let recorded = top
        .attributes
        .as_ref()
        .and_then(|attributes| attributes.excludes.as_deref());
    assert_eq!(recorded, Some(&["large".to_owned(), "/dir-1*/".to_owned()][..]));
    let left_out = |host: &Host, outcome: &engine::Outcome| {
        let EntryKind::Dir { node, .. } = outcome.trees[0].entry.kind else {
            panic!("not a directory")
        };
        let marked = host.entries(node).into_iter();
        let marked = marked.filter_map(|entry| Some((entry.name.clone(), entry.left_out()?)));
        marked.collect::<Vec<_>>()
    };
    assert_eq!(left_out(&host, &outcome), [(b"store".to_vec(), LeftOut::Own)]);
    assert!(outcome.unused_excludes.is_empty());

    // The directory is no longer a store, so its mark is dropped. A pattern that matches nothing is reported.
    fs::remove_file(dir.path().join("store/holdfast-store.toml")).unwrap();
    let (outcome, _) = host.back_up(&FilesSpec {
        exclude: vec!["nothing".into()],
        ..spec(dir.path())
    });
    assert_eq!(left_out(&host, &outcome), []);
    assert_eq!(host.stored_tree(&outcome), real_tree(dir.path()));
    assert_eq!(outcome.unused_excludes, ["nothing"]);
}

#[test]
fn a_missing_root_is_reported_and_the_others_are_saved() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), b"x").unwrap();
    let missing = dir.path().join("stick").to_str().unwrap().to_owned();
    let mut both = spec(dir.path());
    both.roots.insert(0, missing.clone());
    both.exclude = vec!["*.tmp".into()];
    let mut host = Host::new();
    let (outcome, stats) = host.back_up(&both);
    assert_eq!(host.stored_tree(&outcome), real_tree(dir.path()));
    assert_eq!(outcome.problems[0].path, missing.as_bytes());
    assert_eq!((stats.snapshot().unreadable, outcome.left_out), (1, 1));
    assert!(
        outcome.unused_excludes.is_empty(),
        "the pattern may be meant for the missing root"
    );

    both.roots = vec![missing.clone(), format!("{missing}-2")];
    let error = Selection::open(&both, &["/".into()], &[]).unwrap_err();
    let text = error.to_string();
    assert_eq!(error.kind, ErrorKind::NotFound);
    assert!(text.contains(&missing) && text.contains("1 other root"), "{text}");
}

#[test]
fn each_root_becomes_a_tree_even_if_it_is_a_file() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let roots = vec![path("dir-5"), path("large"), path("dir-6")];
    let mut host = Host::new();
    let (outcome, _) = host.back_up(&FilesSpec {
        roots: roots.clone(),
        ..FilesSpec::default()
    });
    let paths: Vec<_> = outcome
        .trees
        .iter()
        .map(|tree| String::from_utf8(tree.path.clone()).unwrap())
        .collect();
    assert_eq!(paths, roots);
    let EntryKind::File { content, .. } = &outcome.trees[1].entry.kind else {
        panic!("not a file")
    };
    assert_eq!(host.content(content), fs::read(dir.path().join("large")).unwrap());
}

#[test]
fn a_file_that_changes_all_the_time_is_stored_and_marked() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("busy");
    fs::write(&path, noise(1, 20 << 20)).unwrap();
    fs::write(dir.path().join("calm"), b"calm").unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let (path, stop) = (path.clone(), Arc::clone(&stop));
        std::thread::spawn(move || {
            let file = fs::OpenOptions::new().write(true).open(path).unwrap();
            let mut round = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                std::os::unix::fs::FileExt::write_all_at(&file, &round.to_le_bytes(), round * 8 % (20 << 20))
                    .unwrap();
                round += 1;
            }
        })
    };
    let mut host = Host::new();
    let (outcome, stats) = host.back_up(&spec(dir.path()));
    stop.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    let EntryKind::Dir { node, .. } = outcome.trees[0].entry.kind else {
        panic!("not a directory")
    };
    let marks: Vec<_> = host
        .entries(node)
        .iter()
        .map(|entry| entry.changed_while_read)
        .collect();
    assert_eq!(marks, [true, false]);
    assert_eq!(stats.snapshot().files_changing, 1);
    assert_eq!(
        stats.snapshot().unreadable,
        0,
        "a busy file does not make a run partial"
    );
}

#[test]
fn a_cancelled_run_ends_with_an_error() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    let host = Host::new();
    let cancel = Arc::new(AtomicBool::new(true));
    let settings = host.settings(&spec(dir.path()));
    let outcome = engine::run(
        settings,
        host.remote.clone(),
        host.caches(),
        Arc::default(),
        cancel,
    );
    assert!(outcome.is_err());
}
