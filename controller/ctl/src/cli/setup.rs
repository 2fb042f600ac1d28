//! Arguments of `setup` and `backup create`.

use super::OutputArgs;
use clap::Args;
use holdfast_core::{Name, SourceRef};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct SetupArgs {
    /// File to write the recovery kit to; must not exist. Required on the first run.
    #[arg(long, value_name = "FILE")]
    pub(crate) recovery_kit: Option<PathBuf>,
    /// Directory that the agent may back up. May be repeated.
    #[arg(long, value_name = "DIR")]
    pub(crate) allow: Vec<PathBuf>,
    /// Name of the agent [default: the host name].
    #[arg(long, value_name = "NAME")]
    pub(crate) agent: Option<Name>,
    /// Address of the controller, as HOST or HOST:PORT. Set it if other hosts will join. On a later run, it opens
    /// the controller at that address and restarts it.
    #[arg(long, default_value = SetupArgs::DEFAULT_ADDRESS)]
    pub(crate) address: String,
    /// Name of the cluster.
    #[arg(long, default_value = "main")]
    pub(crate) name: Name,
    /// Your administrator name, as recorded in the audit log.
    #[arg(long, value_name = "NAME", default_value = "admin")]
    pub(crate) admin: Name,
    #[command(flatten)]
    pub(crate) primary: PrimaryStoreArgs,
}

/// The location of the primary store.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct PrimaryStoreArgs {
    /// Keep the backups in this new or empty directory, preferably on a disk of their own.
    #[arg(long, value_name = "DIR", conflicts_with = "store")]
    pub(crate) store_dir: Option<PathBuf>,
    /// Keep the backups in a bucket instead of a directory: s3://BUCKET/PREFIX or azure://CONTAINER/PREFIX.
    #[arg(long, value_name = "URL", requires = "credentials")]
    pub(crate) store: Option<String>,
    /// Credentials file of the bucket. Every controller needs it at the same path.
    #[arg(long, value_name = "FILE", requires = "store")]
    pub(crate) credentials: Option<PathBuf>,
    /// Use the bucket of a lost cluster, whose controllers can then no longer write to it.
    #[arg(long, requires = "store")]
    pub(crate) take_over: bool,
}

impl SetupArgs {
    pub(crate) const DEFAULT_ADDRESS: &'static str = "127.0.0.1";
}

#[derive(Debug, Args)]
pub(crate) struct CreateBackupArgs {
    /// Name of the source, as AGENT/NAME.
    pub(crate) source: SourceRef,
    /// Absolute paths of directories or files on the agent's host.
    #[arg(required = true, value_name = "PATH")]
    pub(crate) roots: Vec<String>,
    /// Exclude files that match this gitignore-style pattern. May be repeated.
    #[arg(long, value_name = "PATTERN")]
    pub(crate) exclude: Vec<String>,
    /// Add the paths and patterns to an existing source. To add only patterns, repeat one of its paths.
    #[arg(long, conflicts_with = "policy")]
    pub(crate) add: bool,
    /// Policy for later backups and retention, or `none` [default: standard].
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<Name>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
