//! Stores that hold copies.

use super::OutputArgs;
use clap::{Args, Subcommand};
use holdfast_core::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Take a store from the cluster that owns it, which then stops copying and deleting there.
    Claim {
        /// The store.
        name: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the snapshots that were deleted while a store was away, and with --yes delete them there too.
    Prune {
        /// The store.
        name: Name,
        /// Delete them; this cannot be undone.
        #[arg(long)]
        yes: bool,
        /// Delete them before the store has caught up. It may restore nothing until it has.
        #[arg(long, requires = "yes")]
        make_room: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ProtectArgs {
    /// The snapshot's id.
    pub(crate) snapshot: String,
    /// When the lock ends, such as 2027-12-31T00:00:00Z.
    #[arg(long, value_name = "TIME")]
    pub(crate) until: String,
    /// Lock it; this cannot be undone.
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
