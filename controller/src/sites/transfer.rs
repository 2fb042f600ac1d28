//! Copies a vault to a store in the order that keeps the store restorable: keys, packs, roots.

use super::{
    Sites, TRANSFERS, blocking,
    object::{self, Object},
    replica::Replica,
};
use crate::{
    catalog::Queries as _,
    copies::repair_keys,
    error::{Error, Result},
    plans::default_zone,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_core::{ErrorKind, HasKind as _, UnixMillis, VaultId, limits};
use holdfast_store::{Finished, ObjectKind, Store};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{sync::Mutex, time::Instant};

/// How often packs are looked for anew because a collection or a listing came between.
const ATTEMPTS: usize = 8;

/// Work on a store that is attached.
pub(super) struct Transfer<'a> {
    sites: &'a Sites,
    replica: &'a Arc<Replica>,
    pub store: Arc<dyn Store>,
    /// When the next object may begin; none where an acknowledgement waits, which neither bandwidth nor window delays.
    throttle: Option<Mutex<Instant>>,
}

/// Objects that were not copied.
#[derive(Default)]
struct Skipped {
    /// The catalog deleted some meanwhile.
    has_deleted: bool,
    /// Whole in no store.
    lost: Vec<Object>,
}

impl<'a> Transfer<'a> {
    pub async fn begin(sites: &'a Sites, replica: &'a Arc<Replica>) -> Result<Self> {
        Ok(Self {
            sites,
            replica,
            store: sites.attach(replica).await?,
            throttle: None,
        })
    }

    /// Keeps to the store's bandwidth and window; `Interrupted` says that the window has closed.
    pub fn throttled(self) -> Self {
        Self {
            throttle: Some(Mutex::new(Instant::now())),
            ..self
        }
    }

    /// Copies all packs that the vault has now, then these roots, and counts what is whole nowhere. A pack that was known to be
    /// damaged before `checked_at` holds no root back: nothing checked since then relies on it.
    pub async fn vault(&self, vault: VaultId, roots: Vec<Object>, checked_at: UnixMillis) -> Result<usize> {
        self.keys().await?;
        let lost = self.packs(vault).await?;
        let view = self.sites.catalog.view();
        let mut unexpected = Vec::new();
        for pack in &lost {
            if let ObjectKind::Pack(id) = pack.kind
                && view
                    .pack_damage(vault, id)?
                    .is_none_or(|damage| damage.noted_at >= checked_at)
            {
                unexpected.push(id);
            }
        }
        if let Some(first) = unexpected.first() {
            self.sites
                .suspects
                .lock()
                .extend(unexpected.iter().take(limits::SUSPECTED_PACKS_MAX));
            return Err(Error::corrupt(
                format!("pack {first}"),
                "no store has it whole; see `holdfastctl verify`",
            ));
        }
        Ok(lost.len() + self.copy_all(roots).await?.lost.len())
    }

    async fn keys(&self) -> Result<()> {
        let view = self.sites.catalog.view();
        let count: u64 = view
            .vaults()?
            .iter()
            .map(|vault| u64::from(vault.key_objects))
            .sum();
        if self.replica.state.lock().keys != count {
            let _alone = self.replica.maintenance.lock().await;
            repair_keys(&view, &*self.store).await?;
            self.replica.state.lock().keys = count;
        }
        Ok(())
    }

    /// Returns the packs that are whole nowhere.
    async fn packs(&self, vault: VaultId) -> Result<Vec<Object>> {
        for _ in 0..ATTEMPTS {
            let (view, replica) = (self.sites.catalog.view(), Arc::clone(self.replica));
            let index = view.applied_index();
            let (epoch, cursor) = {
                let state = replica.state.lock();
                (state.epoch, state.cursors.get(&vault).copied().unwrap_or(0))
            };
            let missing =
                blocking(move || object::packs(&view, vault, cursor, |pack| !replica.has(pack))).await?;
            let skipped = self.copy_all(missing).await?;
            let mut state = self.replica.state.lock();
            // What was live in a deleted pack is in a newer one now.
            if skipped.has_deleted || state.epoch != epoch {
                continue;
            }
            let first_lost = skipped.lost.iter().filter_map(|pack| pack.index).min();
            state.cursors.insert(
                vault,
                first_lost.map_or(index, |lost| index.min(lost.saturating_sub(1))),
            );
            return Ok(skipped.lost);
        }
        Err(Error::refused(
            ErrorKind::Unavailable,
            "the packs keep changing while they are copied",
        ))
    }

    async fn copy_all(&self, objects: Vec<Object>) -> Result<Skipped> {
        let mut copies = stream::iter(objects)
            .map(|object| async move { (object, self.copy(object).await) })
            .buffer_unordered(TRANSFERS);
        let mut skipped = Skipped::default();
        while let Some((object, copied)) = copies.next().await {
            if !copied? {
                match Object::find(&self.sites.catalog.view(), object.kind)? {
                    Some(_) => skipped.lost.push(object),
                    None => skipped.has_deleted = true,
                }
            }
        }
        Ok(skipped)
    }

    /// False where no store has it whole.
    pub async fn copy(&self, object: Object) -> Result<bool> {
        if self.replica.has(&object) {
            return Ok(true);
        }
        self.pace(object.len).await?;
        let _alone = self.replica.locks.lock(&object).await;
        if self.replica.has(&object) {
            return Ok(true);
        }
        let _permit = self.replica.transfers.acquire().await;
        let Some(bytes) = self.sites.read_whole(object).await? else {
            return Ok(false);
        };
        let was_damaged = self.replica.state.lock().damaged.contains(&object.kind);
        self.write(object.kind, object.vault, bytes).await?;
        if was_damaged {
            tracing::warn!(store = %self.replica.document.name, object = %object.name(), "a damaged copy was healed");
            self.sites.healed.fetch_add(1, Ordering::Relaxed);
        }
        Ok(true)
    }

    pub async fn write(&self, kind: ObjectKind, vault: VaultId, bytes: Bytes) -> Result<()> {
        let len = bytes.len() as u64;
        let used = self.replica.state.lock().bytes;
        if self
            .replica
            .document
            .capacity()
            .is_some_and(|capacity| used + len > capacity)
        {
            return Err(Error::refused(
                ErrorKind::NoSpace,
                "its `capacity` is used up: raise it, or see `holdfastctl store prune`",
            ));
        }
        object::write(&*self.store, kind, bytes)
            .await
            .map_err(|error| match error.kind() {
                // Deleting snapshots, which helps the primary store, frees nothing in a store that is behind.
                ErrorKind::NoSpace => Error::refused(
                    ErrorKind::NoSpace,
                    "it is full: give it room, or see `holdfastctl store prune`",
                ),
                _ => error,
            })?;
        self.replica
            .state
            .lock()
            .add(kind, vault, len, self.sites.catalog.now());
        Ok(())
    }

    /// Writes a root that the catalog has not accepted yet, and so in the place of no other.
    pub async fn write_early(&self, kind: ObjectKind, vault: VaultId, root: &Bytes) -> Result<()> {
        let (name, catalog) = (kind.into(), &self.sites.catalog);
        let conflict = || Error::refused(ErrorKind::Conflict, "another root was handed in under this id");
        if Object::find(&catalog.view(), kind)?.is_some_and(|known| !known.is_whole(root)) {
            return Err(conflict());
        }
        self.replica.state.lock().early.insert(kind);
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

    /// Waits until so many bytes may be moved.
    pub async fn pace(&self, len: u64) -> Result<()> {
        let Some(throttle) = &self.throttle else {
            return Ok(());
        };
        let document = &self.replica.document;
        if !document.is_open(
            self.sites.catalog.now(),
            &default_zone(&self.sites.catalog.view())?,
        ) {
            return Err(Error::refused(ErrorKind::Interrupted, "the window is closed"));
        }
        if let Some(rate) = document.bandwidth() {
            let mut next = throttle.lock().await;
            *next = Instant::now().max(*next + Duration::from_micros(len * 1_000_000 / rate));
            tokio::time::sleep_until(*next).await;
        }
        Ok(())
    }
}
