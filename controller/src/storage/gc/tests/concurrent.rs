//! Tests of garbage collection concurrent with backups: in every interleaving, a visible snapshot keeps all its data.

use super::{directory::flip_bit, *};
use crate::catalog::model::Session;
use holdfast_core::ChunkId;
use holdfast_repo::pack::HEADER_LEN;

const CONCURRENT: GcOptions = GcOptions {
    beside: true,
    ..DEFAULT_OPTIONS
};
const DEFAULT_OPTIONS: GcOptions = GcOptions {
    dry_run: false,
    ignore_undo: false,
    discard_unknown: false,
    beside: false,
};
/// Number of distinct file contents that the backups choose from.
const CONTENTS: u64 = 6;

/// SplitMix64 (Steele, Lea, Flood 2014).
struct Rng(std::cell::Cell<u64>);

impl Rng {
    fn below(&self, bound: u64) -> u64 {
        self.0.set(self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mut z = self.0.get();
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }

    /// Yields to other tasks for a random time.
    async fn pause(&self) {
        match self.below(3) {
            0 => {}
            1 => tokio::time::sleep(Duration::from_micros(self.below(3000))).await,
            _ => {
                for _ in 0..self.below(30) {
                    tokio::task::yield_now().await;
                }
            }
        }
    }
}

fn link_of(content: u64) -> Link {
    Packer::new(VAULT).data(&format!("content {content}"), 2000)
}

/// Uploads the blobs that `fill` adds in a new pack. If that pack ID was permanently deleted, retries with a salt.
async fn send(world: &World, session: &Session, fill: impl Fn(&mut Packer)) {
    for salt in 0.. {
        let mut packer = Packer::new(VAULT);
        fill(&mut packer);
        if salt > 0 {
            packer.data(&format!("salt {salt}"), 100);
        }
        match world.send(session, &packer.finish()).await {
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            sent => {
                sent.unwrap();
                return;
            }
        }
    }
}

/// Backs up these contents like an agent that trusts the deduplication lookup.
async fn back_up(world: &World, rng: &Rng, contents: &[u64]) {
    let (opened, session) = world.open("web1").await;
    let links: Vec<Link> = contents.iter().map(|content| link_of(*content)).collect();
    for (content, link) in contents.iter().zip(&links) {
        if !world.index.contains(VAULT, &[link.id]).unwrap()[0] {
            send(world, &session, |packer| {
                packer.data(&format!("content {content}"), 2000);
            })
            .await;
        }
        rng.pause().await;
    }
    let top = Packer::new(VAULT).absent_node(&links);
    if !world.index.contains(VAULT, &[top.id]).unwrap()[0] {
        send(world, &session, |packer| {
            packer.node(&links);
        })
        .await;
    }
    let root = world.root(&session, &opened, &[top.id]);
    loop {
        rng.pause().await;
        let response = world.commit(&session, root.clone()).await.unwrap();
        if response.missing_count == 0 {
            break;
        }
        for id in response.missing.chunks(32) {
            let id = ChunkId(id.try_into().unwrap());
            match contents.iter().zip(&links).find(|(_, link)| link.id == id) {
                Some((content, _)) => {
                    send(world, &session, |packer| {
                        packer.data(&format!("content {content}"), 2000);
                    })
                    .await;
                }
                None => {
                    send(world, &session, |packer| {
                        packer.node(&links);
                    })
                    .await;
                }
            }
        }
    }
    world.finish(&session).await;
}

#[tokio::test]
async fn concurrent_collection_deletes_no_needed_data() {
    let mut deleted = 0;
    for seed in 0..10 {
        let rng = Rng(std::cell::Cell::new(seed));
        let world = World::new().await;
        for _ in 0..8 {
            let contents: Vec<u64> = (0..CONTENTS).filter(|_| rng.below(2) == 0).collect();
            let collect = async {
                rng.pause().await;
                world.gc.run(Actor::System, CONCURRENT).await
            };
            let (report, ()) = tokio::join!(collect, back_up(&world, &rng, &contents));
            deleted += report
                .unwrap_or_else(|error| panic!("seed {seed}: {error}"))
                .packs_deleted;
            for snapshot in world.catalog.view().snapshots(None, 100).unwrap().items {
                if rng.below(3) > 0 {
                    world.delete(snapshot.id, 0).await;
                }
            }
        }
        // A run fails unless it finds every reachable chunk, so its success proves that no needed data was deleted.
        let report = gc(&world, IGNORE_UNDO)
            .await
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(report.unknown_roots, 0, "seed {seed}");
        world.assert_clean().await;
        let report = gc(&world, IGNORE_UNDO).await.unwrap();
        assert_eq!(
            (report.packs_deleted, report.packs_rewritten),
            (0, 0),
            "seed {seed}: all garbage is gone"
        );
    }
    assert!(deleted > 5, "{deleted} packs were deleted during backups");
}

#[tokio::test]
async fn interrupted_collection_leaves_no_pack_condemned() {
    let Garbage { world, live, .. } = garbage().await;
    let Reply::Gc { fence } = world.propose(Command::GcBeginBeside).await else {
        panic!("no run")
    };
    let packs = world.pack_ids();
    world.index.condemn(&packs).unwrap();
    world.propose(Command::GcCondemn { fence, packs }).await;
    let world = world.restart(|_| {}).await;
    world.gc.resume().await.unwrap();
    assert_intact(&world, &live).await;
    gc(&world, IGNORE_UNDO).await.unwrap();
    assert_intact(&world, &live).await;
}

/// Begins a run and computes its plan. The only garbage is one deleted snapshot with contents 1 and 2.
async fn begin_and_plan(world: &World, rng: &Rng) -> (u64, Plan, LiveSet) {
    back_up(world, rng, &[1, 2]).await;
    back_up(world, rng, &[3]).await;
    let oldest = world
        .catalog
        .view()
        .snapshots(None, 10)
        .unwrap()
        .items
        .pop()
        .unwrap();
    world.delete(oldest.id, 0).await;
    let Reply::Gc { fence } = world.propose(Command::GcBeginBeside).await else {
        panic!("no run")
    };
    let snapshots = vec![oldest.id];
    let forget = Command::ForgetSnapshots {
        fence,
        snapshots,
        ignore_undo: false,
    };
    assert_eq!(world.propose(forget).await, Reply::Count(1));
    let (plan, live) = mark_and_plan(world).await;
    assert_eq!(plan.delete.len(), 3, "two contents and their directory");
    (fence, plan, live)
}

async fn mark_and_plan(world: &World) -> (Plan, LiveSet) {
    let view = world.catalog.view();
    let (as_of, mut live) = (view.applied_index(), LiveSet::default());
    let gc = &world.gc;
    gc.mark(&view, VAULT, &HashSet::new(), &mut live).await.unwrap();
    let listed = Presence::list_all(&*world.store).await.unwrap();
    let plan = gc.plan(&view, VAULT, &live, as_of, &listed, false).await.unwrap();
    (plan, live)
}

#[tokio::test]
async fn chunks_reused_after_marking_are_retained() {
    let (world, rng) = (World::new().await, Rng(std::cell::Cell::new(1)));
    let (fence, plan, mut live) = begin_and_plan(&world, &rng).await;
    back_up(&world, &rng, &[1]).await;
    world
        .gc
        .execute_concurrently(fence, &plan, &mut live)
        .await
        .unwrap();
    assert!(world.index.contains(VAULT, &[link_of(1).id]).unwrap()[0]);
    assert!(!world.index.contains(VAULT, &[link_of(2).id]).unwrap()[0]);
    world.gc.end(fence).await.unwrap();
    gc(&world, IGNORE_UNDO).await.unwrap();
    world.assert_clean().await;
}

#[tokio::test]
async fn a_reused_chunk_is_retained_if_its_other_copy_is_damaged() {
    for is_damage_known in [true, false] {
        let world = World::new().await;
        let mut packer = Packer::new(VAULT);
        let reused = packer.data("reused", 2000);
        let intact = packer.take();
        packer.data("reused", 2000);
        let other = packer.data("other", 9000);
        let damaged = packer.take();
        let (intact_id, damaged_id) = (intact.0, damaged.0);
        let first = packer.node(&[other]);
        world
            .back_up(&[damaged, intact, packer.take()], &[first.id])
            .await;
        flip_bit(&world, damaged_id, HEADER_LEN + 1000);
        if is_damage_known {
            assert_ne!(world.findings(true).await, []);
        }

        let Reply::Gc { fence } = world.propose(Command::GcBeginBeside).await else {
            panic!("no run")
        };
        let (plan, mut live) = mark_and_plan(&world).await;
        assert!(plan.delete.iter().any(|pack| pack.id == intact_id));
        let second = packer.node(&[reused]);
        world.back_up(&[packer.finish()], &[second.id]).await;
        world
            .gc
            .execute_concurrently(fence, &plan, &mut live)
            .await
            .unwrap();
        assert!(
            world.pack_ids().contains(&intact_id),
            "is_damage_known: {is_damage_known}"
        );
    }
}

#[tokio::test]
async fn content_of_a_condemned_pack_must_be_uploaded_again() {
    let (world, rng) = (World::new().await, Rng(std::cell::Cell::new(1)));
    let (fence, plan, _) = begin_and_plan(&world, &rng).await;
    let (opened, session) = world.open("web1").await;
    // Condemning the packs invalidates any earlier check.
    let packs: Vec<PackId> = plan.delete.iter().map(|pack| pack.id).collect();
    world.index.condemn(&packs).unwrap();
    let condemn = Command::GcCondemn {
        fence,
        packs: packs.clone(),
    };
    world.propose(condemn).await;
    let (links, content) = ([link_of(1)], |packer: &mut Packer| {
        packer.data("content 1", 2000);
    });
    send(&world, &session, |packer| {
        packer.node(&links);
    })
    .await;
    let root = world.root(&session, &opened, &[Packer::new(VAULT).absent_node(&links).id]);
    assert_eq!(
        world.commit(&session, root.clone()).await.unwrap().missing_count,
        1
    );
    send(&world, &session, content).await;
    assert_eq!(world.commit(&session, root).await.unwrap().missing_count, 0);
    // The same pack was uploaded again, so the collection no longer deletes it.
    world.gc.delete(fence, &plan.delete).await.unwrap();
    world.gc.end(fence).await.unwrap();
    world.finish(&session).await;
    gc(&world, IGNORE_UNDO).await.unwrap();
    world.assert_clean().await;
}

/// The store is listed before the catalog is read, and a commit can happen in between.
#[tokio::test]
async fn root_committed_after_the_listing_is_not_dead() {
    let (world, rng) = (World::new().await, Rng(std::cell::Cell::new(1)));
    back_up(&world, &rng, &[1]).await;
    let view = world.catalog.view();
    let snapshot = view.snapshots(None, 1).unwrap().items.remove(0);
    let mut listed = std::collections::BTreeSet::from([(VAULT, snapshot.id)]);
    let dead = super::super::unknown::take_dead(&view, &mut listed, false).unwrap();
    assert!(dead.is_empty());
}
