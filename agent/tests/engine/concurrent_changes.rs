//! Tests files that change while they are read, and directories that are replaced during a backup.

use crate::fixture::{Host, MemoryRemote, noise, spec};
use bytes::Bytes;
use holdfast_core::{ChunkId, PackId, Result};
use holdfast_driver_postgres::selection::ClusterRules;
use holdfast_engine::{
    engine,
    remote::Remote,
    selection::{Excludes, Root, Rules, Selection},
};
use holdfast_postgres::{PgVersion, Place};
use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Once},
};

const MIB: u64 = 1 << 20;

#[test]
fn holes_of_live_files_are_read() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("base/5")).unwrap();
    let file = fs::File::create(dir.path().join("base/5/16384")).unwrap();
    file.set_len(5 * MIB).unwrap();
    file.write_all_at(&noise(1, 8192), 3 * MIB).unwrap();
    let host = Host::new();
    let run = |rules| {
        let root = Root::at("/tree", dir.path(), rules).unwrap();
        let settings = host.settings_of(Selection::of_roots(vec![root], &[]));
        let stats = Arc::<engine::Stats>::default();
        let caches = host.caches();
        let remote = host.remote.clone();
        let outcome = engine::run(settings, remote, caches, Arc::clone(&stats), Arc::default()).unwrap();
        let tree = host.stored_tree(&outcome);
        assert_eq!(
            tree[Path::new("base/5/16384")].2,
            fs::read(dir.path().join("base/5/16384")).unwrap()
        );
        stats.snapshot().bytes_read
    };
    // Files of a running PostgreSQL cluster are read in full, holes included. Ordinary files are not.
    let cluster = ClusterRules::new(PgVersion::V15, Place::DataDirectory, "data".into(), 131_072, None);
    assert_eq!(run(Rules::Database(Box::new(cluster))), 5 * MIB);
    let ordinary_bytes_read = run(Rules::Ignore(Excludes::default()));
    assert!(
        ordinary_bytes_read < 5 * MIB,
        "the file has holes here: {ordinary_bytes_read}"
    );
}

/// A `Remote` that replaces the directory `dir` with a file once some of its files have been read.
struct DirReplacingRemote {
    inner: MemoryRemote,
    dir: PathBuf,
    once: Once,
}

impl Remote for DirReplacingRemote {
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
        self.once.call_once(|| {
            fs::remove_dir_all(&self.dir).unwrap();
            fs::write(&self.dir, b"").unwrap();
        });
        self.inner.known(ids)
    }

    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        self.inner.fetch(ids)
    }

    fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()> {
        self.inner.upload(pack, bytes)
    }
}

#[test]
fn files_of_a_replaced_directory_count_as_unreadable_not_vanished() {
    let base = tempfile::tempdir().unwrap();
    let dir = base.path().join("dir");
    fs::create_dir(&dir).unwrap();
    for n in 0..600_u64 {
        fs::write(dir.join(n.to_string()), noise(n, 100)).unwrap();
    }
    let host = Host::new();
    let remote = Arc::new(DirReplacingRemote {
        inner: MemoryRemote::default(),
        dir,
        once: Once::new(),
    });
    let mut settings = host.settings(&spec(base.path()));
    settings.workers = 1;
    let stats = Arc::<engine::Stats>::default();
    let outcome = engine::run(
        settings,
        remote,
        host.caches(),
        Arc::clone(&stats),
        Arc::default(),
    );
    let (outcome, counts) = (outcome.unwrap(), stats.snapshot());
    assert_eq!(
        (counts.files + counts.unreadable, counts.files_vanished),
        (600, 0)
    );
    assert!(counts.unreadable > 0);
    assert_eq!(outcome.left_out, counts.unreadable);
}
