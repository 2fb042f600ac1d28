//! How all is, and who is told.

use super::{OutputArgs, examples};
use clap::{Args, Subcommand};
use holdfast_core::Name;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Exit with 4 if protection is at risk; intended for monitoring.
    #[arg(long)]
    pub(crate) check: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NotifyCommand {
    /// Send a test message to the channels in controller.toml.
    ///
    /// Exits with 4 if a delivery fails.
    #[command(after_help = examples::NOTIFY_TEST)]
    Test {
        /// Channel to test: the NAME of a `[notify.NAME]` section [default: all channels].
        channel: Option<Name>,
        #[command(flatten)]
        output: OutputArgs,
    },
}
