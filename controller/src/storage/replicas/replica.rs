//! The state of one secondary store, which the code calls a `Replica`. The store is open only while it is in use, and
//! is listed before any assumption is made about its contents.
//!
//! `StoreSet` is the set of all stores: the primary store and the secondary ones.

use super::{
    DAY_MS, StoreSet, TRANSFER_BYTES_MAX, TRANSFERS_MIN, blocking, location,
    objects::{self, Content, Inventory, Object},
};
use crate::{
    catalog::{
        CatalogView, Queries as _, keys,
        model::{ReplicaChange, ReplicaRecord},
        settings::StoredSecret,
    },
    error::{Error, Result},
    secrets::SettingsKeys,
    storage::outage,
};
use holdfast_core::{
    ClusterId, ErrorKind, HasKind as _, SnapshotId, SourceRef, StoreId, UnixMillis, VaultId, count_of,
};
use holdfast_policy::StoreDocument;
use holdfast_store::{CredentialSource, ObjectKind, ObjectName, Owner, Store, TRANSFERS_MAX, TransferLimit};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet},
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// A store that does not open within this time is considered offline.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before opening is retried, because the last user of a directory may briefly still hold its lock.
const LOCK_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum number of damaged objects in one log entry.
const DAMAGE_BATCH: usize = 512;

/// A secondary store, with its settings and its cached state.
pub(super) struct Replica {
    pub id: StoreId,
    /// The Holdfast cluster that this controller belongs to.
    pub cluster: ClusterId,
    pub document: StoreDocument,
    /// The stored credentials. They are decrypted at each use, because their key may arrive later.
    pub secret: Option<StoredSecret>,
    settings_keys: Arc<SettingsKeys>,
    pub state: Mutex<ReplicaState>,
    /// The in-memory locks of the objects that are being copied. Unrelated to a bucket's object locks.
    pub copying: objects::Locks,
    /// Limits the concurrent copies to this store.
    pub transfers: TransferLimit,
    /// Signalled when a [`Reservation`] ends.
    unreserved: Notify,
    /// Held while the store is listed, receives keys, or has its owner file checked or written.
    pub maintenance: Arc<tokio::sync::Mutex<()>>,
    /// Maintains the audit objects; `None` until their task has started.
    pub audit_copy: tokio::sync::Mutex<Option<crate::storage::audit_copy::AuditCopy>>,
    /// When these settings took effect in the current period of leadership.
    pub loaded_at: Instant,
    /// A weak reference, so that a disk can be unmounted whenever nothing is being copied.
    pub store: Arc<tokio::sync::Mutex<Option<Weak<dyn Store>>>>,
}

/// This process's knowledge of a secondary store.
#[derive(Default)]
pub(super) struct ReplicaState {
    /// The store's objects; `None` before the first listing.
    pub inventory: Option<Inventory>,
    pub bytes: u64,
    /// The total size of the running writes.
    reserved_bytes: u64,
    /// When the store was last listed; `None` if it must be listed before it is used.
    pub listed_at: Option<UnixMillis>,
    /// The owner file under which the inventory is valid.
    pub owner: Option<Owner>,
    /// When the store last responded, by catalog time and by the monotonic clock.
    pub last_contact: Option<(UnixMillis, Instant)>,
    /// The newest object, which is looked up before the inventory is trusted. If it is missing, the store was emptied
    /// or rolled back.
    sentinel: Option<ObjectKind>,
    /// Objects that are listed but damaged.
    pub damaged: HashSet<ObjectKind>,
    /// The damaged objects that an upload did not repair.
    pub unrepaired: HashMap<ObjectKind, FailedRepair>,
    /// Objects that are needed, but cannot be read because the bucket has moved them to an archive tier.
    pub in_archive_tier: HashSet<ObjectKind>,
    /// Incremented whenever objects may have been lost, which also resets `cursors`, `in_sync_sources` and `key_count`.
    /// Unrelated to the epoch of a vault's key.
    pub epoch: u64,
    /// For each vault, the Raft log index up to which the store has all registered packs.
    pub cursors: HashMap<VaultId, u64>,
    /// Sources for which the store has all earlier roots.
    pub in_sync_sources: HashSet<SourceRef>,
    /// Number of the catalog's key objects that the store has.
    pub key_count: u64,
    /// When an object of each vault was last written.
    pub written_at: HashMap<VaultId, UnixMillis>,
    /// Whether the store had all data, including the catalog backup, at the reconciler's last round.
    pub is_caught_up: bool,
    /// Roots that were written to the store before they were committed to the catalog.
    pub uncommitted_roots: HashSet<ObjectKind>,
    /// Why the store is unavailable.
    pub unavailable_reason: Option<String>,
    /// Whether the store counts as unavailable because another Holdfast cluster owns it. It can still be read.
    pub is_foreign: bool,
    /// Whether the store is present, but counts as unavailable because its marker file cannot be read.
    pub is_unusable: bool,
    /// For each vault, the newest root object in the store that the catalog has never known.
    pub newest_unknown_roots: HashMap<VaultId, SnapshotId>,
    /// Why the last renewal of the bucket's object locks failed.
    pub lock_error: Option<String>,
    /// Objects that an unfinished renewal of object locks has read and locked, so that the next attempt does not
    /// download them again.
    pub read_and_locked: HashSet<ObjectKind>,
    /// The error of the reconciler's last round in which the store was available.
    pub error: Option<String>,
    pub deletions_waiting: u64,
    /// Why deleted data could not be removed from the store.
    pub prune_error: Option<String>,
    /// Why old catalog backups could not be removed from the store.
    pub cleanup_error: Option<String>,
    /// Why the audit log could not be copied to the store.
    pub audit_error: Option<String>,
    /// Whether the store is on the same file system as the primary store.
    pub shares_disk: bool,
    /// The last measured size and free space of its file system; `None` for a bucket.
    pub space: Option<holdfast_store::Space>,
}

/// An upload that did not repair a damaged object.
pub(super) struct FailedRepair {
    pub vault: VaultId,
    pub at: UnixMillis,
    pub reason: String,
}

/// The part of a store's `capacity` that a running write will use.
pub(super) struct Reservation<'a> {
    replica: &'a Replica,
    len: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.replica.state.lock().reserved_bytes -= self.len;
        self.replica.unreserved.notify_waiters();
    }
}

impl ReplicaState {
    /// Describes the objects that an upload did not repair, if there are any.
    pub fn describe_unrepaired(&self) -> Option<String> {
        let first = self.unrepaired.values().map(|repair| &repair.reason).min()?;
        let count = count_of(self.unrepaired.len(), "damaged object");
        Some(format!("{count} cannot be repaired: {first}"))
    }

    /// Whether the store is unavailable for any reason other than having a different owner.
    pub fn is_unreachable(&self) -> bool {
        self.unavailable_reason.is_some() && !self.is_foreign
    }

    /// Whether the store is offline, as opposed to present but foreign or unusable.
    pub fn is_offline(&self) -> bool {
        self.is_unreachable() && !self.is_unusable
    }

    /// Records that an object was written to the store.
    pub fn add(&mut self, kind: ObjectKind, vault: VaultId, len: u64, now: UnixMillis) {
        let replaced_len = self.inventory.as_mut().and_then(|all| all.insert(kind, len));
        self.bytes = (self.bytes + len).saturating_sub(replaced_len.unwrap_or(0));
        self.in_archive_tier.remove(&kind);
        self.sentinel = Some(kind);
        self.damaged.remove(&kind);
        self.unrepaired.remove(&kind);
        self.written_at.insert(vault, now);
        self.is_caught_up = false;
        self.note_contact(now);
    }

    pub fn note_contact(&mut self, now: UnixMillis) {
        self.last_contact = Some((now, Instant::now()));
    }

    /// Forces a new listing, and invalidates the transfers that relied on the last one.
    pub fn invalidate(&mut self) {
        self.listed_at = None;
        self.next_epoch();
    }

    pub fn needs_listing(&self, now: UnixMillis) -> bool {
        self.listed_at.is_none_or(|at| now.abs_diff(at) >= DAY_MS)
    }

    pub fn remove(&mut self, kind: ObjectKind) {
        self.newest_unknown_roots
            .retain(|vault, id| kind != ObjectKind::Root(*vault, *id));
        self.in_archive_tier.remove(&kind);
        let len = self.inventory.as_mut().and_then(|all| all.remove(&kind));
        self.bytes = self.bytes.saturating_sub(len.unwrap_or(0));
    }

    pub fn note_damage(&mut self, kind: ObjectKind) {
        if self.damaged.insert(kind) {
            self.remove(kind);
            self.next_epoch();
        }
    }

    fn next_epoch(&mut self) {
        self.epoch += 1;
        self.cursors.clear();
        self.in_sync_sources.clear();
        self.key_count = 0;
        self.is_caught_up = false;
    }
}

impl Replica {
    /// Creates the state of a store, with the damage that the catalog has recorded for it.
    pub fn load(
        view: &CatalogView,
        id: StoreId,
        document: StoreDocument,
        secret: Option<StoredSecret>,
        settings_keys: Arc<SettingsKeys>,
    ) -> Result<Self> {
        let meta = view
            .meta()?
            .ok_or_else(|| Error::Unavailable("the cluster is not initialised".into()))?;
        Ok(Self::new(
            id,
            meta.cluster,
            document,
            secret,
            settings_keys,
            recorded_damage(view, id)?,
        ))
    }

    fn new(
        id: StoreId,
        cluster: ClusterId,
        document: StoreDocument,
        secret: Option<StoredSecret>,
        settings_keys: Arc<SettingsKeys>,
        damaged: HashSet<ObjectKind>,
    ) -> Self {
        // Each write to a directory takes a thread, which a hanging file server would block.
        let transfers_max = if document.is_directory() {
            TRANSFERS_MIN
        } else {
            TRANSFERS_MAX
        };
        Self {
            id,
            cluster,
            document,
            secret,
            settings_keys,
            state: Mutex::new(ReplicaState {
                damaged,
                ..ReplicaState::default()
            }),
            copying: objects::Locks::default(),
            transfers: TransferLimit::new(TRANSFERS_MIN..=transfers_max, TRANSFER_BYTES_MAX),
            unreserved: Notify::new(),
            maintenance: Arc::default(),
            audit_copy: tokio::sync::Mutex::default(),
            loaded_at: Instant::now(),
            store: Arc::default(),
        }
    }

    /// The same store with new settings. Known damage is carried over, because a listing would not reveal it.
    pub fn with_document(&self, document: StoreDocument, secret: Option<StoredSecret>) -> Self {
        Self {
            // Transfers under the old settings may still write the owner file.
            maintenance: Arc::clone(&self.maintenance),
            ..Self::new(
                self.id,
                self.cluster,
                document,
                secret,
                Arc::clone(&self.settings_keys),
                self.state.lock().damaged.clone(),
            )
        }
    }

    /// The bucket's credentials; `None` for a directory.
    pub fn credentials(&self) -> Result<Option<CredentialSource>> {
        self.settings_keys
            .credentials(&self.document, self.secret.as_ref())
    }

    pub fn has(&self, object: &Object) -> bool {
        self.state
            .lock()
            .inventory
            .as_ref()
            .is_some_and(|all| object.is_in(all))
    }

    /// Reserves `len` bytes of the store's `capacity`. Fails only once the running writes have ended, so that the error
    /// does not cancel objects that fit.
    pub async fn reserve(&self, len: u64) -> Result<Reservation<'_>> {
        let capacity = self.document.capacity().unwrap_or(u64::MAX);
        loop {
            let unreserved = self.unreserved.notified();
            {
                let mut state = self.state.lock();
                if state.bytes + state.reserved_bytes + len <= capacity {
                    state.reserved_bytes += len;
                    return Ok(Reservation { replica: self, len });
                }
                if state.reserved_bytes == 0 {
                    return Err(Error::no_space(
                        "the store has reached its `capacity`; raise it, or see `holdfastctl store prune`",
                    ));
                }
            }
            unreserved.await;
        }
    }

    /// The catalog's record of this store; `None` if the store was removed.
    pub fn record(&self, view: &CatalogView) -> Result<Option<ReplicaRecord>> {
        Ok(view.replicas()?.into_iter().find(|record| record.id == self.id))
    }

    /// Reads an object. A damaged one counts as missing from then on, so that it is copied again.
    pub async fn examine(&self, store: &dyn Store, object: Object) -> Result<Content> {
        let is_expected = self.has(&object);
        let content = object.judge(outage::get(store, &object.name()).await).await?;
        if is_expected && matches!(content, Content::Damaged(_)) {
            self.state.lock().note_damage(object.kind);
        }
        Ok(content)
    }

    pub fn note_unavailable(&self, error: &Error) {
        let mut state = self.state.lock();
        state.listed_at = None;
        if state.unavailable_reason.replace(error.to_string()).is_none() {
            tracing::warn!(store = %self.document.name, %error, "the store is unavailable");
        }
    }

    /// Drops the cached handle, so that the next user opens the store again.
    pub async fn close(&self) {
        *self.store.lock().await = None;
    }

    /// Opens the store, or shares the handle that is already open. A failure marks the store as unavailable.
    pub async fn open(&self) -> Result<Arc<dyn Store>> {
        let opened = async {
            let mut slot = Arc::clone(&self.store).lock_owned().await;
            if let Some(store) = slot.as_ref().and_then(Weak::upgrade) {
                return Ok(store);
            }
            let (document, id, cluster) = (self.document.clone(), self.id, self.cluster);
            let credentials = self.credentials()?;
            // The task holds the lock, so that a hanging file server blocks one thread rather than one per attempt.
            let task = tokio::spawn(async move {
                let store = match location::open(&document, credentials.as_ref(), id, cluster).await {
                    Err(error) if error.kind() == ErrorKind::Conflict => {
                        tokio::time::sleep(LOCK_BACKOFF).await;
                        location::open(&document, credentials.as_ref(), id, cluster).await?
                    }
                    store => store?,
                };
                *slot = Some(Arc::downgrade(&store));
                Ok(store)
            });
            task.await.map_err(|error| Error::Internal(error.to_string()))?
        };
        tokio::time::timeout(OPEN_TIMEOUT, opened)
            .await
            .unwrap_or_else(|_| {
                Err(Error::refused(
                    ErrorKind::Unavailable,
                    format!("{} is not responding", self.document.location),
                ))
            })
            .inspect_err(|error| {
                {
                    let mut state = self.state.lock();
                    (state.is_foreign, state.is_unusable) = (false, error.kind() == ErrorKind::Corrupt);
                }
                self.note_unavailable(error);
            })
    }
}

fn recorded_damage(view: &CatalogView, id: StoreId) -> Result<HashSet<ObjectKind>> {
    let names: Vec<String> = view.all(&keys::replica_damage(id, ""))?;
    Ok(names
        .iter()
        .filter_map(|name| name.parse::<ObjectName>().ok()?.kind())
        .collect())
}

impl StoreSet {
    /// Records in the catalog which objects of a store are damaged. A listing shows no damage, so the knowledge would
    /// otherwise be lost in a restart.
    pub(super) async fn record_damage(&self, replica: &Replica) -> Result<()> {
        let view = self.catalog.view();
        let recorded = recorded_damage(&view, replica.id)?;
        let known = {
            let ReplicaState {
                damaged, unrepaired, ..
            } = &mut *replica.state.lock();
            // Forget damage to objects that the catalog has deleted.
            damaged.retain(|kind| !matches!(Object::find(&view, *kind), Ok(None)));
            unrepaired.retain(|kind, _| damaged.contains(kind));
            damaged.clone()
        };
        // First record the new damage, then clear the records of objects that are no longer damaged.
        for (kinds, is_damaged) in [(&known - &recorded, true), (&recorded - &known, false)] {
            let names: Vec<_> = kinds
                .into_iter()
                .map(|kind| ObjectName::from(kind).to_string())
                .collect();
            for objects in names.chunks(DAMAGE_BATCH) {
                self.propose_change(ReplicaChange::Damage {
                    id: replica.id,
                    objects: objects.to_vec(),
                    is_damaged,
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Opens a store, and lists it if it was unavailable, lacks its newest object, or was last listed a day ago.
    pub(super) async fn attach(&self, replica: &Replica) -> Result<Arc<dyn Store>> {
        let store = replica.open().await?;
        self.refresh(replica, &*store)
            .await
            .inspect_err(|error| replica.note_unavailable(error))?;
        Ok(store)
    }

    /// Checks the store's owner, and replaces the inventory by a new listing if it can no longer be trusted.
    async fn refresh(&self, replica: &Replica, store: &dyn Store) -> Result<()> {
        let _guard = replica.maintenance.lock().await;
        let ownership = self.check_owner_locked(replica, store).await;
        // A store that another cluster owns is still listed once, because it may hold backups that are newer than the
        // catalog.
        let may_list = {
            let state = replica.state.lock();
            ownership.is_ok() || (state.is_foreign && state.inventory.is_none())
        };
        if !may_list {
            return ownership;
        }

        let now = self.catalog.now();
        let (needs_listing, sentinel) = {
            let state = replica.state.lock();
            (state.needs_listing(now), state.sentinel)
        };
        if store.directory().is_some()
            && let Ok(space) = store.space().await
        {
            replica.state.lock().space = Some(space);
        }
        let is_intact = match sentinel {
            Some(kind) => store.head(&kind.into()).await?.is_some(),
            None => needs_listing || store.space().await.is_ok(),
        };
        if is_intact && !needs_listing {
            return Ok(());
        }

        // List the store, and compare the listing with the catalog.
        let (inventory, mut archived) = objects::list_with_archived(store).await?;
        let view = self.catalog.view();
        let directories = [store, &*self.primary].map(|store| store.directory().map(Path::to_owned));
        let (unknown, mut inventory, archived, sentinel, shares_disk) = blocking(move || {
            // Ignore objects that the catalog has deleted.
            archived.retain(|kind| !matches!(Object::find(&view, *kind), Ok(None)));
            let newest = objects::roots(&view, |root| root.is_in(&inventory))?
                .into_iter()
                .max_by_key(|root| root.at);
            let sentinel = newest.map(|root| root.kind).or(inventory.keys().next().copied());
            let [store_device, primary_device] = directories.map(|directory| location::device(&directory?));
            Ok((
                objects::newest_unknown(&view, &inventory)?,
                inventory,
                archived,
                sentinel,
                store_device.is_some() && store_device == primary_device,
            ))
        })
        .await?;
        let mut state = replica.state.lock();
        inventory.retain(|kind, _| !state.damaged.contains(kind));
        state.bytes = inventory.values().sum();
        state.inventory = Some(inventory);
        state.in_archive_tier = archived;
        state.newest_unknown_roots = unknown;
        // If the ownership check failed, the inventory is kept but the store stays unavailable.
        ownership?;
        state.listed_at = Some(now);
        state.sentinel = sentinel;
        state.unavailable_reason = None;
        state.is_unusable = false;
        state.shares_disk = shares_disk;
        state.next_epoch();
        self.listed.notify_one();
        Ok(())
    }
}
