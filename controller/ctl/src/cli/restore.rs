//! Arguments of `restore`, `recover` and `find`.

use super::{GitArgs, OutputArgs, ServerArgs};
use clap::{Args, ValueEnum};
use holdfast_core::Name;
use holdfast_driver_postgres::restore::TimelineId;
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
    pub(crate) files: FilesArgs,
    #[command(flatten)]
    pub(crate) target: TargetArgs,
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
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl RestoreArgs {
    /// The directory given with `--to`; an empty path if the restore uses `--into` or `--into-command` instead.
    pub(crate) fn dir(&self) -> &Path {
        self.to.as_deref().unwrap_or(Path::new(""))
    }
}

/// Options that select the files to restore, their destination, and the handling of existing files.
#[derive(Debug, Args)]
pub(crate) struct FilesArgs {
    /// Restore only this path, or the paths that match a pattern (*, ?, or ** for any number of directories). May be
    /// repeated.
    #[arg(long = "path")]
    pub(crate) paths: Vec<OsString>,
    /// Relocate a PostgreSQL tablespace, as OID=DIR, NAME=DIR or LOCATION=DIR. May be repeated. Other tablespaces
    /// return to their original locations, which must be empty.
    #[arg(
        long = "tablespace",
        value_name = "TABLESPACE=DIR",
        conflicts_with = "paths",
        help_heading = "PostgreSQL"
    )]
    pub(crate) tablespaces: Vec<OsString>,
    /// Layout of the restored data. By default, a PostgreSQL or Redis backup becomes a data directory that a server can
    /// start from.
    #[arg(long, default_value = "auto")]
    pub(crate) layout: RestoreLayout,
    /// Restore over existing files, replacing those that differ, or resume an interrupted restore. For files and
    /// PostgreSQL, only the data that differs is fetched.
    #[arg(long)]
    pub(crate) in_place: bool,
    /// Restore ownership by numeric UID and GID instead of by name.
    #[arg(long)]
    pub(crate) numeric_owner: bool,
    /// Restore the contents of this snapshot directory directly into --to, without its leading path.
    #[arg(long, value_name = "DIR")]
    pub(crate) strip_prefix: Option<PathBuf>,
    /// With --in-place: replace only files whose modification time is earlier than in the snapshot.
    #[arg(long, requires = "in_place", conflicts_with = "only_missing")]
    pub(crate) keep_newer: bool,
    /// With --in-place: restore only missing files and keep all existing ones.
    #[arg(long, requires = "in_place")]
    pub(crate) only_missing: bool,
    /// With --in-place: overwrite large files directly, without a temporary copy. This writes less, but after an
    /// interruption those files are unusable until the restore is repeated.
    #[arg(long, requires = "in_place")]
    pub(crate) overwrite: bool,
    /// Show the plan without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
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

/// The recovery target of a PostgreSQL backup with archived WAL. The default is the end of the WAL, or for
/// SOURCE@SNAPSHOT the end of that backup.
#[derive(Debug, Default, Args)]
pub(crate) struct TargetArgs {
    /// Restore to a point in time, given with a time zone. PostgreSQL and continuous sources recover every change
    /// up to that time; other sources use the newest snapshot at that time.
    #[arg(long, value_name = "TIME", group = "target")]
    pub(crate) at: Option<String>,
    /// Recover to the end of this transaction.
    #[arg(long, value_name = "XID", group = "target", help_heading = "PostgreSQL")]
    pub(crate) xid: Option<u64>,
    /// Recover to this WAL position.
    #[arg(long, value_name = "X/X", group = "target", help_heading = "PostgreSQL")]
    pub(crate) lsn: Option<String>,
    /// Recover to a restore point created with pg_create_restore_point.
    #[arg(long, value_name = "NAME", group = "target", help_heading = "PostgreSQL")]
    pub(crate) name: Option<String>,
    /// Recover to the end of the backup; the default for SOURCE@SNAPSHOT.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub(crate) immediate: bool,
    /// Recover to the end of the WAL or of a continuous source's stream; the default for SOURCE.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub(crate) latest: bool,
    /// Recover even if some WAL cannot be used; the restored copy then lacks those changes. This covers WAL that may
    /// still be in an agent's spool, WAL after a corrupt record, and unarchived WAL of the replaced cluster that
    /// follows a gap, is on a newer timeline or diverges from the archive. For a continuous source, accept a target in a gap or in a
    /// period whose times are uncertain.
    #[arg(long, help_heading = "PostgreSQL")]
    pub(crate) accept_loss: bool,
    /// Skip the free-space check, for example on a compressing file system.
    #[arg(long)]
    pub(crate) no_space_check: bool,
    /// Stop just before the target time, transaction or position.
    #[arg(long, requires = "target", help_heading = "PostgreSQL")]
    pub(crate) exclusive: bool,
    /// What the server does when it reaches the target.
    #[arg(long, default_value = "promote", help_heading = "PostgreSQL")]
    pub(crate) action: Action,
    /// Timeline to follow: latest, current (the backup's timeline) or a number.
    #[arg(long, value_parser = timeline, help_heading = "PostgreSQL")]
    pub(crate) timeline: Option<Timeline>,
    /// Restore as a standby, which keeps replaying WAL from its primary or from --restore-command.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub(crate) standby: bool,
    /// With --standby: the connection string of the primary (primary_conninfo). Keep passwords in a passfile.
    #[arg(
        long,
        value_name = "CONNINFO",
        requires = "standby",
        help_heading = "PostgreSQL"
    )]
    pub(crate) primary: Option<String>,
    /// With --standby: the command that fetches archived WAL, such as "/usr/bin/holdfast-agent wal fetch --standby
    /// --source db1/main %f %p".
    #[arg(
        long,
        value_name = "COMMAND",
        requires = "standby",
        help_heading = "PostgreSQL"
    )]
    pub(crate) restore_command: Option<String>,
    /// Start a PostgreSQL or Redis server on the restored directory and wait until it is ready. With --dry-run, try
    /// the start without the data.
    #[arg(long)]
    pub(crate) start: bool,
    /// Restore the replacement of a failed server instead of an isolated copy. PostgreSQL then runs its subscriptions
    /// and background jobs and can be streamed. On the original's host and in its directory, it also archives WAL.
    #[arg(long, conflicts_with = "standby", help_heading = "PostgreSQL")]
    pub(crate) production: bool,
    /// With --start: start PostgreSQL before its data has been fetched. Blocks are fetched on demand and in the
    /// background, and one short restart then leaves an ordinary data directory. Requires FUSE.
    #[arg(long, requires = "start", help_heading = "PostgreSQL")]
    pub(crate) instant: bool,
    /// With --start: options for the server, such as "-c port=5433" (PostgreSQL) or "--port 6380" (Redis).
    #[arg(long, value_name = "OPTIONS", requires = "start", allow_hyphen_values = true)]
    pub(crate) server_options: Option<String>,
}

/// What a server does when it reaches the recovery target.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Action {
    /// Accept writes on a new timeline.
    #[default]
    Promote,
    /// Pause recovery and accept read-only queries.
    Pause,
    /// Shut down.
    Shutdown,
}

/// The value of `--timeline`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeline {
    Latest,
    Current,
    Id(TimelineId),
}

fn timeline(text: &str) -> Result<Timeline, String> {
    match text {
        "latest" => Ok(Timeline::Latest),
        "current" => Ok(Timeline::Current),
        number => number
            .parse()
            .ok()
            .and_then(TimelineId::new)
            .map(Timeline::Id)
            .ok_or_else(|| format!("{text:?} is not a valid timeline; use latest, current or a number")),
    }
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
    /// Snapshot to restore, or AGENT/SOURCE of a log source.
    #[arg(required_unless_present_any = ["list", "rebuild"], requires = "destination")]
    pub(crate) snapshot: Option<String>,
    /// Directory to restore to.
    #[arg(long)]
    pub(crate) to: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) files: FilesArgs,
    #[command(flatten)]
    pub(crate) target: TargetArgs,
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

/// The layout of the restored data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RestoreLayout {
    /// Choose the layout from the source kind.
    Auto,
    /// Restore plain files under their paths in the snapshot.
    Files,
}
