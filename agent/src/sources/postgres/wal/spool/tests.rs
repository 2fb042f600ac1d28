//! Tests of a spool in a real directory: round trips, detection of disk damage, and the size limit.

use super::*;
use holdfast_core::{HasKind as _, VaultId};
use holdfast_postgres::{SegmentSize, WalFile};
use holdfast_repo::PackDirectory;
use std::io::Read as _;

const SYSTEM: u64 = 77;

struct World {
    dir: tempfile::TempDir,
    sealing: Sealing,
}

impl World {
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

fn out(spool: &Spool, name: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    spool.copy_out(name, 0)?.read_to_end(&mut bytes).unwrap();
    Ok(bytes)
}

const ONE: &str = "000000010000000000000001";
const TWO: &str = "000000010000000000000002";
const NEXT: &str = "000000020000000000000002";
const HISTORY: &str = "00000002.history";

#[test]
fn what_goes_in_comes_out_in_order_also_after_a_restart() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    for (name, len) in [(TWO, 3 << 20), (NEXT, 5), (HISTORY, 40), (ONE, 16 << 20)] {
        spool
            .put(&fixture.sealing, &fixture.file(name, len, 1), SYSTEM)
            .unwrap();
    }
    let order = |spool: &Spool| -> Vec<String> {
        let files = spool.first(10, u64::MAX);
        files.into_iter().map(|(name, _)| name).collect()
    };
    assert_eq!(order(&spool), [ONE, TWO, HISTORY, NEXT]);
    assert_eq!(spool.first(10, 17 << 20).len(), 1);
    assert_eq!(spool.first(10, 19 << 20).len(), 2);
    let usage = spool.fill();
    drop(spool);

    fs::write(
        fixture
            .dir
            .path()
            .join("spool")
            .join(format!("{ONE}{UNFINISHED}")),
        b"half",
    )
    .unwrap();
    let spool = fixture.spool(1 << 30);
    assert_eq!(order(&spool), [ONE, TWO, HISTORY, NEXT]);
    let reopened = spool.fill();
    assert_eq!((reopened.files, reopened.bytes), (usage.files, usage.bytes));
    for name in [ONE, TWO, HISTORY, NEXT] {
        assert!(out(&spool, name).unwrap() == fixture.original(name), "{name}");
        let (spooled, spool_entry) = (spool.read(name).unwrap(), spool.held(name).unwrap());
        assert_eq!(spooled.note.system_id, SYSTEM);
        let sealed = spooled.sealed().unwrap();
        assert_eq!(Some(sealed.content), spool_entry.content);
        let expected = fixture
            .sealing
            .content(&fixture.file(name, spool_entry.len as usize, 1))
            .unwrap();
        assert_eq!(sealed.content, expected);
        for index in 0..spooled.packs() {
            let (id, bytes) = spooled.pack(index).unwrap();
            let (new_id, repacked) = spooled.pack_anew(index).unwrap();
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
        assert_eq!(spool.copy_out(name, 0).unwrap_err().kind(), ErrorKind::NotFound);
    }
    assert!(spool.is_empty());
    assert_eq!(spool.fill().bytes, 0);
}

#[test]
fn it_never_grows_beyond_its_limit() {
    let fixture = World::new();
    let spool = fixture.spool(3 << 20);
    let mut kept = 0;
    let refused = loop {
        let name = format!("0000000100000000000000{:02X}", kept + 1);
        match spool.put(&fixture.sealing, &fixture.file(&name, 1 << 20, kept), SYSTEM) {
            Ok(()) => kept += 1,
            Err(error) => break error,
        }
        assert!(spool.fill().bytes <= 3 << 20);
    };
    assert_eq!((kept, refused.kind()), (2, ErrorKind::NoSpace));
    assert!(spool.could_take(1 << 20) && !spool.could_take(3 << 20));
    // Set-aside files also count towards the limit.
    let (name, entry) = spool.first(1, 0).pop().unwrap();
    spool.set_aside(&name, entry.generation).unwrap();
    let usage = spool.fill();
    assert_eq!((usage.files, usage.aside), (1, 1));
    assert!(!spool.is_empty() && !spool.is_drained());
    let third = fixture.file(NEXT, 1 << 20, 9);
    assert_eq!(
        spool.put(&fixture.sealing, &third, SYSTEM).unwrap_err().kind(),
        ErrorKind::NoSpace
    );
    // An operator removes the set-aside file.
    for (_, path, _) in listed(&spool.dir().join(ASIDE)).unwrap() {
        fs::remove_file(path).unwrap();
    }
    spool.look_aside().unwrap();
    assert_eq!(spool.fill().aside, 0);
    spool.put(&fixture.sealing, &third, SYSTEM).unwrap();
}

#[test]
fn a_later_file_of_the_name_is_not_removed_for_an_earlier_one() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(ONE, 100, 1), SYSTEM)
        .unwrap();
    let first = spool.held(ONE).unwrap().generation;
    spool
        .put(&fixture.sealing, &fixture.file(ONE, 200, 2), SYSTEM)
        .unwrap();
    spool.remove(ONE, first).unwrap();
    assert_eq!(out(&spool, ONE).unwrap().len(), 200);
}

#[test]
fn a_changed_byte_is_always_seen() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(ONE, 3 << 20, 1), SYSTEM)
        .unwrap();
    let path = spool.dir().join(ONE);
    let good = fs::read(&path).unwrap();
    let len = good.len();
    // Corrupt every byte of the last kilobyte, which holds all trailers, and a sample of the earlier bytes.
    let near_end = len - 1024..len;
    let before = (0..len - 1024).step_by(50_021);
    for at in before.chain(near_end) {
        let mut bad = good.clone();
        bad[at] ^= 4;
        fs::write(&path, &bad).unwrap();
        let sent = spool.read(ONE).and_then(|spooled| {
            spooled.sealed()?;
            (0..spooled.packs()).try_for_each(|pack| spooled.pack(pack).map(|_| ()))
        });
        assert_eq!(sent.unwrap_err().kind(), ErrorKind::Corrupt, "byte {at}");
        if let Ok(bytes) = out(&spool, ONE) {
            assert!(bytes == fixture.original(ONE), "byte {at}");
        }
    }
    for cut in [0, 1, len / 2, len - 1] {
        fs::write(&path, &good[..cut]).unwrap();
        assert_eq!(
            spool.read(ONE).err().map(|e| e.kind()),
            Some(ErrorKind::Corrupt),
            "{cut}"
        );
    }
    drop(spool);
    // After a restart, the file is kept and marked as damaged.
    let spool = fixture.spool(1 << 30);
    assert!(spool.held(ONE).unwrap().is_damaged);
    // A file that was copied to another name is rejected.
    fs::write(&path, &good).unwrap();
    fs::copy(&path, spool.dir().join(TWO)).unwrap();
    assert_eq!(spool.read(TWO).err().map(|e| e.kind()), Some(ErrorKind::Corrupt));
}

fn several(fixture: &World, len: usize) -> Vec<Candidate> {
    let name = |number| format!("0000000100000000000000{number:02X}");
    let file = |number| fixture.file(&name(number), len, number);
    (1..=8).map(file).collect()
}

fn left(spool: &Spool) -> usize {
    let names = listed(spool.dir()).unwrap();
    names
        .iter()
        .filter(|(name, _, _)| name.ends_with(UNFINISHED))
        .count()
}

#[test]
fn of_several_files_one_is_there_only_with_all_before_it() {
    let fixture = World::new();
    for bad in [0, 4, 7] {
        let spool = fixture.spool(1 << 30);
        let files = several(&fixture, 1 << 20);
        let name = files[bad].name.to_string();
        // The server modifies the file after it was opened.
        fs::write(fixture.dir.path().join(&name), b"other").unwrap();
        let (added, failed) = spool.put_all(&fixture.sealing, &files, SYSTEM, &|| false);
        assert_eq!(added, bad);
        assert!(failed.is_some());
        assert_eq!((spool.fill().files, left(&spool)), (bad as u64, 0));
        let (added, failed) = spool.put_all(
            &fixture.sealing,
            &several(&fixture, 1 << 20)[bad..],
            SYSTEM,
            &|| false,
        );
        assert_eq!((added, failed.is_none()), (8 - bad, true));
        for file in files {
            let name = file.name.to_string();
            assert!(out(&spool, &name).unwrap() == fixture.original(&name), "{name}");
        }
        assert_eq!(spool.fill().files, 8);
        let spool = fixture.spool(1 << 30);
        for (name, entry) in spool.first(8, u64::MAX) {
            spool.remove(&name, entry.generation).unwrap();
        }
    }
}

#[test]
fn several_files_stay_within_the_limit_and_stop_when_told() {
    let fixture = World::new();
    let spool = fixture.spool(5 << 20);
    let (added, failed) = spool.put_all(&fixture.sealing, &several(&fixture, 1 << 20), SYSTEM, &|| false);
    assert!(spool.fill().bytes <= 5 << 20);
    assert_eq!(failed.unwrap().kind(), ErrorKind::NoSpace);
    assert!((2..=4).contains(&added), "{added}");
    assert_eq!((spool.fill().files, left(&spool)), (added as u64, 0));

    let other = World::new();
    let spool = other.spool(1 << 30);
    let calls = std::sync::atomic::AtomicUsize::new(0);
    let should_stop = || calls.fetch_add(1, Ordering::Relaxed) >= 3;
    let (added, failed) = spool.put_all(&other.sealing, &several(&other, 1 << 20), SYSTEM, &should_stop);
    assert_eq!((added, failed.is_none(), left(&spool)), (3, true, 0));
}

#[test]
fn after_a_failed_sync_nothing_is_taken_in() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    let failed = AgentError::io("sync", spool.dir())(std::io::Error::other("the disk is gone"));
    assert!(spool.synced::<()>(Err(failed)).is_err());
    let (added, refused) = spool.put_all(&fixture.sealing, &several(&fixture, 1 << 20), SYSTEM, &|| false);
    assert_eq!((added, refused.unwrap().kind()), (0, ErrorKind::NoSpace));
    assert_eq!((spool.fill().files, left(&spool)), (0, 0));
    assert!(!spool.could_take(1));
}

/// A server that was told to retry may do so while the first write is still running.
#[test]
fn two_writers_of_one_file_never_share_what_they_write() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    let file = fixture.file(ONE, 3 << 20, 1);
    for _ in 0..20 {
        std::thread::scope(|scope| {
            let put = || spool.put(&fixture.sealing, &file, SYSTEM).unwrap();
            let writers = [scope.spawn(put), scope.spawn(put)];
            for writer in writers {
                writer.join().unwrap();
            }
        });
        assert!(out(&spool, ONE).unwrap() == fixture.original(ONE));
    }
}

#[test]
fn a_file_that_somebody_removed_is_remembered_aside_and_never_called_absent() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    for name in [ONE, TWO] {
        spool
            .put(&fixture.sealing, &fixture.file(name, 1 << 20, 1), SYSTEM)
            .unwrap();
    }
    spool.check_aside(ONE).unwrap();
    fs::remove_file(spool.dir().join(ONE)).unwrap();
    let entry = spool.held(ONE).unwrap();
    spool.set_aside(ONE, entry.generation).unwrap();
    assert_eq!((spool.fill().files, spool.fill().aside), (1, 1));
    assert!(!spool.is_empty());
    assert_eq!(spool.check_aside(ONE).unwrap_err().kind(), ErrorKind::Corrupt);
    // Other files are not affected, even if their name starts with this one.
    for other in [TWO, &format!("{ONE}.partial"), "00000002.history"] {
        spool.check_aside(other).unwrap();
    }
    drop(spool);
    assert!(fixture.spool(1 << 30).check_aside(ONE).is_err());
}

#[test]
fn what_is_given_away_can_only_be_read() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(ONE, 1 << 20, 1), SYSTEM)
        .unwrap();
    let copy = spool.copy_out(ONE, 0).unwrap();
    assert!(copy.set_len(1 << 30).is_err());
    assert!(rustix::io::pwrite(&copy, b"x", 0).is_err());
}

#[test]
fn what_cannot_be_read_now_counts_again_when_it_can() {
    let fixture = World::new();
    let spool = fixture.spool(1 << 30);
    spool
        .put(&fixture.sealing, &fixture.file(ONE, 1 << 20, 1), SYSTEM)
        .unwrap();
    let entry = spool.held(ONE).unwrap();
    let (path, elsewhere) = (spool.dir().join(ONE), fixture.dir.path().join("elsewhere"));
    rustix::fs::rename(&path, &elsewhere).unwrap();
    // A symlink loop cannot be opened, but that does not indicate damage.
    std::os::unix::fs::symlink(&path, &path).unwrap();
    let refused = spool.look_again(ONE, entry.generation).unwrap_err();
    assert!(!spooled_file::is_damage(&refused), "{refused}");
    let at_start = found(&path, &fixture.sealing.keys, 1, 1);
    assert!(!at_start.is_damaged && at_start.content.is_none());
    for _ in 1..UNREAD_MAX {
        spool.note_unread(ONE, entry.generation);
    }
    assert!(!spool.held(ONE).unwrap().is_damaged);
    spool.note_unread(ONE, entry.generation);
    assert!(spool.held(ONE).unwrap().is_damaged);

    rustix::fs::rename(&elsewhere, &path).unwrap();
    spool.look_again(ONE, entry.generation).unwrap();
    let rechecked = spool.held(ONE).unwrap();
    assert_eq!((rechecked.is_damaged, rechecked.content), (false, entry.content));
    fs::remove_file(&path).unwrap();
    assert!(spooled_file::is_damage(
        &spool.look_again(ONE, entry.generation).unwrap_err()
    ));
}
