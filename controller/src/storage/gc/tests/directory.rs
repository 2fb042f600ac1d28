//! Tests of a changed bit in a pack's directory, which has no checksum of its own.

use super::*;
use holdfast_core::ChunkId;
use std::os::unix::fs::PermissionsExt;

/// Changes one bit of a pack. Calling it again restores the pack.
pub(super) fn flip_bit(world: &World, pack: PackId, at: usize) {
    let path = world.pack_file(&pack);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[at] ^= 1;
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    std::fs::write(&path, bytes).unwrap();
}

/// The offset of a chunk's ID in the directory of its pack.
pub(super) fn offset_of(world: &World, pack: PackId, chunk: ChunkId) -> usize {
    let bytes = std::fs::read(world.pack_file(&pack)).unwrap();
    bytes.windows(32).rposition(|window| window == chunk.0).unwrap()
}

#[tokio::test]
async fn live_blob_with_a_changed_id_is_not_discarded() {
    let Garbage {
        world, sparse, live, ..
    } = garbage().await;
    let at = offset_of(&world, sparse, live[0].id);
    flip_bit(&world, sparse, at);
    let error = gc(&world, IGNORE_UNDO).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    assert!(world.pack_ids().contains(&sparse));

    flip_bit(&world, sparse, at);
    gc(&world, IGNORE_UNDO).await.unwrap();
    assert_intact(&world, &live).await;
}

#[tokio::test]
async fn index_of_a_repaired_pack_is_corrected() {
    for finder in ["collection", "verification"] {
        let Garbage {
            world, sparse, live, ..
        } = garbage().await;
        let at = offset_of(&world, sparse, live[0].id);
        flip_bit(&world, sparse, at);
        world.index.remove(&[sparse]).unwrap();
        sync::sync(&world.index, &world.catalog.view(), &*world.store)
            .await
            .unwrap();
        flip_bit(&world, sparse, at);
        assert_eq!(world.index.contains(VAULT, &[live[0].id]).unwrap(), [false]);

        if finder == "collection" {
            assert_eq!(gc(&world, IGNORE_UNDO).await.unwrap().packs_rewritten, 1);
        } else {
            assert_eq!(world.findings(true).await, []);
        }
        assert_intact(&world, &live).await;
    }
}
