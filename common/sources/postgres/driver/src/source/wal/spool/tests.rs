//! Tests of a spool in a real directory: round trips, detection of disk damage, and the size limit.

use super::*;
use holdfast_core::VaultId;
use holdfast_postgres::{SegmentSize, WalFile};
use holdfast_repo::PackDirectory;
use std::io::Read as _;

const SYSTEM_ID: u64 = 77;

struct Fixture {
    dir: tempfile::TempDir,
    sealing: Sealing,
}

impl Fixture {
    fn new() -> Self {
        let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
        Self {
            dir: tempfile::tempdir().unwrap(),
            sealing: Sealing {
                keys: Arc::new(keys),
                level: 1,
                workers: 2,
            },
        }
    }

    fn spool(&self, limit: u64) -> Spool {
        Spool::open(
            &self.dir.path().join("spool"),
            Arc::clone(&self.sealing.keys),
            limit,
        )
        .unwrap()
    }

    /// Creates a server file with this name and incompressible content.
    fn file(&self, name: &str, len: usize, seed: u8) -> Candidate {
        let path = self.dir.path().join(name);
        let mut bytes = Vec::with_capacity(len + 32);
        let mut last = [seed; 32];
        while bytes.len() < len {
            last = *self.sealing.keys.data_id(&last).as_bytes();
            bytes.extend_from_slice(&last);
        }
        bytes.truncate(len);
        fs::write(&path, &bytes).unwrap();
        let size = SegmentSize::new(16 << 20).unwrap();
        Candidate::of(WalFile::parse(name, size).unwrap(), &path)
    }

    fn original(&self, name: &str) -> Vec<u8> {
        fs::read(self.dir.path().join(name)).unwrap()
    }
}

fn read_back(spool: &Spool, name: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    spool.copy_out(name, 0)?.read_to_end(&mut bytes).unwrap();
    Ok(bytes)
}

const SEGMENT_1: &str = "000000010000000000000001";
const SEGMENT_2: &str = "000000010000000000000002";
const NEXT_TIMELINE: &str = "000000020000000000000002";
const HISTORY: &str = "00000002.history";

#[test]
fn files_round_trip_in_order_across_a_restart() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    for (name, len) in [
        (SEGMENT_2, 3 << 20),
        (NEXT_TIMELINE, 5),
        (HISTORY, 40),
        (SEGMENT_1, 16 << 20),
    ] {
        spool
            .put(&fixture.sealing, &fixture.file(name, len, 1), SYSTEM_ID)
            .unwrap();
    }
    let order = |spool: &Spool| -> Vec<String> {
        let files = spool.next_batch(10, u64::MAX);
        files.into_iter().map(|(name, _)| name).collect()
    };
    assert_eq!(order(&spool), [SEGMENT_1, SEGMENT_2, HISTORY, NEXT_TIMELINE]);
    assert_eq!(spool.next_batch(10, 17 << 20).len(), 1);
    assert_eq!(spool.next_batch(10, 19 << 20).len(), 2);
    let usage = spool.usage();
    drop(spool);

    fs::write(
        fixture
            .dir
            .path()
            .join("spool")
            .join(format!("{SEGMENT_1}{UNFINISHED_SUFFIX}")),
        b"half",
    )
    .unwrap();
    let spool = fixture.spool(1 << 30);
    assert_eq!(order(&spool), [SEGMENT_1, SEGMENT_2, HISTORY, NEXT_TIMELINE]);
    let reopened = spool.usage();
    assert_eq!((reopened.files, reopened.bytes), (usage.files, usage.bytes));
    for name in [SEGMENT_1, SEGMENT_2, HISTORY, NEXT_TIMELINE] {
        assert!(
            read_back(&spool, name).unwrap() == fixture.original(name),
            "{name}"
        );
        let (spooled, spool_entry) = (spool.read(name).unwrap(), spool.entry(name).unwrap());
        assert_eq!(spooled.metadata.system_id, SYSTEM_ID);
        let sealed = spooled.sealed().unwrap();
        assert_eq!(Some(sealed.content), spool_entry.content);
        let expected = fixture
            .sealing
            .content_hash(&fixture.file(name, spool_entry.len as usize, 1))
            .unwrap();
        assert_eq!(sealed.content, expected);
        for index in 0..spooled.pack_count() {
            let (id, bytes) = spooled.pack(index).unwrap();
            let (new_id, repacked) = spooled.repack(index).unwrap();
            assert_ne!(id, new_id);
            let vault = fixture.sealing.keys.vault();
            let ids = |bytes: &[u8], id| -> Vec<_> {
                let entries = PackDirectory::verify(bytes, id, vault).unwrap().entries;
                entries.iter().map(|entry| entry.id).collect()
            };
            let (before, after) = (ids(&bytes, id), ids(&repacked, new_id));
            assert_eq!(before[..], after[..before.len()]);
        }
        spool.remove(name, spool_entry.generation).unwrap();
        assert_eq!(spool.copy_out(name, 0).unwrap_err().kind, ErrorKind::NotFound);
    }
    assert!(spool.is_empty());
    assert_eq!(spool.usage().bytes, 0);
}

#[test]
fn spool_stays_within_its_limit() {
    let fixture = Fixture::new();
    let spool = fixture.spool(3 << 20);
    let mut kept = 0;
    let refused = loop {
        let name = format!("0000000100000000000000{:02X}", kept + 1);
        match spool.put(&fixture.sealing, &fixture.file(&name, 1 << 20, kept), SYSTEM_ID) {
            Ok(()) => kept += 1,
            Err(error) => break error,
        }
        assert!(spool.usage().bytes <= 3 << 20);
    };
    assert_eq!((kept, refused.kind), (2, ErrorKind::NoSpace));
    assert!(spool.could_fit(1 << 20) && !spool.could_fit(3 << 20));
    // Set-aside files also count towards the limit.
    let (name, entry) = spool.next_batch(1, 0).pop().unwrap();
    spool.set_aside(&name, entry.generation).unwrap();
    let usage = spool.usage();
    assert_eq!((usage.files, usage.aside), (1, 1));
    assert!(!spool.is_empty() && !spool.is_drained());
    let third = fixture.file(NEXT_TIMELINE, 1 << 20, 9);
    assert_eq!(
        spool.put(&fixture.sealing, &third, SYSTEM_ID).unwrap_err().kind,
        ErrorKind::NoSpace
    );
    // An operator removes the set-aside file.
    for ListedFile { path, .. } in list_files(&spool.dir().join(ASIDE_DIR)).unwrap() {
        fs::remove_file(path).unwrap();
    }
    spool.recount_aside().unwrap();
    assert_eq!(spool.usage().aside, 0);
    spool.put(&fixture.sealing, &third, SYSTEM_ID).unwrap();
}

#[test]
fn stale_generation_does_not_remove_a_newer_file() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(SEGMENT_1, 100, 1), SYSTEM_ID)
        .unwrap();
    let first = spool.entry(SEGMENT_1).unwrap().generation;
    spool
        .put(&fixture.sealing, &fixture.file(SEGMENT_1, 200, 2), SYSTEM_ID)
        .unwrap();
    spool.remove(SEGMENT_1, first).unwrap();
    assert_eq!(read_back(&spool, SEGMENT_1).unwrap().len(), 200);
}

#[test]
fn corruption_is_always_detected() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(SEGMENT_1, 3 << 20, 1), SYSTEM_ID)
        .unwrap();
    let path = spool.dir().join(SEGMENT_1);
    let good = fs::read(&path).unwrap();
    let len = good.len();
    // Corrupt every byte of the last kilobyte, which holds all trailers, and a sample of the earlier bytes.
    let near_end = len - 1024..len;
    let before = (0..len - 1024).step_by(50_021);
    for at in before.chain(near_end) {
        let mut bad = good.clone();
        bad[at] ^= 4;
        fs::write(&path, &bad).unwrap();
        let sent = spool.read(SEGMENT_1).and_then(|spooled| {
            spooled.sealed()?;
            (0..spooled.pack_count()).try_for_each(|pack| spooled.pack(pack).map(|_| ()))
        });
        assert_eq!(sent.unwrap_err().kind, ErrorKind::Corrupt, "byte {at}");
        if let Ok(bytes) = read_back(&spool, SEGMENT_1) {
            assert!(bytes == fixture.original(SEGMENT_1), "byte {at}");
        }
    }
    for cut in [0, 1, len / 2, len - 1] {
        fs::write(&path, &good[..cut]).unwrap();
        assert_eq!(
            spool.read(SEGMENT_1).err().map(|e| e.kind),
            Some(ErrorKind::Corrupt),
            "{cut}"
        );
    }
    drop(spool);
    // After a restart, the file is kept and marked as damaged.
    let spool = fixture.spool(1 << 30);
    assert!(spool.entry(SEGMENT_1).unwrap().is_damaged);
    // A file that was copied to another name is rejected.
    fs::write(&path, &good).unwrap();
    fs::copy(&path, spool.dir().join(SEGMENT_2)).unwrap();
    assert_eq!(
        spool.read(SEGMENT_2).err().map(|e| e.kind),
        Some(ErrorKind::Corrupt)
    );
}

fn eight_files(fixture: &Fixture, len: usize) -> Vec<Candidate> {
    let name = |number| format!("0000000100000000000000{number:02X}");
    let file = |number| fixture.file(&name(number), len, number);
    (1..=8).map(file).collect()
}

fn unfinished_count(spool: &Spool) -> usize {
    let names = list_files(spool.dir()).unwrap();
    names
        .iter()
        .filter(|file| file.name.ends_with(UNFINISHED_SUFFIX))
        .count()
}

#[test]
fn batch_stops_at_the_first_failed_file() {
    let fixture = Fixture::new();
    for failing_index in [0, 4, 7] {
        let spool = fixture.spool(1 << 30);
        let files = eight_files(&fixture, 1 << 20);
        let name = files[failing_index].name.to_string();
        // The server modifies the file after it was opened.
        fs::write(fixture.dir.path().join(&name), b"other").unwrap();
        let (added, failed) = spool.put_all(&fixture.sealing, &files, SYSTEM_ID, &|| false);
        assert_eq!(added, failing_index);
        assert!(failed.is_some());
        assert_eq!(
            (spool.usage().files, unfinished_count(&spool)),
            (failing_index as u64, 0)
        );
        let (added, failed) = spool.put_all(
            &fixture.sealing,
            &eight_files(&fixture, 1 << 20)[failing_index..],
            SYSTEM_ID,
            &|| false,
        );
        assert_eq!((added, failed.is_none()), (8 - failing_index, true));
        for file in files {
            let name = file.name.to_string();
            assert!(
                read_back(&spool, &name).unwrap() == fixture.original(&name),
                "{name}"
            );
        }
        assert_eq!(spool.usage().files, 8);
        let spool = fixture.spool(1 << 30);
        for (name, entry) in spool.next_batch(8, u64::MAX) {
            spool.remove(&name, entry.generation).unwrap();
        }
    }
}

#[test]
fn batch_respects_the_limit_and_the_stop_request() {
    let fixture = Fixture::new();
    let spool = fixture.spool(5 << 20);
    let (added, failed) = spool.put_all(
        &fixture.sealing,
        &eight_files(&fixture, 1 << 20),
        SYSTEM_ID,
        &|| false,
    );
    assert!(spool.usage().bytes <= 5 << 20);
    assert_eq!(failed.unwrap().kind, ErrorKind::NoSpace);
    assert!((2..=4).contains(&added), "{added}");
    assert_eq!((spool.usage().files, unfinished_count(&spool)), (added as u64, 0));

    let other = Fixture::new();
    let spool = other.spool(1 << 30);
    let calls = std::sync::atomic::AtomicUsize::new(0);
    let should_stop = || calls.fetch_add(1, Ordering::Relaxed) >= 3;
    let (added, failed) = spool.put_all(
        &other.sealing,
        &eight_files(&other, 1 << 20),
        SYSTEM_ID,
        &should_stop,
    );
    assert_eq!((added, failed.is_none(), unfinished_count(&spool)), (3, true, 0));
}

#[test]
fn failed_sync_disables_the_spool() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    let failed = fault::io_at("sync", spool.dir())(std::io::Error::other("the disk is gone"));
    assert!(spool.disable_on_sync_error::<()>(Err(failed)).is_err());
    let (added, refused) = spool.put_all(
        &fixture.sealing,
        &eight_files(&fixture, 1 << 20),
        SYSTEM_ID,
        &|| false,
    );
    assert_eq!((added, refused.unwrap().kind), (0, ErrorKind::NoSpace));
    assert_eq!((spool.usage().files, unfinished_count(&spool)), (0, 0));
    assert!(!spool.could_fit(1));
}

/// A server that was told to retry may do so while the first write is still running.
#[test]
fn concurrent_writers_of_one_file_do_not_interfere() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    let file = fixture.file(SEGMENT_1, 3 << 20, 1);
    for _ in 0..20 {
        std::thread::scope(|scope| {
            let put = || spool.put(&fixture.sealing, &file, SYSTEM_ID).unwrap();
            let writers = [scope.spawn(put), scope.spawn(put)];
            for writer in writers {
                writer.join().unwrap();
            }
        });
        assert!(read_back(&spool, SEGMENT_1).unwrap() == fixture.original(SEGMENT_1));
    }
}

#[test]
fn deleted_file_is_set_aside_and_not_reported_as_absent() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    for name in [SEGMENT_1, SEGMENT_2] {
        spool
            .put(&fixture.sealing, &fixture.file(name, 1 << 20, 1), SYSTEM_ID)
            .unwrap();
    }
    spool.check_aside(SEGMENT_1).unwrap();
    fs::remove_file(spool.dir().join(SEGMENT_1)).unwrap();
    let entry = spool.entry(SEGMENT_1).unwrap();
    spool.set_aside(SEGMENT_1, entry.generation).unwrap();
    assert_eq!((spool.usage().files, spool.usage().aside), (1, 1));
    assert!(!spool.is_empty());
    assert_eq!(spool.check_aside(SEGMENT_1).unwrap_err().kind, ErrorKind::Corrupt);
    // Other files are not affected, even if their name starts with this one.
    for other in [SEGMENT_2, &format!("{SEGMENT_1}.partial"), "00000002.history"] {
        spool.check_aside(other).unwrap();
    }
    drop(spool);
    assert!(fixture.spool(1 << 30).check_aside(SEGMENT_1).is_err());
}

#[test]
fn copied_out_file_is_read_only() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(SEGMENT_1, 1 << 20, 1), SYSTEM_ID)
        .unwrap();
    let copy = spool.copy_out(SEGMENT_1, 0).unwrap();
    assert!(copy.set_len(1 << 30).is_err());
    assert!(rustix::io::pwrite(&copy, b"x", 0).is_err());
}

#[test]
fn temporarily_unreadable_file_recovers() {
    let fixture = Fixture::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(SEGMENT_1, 1 << 20, 1), SYSTEM_ID)
        .unwrap();
    let entry = spool.entry(SEGMENT_1).unwrap();
    let (path, elsewhere) = (spool.dir().join(SEGMENT_1), fixture.dir.path().join("elsewhere"));
    rustix::fs::rename(&path, &elsewhere).unwrap();
    // A symlink loop cannot be opened, but that does not indicate damage.
    std::os::unix::fs::symlink(&path, &path).unwrap();
    let refused = spool.recheck(SEGMENT_1, entry.generation).unwrap_err();
    assert!(!spooled_file::is_damage(&refused), "{refused}");
    let at_start = load_entry(&path, &fixture.sealing.keys, 1, 1);
    assert!(!at_start.is_damaged && at_start.content.is_none());
    for _ in 1..READ_FAILURES_MAX {
        spool.record_read_failure(SEGMENT_1, entry.generation);
    }
    assert!(!spool.entry(SEGMENT_1).unwrap().is_damaged);
    spool.record_read_failure(SEGMENT_1, entry.generation);
    assert!(spool.entry(SEGMENT_1).unwrap().is_damaged);

    rustix::fs::rename(&elsewhere, &path).unwrap();
    spool.recheck(SEGMENT_1, entry.generation).unwrap();
    let rechecked = spool.entry(SEGMENT_1).unwrap();
    assert_eq!((rechecked.is_damaged, rechecked.content), (false, entry.content));
    fs::remove_file(&path).unwrap();
    assert!(spooled_file::is_damage(
        &spool.recheck(SEGMENT_1, entry.generation).unwrap_err()
    ));
}
