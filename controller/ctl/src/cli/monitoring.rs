//! Arguments of the monitoring commands `status` and `notify`.

use super::{
    OutputArgs, examples,
    settings::{AddChannelArgs, ChangeArgs},
};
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
    /// Add a channel for alerts: email, a webhook or a ping.
    ///
    /// The channel is stored for all controllers, and only if it accepts a test message. On a terminal, missing secrets
    /// are prompted for. A channel that runs a program can be defined only in controller.toml.
    #[command(after_help = examples::NOTIFY_ADD)]
    Add(Box<AddChannelArgs>),
    /// List the channels, without their secrets.
    List {
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove a channel.
    Remove {
        /// Name of the channel.
        name: Name,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Send a test message to the channels.
    ///
    /// Exits with 4 if a delivery fails.
    #[command(after_help = examples::NOTIFY_TEST)]
    Test {
        /// Channel to test [default: all channels].
        channel: Option<Name>,
        #[command(flatten)]
        output: OutputArgs,
    },
}
