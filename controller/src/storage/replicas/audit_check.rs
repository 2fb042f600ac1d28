//! The part of `verify --read-data` that checks the audit objects of all stores.

use super::{Placement, StoreSet};
use crate::{
    error::Result,
    storage::audit_copy::{AuditCopy, AuditDamage},
};
use futures::{StreamExt as _, stream, stream::BoxStream};
use holdfast_core::count_of;
use holdfast_proto::v1::{self, verify_stores_response::Body};
use holdfast_store::Store;
use std::sync::Arc;
use tokio::sync::Mutex;

type Messages = BoxStream<'static, Result<v1::VerifyStoresResponse>>;

const LOST: &str = "it is a damaged part of another controller's audit log, and no store has an intact copy; no restore \
                    needs it, so delete it once you have investigated";

impl StoreSet {
    /// Adds the check to `messages`, before their summary. `primary` maintains the objects of the primary store.
    pub(crate) fn verify_audit(
        self: Arc<Self>,
        primary: Arc<Mutex<AuditCopy>>,
        messages: Messages,
    ) -> Messages {
        let extended = messages.then(move |message| {
            let stores = Arc::clone(&self);
            let primary = Arc::clone(&primary);
            async move {
                let Ok(v1::VerifyStoresResponse {
                    body: Some(Body::Summary(mut summary)),
                }) = message
                else {
                    return vec![message];
                };
                let findings = match stores.repair_audit(&primary, &mut summary.notes).await {
                    Ok(findings) => findings,
                    Err(error) => return vec![Err(error)],
                };
                summary.findings += findings.len() as u64;
                let bodies = findings
                    .into_iter()
                    .map(Body::Finding)
                    .chain([Body::Summary(summary)]);
                bodies
                    .map(|body| Ok(v1::VerifyStoresResponse { body: Some(body) }))
                    .collect()
            }
        });
        extended.flat_map(stream::iter).boxed()
    }

    async fn repair_audit(
        &self,
        primary: &Mutex<AuditCopy>,
        notes: &mut Vec<String>,
    ) -> Result<Vec<v1::Finding>> {
        let view = self.catalog.view();
        let placement = Placement::read(&view)?;
        let mut stores: Vec<Arc<dyn Store>> = vec![self.primary.clone()];
        let mut in_use = Vec::new();
        for replica in self.replicas() {
            // The check of the packs has reported a store that is unavailable or foreign.
            let Ok(store) = replica.open().await else { continue };
            stores.push(Arc::clone(&store));
            let has_vaults = !placement.vaults(&replica.document.site).is_empty();
            if has_vaults && self.check_owner(&replica, &*store).await.is_ok() {
                in_use.push((replica, store));
            }
        }
        let outcome = primary.lock().await.repair(&view, &*self.primary, &stores).await;
        let mut findings = report("the primary store", outcome, notes);
        for (replica, store) in in_use {
            if let Some(copy) = &mut *replica.audit_copy.lock().await {
                let outcome = copy.repair(&view, &*store, &stores).await;
                findings.extend(report(
                    &format!("store {}", replica.document.name),
                    outcome,
                    notes,
                ));
            }
        }
        Ok(findings)
    }
}

fn report(store: &str, outcome: Result<AuditDamage>, notes: &mut Vec<String>) -> Vec<v1::Finding> {
    let finding = |object, problem| v1::Finding {
        object,
        is_unverified: false,
        problem,
        snapshots: Vec::new(),
    };
    let damage = match outcome {
        Ok(damage) => damage,
        Err(error) => {
            return vec![v1::Finding {
                is_unverified: true,
                ..finding(
                    store.to_owned(),
                    format!("cannot check or repair its audit objects: {error}"),
                )
            }];
        }
    };
    if damage.repaired > 0 {
        notes.push(format!(
            "{store}: repaired {}",
            count_of(damage.repaired, "damaged audit object")
        ));
    }
    let lost = damage.lost.iter();
    lost.map(|name| finding(format!("{name} in {store}"), LOST.to_owned()))
        .collect()
}
