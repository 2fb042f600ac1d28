//! Arguments of `restore`, `recover` and `find`.

use super::OutputArgs;
use clap::{Args, ValueEnum};
use holdfast_core::Name;
use holdfast_restore::postgres::TimelineId;
use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// SOURCE, SOURCE@latest, SOURCE@SNAPSHOT or SOURCE@TIME (with a time zone).
    pub(crate) source: String,
    /// Directory to restore to.
    #[arg(long, required_unless_present = "into")]
    pub(crate) to: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) files: FilesArgs,
    #[command(flatten)]
    pub(crate) target: TargetArgs,
    #[command(flatten)]
    pub(crate) redis: RedisArgs,
    /// On this agent's host instead of this machine, by the agent, where its agent.toml allows it (`restore_targets`).
    #[arg(long)]
    pub(crate) agent: Option<Name>,
    /// With --in-place: delete what is in the restored directories and not in the snapshot, save what the backup leaves out:
    /// excludes, and other file systems. It comes last, and not at all when something could not be restored.
    #[arg(long, requires = "in_place", conflicts_with_all = ["keep_newer", "only_missing"])]
    pub(crate) delete: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl RestoreArgs {
    /// The directory of `--to`, which is absent only with `--into`.
    pub(crate) fn dir(&self) -> &Path {
        self.to.as_deref().unwrap_or(Path::new(""))
    }
}

/// Options for Redis and Valkey snapshots.
#[derive(Debug, Args)]
pub(crate) struct RedisArgs {
    /// Restore keys into a running server instead of a directory. Takes a URL such as redis://HOST:PORT, or with --agent the
    /// name of a Redis section in agent.toml.
    #[arg(long, value_name = "SERVER", requires = "keys", conflicts_with_all = ["to", "start", "in_place"], help_heading = "Redis")]
    pub(crate) into: Option<String>,
    /// With --into: the keys to restore, as a SCAN pattern such as 'user:*'.
    #[arg(long, value_name = "PATTERN", conflicts_with = "to", help_heading = "Redis")]
    pub(crate) keys: Option<String>,
    /// With --into: restore only this database.
    #[arg(long, value_name = "NUMBER", conflicts_with = "to", help_heading = "Redis")]
    pub(crate) database: Option<u32>,
    /// With --into: overwrite keys that already exist.
    #[arg(long, conflicts_with = "to", help_heading = "Redis")]
    pub(crate) replace: bool,
    /// With --into: a file that contains the server's password.
    #[arg(long, value_name = "FILE", conflicts_with = "to", help_heading = "Redis")]
    pub(crate) password_file: Option<PathBuf>,
    /// With --into: the CA certificates for a rediss:// URL [default: the system's].
    #[arg(long, value_name = "FILE", conflicts_with = "to", help_heading = "Redis")]
    pub(crate) tls_ca_file: Option<PathBuf>,
    /// The redis-server or valkey-server executable that loads the snapshot [default: found in PATH].
    #[arg(long, value_name = "FILE", help_heading = "Redis")]
    pub(crate) server_program: Option<PathBuf>,
}

/// Which files are restored, where they go, and what becomes of those that are there.
#[derive(Debug, Args)]
pub(crate) struct FilesArgs {
    /// Only this path within the snapshot, or what fits a pattern (*, ?, ** for any number of directories); may be
    /// given several times.
    #[arg(long = "path")]
    pub(crate) paths: Vec<OsString>,
    /// Of a PostgreSQL backup: where a tablespace goes, as OID=DIR, NAME=DIR or LOCATION=DIR; may be given several
    /// times. Others go to their own place, which must be empty.
    #[arg(long = "tablespace", value_name = "TABLESPACE=DIR", conflicts_with = "paths")]
    pub(crate) tablespaces: Vec<OsString>,
    /// How it is laid out: a PostgreSQL or Redis backup becomes a data directory that a server starts from, unless its files
    /// are asked for.
    #[arg(long, default_value = "auto")]
    pub(crate) layout: RestoreLayout,
    /// The directory may hold something already: only what differs is fetched. Completes a restore that
    /// was interrupted.
    #[arg(long)]
    pub(crate) in_place: bool,
    /// Give things to the numbers of their owners, not to the accounts that have their names here.
    #[arg(long)]
    pub(crate) numeric_owner: bool,
    /// Restore what lies below this directory of the snapshot straight into --to, instead of below its whole path.
    #[arg(long, value_name = "DIR")]
    pub(crate) strip_prefix: Option<PathBuf>,
    /// With --in-place: replace only what has an earlier modification time than in the snapshot.
    #[arg(long, requires = "in_place", conflicts_with = "only_missing")]
    pub(crate) keep_newer: bool,
    /// With --in-place: keep everything that is there.
    #[arg(long, requires = "in_place")]
    pub(crate) only_missing: bool,
    /// With --in-place: write large files over where they lie instead of beside. Writes less; after an interruption they are unusable
    /// until the restore is run again.
    #[arg(long, requires = "in_place")]
    pub(crate) overwrite: bool,
    /// Show the plan, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Ask nothing at a terminal.
    #[arg(short, long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
pub(crate) struct FindArgs {
    /// Only in this source [default: in all].
    pub(crate) source: Option<holdfast_core::SourceRef>,
    /// A part of a name or a pattern (*, ?, **), in any case and any directory; or an absolute path, for its versions.
    pub(crate) name: OsString,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Of a PostgreSQL backup with archived WAL: where the server recovers to when it starts. Without a target as far as there is
/// WAL; of SOURCE@SNAPSHOT the end of that backup.
#[derive(Debug, Default, Args)]
pub(crate) struct TargetArgs {
    /// To a time, with its zone: of files and Redis the newest snapshot by then, of PostgreSQL everything that was committed by then.
    #[arg(long, value_name = "TIME", group = "target")]
    pub(crate) at: Option<String>,
    /// To the end of that transaction.
    #[arg(long, value_name = "XID", group = "target", help_heading = "PostgreSQL")]
    pub(crate) xid: Option<u64>,
    /// To that position in the WAL.
    #[arg(long, value_name = "X/X", group = "target", help_heading = "PostgreSQL")]
    pub(crate) lsn: Option<String>,
    /// To a named restore point (pg_create_restore_point).
    #[arg(long, value_name = "NAME", group = "target", help_heading = "PostgreSQL")]
    pub(crate) name: Option<String>,
    /// To the end of the backup.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub(crate) immediate: bool,
    /// As far as there is WAL.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub(crate) latest: bool,
    /// Recover also without WAL that may still wait in the spool of an agent, or that the replaced cluster has behind a gap,
    /// on a newer timeline or from another past, and which the archive lacks, or that follows a damaged record: it is lost to this copy.
    #[arg(long, help_heading = "PostgreSQL")]
    pub(crate) accept_loss: bool,
    /// Restore also where there seems to be no room, as on a file system that compresses.
    #[arg(long)]
    pub(crate) no_space_check: bool,
    /// Leave out what is exactly at the time, transaction or position.
    #[arg(long, requires = "target", help_heading = "PostgreSQL")]
    pub(crate) exclusive: bool,
    /// What the server does at the target.
    #[arg(long, default_value = "promote", help_heading = "PostgreSQL")]
    pub(crate) action: Action,
    /// Along which timeline: latest, current (the backup's), or its number.
    #[arg(long, value_parser = timeline, help_heading = "PostgreSQL")]
    pub(crate) timeline: Option<Timeline>,
    /// As a standby: it goes on replaying what its primary sends, or what --restore-command brings.
    #[arg(long, group = "target", help_heading = "PostgreSQL")]
    pub(crate) standby: bool,
    /// With --standby: how it reaches its primary (primary_conninfo); keep passwords in a passfile.
    #[arg(
        long,
        value_name = "CONNINFO",
        requires = "standby",
        help_heading = "PostgreSQL"
    )]
    pub(crate) primary: Option<String>,
    /// With --standby: what fetches archived WAL, as in "/usr/bin/holdfast-agent wal fetch --standby --source db1/main %f
    /// %p".
    #[arg(
        long,
        value_name = "COMMAND",
        requires = "standby",
        help_heading = "PostgreSQL"
    )]
    pub(crate) restore_command: Option<String>,
    /// Start a PostgreSQL or Redis server on the restored directory and wait until it is ready.
    #[arg(long)]
    pub(crate) start: bool,
    /// With --start: options for the server, such as "-c port=5433" (PostgreSQL) or "--port 6380" (Redis).
    #[arg(long, value_name = "OPTIONS", requires = "start", allow_hyphen_values = true)]
    pub(crate) server_options: Option<String>,
}

/// What a server does at its target.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Action {
    /// Take writes, on a new timeline.
    #[default]
    Promote,
    /// Wait and answer queries.
    Pause,
    /// Stop.
    Shutdown,
}

/// Which timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeline {
    Latest,
    Current,
    Is(TimelineId),
}

fn timeline(text: &str) -> Result<Timeline, String> {
    match text {
        "latest" => Ok(Timeline::Latest),
        "current" => Ok(Timeline::Current),
        number => number
            .parse()
            .ok()
            .and_then(TimelineId::new)
            .map(Timeline::Is)
            .ok_or_else(|| format!("{text:?} is neither latest, current nor a timeline's number")),
    }
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("destination").args(["to", "into"]))]
pub(crate) struct RecoverArgs {
    /// Store: a directory, file:// URL, s3://BUCKET/PREFIX or azure://CONTAINER/PREFIX.
    #[arg(long)]
    pub(crate) from: String,
    /// Of a bucket: the file with its endpoint and keys.
    #[arg(long, value_name = "FILE")]
    pub(crate) credentials: Option<PathBuf>,
    /// Of a bucket with Object Lock: read the protected versions, whatever was deleted or overwritten.
    #[arg(long, requires = "credentials")]
    pub(crate) locked: bool,
    /// The recovery kit.
    #[arg(long)]
    pub(crate) kit: PathBuf,
    /// List the snapshots that the store holds.
    #[arg(long, conflicts_with_all = ["snapshot", "to", "into"])]
    pub(crate) list: bool,
    #[command(flatten)]
    pub(crate) rebuild: super::disaster::RebuildArgs,
    /// Snapshot to restore.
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
    pub(crate) redis: RedisArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// How what is restored is laid out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RestoreLayout {
    /// As what it is a backup of needs it.
    Auto,
    /// As files below their paths in the snapshot.
    Files,
}
