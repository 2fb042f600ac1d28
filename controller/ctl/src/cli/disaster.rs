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
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
