//! The restore targets and their options.

use holdfast_kind::restore::{Console, Help, Method, Restore, Target};
use serde_json::json;

pub(crate) const RESTORE: Restore = Restore {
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
};
