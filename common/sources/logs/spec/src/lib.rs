//! The settings and the descriptor of the source kind `logs`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::{JournaldSettings, Settings};

use holdfast_kind::{
    Descriptor,
    protect::Protect,
    restore::{Help, Restore},
    snapshots::Snapshots,
};

/// The name of the kind.
pub const KIND: &str = "logs";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots::DEFAULT,
    protect: Protect::DEFAULT,
    restore: Restore {
        directory: None,
        help: Help {
            about: "Logs",
            options: "to path at dry-run",
            examples: &[
                "# Logs up to a point in time, one file per log",
                "holdfastctl restore web1/logs --at '2027-03-01 09:30 UTC' --to /tmp/logs",
            ],
            recover_arguments: "web1/logs --to /tmp/logs",
        },
        ..Restore::DEFAULT
    },
};
