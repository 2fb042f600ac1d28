//! `cluster`: the controllers of a cluster.

use super::{OutputArgs, examples};
use clap::{Args, Subcommand};
use holdfast_core::Name;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show how many controllers can be lost, and what lowers that number.
    Status(OutputArgs),
    /// List the controllers with their role, state and lag.
    Members(OutputArgs),
    /// Add controllers that have joined and are running.
    #[command(after_help = examples::CLUSTER_ADD)]
    #[command(
        override_usage = "holdfastctl cluster add [OPTIONS] --kit <KIT> <NAMES>...\n       \
                                holdfastctl cluster add [OPTIONS] --witness --site <SITE> <NAMES>..."
    )]
    Add(AddMembersArgs),
    /// Remove a controller. Its files are not deleted.
    Remove {
        /// The controller's name.
        name: Name,
        /// Proceed even if fewer complete copies of the data remain than a write requires now.
        #[arg(long)]
        allow_fewer_copies: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Change the addresses of controllers that are running at new ones.
    #[command(after_help = examples::CLUSTER_SET_ADDRESS)]
    SetAddress(SetAddressArgs),
    /// Make another controller the leader, for example before maintenance.
    TransferLeader {
        /// The new leader [default: any in-sync follower].
        name: Option<Name>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Raise the cluster level after all controllers were upgraded. Older versions can then no longer run.
    Upgrade(OutputArgs),
}

#[derive(Debug, Args)]
pub(crate) struct AddMembersArgs {
    /// The names of their join tokens.
    #[arg(required = true)]
    pub(crate) names: Vec<Name>,
    /// The recovery kit, which signs each controller's issuing CA. It is not sent anywhere.
    #[arg(long, required_unless_present = "witness")]
    pub(crate) kit: Option<PathBuf>,
    /// Their site [default: the leader's site].
    #[arg(long)]
    pub(crate) site: Option<Name>,
    /// Add a controller that joined with --witness. It gets no CA, so the kit is not needed.
    #[arg(long, requires = "site", conflicts_with = "kit")]
    pub(crate) witness: bool,
    /// Add distant controllers that copy backups afterwards. Writes never wait for them, and they lead only after a
    /// forced failover.
    #[arg(long = "async", requires = "site", conflicts_with = "witness")]
    pub(crate) is_async: bool,
    /// Wait until they have copied all data.
    #[arg(long)]
    pub(crate) wait: bool,
    /// Address of the first controller, if it listens on all interfaces [default: the one that this command uses].
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) leader_address: Option<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SetAddressArgs {
    /// Each controller's name and its new address (HOST or HOST:PORT).
    #[arg(required = true, value_name = "NAME=ADDRESS", value_parser = member_address)]
    pub(crate) members: Vec<(Name, String)>,
    /// The recovery kit, which is needed if the change has left the controllers without a quorum. It is not sent anywhere.
    #[arg(long)]
    pub(crate) kit: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Parses `NAME=ADDRESS`, and adds the default port if the address has none.
fn member_address(text: &str) -> Result<(Name, String), String> {
    let (name, address) = text.split_once('=').ok_or("expected NAME=ADDRESS")?;
    let address = holdfast_net::address::with_port(address).map_err(|error| error.to_string())?;
    Ok((name.parse::<Name>().map_err(|error| error.to_string())?, address))
}
