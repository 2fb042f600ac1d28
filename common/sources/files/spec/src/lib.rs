//! The settings and the descriptor of the source kind `files`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::Settings;

use holdfast_kind::{
    Descriptor,
    protect::{Placement, Protect},
    restore::{Console, Help, Restore},
    snapshots::{Content, DataKind, Measure, Role, Snapshots},
};

/// The name of the kind.
pub const KIND: &str = "files";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        measure: Measure::Files,
        data_kind: DataKind::Files,
        content: Content::Files,
        role: |_| Role::Files,
        ..Snapshots::DEFAULT
    },
    protect: Protect {
        placement: Placement::Trees,
        can_watch: true,
        example: Some("files DIRECTORY"),
        arguments: |item| item.path.map(Into::into),
        ..Protect::DEFAULT
    },
    restore: Restore {
        accept_loss_permits_suspect: false,
        help: Help {
            about: "Files and directories",
            options: "to path before strip-prefix in-place keep-newer only-missing overwrite delete \
                      numeric-owner",
            examples: &[
                "# Deleted files, in their original location on the original host",
                "holdfastctl restore web1/uploads --agent web1 --to /srv/uploads \\",
                "    --strip-prefix /srv/uploads --in-place --only-missing",
            ],
            recover_arguments: "SNAPSHOT --to /srv/uploads --strip-prefix /srv/uploads --in-place",
        },
        console: Console {
            events: Some("mass deletions of files"),
            undoes_events: true,
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};
