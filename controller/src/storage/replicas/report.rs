//! Reports the state of each secondary store (`Replica`) and the objects that it lacks. Missing objects are counted
//! from the catalog on every request, so that a stuck reconciler cannot hide a problem.

use super::{
    DAY_MS, Placement, Sites, blocking,
    objects::{self, Object},
    reconcile::PROBE_INTERVAL_MS,
    replica::Replica,
};
use crate::{
    catalog::{CatalogView, Queries as _},
    error::Result,
};
use holdfast_core::{SnapshotId, UnixMillis, VaultId};
use holdfast_policy::StoreDocument;
use holdfast_proto::v1;
use holdfast_store::ObjectKind;
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

/// A store that has not responded for this long is reported as offline, even if no request has failed yet.
const SILENCE_MAX: Duration = Duration::from_secs(3600);

/// The state of one secondary store.
pub(crate) struct ReplicaReport {
    pub document: StoreDocument,
    pub status: v1::CopyStatus,
    /// For each of the store's vaults, the age in milliseconds of the oldest missing object.
    pub lags: BTreeMap<VaultId, u64>,
    /// Snapshots and pages that the store lacks.
    pub missing_roots: HashSet<ObjectKind>,
    pub is_offline: bool,
    /// Whether the store is available, belongs to this cluster, and has been listed.
    pub is_listed: bool,
    /// Why copying failed when the store was last available.
    pub last_failure: Option<String>,
    /// Why the store's locks are not being renewed.
    pub lock_error: Option<String>,
    /// Whether the store is on the same file system as the primary store.
    pub shares_disk: bool,
    /// Since when a clone of this controller is known to have used the store; 0 if none has.
    pub contested_at: UnixMillis,
    /// Whether its last listing had snapshots or WAL pages that the catalog lacks.
    pub has_unknown_roots: bool,
    /// Why the last deletion in the store failed.
    pub delete_error: Option<String>,
}

impl Sites {
    /// The objects of these vaults that a store lacks. They are determined from the store's listing. If the store has
    /// not been listed yet, the catalog's watermarks are used, which record how far each vault was copied.
    pub(super) async fn missing_objects(
        &self,
        replica: &Arc<Replica>,
        vaults: &BTreeSet<VaultId>,
    ) -> Result<Vec<Object>> {
        let (view, replica, vaults) = (self.catalog.view(), Arc::clone(replica), vaults.clone());
        blocking(move || {
            let watermarks = replica
                .record(&view)?
                .map(|record| record.marks)
                .unwrap_or_default();
            let is_listed = replica.state.lock().inventory.is_some();
            let lacks = |object: &Object| {
                if is_listed {
                    !replica.has(object)
                } else {
                    !watermarks
                        .get(&object.vault)
                        .is_some_and(|mark| object.is_below(mark))
                }
            };
            let mut missing = objects::roots(&view, |root| vaults.contains(&root.vault) && lacks(root))?;
            for vault in &vaults {
                let cursor = if is_listed {
                    replica.state.lock().cursors.get(vault).copied()
                } else {
                    watermarks.get(vault).map(|mark| mark.index)
                };
                missing.extend(objects::packs(&view, *vault, cursor.unwrap_or(0), lacks)?);
            }
            Ok(missing)
        })
        .await
    }

    /// Finds snapshots and pages that are newer than the catalog knows. Returns the location of each store that had
    /// unknown roots of `vault` at its last listing, with the newest of those roots. `in_primary` gives the primary
    /// store's newest unknown root for each vault.
    pub(crate) fn newest_unknown(
        &self,
        vault: VaultId,
        in_primary: &BTreeMap<VaultId, SnapshotId>,
    ) -> Vec<(String, SnapshotId)> {
        let primary = self.primary.directory().map(|path| path.display().to_string());
        let secondary = self.replicas().into_iter().filter_map(|replica| {
            let id = *replica.state.lock().newest_unknown.get(&vault)?;
            Some((replica.document.location.clone(), id))
        });
        secondary
            .chain(primary.zip(in_primary.get(&vault).copied()))
            .collect()
    }

    /// Builds the report of every secondary store.
    pub(crate) async fn reports(&self, placement: &Placement) -> Result<Vec<ReplicaReport>> {
        let mut reports = Vec::new();
        for replica in self.replicas() {
            let Some(record) = replica.record(&self.catalog.view())? else {
                continue;
            };
            let document = replica.document.clone();
            let vaults = placement.vaults(&document.site);
            let (missing, now) = (self.missing_objects(&replica, &vaults).await?, self.catalog.now());
            let mut lags: BTreeMap<VaultId, u64> = vaults.iter().map(|vault| (*vault, 0)).collect();
            for object in &missing {
                let lag = lags.entry(object.vault).or_default();
                // A lag of 0 means that nothing is missing, so a missing object counts as at least 1 ms.
                *lag = now.saturating_sub(object.at).max(*lag).max(1);
            }
            let state = replica.state.lock();
            let is_silent = state
                .last_contact
                .map_or(replica.loaded_at, |(_, at)| at)
                .elapsed()
                > SILENCE_MAX;
            let is_probe_overdue = state
                .last_contact
                .is_none_or(|(at, _)| now.abs_diff(at) > 2 * PROBE_INTERVAL_MS);
            let archive_error = (!state.archived.is_empty()).then(|| describe_archived(state.archived.len()));
            let (state_name, error) = match (
                &state.unavailable_reason,
                state.error.as_ref().or(archive_error.as_ref()),
            ) {
                (Some(reason), _) if state.is_foreign => ("foreign", reason.as_str()),
                (Some(reason), _) if state.is_unusable => ("failing", reason.as_str()),
                (Some(reason), _) => ("away", reason.as_str()),
                (None, Some(reason)) => ("failing", reason.as_str()),
                // A transfer with a bandwidth limit can be silent for a long time. A silent store that lacks objects
                // therefore reports its lag instead.
                _ if is_silent && missing.is_empty() => {
                    ("away", "the store has not responded for over an hour")
                }
                _ if state.listed_at.is_none() || (is_probe_overdue && missing.is_empty()) => {
                    ("checking", "")
                }
                _ if vaults.is_empty() => ("unused", ""),
                _ if !missing.is_empty() || !state.is_settled => ("copying", ""),
                _ if document.is_scrubbed() && record.scrubbed_day + 1 < now / DAY_MS => ("scrubbing", ""),
                _ => ("ok", ""),
            };
            let missing_bytes: u64 = missing.iter().map(|object| object.len).sum();
            let space = state.space.filter(|_| state.unavailable_reason.is_none());
            let status = v1::CopyStatus {
                free_bytes: space.map_or(0, |space| space.free),
                total_bytes: space.map_or(0, |space| space.total),
                full_at: match space {
                    Some(space) => full_at(
                        &self.catalog.view(),
                        &vaults,
                        space.free.saturating_sub(missing_bytes),
                        now,
                    )?,
                    None => 0,
                },
                id: replica.id.as_bytes().to_vec().into(),
                name: document.name.to_string(),
                site: document.site.to_string(),
                location: document.location.clone(),
                document: record.document,
                state: state_name.into(),
                error: error.into(),
                missing_objects: missing.len() as u64,
                missing_bytes,
                lag_ms: lags.values().copied().max().unwrap_or(0),
                deletions_waiting: state.deletions_waiting,
                locked_until: if record.locked_until > now {
                    record.locked_until
                } else {
                    0
                },
            };
            // Only packs have a log index.
            let missing_roots = missing
                .iter()
                .filter(|object| object.index.is_none())
                .map(|root| root.kind)
                .collect();
            reports.push(ReplicaReport {
                document,
                status,
                lags,
                missing_roots,
                is_offline: state.is_absent(),
                is_listed: state.listed_at.is_some(),
                last_failure: state.error.clone(),
                lock_error: state.lock_error.clone().filter(|_| !state.is_foreign),
                shares_disk: state.shares_disk,
                contested_at: record.contested_at,
                has_unknown_roots: !state.newest_unknown.is_empty(),
                delete_error: state.prune_error.clone().or(state.cleanup_error.clone()),
            });
        }
        Ok(reports)
    }
}

/// Forecasts when a store that receives these vaults will be full; 0 without a forecast. The store is assumed to grow
/// like the primary store, in proportion to its share of the data.
fn full_at(view: &CatalogView, vaults: &BTreeSet<VaultId>, free: u64, now: UnixMillis) -> Result<UnixMillis> {
    let (mut placed_bytes, mut total_bytes) = (0, 0);
    for vault in view.vaults()? {
        let bytes = u128::from(view.vault_use(vault.id)?.bytes);
        total_bytes += bytes;
        placed_bytes += if vaults.contains(&vault.id) { bytes } else { 0 };
    }
    // Scale the free space up to the amount by which the primary store grows while this store fills.
    let Some(scaled) = u128::from(free)
        .saturating_mul(total_bytes)
        .checked_div(placed_bytes)
    else {
        return Ok(0);
    };
    let time_left = view.room(u64::try_from(scaled).unwrap_or(u64::MAX), now)?;
    Ok(time_left
        .and_then(|time_left| now.checked_add(time_left))
        .unwrap_or(0))
}

pub(super) fn describe_archived(count: usize) -> String {
    format!(
        "objects in an archive tier cannot be restored ({count} found); remove the lifecycle rule, then run \
         `holdfastctl verify --read-data` to upload them again"
    )
}
