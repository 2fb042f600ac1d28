//! Runs `verify` across all stores. An object that one store has lost is repaired from another, and only unrepairable
//! objects are reported as findings.

use super::{
    StoreSet, blocking,
    objects::{self, Object},
    replica::Replica,
    report::describe_archived,
    transfer::{Copied, Transfer},
};
use crate::{catalog::Queries as _, error::Result, storage::gc::Gc};
use futures::{StreamExt as _, stream, stream::BoxStream};
use holdfast_proto::v1::{self, verify_stores_response::Body};
use holdfast_store::ObjectKind;
use std::{collections::HashSet, sync::Arc};

impl StoreSet {
    /// Streams the findings for the primary store, then those for the secondary stores, then the summary.
    pub(crate) fn verify(
        self: &Arc<Self>,
        gc: Gc,
        read_data: bool,
    ) -> BoxStream<'static, Result<v1::VerifyStoresResponse>> {
        let (sites, healed_before) = (Arc::clone(self), self.healed());
        let messages = gc.verifier().run(gc, read_data).then(move |message| {
            let sites = Arc::clone(&sites);
            async move {
                let Ok(v1::VerifyStoresResponse {
                    body: Some(Body::Summary(mut summary)),
                }) = message
                else {
                    return vec![message];
                };
                let mut bodies = sites.verify_secondaries(read_data, &mut summary.notes).await;
                summary.findings += bodies.len() as u64;
                summary.healed = sites.healed() - healed_before;
                bodies.push(Body::Summary(summary));
                bodies
                    .into_iter()
                    .map(|body| Ok(v1::VerifyStoresResponse { body: Some(body) }))
                    .collect()
            }
        });
        messages.flat_map(stream::iter).boxed()
    }

    async fn verify_secondaries(&self, read_data: bool, notes: &mut Vec<String>) -> Vec<Body> {
        let finding = |object, problem| {
            Body::Finding(v1::Finding {
                object,
                is_unverified: false,
                problem,
                snapshots: Vec::new(),
            })
        };
        let mut findings = Vec::new();
        for replica in self.replicas() {
            let store = format!("store {}", replica.document.name);
            let verified = self.verify_secondary(&replica, read_data).await;
            let archived = replica.state.lock().in_archive_tier.len();
            let unrepaired = replica.state.lock().describe_unrepaired();
            findings.extend(unrepaired.map(|problem| finding(store.clone(), problem)));
            match self.record_damage(&replica).await.and(verified) {
                Ok((_, 0)) if archived > 0 => findings.push(finding(store, describe_archived(archived))),
                Ok((checked, 0)) => notes.push(format!("{store}: {checked} objects checked")),
                Ok((_, lost)) => findings.push(finding(
                    store,
                    format!("{lost} objects are corrupt or missing, and no other store has an intact copy"),
                )),
                Err(_) if replica.document.removable && replica.state.lock().is_offline() => {
                    notes.push(format!("{store}: offline, not checked"));
                }
                Err(error) => findings.push(Body::Finding(v1::Finding {
                    object: store,
                    problem: format!("cannot check or repair the store: {error}"),
                    snapshots: Vec::new(),
                    is_unverified: true,
                })),
            }
        }
        let bypassed = self.bypassed.lock().len();
        if bypassed > 0 {
            let problem = format!(
                "{bypassed} objects are corrupt or missing and could not be repaired; they are read from secondary stores"
            );
            findings.push(finding("the primary store".into(), problem));
        }
        findings
    }

    /// Verifies and repairs one secondary store. Returns how many objects it is expected to hold, and how many of them
    /// are lost.
    async fn verify_secondary(&self, replica: &Arc<Replica>, read_data: bool) -> Result<(usize, usize)> {
        let old_inventory = {
            let mut state = replica.state.lock();
            // Force a new listing. The old one shows which objects the store used to have.
            state.listed_at = None;
            state.unrepaired.clear();
            state.inventory.clone().unwrap_or_default()
        };
        let transfer = Transfer::begin(self, replica).await?;
        let (view, shared_replica) = (self.catalog.view(), Arc::clone(replica));
        let traced = view
            .damaged_packs(None)?
            .into_iter()
            .filter(|damage| damage.is_traced);
        let traced: HashSet<_> = traced.map(|damage| ObjectKind::Pack(damage.id)).collect();
        let is_expected = move |object: &Object| {
            let was_copied = object.is_in(&old_inventory)
                || shared_replica.has(object)
                || shared_replica.state.lock().damaged.contains(&object.kind);
            was_copied && !traced.contains(&object.kind)
        };
        let expected = blocking(move || objects::all(&view, is_expected)).await?;
        let mut lost = 0;
        for object in &expected {
            if !replica.has(object) {
                replica.state.lock().note_damage(object.kind);
            } else if read_data {
                replica.examine(&*transfer.store, *object).await?;
            }
            if transfer.copy(*object).await? == Copied::Lost
                && Object::find(&self.catalog.view(), object.kind)?.is_some()
            {
                lost += 1;
            }
        }
        Ok((expected.len(), lost))
    }
}
