//! The settings and the descriptor of the source kind `git`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::{RESERVED_DIR, Settings};

use holdfast_kind::{
    Descriptor,
    protect::{Placement, Protect},
    restore::{Console, Help, Method, Restore, Target},
    snapshots::{Content, DataKind, Measure, Role, Snapshots},
};
use serde_json::json;

/// The name of the kind.
pub const KIND: &str = "git";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        measure: Measure::Repositories,
        data_kind: DataKind::Git,
        content: Content::Repositories,
        role: |_| Role::Files,
        ..Snapshots::DEFAULT
    },
    protect: Protect {
        placement: Placement::Search,
        example: Some("git DIRECTORY"),
        arguments: |item| item.path.map(Into::into),
        register: |request| {
            let is_valid = !request.is_continuous && request.exclude.is_empty();
            is_valid.then(|| json!({"roots": request.roots}).to_string())
        },
        ..Protect::DEFAULT
    },
    restore: Restore {
        directory: Some(Target {
            description: "Git repositories",
            method: Method::Restorer(|step| json!({"repository": step.options.repository})),
            step_options: &["repository"],
            ..Target::DEFAULT
        }),
        help: Help {
            about: "Git repositories",
            options: "to in-place repository ref bundle",
            examples: &[
                "# One Git branch, into the existing repository",
                "holdfastctl restore git1/repositories --repository team/app.git --ref topic \\",
                "    --to /srv/git/team/app.git --in-place",
            ],
            recover_arguments: "SNAPSHOT --repository team/app.git --to /srv/git/app.git",
        },
        console: Console {
            contents: "Git repositories",
            in_place: "Add the ref to the repository, or resume an interrupted restore",
            kept_in_place: Some("Kept, except those of an interrupted restore"),
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};
