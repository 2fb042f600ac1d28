//! Concurrent copies to a distant secondary store.

use super::{host::Host, installation::Installation, server::Controller, store::SimulatedStore};
use crate::{
    catalog::{Command, Queries as _, model::ReplicaChange},
    data::fixture::name,
};
use holdfast_store::{Area, Store};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const BACKUPS: usize = 50;
const LATENCY: Duration = Duration::from_millis(100);

async fn take_backups(controller: &Controller) {
    let mut host = Host::new(0, false);
    host.join(controller).await;
    for _ in 0..BACKUPS {
        host.back_up(controller).await;
    }
}

fn bytes_in(store: &SimulatedStore, area: Area) -> usize {
    let mut state = store.state();
    state.area(area).values().map(|stored| stored.bytes.len()).sum()
}

#[test]
fn small_objects_are_copied_in_few_round_trips() {
    let installation = Installation::new(&["cloud"]);
    let primary = &installation.stores[0];
    let cloud = &installation.stores[1];
    installation.run(async |controller| {
        take_backups(controller).await;
        cloud.state().latency = LATENCY;
        controller.reconcile().await;
    });
    for area in [Area::Packs, Area::Roots] {
        assert_eq!(bytes_in(cloud, area), bytes_in(primary, area));
    }
    // The roots wait for the packs.
    let serial_writes = cloud.state().serial_writes;
    assert!((2..=12).contains(&serial_writes), "{serial_writes} round trips");
}

#[test]
fn concurrent_copies_stay_within_the_capacity() {
    let installation = Installation::new(&["cloud"]);
    let primary = &installation.stores[0];
    let cloud = &installation.stores[1];
    installation.run(async |controller| {
        take_backups(controller).await;
        let capacity_kib = bytes_in(primary, Area::Packs) / 2 / 1024;
        let record = controller.view().replicas().unwrap().remove(0);
        let mut document: Value = serde_json::from_str(&record.document).unwrap();
        document["capacity"] = json!(format!("{capacity_kib}KiB"));
        let change = ReplicaChange::Put {
            name: name(cloud.name),
            id: record.id,
            document: document.to_string(),
        };
        controller.propose(Command::Replica(change)).await;
        let stores = Arc::clone(&controller.parts.health.sites);
        stores.reload().unwrap();
        let store: Arc<dyn Store> = Arc::new(cloud.clone());
        controller.reconcilers = vec![stores.reconciler_with(&store).await];

        cloud.state().latency = LATENCY;
        controller.reconcile().await;
        let copied = bytes_in(cloud, Area::Packs);
        assert!((1..=capacity_kib * 1024).contains(&copied), "{copied} bytes");
        assert_eq!(bytes_in(cloud, Area::Roots), 0);
    });
}
