//! Replication to secondary stores. Backups arrive in the primary store, and one reconciler per secondary store copies
//! the data that policies place there.
//!
//! **Architecture invariants.** The desired content of a store is read from the catalog, never from the primary store.
//! Its actual content is read from its own listing. Keys are copied before packs and packs before roots, and only data
//! whose hash the catalog knows is copied. A copy is deleted only if the catalog has a tombstone for it or an operator
//! confirms. A damaged object is replaced, never removed.

mod abandoned;
mod acknowledge;
mod admission;
mod audit;
mod audit_check;
mod backlog;
mod check;
mod directory;
mod findings;
mod healing;
mod keys;
mod location;
mod locks;
mod members;
mod ownership;
mod place;
mod placement;
mod prepare;
mod primary;
mod protect;
mod prune;
mod reconcile;
mod replica;
mod report;
pub(crate) mod rule;
mod scrub;
mod transfer;

pub(crate) use acknowledge::PendingAcknowledgement;
pub(crate) use admission::{Admitted, Candidate, Role, needs_action};
pub(crate) use members::stream_sites;
pub(crate) use place::Place;
pub(crate) use placement::{Placement, SiteRequirements, check_member_sites};
pub(crate) use reconcile::Reconciler;
pub(crate) use report::ReplicaReport;

use crate::{
    blocking::blocking,
    catalog::{Actor, Command, Queries as _, model::ReplicaChange, settings::SettingsQueries as _},
    error::{Error, Result},
    raft::Catalog,
    secrets::SettingsKeys,
    storage::{audit_copy::IdentitySource, objects, verify::Verify},
};
use holdfast_core::{Name, PackId, StoreId, VaultId, limits};
use holdfast_policy::StoreDocument;
use holdfast_store::{ObjectKind, Store};
use parking_lot::Mutex;
use replica::Replica;
use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, atomic::AtomicU64},
};
use tokio::{sync::Notify, task::JoinSet};
use tokio_util::sync::CancellationToken;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// Number of concurrent transfers for one store on any link. A remote store gets more if its link carries them.
const TRANSFERS_MIN: usize = 4;
/// Maximum size of the objects in memory for one store. It fits `TRANSFERS_MIN` packs that exceed their target size.
const TRANSFER_BYTES_MAX: u64 = 5 * limits::PACK_TARGET as u64;

/// The primary store and all secondary stores. Each secondary store is a `Replica`.
pub struct StoreSet {
    catalog: Catalog,
    primary: Arc<dyn Store>,
    settings_keys: Arc<SettingsKeys>,
    replicas: Mutex<Vec<Arc<Replica>>>,
    /// Signalled to restart the tasks of all secondary stores, for example after their documents changed.
    reloaded: Notify,
    /// Signalled when a secondary store was listed, because it may have objects that the primary store lacks.
    listed: Notify,
    repair_locks: objects::Locks,
    /// Signs the audit objects. Without it, none are copied.
    audit_identity: Mutex<Option<IdentitySource>>,
    /// Objects that could not be repaired in the primary store, and the store from which each is read instead.
    bypassed: Mutex<HashMap<ObjectKind, Arc<Replica>>>,
    /// Packs of which no intact copy was found. They are held here until they are queued for verification.
    suspects: Mutex<HashSet<PackId>>,
    /// Number of objects that were repaired from another store since the start.
    healed: AtomicU64,
    /// Number of objects per vault that the primary store lacks while it is being refilled.
    to_refill: Mutex<HashMap<VaultId, u64>>,
    /// What the repairs had covered when they last had nothing to do.
    searched: Mutex<healing::Searched>,
    /// The stores that this leader has examined.
    examined: Mutex<HashMap<StoreId, findings::Examined>>,
}

impl StoreSet {
    /// Loads the secondary stores from the catalog, without opening them. `settings_keys` decrypt stored
    /// credentials.
    pub(crate) fn new(
        catalog: Catalog,
        primary: Arc<dyn Store>,
        settings_keys: Arc<SettingsKeys>,
    ) -> Result<Arc<Self>> {
        let sites = Self {
            catalog,
            primary,
            settings_keys,
            replicas: Mutex::default(),
            reloaded: Notify::new(),
            listed: Notify::new(),
            repair_locks: objects::Locks::default(),
            audit_identity: Mutex::default(),
            bypassed: Mutex::default(),
            suspects: Mutex::default(),
            healed: AtomicU64::new(0),
            to_refill: Mutex::default(),
            searched: Mutex::default(),
            examined: Mutex::default(),
        };
        sites.reload()?;
        Ok(Arc::new(sites))
    }

    /// The primary store, wrapped so that failed reads fall back to secondary stores.
    pub fn store(self: &Arc<Self>) -> Arc<dyn Store> {
        Arc::new(primary::PrimaryWithFallback(Arc::clone(self)))
    }

    /// One secondary store, whose reads never fall back to another store.
    pub(crate) async fn open_secondary(&self, name: &Name) -> Result<Arc<dyn Store>> {
        self.replica(name)?.open().await
    }

    /// Runs the reconcilers, the lock renewals and the refill of the primary store until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, verify: Verify, stop: CancellationToken) {
        let reconcile = async {
            loop {
                let mut tasks = JoinSet::new();
                for replica in self.replicas() {
                    tasks.spawn(audit::keep_copied(Arc::clone(&self), Arc::clone(&replica)));
                    tasks.spawn(Arc::clone(&self).keep_examined(Arc::clone(&replica)));
                    tasks.spawn(locks::keep_renewed(Arc::clone(&self), Arc::clone(&replica)));
                    tasks.spawn(Reconciler::new(Arc::clone(&self), replica).run(verify.clone()));
                }
                self.reloaded.notified().await;
                tasks.shutdown().await;
            }
        };
        stop.run_until_cancelled(futures::future::join(
            reconcile,
            self.keep_primary_filled(&verify),
        ))
        .await;
    }

    /// Creates the reconciler of a secondary store that uses `store` instead of opening its location.
    #[cfg(test)]
    pub(crate) async fn reconciler_with(self: &Arc<Self>, store: &Arc<dyn Store>) -> Reconciler {
        let replica = self
            .replicas()
            .into_iter()
            .find(|replica| replica.id == store.id())
            .unwrap();
        *replica.store.lock().await = Some(Arc::downgrade(store));
        Reconciler::new(Arc::clone(self), replica)
    }

    /// Creates the reconcilers that [`Self::run`] would start.
    #[cfg(test)]
    pub(crate) fn reconcilers(self: &Arc<Self>) -> Vec<Reconciler> {
        let reconciler = |replica| Reconciler::new(Arc::clone(self), replica);
        self.replicas().into_iter().map(reconciler).collect()
    }

    /// Reloads the stores' documents from the catalog after a change.
    pub(crate) fn reload(&self) -> Result<()> {
        let mut replicas = self.replicas.lock();
        let (view, mut next) = (self.catalog.view(), Vec::new());
        for record in view.replicas()? {
            let document: StoreDocument = serde_json::from_str(&record.document).map_err(|error| {
                Error::corrupt(
                    format!("the document of store {}", record.name),
                    error.to_string(),
                )
            })?;
            let secret = view.stored_credentials(&record.name)?;
            next.push(match replicas.iter().find(|replica| replica.id == record.id) {
                Some(existing) if existing.document == document && existing.secret == secret => {
                    Arc::clone(existing)
                }
                Some(existing) => Arc::new(existing.with_document(document, secret)),
                None => Arc::new(Replica::load(
                    &view,
                    record.id,
                    document,
                    secret,
                    Arc::clone(&self.settings_keys),
                )?),
            });
        }
        // Reads try the nearest store first.
        next.sort_by_key(|replica| (!replica.document.is_directory(), replica.document.offsite));
        *replicas = next;
        self.reloaded.notify_one();
        Ok(())
    }

    fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.lock().clone()
    }

    fn replica(&self, name: &Name) -> Result<Arc<Replica>> {
        let found = self
            .replicas()
            .into_iter()
            .find(|replica| replica.document.name == *name);
        found.ok_or_else(|| Error::not_found(format!("store {name} does not exist")))
    }

    fn has_replicas(&self) -> bool {
        !self.replicas.lock().is_empty()
    }

    /// Proposes a change to a secondary store's record in the catalog.
    async fn propose_change(&self, change: ReplicaChange) -> Result<()> {
        self.catalog
            .propose(Actor::System, None, Command::Replica(change))
            .await
            .map(drop)
    }
}
