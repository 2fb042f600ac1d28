//! Repairs the primary store from secondary stores: a single object when a read fails, and all missing objects after a
//! disk was replaced.

use super::{
    StoreSet, TRANSFERS_MAX, blocking,
    objects::{self, Content, Object},
    replica::Replica,
};
use crate::{
    catalog::{Queries as _, keys, model::RootDamage},
    error::Result,
    storage::{root_damage, verify::Verify},
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_core::VaultId;
use holdfast_store::ObjectKind;
use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// Two damaged copies are compared in blocks of this length.
const COMPARE_BLOCK_LEN: usize = 512;
/// Maximum number of ranges in which two damaged copies may differ. Each one doubles the hashing work.
const DIFFERENCES_MAX: usize = 6;
/// Interval between refill attempts while the primary store lacks objects.
const REFILL_BACKOFF: Duration = Duration::from_secs(60);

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

    /// Returns an intact copy of the object and the secondary store that supplied it. If a copy is damaged too, tries
    /// to splice it with the previous damaged copy, starting with `damaged` from the primary store.
    async fn read_copy(&self, object: Object, mut damaged: Bytes) -> Result<Option<(Bytes, Arc<Replica>)>> {
        for replica in self.replicas() {
            if replica.state.lock().is_unreachable() {
                continue;
            }
            let Ok(store) = replica.open().await else { continue };
            let other = match replica.examine(&*store, object).await {
                Ok(Content::Intact(bytes)) => return Ok(Some((bytes, replica))),
                Ok(Content::Damaged(bytes)) if bytes.len() as u64 == object.len => bytes,
                Ok(Content::Damaged(_)) => continue,
                Err(error) => {
                    tracing::warn!(store = %replica.document.name, %error, "cannot read from a secondary store");
                    continue;
                }
            };
            let one = std::mem::replace(&mut damaged, other.clone());
            if let Some(bytes) =
                blocking(move || Ok(splice(&one, &other, |bytes| object.is_intact(bytes)))).await?
            {
                return Ok(Some((bytes.into(), replica)));
            }
        }
        Ok(None)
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

    /// Copies the objects that the primary store lacks from secondary stores, then rechecks the recorded damage.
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
        let missing = blocking(move || objects::all(&view, is_missing)).await?;
        let mut counts: HashMap<VaultId, u64> = HashMap::new();
        for object in &missing {
            *counts.entry(object.vault).or_default() += 1;
        }
        *self.to_refill.lock() = counts;
        let replicas = self.replicas();
        let (packs, roots): (Vec<_>, Vec<_>) = missing
            .into_iter()
            .filter(|object| replicas.iter().any(|replica| replica.has(object)))
            .partition(Object::is_pack);
        for objects in [packs, roots] {
            let mut reads = stream::iter(objects)
                .map(|object| async move { (object.vault, self.read_intact(object).await) })
                .buffer_unordered(TRANSFERS_MAX);
            while let Some((vault, read)) = reads.next().await {
                // An entry in `bypassed` means that the primary store has rejected a repair. Stop, because fetching the
                // remaining objects would be pointless.
                if !self.bypassed.lock().is_empty() {
                    return Ok(());
                }
                if read?.is_some() {
                    self.to_refill
                        .lock()
                        .entry(vault)
                        .and_modify(|count| *count = count.saturating_sub(1));
                }
            }
        }
        let view = self.catalog.view();
        for damage in view.damaged_packs(None)? {
            if let Some(pack) = view.pack(damage.id)?
                && replicas.iter().any(|replica| replica.has(&pack.clone().into()))
            {
                verify.examine(&pack).await?;
            }
        }
        // Damaged root objects that a secondary store can supply.
        let mut repairable_roots = Vec::new();
        for damage in view.all::<RootDamage>(&[keys::ROOT_DAMAGE])? {
            if let Some(root) = Object::find(&view, ObjectKind::Root(damage.vault, damage.id))?
                && replicas.iter().any(|replica| replica.has(&root))
            {
                repairable_roots.push(damage.id);
            }
        }
        root_damage::examine(&self.catalog, &*verify.store, &repairable_roots).await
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

/// Reconstructs an intact object from two copies that are damaged in different places.
fn splice(one: &[u8], other: &[u8], is_intact: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for (number, (a, b)) in one
        .chunks(COMPARE_BLOCK_LEN)
        .zip(other.chunks(COMPARE_BLOCK_LEN))
        .enumerate()
    {
        let start = number * COMPARE_BLOCK_LEN;
        match ranges.last_mut() {
            _ if a == b => {}
            Some(last) if last.end == start => last.end += a.len(),
            _ => ranges.push(start..start + a.len()),
        }
    }
    if one.len() != other.len() || ranges.len() > DIFFERENCES_MAX {
        return None;
    }
    let mut bytes = one.to_vec();
    // Try every combination: each bit of `choice` selects the copy that supplies one differing range.
    for choice in 1..1_usize << ranges.len() {
        for (bit, range) in ranges.iter().enumerate() {
            let from = if (choice >> bit) & 1 == 1 { other } else { one };
            bytes[range.clone()].copy_from_slice(&from[range.clone()]);
        }
        if is_intact(&bytes) {
            return Some(bytes);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_damaged_in_different_places_are_spliced_into_an_intact_one() {
        let intact = vec![7; 10_000];
        let damaged = |offsets: &[usize]| {
            let mut bytes = intact.clone();
            offsets.iter().for_each(|at| bytes[*at] = 0);
            bytes
        };
        for (one, other, is_healed) in [
            (&[0][..], &[9999][..], true),
            (&[0, 600, 9999], &[3000, 6000], true),
            (&[5, 3000], &[5], false),
        ] {
            let spliced = splice(&damaged(one), &damaged(other), |bytes| bytes == intact);
            assert_eq!(spliced, is_healed.then(|| intact.clone()));
        }
        assert_eq!(splice(&intact[..700], &damaged(&[1]), |_| true), None);
    }
}
