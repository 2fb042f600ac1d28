//! The settings and the descriptor of the source kind `bucket`.

#![forbid(unsafe_code)]

mod restore;
mod section;
mod settings;
mod snapshots;

pub use section::BucketConfig;
pub use settings::{Settings, check_prefixes};

/// The name of the kind.
pub const KIND: &str = "bucket";

/// The descriptor of the kind.
pub static DESCRIPTOR: holdfast_kind::Descriptor = holdfast_kind::Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: snapshots::SNAPSHOTS,
    protect: holdfast_kind::protect::Protect::DEFAULT,
    restore: restore::RESTORE,
};
