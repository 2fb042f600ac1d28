//! Tests of the directory store beyond the contract: marker, lock, leftovers, faults.

use super::*;
use crate::MARKER;
use crate::{
    Finished,
    fault::{Fault, Faults, Step},
};
use holdfast_core::{ErrorKind, HasKind, PackId};
use tempfile::TempDir;

const ID: StoreId = StoreId([7; 16]);

fn pack(n: u8) -> ObjectName {
    ObjectName::pack(&PackId([n; 32]))
}

fn store_with_faults() -> (TempDir, DirStore, Faults) {
    let dir = tempfile::tempdir().unwrap();
    drop(DirStore::create(dir.path(), ID).unwrap());
    let faults = Faults::none();
    let store = DirStore::open_with_faults(dir.path(), faults.clone()).unwrap();
    (dir, store, faults)
}

/// Returns the number of temporary files in the store.
fn leftovers(dir: &TempDir) -> usize {
    std::fs::read_dir(dir.path().join("tmp")).unwrap().count()
}

#[tokio::test]
async fn satisfies_the_contract() {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::create(&dir.path().join("deep/er"), ID).unwrap();
    assert_eq!(store.id(), ID);
    crate::contract::run(&store).await;
}

#[tokio::test]
async fn store_persists_and_has_a_single_writer() {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::create(dir.path(), ID).unwrap();
    store.put(&pack(1), Bytes::from_static(b"x")).await.unwrap();
    assert_eq!(
        DirStore::open(dir.path()).err().unwrap().kind(),
        ErrorKind::Conflict
    );
    let reader = DirStore::open_read_only(dir.path()).unwrap();
    assert_eq!(reader.get(&pack(1), 1).await.unwrap(), "x");
    assert_eq!(
        reader.put(&pack(2), Bytes::new()).await.unwrap_err().kind(),
        ErrorKind::Conflict
    );
    assert_eq!(
        reader.delete(&pack(1)).await.unwrap_err().kind(),
        ErrorKind::Conflict
    );
    drop((store, reader));
    let store = DirStore::open(dir.path()).unwrap();
    assert_eq!((store.id(), store.head(&pack(1)).await.unwrap()), (ID, Some(1)));
    assert_eq!(
        DirStore::create(dir.path(), ID).err().unwrap().kind(),
        ErrorKind::Conflict
    );
}

#[tokio::test]
async fn a_missing_marker_means_offline_and_never_empty() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(
        DirStore::open(dir.path()).err().unwrap().kind(),
        ErrorKind::Unavailable
    );
    let store = DirStore::create(dir.path(), ID).unwrap();
    std::fs::remove_file(dir.path().join(MARKER)).unwrap();
    assert_eq!(
        store.head(&pack(1)).await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
    assert_eq!(
        store.get(&pack(1), 9).await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
    assert_eq!(
        store.list(Area::Packs, None, 9).await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
    assert_eq!(
        store.delete(&pack(1)).await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
    assert_eq!(
        store.put(&pack(1), Bytes::new()).await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
}

#[test]
fn a_newer_version_and_a_damaged_marker_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(DirStore::create(dir.path(), ID).unwrap());
    let marker = dir.path().join(MARKER);
    std::fs::write(&marker, format!("version = 2\nid = \"{ID}\"\n")).unwrap();
    assert_eq!(
        DirStore::open(dir.path()).err().unwrap().kind(),
        ErrorKind::Unsupported
    );
    std::fs::write(&marker, "version = ").unwrap();
    assert_eq!(
        DirStore::open(dir.path()).err().unwrap().kind(),
        ErrorKind::Unavailable
    );
}

#[test]
fn create_refuses_a_non_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("letter.txt"), "dear").unwrap();
    assert_eq!(
        DirStore::create(dir.path(), ID).err().unwrap().kind(),
        ErrorKind::Conflict
    );
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn file_system_and_nas_entries_count_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk");
    assert!(DirStore::is_unused(&path).unwrap(), "it is missing");
    for foreign in [
        "lost+found",
        ".snapshot",
        "@eaDir",
        "System Volume Information",
        ".Trash-1000",
    ] {
        std::fs::create_dir_all(path.join(foreign).join("inside")).unwrap();
    }
    assert!(DirStore::is_unused(&path).unwrap());
    std::fs::create_dir_all(path.join("tmp")).unwrap();
    std::fs::write(path.join("tmp/letter"), "dear").unwrap();
    assert!(!DirStore::is_unused(&path).unwrap(), "it contains a user's file");
    assert_eq!(
        DirStore::create(&path, ID).err().unwrap().kind(),
        ErrorKind::Conflict
    );
    std::fs::remove_file(path.join("tmp/letter")).unwrap();
    drop(DirStore::create(&path, ID).unwrap());
    assert!(!DirStore::is_unused(&path).unwrap());
}

#[tokio::test]
async fn get_reopens_a_replaced_file() {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::create(dir.path(), ID).unwrap();
    store.put(&pack(1), Bytes::from_static(b"damaged")).await.unwrap();
    assert_eq!(store.get_range(&pack(1), 0, 7).await.unwrap(), "damaged");
    let good = dir.path().join("good");
    std::fs::write(&good, "as good").unwrap();
    rustix::fs::rename(&good, dir.path().join(pack(1).as_str())).unwrap();
    assert_eq!(store.get(&pack(1), 9).await.unwrap(), "as good");
    assert_eq!(store.get_range(&pack(1), 0, 7).await.unwrap(), "as good");
}

/// Simulates SMB, where other processes cannot read a locked file. If the lock file exists, the marker gets only a
/// shared lock.
#[test]
fn separate_lock_file_allows_a_single_writer() {
    let dir = tempfile::tempdir().unwrap();
    drop(DirStore::create(dir.path(), ID).unwrap());
    std::fs::write(dir.path().join("holdfast-store.lock"), "").unwrap();
    let store = DirStore::open(dir.path()).unwrap();
    assert_eq!(
        DirStore::open(dir.path()).err().unwrap().kind(),
        ErrorKind::Conflict
    );
    let marker = std::fs::File::open(dir.path().join(MARKER)).unwrap();
    let exclusive = rustix::fs::FlockOperation::NonBlockingLockExclusive;
    assert!(
        rustix::fs::flock(&marker, exclusive).is_err(),
        "programs that lock only the marker are also locked out"
    );
    assert_eq!(DirStore::open_read_only(dir.path()).unwrap().id(), store.id());
}

#[test]
fn interrupted_creation_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("packs")).unwrap();
    std::fs::create_dir(dir.path().join("tmp")).unwrap();
    std::fs::write(dir.path().join("tmp").join(MARKER), "ver").unwrap();
    assert_eq!(DirStore::create(dir.path(), ID).unwrap().id(), ID);
}

#[tokio::test]
async fn leftovers_of_a_dead_process_are_removed_at_open() {
    let dir = tempfile::tempdir().unwrap();
    drop(DirStore::create(dir.path(), ID).unwrap());
    std::fs::write(dir.path().join("tmp/upload-0"), "half").unwrap();
    let store = DirStore::open(dir.path()).unwrap();
    assert_eq!(leftovers(&dir), 0);
    store.put(&pack(1), Bytes::from_static(b"x")).await.unwrap();
}

#[tokio::test]
async fn stray_files_are_listed() {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::create(dir.path(), ID).unwrap();
    store.put(&pack(0xab), Bytes::from_static(b"x")).await.unwrap();
    std::fs::write(dir.path().join("packs/ab/notes"), "").unwrap();
    std::fs::create_dir_all(dir.path().join("packs/zz/deep")).unwrap();
    std::fs::write(dir.path().join("readme"), "").unwrap();
    std::fs::create_dir_all(dir.path().join("packs/ab/@eaDir")).unwrap();
    assert_eq!(
        store.strays(10).await.unwrap(),
        ["packs/ab/notes", "packs/zz", "readme"]
    );
    assert_eq!(store.strays(1).await.unwrap().len(), 1);
    assert_eq!(store.list(Area::Packs, None, 10).await.unwrap().len(), 1);
}

#[tokio::test]
async fn failure_before_the_rename_leaves_nothing_and_can_be_retried() {
    for (step, fault) in [
        (Step::Begin, Fault::Fails),
        (Step::Write, Fault::Cut),
        (Step::Write, Fault::NoSpace),
        (Step::Sync, Fault::Fails),
        (Step::Sync, Fault::NoSpace),
        (Step::Rename, Fault::Fails),
    ] {
        let (dir, store, faults) = store_with_faults();
        faults.at(step, 1, fault);
        let error = store
            .put(&pack(1), Bytes::from(vec![1; 3 << 20]))
            .await
            .unwrap_err();
        let kind = if fault == Fault::NoSpace {
            ErrorKind::NoSpace
        } else {
            ErrorKind::Io
        };
        assert_eq!(error.kind(), kind, "{step:?}");
        assert_eq!((faults.struck(), leftovers(&dir)), (1, 0), "{step:?}");
        assert_eq!(store.head(&pack(1)).await.unwrap(), None, "{step:?}");
        let again = store.put(&pack(1), Bytes::from(vec![1; 3 << 20])).await.unwrap();
        assert_eq!(again, Finished::Created, "{step:?}");
    }
}

#[tokio::test]
async fn a_failed_directory_sync_stops_all_writes() {
    let (dir, store, faults) = store_with_faults();
    // The first upload also syncs the parents of the new directory. Do it now, so that the fault hits the object's own
    // directory.
    store.put(&pack(1), Bytes::from_static(b"x")).await.unwrap();
    store.delete(&pack(1)).await.unwrap();
    faults.at(Step::SyncDir, 1, Fault::Fails);
    assert_eq!(
        store
            .put(&pack(1), Bytes::from_static(b"x"))
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::Io
    );
    for _ in 0..2 {
        let error = store.put(&pack(2), Bytes::from_static(b"x")).await.unwrap_err();
        assert!(matches!(error, StoreError::Poisoned { .. }), "{error}");
    }
    assert!(matches!(
        store.delete(&pack(1)).await,
        Err(StoreError::Poisoned { .. })
    ));
    drop(store);
    let store = DirStore::open(dir.path()).unwrap();
    store.put(&pack(2), Bytes::from_static(b"x")).await.unwrap();
}

#[tokio::test]
async fn no_space_during_directory_sync_removes_the_object() {
    let (_dir, store, faults) = store_with_faults();
    store.put(&pack(1), Bytes::from_static(b"x")).await.unwrap();
    store.delete(&pack(1)).await.unwrap();
    faults.at(Step::SyncDir, 1, Fault::NoSpace);
    assert_eq!(
        store
            .put(&pack(1), Bytes::from_static(b"x"))
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::NoSpace
    );
    assert_eq!(store.head(&pack(1)).await.unwrap(), None);
    store.put(&pack(1), Bytes::from_static(b"x")).await.unwrap();
}

#[tokio::test]
async fn every_upload_syncs_its_data_and_its_directory() {
    let (_dir, store, faults) = store_with_faults();
    store.put(&pack(1), Bytes::from_static(b"x")).await.unwrap();
    let dirs = faults.count(Step::SyncDir);
    assert_eq!(
        (faults.count(Step::Sync), dirs),
        (1, 3),
        "packs/, the store and packs/01"
    );
    store.put(&pack(1), Bytes::from_static(b"x")).await.unwrap();
    assert_eq!(
        (faults.count(Step::Sync), faults.count(Step::SyncDir)),
        (2, dirs + 1)
    );
    store.delete(&pack(1)).await.unwrap();
    assert_eq!(faults.count(Step::SyncDir), dirs + 2);
}

#[tokio::test]
async fn truncated_object_is_reported_as_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::create(dir.path(), ID).unwrap();
    store
        .put(&pack(1), Bytes::from_static(b"0123456789"))
        .await
        .unwrap();
    store.get_range(&pack(1), 0, 10).await.unwrap();
    std::fs::OpenOptions::new()
        .write(true)
        .open(dir.path().join(pack(1).as_str()))
        .unwrap()
        .set_len(4)
        .unwrap();
    assert_eq!(
        store.get_range(&pack(1), 0, 10).await.unwrap_err().kind(),
        ErrorKind::Corrupt
    );
}

#[tokio::test]
async fn many_more_packs_than_descriptors_can_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let store = DirStore::create(dir.path(), ID).unwrap();
    for n in 0..=255 {
        store.put(&pack(n), Bytes::from(vec![n])).await.unwrap();
    }
    for _ in 0..2 {
        for n in 0..=255 {
            assert_eq!(store.get_range(&pack(n), 0, 1).await.unwrap()[0], n);
        }
    }
}
