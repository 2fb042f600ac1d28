//! Maintenance of this node's stores on behalf of operators: free space, key objects, garbage collection and
//! verification.

use crate::{
    catalog::{Actor, Queries as _, model, primary::PrimaryBucket},
    error::{Error, Result},
    raft::Catalog,
    storage::{
        catalog_backup::{CatalogBackupWriter, check_key_objects, key_objects_in},
        gc::{Gc, GcOptions, GcReport, SourceUsage, TAKEOVER_HINT, Takeover, UnknownRoots},
        ingest::{Ingest, is_in_reserve},
        maintenance::{Maintenance, MaintenanceState},
        primary::reason_of,
        replicas::StoreSet,
    },
    wire::convert,
};
use bytes::Bytes;
use futures::stream::BoxStream;
use holdfast_core::{ErrorKind, Name, RequestId, SnapshotId, SourceRef, VaultId, limits};
use holdfast_net::sealed;
use holdfast_proto::v1;
use holdfast_store::{Finished, ObjectName, Store, StoreError};
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

/// Maximum number of names tried for a new key object before giving up.
const KEY_NAME_ATTEMPTS_MAX: u32 = 64;

/// Implements `Maintenance` for this node's stores.
pub struct StoreMaintenance {
    pub catalog: Catalog,
    /// The primary store.
    pub store: Arc<dyn Store>,
    /// The primary store together with the secondary stores.
    pub sites: Arc<StoreSet>,
    pub gc: Gc,
    /// Writes the key objects and catalog backups to the store. `update(true)` also reads the last backup back, and
    /// replaces it if it is damaged.
    pub copies: Arc<CatalogBackupWriter>,
    /// Provides the size of the store's space reserve.
    pub ingest: Arc<Ingest>,
}

#[async_trait::async_trait]
impl Maintenance for StoreMaintenance {
    fn state(&self) -> MaintenanceState {
        MaintenanceState {
            catalog_backup_bytes: self.copies.bytes(),
            catalog_unchecked_for: Some(self.copies.unchecked_for()),
            live_chunks_max: self.gc.live_chunks_max(),
            takeover: self.gc.takeover_progress(),
        }
    }

    fn unknown_roots(&self) -> UnknownRoots {
        self.gc.unknown()
    }

    fn stored_epochs(&self) -> BTreeMap<VaultId, u32> {
        self.copies.stored_epochs()
    }

    async fn stores(&self) -> Vec<v1::StoreStatus> {
        if let Ok(Some(record)) = PrimaryBucket::in_force(&self.catalog.view()) {
            return vec![self.bucket_status(record).await];
        }
        match self.status().await {
            Ok(status) => vec![status],
            Err(error) => {
                tracing::warn!(%error, "cannot read the store's state");
                let stores = self.catalog.view().stores().unwrap_or_default();
                vec![v1::StoreStatus {
                    state: match error {
                        Error::Store(StoreError::NotWritable { .. }) => "not writable",
                        _ => "unreachable",
                    }
                    .into(),
                    ..self.identity(stores)
                }]
            }
        }
    }

    async fn keep_key_object(&self, vault: VaultId, object: &Bytes) -> Result<()> {
        let view = self.catalog.read().await?;
        let first = u32::try_from(view.key_objects(vault)?.len()).unwrap_or(u32::MAX);
        for number in first..first.saturating_add(KEY_NAME_ATTEMPTS_MAX) {
            let name = ObjectName::key(&vault, number);
            if self.store.put(&name, object.clone()).await? == Finished::Created
                || self.store.get(&name, limits::KEY_OBJECT_MAX).await? == *object
            {
                return Ok(());
            }
        }
        Err(Error::conflict(format!(
            "the store has key objects for vault {vault} that are not in the catalog"
        )))
    }

    async fn store_key_objects(&self, vault: VaultId) -> Result<()> {
        let in_catalog = self.catalog.read().await?.key_objects(vault)?;
        if check_key_objects(&*self.store, vault, &in_catalog).await.is_ok() {
            return Ok(());
        }
        self.copies.update(true).await?;
        check_key_objects(&*self.store, vault, &in_catalog).await
    }

    async fn check_vault_name(&self, vault: VaultId, name: &Name) -> Result<()> {
        let unknown_vaults = self.gc.unknown().vaults;
        if unknown_vaults.is_empty()
            || unknown_vaults.contains(&vault)
            || self.catalog.view().vault(vault)?.is_some()
        {
            return Ok(());
        }
        for (other_vault, objects) in key_objects_in(&*self.store).await? {
            // Extracts the vault name from a key object, whichever administrator signed it.
            let signed_name = |object: &Bytes| {
                sealed::newest_keys(&[object], &[sealed::signer(object, other_vault)?], other_vault)?.1
            };
            if unknown_vaults.contains(&other_vault)
                && objects
                    .values()
                    .filter_map(signed_name)
                    .any(|signed| signed == *name)
            {
                return Err(Error::conflict(format!(
                    "the store holds backups of an earlier controller in vault {name}; {TAKEOVER_HINT}. To \
                     continue without them, choose another vault: --vault NAME"
                )));
            }
        }
        Ok(())
    }

    fn copies_error(&self) -> Option<String> {
        self.copies.error()
    }

    fn audit_error(&self) -> Option<String> {
        self.copies.audit_error()
    }

    async fn check_recovery(&self) -> Result<v1::CheckRecoveryResponse> {
        self.copies.check().await
    }

    async fn take_over(&self, actor: Actor, takeover: Takeover) -> Result<v1::TakeOverResponse> {
        let response = self.gc.take_over(actor, takeover).await?;
        self.copies.update(true).await?;
        Ok(response)
    }

    /// The request ID is not needed, because a retry just runs again and finds nothing left to do.
    async fn gc(
        &self,
        actor: Actor,
        _request: Option<RequestId>,
        options: &v1::GcRequest,
    ) -> Result<v1::GcResponse> {
        let options = GcOptions {
            dry_run: options.dry_run,
            ignore_undo: options.ignore_undo_period,
            discard_unknown: options.discard_unknown,
            // Do not force a run that is concurrent with backups.
            beside: false,
        };
        let report = self.gc.run(actor, options).await?;
        if let Some(first) = report.paused.first() {
            let names: Vec<&str> = report.paused.iter().map(Name::as_str).collect();
            let verb = if options.dry_run { "would free" } else { "freed" };
            return Err(Error::refused(
                ErrorKind::Corrupt,
                format!(
                    "garbage collection {verb} {} MiB, but skips the vaults that have lost data: {}. Connect a store that \
                     has the data, or run `holdfastctl loss accept --vault {first}`",
                    report.bytes_freed >> 20,
                    names.join(", ")
                ),
            ));
        }
        Ok(convert!(report, GcReport { .. } => v1::GcResponse {
            snapshots_forgotten, packs_kept, packs_deleted, packs_rewritten, bytes_freed, chunks_live, chunks_dead,
            unknown_roots, snapshots_too_new, too_new_until,
        }))
    }

    async fn usage(&self, vaults: &[VaultId]) -> Result<BTreeMap<SourceRef, SourceUsage>> {
        self.gc.usage(vaults).await
    }

    async fn freed_bytes(&self, expiring: HashSet<SnapshotId>) -> Result<BTreeMap<SourceRef, u64>> {
        self.gc.freed_bytes(expiring).await
    }

    async fn repair_if_returned(&self, vault: VaultId) -> Result<()> {
        self.gc.repair_if_returned(vault).await
    }

    fn verify(&self, read_data: bool) -> BoxStream<'static, Result<v1::VerifyStoresResponse>> {
        let messages = self.sites.verify(self.gc.clone(), read_data);
        match self.copies.audit.clone().filter(|_| read_data) {
            Some(primary) => Arc::clone(&self.sites).verify_audit(primary, messages),
            None => messages,
        }
    }
}

impl StoreMaintenance {
    /// The state and usage of the primary store.
    async fn status(&self) -> Result<v1::StoreStatus> {
        let space = self.store.space().await?;
        let reserve = self.ingest.reserve_of(space.total);
        let view = self.catalog.view();
        let stores = view.stores()?;
        let (packs, pack_bytes) = view.pack_totals()?;
        Ok(v1::StoreStatus {
            state: if is_in_reserve(space.free, reserve) {
                "reserve"
            } else {
                "ok"
            }
            .into(),
            packs,
            pack_bytes,
            free_bytes: space.free,
            total_bytes: space.total,
            reserve_bytes: reserve,
            ..self.identity(stores)
        })
    }

    /// A status with only the ID, site and location of this node's store.
    fn identity(&self, stores: Vec<model::Store>) -> v1::StoreStatus {
        let record = stores.into_iter().find(|record| record.id == self.store.id());
        let place = record.map(|record| (record.site.to_string(), record.path));
        let (site, location) = place.unwrap_or_default();
        v1::StoreStatus {
            id: self.store.id().as_bytes().to_vec().into(),
            site,
            location,
            ..v1::StoreStatus::default()
        }
    }

    /// The state and usage of a primary bucket, which belongs to no site of the controllers.
    async fn bucket_status(&self, record: PrimaryBucket) -> v1::StoreStatus {
        let problem = self.store.space().await.err();
        let findings = self.sites.findings(record.address.id);
        let (packs, pack_bytes) = self.catalog.view().pack_totals().unwrap_or_default();
        v1::StoreStatus {
            id: record.address.id.as_bytes().to_vec().into(),
            site: "bucket".into(),
            location: record.address.location,
            state: if problem.is_some() { "unavailable" } else { "ok" }.into(),
            packs,
            pack_bytes,
            is_bucket: true,
            findings: findings.into_iter().map(|finding| finding.text).collect(),
            old_version_bytes: self.sites.old_version_bytes(record.address.id),
            problem: problem.as_ref().map(reason_of).unwrap_or_default(),
            ..v1::StoreStatus::default()
        }
    }
}
