//! Tests of a blob that agents upload repeatedly, as they do with the zeros of WAL segments.

use super::{
    directory::{flip_bit, offset_of},
    *,
};
use futures::FutureExt as _;
use holdfast_repo::{PackDirectory, PackWriter, pack::HEADER_LEN};

/// Four packs that each have the same live blob, followed by a dead one.
struct Repeated {
    world: World,
    packs: Vec<PackId>,
    live: [Link; 2],
}

fn only_blob((id, bytes): (PackId, Vec<u8>)) -> Vec<u8> {
    let entry = PackDirectory::verify(&bytes, id, VAULT).unwrap().entries[0];
    bytes[entry.offset as usize..][..entry.len as usize].to_vec()
}

/// With `is_first_live`, the dead blob of the first pack is so small that the pack is not rewritten.
async fn repeated(is_first_live: bool) -> Repeated {
    let world = World::new().await;
    let mut packer = Packer::new(VAULT);
    let shared = packer.data("shared", 200);
    let shared_blob = only_blob(packer.take());
    let mut packs = Vec::new();
    for number in 0..4 {
        let mut writer = PackWriter::new(VAULT, Vec::new());
        writer.push_verbatim(&shared_blob).unwrap();
        let dead_len = if number == 0 && is_first_live { 20 } else { 5_000 };
        packer.data(&format!("dead {number}"), dead_len);
        writer.push_verbatim(&only_blob(packer.take())).unwrap();
        packs.push(writer.finish());
    }
    let ids = packs.iter().map(|(id, _)| *id).collect();
    let top = packer.node(&[shared]);
    packs.push(packer.finish());
    world.back_up(&packs, &[top.id]).await;
    Repeated {
        world,
        packs: ids,
        live: [shared, top],
    }
}

fn copies(world: &World, link: Link) -> usize {
    world.index.locate(VAULT, &[link.id]).unwrap()[0].len()
}

#[tokio::test]
async fn one_copy_remains() {
    for beside in [false, true] {
        let Repeated { world, live, .. } = repeated(false).await;
        let report = gc(
            &world,
            GcOptions {
                beside,
                ..IGNORE_UNDO
            },
        )
        .await
        .unwrap();
        assert_eq!((report.packs_deleted, report.packs_rewritten), (3, 1));
        assert_eq!(copies(&world, live[0]), 1);
        assert_intact(&world, &live).await;
    }
}

#[tokio::test]
async fn a_damaged_copy_does_not_replace_intact_ones() {
    let Repeated { world, packs, live } = repeated(true).await;
    flip_bit(&world, packs[0], HEADER_LEN + 150);
    // The collection continues, because a full store may have no space to repair the pack.
    assert_eq!(gc(&world, IGNORE_UNDO).await.unwrap().packs_rewritten, 3);
    assert_eq!(world.index.suspected().now_or_never(), Some(packs[0]));
    assert!(copies(&world, live[0]) > 1);

    assert_ne!(world.findings(true).await, []);
    gc(&world, IGNORE_UNDO).await.unwrap();
    gc(&world, IGNORE_UNDO).await.unwrap();
    assert!(!world.pack_ids().contains(&packs[0]));
    assert_eq!(copies(&world, live[0]), 1);
    assert_intact(&world, &live).await;
}

#[tokio::test]
async fn a_copy_with_a_changed_id_does_not_replace_intact_ones() {
    let Repeated { world, packs, live } = repeated(true).await;
    // Marking compares only the start of a leaf's ID, so the blob still counts as live.
    let last_byte = offset_of(&world, packs[0], live[0].id) + 31;
    flip_bit(&world, packs[0], last_byte);
    gc(&world, IGNORE_UNDO).await.unwrap();
    assert_eq!(copies(&world, live[0]), 2, "the changed copy and an intact one");

    assert_ne!(world.findings(true).await, []);
    gc(&world, IGNORE_UNDO).await.unwrap();
    assert!(!world.pack_ids().contains(&packs[0]));
    assert_intact(&world, &live).await;
}
