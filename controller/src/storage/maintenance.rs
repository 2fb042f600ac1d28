//! What operators ask of the stores: their state, collection of garbage, verification.

use crate::{
    catalog::Actor,
    error::Result,
    storage::gc::{Takeover, UnknownRoots},
};
use bytes::Bytes;
use futures::stream::BoxStream;
use holdfast_core::{Name, RequestId, VaultId};
use holdfast_proto::v1;
use std::collections::BTreeMap;

/// The stores and what keeps them in order.
#[async_trait::async_trait]
pub trait Maintenance: Send + Sync {
    /// Snapshots and pages of journals that the store holds and the catalog does not know.
    fn unknown_roots(&self) -> UnknownRoots;
    /// The newest key epoch in the store, for the vaults whose catalog record was found to be older.
    fn stored_epochs(&self) -> BTreeMap<VaultId, u32>;
    /// Every store and its free space.
    async fn stores(&self) -> Vec<v1::StoreStatus>;
    /// Keeps a vault's key object at every store, durably, before the catalog knows it: a key is used
    /// only once it can be recovered.
    ///
    /// # Errors
    /// Those of the stores.
    async fn keep_key_object(&self, vault: VaultId, object: &Bytes) -> Result<()>;
    /// Ensures that the primary store holds all of the vault's key objects that the catalog has, by reading them back.
    ///
    /// # Errors
    /// Those of the store.
    async fn store_key_objects(&self, vault: VaultId) -> Result<()>;
    /// Refuses a new vault under the name of one that waits in the store to be taken over.
    ///
    /// # Errors
    /// `Conflict`; those of the stores.
    async fn check_vault_name(&self, vault: VaultId, name: &Name) -> Result<()>;
    /// Why keys and copies of the catalog cannot be kept in the stores, if they cannot.
    fn copies_error(&self) -> Option<String>;
    /// Looks whether a store and the recovery kit would bring everything back, and puts back what the catalog has.
    ///
    /// # Errors
    /// Those of the stores.
    async fn check_recovery(&self) -> Result<v1::CheckRecoveryResponse>;
    /// Takes backups into the catalog that an earlier controller left in the store.
    ///
    /// # Errors
    /// `Conflict` while backups or a collection run.
    async fn take_over(&self, actor: Actor, takeover: Takeover) -> Result<v1::TakeOverResponse>;
    /// Collects garbage, or says what it would do.
    ///
    /// # Errors
    /// `Conflict` while sessions are open or another collection runs.
    async fn gc(
        &self,
        actor: Actor,
        request: Option<RequestId>,
        options: &v1::GcRequest,
    ) -> Result<v1::GcResponse>;
    /// Checks what the stores hold: findings as they are found, then a summary.
    fn verify(&self, read_data: bool) -> BoxStream<'static, Result<v1::VerifyStoresResponse>>;
}
