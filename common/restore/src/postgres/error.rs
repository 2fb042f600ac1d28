//! Why a PostgreSQL backup is not restored, or what was restored does not run.

use super::{
    last_words::last_words,
    space::{self, Lack},
};
use holdfast_core::{ErrorKind, HasKind};
use holdfast_postgres::{Lsn, PgError, SystemId, TimelineId, WalBreak};
use std::path::PathBuf;

/// What a server says when its WAL ends before it has seen that its target is behind it.
const QUIET: &str = "recovery ended before configured recovery target was reached";

/// Refusals and contradictions; nothing was written when one of them is returned, but for those about a server that is
/// started.
#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The backup contradicts itself, or is not what an agent writes.
    #[error("this PostgreSQL backup cannot be used: {0}")]
    Bad(String),
    /// A part of the cluster is not in it.
    #[error(
        "the backup has {path} only as a link to {target}: what lay there is not in it, and a server that started from it would write \
         there"
    )]
    MovedPart {
        /// The link, below its tree.
        path: String,
        /// Where it leads.
        target: String,
    },
    /// A newer version made it.
    #[error("this PostgreSQL backup has version {0} of its form, which this version does not know")]
    Newer(u64),
    /// A file of the backup or of the target is not PostgreSQL's.
    #[error("{what}: {source}")]
    File {
        /// Which file.
        what: String,
        /// What is wrong with it.
        source: PgError,
    },
    /// What was written for a tablespace makes no sense.
    #[error("{0}")]
    Mapping(String),
    /// Two targets would lie in each other.
    #[error("{inner} lies in {outer}: data directory and tablespaces need places of their own")]
    Nested {
        /// What lies within.
        inner: String,
        /// What it lies in, or the same.
        outer: String,
    },
    /// The data directory is not empty.
    #[error("{dir} cannot be restored into: it is not empty")]
    NotEmpty {
        /// Its path.
        dir: String,
    },
    /// It holds what is no cluster and no unfinished restore.
    #[error("{dir} cannot be restored into: it holds neither a cluster nor an unfinished restore of one")]
    Foreign {
        /// Its path.
        dir: String,
    },
    /// It holds another cluster.
    #[error("{dir} cannot be restored into: it belongs to the cluster {theirs}, and the backup is of {ours}")]
    OtherCluster {
        /// Its path.
        dir: String,
        /// Whose it is.
        theirs: SystemId,
        /// Whose backup it is.
        ours: SystemId,
    },
    /// A server runs there.
    #[error("{dir} cannot be restored into: a server runs there (process {pid})")]
    Running {
        /// Its path.
        dir: String,
        /// The process.
        pid: i32,
    },
    /// Sessions outlived their server.
    #[error(
        "{dir} cannot be restored into: the server there was killed, and sessions of it still run, which may write"
    )]
    Sessions {
        /// Its path.
        dir: String,
    },
    /// A server ran there while the restore was prepared.
    #[error(
        "{dir} has changed since this restore began: a server ran there in the meantime; nothing was written"
    )]
    Changed {
        /// Its path.
        dir: String,
    },
    /// Another cluster has its WAL or a tablespace where a link leads.
    #[error("{link} leads to the files of {user}")]
    LinkInUse {
        /// Its path.
        link: String,
        /// The other cluster, in words.
        user: String,
    },
    /// A server was promoted before the end of its WAL.
    #[error(
        "the restored server lacks committed transactions: replay ended at {at}, but the WAL has commits up to {commit}; it is damaged \
         where replay ended, or belongs to another history than the backup"
    )]
    EndedEarly {
        /// Where replay ended.
        at: Lsn,
        /// The last commit.
        commit: Lsn,
    },
    /// A server would be promoted before the end of its WAL.
    #[error(
        "replay would end after the record at {}, although later WAL follows: segment {} is damaged, or another server wrote it",
        .0.last, .0.segment
    )]
    BrokenWal(WalBreak),
    /// Two servers took one number for their timelines.
    #[error(
        "the archive's timeline {0} is not the one that this backup is on: two recoveries or promotions took that number"
    )]
    SharedTimeline(TimelineId),
    /// Only the operator knows which of two timelines is production.
    #[error("two timelines went on side by side since {since}: {older} and {younger}")]
    SideBySide {
        /// When the younger one began.
        since: String,
        /// The one that went on, in words.
        older: String,
        /// The other one.
        younger: String,
    },
    /// Nobody here has the owner's name.
    #[error(
        "the cluster belongs to {name}, of whom there is no account on this machine; the number {id} is that of {other} here"
    )]
    NoAccount {
        /// The owner.
        name: String,
        /// The owner's number where the cluster was.
        id: u32,
        /// Who has it here.
        other: String,
    },
    /// Another restore works there.
    #[error("{dir} cannot be restored into: another restore works there; wait for its end")]
    Busy {
        /// Its path.
        dir: String,
    },
    /// Where the target is, and what is archived, do not fit.
    #[error("the WAL that is archived does not lead there: {0}")]
    Way(PgError),
    /// Some of the WAL on the way is not archived.
    #[error(
        "WAL on the way to the target is not archived: {missing} (it can be replayed {})",
        until(reaches)
    )]
    WalMissing {
        /// Which segments.
        missing: String,
        /// The last segment before them.
        reaches: Option<String>,
    },
    /// The cluster that is replaced has more WAL, which does not connect with the archive.
    #[error(
        "{dir} has WAL that is archived nowhere and goes on behind a gap: {segments}; what lies before it is missing, so that this \
         recovery would end before it"
    )]
    WouldLose {
        /// Its data directory.
        dir: String,
        /// Which segments.
        segments: String,
    },
    /// The cluster that is replaced has these segments of another past than the archive.
    #[error(
        "the cluster that lies there wrote other WAL than is archived, which this recovery would leave out: {0}"
    )]
    Diverged(String),
    /// The cluster that is replaced went on along a timeline that is not archived.
    #[error(
        "{dir} went on along timeline {timeline}, and this recovery follows timeline {follows}: it would end without what is \
         archived nowhere, {segments}"
    )]
    OtherTimeline {
        /// Its data directory.
        dir: String,
        /// The newest timeline there.
        timeline: TimelineId,
        /// The one that would be followed.
        follows: TimelineId,
        /// Which segments.
        segments: String,
    },
    /// It would not fit.
    #[error("there is not enough room, and nothing was written: {}", space::told(lacks))]
    NoRoom {
        /// Where.
        lacks: Vec<Lack>,
    },
    /// What a timeline goes on from is not known.
    #[error(
        "WAL of timeline {timeline} is archived, and what that goes on from is not: without {:08X}.history this recovery \
         would end before it",
        timeline.get()
    )]
    NoHistory {
        /// The newest one.
        timeline: TimelineId,
    },
    /// Nothing that was written since the target is archived.
    #[error("no WAL of that time is archived: {}", newest_text(newest))]
    NotThatFar {
        /// When the newest was written.
        newest: Option<jiff::Timestamp>,
    },
    /// A server takes a time for reached only when a later transaction ends.
    #[error("no transaction that ended after the target is archived; {}", last_text(last))]
    NothingLater {
        /// When the last one ended.
        last: Option<jiff::Timestamp>,
    },
    /// No server stops before its files are consistent.
    #[error("the target comes before the end of the backup that was chosen")]
    TooEarly,
    /// The target itself is nowhere.
    #[error("{what} is not in the WAL that is archived after the backup")]
    NoSuchTarget {
        /// What was looked for.
        what: String,
    },
    /// There are no programs of the server's version on this machine.
    #[error(
        "the programs of PostgreSQL {major} are not on this machine, so the restored server was not started (postgres and pg_ctl \
         were looked for in {} and on PATH)", super::server::packaged(*major).join(", ")
    )]
    NoPrograms {
        /// The major version.
        major: u32,
    },
    /// A server that was started ended before it had recovered. What it printed names files, settings and more: it stays on its host.
    #[error(
        "the restored server on {dir} ended before it had recovered{}; {} has all that it said",
        in_brackets(last_words(said)),
        log.display()
    )]
    NotRecovered {
        /// Its data directory.
        dir: String,
        /// Its log.
        log: PathBuf,
        /// The end of that: for whoever is on the same host.
        said: String,
    },
    /// Its directory could become another one before the server is there.
    #[error(
        "the restored server on {dir} was not started: who may write to {above} could put another cluster in its place"
    )]
    Replaceable {
        /// Its data directory.
        dir: String,
        /// A directory above it.
        above: String,
    },
    /// Something in a data directory that its server did not write.
    #[error("{file} is not read: it belongs to another user than the cluster")]
    NotTheirs {
        /// The file.
        file: String,
    },
    /// A server would write over somebody else's tablespace.
    #[error(
        "the WAL on the way makes tablespace {oid} in {place}, where something lies already, and a server that replays it would write \
         over that; nothing was restored to {dir}"
    )]
    MakesTablespace {
        /// Its number.
        oid: u32,
        /// Where.
        place: String,
        /// The data directory.
        dir: String,
    },
    /// This host's configuration does not allow it.
    #[error("{what} would be written to {place}, which is no restore target on this host")]
    NotAllowed {
        /// Which part of the cluster.
        what: String,
        /// Where it would go.
        place: String,
    },
    /// A tablespace's place is in use.
    #[error("tablespace {name} cannot be restored to {dir}: it is not empty")]
    TablespaceNotEmpty {
        /// The tablespace.
        name: String,
        /// Where it would go.
        dir: String,
    },
}

fn in_brackets(words: Option<String>) -> String {
    words.map_or_else(String::new, |words| format!(" ({words})"))
}

fn until(reaches: &Option<String>) -> String {
    reaches
        .as_ref()
        .map_or_else(|| "nowhere".into(), |name| format!("up to the end of {name}"))
}

fn newest_text(newest: &Option<jiff::Timestamp>) -> String {
    newest.as_ref().map_or_else(
        || "none is behind the backup".into(),
        |at| format!("the newest was written at {at}"),
    )
}

fn last_text(last: &Option<jiff::Timestamp>) -> String {
    last.as_ref().map_or_else(
        || "none ended since the backup".into(),
        |at| format!("the last archived one ended at {at}"),
    )
}

impl PostgresError {
    pub(crate) fn bad(why: impl Into<String>) -> Self {
        Self::Bad(why.into())
    }

    /// The same error where the log is gone or elsewhere: with nothing in it but how the server ended.
    #[must_use]
    pub fn without_log(&self) -> String {
        match self {
            Self::NotRecovered { said, .. } => format!(
                "the restored server ended before it had recovered{}",
                in_brackets(last_words(said))
            ),
            other => other.to_string(),
        }
    }

    /// What to do about it, in terms of `holdfastctl restore`; none where the error says so itself.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::NotEmpty { .. } => {
                "choose an empty directory; --in-place completes an interrupted restore, or restores over the same cluster or its pg_wal"
            }
            Self::Foreign { .. } | Self::OtherCluster { .. } => {
                "choose an empty directory: --in-place writes only over the same cluster"
            }
            Self::Running { .. } => "stop that server first; if no server runs there, remove postmaster.pid",
            Self::Sessions { .. } => {
                "end them first (ps -fu postgres shows them); if there are none, remove postmaster.pid"
            }
            Self::Changed { .. } => "if it is to be replaced nevertheless, run the same command again",
            Self::LinkInUse { .. } => {
                "remove that link, or let it lead to a directory of this cluster's own; give a tablespace another place with \
                 --tablespace NAME=DIR"
            }
            Self::EndedEarly { .. } => {
                "the server runs and takes writes: stop it, unless that state will do. Its log names the record that it could not read; \
                 try another snapshot: SOURCE@SNAPSHOT --latest"
            }
            Self::BrokenWal(_) => {
                "choose a snapshot that begins behind that segment, or take a backup if the origin runs; or recover only that far: \
                 --lsn with that position, or --accept-loss"
            }
            Self::SharedTimeline(_) => {
                "--immediate restores this backup without later WAL; an earlier snapshot (SOURCE@SNAPSHOT --latest) follows the archive. \
                 If the server of this backup is production: holdfastctl journal reset SOURCE"
            }
            Self::SideBySide { .. } => {
                "say which one is production: restore with --timeline NUMBER (the lower one if a standby was promoted for a test, the \
                 higher one if the old primary lived on after a failover)"
            }
            Self::NoAccount { .. } => {
                "make that account (packages of PostgreSQL do), and run the same command again"
            }
            Self::TablespaceNotEmpty { .. } | Self::Nested { .. } => {
                "give the tablespace another place: --tablespace NAME=DIR"
            }
            Self::NotAllowed { .. } => {
                "choose another place (--to, --tablespace NAME=DIR); or add that one to `restore_targets` in agent.toml on that host, \
                 and restart the agent"
            }
            Self::MakesTablespace { .. } => {
                "restore on another host; or from a backup that began after the tablespace was made; or, if what lies there is of no \
                 use, move it away and run the same command again"
            }
            Self::MovedPart { .. } => {
                "--layout files restores what there is as files; in the cluster, move that part back (or use a tablespace) and take a backup"
            }
            Self::Bad(_) | Self::File { .. } => "choose another snapshot",
            Self::Way(_) => "choose another snapshot (SOURCE@SNAPSHOT), target or --timeline",
            Self::WalMissing { .. } => {
                "recover to a target before the gap, or choose a snapshot after it; holdfastctl get journal shows what there is. If the \
                 controller was brought back in an older state, WAL from since then is in the store: holdfastctl recover --from STORE --kit KIT"
            }
            Self::NoRoom { .. } => {
                "free space there, choose another directory, or give tablespaces another place (--tablespace NAME=DIR); where the \
                 file system compresses, --no-space-check"
            }
            Self::WouldLose { .. } => {
                "start that server and let it archive them, or archive what is missing before them (holdfast-agent wal push); or, to \
                 recover without them, --accept-loss: they are kept aside"
            }
            Self::Diverged(_) => {
                "it was set back, or a copy of it archived too. To keep its state, start it and run holdfastctl journal reset SOURCE; for \
                 the archive's state, restore to another directory, or add --accept-loss: that WAL is kept aside"
            }
            Self::OtherTimeline { .. } => {
                "to recover along that timeline as far as its WAL is there, give its number as --timeline; or, to recover without it, \
                 --accept-loss: it is kept aside"
            }
            Self::NoHistory { .. } => {
                "on the server, in its data directory: holdfast-agent wal push --source NAME pg_wal/THAT.history; or recover along an older \
                 timeline: --timeline NUMBER"
            }
            Self::NotThatFar { .. } => {
                "if the server runs, have it archive what it wrote (SELECT pg_switch_wal()); --latest recovers all that there is. In place, \
                 a timeline that was never archived needs --timeline NUMBER"
            }
            Self::NothingLater { .. } => {
                "if nothing was written since, restore all there is (--latest instead of the time); if the origin runs, let it end a \
                 transaction and a segment (SELECT txid_current(); then SELECT pg_switch_wal();), and try again"
            }
            Self::TooEarly => "choose an earlier snapshot: SOURCE@SNAPSHOT or SOURCE@TIME",
            Self::NoSuchTarget { .. } => {
                "choose another target, --timeline, or an earlier snapshot (SOURCE@SNAPSHOT); if the origin runs, it may not have archived it yet: \
                 SELECT pg_switch_wal()"
            }
            Self::Newer(_) => "update Holdfast on the machine that restores it",
            Self::NoPrograms { .. } => {
                "what was restored is whole; start it on a machine with that version, or install it and run its pg_ctl start; programs in \
                 another place are found when their directory is on PATH"
            }
            Self::NotRecovered { said, .. } if said.contains(QUIET) => {
                "no transaction is archived that ended after the target, so that the server cannot tell whether it was reached: let the \
                 origin write something and end its segment (SELECT pg_switch_wal()); or, if nothing was written since, restore \
                 without the target"
            }
            Self::NotRecovered { .. } => {
                "what was restored is whole; mend what the server complains of, and start it with its pg_ctl start"
            }
            Self::Replaceable { .. } => {
                "what was restored is whole; start it there with its pg_ctl start, or restore it below a directory of root's"
            }
            Self::Mapping(_) | Self::Busy { .. } | Self::NotTheirs { .. } => return None,
        })
    }
}

impl HasKind for PostgresError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Bad(_) | Self::File { .. } | Self::EndedEarly { .. } | Self::BrokenWal(_) => {
                ErrorKind::Corrupt
            }
            Self::MovedPart { .. } => ErrorKind::Partial,
            Self::Way(error) => error.kind(),
            Self::WalMissing { .. }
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
