//! Arguments of `restore`, `recover` and `find`.

use super::{GitArgs, OutputArgs, ServerArgs};
use clap::Args;
use holdfast_client::restore::{FileOptions, RecoveryOptions};
use holdfast_core::Name;
use holdfast_job::event::EventId;
use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Snapshot to restore: SOURCE, SOURCE@latest, SOURCE@SNAPSHOT or SOURCE@TIME (with a time zone).
    pub(crate) source: String,
    /// Treat SOURCE as the name of a group, and restore its newest good run. With --at, PostgreSQL and continuous
    /// members are replayed to that time, and the others get the snapshots that best cover it; a group without such
    /// members gets the newest run that had finished by then. Each member is restored to AGENT/SOURCE below --to. With
    /// --into, the Kubernetes members of a run are restored into that cluster.
    #[arg(long, conflicts_with_all = [
        "paths", "tablespaces", "strip_prefix", "keep_newer", "only_missing", "overwrite", "numeric_owner", "delete",
        "into_command", "server_program", "repository", "xid", "lsn", "name", "immediate", "latest", "standby",
        "start", "instant", "timeline", "action", "exclusive",
    ])]
    pub(crate) group: bool,
    /// With --group: the number of the run to restore. With --at, the run supplies only the members that are not
    /// replayed.
    #[arg(long, value_name = "NUMBER", requires = "group")]
    pub(crate) run: Option<u64>,
    /// With --group: restore the last consistent point. The databases stop at the last time for which the backups of the
    /// files are complete, so that no row refers to a missing file. Later rows are not restored.
    #[arg(long, requires = "group", conflicts_with_all = ["run", "into"])]
    pub(crate) consistent: bool,
    /// Restore the state just before an accident that `holdfastctl events` lists.
    #[arg(long, value_name = "EVENT", group = "target", conflicts_with_all = ["group", "exclusive", "timeline"])]
    pub(crate) before: Option<EventId>,
    /// Directory to restore to. Without it, --path with --in-place puts files back at their original location, through
    /// the source's agent.
    #[arg(
        long,
        required_unless_present_any = ["into", "into_command"],
        required_unless_present_all = ["in_place", "paths"]
    )]
    pub(crate) to: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) files: FileOptions,
    #[command(flatten)]
    pub(crate) target: RecoveryOptions,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    #[command(flatten)]
    pub(crate) dump: super::DumpArgs,
    #[command(flatten)]
    pub(crate) git: GitArgs,
    #[command(flatten)]
    pub(crate) kubernetes: super::KubernetesArgs,
    /// Restore on this agent's host instead of this machine. `restore_targets` in its agent.toml must allow the
    /// directory.
    #[arg(long)]
    pub(crate) agent: Option<Name>,
    /// With --in-place: delete files in the restored directories that are not in the snapshot, except excluded paths
    /// and other file systems. Deletion runs last, and is skipped if anything could not be restored.
    #[arg(long, requires = "in_place", conflicts_with_all = ["keep_newer", "only_missing"])]
    pub(crate) delete: bool,
    /// The items that older snapshots supply.
    #[arg(skip)]
    pub(crate) supplied: Vec<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl RestoreArgs {
    /// The directory given with `--to`; an empty path if the restore uses `--into` or `--into-command` instead.
    pub(crate) fn dir(&self) -> &Path {
        self.to.as_deref().unwrap_or(Path::new(""))
    }
}

#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
pub(crate) struct FindArgs {
    /// Source to search [default: all sources].
    pub(crate) source: Option<holdfast_core::SourceRef>,
    /// Part of a name or a pattern (*, ?, **), matched case-insensitively in any directory. An absolute path lists the
    /// versions of that file.
    pub(crate) name: OsString,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("destination").args(["to", "into", "into_command"]))]
pub(crate) struct RecoverArgs {
    /// Store to read: a directory, file:// URL, s3://BUCKET/PREFIX, azure://CONTAINER/PREFIX or sftp://USER@HOST/PATH.
    #[arg(long)]
    pub(crate) from: String,
    /// For a bucket or SSH server: the credentials file.
    #[arg(long, value_name = "FILE")]
    pub(crate) credentials: Option<PathBuf>,
    /// For a bucket with locks: read the locked versions, even of objects that were deleted or overwritten.
    #[arg(long, requires = "credentials")]
    pub(crate) locked: bool,
    /// For a primary bucket: a controller's store directory, which has the last seconds of streamed data.
    #[arg(long, value_name = "DIR", requires = "credentials")]
    pub(crate) tails: Option<String>,
    /// Recovery kit file.
    #[arg(long)]
    pub(crate) kit: PathBuf,
    /// List the snapshots in the store.
    #[arg(long, conflicts_with_all = ["snapshot", "to", "into", "into_command"])]
    pub(crate) list: bool,
    #[command(flatten)]
    pub(crate) rebuild: super::disaster::RebuildArgs,
    /// AGENT/SOURCE for its best snapshot, or the ID of a snapshot. A database is replayed to the end, unless you give
    /// a target such as --at or --immediate.
    #[arg(required_unless_present_any = ["list", "rebuild"], requires = "destination")]
    pub(crate) snapshot: Option<String>,
    /// Directory to restore to.
    #[arg(long)]
    pub(crate) to: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) files: FileOptions,
    #[command(flatten)]
    pub(crate) target: RecoveryOptions,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    #[command(flatten)]
    pub(crate) dump: super::DumpArgs,
    #[command(flatten)]
    pub(crate) git: GitArgs,
    #[command(flatten)]
    pub(crate) kubernetes: super::KubernetesArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
