//! Storage for packs and root objects: the `Store` trait, its implementations, and the contract tests that they share.

#![forbid(unsafe_code)]

pub mod admission;
#[cfg(feature = "buckets")]
mod bucket;
mod bucket_address;
pub mod contract;
mod dir;
mod error;
#[cfg(any(test, feature = "testing"))]
pub mod fault;
#[cfg(feature = "sftp")]
mod kind;
mod layout;
#[cfg(feature = "sftp")]
mod location;
mod mem;
mod name;
mod owner;
mod read;
#[cfg(feature = "sftp")]
mod sftp;
mod step;
mod store;
mod transfers;

#[cfg(feature = "buckets")]
pub use bucket::objects;
#[cfg(feature = "buckets")]
pub use bucket::{
    BucketStore, Claim, Claims, CredentialSource, DirectClient, DirectTransfers, OldVersions, SignedReads,
    SignedUpload, is_world_accessible, upload_checksum,
};
pub use bucket_address::BucketAddress;
pub use dir::{DirStore, record_suspect_pack, suspect_packs};
pub use error::StoreError;
#[cfg(feature = "sftp")]
pub use kind::{RemoteStore, StoreKind};
pub use layout::{began_as_export, is_foreign, marker_hint};
#[cfg(feature = "sftp")]
pub use location::{LocationTest, find_nesting, test_location};
pub use mem::MemStore;
pub use name::{Area, MARKER, ObjectKind, ObjectName};
pub use owner::{Owner, OwnerStamp};
pub use read::{Location, ReadMode, read_places};
#[cfg(feature = "sftp")]
pub use sftp::SftpStore;
pub use store::{Finished, Listed, Space, Store, Upload};
pub use transfers::{Slot, TRANSFERS_MAX, TransferLimit};
