//! The restore targets and their options.

use holdfast_kind::restore::{Help, Restore};

pub(crate) const RESTORE: Restore = Restore {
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
};
