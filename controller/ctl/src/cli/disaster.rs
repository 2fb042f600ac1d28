//! Before and after a disaster: testing the recovery kit, and taking a store over.

use super::OutputArgs;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Also try whether this recovery kit opens the keys of every vault.
    #[arg(long)]
    pub(crate) kit: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TakeoverArgs {
    /// The store that this controller serves now: a directory or file:// URL.
    #[arg(long)]
    pub(crate) from: String,
    /// The recovery kit of the cluster that made the backups.
    #[arg(long)]
    pub(crate) kit: PathBuf,
    /// Also when the store is not complete: what is left of its missing snapshots is then collected as garbage.
    #[arg(long)]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RebuildArgs {
    /// Found a controller on this machine, and fill its primary store from this one.
    #[arg(long, conflicts_with_all = ["list", "snapshot", "to", "paths"], requires_all = ["address", "controller_dir", "new_kit"])]
    pub(crate) rebuild: bool,
    /// With --rebuild: where agents and admins reach the new controller (HOST or HOST:PORT).
    #[arg(long, requires = "rebuild")]
    pub(crate) address: Option<String>,
    /// With --rebuild: directory for its configuration and identity.
    #[arg(long, requires = "rebuild")]
    pub(crate) controller_dir: Option<PathBuf>,
    /// With --rebuild: file for the new recovery kit; must not exist.
    #[arg(long, requires = "rebuild")]
    pub(crate) new_kit: Option<PathBuf>,
}
