//! The subcommands of `snapshot` and `retention`.

use super::{OutputArgs, examples};
use clap::Subcommand;
use holdfast_core::SourceRef;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Delete a snapshot; it can be undeleted during the undo period.
    #[command(after_help = examples::SNAPSHOT_DELETE)]
    Delete {
        /// Snapshot ID or SOURCE@SNAPSHOT.
        snapshot: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Undo the deletion of a snapshot.
    Undelete {
        /// Snapshot ID or SOURCE@SNAPSHOT.
        snapshot: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Protect a snapshot from retention and manual deletion.
    #[command(after_help = examples::SNAPSHOT_HOLD)]
    Hold {
        /// Snapshot ID or SOURCE@SNAPSHOT.
        snapshot: String,
        /// Reason for the hold, shown to other administrators.
        #[arg(long)]
        reason: String,
        /// When the hold expires, as a time with a time zone [default: when it is released].
        #[arg(long, value_name = "TIME")]
        until: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Release a hold so that retention applies again.
    Release {
        /// Snapshot ID or SOURCE@SNAPSHOT.
        snapshot: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Lock a snapshot until a date in buckets with `object_lock`.
    ///
    /// The snapshot cannot be deleted from those buckets before that date.
    #[command(after_help = examples::SNAPSHOT_PROTECT)]
    Protect(super::ProtectArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Accept an unusual change in a source and resume its retention.
    ///
    /// Use this when a backup lost most of its data, looks encrypted or changed far more than usual, and the change was
    /// intended. The alert is cleared, and the last good snapshot can expire.
    Accept {
        /// Source, for example web1/uploads.
        source: SourceRef,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Resume retention after the controller's state was rolled back.
    ///
    /// Review holds and policies first.
    Resume {
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show which snapshots would be deleted now, and why the others are retained.
    #[command(after_help = examples::RETENTION_PLAN)]
    Plan {
        /// Source, for example web1/uploads.
        source: SourceRef,
        #[command(flatten)]
        output: OutputArgs,
    },
}
