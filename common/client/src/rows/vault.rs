//! The JSON row for a vault, with the key objects that hold its encrypted keys.

use crate::row;
use holdfast_core::VaultId;
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// A vault as the catalog lists it.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub struct VaultRow {
        pub name: String,
        pub id: VaultId,
        key_object_len: usize = key_object.len(),
        #[serde(skip)]
        pub key_object: Vec<u8> = key_object.to_vec(),
        /// `key_object`, followed by the vault's other key objects. Callers select the newest one with a trusted
        /// signature.
        #[serde(skip)]
        pub key_objects: Vec<Vec<u8>> = std::iter::once(&key_object)
            .chain(&key_objects)
            .map(|object| object.to_vec())
            .collect(),
    }
    try_from v1::Vault { key_object, key_objects }
}

impl VaultRow {
    /// The vault's current key epoch, according to the controller.
    pub fn epoch(&self) -> u32 {
        holdfast_net::sealed::newest_epoch(&self.key_objects)
    }
}
