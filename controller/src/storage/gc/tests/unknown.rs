//! Tests with roots that are not in the catalog: those that a newer catalog committed are retained, and those that were
//! never committed are removed.

use super::*;
use holdfast_core::ChunkId;
use std::path::Path;

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Copies the controller's state, as a VM snapshot would.
async fn copy_state(world: World) -> World {
    world
        .restart(|dir| copy_dir(&dir.join("state"), &dir.join("copy")))
        .await
}

/// Rolls the controller's state back to that copy. The store is unchanged.
async fn roll_back_state(world: World) -> World {
    world
        .restart(|dir| {
            std::fs::remove_dir_all(dir.join("state")).unwrap();
            rustix::fs::rename(dir.join("copy"), dir.join("state")).unwrap();
        })
        .await
}

async fn back_up(world: &World, seed: &str) -> (SnapshotId, PackId) {
    let (pack, top, _) = tree(seed, 2, 1000);
    let id = pack.0;
    (world.back_up(&[pack], &[top.id]).await, id)
}

/// Archives a file as the next page of the journal.
async fn archive(world: &World, file: &str) -> (SnapshotId, PackId) {
    let (opened, session) = world.open_journal().await;
    let (pack, top, _) = tree(file, 2, 1000);
    world.send(&session, &pack).await.unwrap();
    let root = world.page(&session, &opened, &[top.id]);
    (world.append(&session, root, file).await, pack.0)
}

async fn is_stored(world: &World, name: &ObjectName) -> bool {
    world.store.head(name).await.unwrap().is_some()
}

fn has_chunk(world: &World, id: ChunkId) -> bool {
    world.index.contains(VAULT, &[id]).unwrap()[0]
}

#[tokio::test]
async fn roots_lost_in_a_rollback_survive_reuse_of_their_numbers() {
    let world = World::new().await;
    back_up(&world, "old").await;
    archive(&world, "WAL.old").await;
    let world = copy_state(world).await;
    let mut lost = Vec::new();
    for n in 0..2 {
        lost.push(back_up(&world, &format!("lost {n}")).await);
        lost.push(archive(&world, &format!("WAL.lost.{n}")).await);
    }
    let world = roll_back_state(world).await;
    for n in 0..4 {
        back_up(&world, &format!("new {n}")).await;
        archive(&world, &format!("WAL.new.{n}")).await;
    }
    let source = world.catalog.view().source(&"web1/db".parse().unwrap());
    assert_eq!(source.unwrap().unwrap().journal.unwrap().next_page, 6);

    for options in [DRY_RUN, IGNORE_UNDO, IGNORE_UNDO] {
        let error = gc(&world, options).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(
            error.to_string().contains("--discard-unknown"),
            "the error suggests a remedy: {error}"
        );
        for (root, pack) in &lost {
            assert!(is_stored(&world, &ObjectName::root(&VAULT, root)).await);
            assert!(is_stored(&world, &ObjectName::pack(pack)).await);
        }
    }

    let discard = GcOptions {
        discard_unknown: true,
        ..IGNORE_UNDO
    };
    assert_eq!(gc(&world, discard).await.unwrap().unknown_roots, 0);
    for (root, pack) in &lost {
        assert!(!is_stored(&world, &ObjectName::root(&VAULT, root)).await);
        assert!(!is_stored(&world, &ObjectName::pack(pack)).await);
    }
    world.assert_clean().await;
}

#[tokio::test]
async fn commit_lost_in_a_rollback_keeps_its_content() {
    let world = World::new().await;
    let (opened, session) = world.open("web1").await;
    let (pack, top, files) = tree("lost", 2, 1000);
    world.send(&session, &pack).await.unwrap();
    let world = copy_state(world).await;
    let root = world.root(&session, &opened, &[top.id]);
    assert_eq!(world.commit(&session, root).await.unwrap().missing_count, 0);
    let world = roll_back_state(world).await;
    // According to this catalog, the backup never finished.
    world.propose(Command::CancelJob { job: session.job }).await;
    world.clock.advance(limits::ORPHAN_PACKS_KEPT);
    back_up(&world, "new").await;

    let report = gc(&world, IGNORE_UNDO).await.unwrap();
    assert_eq!((report.unknown_roots, report.packs_deleted), (1, 0));
    assert!(is_stored(&world, &ObjectName::root(&VAULT, &session.snapshot)).await);
    assert!(has_chunk(&world, files[0].id));
}

#[tokio::test]
async fn interrupted_page_is_removed_once_its_files_are_appended_again() {
    let world = World::new().await;
    let (opened, session) = world.open_journal().await;
    let (pack, top, _) = tree("WAL", 2, 1000);
    world.send(&session, &pack).await.unwrap();
    let root = world.page(&session, &opened, &[top.id]);
    let page = holdfast_repo::RootClear::decode(&root).unwrap().snapshot;
    let name = ObjectName::root(&VAULT, &page);
    world.store.put(&name, root.into()).await.unwrap();

    // The page was not submitted again, so it may be the only copy.
    world.clock.advance(limits::ORPHAN_PACKS_KEPT);
    let report = gc(&world, IGNORE_UNDO).await.unwrap();
    assert_eq!((report.unknown_roots, report.packs_deleted), (1, 0));
    assert!(is_stored(&world, &name).await);

    let (opened, session) = world.open_journal().await;
    let again = world.page(&session, &opened, &[top.id]);
    world.append(&session, again, "WAL").await;
    assert_eq!(gc(&world, IGNORE_UNDO).await.unwrap().unknown_roots, 0);
    assert!(!is_stored(&world, &name).await);
    world.assert_clean().await;
}
