//! Stores that hold copies.

use super::OutputArgs;
use clap::Subcommand;
use holdfast_core::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// List the snapshots that were deleted while a store was away, and with --yes delete them there too.
    Prune {
        /// The store.
        name: Name,
        /// Delete them; this cannot be undone.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}
