//! The restore targets and their options.

use holdfast_kind::restore::{Console, Help, Method, Restore, Target};
use serde_json::json;

pub(crate) const RESTORE: Restore = Restore {
    server: Some(Target {
        description: "volumes",
        method: Method::Restorer(|step| json!({"replace": step.options.replace})),
        step_options: &["replace"],
        ..Target::DEFAULT
    }),
    accept_loss_permits_suspect: false,
    help: Help {
        about: "Docker and Podman volumes",
        options: "to strip-prefix into volume replace",
        examples: &[
            "# One volume, as a new volume with another name",
            "holdfastctl restore web1/shop --agent web1 --into shop \\",
            "    --volume shop_uploads=shop_copy",
        ],
        recover_arguments: "SNAPSHOT --to /srv/uploads --strip-prefix /volumes/shop_uploads",
    },
    console: Console {
        events: Some("mass deletions of files"),
        ..Console::DEFAULT
    },
    ..Restore::DEFAULT
};
