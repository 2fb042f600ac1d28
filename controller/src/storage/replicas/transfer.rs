//! Copies a vault to a secondary store (`Replica`) in the order that keeps the store restorable: key objects, then
//! packs, then root objects.
//!
//! Packs are ordered by the Raft log index at which they were registered. A vault's *cursor* is the index up to which
//! the store has all its packs. An object is *lost* if no store has an intact copy.

use super::{
    StoreSet, blocking,
    objects::{self, Content, Object},
    replica::{FailedRepair, Replica},
};
use crate::{
    catalog::{CatalogView, Queries as _},
    error::{Error, Result},
    policies::default_zone,
    storage::{catalog_backup::repair_keys, root_damage},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_core::{ErrorKind, HasKind as _, PackId, UnixMillis, VaultId, limits};
use holdfast_fs::Disk;
use holdfast_store::{Finished, ObjectKind, Slot, Space, Store, TRANSFERS_MAX};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::Instant,
};

const FULL: &str = "the store is full; add space, or see `holdfastctl store prune`";
/// Maximum number of attempts to copy a vault's packs. An attempt is repeated if garbage collection or a new listing
/// intervened.
const ATTEMPTS_MAX: usize = 8;
/// How often a transfer that waits for bandwidth checks that the store still counts as available.
const AVAILABILITY_INTERVAL: Duration = Duration::from_secs(1);
/// How often an object is uploaded again if that has failed to repair it.
const REPAIR_INTERVAL_MS: u64 = 3600 * 1000;

/// A handle for copying objects to an attached store.
pub(super) struct Transfer<'a> {
    sites: &'a StoreSet,
    replica: &'a Arc<Replica>,
    pub store: Arc<dyn Store>,
    /// When the next object may start. `None` if an acknowledgement is waiting for the transfer, in which case neither
    /// the bandwidth limit nor the copy window applies.
    throttle: Option<Mutex<Instant>>,
}

/// Objects that were not copied.
#[derive(Default)]
struct Skipped {
    /// Whether the catalog deleted some of them in the meantime.
    has_deleted: bool,
    /// Objects with no intact copy in any store.
    lost: Vec<Object>,
    unrepaired: Vec<Object>,
}

/// The outcome of copying one object.
#[derive(PartialEq, Eq)]
pub(super) enum Copied {
    Stored,
    /// No store has an intact copy.
    Lost,
    /// The store's copy is damaged, and an upload does not repair it.
    Unrepaired,
}

/// The state of an object whose turn has come.
enum Turn {
    /// Nothing needs to be sent, or can be.
    Settled(Copied),
    /// The slot for the copy, and the object's lock.
    Ready(Slot, OwnedMutexGuard<()>),
}

/// The number of key objects that every store should have.
pub(super) fn key_count(view: &CatalogView) -> Result<u64> {
    Ok(view
        .vaults()?
        .iter()
        .map(|vault| u64::from(vault.key_objects))
        .sum())
}

impl<'a> Transfer<'a> {
    pub async fn begin(sites: &'a StoreSet, replica: &'a Arc<Replica>) -> Result<Self> {
        Ok(Self {
            sites,
            replica,
            store: sites.attach(replica).await?,
            throttle: None,
        })
    }

    /// Applies the store's bandwidth limit and copy window. An `Interrupted` error then means that the window has
    /// closed or that the store must be attached again. `idle_since` is the time from which unused bandwidth counts
    /// towards the first object.
    pub fn throttled(self, idle_since: Instant) -> Self {
        Self {
            throttle: Some(Mutex::new(idle_since)),
            ..self
        }
    }

    /// The value of `idle_since` for a transfer that continues this one.
    pub fn idle_since(self) -> Option<Instant> {
        self.throttle.map(Mutex::into_inner)
    }

    /// Takes packs from the end of the list and copies them for about `duration`, but at least one. Packs without an
    /// intact copy are skipped here; [`Self::copy_vault_as_of`] reports them.
    pub async fn copy_some_packs(&self, packs: &mut Vec<Object>, duration: Duration) -> Result<()> {
        let rate = self.replica.document.bandwidth();
        let mut bytes_left = rate.map_or(u64::MAX, |rate| rate.saturating_mul(duration.as_secs()).max(1));
        let deadline = Instant::now() + duration;
        let batch = std::iter::from_fn(move || {
            let pack = packs.pop_if(|_| bytes_left > 0 && Instant::now() < deadline)?;
            bytes_left = bytes_left.saturating_sub(pack.len);
            Some(pack)
        });
        self.copy_all(batch).await.map(drop)
    }

    /// Copies all packs that the vault has now, then `roots`, for a root that passed its commit check at `checked_at`.
    /// Fails if the store then lacks a pack on which that root may rely.
    pub async fn copy_vault(&self, vault: VaultId, roots: Vec<Object>, checked_at: UnixMillis) -> Result<()> {
        self.copy_keys().await?;
        let skipped = self.copy_packs(vault, u64::MAX).await?;
        if let Some(pack) = skipped.unrepaired.first() {
            let text = format!("{} is damaged in the store, and cannot be repaired", pack.name());
            return Err(Error::refused(ErrorKind::Unavailable, text));
        }
        self.check_lost_packs(&skipped.lost, checked_at)?;
        self.copy_all(roots.into_iter()).await.map(drop)
    }

    /// Copies the vault's packs that were registered up to Raft log index `as_of`, then `roots`. Returns whether the
    /// store has all of their data that any store has.
    pub async fn copy_vault_as_of(&self, vault: VaultId, roots: Vec<Object>, as_of: u64) -> Result<bool> {
        self.copy_keys().await?;
        let packs = self.copy_packs(vault, as_of).await?;
        let are_traced = self.check_lost_packs(&packs.lost, UnixMillis::MAX)?;
        let roots = self.copy_all(roots.into_iter()).await?;
        let lost_roots = roots.lost.iter().filter_map(|root| match root.kind {
            ObjectKind::Root(_, id) => Some(id),
            _ => None,
        });
        let lost_roots = Vec::from_iter(lost_roots);
        root_damage::examine(&self.sites.catalog, &*self.sites.primary, &lost_roots).await?;
        Ok(are_traced && packs.unrepaired.is_empty() && roots.unrepaired.is_empty())
    }

    /// Fails unless the damage of each lost pack was recorded before `checked_at`, or has been traced: no root that
    /// passed its commit check after that relies on the pack. Returns whether all have been traced.
    fn check_lost_packs(&self, lost: &[Object], checked_at: UnixMillis) -> Result<bool> {
        let view = self.sites.catalog.view();
        let mut possibly_needed = Vec::new();
        let mut are_traced = true;
        for pack in lost {
            let id = PackId(pack.hash);
            match view.pack_damage(pack.vault, id)? {
                Some(damage) if damage.is_traced => {}
                Some(damage) if damage.noted_at < checked_at => are_traced = false,
                _ => possibly_needed.push(id),
            }
        }
        let Some(first) = possibly_needed.first() else {
            return Ok(are_traced);
        };
        self.sites
            .suspects
            .lock()
            .extend(possibly_needed.iter().take(limits::SUSPECTED_PACKS_MAX));
        Err(Error::corrupt(
            format!("pack {first}"),
            "no store has an intact copy; see `holdfastctl verify`",
        ))
    }

    /// Brings the store's key objects up to date if the catalog's number of them has changed.
    pub async fn copy_keys(&self) -> Result<()> {
        let view = self.sites.catalog.view();
        let count = key_count(&view)?;
        if self.replica.state.lock().key_count != count {
            let _guard = self.replica.maintenance.lock().await;
            repair_keys(&view, &*self.store).await?;
            self.replica.state.lock().key_count = count;
        }
        Ok(())
    }

    /// Copies the vault's missing packs that were registered up to Raft log index `as_of`.
    async fn copy_packs(&self, vault: VaultId, as_of: u64) -> Result<Skipped> {
        for _ in 0..ATTEMPTS_MAX {
            let (view, replica) = (self.sites.catalog.view(), Arc::clone(self.replica));
            let (applied, last_loss_index) = (view.applied_index(), view.vault_use(vault)?.last_loss_index);
            // If packs of the vault were deleted or damaged after `as_of`, garbage collection may have moved data of
            // earlier roots to later packs. All current packs are then copied.
            let needs_all_packs = last_loss_index > as_of;
            let through_index = if needs_all_packs {
                applied
            } else {
                as_of.min(applied)
            };
            // The store's `epoch` is incremented whenever the store may have lost objects.
            let (start_epoch, cursor) = {
                let state = replica.state.lock();
                (state.epoch, state.cursors.get(&vault).copied().unwrap_or(0))
            };
            let is_wanted =
                move |pack: &Object| (needs_all_packs || pack.index <= Some(as_of)) && !replica.has(pack);
            let missing = blocking(move || objects::packs(&view, vault, cursor, is_wanted)).await?;
            let skipped = self.copy_all(missing.into_iter()).await?;
            let is_outdated =
                !needs_all_packs && self.sites.catalog.view().vault_use(vault)?.last_loss_index > as_of;
            let mut state = self.replica.state.lock();
            // Start again if packs were deleted, because their live data has moved to newer packs, or if the store may
            // have lost objects meanwhile.
            if skipped.has_deleted || is_outdated || state.epoch != start_epoch {
                continue;
            }
            // The cursor stops before the first skipped pack, so that the next transfer tries that pack again.
            let skipped_packs = skipped.lost.iter().chain(&skipped.unrepaired);
            let first_skipped = skipped_packs.filter_map(|pack| pack.index).min();
            state.cursors.insert(
                vault,
                first_skipped.map_or(through_index, |index| through_index.min(index.saturating_sub(1))),
            );
            return Ok(skipped);
        }
        Err(Error::refused(
            ErrorKind::Unavailable,
            "packs were repeatedly replaced during the copy",
        ))
    }

    async fn copy_all(&self, objects: impl Iterator<Item = Object> + Send) -> Result<Skipped> {
        // Only one object waits for its turn, so that an acknowledgement does not queue behind a backlog.
        let mut copies = stream::iter(objects)
            .then(|object: Object| async move { (object, self.wait_for_turn(object).await) })
            .map(|(object, turn): (Object, Result<Turn>)| async move {
                match turn {
                    Ok(turn) => (object, self.copy_in_turn(object, turn).await),
                    Err(error) => (object, Err(error)),
                }
            })
            .buffer_unordered(TRANSFERS_MAX)
            .boxed();
        let mut skipped = Skipped::default();
        while let Some((object, copied)) = copies.next().await {
            match copied? {
                Copied::Stored => {}
                _ if Object::find(&self.sites.catalog.view(), object.kind)?.is_none() => {
                    skipped.has_deleted = true
                }
                Copied::Lost => skipped.lost.push(object),
                Copied::Unrepaired => skipped.unrepaired.push(object),
            }
        }
        Ok(skipped)
    }

    /// Copies one object, unless the store has it.
    pub async fn copy(&self, object: Object) -> Result<Copied> {
        let turn = self.wait_for_turn(object).await?;
        self.copy_in_turn(object, turn).await
    }

    /// Waits for bandwidth, the object's lock and a slot. The slot comes last, so that only running copies hold one.
    async fn wait_for_turn(&self, object: Object) -> Result<Turn> {
        if self.replica.has(&object) {
            return Ok(Turn::Settled(Copied::Stored));
        }
        let pack = object.is_pack().then_some(PackId(object.hash));
        let catalog = &self.sites.catalog;
        if let Some(pack) = pack
            && catalog.view().pack_damage(object.vault, pack)?.is_some()
        {
            return Ok(Turn::Settled(Copied::Lost));
        }
        let failed_at = (self.replica.state.lock().unrepaired.get(&object.kind)).map(|repair| repair.at);
        if failed_at.is_some_and(|at| catalog.now().abs_diff(at) < REPAIR_INTERVAL_MS) {
            return Ok(Turn::Settled(Copied::Unrepaired));
        }
        self.pace(object.len).await?;
        let guard = self.replica.copying.lock(&object).await;
        if self.replica.has(&object) {
            return Ok(Turn::Settled(Copied::Stored));
        }
        let slot = self.replica.transfers.admit(object.len).await;
        Ok(Turn::Ready(slot, guard))
    }

    async fn copy_in_turn(&self, object: Object, turn: Turn) -> Result<Copied> {
        let (mut slot, _guard) = match turn {
            Turn::Settled(copied) => return Ok(copied),
            Turn::Ready(slot, guard) => (slot, guard),
        };
        let pack = object.is_pack().then_some(PackId(object.hash));
        // An examination shows whether a failure concerns only this pack, which is then recorded and skipped.
        let read = self.sites.read_intact(object).await;
        let Some(bytes) = read.inspect_err(|_| self.sites.suspects.lock().extend(pack))? else {
            return Ok(Copied::Lost);
        };
        if self.replica.state.lock().damaged.contains(&object.kind) {
            return self.repair(object, bytes).await;
        }
        self.write(object.kind, object.vault, bytes).await?;
        slot.mark_complete();
        Ok(Copied::Stored)
    }

    /// Replaces a damaged copy, and reads it back, because an upload does not repair an object that the service refuses
    /// to return.
    async fn repair(&self, object: Object, bytes: Bytes) -> Result<Copied> {
        let name = object.name();
        let reason = match self.write(object.kind, object.vault, bytes).await {
            Ok(()) => match self.replica.examine(&*self.store, object).await? {
                Content::Intact(_) => {
                    tracing::warn!(store = %self.replica.document.name, object = %name, "repaired a corrupt copy");
                    self.sites.healed.fetch_add(1, Ordering::Relaxed);
                    return Ok(Copied::Stored);
                }
                Content::Damaged(_) => format!("{name} is still unreadable after it was uploaded again"),
            },
            // The failure concerns only this object if the store still responds.
            Err(Error::Store(error)) if self.store.owner().await.is_ok() => {
                format!("{name} cannot be replaced: {error}")
            }
            Err(error) => return Err(error),
        };
        tracing::warn!(store = %self.replica.document.name, reason, "cannot repair a corrupt copy");
        let failure = FailedRepair {
            vault: object.vault,
            at: self.sites.catalog.now(),
            reason,
        };
        self.replica.state.lock().unrepaired.insert(object.kind, failure);
        Ok(Copied::Unrepaired)
    }

    pub async fn write(&self, kind: ObjectKind, vault: VaultId, bytes: Bytes) -> Result<()> {
        let len = bytes.len() as u64;
        let _reservation = self.replica.reserve(len).await?;
        // Small objects may use the reserve, so that a full store still records deletions and keys.
        if matches!(kind, ObjectKind::Pack(_)) && self.store.directory().is_some() {
            let Space { total, free } = self.store.space().await?;
            if (Disk { total, free }).usable() < len {
                return Err(Error::no_space(FULL));
            }
        }
        objects::write(&*self.store, kind, bytes)
            .await
            .map_err(|error| match error.kind() {
                // Replace the generic advice to delete snapshots. That helps the primary store, but frees nothing in a
                // store that is behind.
                ErrorKind::NoSpace => Error::no_space(FULL),
                _ => error,
            })?;
        self.replica
            .state
            .lock()
            .add(kind, vault, len, self.sites.catalog.now());
        Ok(())
    }

    /// Writes a root object that the catalog has not accepted yet. Because it may still be refused, it never replaces
    /// an existing root.
    pub async fn write_uncommitted_root(&self, kind: ObjectKind, vault: VaultId, root: &Bytes) -> Result<()> {
        let (name, catalog) = (kind.into(), &self.sites.catalog);
        let conflict = || Error::conflict("a different root with this ID already exists");
        if Object::find(&catalog.view(), kind)?.is_some_and(|known| !known.is_intact(root)) {
            return Err(conflict());
        }
        self.replica.state.lock().uncommitted_roots.insert(kind);
        if self.store.put(&name, root.clone()).await? == Finished::AlreadyThere
            && self.store.get(&name, limits::ROOT_MAX).await? != *root
        {
            return Err(conflict());
        }
        self.replica
            .state
            .lock()
            .add(kind, vault, root.len() as u64, catalog.now());
        Ok(())
    }

    /// Waits until the bandwidth limit allows `len` more bytes.
    pub async fn pace(&self, len: u64) -> Result<()> {
        let Some(throttle) = &self.throttle else {
            return Ok(());
        };
        let document = &self.replica.document;
        if !document.is_open(
            self.sites.catalog.now(),
            &default_zone(&self.sites.catalog.view())?,
        ) {
            return Err(Error::refused(
                ErrorKind::Interrupted,
                "the copy window is closed",
            ));
        }
        if let Some(rate) = document.bandwidth() {
            let mut next = throttle.lock().await;
            *next = Instant::now().max(*next + Duration::from_micros(len * 1_000_000 / rate));
            while Instant::now() < *next {
                // Only the reconciler notices that a store is back, and acknowledgements may be waiting for that.
                if self.replica.state.lock().unavailable_reason.is_some() {
                    return Err(Error::refused(
                        ErrorKind::Interrupted,
                        "the store became unavailable",
                    ));
                }
                tokio::time::sleep_until((*next).min(Instant::now() + AVAILABILITY_INTERVAL)).await;
            }
        }
        Ok(())
    }
}
