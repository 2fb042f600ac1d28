//! Tests obstacles to reading intact files (leases, long paths, unwritable caches), and that reading has no side
//! effects.

use crate::fixture::{Host, make_tree, noise, spec};
use holdfast_repo::{Entry, EntryKind};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT};
use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    path::Path,
    process::{Child, Command, Stdio},
};

/// A process that holds a lease on a file, as a file server does for a client, and releases it on request.
struct LeaseHolder(Child);

impl LeaseHolder {
    fn lease(path: &Path) -> Self {
        // Take a write lease, and release it on `SIGIO`. The numbers are `F_SETLEASE` (1024), `F_WRLCK` (1) and
        // `F_UNLCK` (2).
        let script = r#"open(my $f, "+<", $ARGV[0]) or die; $SIG{IO} = sub { fcntl($f, 1024, 2) };
            fcntl($f, 1024, 1) or die "no lease: $!"; $| = 1; print "leased\n"; sleep 60 while 1"#;
        let mut perl = Command::new("perl");
        perl.args(["-e", script]).arg(path).stdout(Stdio::piped());
        let mut child = perl.spawn().unwrap();
        let mut line = String::new();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        out.read_line(&mut line).unwrap();
        assert_eq!(line, "leased\n");
        Self(child)
    }
}

impl Drop for LeaseHolder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn leased_files_are_read_once_the_lease_is_released() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    let leased = ["dir-3/sub/f1", "dir-3/sub/f2", "dir-9/sub/f3", "large"];
    let _servers = leased.map(|name| LeaseHolder::lease(&dir.path().join(name)));
    let mut host = Host::new();
    let (outcome, stats) = host.back_up(&spec(dir.path()));
    let counts = stats.snapshot();
    assert_eq!(
        (counts.files, counts.unreadable),
        (804, 0),
        "{:?}",
        outcome.problems
    );
    let tree = host.stored_tree(&outcome);
    for name in leased {
        assert_eq!(
            tree[Path::new(name)].2,
            fs::read(dir.path().join(name)).unwrap(),
            "{name}"
        );
    }
}

/// Returns the depth and the last entry of a chain of nested directories.
fn deepest(host: &Host, top: &Entry) -> (usize, Entry) {
    let (mut entry, mut depth) = (top.clone(), 0);
    while let EntryKind::Dir { node, .. } = entry.kind {
        entry = host.entries(node).pop().unwrap();
        depth += 1;
    }
    (depth, entry)
}

#[test]
fn paths_longer_than_path_max_are_backed_up() {
    let dir = tempfile::tempdir().unwrap();
    let name = "long ".repeat(40);
    let mut parent: OwnedFd = fs::File::open(dir.path()).unwrap().into();
    for _ in 0..60 {
        rustix::fs::mkdirat(&parent, &name, Mode::RWXU).unwrap();
        parent = rustix::fs::openat(&parent, &name, OFlags::RDONLY, Mode::empty()).unwrap();
    }
    let flags = OFlags::CREATE | OFlags::WRONLY;
    for (name, len) in [("a small file", 9), ("z large file", 3 << 20)] {
        let file = rustix::fs::openat(&parent, name, flags, Mode::RUSR).unwrap();
        std::io::Write::write_all(&mut fs::File::from(file), &noise(1, len)).unwrap();
    }
    rustix::fs::symlinkat("nowhere", &parent, "link").unwrap();
    let mut host = Host::new();
    let (outcome, stats) = host.back_up(&spec(dir.path()));
    let counts = stats.snapshot();
    assert_eq!(
        (counts.files, counts.symlinks, counts.unreadable),
        (2, 1, 0),
        "{:?}",
        outcome.problems
    );
    let (depth, file) = deepest(&host, &outcome.trees[0].entry);
    let EntryKind::File { content, .. } = &file.kind else {
        panic!("{file:?}")
    };
    assert_eq!((depth, host.content(content)), (61, noise(1, 3 << 20)));
    let (again, stats) = host.back_up(&spec(dir.path()));
    assert_eq!(
        (again.trees, stats.snapshot().files_unchanged),
        (outcome.trees, 2)
    );
}

#[test]
fn runs_with_unwritable_caches_are_complete_and_send_nothing_twice() {
    let dir = tempfile::tempdir().unwrap();
    make_tree(dir.path());
    let mut host = Host::new();
    // Directories in place of the cache files make the caches unwritable.
    for cache in ["source.nodes", "source.signatures"] {
        fs::create_dir(host.state.path().join(cache)).unwrap();
    }
    let (first, stats) = host.back_up(&spec(dir.path()));
    assert_eq!((stats.snapshot().files, stats.snapshot().unreadable), (804, 0));
    let (again, stats) = host.back_up(&spec(dir.path()));
    let counts = stats.snapshot();
    assert_eq!(again.trees, first.trees);
    assert_eq!(counts.files_unchanged, 804);
    // Only the node of an empty directory is sent again, because every run sends it without a deduplication lookup.
    assert!(counts.bytes_stored < 300, "{counts:?}");
}

#[test]
fn reading_does_not_update_access_times() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["sub", "sub/small", "sub/large"];
    fs::create_dir(dir.path().join("sub")).unwrap();
    fs::write(dir.path().join("sub/small"), b"small").unwrap();
    fs::write(dir.path().join("sub/large"), noise(1, 3 << 20)).unwrap();
    // An access time so old that an ordinary read would update it, even with the `relatime` mount option.
    let long_ago = Timestamps {
        last_access: Timespec {
            tv_sec: 1000,
            tv_nsec: 0,
        },
        last_modification: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
    };
    for name in names {
        rustix::fs::utimensat(CWD, dir.path().join(name), &long_ago, AtFlags::empty()).unwrap();
    }
    let (_, stats) = Host::new().back_up(&spec(dir.path()));
    assert_eq!(stats.snapshot().bytes_read, (3 << 20) + 5);
    for name in names {
        assert_eq!(
            fs::metadata(dir.path().join(name)).unwrap().atime(),
            1000,
            "{name}"
        );
    }
}

#[test]
fn a_directory_that_became_a_symlink_is_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let (photos, moved) = (dir.path().join("photos"), tempfile::tempdir().unwrap());
    fs::create_dir(&photos).unwrap();
    fs::write(photos.join("beach"), "sun").unwrap();
    let mut host = Host::new();
    let _ = host.back_up(&spec(dir.path()));
    fs::remove_dir_all(&photos).unwrap();
    std::os::unix::fs::symlink(moved.path(), &photos).unwrap();
    let (outcome, _) = host.back_up(&spec(dir.path()));
    assert_eq!(outcome.problems.len(), 1);
    let (path, reason) = &outcome.lost[0];
    assert!(
        path.ends_with(b"photos") && reason.contains("with 1 file;"),
        "{reason}"
    );
    let (outcome, _) = host.back_up(&spec(dir.path()));
    assert!(outcome.problems.is_empty() && outcome.lost.is_empty());
}
