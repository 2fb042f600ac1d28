//! The settings and the descriptor of the source kind `kubernetes`.

#![forbid(unsafe_code)]

mod restore;
mod settings;
mod snapshots;

pub use settings::{
    CLAIMS, ClaimSettings, ClusterResources, Settings, check_namespace, check_pattern, matches, matches_any,
};

/// The name of the kind.
pub const KIND: &str = "kubernetes";

/// The directory of the objects in a snapshot.
pub const OBJECTS_DIR: &str = "/kubernetes";

/// The descriptor of the kind.
pub static DESCRIPTOR: holdfast_kind::Descriptor = holdfast_kind::Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: snapshots::SNAPSHOTS,
    protect: holdfast_kind::protect::Protect::DEFAULT,
    restore: restore::RESTORE,
};
