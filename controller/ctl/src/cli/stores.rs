//! Arguments of `store` and `snapshot protect`, which manage secondary stores.

use super::{
    OutputArgs, examples,
    settings::{AddStoreArgs, StoreCredentialsArgs},
};
use clap::{Args, Subcommand};
use holdfast_core::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Add a directory or a bucket as a secondary store.
    ///
    /// Tests the location, adds the store, and offers to copy all sources to it. A bucket's credentials are stored
    /// encrypted for all controllers. Repeating the command changes only the settings that it names.
    #[command(after_help = examples::STORE_ADD)]
    Add(Box<AddStoreArgs>),
    /// Replace the credentials of a bucket.
    ///
    /// Replaces all bucket options, so repeat those that still apply, such as --region. If the test fails, the old
    /// credentials remain in use.
    Credentials(Box<StoreCredentialsArgs>),
    /// Take ownership of a secondary store from another cluster or a cloned controller.
    Claim {
        /// Name of the store.
        name: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the snapshots that were deleted while a store was offline; with --yes, delete them from the store.
    Prune {
        /// Name of the store.
        name: Name,
        /// Delete them; this cannot be undone.
        #[arg(long)]
        yes: bool,
        /// Delete them before the store has caught up. It may be unable to restore anything until then.
        #[arg(long, requires = "yes")]
        make_room: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ProtectArgs {
    /// ID of the snapshot.
    pub(crate) snapshot: String,
    /// Expiry time of the lock, such as 2027-12-31T00:00:00Z.
    #[arg(long, value_name = "TIME")]
    pub(crate) until: String,
    /// Lock the snapshot; this cannot be undone.
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct GcArgs {
    /// Show what would be freed.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Permanently remove deleted snapshots, except those deleted within the last day, and data left by failed backups.
    #[arg(long)]
    pub(crate) ignore_undo_period: bool,
    /// Permanently remove snapshots and archived WAL that are in the store but not in the catalog. They can exist after a controller
    /// was restored from an older state, and `recover` can restore them until they are removed.
    #[arg(long)]
    pub(crate) discard_unknown: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
