//! Tests of a mounted overlay whose writes the kernel caches. They need root.

use super::{DeferredFile, Overlay, PageMap, Pages, Writes, page_map};
use crate::{
    fuse::Mount,
    read::ranges::{ContentCache, RangeReader, StoredFile},
    testing::{Repo, dir, file, noise, snapshot},
};
use rustix::{
    fs::{FileType, Mode},
    mount::{MountFlags, UnmountFlags},
    thread::{CapabilitySet, capabilities, set_capabilities},
};
use std::{
    fs::{self, File},
    io::Write as _,
    os::{
        fd::AsFd as _,
        unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    },
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};
use tempfile::TempDir;

const PAGE: usize = page_map::PAGE as usize;
/// The name and the size of the deferred file.
const TABLE: &str = "table";
const TABLE_LEN: usize = 64 * PAGE;
/// The directory whose files are not cached.
const UNCACHED: &str = "temporary";
/// More than the disk can store.
const EXCESSIVE_LEN: usize = 4 << 20;

/// A file system of 2 MiB.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn new() -> Self {
        let point = tempfile::tempdir().unwrap();
        rustix::mount::mount("test", point.path(), "tmpfs", MountFlags::empty(), c"size=2m").unwrap();
        Self(point)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

struct Fixture {
    // Declared before `_disk`, so that it is unmounted first.
    _mount: Mount,
    _disk: SmallDisk,
    path: PathBuf,
    overlay: Arc<Overlay>,
    stored: Arc<StoredFile>,
    /// How often the overlay has announced a loss.
    losses: Arc<AtomicUsize>,
}

impl Fixture {
    fn new(reader: RangeReader, stored: Arc<StoredFile>) -> Self {
        let disk = SmallDisk::new();
        let path = disk.0.path().canonicalize().unwrap().join("data");
        fs::create_dir(&path).unwrap();
        File::create(path.join(TABLE))
            .unwrap()
            .set_len(stored.size)
            .unwrap();
        let maps = tempfile::tempfile().unwrap();
        maps.set_len(PageMap::stored_len(stored.size)).unwrap();
        let losses = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&losses);
        let pages = Arc::new(Pages::new(reader, maps, false, move || {
            counter.fetch_add(1, SeqCst);
        }));
        let root = File::open(&path).unwrap();
        let table = DeferredFile::load(&pages, root.as_fd(), TABLE.into(), Arc::clone(&stored), 0).unwrap();
        let overlay = Overlay::new(root.into(), vec![Arc::new(table)], &pages, None);
        Self {
            _mount: overlay
                .mount(&path, true, Writes::CachedExcept(UNCACHED.as_bytes()))
                .unwrap(),
            _disk: disk,
            path,
            overlay,
            stored,
            losses,
        }
    }

    /// The content of the deferred file according to its saved page map, as the next mount would show it.
    fn saved_table(&self) -> Vec<u8> {
        let pages = &self.overlay.pages;
        let root = self.overlay.root.as_fd();
        let table = DeferredFile::load(pages, root, TABLE.into(), Arc::clone(&self.stored), 0).unwrap();
        let below = table.open(root).unwrap().unwrap();
        table.read(pages, &below, 0, 2 * TABLE_LEN).unwrap()
    }
}

fn original() -> Vec<u8> {
    noise(1, TABLE_LEN)
}

async fn with_overlay(test: fn(&Fixture)) {
    with_overlay_after(|| {}, test).await;
}

/// `prepare` runs on the thread that then mounts the overlay.
async fn with_overlay_after(prepare: fn(), test: fn(&Fixture)) {
    let trees = [("/data", dir([(TABLE, file(original()))]))];
    let (snapshot, _store) = snapshot(&mut Repo::new(), &trees).await;
    let found = snapshot.lookup(b"/data/table").await.unwrap();
    let stored = StoredFile::of(&found.entry).unwrap();
    let reader = RangeReader::new(snapshot.reader(), &ContentCache::new().unwrap());
    let running = tokio::task::spawn_blocking(move || {
        prepare();
        test(&Fixture::new(reader, stored));
    });
    running.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_writes_share_a_request_and_are_saved_by_a_sync() {
    with_overlay(|fixture| {
        let table = File::options()
            .write(true)
            .open(fixture.path.join(TABLE))
            .unwrap();
        for value in 1..=200 {
            table.write_all_at(&[value; PAGE], page_map::PAGE).unwrap();
        }
        table.sync_data().unwrap();
        assert!(fixture.overlay.pages.requests.load(SeqCst) < 100);
        let mut expected = original();
        expected[PAGE..2 * PAGE].fill(200);
        assert!(fixture.saved_table() == expected);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_pages_truncations_and_appends_keep_the_other_content() {
    with_overlay(|fixture| {
        let path = fixture.path.join(TABLE);
        let mut expected = original();
        let table = File::options().write(true).open(&path).unwrap();
        // The kernel reads around the first write. It sends half of a missing page for the second.
        for range in [
            5 * PAGE + 7..5 * PAGE + 10,
            30 * PAGE..30 * PAGE + PAGE / 2,
            60 * PAGE..61 * PAGE,
        ] {
            expected[range.clone()].fill(1);
            table
                .write_all_at(&expected[range.clone()], range.start as u64)
                .unwrap();
        }
        table.set_len(50 * page_map::PAGE + 3).unwrap();
        expected.truncate(50 * PAGE + 3);
        let mut appending = File::options().append(true).open(&path).unwrap();
        appending.write_all(b"appended").unwrap();
        expected.extend_from_slice(b"appended");
        assert!(fs::read(&path).unwrap() == expected);

        // A server with `fsync = off` only closes its files.
        drop(appending);
        drop(table);
        fixture.overlay.sync().unwrap();
        assert!(fixture.saved_table() == expected);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_times_of_removed_files_cause_no_errors() {
    with_overlay(|fixture| {
        let root = File::open(&fixture.path).unwrap();
        let path = fixture.path.join("removed");
        let mut open = File::create(&path).unwrap();
        open.write_all(b"before").unwrap();
        fs::remove_file(&path).unwrap();
        open.write_all(b"after").unwrap();
        open.sync_all().unwrap();

        fs::remove_file(fixture.path.join(TABLE)).unwrap();
        rustix::fs::syncfs(&root).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_opened_read_or_synced_after_a_lost_write() {
    with_overlay(|fixture| {
        let table = File::open(fixture.path.join(TABLE)).unwrap();
        let path = fixture.path.join("large");
        // Closing the file sends the cached data.
        let _ = fs::write(&path, vec![1; EXCESSIVE_LEN]);
        assert_eq!(fixture.losses.load(SeqCst), 1);
        let error = fixture.overlay.pages.last_error().unwrap();
        assert!(error.contains("No space left"), "{error}");
        assert!(File::open(&path).is_err());
        assert!(table.read_exact_at(&mut [0; PAGE], 0).is_err());
        assert!(table.sync_all().is_err());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_without_privileges_writes_files_that_were_read_only() {
    let obey_modes = || {
        let mut sets = capabilities(None).unwrap();
        sets.effective.remove(CapabilitySet::DAC_OVERRIDE);
        set_capabilities(None, sets).unwrap();
    };
    with_overlay_after(obey_modes, |fixture| {
        let path = fixture.path.join("server.key");
        let mut key = File::options()
            .write(true)
            .create_new(true)
            .mode(0o400)
            .open(&path)
            .unwrap();
        key.write_all(b"key").unwrap();
        key.sync_all().unwrap();
        assert_eq!(key.metadata().unwrap().mode() & 0o777, 0o400);

        let path = fixture.path.join("server.crt");
        // Created below the mount, so that the overlay has no writable handle.
        let below = fixture.overlay.entry(b"server.crt").unwrap();
        rustix::fs::mknodat(&below.dir, "server.crt", FileType::RegularFile, Mode::RUSR, 0).unwrap();
        let reader = File::open(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let mut writer = File::options().write(true).open(&path).unwrap();
        writer.write_all(b"certificate").unwrap();
        writer.sync_all().unwrap();
        assert_eq!(std::io::read_to_string(reader).unwrap(), "certificate");
        assert_eq!(fixture.losses.load(SeqCst), 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uncached_file_that_fills_the_disk_fails_only_its_writer() {
    with_overlay(|fixture| {
        fs::create_dir(fixture.path.join(UNCACHED)).unwrap();
        let path = fixture.path.join(UNCACHED).join("sort");
        let error = fs::write(&path, vec![1; EXCESSIVE_LEN]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
        fs::write(&path, "rows").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"rows");
        assert!(fs::read(fixture.path.join(TABLE)).unwrap() == original());
        assert_eq!(fixture.losses.load(SeqCst), 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_during_recovery_keeps_the_writes_that_are_still_cached() {
    with_overlay(|fixture| {
        let table = File::options()
            .write(true)
            .open(fixture.path.join(TABLE))
            .unwrap();
        table.write_all_at(&[1; PAGE], 0).unwrap();
        assert!(fixture.overlay.fill(|| false));
        assert_eq!(fixture.overlay.files[0].missing_bytes(), 0);
        table.sync_all().unwrap();
        let mut expected = original();
        expected[..PAGE].fill(1);
        assert!(fixture.saved_table() == expected);
    })
    .await;
}
