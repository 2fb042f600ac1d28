//! Arguments of `discover`.

use super::{OutputArgs, examples};
use clap::{Args, Subcommand};
use holdfast_core::Name;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DiscoverArgs {
    #[command(subcommand)]
    pub(crate) command: Option<DiscoverCommand>,
    /// Scan only this agent's host.
    #[arg(long, value_name = "NAME")]
    pub(crate) agent: Option<Name>,
    /// Also list covered and ignored items.
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DiscoverCommand {
    /// Stop listing and counting an item that needs no backup.
    #[command(after_help = examples::DISCOVER_IGNORE)]
    Ignore(ItemArgs),
    /// List and count an ignored item again.
    #[command(after_help = examples::DISCOVER_UNIGNORE)]
    Unignore(ItemArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ItemArgs {
    /// ID of the item as `discover` lists it, such as db1:redis:6379.
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
