//! Tests pack uploads: they overlap with packing, their concurrency is limited, and a refused pack fails the run.

use crate::fixture::{Host, MemoryRemote, noise, spec};
use bytes::Bytes;
use holdfast_core::{
    ChunkId, PackId, Result, fault,
    limits::{PACK_TARGET, UPLOADS_IN_FLIGHT},
};
use holdfast_engine::{engine, remote::Remote};
use parking_lot::{Condvar, Mutex};
use std::{fs, path::Path, sync::Arc, time::Duration};

/// Approximate number of packs per run.
const PACKS: usize = 6;
/// A generous timeout, which only keeps a failing test from hanging.
const TIMEOUT: Duration = Duration::from_secs(60);

fn write_source_files(dir: &Path) {
    let files = 4 * PACKS;
    for n in 0..files {
        fs::write(dir.join(n.to_string()), noise(n as u64, PACK_TARGET / 4)).unwrap();
    }
}

/// A `Remote` that counts concurrent uploads. The first uploads block until the concurrency limit is reached.
#[derive(Default)]
struct CountingRemote {
    inner: MemoryRemote,
    /// The current and the peak number of concurrent uploads.
    counts: Mutex<(usize, usize)>,
    changed: Condvar,
}

impl Remote for CountingRemote {
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
        self.inner.known(ids)
    }

    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        self.inner.fetch(ids)
    }

    fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()> {
        let mut counts = self.counts.lock();
        counts.0 += 1;
        counts.1 = counts.1.max(counts.0);
        self.changed.notify_all();
        while counts.1 < UPLOADS_IN_FLIGHT {
            assert!(!self.changed.wait_for(&mut counts, TIMEOUT).timed_out());
        }
        drop(counts);
        self.inner.upload(pack, bytes)?;
        self.counts.lock().0 -= 1;
        Ok(())
    }
}

#[test]
fn concurrent_uploads_reach_but_never_exceed_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    write_source_files(dir.path());
    let host = Host::new();
    let remote = Arc::new(CountingRemote::default());
    let outcome = engine::run(
        host.settings(&spec(dir.path())),
        remote.clone(),
        host.caches(),
        Arc::default(),
        Arc::default(),
    );
    assert_eq!(outcome.unwrap().problems.len(), 0);
    assert_eq!(*remote.counts.lock(), (0, UPLOADS_IN_FLIGHT));
}

/// A `Remote` that accepts `remaining` packs and refuses the rest.
struct RefusingRemote {
    inner: MemoryRemote,
    remaining: Mutex<usize>,
}

impl Remote for RefusingRemote {
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
        self.inner.known(ids)
    }

    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        self.inner.fetch(ids)
    }

    fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()> {
        let mut remaining = self.remaining.lock();
        *remaining = remaining
            .checked_sub(1)
            .ok_or_else(|| fault::invalid("no more packs"))?;
        drop(remaining);
        self.inner.upload(pack, bytes)
    }
}

/// A `Remote` that panics in `upload` if `in_upload` is set, and otherwise in `known`.
struct PanickingRemote {
    inner: MemoryRemote,
    in_upload: bool,
}

impl Remote for PanickingRemote {
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
        assert!(self.in_upload, "injected panic");
        self.inner.known(ids)
    }

    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        self.inner.fetch(ids)
    }

    fn upload(&self, _: PackId, _: Bytes) -> Result<()> {
        panic!("injected panic")
    }
}

#[test]
fn a_panicking_thread_fails_the_run() {
    let dir = tempfile::tempdir().unwrap();
    write_source_files(dir.path());
    // `name` is the prefix of the panicking thread's name, which the error must mention.
    for (in_upload, name) in [(false, "backup-"), (true, "send-")] {
        let host = Host::new();
        let remote = Arc::new(PanickingRemote {
            inner: MemoryRemote::default(),
            in_upload,
        });
        let outcome = engine::run(
            host.settings(&spec(dir.path())),
            remote,
            host.caches(),
            Arc::default(),
            Arc::default(),
        );
        let error = outcome.unwrap_err().to_string();
        assert!(
            error.contains(name) && error.contains("failed; see the log"),
            "{error}"
        );
    }
}

#[test]
fn a_refused_pack_fails_the_run_with_its_error() {
    let dir = tempfile::tempdir().unwrap();
    write_source_files(dir.path());
    // Includes the last pack, which is uploaded after all workers have finished.
    for accepted in [0, 2, PACKS - 1] {
        let host = Host::new();
        let remote = Arc::new(RefusingRemote {
            inner: MemoryRemote::default(),
            remaining: Mutex::new(accepted),
        });
        let outcome = engine::run(
            host.settings(&spec(dir.path())),
            remote,
            host.caches(),
            Arc::default(),
            Arc::default(),
        );
        assert_eq!(outcome.unwrap_err().to_string(), "no more packs");
    }
}
