//! Arguments of the monitoring commands `console`, `status` and `notify`.

use super::{
    OutputArgs, examples,
    settings::{AddChannelArgs, ChangeArgs},
};
use clap::{Args, Subcommand};
use holdfast_core::Name;
use std::net::SocketAddr;

#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    /// Loopback address and port to listen on; port 0 selects a free port.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0", value_parser = loopback)]
    pub(crate) listen: SocketAddr,
}

fn loopback(text: &str) -> Result<SocketAddr, &'static str> {
    match text.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => Ok(address),
        Ok(_) => {
            Err("the console listens only on loopback; use an SSH tunnel to reach it from another machine")
        }
        Err(_) => Err("use an IP address and a port, such as 127.0.0.1:7480"),
    }
}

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
