//! The settings and the descriptor of the source kind `git`.

#![forbid(unsafe_code)]

mod protect;
mod restore;
mod settings;
mod snapshots;

pub use settings::{RESERVED_DIR, Settings};

/// The name of the kind.
pub const KIND: &str = "git";

/// The descriptor of the kind.
pub static DESCRIPTOR: holdfast_kind::Descriptor = holdfast_kind::Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: snapshots::SNAPSHOTS,
    protect: protect::PROTECT,
    restore: restore::RESTORE,
};
