//! The interface for operations on the stores: status, key storage, takeover, garbage collection and verification.

use crate::{
    catalog::Actor,
    error::Result,
    storage::gc::{SourceUsage, Takeover, UnknownRoots},
};
use bytes::Bytes;
use futures::stream::BoxStream;
use holdfast_core::{Name, RequestId, SnapshotId, SourceRef, VaultId};
use holdfast_proto::v1;
use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

/// What the maintenance of the primary store has observed in this tenure.
#[derive(Debug, Clone, Default)]
pub struct MaintenanceState {
    /// The size of the last catalog backup.
    pub catalog_backup_bytes: u64,
    /// The time since the catalog backups were last read back.
    pub catalog_unchecked_for: Option<Duration>,
    /// The live chunks of the largest vault in the last garbage collection.
    pub live_chunks_max: u64,
    /// The progress of a running takeover.
    pub takeover: Option<String>,
}

/// Maintenance operations on the stores.
#[async_trait::async_trait]
pub trait Maintenance: Send + Sync {
    /// Sizes and progress, for reports.
    fn state(&self) -> MaintenanceState {
        MaintenanceState::default()
    }
    /// The snapshots and journal pages that are in the store but not in the catalog.
    fn unknown_roots(&self) -> UnknownRoots;
    /// The newest key epoch in the store, for the vaults whose catalog record was found to be older.
    fn stored_epochs(&self) -> BTreeMap<VaultId, u32>;
    /// The status and free space of every store.
    async fn stores(&self) -> Vec<v1::StoreStatus>;
    /// Writes a vault's key object durably to every store, before the catalog records it. A key is used only once it
    /// can be recovered.
    async fn keep_key_object(&self, vault: VaultId, object: &Bytes) -> Result<()>;
    /// Ensures that the primary store holds all of the vault's key objects that the catalog has, by reading them back.
    async fn store_key_objects(&self, vault: VaultId) -> Result<()>;
    /// Refuses a new vault whose name belongs to a vault in the store that awaits a takeover.
    ///
    /// # Errors
    /// `Conflict` if the name is taken, or a store's error.
    async fn check_vault_name(&self, vault: VaultId, name: &Name) -> Result<()>;
    /// The error, if keys and catalog backups cannot be written to the stores.
    fn copies_error(&self) -> Option<String>;
    /// The error, if the audit objects cannot be written to the primary store.
    fn audit_error(&self) -> Option<String> {
        None
    }
    /// Checks whether a store and the recovery kit are enough to restore everything, and rewrites the missing objects
    /// that the catalog has.
    async fn check_recovery(&self) -> Result<v1::CheckRecoveryResponse>;
    /// Imports the backups that an earlier controller left in the store.
    ///
    /// # Errors
    /// `Conflict` while backups or a garbage collection are running.
    async fn take_over(&self, actor: Actor, takeover: Takeover) -> Result<v1::TakeOverResponse>;
    /// Collects garbage, or reports what a collection would do.
    ///
    /// # Errors
    /// `Conflict` while sessions are open or another collection is running.
    async fn gc(
        &self,
        actor: Actor,
        request: Option<RequestId>,
        options: &v1::GcRequest,
    ) -> Result<v1::GcResponse>;
    /// Measures the sources that have data in `vaults`.
    async fn usage(&self, vaults: &[VaultId]) -> Result<BTreeMap<SourceRef, SourceUsage>>;
    /// The bytes that become garbage if these snapshots and journal pages are removed, by source.
    async fn freed_bytes(&self, expiring: HashSet<SnapshotId>) -> Result<BTreeMap<SourceRef, u64>>;
    /// Updates a vault's record of lost data if a missing object has returned to the primary store.
    async fn repair_if_returned(&self, vault: VaultId) -> Result<()>;
    /// Verifies the stores' content. Streams findings as they occur, then a summary.
    fn verify(&self, read_data: bool) -> BoxStream<'static, Result<v1::VerifyStoresResponse>>;
}
