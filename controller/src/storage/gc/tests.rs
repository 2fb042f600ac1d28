//! Tests of garbage collection: what is deleted, what is retained, and the state after a failure or crash at any step.

mod accounting;
mod concurrent;
mod directory;
mod duplicates;
mod small_packs;
mod unknown;

use super::*;
use crate::data::fixture::{Packer, VAULT, World, tree};
use holdfast_core::{HasKind, PackId, limits};
use holdfast_repo::Link;
use holdfast_store::{
    Area, ObjectName,
    fault::{Fault, Step},
};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 3600);
const IGNORE_UNDO: GcOptions = GcOptions {
    dry_run: false,
    ignore_undo: true,
    discard_unknown: false,
    beside: false,
};
const DRY_RUN: GcOptions = GcOptions {
    dry_run: true,
    ignore_undo: true,
    discard_unknown: false,
    beside: false,
};

/// Runs a collection. With `ignore_undo`, first advances the clock by a day, because snapshots deleted within the last
/// day are always retained.
async fn gc(world: &World, options: GcOptions) -> Result<GcReport> {
    if options.ignore_undo {
        world.clock.advance(DAY);
    }
    world
        .gc
        .run(Actor::Admin("alice".parse().unwrap()), options)
        .await
}

#[tokio::test]
async fn snapshot_deleted_within_a_day_is_always_retained() {
    let Garbage { world, .. } = garbage().await;
    let options = GcOptions {
        ignore_undo: true,
        ..GcOptions::default()
    };
    let run = || world.gc.run(Actor::Admin("alice".parse().unwrap()), options);
    let report = run().await.unwrap();
    assert_eq!((report.snapshots_forgotten, report.snapshots_too_new), (0, 1));
    assert_eq!(report.packs_deleted, 0);
    assert!(report.too_new_until > world.catalog.now());
    world.clock.advance(DAY);
    let report = run().await.unwrap();
    assert_eq!((report.snapshots_forgotten, report.snapshots_too_new), (1, 0));
}

#[tokio::test]
async fn deleted_snapshot_is_retained_until_a_day_after_its_last_use() {
    let world = World::new().await;
    let mut packer = Packer::new(VAULT);
    let file = packer.data("file", 5_000);
    let top = packer.node(&[file]);
    let snapshot = world.back_up(&[packer.finish()], &[top.id]).await;
    world.delete(snapshot, 1_000_000).await;
    world.clock.advance(DAY / 2);
    world.propose(Command::MarkSnapshotInUse { snapshot }).await;
    world.clock.advance(DAY / 2);
    let report = gc(&world, GcOptions::default()).await.unwrap();
    assert_eq!((report.snapshots_forgotten, report.packs_deleted), (0, 0));
    assert_intact(&world, &[file, top]).await;
    world.clock.advance(DAY / 2);
    let report = gc(&world, GcOptions::default()).await.unwrap();
    assert_eq!((report.snapshots_forgotten, report.packs_deleted), (1, 1));
}

async fn count_objects(world: &World, area: Area) -> usize {
    world.store.list(area, None, 1000).await.unwrap().len()
}

/// A fixture with three packs: entirely dead, sparse (one large dead file and one small live file), and kept. One
/// snapshot references the live blobs; a deleted snapshot references the dead ones.
struct Garbage {
    world: World,
    dead: PackId,
    sparse: PackId,
    kept: PackId,
    live: Vec<Link>,
}

async fn garbage() -> Garbage {
    let world = World::new().await;
    let mut packer = Packer::new(VAULT);
    let dead_file = packer.data("dead", 5_000);
    let dead = packer.finish();
    let mut packer = Packer::new(VAULT);
    let large = packer.data("large", 50_000);
    let small = packer.data("small", 3_000);
    let inner = packer.node(&[small]);
    let sparse = packer.finish();
    let mut packer = Packer::new(VAULT);
    let first = packer.node(&[dead_file, large, inner]);
    let kept = packer.data("kept", 9_000);
    let second = packer.node(&[inner, kept]);
    let kept_pack = packer.finish();
    let ids = (dead.0, sparse.0, kept_pack.0);
    let old = world.back_up(&[dead, sparse, kept_pack], &[first.id]).await;
    world.back_up(&[], &[second.id]).await;
    // The undo period is 1,000 seconds.
    world.delete(old, 1_000_000).await;
    Garbage {
        world,
        dead: ids.0,
        sparse: ids.1,
        kept: ids.2,
        live: vec![small, inner, kept, second],
    }
}

async fn assert_intact(world: &World, live: &[Link]) {
    let ids: Vec<_> = live.iter().map(|link| link.id).collect();
    assert!(
        world
            .index
            .contains(VAULT, &ids)
            .unwrap()
            .iter()
            .all(|known| *known),
        "everything live is indexed"
    );
    world.assert_clean().await;
}

#[tokio::test]
async fn verification_does_not_report_what_a_running_collection_is_deleting() {
    let Garbage { world, dead, .. } = garbage().await;
    world.clock.advance(DAY);
    let Reply::Gc { fence } = world.propose(Command::GcBegin).await else {
        panic!("the collection did not begin");
    };
    let deleted =
        classify_deleted(&world.catalog.view(), world.catalog.both_clocks().unwrap(), true).unwrap();
    let forget = Command::ForgetSnapshots {
        fence,
        snapshots: deleted.forgettable,
        ignore_undo: true,
    };
    world.propose(forget).await;
    let packs = vec![dead];
    world.propose(Command::GcDelete { fence, packs }).await;
    assert_eq!(world.findings(true).await, []);

    // The collection is interrupted, and leaves the root and the pack behind.
    world.propose(Command::GcEnd { fence }).await;
    assert_eq!(world.findings(true).await.len(), 2);
}

#[tokio::test]
async fn dead_packs_are_deleted_and_sparse_packs_rewritten() {
    let Garbage {
        world,
        dead,
        sparse,
        kept,
        live,
    } = garbage().await;
    let before = (world.pack_ids(), world.catalog.view().hash());
    let planned = gc(&world, DRY_RUN).await.unwrap();
    assert_eq!(
        (world.pack_ids(), world.catalog.view().hash()),
        before,
        "a dry run changes nothing"
    );
    let done = gc(&world, IGNORE_UNDO).await.unwrap();
    for report in [&planned, &done] {
        assert_eq!((report.snapshots_forgotten, report.packs_deleted), (1, 1));
        assert_eq!((report.packs_rewritten, report.packs_kept), (1, 1));
        assert_eq!((report.chunks_live, report.chunks_dead), (4, 3));
        assert!(
            (50_000..56_000).contains(&report.bytes_freed),
            "{}",
            report.bytes_freed
        );
    }
    assert!(
        done.plans
            .iter()
            .any(|plan| plan.to_string().contains("delete 1 packs, rewrite 1, keep 1"))
    );
    let packs = world.pack_ids();
    assert!(packs.contains(&kept) && !packs.contains(&dead) && !packs.contains(&sparse));
    assert_eq!(
        (
            packs.len(),
            count_objects(&world, Area::Packs).await,
            count_objects(&world, Area::Roots).await
        ),
        (3, 3, 1)
    );
    assert_intact(&world, &live).await;
    let world = world
        .restart(|dir| std::fs::remove_dir_all(dir.join("state/index")).unwrap())
        .await;
    assert_intact(&world, &live).await;
    let again = gc(&world, IGNORE_UNDO).await.unwrap();
    assert_eq!(
        (
            again.packs_kept,
            again.packs_deleted,
            again.packs_rewritten,
            again.bytes_freed
        ),
        (3, 0, 0, 0)
    );
    // A deleted pack's ID is never accepted again, but its content is accepted under a new ID.
    let (_, session) = world.open("web1").await;
    let mut packer = Packer::new(VAULT);
    packer.data("dead", 5_000);
    world.send(&session, &packer.finish()).await.unwrap();
}

#[tokio::test]
async fn deleted_snapshot_is_retained_for_its_undo_period() {
    let Garbage { world, .. } = garbage().await;
    let keep = GcOptions::default();
    let report = gc(&world, keep).await.unwrap();
    assert_eq!(
        (report.snapshots_forgotten, report.packs_kept, report.chunks_dead),
        (0, 3, 0)
    );
    world.clock.advance(Duration::from_secs(1_001));
    // Catalog time advances only with log entries, which the run itself appends.
    let report = gc(&world, keep).await.unwrap();
    assert_eq!((report.snapshots_forgotten, report.packs_deleted), (1, 1));
}

#[tokio::test]
async fn open_sessions_continue_and_an_exclusive_run_blocks_new_ones() {
    let Garbage { world, live, .. } = garbage().await;
    let (_, session) = world.open("web1").await;
    // Use options that do not advance the clock by a day, which would expire the session's lease.
    let discard = GcOptions {
        discard_unknown: true,
        ..GcOptions::default()
    };
    assert_eq!(gc(&world, discard).await.unwrap_err().kind(), ErrorKind::Conflict);
    gc(&world, GcOptions::default()).await.unwrap();
    let (more, ..) = tree("more", 1, 100);
    world.send(&session, &more).await.unwrap();
    world.finish(&session).await;
    world.propose(Command::GcBegin).await;
    assert_eq!(
        world.try_open("web1").await.unwrap_err().kind(),
        ErrorKind::Unavailable
    );
    // No task in this process owns that run, so the next run ends it first.
    gc(&world, IGNORE_UNDO).await.unwrap();
    assert_intact(&world, &live).await;
    assert!(world.catalog.view().gc_run().unwrap().is_none());
}

#[tokio::test]
async fn damaged_vault_is_not_collected() {
    for damage in ["root", "node", "chunk", "index"] {
        let Garbage {
            world, sparse, kept, ..
        } = garbage().await;
        let newest = world.catalog.view().snapshots(None, 1).unwrap().items.remove(0);
        match damage {
            "root" => world
                .store
                .delete(&ObjectName::root(&VAULT, &newest.id))
                .await
                .unwrap(),
            "node" => world.store.delete(&ObjectName::pack(&kept)).await.unwrap(),
            "chunk" => world.index.remove(&[sparse]).unwrap(),
            _ => {
                let (_, session) = world.open("web1").await;
                let (unrelated, ..) = tree("unrelated", 1, 100);
                world.send(&session, &unrelated).await.unwrap();
                world.finish(&session).await;
                world.index.remove(&[unrelated.0]).unwrap();
            }
        }
        let packs = world.pack_ids();
        match gc(&world, IGNORE_UNDO).await {
            Ok(report) => assert_eq!(report.paused, ["web1".parse().unwrap()], "{damage}"),
            Err(error) => assert_eq!(error.kind(), ErrorKind::Corrupt, "{damage}: {error}"),
        }
        assert_eq!(world.pack_ids(), packs, "{damage}: nothing was deleted");
        assert!(
            world.catalog.view().gc_run().unwrap().is_none(),
            "{damage}: the run ended"
        );
        world.open("other").await;
    }
}

#[tokio::test]
async fn packs_of_an_interrupted_backup_are_kept_for_the_next() {
    let world = World::new().await;
    let interrupt = async |seed: &str| {
        let (_, session) = world.open("web1").await;
        let (pack, ..) = tree(seed, 2, 1000);
        world.send(&session, &pack).await.unwrap();
        world.finish(&session).await;
        pack.0
    };
    let defaults = GcOptions::default();
    for options in [defaults, IGNORE_UNDO] {
        let first = interrupt("first").await;
        let report = gc(&world, defaults).await.unwrap();
        assert_eq!((report.packs_kept, report.packs_deleted), (1, 0));
        assert_eq!(report.plans[0].waiting + report.plans[1].waiting, 1);
        // The packs are deleted after a time limit, or at once if space is needed.
        if !options.ignore_undo {
            world.clock.advance(limits::ORPHAN_PACKS_KEPT);
        }
        assert_eq!(gc(&world, options).await.unwrap().packs_deleted, 1);
        assert!(!world.pack_ids().contains(&first));
    }

    let second = interrupt("second").await;
    world.clock.advance(Duration::from_secs(1));
    let (pack, top, files) = tree("third", 2, 1000);
    world.back_up(&[pack], &[top.id]).await;
    assert_eq!(
        gc(&world, IGNORE_UNDO).await.unwrap().packs_deleted,
        1,
        "its source has a newer snapshot"
    );
    assert!(!world.pack_ids().contains(&second));
    assert_intact(&world, &files).await;
}

#[tokio::test]
async fn store_fault_loses_nothing_and_the_next_run_completes() {
    let mut injected = 0;
    for step in [
        Step::Begin,
        Step::Write,
        Step::Sync,
        Step::Rename,
        Step::SyncDir,
        Step::Delete,
        Step::Read,
    ] {
        for fault in [Fault::Fails, Fault::Unanswered] {
            for nth in [1, 2, 4, 7] {
                let Garbage { world, live, .. } = garbage().await;
                world.faults.at(step, nth, fault);
                let _ = gc(&world, IGNORE_UNDO).await;
                injected += world.faults.struck();
                world.faults.clear();
                // A failed directory sync requires a restart, and a restart is harmless after other faults.
                let world = world.restart(|_| {}).await;
                world.gc.resume().await.unwrap();
                assert_settles(&world, &live, &format!("{step:?} {nth} {fault:?}")).await;
            }
        }
    }
    assert!(injected > 20, "only {injected} faults were injected");
}

#[tokio::test]
async fn a_manual_run_waits_for_the_automatic_one() {
    let Garbage { world, .. } = garbage().await;
    let automatic = world.gc.running.clone().lock_owned().await;
    let others = async {
        crate::data::fixture::wait_until(|| world.gc.manual.try_lock().is_err()).await;
        for beside in [false, true] {
            let refused = gc(
                &world,
                GcOptions {
                    beside,
                    ..GcOptions::default()
                },
            )
            .await;
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
        }
        drop(automatic);
    };
    let (report, ()) = tokio::join!(gc(&world, IGNORE_UNDO), others);
    assert_eq!(report.unwrap().packs_rewritten, 1);
}

#[tokio::test]
async fn retry_end_ends_only_its_own_run() {
    let world = World::new().await;
    let Reply::Gc { fence } = world.propose(Command::GcBegin).await else {
        panic!("no run")
    };
    let held = || world.gc.running.clone().lock_owned();
    world.gc.clone().retry_end(fence + 1, held().await).await;
    assert!(world.catalog.view().gc_run().unwrap().is_some());
    world.gc.clone().retry_end(fence, held().await).await;
    assert!(world.catalog.view().gc_run().unwrap().is_none());
    gc(&world, IGNORE_UNDO).await.unwrap();
}

#[tokio::test]
async fn run_is_ended_at_startup_after_a_crash_at_any_step() {
    for crash in 0..8 {
        let Garbage { world, live, .. } = garbage().await;
        crash_after(&world, crash).await;
        assert!(world.catalog.view().gc_run().unwrap().is_some());
        let world = world.restart(|_| {}).await;
        world.gc.resume().await.unwrap();
        assert!(world.catalog.view().gc_run().unwrap().is_none());
        assert_settles(&world, &live, &format!("crash {crash}")).await;
    }
}

/// Simulates a run that crashes after `steps` steps.
async fn crash_after(world: &World, steps: usize) {
    let Reply::Gc { fence } = world.propose(Command::GcBegin).await else {
        panic!("no run")
    };
    let view = world.catalog.view();
    if steps == 0 {
        return;
    }
    world.clock.advance(DAY);
    let snapshots = classify_deleted(&view, world.catalog.both_clocks().unwrap(), true)
        .unwrap()
        .forgettable;
    world
        .propose(Command::ForgetSnapshots {
            fence,
            snapshots,
            ignore_undo: true,
        })
        .await;
    let mut live = LiveSet::default();
    world
        .gc
        .mark(&view, VAULT, &HashSet::new(), &mut live)
        .await
        .unwrap();
    let plan = world
        .gc
        .plan(
            &view,
            VAULT,
            &live,
            view.applied_index(),
            &Presence::list_all(&*world.store).await.unwrap(),
            true,
        )
        .await
        .unwrap();
    match steps {
        1 => {}
        // Deleted in the catalog, still in the index and on disk.
        2 => {
            let packs = plan.delete.iter().map(|pack| pack.id).collect();
            world.propose(Command::GcDelete { fence, packs }).await;
        }
        // Removed from the index, but still on disk.
        3 => {
            let packs: Vec<_> = plan.delete.iter().map(|pack| pack.id).collect();
            world
                .propose(Command::GcDelete {
                    fence,
                    packs: packs.clone(),
                })
                .await;
            world.index.remove(&packs).unwrap();
        }
        // Step 4 leaves a rewritten pack on disk but unregistered. Steps 5 and 6 fail a deletion; step 6 leaves both
        // the original and its registered replacement.
        4 => {
            world.faults.at(Step::SyncDir, 1, Fault::Fails);
            world
                .gc
                .execute(
                    fence,
                    &Plan {
                        delete: Vec::new(),
                        ..plan
                    },
                    &live,
                )
                .await
                .unwrap_err();
        }
        5 | 6 => {
            let nth = u64::try_from(steps).unwrap() - 4;
            world.faults.at(Step::Delete, nth, Fault::Fails);
            world.gc.execute(fence, &plan, &live).await.unwrap_err();
        }
        _ => {
            world.gc.execute(fence, &plan, &live).await.unwrap();
        }
    }
    world.faults.clear();
}

/// Checks that one more run completes the collection without losing live data.
async fn assert_settles(world: &World, live: &[Link], case: &str) {
    let (_, session) = world.open("web1").await;
    world.finish(&session).await;
    gc(world, IGNORE_UNDO)
        .await
        .unwrap_or_else(|error| panic!("{case}: {error}"));
    assert_intact(world, live).await;
    let report = gc(world, IGNORE_UNDO).await.unwrap();
    assert_eq!(
        (report.packs_deleted, report.packs_rewritten),
        (0, 0),
        "{case}: nothing is left to do"
    );
    assert_eq!(
        (report.chunks_live, report.chunks_dead),
        (4, 1),
        "{case}: each live chunk once"
    );
}

#[tokio::test]
async fn orphans_are_removed_unless_the_store_is_newer_than_the_catalog() {
    let Garbage { world, live, .. } = garbage().await;
    let (upload, top, _) = tree("broken off", 2, 1000);
    world
        .store
        .put(&ObjectName::pack(&upload.0), upload.1.clone().into())
        .await
        .unwrap();
    // A root as an interrupted commit leaves it.
    let (opened, session) = world.open("web1").await;
    let root = world.root(&session, &opened, &[top.id]);
    let name = ObjectName::root(&VAULT, &session.snapshot);
    world.store.put(&name, root.into()).await.unwrap();
    world.finish(&session).await;
    // A root that only a newer catalog can have committed is retained, whether its sequence number is still unused (99)
    // or has been reused (1).
    for sequence in [99, 1] {
        let newer = SnapshotId([8; 16]);
        let later = world.root_with(&session, &[top.id], |clear| {
            clear.sequence = sequence;
            clear.snapshot = newer;
        });
        let unknown = ObjectName::root(&VAULT, &newer);
        world.store.put(&unknown, later.into()).await.unwrap();
        assert_eq!(
            gc(&world, IGNORE_UNDO).await.unwrap_err().kind(),
            ErrorKind::Conflict
        );
        for retained in [&unknown, &ObjectName::pack(&upload.0)] {
            assert!(
                world.store.head(retained).await.unwrap().is_some(),
                "{retained}, number {sequence}"
            );
        }
        world.store.delete(&unknown).await.unwrap();
    }
    gc(&world, IGNORE_UNDO).await.unwrap();
    assert_eq!(
        world.store.head(&ObjectName::pack(&upload.0)).await.unwrap(),
        None
    );
    assert_eq!(world.store.head(&name).await.unwrap(), None);
    assert_intact(&world, &live).await;
}

#[tokio::test]
async fn dead_packs_are_deleted_without_space_for_rewriting() {
    let Garbage {
        world,
        dead,
        sparse,
        live,
        ..
    } = garbage().await;
    world.faults.at(Step::Write, 1, Fault::NoSpace);
    let report = gc(&world, IGNORE_UNDO).await.unwrap();
    assert_eq!(report.snapshots_forgotten, 1);
    let packs = world.pack_ids();
    assert!(!packs.contains(&dead) && packs.contains(&sparse));
    assert_intact(&world, &live).await;
}
