//! Keeps in the store what recovery needs beside packs and roots: the vaults' key objects, and a copy of the catalog, which holds
//! them once more. The copy lies there twice. What is lost or damaged of either is put back.

mod keys;
mod newer_keys;
mod partial;
mod presence;
mod records;

pub(crate) use keys::{check_key_objects, key_objects_in, repair_keys};
pub(crate) use partial::{PartialCopies, Prepared};
pub use records::CatalogCopy;

use crate::{
    catalog::{Actor, Command, Queries as _, model::Meta},
    error::{Error, Result},
    raft::Catalog,
};
use bytes::Bytes;
use holdfast_core::{VaultId, limits};
use holdfast_net::catalog_copy::{self, COPY_MAX};
use holdfast_proto::v1;
use holdfast_store::{Area, ObjectKind, ObjectName, Store};
use records::Fingerprint;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::Instant};
use tokio_util::sync::CancellationToken;

/// Files of one copy.
const TWICE: usize = 2;
/// Files that are kept: the newest copy, and the one before for whoever copies the store just now.
const KEPT: usize = 2 * TWICE;
/// How often everything is read again.
const CHECK_EVERY: Duration = Duration::from_secs(3600);
/// Backoff after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How much longer the task rests than it worked.
const REST: u32 = 10;
/// Largest value of a 48-bit field in a copy's name.
const FIELD_MAX: u64 = (1 << 48) - 1;

/// The keeper of one store's key objects and copies.
pub struct Copies {
    catalog: Catalog,
    store: Arc<dyn Store>,
    /// A follower's catalog may lag behind its own copies, and nothing else writes its key objects.
    is_follower: bool,
    written: Mutex<Written>,
    error: parking_lot::Mutex<Option<String>>,
    stored_epochs: parking_lot::Mutex<BTreeMap<VaultId, u32>>,
}

/// The last copy of this process.
#[derive(Default)]
struct Written {
    of: Fingerprint,
    names: Vec<ObjectName>,
}

impl Copies {
    /// The keeper of a store.
    #[must_use]
    pub fn new(catalog: Catalog, store: Arc<dyn Store>) -> Arc<Self> {
        Self::with_role(catalog, store, false)
    }

    /// The same for a cluster member that is not active.
    pub(crate) fn for_follower(catalog: Catalog, store: Arc<dyn Store>) -> Arc<Self> {
        Self::with_role(catalog, store, true)
    }

    fn with_role(catalog: Catalog, store: Arc<dyn Store>, is_follower: bool) -> Arc<Self> {
        Arc::new(Self {
            is_follower,
            catalog,
            store,
            written: Mutex::default(),
            error: parking_lot::Mutex::default(),
            stored_epochs: parking_lot::Mutex::default(),
        })
    }

    /// Why the last attempt failed, if it did.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    /// Follows the catalog until told to stop.
    pub async fn keep(self: Arc<Self>, stop: CancellationToken) {
        let mut applied = self.catalog.subscribe();
        let mut check_at = Instant::now();
        let work = async {
            loop {
                applied.borrow_and_update();
                let began = Instant::now();
                if self.update(began >= check_at).await.is_err() {
                    tokio::time::sleep(RETRY_AFTER).await;
                    continue;
                }
                if began >= check_at {
                    check_at = began + CHECK_EVERY;
                }
                tokio::time::sleep(began.elapsed() * REST).await;
                if let Ok(Err(_)) = tokio::time::timeout_at(check_at, applied.changed()).await {
                    return;
                }
            }
        };
        stop.run_until_cancelled(work).await;
    }

    /// Puts back now what the catalog has, and looks whether all else is there.
    ///
    /// # Errors
    /// Those of the catalog and the store.
    pub async fn check(&self) -> Result<v1::CheckRecoveryResponse> {
        let repaired = self.update(true).await?;
        let view = self.catalog.view();
        Ok(v1::CheckRecoveryResponse {
            repaired: repaired.iter().map(ToString::to_string).collect(),
            roots_missing: presence::roots_missing(&view, &*self.store).await?,
            packs_missing: presence::packs_missing(&view, &*self.store).await?,
        })
    }

    /// Writes a copy if the catalog changed; with `reads_back` also if the last one is not whole. Returns what was lost or damaged.
    pub(crate) async fn update(&self, reads_back: bool) -> Result<Vec<ObjectName>> {
        let outcome = self
            .update_from(&mut *self.written.lock().await, reads_back)
            .await;
        if let Err(error) = &outcome {
            tracing::warn!(%error, "cannot write the keys and the catalog copy to the store");
        }
        *self.error.lock() = outcome.as_ref().err().map(ToString::to_string);
        outcome
    }

    async fn update_from(&self, written: &mut Written, reads_back: bool) -> Result<Vec<ObjectName>> {
        let view = self.catalog.view();
        let now = Fingerprint::of(&view, &written.of)?;
        let mut is_due = now.urgent != written.of.urgent;
        let mut repaired = Vec::new();
        if reads_back {
            for name in &written.names {
                if !self.is_whole(name).await {
                    tracing::warn!(%name, "a catalog copy is missing or corrupt; writing a new one");
                    repaired.push(name.clone());
                }
            }
            is_due |= now != written.of || !repaired.is_empty();
            repaired.extend(repair_keys(&view, &*self.store).await?);
        } else if is_due && self.is_follower {
            repair_keys(&view, &*self.store).await?;
        }
        // A catalog that knows nothing must not hide the copy of one that did.
        let (Some(meta), false) = (view.meta()?, view.vaults()?.is_empty()) else {
            return Ok(repaired);
        };
        if is_due {
            *written = Written {
                names: self.write(tag(&meta)).await?,
                of: now,
            };
        }
        if is_due || reads_back {
            self.remove_old(tag(&meta), reads_back).await?;
        }
        Ok(repaired)
    }

    /// Pauses retention if the newest copy knows more audit records than the catalog does: holds and changes of policies may be lost.
    pub(crate) async fn detect_rollback(&self) -> Result<()> {
        let view = self.catalog.view();
        let (Some(meta), None) = (view.meta()?, view.retention_paused_at()?) else {
            return Ok(());
        };
        let newest = self
            .list()
            .await?
            .into_iter()
            .rfind(|(number, _)| *number as u32 == tag(&meta));
        if newest.map_or(0, |(number, _)| audited_of(number)) > self.audited()? {
            tracing::warn!(
                "the catalog is older than its copy in the store; retention is paused and all users are revoked"
            );
            self.catalog
                .propose(Actor::System, None, Command::PauseRetention)
                .await?;
            self.import_newer_keys().await?;
        }
        Ok(())
    }

    /// The sequence number of the newest audit record.
    fn audited(&self) -> Result<u64> {
        Ok(self
            .catalog
            .view()
            .audit(None, 1)?
            .items
            .first()
            .map_or(0, |record| record.sequence))
    }

    async fn write(&self, tag: u32) -> Result<Vec<ObjectName>> {
        // A virtual machine can be rolled back without a restart.
        if !self.is_follower {
            self.detect_rollback().await?;
        }
        let (view, now) = (self.catalog.view(), self.catalog.now());
        let sealed = tokio::task::spawn_blocking(move || CatalogCopy::of(&view, now)?.seal());
        let bytes = Bytes::from(
            sealed
                .await
                .map_err(|error| Error::Internal(error.to_string()))??,
        );
        self.put_twice(tag, bytes).await
    }

    async fn put_twice(&self, tag: u32, bytes: Bytes) -> Result<Vec<ObjectName>> {
        let (now, audited) = (self.catalog.now(), self.audited()?);
        let mut number = self.list().await?.last().map_or(0, |(number, _)| *number);
        let mut names = Vec::new();
        for _ in 0..TWICE {
            number = next_number(number, now, audited, tag);
            let name = ObjectName::catalog(number.to_be_bytes());
            self.store.put(&name, bytes.clone()).await?;
            if self.store.get(&name, COPY_MAX).await? != bytes {
                self.store.delete(&name).await?;
                return Err(Error::corrupt(
                    name.as_str(),
                    "the data read back differs from the data written",
                ));
            }
            names.push(name);
        }
        Ok(names)
    }

    /// Removes this catalog's older copies. Those of another one stay: they may be all that is left of it.
    async fn remove_old(&self, tag: u32, also_damaged: bool) -> Result<()> {
        let mut own = 0;
        for (number, name) in self.list().await?.iter().rev() {
            let is_own = *number as u32 == tag;
            own += usize::from(is_own);
            let is_damaged = |bytes: Bytes| !catalog_copy::is_whole(&bytes);
            if (is_own && own > KEPT)
                || (also_damaged && self.store.get(name, COPY_MAX).await.is_ok_and(is_damaged))
            {
                self.store.delete(name).await?;
            }
        }
        Ok(())
    }

    async fn is_whole(&self, name: &ObjectName) -> bool {
        self.store
            .get(name, COPY_MAX)
            .await
            .is_ok_and(|bytes| catalog_copy::is_whole(&bytes))
    }

    /// The copies, oldest first.
    async fn list(&self) -> Result<Vec<(u128, ObjectName)>> {
        let listed = self.store.list(Area::Catalog, None, limits::LIST_PAGE).await?;
        let numbered = listed.into_iter().filter_map(|listed| match listed.name.kind()? {
            ObjectKind::Catalog(ulid) => Some((u128::from_be_bytes(ulid), listed.name)),
            _ => None,
        });
        Ok(numbered.collect())
    }
}

/// Ends the names of one catalog's copies.
fn tag(meta: &Meta) -> u32 {
    (u128::from_be_bytes(*meta.cluster.as_bytes()) as u32) ^ (meta.founded_at as u32)
}

/// The ULID of the next copy: 48 bits of time, later than the last one whatever the clock said then, 48 of the audit trail's length,
/// and the tag.
fn next_number(last: u128, now: u64, audited: u64, tag: u32) -> u128 {
    let time = now.max((last >> 80) as u64 + 1).min(FIELD_MAX);
    (u128::from(time) << 80) | (u128::from(audited & FIELD_MAX) << 32) | u128::from(tag)
}

fn audited_of(number: u128) -> u64 {
    (number >> 32) as u64 & FIELD_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_copy_is_the_last_by_name_also_after_a_clock_that_was_ahead() {
        let mut last = 0;
        for (now, tag) in [(5, 7), (5, 7), (9000, 7), (6, 7), (6, 1)] {
            let next = next_number(last, now, 10_000 - now, tag);
            assert!(next > last && next as u32 == tag && audited_of(next) == 10_000 - now);
            last = next;
        }
    }
}
