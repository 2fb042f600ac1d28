//! The settings and the descriptor of the source kind `bucket`.

#![forbid(unsafe_code)]

mod section;
mod settings;

pub use section::BucketConfig;
pub use settings::{Settings, check_prefixes};

use holdfast_kind::{
    Descriptor,
    protect::Protect,
    restore::{Console, Help, Method, Restore, Target},
    snapshots::{Content, Role, Snapshots},
};
use serde_json::json;

/// The name of the kind.
pub const KIND: &str = "bucket";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        content: Content::Files,
        role: |_| Role::Files,
        undo_hint: Some(|restore| {
            format!(
                "to restore every object of that snapshot that the bucket lacks: {restore} --existing skip --into LOCATION \
                 --into-credentials FILE"
            )
        }),
        ..Snapshots::DEFAULT
    },
    protect: Protect::DEFAULT,
    restore: Restore {
        server: Some(Target {
            description: "a bucket",
            method: Method::Restorer(|step| json!({"existing": step.existing()})),
            step_options: &["existing", "replace"],
            ..Target::DEFAULT
        }),
        help: Help {
            about: "Objects of an S3 bucket or an Azure container",
            options: "to strip-prefix into into-credentials key-prefix existing replace",
            examples: &[
                "# The objects that are missing from a bucket",
                "holdfastctl restore web1/media --into s3://media \\",
                "    --into-credentials media.toml --existing skip",
                "# Some objects, into [bucket.media] in agent.toml",
                "holdfastctl restore web1/media --agent web1 --into media \\",
                "    --key-prefix avatars/ --replace",
                "# All objects, as files",
                "holdfastctl restore web1/media --to /srv/media --strip-prefix /bucket",
            ],
            recover_arguments: "SNAPSHOT --into s3://uploads --into-credentials uploads.toml",
        },
        console: Console {
            events: Some("mass deletions of files"),
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};
