//! Reads the parts of a catalog backup that an offline restore needs: the expected contents of the store, and a second
//! copy of the key objects.

use super::{
    Cause, OfflineRepository, Refused,
    increments::{CatalogFiles, OpenedCatalog, are_copies},
};
use crate::{RestoreError, Result};
use holdfast_core::{Name, SnapshotId, SourceRef, UnixMillis, VaultId, limits::SEALED_BLOB_MAX};
use holdfast_job::gap::Gap;
use holdfast_net::{
    catalog_copy::{self, COPY_MAX},
    kit::RecoveryKit,
};
use holdfast_policy::items::Loss;
use holdfast_store::{Area, ObjectKind, ObjectName};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};

/// Maximum number of catalogs whose backups a takeover merges, starting with the newest.
const CATALOGS_MAX: usize = 8;

/// A subset of the records in a catalog backup. Version 1 has no `written_at`, `contents` or `pages`.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Inventory {
    #[serde(default)]
    pub written_at: UnixMillis,
    /// Whether this is the inventory of an export, which has no other records.
    #[serde(default)]
    pub is_export: bool,
    #[serde(default)]
    pub meta: Option<MetaRecord>,
    pub vaults: Vec<VaultRecord>,
    pub snapshots: Vec<SnapshotRecord>,
    #[serde(default)]
    pub contents: Vec<VaultContent>,
    /// The journal pages of each source.
    #[serde(default)]
    pub pages: Vec<(SourceRef, Vec<SnapshotId>)>,
    /// The stream tails of an export, each with its file's name and length.
    #[serde(default, rename = "exported_tails")]
    pub tails: Vec<(SourceRef, String, u64)>,
    #[serde(default, skip_serializing)]
    pub findings: Vec<(SourceRef, FindingsRecord)>,
    #[serde(default, skip_serializing)]
    pub sources: Vec<SourceRecord>,
    #[serde(default, skip_serializing)]
    pub registrations: Vec<(SourceRef, RegistrationRecord)>,
    #[serde(default, skip_serializing)]
    pub unfollowed_primaries: Vec<(SourceRef, String)>,
    /// What the cluster knew when it wrote an export. Empty in other stores, and in exports of version 0.4.0 or earlier.
    #[serde(default)]
    pub exported_findings: ExportedFindings,
    /// Whether the store has a newer catalog backup that the kit does not open, as it does after a takeover.
    #[serde(skip)]
    pub is_superseded: bool,
    /// Whether the store has later records that are damaged or unreadable.
    #[serde(skip)]
    pub lacks_changes: bool,
}

/// The findings that an export carries, in place of a catalog backup's records.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExportedFindings {
    /// The exported snapshots, and the earlier ones whose test restores apply to them.
    pub snapshots: Vec<SnapshotFindings>,
    /// The sources that have ended, each with the one that has replaced it.
    pub ended: Vec<(SourceRef, Option<SourceRef>)>,
    /// The sources with a primary whose commits the journal does not receive, each with a description of how that limits
    /// its recovery.
    pub unfollowed_primaries: Vec<(SourceRef, String)>,
}

/// What is known against one snapshot.
#[derive(Serialize, Deserialize)]
pub struct SnapshotFindings {
    pub id: SnapshotId,
    pub source: SourceRef,
    pub sequence: u64,
    #[serde(default)]
    pub label: Option<String>,
    pub has_anomaly: bool,
    /// Whether its last test restore could restore it; `None` if it has had none.
    pub restored_in_test: Option<bool>,
    pub gaps: Vec<Gap>,
    /// The items that it lacks.
    pub losses: Vec<Loss>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct MetaRecord {
    #[serde(default)]
    pub generation: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct VaultRecord {
    pub id: VaultId,
    pub name: Name,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotRecord {
    pub id: SnapshotId,
    pub source: SourceRef,
    pub sequence: u64,
    pub finished_at: UnixMillis,
    pub deleted_at: UnixMillis,
    pub root_len: u64,
    #[serde(default, skip_serializing)]
    pub partial: bool,
    #[serde(default, skip_serializing)]
    pub label: Option<String>,
    #[serde(default, skip_serializing)]
    pub stats: StatsRecord,
    #[serde(default, skip_serializing)]
    pub problems: Vec<ProblemRecord>,
    #[serde(default, skip_serializing)]
    pub left_out: Vec<ProblemRecord>,
    #[serde(default, skip_serializing)]
    pub last_test: Option<TestRecord>,
    #[serde(default, skip_serializing)]
    pub anomaly: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
pub(super) struct SourceRecord {
    pub source: SourceRef,
    #[serde(default)]
    pub successions: Vec<holdfast_policy::succession::Succession>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RegistrationRecord {
    pub is_withdrawn: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct FindingsRecord {
    pub shortfall: ShortfallRecord,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ShortfallRecord {
    pub losses: Vec<Loss>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StatsRecord {
    pub unreadable: u64,
}

#[derive(Deserialize)]
pub(super) struct ProblemRecord {
    pub path: Vec<u8>,
    pub reason: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TestRecord {
    pub verdict: String,
    pub damage: String,
    pub is_data_intact: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct VaultContent {
    pub vault: VaultId,
    pub key_objects: Vec<Vec<u8>>,
    /// The vault's packs, each identified by its `catalog_copy::pack_mark`.
    pub packs: Vec<u64>,
}

impl Inventory {
    pub(super) fn root_len(&self, id: SnapshotId) -> Option<u64> {
        self.snapshots
            .iter()
            .find(|record| record.id == id)
            .map(|record| record.root_len)
    }

    pub(super) fn vault_name(&self, id: VaultId) -> Option<Name> {
        self.vaults
            .iter()
            .find(|record| record.id == id)
            .map(|record| record.name.clone())
    }
}

impl OfflineRepository {
    /// The labels that the catalog backup or the export records. They are not signed.
    pub fn labels(&self) -> HashMap<SnapshotId, &str> {
        let Some(inventory) = &self.inventory else {
            return HashMap::new();
        };
        let recorded = inventory
            .snapshots
            .iter()
            .map(|record| (record.id, &record.label));
        let exported = inventory.exported_findings.snapshots.iter();
        let all = recorded.chain(exported.map(|found| (found.id, &found.label)));
        all.filter_map(|(id, label)| Some((id, label.as_deref()?)))
            .collect()
    }

    /// The newest catalog backup that the kit can decrypt.
    pub(super) async fn newest_inventory(&mut self, kit: &RecoveryKit) -> Result<Option<Inventory>> {
        // A restore does not need a catalog backup, so a failed listing is ignored unless access is denied or the store
        // is unreachable.
        let files = match self.list(Area::Catalog).await {
            Err(RestoreError::Store(error)) if error.is_denied() || error.is_outage() => {
                return Err(error.into());
            }
            listed => CatalogFiles::new(listed.unwrap_or_default()),
        };
        // The newer complete backups that are damaged or unreadable.
        let mut skipped: Vec<ObjectName> = Vec::new();
        for (newer_count, listed) in files.complete.iter().rev().enumerate() {
            let bytes = match self.store.get(&listed.name, COPY_MAX).await {
                Ok(bytes) => bytes,
                Err(error) if error.is_denied() || error.is_unreadable() => {
                    self.refused
                        .push(Refused::new(&listed.name, Cause::Unreadable, &error.into()));
                    skipped.push(listed.name.clone());
                    continue;
                }
                Err(error) if error.is_outage() => return Err(error.into()),
                Err(_) => continue,
            };
            if !catalog_copy::is_whole(&bytes) {
                self.damaged_catalog.push(Refused::catalog(&listed.name));
                skipped.push(listed.name.clone());
                continue;
            }
            if let Some(opened) = files.open(&self.store, &listed.name, &bytes, kit).await?
                && let Ok(inventory) = rmp_serde::from_slice::<Inventory>(&opened.records)
            {
                let is_newest = match &skipped[..] {
                    [] => true,
                    [other] => are_copies(other, &listed.name),
                    _ => false,
                };
                self.damaged_catalog
                    .extend(opened.unusable.iter().map(Refused::catalog));
                return Ok(Some(Inventory {
                    is_superseded: newer_count > 0,
                    lacks_changes: opened.lacks_changes || !is_newest,
                    ..inventory
                }));
            }
        }
        Ok(None)
    }

    /// The records on which a takeover is based: the newest backup of each catalog that the kit opens, concatenated. A
    /// controller that lost its state, or was rolled back, starts a new catalog for the same kit.
    pub async fn catalog_records(&self, kit: &RecoveryKit) -> Result<Vec<u8>> {
        let mut all = Vec::new();
        let mut catalogs = HashSet::new();
        let files = CatalogFiles::new(self.list(Area::Catalog).await?);
        for listed in files.complete.iter().rev() {
            // The names of one catalog's backups end in the same four bytes.
            if let Some(ObjectKind::Catalog([.., a, b, c, d])) = listed.name.kind()
                && catalogs.len() < CATALOGS_MAX
                && !catalogs.contains(&[a, b, c, d])
                && let Ok(bytes) = match self.store.get(&listed.name, COPY_MAX).await {
                    Err(error) if error.is_outage() => return Err(error.into()),
                    read => read,
                }
                && let Some(OpenedCatalog { records, .. }) =
                    files.open(&self.store, &listed.name, &bytes, kit).await?
                && let Ok(inventory) = rmp_serde::from_slice::<Inventory>(&records)
                && !inventory.is_export
            {
                catalogs.insert([a, b, c, d]);
                if all.len() + records.len() <= SEALED_BLOB_MAX {
                    all.extend_from_slice(&records);
                }
            }
        }
        Ok(all)
    }
}
