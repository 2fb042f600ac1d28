//! Tests that a snapshot with an unreadable tree keeps every pack that it may need, and no other.

use super::*;

fn data_pack(seeds: &[&str]) -> ((PackId, Vec<u8>), Vec<Link>) {
    let mut packer = Packer::new(VAULT);
    let links = seeds.iter().map(|seed| packer.data(seed, 3000)).collect();
    (packer.finish(), links)
}

/// Uploads a pack that no snapshot uses.
async fn upload(world: &World, seeds: &[&str]) -> PackId {
    world.clock.advance(Duration::from_secs(1));
    let ((_, session), (pack, _)) = (world.open("web1").await, data_pack(seeds));
    world.send(&session, &pack).await.unwrap();
    world.finish(&session).await;
    pack.0
}

#[tokio::test]
async fn only_packs_that_a_lost_tree_cannot_need_are_collected() {
    // `location` says which pack holds the needed chunk by the time the lost object returns. `lost` is the kind of the
    // lost object.
    for (location, lost) in [
        ("original", "node"),
        ("original", "root"),
        ("rewritten", "node"),
        ("resent", "node"),
        ("repaired", "node"),
    ] {
        let (world, case) = (World::new().await, format!("{location} {lost}"));
        world.clock.advance(Duration::from_secs(1));
        let (data, links) = data_pack(&["needed", "a", "b", "c"]);
        let mut packer = Packer::new(VAULT);
        let top = packer.node(if location == "rewritten" {
            &links[..1]
        } else {
            &links
        });
        let (nodes, data_id) = (packer.finish(), data.0);
        let node_id = nodes.0;
        let snapshot = world.back_up(&[data, nodes], &[top.id]).await;
        if matches!(location, "resent" | "repaired") {
            std::fs::remove_file(world.pack_file(&data_id)).unwrap();
            // Run a verification, which records the missing pack as damaged.
            world.findings(false).await;
            upload(&world, &["needed", "a", "b", "c"]).await;
        }
        if matches!(location, "rewritten" | "repaired") {
            gc(&world, IGNORE_UNDO).await.unwrap();
            assert!(!world.pack_ids().contains(&data_id), "{case}");
        }
        let name = match lost {
            "root" => ObjectName::root(&VAULT, &snapshot),
            _ => ObjectName::pack(&node_id),
        };
        let bytes = world.store.get(&name, limits::PACK_MAX).await.unwrap();
        world.store.delete(&name).await.unwrap();
        world.clock.advance(Duration::from_secs(1));
        let (pack, later, _) = tree("later", 2, 1000);
        world.back_up(&[pack], &[later.id]).await;
        let kept = world.pack_ids();

        for beside in [false, true] {
            upload(&world, &["garbage"]).await;
            let error = gc(
                &world,
                GcOptions {
                    beside,
                    ..IGNORE_UNDO
                },
            )
            .await
            .unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Corrupt, "{case}: {error}");
            assert!(
                error.to_string().contains(&snapshot.to_string()),
                "{case}: {error}"
            );
            assert_eq!(world.pack_ids(), kept, "{case}: {error}");
        }
        world.store.put(&name, bytes).await.unwrap();
        world.findings(true).await;
        gc(&world, IGNORE_UNDO).await.unwrap();
        assert_intact(&world, &[links[0], top, later]).await;
    }
}
