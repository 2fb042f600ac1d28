//! The settings and the descriptor of the source kind `command`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::Settings;

use holdfast_kind::{
    Descriptor,
    protect::{Placement, Protect},
    restore::{Console, Help, Method, Restore, Target},
    snapshots::{DataKind, Role, Snapshots},
};
use serde_json::json;

/// The name of the kind.
pub const KIND: &str = "command";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        data_kind: DataKind::Command,
        // The output of a command is usually a dump.
        role: |_| Role::Database,
        ..Snapshots::DEFAULT
    },
    protect: Protect {
        placement: Placement::SourceName,
        ..Protect::DEFAULT
    },
    restore: Restore {
        server: Some(Target {
            description: "a command",
            method: Method::Restorer(|_| json!({})),
            step_options: &[],
            ..Target::DEFAULT
        }),
        help: Help {
            about: "The output of a command",
            options: "to into-command",
            examples: &[
                "# The output of a command, into a command on this machine",
                "holdfastctl restore db1/shop --into-command 'mariadb -h test1'",
                "# The same, into the `restore` command of [command.shop] in agent.toml",
                "holdfastctl restore db1/shop --agent db1 --into shop",
            ],
            recover_arguments: "SNAPSHOT --into-command 'mariadb -h test1'",
        },
        console: Console {
            contents: "Command output",
            address: Some("a section of agent.toml"),
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};
