//! Repairs the primary store from secondary stores: a single object when a read fails, and all missing objects after a
//! disk was replaced.

use super::{
    StoreSet, TRANSFER_BYTES_MAX, TRANSFERS_MIN, blocking,
    objects::{self, Content, Object},
    replica::Replica,
};
use crate::{
    catalog::{CatalogView, Queries as _, keys, losses::LossQueries as _, model::RootDamage},
    error::Result,
    storage::{repair::reassemble, verify::Verify},
};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all};
use holdfast_core::{StoreId, UnixMillis, VaultId};
use holdfast_store::{ObjectKind, Store, TRANSFERS_MAX, TransferLimit};
use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// Interval between refill attempts while the primary store lacks objects.
const REFILL_BACKOFF: Duration = Duration::from_secs(60);

/// The vaults with any record of damage, and the listings of the stores in which their data was searched for.
#[derive(Default)]
pub(super) struct Searched {
    vaults: BTreeSet<VaultId>,
    listings: BTreeSet<(StoreId, Option<UnixMillis>)>,
}

impl StoreSet {
    /// Reads an object from any store, and repairs the primary store if necessary. Returns `None` if no store has an
    /// intact copy.
    pub(super) async fn read_intact(&self, object: Object) -> Result<Option<Bytes>> {
        let _guard = self.repair_locks.lock(&object).await;
        let primary_read = match object.read(&*self.primary).await {
            Ok(Content::Intact(bytes)) => {
                self.bypassed.lock().remove(&object.kind);
                return Ok(Some(bytes));
            }
            Ok(Content::Damaged(bytes)) => Ok(bytes),
            Err(offline) => Err(offline),
        };
        let is_in_catalog = || Object::find(&self.catalog.view(), object.kind).map(|found| found.is_some());
        if !is_in_catalog()? {
            return Ok(None);
        }
        let damaged = primary_read.as_ref().ok().cloned().unwrap_or_default();
        let Some((bytes, from)) = self.read_copy(object, damaged).await? else {
            return primary_read.map(|_| None);
        };
        let (name, store) = (object.name(), &from.document.name);
        let written = match primary_read {
            Ok(_) => objects::write(&*self.primary, object.kind, bytes.clone()).await,
            Err(offline) => Err(offline),
        };
        match written {
            // Garbage collection deleted the object in the meantime.
            Ok(()) if !is_in_catalog()? => self.primary.delete(&name).await?,
            Ok(()) => {
                tracing::warn!(object = %name, from = %store, "repaired a corrupt or missing object in the primary store");
                self.bypassed.lock().remove(&object.kind);
                self.healed.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                tracing::warn!(object = %name, from = %store, %error, "cannot repair an object; reading it from a secondary store");
                self.bypassed.lock().insert(object.kind, Arc::clone(&from));
            }
        }
        Ok(Some(bytes))
    }

    /// Returns an intact copy of the object and the secondary store that supplied it. If all copies are damaged, tries
    /// to reassemble it from them and from `damaged`, the primary store's copy.
    async fn read_copy(&self, object: Object, damaged: Bytes) -> Result<Option<(Bytes, Arc<Replica>)>> {
        let mut copies = vec![damaged];
        let mut supplier = None;
        for replica in self.replicas() {
            if replica.state.lock().is_unreachable() {
                continue;
            }
            let Ok(store) = replica.open().await else { continue };
            match replica.examine(&*store, object).await {
                Ok(Content::Intact(bytes)) => return Ok(Some((bytes, replica))),
                Ok(Content::Damaged(bytes)) if bytes.is_empty() => {}
                Ok(Content::Damaged(bytes)) => {
                    copies.push(bytes);
                    supplier = Some(replica);
                }
                Err(error) => {
                    tracing::warn!(store = %replica.document.name, %error, "cannot read from a secondary store");
                }
            }
        }
        let Some(supplier) = supplier else { return Ok(None) };
        let reassembled = blocking(move || Ok(reassemble(object, &copies))).await?;
        Ok(reassembled.map(|bytes| (bytes, supplier)))
    }

    /// Opens all secondary stores that respond, including those that another cluster owns.
    pub(crate) async fn connected(&self) -> Vec<Arc<dyn Store>> {
        let opened = self.replicas().into_iter().map(|replica| async move {
            // The store may have returned since its last use.
            if replica.state.lock().is_unreachable() {
                drop(self.attach(&replica).await);
            }
            if replica.state.lock().is_unreachable() {
                return None;
            }
            replica.open().await.ok()
        });
        join_all(opened).await.into_iter().flatten().collect()
    }

    /// The secondary stores that are not known to be unreachable, and when each was last listed.
    pub(crate) fn listings(&self) -> BTreeSet<(StoreId, Option<UnixMillis>)> {
        let listing = |replica: Arc<Replica>| {
            let state = replica.state.lock();
            (!state.is_unreachable()).then_some((replica.id, state.listed_at))
        };
        self.replicas().into_iter().filter_map(listing).collect()
    }

    /// Records that the repairs of these vaults have searched the stores, as they were at these `listings`.
    pub(crate) fn note_searched(
        &self,
        vaults: BTreeSet<VaultId>,
        listings: BTreeSet<(StoreId, Option<UnixMillis>)>,
    ) {
        *self.searched.lock() = Searched { vaults, listings };
    }

    /// The vaults whose lost data the store may hold, because no repair has searched it since it was listed. That
    /// includes accepted losses.
    pub(super) fn unsearched_vaults(&self, replica: &Replica) -> Result<BTreeSet<VaultId>> {
        let listing = (replica.id, replica.state.lock().listed_at);
        let losses = self.catalog.view().all::<RootDamage>(&[keys::ROOT_DAMAGE])?;
        let searched = self.searched.lock();
        if searched.listings.contains(&listing) {
            return Ok(BTreeSet::new());
        }
        let vaults = losses.iter().map(|damage| damage.vault);
        Ok(vaults.chain(searched.vaults.iter().copied()).collect())
    }

    /// Updates the number of objects that the primary store lacks, after a repair.
    pub(crate) fn recount_missing(&self) {
        if self.primary_missing_count() > 0 {
            self.listed.notify_one();
        }
    }

    /// Refills the primary store after each listing of a secondary store, and retries while objects are missing.
    pub(super) async fn keep_primary_filled(&self, verify: &Verify) {
        loop {
            let is_listed = tokio::time::timeout(REFILL_BACKOFF, self.listed.notified())
                .await
                .is_ok();
            if (is_listed || self.primary_missing_count() > 0)
                && let Err(error) = self.refill(verify).await
            {
                tracing::warn!(%error, "cannot refill the primary store from secondary stores");
            }
        }
    }

    /// Copies the objects that the primary store lacks from secondary stores. The packs that none of them has are
    /// queued for verification, which starts their repair by chunk.
    pub(crate) async fn refill(&self, verify: &Verify) -> Result<()> {
        let view = self.catalog.view();
        let (started_at, listed) = (
            view.catalog_time()?,
            objects::Presence::list_all(&*self.primary).await?,
        );
        let bypassed = std::mem::take(&mut *self.bypassed.lock());
        let is_missing = move |object: &Object| {
            (object.at <= started_at && !listed.has(object)) || bypassed.contains_key(&object.kind)
        };
        let missing = blocking(move || {
            let mut missing = Vec::new();
            for object in objects::all(&view, is_missing)? {
                if !is_given_up(&view, &object)? {
                    missing.push(object);
                }
            }
            Ok(missing)
        })
        .await?;
        let mut counts: HashMap<VaultId, u64> = HashMap::new();
        for object in &missing {
            *counts.entry(object.vault).or_default() += 1;
        }
        *self.to_refill.lock() = counts;
        let replicas = self.replicas();
        let (available, unavailable): (Vec<_>, Vec<_>) = missing
            .into_iter()
            .partition(|object| replicas.iter().any(|replica| replica.has(object)));
        for object in unavailable {
            if let ObjectKind::Pack(id) = object.kind {
                verify.index.suspect(id);
            }
        }
        let (packs, roots): (Vec<_>, Vec<_>) = available.into_iter().partition(Object::is_pack);
        let limit = TransferLimit::new(TRANSFERS_MIN..=TRANSFERS_MAX, TRANSFER_BYTES_MAX);
        for objects in [packs, roots] {
            let mut reads = limit.run(objects.into_iter().map(|object: Object| {
                let read = async move {
                    self.read_intact(object)
                        .await
                        .map(|bytes| bytes.map(|_| object.vault))
                };
                (object.len, read)
            }));
            while let Some(read) = reads.next().await {
                // An entry in `bypassed` means that the primary store has rejected a repair. Stop, because fetching the
                // remaining objects would be pointless.
                if !self.bypassed.lock().is_empty() {
                    return Ok(());
                }
                if let Some(vault) = read? {
                    self.to_refill
                        .lock()
                        .entry(vault)
                        .and_modify(|count| *count = count.saturating_sub(1));
                }
            }
        }
        Ok(())
    }

    /// Number of objects that the primary store is known to lack.
    pub(crate) fn primary_missing_count(&self) -> u64 {
        let to_refill: u64 = self.to_refill.lock().values().sum();
        to_refill.max(self.bypassed.lock().len() as u64)
    }

    /// Number of missing objects per vault. `None` while the primary store rejects repairs, which affects all vaults.
    pub(crate) fn primary_missing_by_vault(&self) -> Option<HashMap<VaultId, u64>> {
        let accepts_repairs = self.bypassed.lock().is_empty();
        accepts_repairs.then(|| self.to_refill.lock().clone())
    }

    /// Number of objects that were repaired from another store since the start.
    pub(crate) fn healed(&self) -> u64 {
        self.healed.load(Ordering::Relaxed)
    }
}

/// Whether the object is a damaged pack that a repair has traced, or a root object whose loss was accepted.
fn is_given_up(view: &CatalogView, object: &Object) -> Result<bool> {
    Ok(match object.kind {
        ObjectKind::Pack(id) => view
            .pack_damage(object.vault, id)?
            .is_some_and(|damage| damage.is_traced),
        ObjectKind::Root(_, id) => match view.source_of_root(id)? {
            Some(source) => (view.root_damage(&source, id)?)
                .is_some_and(|damage| damage.is_accepted && damage.lost.is_root()),
            None => false,
        },
        _ => false,
    })
}
