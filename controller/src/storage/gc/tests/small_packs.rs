//! Tests that the small packs left by years of frequent backups are merged.

use super::*;

#[tokio::test]
async fn small_packs_are_merged_once() {
    let world = World::new().await;
    let (mut packs, mut nodes, mut live) = (Vec::new(), Vec::new(), Vec::new());
    for run in 0..70 {
        let mut packer = Packer::new(VAULT);
        let data = packer.data(&format!("file {run}"), 700);
        let node = packer.node(&[data]);
        live.extend([data, node]);
        nodes.push(node.id);
        packs.push(packer.finish());
    }
    let mut packer = Packer::new(VAULT);
    live.push(packer.data("large", 90_000));
    let node = packer.node(&live[live.len() - 1..]);
    nodes.push(node.id);
    let large = packer.finish();
    let large_id = large.0;
    packs.push(large);
    world.back_up(&packs, &nodes).await;

    for options in [DRY_RUN, IGNORE_UNDO] {
        let report = gc(&world, options).await.unwrap();
        assert_eq!(
            (report.packs_rewritten, report.packs_kept, report.packs_deleted),
            (70, 1, 0)
        );
        assert!(report.bytes_freed > 0);
    }
    // The large pack, one merged pack of nodes, and one of data.
    assert_eq!(world.pack_ids().len(), 3);
    assert!(world.pack_ids().contains(&large_id));
    assert_intact(&world, &live).await;
    let again = gc(&world, IGNORE_UNDO).await.unwrap();
    assert_eq!((again.packs_rewritten, again.packs_kept), (0, 3));
}
