//! The command line of `host`.

use super::OutputArgs;
use clap::{
    Args, Subcommand,
    builder::{PossibleValuesParser, TypedValueParser},
};
use holdfast_core::Name;
use holdfast_policy::host_recovery::Aspect;

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Recreate a lost host on a new one, with its data, accounts, firewall and services, and protect it again.
    ///
    /// Shows what is lost, prints the command that joins the new host, checks that host, and asks. Repeat the command
    /// to resume it. `-o yaml` only prints the recovery plan. Exits with 3 if a source is left to you, or if the new
    /// host differs from the lost one.
    #[command(after_help = "Examples:
  holdfastctl host recover db1 --dry-run
  holdfastctl host recover db1
  holdfastctl host recover db1 --to db2 --accept packages")]
    Recover(RecoverHostArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RecoverHostArgs {
    /// Name of the lost host.
    pub(crate) host: Name,
    /// Name of the new host [default: the same name].
    #[arg(long, value_name = "NEW")]
    pub(crate) to: Option<Name>,
    /// Recover the state at this time [default: the newest state].
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,
    /// Stop the databases at the last time for which the restored files are complete.
    #[arg(long)]
    pub(crate) consistent: bool,
    /// Restore the newest snapshots even if they have an anomaly, instead of the last good ones.
    #[arg(long)]
    pub(crate) accept_suspect: bool,
    /// Do not recover this source. May be repeated.
    #[arg(long, value_name = "SOURCE")]
    pub(crate) omit: Vec<String>,
    /// Continue although the new host differs in this aspect, or the backups do not record it. May be repeated.
    #[arg(long, value_name = "ASPECT", value_delimiter = ',', value_parser = aspects())]
    pub(crate) accept: Vec<Aspect>,
    /// Enable and start this systemd unit in any case. It becomes part of the join command. May be repeated.
    #[arg(long = "service", value_name = "UNIT")]
    pub(crate) services: Vec<String>,
    /// Show what would be restored and lost, and check the new host if it has joined. Changes no host.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

fn aspects() -> impl TypedValueParser<Value = Aspect> {
    PossibleValuesParser::new(Aspect::ALL.map(Aspect::name))
        .try_map(|name| Aspect::named(&name).ok_or("unknown aspect"))
}
