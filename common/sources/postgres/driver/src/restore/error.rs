//! The errors of restoring a PostgreSQL backup and of starting the restored server. Here, *cluster* means a PostgreSQL
//! cluster and *recovery* means WAL replay.

pub mod failure_log;
pub mod program_dirs;
pub mod space_shortfall;

use failure_log::redacted_fatal_message;
use holdfast_core::{Code, ErrorKind, HasKind};
use holdfast_job::wal::Lsn;
use holdfast_postgres::{PgError, SystemId, TimelineId, WalBreak};
use holdfast_restore::RestoreError;
use space_shortfall::SpaceShortfall;
use std::path::PathBuf;

/// The server's message when its WAL ends before it can confirm that the recovery target was reached.
const TARGET_NOT_REACHED: &str = "recovery ended before configured recovery target was reached";

/// Why a restore was refused, or the restored server failed. Nothing has been written to the target, unless the error
/// concerns starting the server.
#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The backup is inconsistent, or is not in the form that an agent writes.
    #[error("this PostgreSQL backup cannot be used: {0}")]
    Bad(String),
    /// The backup contains part of the cluster only as a symlink.
    #[error(
        "the backup contains {path} only as a symbolic link to {target}: the link's content is missing, and a \
         server started from the backup would write there"
    )]
    MovedPart {
        /// The symlink's path, relative to its tree.
        path: String,
        /// The symlink's target.
        target: String,
    },
    /// A newer version of Holdfast wrote the backup.
    #[error("this PostgreSQL backup has format version {0}, which this version of Holdfast does not support")]
    Newer(u64),
    /// A file of the backup or the target is not valid for PostgreSQL.
    #[error("{what}: {source}")]
    File {
        what: String,
        /// Why it is invalid.
        source: PgError,
    },
    /// A tablespace mapping is invalid.
    #[error("{0}")]
    Mapping(String),
    /// Two target directories overlap.
    #[error("{inner} is inside {outer}: the data directory and tablespaces must not overlap")]
    Nested {
        /// The inner directory.
        inner: String,
        /// The directory that contains or equals `inner`.
        outer: String,
    },
    /// The data directory is not empty.
    #[error("cannot restore into {dir}: it is not empty")]
    NotEmpty {
        /// The data directory.
        dir: String,
    },
    /// The data directory contains neither a cluster nor an unfinished restore.
    #[error("cannot restore into {dir}: it contains neither a cluster nor an unfinished restore")]
    Foreign {
        /// The data directory.
        dir: String,
    },
    /// The data directory contains another cluster.
    #[error("cannot restore into {dir}: it belongs to cluster {theirs}, but the backup is of cluster {ours}")]
    OtherCluster {
        /// The data directory.
        dir: String,
        /// The system identifier of the existing cluster.
        theirs: SystemId,
        /// The system identifier of the backup.
        ours: SystemId,
    },
    /// A server is running in the data directory.
    #[error("cannot restore into {dir}: a server is using that directory (process {pid})")]
    Running {
        /// The data directory.
        dir: String,
        /// The server's process ID.
        pid: i32,
    },
    /// The server of the data directory was killed, but some of its session processes are still running.
    #[error(
        "cannot restore into {dir}: its server was killed, but some sessions are still running and may write"
    )]
    Sessions {
        /// The data directory.
        dir: String,
    },
    /// A server ran in the data directory while the restore was being prepared.
    #[error(
        "{dir} has changed since this restore started: a server ran there in the meantime; nothing was written"
    )]
    Changed {
        /// The data directory.
        dir: String,
    },
    /// A symlink points to the WAL or a tablespace of another cluster.
    #[error("{link} points to the files of {user}")]
    LinkInUse {
        /// The symlink's path.
        link: String,
        /// A description of the other cluster, which uses the link's target.
        user: String,
    },
    /// The restored server was promoted before it had replayed all of its WAL.
    #[error(
        "the restored server is missing committed transactions: replay ended at {at}, but the WAL has commits up \
         to {commit}; the WAL is damaged where replay ended, or belongs to a different history from the backup"
    )]
    EndedEarly {
        /// Where replay ended.
        at: Lsn,
        /// The last commit.
        commit: Lsn,
    },
    /// Replay would stop early at a damaged or foreign segment, although later WAL exists.
    #[error(
        "replay would end after the record at {}, although later WAL follows: segment {} is damaged or was written by another server",
        .0.last, .0.segment
    )]
    BrokenWal(WalBreak),
    /// Replay fails after the record at this position.
    #[error("replay cannot pass the record at {0}, because the server then ran with wal_level = minimal")]
    MinimalWal(Lsn),
    /// The newest streamed WAL cannot be read.
    #[error("the journal tail is damaged, so the newest commits may be missing: {0}")]
    DamagedTail(String),
    /// Two servers used the same timeline number.
    #[error(
        "timeline {0} in the archive is not the timeline of this backup: two recoveries or promotions used that \
         number"
    )]
    SharedTimeline(TimelineId),
    /// A later generation of the journal has replaced the history of the backup.
    #[error("this backup is of a timeline that the cluster has discarded")]
    Discarded,
    /// Two timelines have been active in parallel, and only the operator knows which one is production.
    #[error("two timelines have been active in parallel since {since}: {older} and {younger}")]
    SideBySide {
        /// When the younger timeline began.
        since: String,
        /// A description of the older timeline, which continued.
        older: String,
        /// A description of the younger timeline.
        younger: String,
    },
    /// This host has no account with the name of the cluster's owner.
    #[error(
        "the cluster belongs to {name}, who has no account on this host; ID {id} belongs to {other} here"
    )]
    NoAccount {
        /// The owner's name.
        name: String,
        /// The owner's ID on the source host.
        id: u32,
        /// The account that has this ID on this host.
        other: String,
    },
    /// Another restore is running in the data directory.
    #[error("cannot restore into {dir}: another restore is running there; wait for it to finish")]
    Busy {
        /// The data directory.
        dir: String,
    },
    /// No path through the archived timelines leads from the backup to the recovery target.
    #[error("the archived WAL does not reach the target: {0}")]
    Way(PgError),
    /// Some of the WAL needed to reach the target is not archived.
    #[error(
        "WAL needed to reach the target is not archived: {missing} ({})",
        replay_limit_text(reaches)
    )]
    WalMissing {
        /// The missing segments.
        missing: String,
        /// The last segment that can be replayed before the missing ones, if any.
        reaches: Option<String>,
    },
    /// The cluster that the restore would replace has unarchived WAL, which a gap separates from the archive.
    #[error(
        "{dir} has unarchived WAL after a gap: {segments}; the preceding WAL is missing, so this recovery would \
         end before it"
    )]
    WouldLose {
        /// The data directory of that cluster.
        dir: String,
        /// The segments after the gap.
        segments: String,
    },
    /// The cluster that the restore would replace has WAL that differs from the archive. The text lists those segments.
    #[error(
        "the existing cluster wrote WAL that differs from the archive, and this recovery would omit it: {0}"
    )]
    Diverged(String),
    /// The cluster that the restore would replace continued on a timeline that is not archived.
    #[error(
        "{dir} continued on timeline {timeline}, but this recovery follows timeline {follows} and would omit \
         unarchived WAL: {segments}"
    )]
    OtherTimeline {
        /// The data directory of that cluster.
        dir: String,
        /// The newest timeline of that cluster.
        timeline: TimelineId,
        /// The timeline that this recovery would follow.
        follows: TimelineId,
        /// The segments that would be omitted.
        segments: String,
    },
    /// There is not enough free space.
    #[error(
        "there is not enough free space; nothing was written: {}",
        space_shortfall::describe_shortfalls(lacks)
    )]
    NoRoom {
        /// The file systems that lack space.
        lacks: Vec<SpaceShortfall>,
    },
    /// A timeline's history file is not archived, so its parent is unknown.
    #[error(
        "WAL of timeline {timeline} is archived, but its history is not: without {:08X}.history this recovery \
         would end before that timeline",
        timeline.get()
    )]
    NoHistory {
        /// The newest timeline.
        timeline: TimelineId,
    },
    /// No WAL that was written after the target time is archived.
    #[error("the archived WAL does not cover that time: {}", newest_wal_text(newest))]
    NotThatFar {
        /// When the newest archived WAL was written.
        newest: Option<jiff::Timestamp>,
    },
    /// No transaction that ended after the target time is archived. PostgreSQL considers a time reached only when it
    /// replays the end of a later transaction.
    #[error(
        "no transaction that ended after the target is archived; {}",
        last_commit_text(last)
    )]
    NothingLater {
        /// When the last archived transaction ended.
        last: Option<jiff::Timestamp>,
    },
    /// The target precedes the end of the backup. A server cannot stop before its files are consistent.
    #[error("the target is before the end of the selected backup")]
    TooEarly,
    /// The target was not found in the WAL.
    #[error("{what} is not in the WAL archived after the backup")]
    NoSuchTarget {
        /// A description of the target.
        what: String,
    },
    /// This host lacks the server programs of the required version.
    #[error(
        "PostgreSQL {major} is not installed on this host, so the restored server was not started (searched for \
         postgres and pg_ctl in {} and on PATH)", program_dirs::package_bin_dirs(*major).join(", ")
    )]
    NoPrograms {
        /// The major version.
        major: u32,
    },
    /// The started server exited before recovery finished. Its log contains file names and settings, so the log must
    /// not leave this host.
    #[error(
        "the restored server in {dir} exited before recovery finished{}; see {} for its full log",
        parenthesized(redacted_fatal_message(said)),
        log.display()
    )]
    NotRecovered {
        /// Its data directory.
        dir: String,
        /// The server's log file.
        log: PathBuf,
        /// The end of the log, for display on the same host only.
        said: String,
    },
    /// Another user could swap the data directory before the server starts.
    #[error(
        "the restored server in {dir} was not started: anyone with write access to {above} could substitute \
         another cluster"
    )]
    Replaceable {
        /// The data directory.
        dir: String,
        /// The ancestor directory that other users can write to.
        above: String,
    },
    /// A file in the data directory does not belong to the cluster's owner.
    #[error("{file} was not read: it does not belong to the cluster's owner")]
    NotTheirs { file: String },
    /// Replay would create a tablespace in a location that is in use.
    #[error(
        "the WAL to be replayed creates tablespace {oid} in {place}, which is not empty and would be \
         overwritten; nothing was restored to {dir}"
    )]
    MakesTablespace {
        /// The tablespace's OID.
        oid: u32,
        /// The tablespace's location.
        place: String,
        /// The data directory.
        dir: String,
    },
    /// This host's configuration does not allow a location.
    #[error("{what} would be written to {place}, which is not a restore target on this host")]
    NotAllowed {
        /// The affected part of the cluster.
        what: String,
        /// The location that is not allowed.
        place: String,
    },
    /// A tablespace's target directory is not empty.
    #[error("tablespace {name} cannot be restored to {dir}: it is not empty")]
    TablespaceNotEmpty {
        /// The tablespace.
        name: String,
        /// The target directory.
        dir: String,
    },
}

fn parenthesized(text: Option<String>) -> String {
    text.map_or_else(String::new, |text| format!(" ({text})"))
}

fn replay_limit_text(reaches: &Option<String>) -> String {
    reaches.as_ref().map_or_else(
        || "no WAL can be replayed".into(),
        |name| format!("WAL can be replayed up to the end of {name}"),
    )
}

fn newest_wal_text(newest: &Option<jiff::Timestamp>) -> String {
    newest.as_ref().map_or_else(
        || "there is none after the backup".into(),
        |at| format!("the newest was written at {at}"),
    )
}

fn last_commit_text(last: &Option<jiff::Timestamp>) -> String {
    last.as_ref().map_or_else(
        || "none ended since the backup".into(),
        |at| format!("the last archived one ended at {at}"),
    )
}

impl PostgresError {
    pub fn bad(reason: impl Into<String>) -> Self {
        Self::Bad(reason.into())
    }

    /// The error for a file that cannot be parsed. `what` names the file.
    pub fn file(what: impl Into<String>, source: PgError) -> Self {
        let what = what.into();
        Self::File { what, source }
    }

    /// Returns the error message without the path of the server's log, for use when the log is deleted or on another
    /// host.
    pub fn without_log(&self) -> String {
        match self {
            Self::NotRecovered { said: log_end, .. } => format!(
                "the restored server exited before recovery finished{}",
                parenthesized(redacted_fatal_message(log_end))
            ),
            other => other.to_string(),
        }
    }

    /// Advice in terms of `holdfastctl restore`, or `None` if the message already contains it.
    fn remedy(&self) -> Option<&'static str> {
        Some(match self {
            Self::NotEmpty { .. } => {
                "choose an empty directory, or use --in-place to resume an interrupted restore or to restore \
                 over the same cluster or its pg_wal"
            }
            Self::Foreign { .. } | Self::OtherCluster { .. } => {
                "choose an empty directory: --in-place overwrites only the same cluster"
            }
            Self::Running { .. } => {
                "stop that server first; if no server is running there, remove postmaster.pid"
            }
            Self::Sessions { .. } => {
                "terminate them first (ps -fu postgres lists them); if there are none, remove postmaster.pid"
            }
            Self::Changed { .. } => "to replace it anyway, run the same command again",
            Self::LinkInUse { .. } => {
                "remove that link, or point it to a directory used only by this cluster; relocate a tablespace \
                 with --tablespace NAME=DIR"
            }
            Self::EndedEarly { .. } => {
                "the server is running and accepts writes: stop it unless this state is acceptable. Its log \
                 shows the record that it could not read; try another snapshot: SOURCE@SNAPSHOT --latest"
            }
            Self::BrokenWal(_) => {
                "choose a snapshot that starts after that segment, or take a backup if the original server is \
                 running; or recover only up to that point, using --lsn with that position or --accept-loss"
            }
            Self::MinimalWal(_) => {
                "take a backup if the original server is running; or recover only up to that point, using --lsn with \
                 that position"
            }
            Self::DamagedTail(_) => {
                "recover from another controller's store (holdfastctl recover --from STORE --kit KIT), or use \
                 --accept-loss to recover the WAL that is readable"
            }
            Self::SharedTimeline(_) => {
                "--immediate restores this backup without later WAL; an earlier snapshot (SOURCE@SNAPSHOT \
                 --latest) follows the archive. If this backup is of the production server, run: holdfastctl \
                 journal reset SOURCE"
            }
            Self::Discarded => {
                "choose an earlier snapshot or, to recover the discarded timeline, add --timeline current"
            }
            Self::SideBySide { .. } => {
                "select the production timeline with --timeline NUMBER (the lower one if a standby was promoted \
                 for a test, the higher one if the old primary kept running after a failover), or with `timeline` in \
                 a plan's step"
            }
            Self::NoAccount { .. } => {
                "create that account (PostgreSQL packages do so), and run the same command again"
            }
            Self::TablespaceNotEmpty { .. } | Self::Nested { .. } => {
                "relocate the tablespace: --tablespace NAME=DIR"
            }
            Self::NotAllowed { .. } => {
                "choose another location (--to, --tablespace NAME=DIR), or add this one to `restore_targets` in \
                 agent.toml on that host and reload the agent"
            }
            Self::MakesTablespace { .. } => {
                "restore on another host, or from a backup that started after the tablespace was created; or, if \
                 the existing files are not needed, move them away and run the same command again"
            }
            Self::MovedPart { .. } => {
                "--layout files restores the available data as files; in the source cluster, move that directory \
                 back (or use a tablespace) and take a backup"
            }
            Self::Bad(_) | Self::File { .. } => "choose another snapshot",
            Self::Way(_) => "choose another snapshot (SOURCE@SNAPSHOT), target or --timeline",
            Self::WalMissing { .. } => {
                "recover to a target before the gap, choose a snapshot after it, or recover from another store that \
                 has this WAL. Retention deletes WAL that is older than the policy's `keep.recovery`"
            }
            Self::NoRoom { .. } => {
                "free up disk space, choose another directory, or relocate tablespaces (--tablespace NAME=DIR); on \
                 a compressing file system, use --no-space-check"
            }
            Self::WouldLose { .. } => {
                "start that server and let it archive the segments, or archive the missing WAL before them \
                 (holdfast-agent wal push); to recover without them, use --accept-loss, which moves them aside"
            }
            Self::Diverged(_) => {
                "it was rolled back, or a copy of it also archived. To keep its state, start it and run \
                 `holdfastctl journal reset SOURCE`. To get the archived state, restore to another directory, or \
                 add --accept-loss, which moves that WAL aside"
            }
            Self::OtherTimeline { .. } => {
                "to recover along that timeline as far as its WAL is available, pass its number to --timeline; \
                 to recover without that WAL, use --accept-loss, which moves it aside"
            }
            Self::NoHistory { .. } => {
                "in the server's data directory, run: holdfast-agent wal push --source NAME pg_wal/THAT.history; \
                 or recover along an older timeline: --timeline NUMBER"
            }
            Self::NotThatFar { .. } => {
                "if the server is running, make it archive its current WAL (SELECT pg_switch_wal()); --latest \
                 recovers all available WAL. For an in-place restore, a timeline that was never archived needs \
                 --timeline NUMBER"
            }
            Self::NothingLater { .. } => {
                "if nothing was written since, use --latest instead of the time; if the original server is \
                 running, commit a transaction and switch segments (SELECT txid_current(); then SELECT \
                 pg_switch_wal();), and try again"
            }
            Self::TooEarly => "choose an earlier snapshot: SOURCE@SNAPSHOT or SOURCE@TIME",
            Self::NoSuchTarget { .. } => {
                "choose another target, --timeline, or an earlier snapshot (SOURCE@SNAPSHOT); if the original \
                 server is running, it may not have archived that WAL yet: SELECT pg_switch_wal()"
            }
            Self::Newer(_) => "upgrade Holdfast on the host that runs the restore",
            Self::NoPrograms { .. } => {
                "the restore need not be repeated; start the server on a host with that version, or install it \
                 and run its pg_ctl start. If the programs are in another directory, add it to PATH"
            }
            Self::NotRecovered { said: log_end, .. } if log_end.contains(TARGET_NOT_REACHED) => {
                "no transaction that ended after the target is archived, so the server cannot confirm that the \
                 target was reached: write something on the original server and switch segments (SELECT \
                 pg_switch_wal()); or, if nothing was written since, restore without the target"
            }
            Self::NotRecovered { .. } => {
                "the restore need not be repeated; fix the error that the server reports, and start it with \
                 pg_ctl start"
            }
            Self::Replaceable { .. } => {
                "the restore need not be repeated; start the server with pg_ctl start, or restore below a \
                 directory owned by root"
            }
            Self::Mapping(_) | Self::Busy { .. } | Self::NotTheirs { .. } => return None,
        })
    }
}

impl From<PostgresError> for RestoreError {
    fn from(error: PostgresError) -> Self {
        Self::Fault(error.into())
    }
}

impl HasKind for PostgresError {
    fn hint(&self) -> Option<String> {
        self.remedy().map(str::to_owned)
    }

    fn code(&self) -> Option<Code> {
        match self {
            Self::NotEmpty { .. } => Some(Code::NeedsInPlace),
            Self::LinkInUse { .. } | Self::TablespaceNotEmpty { .. } | Self::Nested { .. } => {
                Some(Code::NeedsTablespace)
            }
            Self::BrokenWal(_)
            | Self::DamagedTail(_)
            | Self::WouldLose { .. }
            | Self::Diverged(_)
            | Self::OtherTimeline { .. } => Some(Code::NeedsAcceptLoss),
            _ => None,
        }
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::Bad(_)
            | Self::File { .. }
            | Self::EndedEarly { .. }
            | Self::BrokenWal(_)
            | Self::DamagedTail(_) => ErrorKind::Corrupt,
            Self::MovedPart { .. } => ErrorKind::Partial,
            Self::Way(error) => error.kind(),
            Self::WalMissing { .. }
            | Self::MinimalWal(_)
            | Self::NotThatFar { .. }
            | Self::NothingLater { .. }
            | Self::TooEarly
            | Self::NoSuchTarget { .. } => ErrorKind::NotFound,
            Self::Newer(_) | Self::NoPrograms { .. } => ErrorKind::Unsupported,
            Self::NoRoom { .. } => ErrorKind::NoSpace,
            Self::NotAllowed { .. } | Self::Replaceable { .. } | Self::NotTheirs { .. } => ErrorKind::Denied,
            Self::NotRecovered { .. } => ErrorKind::Unavailable,
            Self::Mapping(_) | Self::Nested { .. } => ErrorKind::Invalid,
            Self::NotEmpty { .. }
            | Self::Foreign { .. }
            | Self::OtherCluster { .. }
            | Self::Running { .. }
            | Self::Sessions { .. }
            | Self::Changed { .. }
            | Self::LinkInUse { .. }
            | Self::SharedTimeline(_)
            | Self::Discarded
            | Self::SideBySide { .. }
            | Self::NoAccount { .. }
            | Self::Busy { .. }
            | Self::WouldLose { .. }
            | Self::Diverged(_)
            | Self::OtherTimeline { .. }
            | Self::NoHistory { .. }
            | Self::MakesTablespace { .. }
            | Self::TablespaceNotEmpty { .. } => ErrorKind::Conflict,
        }
    }
}
