//! Tests of the primary bucket: which store must hold new objects, when a migration may finish, and tombstones.

use super::*;
use crate::{
    primary::{BUCKET_HOLDER, DIRECTORY_HOLDER, Phase, PrimaryBucket, PrimaryChange},
    split::SplitChange,
};
use holdfast_store::BucketAddress;

fn move_to_bucket() -> Command {
    Command::Primary(PrimaryChange::MoveToBucket {
        address: BucketAddress {
            id: holdfast_core::StoreId([7; 16]),
            location: "s3://backups/primary".into(),
            credentials: "/etc/holdfast/bucket.toml".into(),
            replaces: None,
        },
        accepts_damage: false,
    })
}

fn switch(filled: u64) -> Command {
    Command::Primary(PrimaryChange::Finish { filled })
}

fn phase(world: &World) -> Phase {
    PrimaryBucket::read(&world.kv).unwrap().unwrap().phase
}

/// Proposes a pack that these holders have, and returns whether it was registered.
fn add_pack(world: &mut World, pack: u8, holders: &[u64]) -> bool {
    let packs = vec![RewrittenPack {
        pack: PackId([pack; 32]),
        vault: VAULT,
        len: 100,
    }];
    world.replication.holders = holders.iter().copied().collect();
    let reply = world.system(Command::TakeBackPacks { packs });
    reply == Reply::Packs(vec![PackOutcome::Registered])
}

#[test]
fn a_migration_finishes_only_if_no_object_has_missed_its_target() {
    let mut world = World::new();

    let to_directory = Command::Primary(PrimaryChange::MoveToDirectory {
        accepts_damage: false,
    });
    for (start, source, target, end, packs) in [
        (
            move_to_bucket(),
            DIRECTORY_HOLDER,
            BUCKET_HOLDER,
            Phase::Bucket,
            10,
        ),
        (
            to_directory,
            BUCKET_HOLDER,
            DIRECTORY_HOLDER,
            Phase::Directory,
            20,
        ),
    ] {
        world.ok(start);
        let filled = world.index;
        assert!(!add_pack(&mut world, packs, &[target]));
        assert!(add_pack(&mut world, packs, &[source]));
        world.refused(ErrorKind::Conflict, switch(filled));
        let filled = world.index;
        assert!(add_pack(&mut world, packs + 1, &[source, target]));
        world.ok(switch(filled));
        assert_eq!(phase(&world), end);
        // An upload that was confirmed before the switch is only in the former store.
        assert!(!add_pack(&mut world, packs + 2, &[source]));
        assert!(add_pack(&mut world, packs + 2, &[target]));
    }
}

#[test]
fn a_name_that_may_be_deleted_from_the_bucket_is_never_registered() {
    let mut world = World::new();
    world.ok(move_to_bucket());
    world.ok(switch(world.index));
    assert!(add_pack(&mut world, 1, &[BUCKET_HOLDER]));
    let Reply::Gc { fence } = world.ok(Command::GcBegin) else {
        panic!("no gc")
    };
    let (packs, roots) = (vec![PackId([1; 32]), PackId([2; 32])], Vec::new());
    let lift = Command::Split(SplitChange::LiftTombstones { packs: packs.clone() });
    world.ok(Command::Primary(PrimaryChange::Discard { fence, packs, roots }));
    assert_eq!(
        world.kv.pack_deleted_at(PackId([1; 32])).unwrap(),
        None,
        "it is registered"
    );
    world.refused(ErrorKind::Conflict, lift);
    let packs = [PackId([3; 32])].into();
    world.ok(Command::Primary(PrimaryChange::Doom { packs }));
    for pack in [2, 3] {
        assert!(!add_pack(&mut world, pack, &[BUCKET_HOLDER]));
    }
}
