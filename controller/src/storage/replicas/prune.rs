//! Deletion in secondary stores. It follows the catalog's *tombstones*, the records of objects that garbage collection
//! has deleted. It runs only while the primary store is healthy and the secondary store has all data that replaces the
//! deleted objects.
//!
//! Deletions that have been pending for more than a day need an operator's confirmation, because a disk may have been
//! reconnected precisely to recover the deleted data.

use super::{
    DAY_MS, Placement, StoreSet, blocking,
    objects::{self, Object, Presence},
    replica::Replica,
};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _,
        maintenance::{Horizon, MaintenanceRecord},
        model::{ReplicaChange, Watermark},
        split::Split,
    },
    error::{Error, Result},
    storage::tombstones::{self, Tombstones},
};
use futures::{StreamExt as _, stream};
use holdfast_core::{ErrorKind, Name, StoreId, UnixMillis, VaultId, limits};
use holdfast_proto::v1;
use holdfast_repo::{
    RootClear,
    pack::{HEADER_LEN, pack_vault},
};
use holdfast_store::{ObjectKind, Store};
use std::{collections::BTreeSet, sync::Arc};

/// Maximum number of snapshots and pages that are listed for the operator.
const LISTED_MAX: usize = 200;
const REASON_BEHIND: &str = "the store lacks snapshots or packs that replace the deleted ones; let it catch up first. If it is too full for that, \
    add --make-room; it may then be unable to restore anything until it has caught up";
const REASON_PRIMARY_DAMAGED: &str = "the primary store lacks data; see `holdfastctl verify`";
const REASON_SPLIT: &str = "deletion is paused after a forced failover; see `holdfastctl status`";
const REASON_CONTESTED: &str = "another controller has used the store; see `holdfastctl status`";

/// Objects of a store's vaults that the store holds but the catalog does not.
#[derive(Default)]
struct Surplus {
    /// Each with the time of its tombstone; `None` if the catalog never knew the root.
    roots: Vec<(ObjectKind, Option<UnixMillis>)>,
    /// Each with its length in bytes.
    packs: Vec<(ObjectKind, u64)>,
    /// Whether the store also holds backups of a vault that no policy places there any more.
    has_other_vaults: bool,
}

impl Surplus {
    fn find(view: &CatalogView, replica: &Replica, vaults: &BTreeSet<VaultId>) -> Result<Self> {
        let (inventory, uncommitted_roots) = {
            let state = replica.state.lock();
            (
                state
                    .inventory
                    .iter()
                    .flatten()
                    .map(|(kind, len)| (*kind, *len))
                    .collect::<Vec<_>>(),
                state.uncommitted_roots.clone(),
            )
        };
        let is_of_other_vault =
            |kind: &ObjectKind| matches!(kind, ObjectKind::Root(vault, _) if !vaults.contains(vault));
        let mut surplus = Self {
            has_other_vaults: inventory.iter().any(|(kind, _)| is_of_other_vault(kind))
                || replica.state.lock().damaged.iter().any(is_of_other_vault),
            ..Self::default()
        };
        // Scan packs first, because the catalog forgets a root before it deletes the packs that the root references.
        for (kind, len) in &inventory {
            if let ObjectKind::Pack(id) = kind
                && view.pack_deleted_at(*id)?.is_some()
            {
                surplus.packs.push((*kind, *len));
            }
        }
        for (kind, _) in inventory {
            if let ObjectKind::Root(vault, id) = kind
                && vaults.contains(&vault)
                && !uncommitted_roots.contains(&kind)
                && Object::find(view, kind)?.is_none()
            {
                surplus.roots.push((kind, view.root_forgotten_at(id)?));
            }
        }
        surplus.roots.sort_by_key(|(_, at)| *at);
        Ok(surplus)
    }

    /// Whether some root object was deleted more than a day ago, or was never known to the catalog. No store follows a
    /// garbage collection before it has finished, so the day of a long one counts from its end.
    fn needs_confirmation(&self, view: &CatalogView, now: UnixMillis) -> Result<bool> {
        let long_collection = MaintenanceRecord::read(view)?.long_collection;
        let pending_since = |at| match long_collection {
            Some((started_at, finished_at)) if (started_at..=finished_at).contains(&at) => finished_at,
            _ => at,
        };
        Ok(self
            .roots
            .iter()
            .any(|(_, at)| at.is_none_or(|at| now.abs_diff(pending_since(at)) > DAY_MS)))
    }
}

impl StoreSet {
    /// Stamps the owner file before a deletion, so that a clone of this controller lists the store again; see
    /// `ownership.rs`. Returns the store's current epoch; deleting is safe only until that epoch changes.
    async fn announce_deletion(
        &self,
        replica: &Replica,
        store: &dyn Store,
        is_confirmed: bool,
    ) -> Result<u64> {
        let epoch = replica.state.lock().epoch;
        match self.stamp(replica, store).await {
            // An operator must be able to prune a store that is too full to write the owner file.
            Err(Error::Store(error)) if is_confirmed && !error.is_outage() => Ok(epoch),
            outcome => outcome.map(|()| epoch),
        }
    }

    async fn delete_surplus(
        &self,
        replica: &Replica,
        store: &dyn Store,
        surplus: Surplus,
        is_confirmed: bool,
    ) -> Result<()> {
        let mut kinds: Vec<ObjectKind> = surplus.roots.iter().map(|(kind, _)| *kind).collect();
        kinds.extend(surplus.packs.iter().map(|(kind, _)| *kind));
        if !kinds.is_empty() {
            let epoch = self.announce_deletion(replica, store, is_confirmed).await?;
            for kind in kinds {
                self.check_owner(replica, store).await?;
                if replica.state.lock().epoch != epoch || self.is_contested(replica)? {
                    return Err(Error::refused(
                        ErrorKind::Interrupted,
                        "the store changed during the deletion; try again",
                    ));
                }
                store.delete(&kind.into()).await?;
                replica.state.lock().remove(kind);
            }
            // Stamp again, in case the store was too full before or a clone listed it in the meantime.
            self.announce_deletion(replica, store, is_confirmed).await?;
        }
        let mut state = replica.state.lock();
        (state.deletions_waiting, state.prune_error) = (0, None);
        Ok(())
    }

    /// Deletes surplus objects unless they need confirmation. Returns `false` if it must be retried later.
    pub(super) async fn follow_deletions(
        &self,
        replica: &Arc<Replica>,
        store: &dyn Store,
        vaults: &BTreeSet<VaultId>,
    ) -> Result<bool> {
        let surplus = self.find_surplus(replica, store, vaults).await?;
        if surplus.needs_confirmation(&self.catalog.view(), self.catalog.now())? {
            replica.state.lock().deletions_waiting = surplus.roots.len() as u64;
            return Ok(true);
        }
        let is_empty = surplus.roots.is_empty() && surplus.packs.is_empty();
        if !is_empty
            && self
                .deletion_obstacle(replica, store, vaults, &surplus)
                .await?
                .is_some()
        {
            return Ok(false);
        }
        self.delete_surplus(replica, store, surplus, false).await?;
        Ok(true)
    }

    /// Reports the pending deletions in a store, and performs them if `confirmed_by` is set. With `skips_catch_up`
    /// (`--make-room`), it does not wait for the store to catch up, which a full store never would.
    pub(crate) async fn prune(
        &self,
        name: &Name,
        confirmed_by: Option<Actor>,
        skips_catch_up: bool,
    ) -> Result<v1::PruneStoreResponse> {
        let replica = self.replica(name)?;
        let store = self.attach(&replica).await?;
        let vaults = Placement::read(&self.catalog.read().await?)?.vaults(&replica.document.site);
        let surplus = self.find_surplus(&replica, &*store, &vaults).await?;
        let mut response = v1::PruneStoreResponse {
            listed: Vec::new(),
            roots: surplus.roots.len() as u64,
            packs: surplus.packs.len() as u64,
            bytes: surplus.packs.iter().map(|(_, len)| len).sum(),
        };
        for (kind, forgotten_at) in surplus.roots.iter().take(LISTED_MAX) {
            let note = if forgotten_at.is_some() {
                ""
            } else {
                " (not in the catalog; this may be the only copy)"
            };
            response.listed.push(describe(&*store, *kind).await + note);
        }
        if let Some(actor) = confirmed_by {
            let obstacle = if self.is_contested(&replica)? {
                Some(REASON_CONTESTED)
            } else if Split::read(&self.catalog.view())?.is_some() {
                Some(REASON_SPLIT)
            } else if skips_catch_up {
                (!self.is_primary_healthy().await?).then_some(REASON_PRIMARY_DAMAGED)
            } else {
                self.deletion_obstacle(&replica, &*store, &vaults, &surplus)
                    .await?
            };
            if let Some(reason) = obstacle {
                return Err(Error::conflict(format!("cannot prune store {name}: {reason}")));
            }
            let command = Command::Replica(ReplicaChange::Prune { name: name.clone() });
            self.catalog.propose(actor, None, command).await?;
            self.delete_surplus(&replica, &*store, surplus, true).await?;
        }
        Ok(response)
    }

    /// The tombstones before the horizon whose objects a store still holds; `None` unless it was listed after the horizon.
    pub(crate) async fn needed_tombstones(
        &self,
        store: StoreId,
        horizon: &Horizon,
    ) -> Result<Option<Tombstones>> {
        let replica = self.replicas().into_iter().find(|replica| replica.id == store);
        let objects = replica.and_then(|replica| {
            let state = replica.state.lock();
            let inventory = state
                .inventory
                .as_ref()
                .filter(|_| state.listed_at > Some(horizon.time.date))?;
            Some(
                inventory
                    .keys()
                    .chain(&state.damaged)
                    .copied()
                    .collect::<Vec<_>>(),
            )
        });
        let (view, horizon) = (self.catalog.view(), horizon.clone());
        blocking(move || {
            objects
                .map(|objects| tombstones::of_objects(&view, &horizon, objects))
                .transpose()
        })
        .await
    }

    async fn find_surplus(
        &self,
        replica: &Arc<Replica>,
        store: &dyn Store,
        vaults: &BTreeSet<VaultId>,
    ) -> Result<Surplus> {
        let (view, replica, placed) = (self.catalog.view(), Arc::clone(replica), vaults.clone());
        let mut surplus = blocking(move || Surplus::find(&view, &replica, &placed)).await?;
        if !surplus.has_other_vaults {
            return Ok(surplus);
        }
        // A vault that no policy places here any more receives no rewritten packs, so it must keep the old ones. A pack
        // with a corrupt header may be one of them.
        let mut headers = stream::iter(std::mem::take(&mut surplus.packs))
            .map(|(kind, len)| async move { (kind, len, store.get_range(&kind.into(), 0, HEADER_LEN).await) })
            .buffered(objects::reads_at_once(store));
        while let Some((kind, len, header)) = headers.next().await {
            let header = objects::empty_if_lost(header)?;
            if pack_vault(&header).is_ok_and(|vault| vaults.contains(&vault)) {
                surplus.packs.push((kind, len));
            }
        }
        Ok(surplus)
    }

    /// Whether the primary store lists every object in the catalog, and has no known damage.
    async fn is_primary_healthy(&self) -> Result<bool> {
        let view = self.catalog.view();
        if !view.damaged_packs(None)?.is_empty() {
            return Ok(false);
        }
        let mark = Watermark {
            time: view.catalog_time()?,
            index: view.applied_index(),
        };
        let Ok(primary) = Presence::list_all(&*self.primary).await else {
            return Ok(false);
        };
        let is_missing = move |object: &Object| object.is_below(&mark) && !primary.has(object);
        Ok(blocking(move || objects::all(&view, is_missing))
            .await?
            .is_empty())
    }

    /// Returns the reason why nothing may be deleted now, if there is one.
    async fn deletion_obstacle(
        &self,
        replica: &Arc<Replica>,
        store: &dyn Store,
        vaults: &BTreeSet<VaultId>,
        surplus: &Surplus,
    ) -> Result<Option<&'static str>> {
        let view = self.catalog.view();
        if Split::read(&view)?.is_some() {
            return Ok(Some(REASON_SPLIT));
        }
        // The store must already have the objects that replace the surplus ones. A pack's replacement was registered
        // before the pack was deleted, so every pack up to the last deletion is needed.
        let mut last_deleted_index = 0;
        for (kind, _) in &surplus.packs {
            if let ObjectKind::Pack(id) = kind {
                last_deleted_index = last_deleted_index.max(view.pack_deleted_at(*id)?.unwrap_or(0));
            }
        }
        // Likewise, a snapshot's successor finished before the snapshot was forgotten, so every object up to that time
        // is needed.
        let now = view.catalog_time()?;
        let last_forgotten_at = surplus.roots.iter().map(|(_, at)| at.unwrap_or(now)).max();
        let is_needed = move |object: &Object| {
            object.index.is_some_and(|index| index <= last_deleted_index)
                || last_forgotten_at.is_some_and(|at| object.at <= at)
        };
        if self.missing_objects(replica, vaults).await?.iter().any(is_needed) {
            return Ok(Some(REASON_BEHIND));
        }
        if !self.is_primary_healthy().await? {
            return Ok(Some(REASON_PRIMARY_DAMAGED));
        }
        // The inventory may be a day old, so list the store again. This check comes last, because listing a bucket
        // costs money.
        let listed = Presence::list_all(store).await?;
        let (view, vaults) = (self.catalog.view(), vaults.clone());
        let is_missing =
            move |object: &Object| vaults.contains(&object.vault) && is_needed(object) && !listed.has(object);
        if blocking(move || objects::all(&view, is_missing))
            .await?
            .is_empty()
        {
            return Ok(None);
        }
        replica.state.lock().listed_at = None;
        Ok(Some(REASON_BEHIND))
    }
}

async fn describe(store: &dyn Store, kind: ObjectKind) -> String {
    let name = kind.into();
    let bytes = store.get(&name, limits::ROOT_MAX).await.unwrap_or_default();
    match RootClear::decode(&bytes) {
        Ok(root) if root.is_journal => format!("WAL page {} of {}", root.sequence, root.source),
        Ok(root) => format!("snapshot {}@{}", root.source, root.snapshot),
        Err(_) => name.to_string(),
    }
}
