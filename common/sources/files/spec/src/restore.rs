//! The restore targets and their options.

use holdfast_kind::restore::{Console, Help, Restore};

pub(crate) const RESTORE: Restore = Restore {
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
};
