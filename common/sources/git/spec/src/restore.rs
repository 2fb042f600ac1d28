//! The restore targets and their options.

use holdfast_kind::restore::{Console, Help, Method, Restore, Target};
use serde_json::json;

pub(crate) const RESTORE: Restore = Restore {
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
};
