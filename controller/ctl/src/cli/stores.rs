//! Arguments of `store` and `snapshot protect`, which manage secondary stores.

use super::{
    OutputArgs, examples,
    settings::{AddStoreArgs, BucketArgs, StoreCredentialsArgs},
};
use clap::{Args, Subcommand};
use holdfast_core::Name;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Add a directory, a bucket or an SSH server as a secondary store.
    ///
    /// Tests the location, adds the store, and offers to copy all sources to it. Credentials are stored
    /// encrypted for all controllers. Repeating the command changes only the settings that it names.
    #[command(after_help = examples::STORE_ADD)]
    Add(Box<AddStoreArgs>),
    /// Test whether a directory, a bucket or an SSH server works as a store.
    ///
    /// Needs no controller. Writes about 30 MiB under temporary names and deletes them; a store at the location is not
    /// changed. The directory or bucket must exist. Exits with 4 if a check fails or there is a finding.
    #[command(after_help = "Examples:
  holdfastctl store test /mnt/nas/holdfast
  holdfastctl store test s3://example-backups/prod --credentials bucket.toml")]
    Test(Box<TestStoreArgs>),
    /// Replace the credentials of a bucket or SSH server.
    ///
    /// Other settings, such as the region, are retained unless an option changes them or --unset removes them. If the
    /// test fails, the old credentials remain in use.
    Credentials(Box<StoreCredentialsArgs>),
    /// Move the primary store to a bucket, or back to the controllers' directories.
    ///
    /// Backups continue meanwhile. Every object is read back before the cluster switches, and nothing is deleted from the
    /// old store. To cancel, name the current store. Without --to, shows the progress.
    #[command(after_help = "Examples:
  holdfastctl store migrate --to s3://backups/holdfast \\
      --credentials /etc/holdfast/bucket.toml --wait
  holdfastctl store migrate --to directory")]
    Migrate(MigrateArgs),
    /// Show how much of a store each source uses, and what deleting its data would free.
    ///
    /// Sizes are stored bytes, after deduplication and compression. Data that several sources use is counted for the one
    /// that has retained it longest. This reads the tree of every snapshot, and takes about as long as `gc --dry-run`.
    Usage {
        /// Name of a secondary store [default: the primary store].
        name: Option<Name>,
        #[command(flatten)]
        output: OutputArgs,
    },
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
pub(crate) struct TestStoreArgs {
    /// A directory, s3://BUCKET/PREFIX, azure://CONTAINER/PREFIX or sftp://USER@HOST/PATH.
    pub(crate) location: String,
    /// Credentials file of the bucket or SSH server, instead of the options below.
    #[arg(long, value_name = "FILE", conflicts_with = "BucketArgs")]
    pub(crate) credentials: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) bucket: BucketArgs,
    /// Run only the admission test of an existing bucket store, and print its report as JSON. Used by `init`.
    #[arg(long, hide = true, requires = "credentials")]
    pub(crate) admission_only: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MigrateArgs {
    /// s3://BUCKET/PREFIX, azure://CONTAINER/PREFIX, or `directory`.
    #[arg(long, value_name = "STORE")]
    pub(crate) to: Option<String>,
    /// Absolute path of the bucket's credentials file on every controller.
    #[arg(long, value_name = "FILE", requires = "to")]
    pub(crate) credentials: Option<String>,
    /// Finish even if some objects are missing or corrupt in the old store.
    #[arg(long, requires = "to")]
    pub(crate) accept_damage: bool,
    /// Wait until the migration has finished.
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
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

#[derive(Debug, Subcommand)]
pub(crate) enum LossCommand {
    /// Accept that data which no store holds is lost, and resume the deletions in its vault.
    ///
    /// Connect all offline stores first, because the controller repairs the data from any store that has it. The
    /// affected snapshots remain marked as incomplete, and their other data can still be restored.
    #[command(after_help = examples::LOSS_ACCEPT)]
    Accept {
        /// Source, snapshot ID or SOURCE@SNAPSHOT.
        #[arg(required_unless_present = "vault", conflicts_with = "vault")]
        target: Option<String>,
        /// Accept the losses of all sources in this vault.
        #[arg(long, value_name = "NAME")]
        vault: Option<Name>,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}
