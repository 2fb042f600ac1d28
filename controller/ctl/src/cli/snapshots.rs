//! Which snapshots stay.

use super::OutputArgs;
use clap::Subcommand;
use holdfast_core::SourceRef;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Delete a snapshot; it can be brought back until the undo period ends.
    Delete {
        /// Snapshot id or SOURCE@SNAPSHOT.
        snapshot: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Bring a deleted snapshot back.
    Undelete {
        /// Snapshot id or SOURCE@SNAPSHOT.
        snapshot: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Keep a snapshot from being deleted, by rules or by hand.
    Hold {
        /// Snapshot id or SOURCE@SNAPSHOT.
        snapshot: String,
        /// Why, for whoever finds it.
        #[arg(long)]
        reason: String,
        /// Until when, as a time with its zone [default: until it is released].
        #[arg(long, value_name = "TIME")]
        until: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Let a snapshot go by the rules again.
    Release {
        /// Snapshot id or SOURCE@SNAPSHOT.
        snapshot: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Lock a snapshot in the buckets that have Object Lock, so that nobody can delete it there before a date.
    Protect(super::ProtectArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Say that a backup which lost most files, or changed far more than usual, is as it should be: rules go on, and nobody is told again.
    Accept {
        /// Source, for example web1/uploads.
        source: SourceRef,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Let rules delete again after the controller's state was rolled back. Check holds and policies first.
    Resume {
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show which snapshots of a source would be deleted now, and why each other one stays.
    Plan {
        /// Source, for example web1/uploads.
        source: SourceRef,
        #[command(flatten)]
        output: OutputArgs,
    },
}
