//! Restores refs from snapshots of real repositories, and counts the chunks fetched and the objects transferred.

use crate::restore::{
    Git, GitRestorer,
    manifest::{self, Manifest, Repository},
    program::memory_file,
};
use holdfast_restore::{
    RestoreOptions, Result, restorer,
    testing::{self, Item, noise},
};
use std::{
    fs,
    io::Write as _,
    os::unix::{ffi::OsStringExt as _, fs::PermissionsExt as _},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};
use tempfile::TempDir;

const CHUNK_LEN: usize = 16 << 10;
/// The chunks of an incompressible file in the first commit.
const LARGE_CHUNKS: usize = 128;
/// `topic` adds three commits to `main`, each with two trees and a blob.
const TOPIC_OBJECTS: usize = 12;
/// The most that a restore of `topic` may read: a third of the large file.
const TOPIC_BYTES_MAX: usize = LARGE_CHUNKS * CHUNK_LEN / 3;

struct Bare {
    dir: TempDir,
    git: Git,
}

impl Bare {
    fn empty(format: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
        let git = Git::new(dir.path(), &Arc::default());
        let bare = Self { dir, git };
        bare.run(&format!(
            "init --quiet --bare --template= --object-format={format}"
        ));
        bare
    }

    /// Has two commits on `main`, as loose objects. Their IDs are the same in every repository.
    fn with_main(format: &str) -> Self {
        let bare = Self::empty(format);
        let large = change("large", &noise(1, LARGE_CHUNKS * CHUNK_LEN));
        bare.commit("main", None, &[large, version(0)].concat());
        bare.commit("main", Some("main"), &version(1));
        bare
    }

    /// Also has `topic`, with a submodule, and the annotated tag `v1` of it.
    fn with_topic(format: &str) -> Self {
        let bare = Self::with_main(format);
        let absent = "1".repeat(bare.run("rev-parse main").len());
        let submodule = format!("M 160000 {absent} module\n").into_bytes();
        bare.commit("topic", Some("main"), &[submodule, version(2)].concat());
        bare.commit("topic", Some("topic"), &version(3));
        bare.commit("topic", Some("topic"), &version(4));
        bare.import(b"tag v1\nfrom refs/heads/topic^0\ntagger T <t@example.org> 1 +0000\ndata 0\n");
        bare
    }

    fn commit(&self, branch: &str, parent: Option<&str>, changes: &[u8]) {
        let from = parent.map_or_else(String::new, |parent| format!("from refs/heads/{parent}^0\n"));
        let header =
            format!("commit refs/heads/{branch}\ncommitter T <t@example.org> 1 +0000\ndata 0\n{from}");
        self.import(&[header.as_bytes(), changes].concat());
    }

    fn import(&self, stream: &[u8]) {
        let input = memory_file(stream).unwrap();
        let arguments = ["fast-import", "--quiet"];
        self.git.run_with(&arguments, Some(input), None).unwrap();
    }

    fn run(&self, line: &str) -> String {
        self.git.line(&line.split(' ').collect::<Vec<_>>()).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, line: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{line}\n")).unwrap();
    }

    /// Deletes a loose object, and returns its path.
    fn lose(&self, revision: &str) -> PathBuf {
        let id = self.run(&format!("rev-parse {revision}"));
        let path = self.path(&format!("objects/{}/{}", &id[..2], &id[2..]));
        fs::remove_file(&path).unwrap();
        path
    }

    /// The number of objects in packs. A target has none before a restore.
    fn received(&self) -> usize {
        let counts = self.run("count-objects -v");
        let count = counts.lines().find_map(|line| line.strip_prefix("in-pack: "));
        count.unwrap().parse().unwrap()
    }

    fn assert_has(&self, source: &Self, name: &str) {
        let history = format!("rev-list --objects {name}");
        assert_eq!(self.run(&history), source.run(&history));
        self.run("fsck --full");
    }
}

fn change(path: &str, content: &[u8]) -> Vec<u8> {
    let mut change = Vec::new();
    writeln!(change, "M 644 inline {path}\ndata {}", content.len()).unwrap();
    change.extend_from_slice(content);
    change.push(b'\n');
    change
}

fn version(number: usize) -> Vec<u8> {
    change("dir/file", &noise(2, 70_000 - 100 * number))
}

fn item(path: &Path) -> Item {
    if path.is_file() {
        return testing::file(fs::read(path).unwrap());
    }
    let entries = fs::read_dir(path).unwrap().map(|entry| {
        let entry = entry.unwrap();
        (entry.file_name().into_vec(), item(&entry.path()))
    });
    Item::Dir(0o755, entries.collect())
}

/// Restores a ref from a snapshot of `source`, and returns the number of data chunks that were fetched.
async fn restore(source: &Bare, lender: Option<&Bare>, name: &str, target: &Bare) -> Result<usize> {
    let borrowed = format!("{}/pool", manifest::ALTERNATES_DIR);
    let listed = Manifest {
        base: "/srv".into(),
        roots: vec!["/srv/app.git".into()],
        repositories: vec![Repository {
            path: "/srv/app.git".into(),
            alternates: lender.map(|_| borrowed.clone()).into_iter().collect(),
            ..Repository::default()
        }],
    };
    let mut trees: Vec<(&str, Item)> = Vec::new();
    trees.extend(lender.map(|lender| (borrowed.as_str(), item(&lender.path("objects")))));
    trees.push((
        manifest::PATH,
        testing::file(serde_json::to_vec(&listed).unwrap()),
    ));
    trees.push(("/srv/app.git", item(source.dir.path())));
    let mut repo = testing::Repo::new();
    repo.chunk_len = CHUNK_LEN;
    let (snapshot, counts) = testing::counted(&mut repo, &trees).await;

    let scratch = tempfile::tempdir().unwrap();
    fs::set_permissions(scratch.path(), fs::Permissions::from_mode(0o711)).unwrap();
    let request = GitRestorer {
        repository: Some("app".into()),
        reference: Some(name.into()),
        bundle: false,
        temporary_dir: Some(scratch.path().into()),
    };
    let options = RestoreOptions {
        in_place: true,
        ..RestoreOptions::default()
    };
    let restored = restorer::restore(Box::new(request), &snapshot, target.dir.path().into(), options).await;
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
    restored.map(|_| counts.data.load(Ordering::Relaxed))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_ref_needs_no_objects() {
    let source = Bare::with_topic("sha1");
    let target = Bare::with_topic("sha1");
    target.run("update-ref -d refs/heads/topic");
    target.run("update-ref -d refs/tags/v1");
    let fetched = restore(&source, None, "topic", &target).await.unwrap();
    // Only the manifest, HEAD, the configuration and three refs are needed.
    assert!(fetched < TOPIC_OBJECTS, "{fetched}");
    assert_eq!(target.received(), 0);
    target.assert_has(&source, "topic");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_pruned_objects_are_transferred() {
    for (format, packing) in [("sha1", None), ("sha256", Some("repack -adfq"))] {
        let source = Bare::with_topic(format);
        if let Some(packing) = packing {
            source.run(packing);
        }
        let target = Bare::with_main(format);
        let fetched = restore(&source, None, "v1", &target).await.unwrap();
        assert!(fetched * CHUNK_LEN < TOPIC_BYTES_MAX, "{format}: {fetched}");
        assert_eq!(target.received(), TOPIC_OBJECTS + 1, "{format} {packing:?}");
        target.assert_has(&source, "v1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pruned_branch_is_read_from_the_middle_of_a_pack() {
    for (format, by_offset) in [("sha1", true), ("sha256", true), ("sha1", false)] {
        let [source, target] = [(); 2].map(|()| {
            let bare = Bare::with_topic(format);
            // The longest version of the file becomes the delta base of the others, but `topic` does not reach it.
            bare.commit("other", Some("main"), &change("dir/file", &noise(2, 71_000)));
            bare.run(&format!("-c repack.useDeltaBaseOffset={by_offset} repack -adfq"));
            bare
        });
        let blob = memory_file(b"topic:dir/file\n").unwrap();
        let base = (source.git).run_with(&["cat-file", "--batch-check=%(deltabase)"], Some(blob), None);
        assert!(base.unwrap().iter().any(|digit| !b"0\n".contains(digit)));
        for name in ["heads/topic", "heads/other", "tags/v1"] {
            target.run(&format!("update-ref -d refs/{name}"));
        }
        target.run("gc --quiet --prune=now");
        let kept = target.received();

        let fetched = restore(&source, None, "topic", &target).await.unwrap();
        assert!(fetched * CHUNK_LEN < TOPIC_BYTES_MAX, "{format}: {fetched}");
        assert_eq!(target.received(), kept + TOPIC_OBJECTS, "{format}");
        target.assert_has(&source, "topic");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_may_be_spread_over_packs_and_loose_files() {
    let source = Bare::with_topic("sha1");
    source.run("repack -adfq");
    source.commit("topic", Some("topic"), &version(5));
    // The second pack repeats the objects of the first, and the loose objects remain.
    source.run("pack-objects -q --all objects/pack/pack");
    source.commit("topic", Some("topic"), &version(6));
    let target = Bare::with_main("sha1");
    let fetched = restore(&source, None, "topic", &target).await.unwrap();
    assert!(fetched * CHUNK_LEN < TOPIC_BYTES_MAX, "{fetched}");
    assert_eq!(target.received(), TOPIC_OBJECTS + 8);
    target.assert_has(&source, "topic");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tag_of_a_present_commit_is_transferred_alone() {
    let source = Bare::with_topic("sha1");
    source.run("repack -adfq");
    let target = Bare::with_topic("sha1");
    target.lose("v1");
    fs::remove_file(target.path("refs/tags/v1")).unwrap();
    let fetched = restore(&source, None, "v1", &target).await.unwrap();
    assert!(fetched * CHUNK_LEN < TOPIC_BYTES_MAX, "{fetched}");
    assert_eq!(target.received(), 1);
    target.assert_has(&source, "v1");
}

#[tokio::test(flavor = "multi_thread")]
async fn borrowed_objects_are_used_on_both_sides() {
    let source_pool = Bare::with_topic("sha1");
    let source = Bare::empty("sha1");
    source.write("refs/heads/topic", &source_pool.run("rev-parse topic"));
    let target_pool = Bare::with_main("sha1");
    let target = Bare::empty("sha1");
    let borrowed = target_pool.path("objects");
    target.write("objects/info/alternates", borrowed.to_str().unwrap());
    let fetched = restore(&source, Some(&source_pool), "topic", &target)
        .await
        .unwrap();
    assert!(fetched * CHUNK_LEN < TOPIC_BYTES_MAX, "{fetched}");
    assert_eq!(target.received(), TOPIC_OBJECTS);
    target.assert_has(&source_pool, "topic");
}

#[tokio::test(flavor = "multi_thread")]
async fn gaps_below_present_objects_are_filled() {
    let source = Bare::with_topic("sha1");
    for gap in ["damaged", "shallow", "grafted", "replaced", "partial"] {
        let target = Bare::with_main("sha1");
        let main = target.run("rev-parse main");
        let root = target.run("rev-parse main~");
        match gap {
            "shallow" => target.write("shallow", &main),
            "grafted" => target.write("info/grafts", &main),
            "replaced" => drop(target.run("replace --graft main")),
            "partial" => drop(target.run("config remote.origin.promisor true")),
            _ => {}
        }
        target.lose(if gap == "partial" {
            "main:dir/file"
        } else {
            root.as_str()
        });
        restore(&source, None, "topic", &target).await.unwrap();
        assert_eq!(target.received(), TOPIC_OBJECTS + 1, "{gap}");
        for name in ["shallow", "info/grafts"] {
            let _ = fs::remove_file(target.path(name));
        }
        target.assert_has(&source, "topic");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_ref_gets_its_missing_objects() {
    let source = Bare::with_topic("sha1");
    for lost in ["topic", "topic~"] {
        let target = Bare::with_topic("sha1");
        target.lose(lost);
        restore(&source, None, "topic", &target).await.unwrap();
        assert_eq!(target.received(), 1, "{lost}");
        target.assert_has(&source, "topic");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_objects_of_a_truncated_pack_are_replaced() {
    let source = Bare::with_topic("sha1");
    let target = Bare::with_main("sha1");
    let name = target.run("pack-objects -q --all objects/pack/pack");
    target.run("prune-packed");
    let pack = target.path(&format!("objects/pack/pack-{name}.pack"));
    fs::remove_file(&pack).unwrap();
    fs::write(&pack, "PACK").unwrap();
    restore(&source, None, "topic", &target).await.unwrap();
    fs::remove_file(pack.with_extension("idx")).unwrap();
    fs::remove_file(pack).unwrap();
    target.assert_has(&source, "topic");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_packed_blob_is_found_if_it_is_unreferenced_or_the_ref_exists() {
    let source = Bare::with_topic("sha1");
    for deleted in [&["heads/main", "heads/topic", "tags/v1"][..], &[]] {
        let target = Bare::with_topic("sha1");
        let name = target.run("pack-objects -q --all objects/pack/pack");
        target.run("prune-packed");
        for name in deleted {
            target.run(&format!("update-ref -d refs/{name}"));
        }
        let path = target.path(&format!("objects/pack/pack-{name}.pack"));
        let mut pack = fs::read(&path).unwrap();
        pack[LARGE_CHUNKS * CHUNK_LEN / 2] ^= 1;
        fs::remove_file(&path).unwrap();
        fs::write(&path, pack).unwrap();
        restore(&source, None, "topic", &target).await.unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_ref_is_created_above_an_unreadable_blob() {
    let source = Bare::with_topic("sha1");
    let target = Bare::with_main("sha1");
    fs::write(target.lose("main:large"), "").unwrap();
    restore(&source, None, "topic", &target).await.unwrap_err();
    assert_eq!(target.run("for-each-ref refs/heads/topic"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_ref_is_created_above_a_truncated_blob() {
    let source = Bare::with_topic("sha1");
    let target = Bare::with_topic("sha1");
    target.run("update-ref -d refs/heads/topic");
    let path = target.lose("v1:dir/file");
    let name = path.strip_prefix(target.dir.path()).unwrap();
    let intact = fs::read(source.dir.path().join(name)).unwrap();
    fs::write(&path, &intact[..intact.len() / 2]).unwrap();
    restore(&source, None, "topic", &target).await.unwrap_err();
    assert_eq!(target.run("for-each-ref refs/heads/topic"), "");
}
