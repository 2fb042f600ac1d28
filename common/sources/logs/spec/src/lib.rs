//! The settings and the descriptor of the source kind `logs`.

#![forbid(unsafe_code)]

mod restore;
mod settings;

pub use settings::{JournaldSettings, Settings};

/// The name of the kind.
pub const KIND: &str = "logs";

/// The descriptor of the kind.
pub static DESCRIPTOR: holdfast_kind::Descriptor = holdfast_kind::Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: holdfast_kind::snapshots::Snapshots::DEFAULT,
    protect: holdfast_kind::protect::Protect::DEFAULT,
    restore: restore::RESTORE,
};
