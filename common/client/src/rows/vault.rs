//! The JSON row for a vault, with the key objects that hold its encrypted keys.

use super::id;
use crate::error::Result;
use holdfast_core::VaultId;
use holdfast_net::Fault;
use holdfast_proto::v1;
use serde::Serialize;

/// A vault as the catalog lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VaultRow {
    pub name: String,
    pub id: VaultId,
    key_object_len: usize,
    #[serde(skip)]
    pub key_object: Vec<u8>,
    /// `key_object`, followed by the vault's other key objects. Callers select the newest one with a trusted signature.
    #[serde(skip)]
    pub key_objects: Vec<Vec<u8>>,
}

impl VaultRow {
    /// The vault's current key epoch, according to the controller.
    pub fn epoch(&self) -> u32 {
        holdfast_net::sealed::newest_epoch(&self.key_objects)
    }
}

impl TryFrom<v1::Vault> for VaultRow {
    type Error = Fault;
    fn try_from(
        v1::Vault {
            id: raw,
            name,
            key_object,
            key_objects,
        }: v1::Vault,
    ) -> Result<Self> {
        let objects = std::iter::once(&key_object).chain(&key_objects);
        Ok(Self {
            key_objects: objects.map(|object| object.to_vec()).collect(),
            name,
            id: id(&raw)?,
            key_object_len: key_object.len(),
            key_object: key_object.to_vec(),
        })
    }
}
