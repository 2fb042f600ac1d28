//! What can go wrong when content is brought back.

use crate::{path::shown, postgres::PostgresError};
use holdfast_core::{ChunkId, ErrorKind, HasKind, PackId, SnapshotId};
use holdfast_net::{Fault, NetError};
use holdfast_repo::RepoError;
use holdfast_store::StoreError;
use std::io;

/// Errors of restores, reads and verification. Paths are of the snapshot unless said otherwise.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A controller refused, or none answered.
    #[error("{0}")]
    Fetch(Fault),
    /// A store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A peer's answer makes no sense.
    #[error("the controller's answer is not what was asked for: {0}")]
    Protocol(&'static str),
    /// A chunk is nowhere.
    #[error(
        "chunk {id} is not stored anywhere: run `holdfastctl verify`, and restore from another snapshot or site"
    )]
    Missing {
        /// The chunk.
        id: ChunkId,
    },
    /// Every copy of a chunk is damaged.
    #[error("chunk {id} is damaged in every copy that was tried, {} of them ({reason}; packs: {})", packs.len().max(1), list(packs))]
    Damaged {
        /// The chunk.
        id: ChunkId,
        /// Where bad copies were read.
        packs: Vec<PackId>,
        /// What is wrong with the last one.
        reason: RepoError,
    },
    /// Opening failed for another reason than damage.
    #[error(transparent)]
    Repo(#[from] RepoError),
    /// Something is wrong below one path.
    #[error("{}: {source}", shown(path))]
    At {
        /// Path in the snapshot.
        path: Vec<u8>,
        /// What.
        source: Box<RestoreError>,
    },
    /// The tree contradicts itself; only a defect or a holder of the vault's key can cause it.
    #[error("the snapshot's tree is damaged: {0}")]
    BadTree(&'static str),
    /// The snapshot has no such path.
    #[error("{} is not in this snapshot: list it with `holdfastctl ls`, or search all snapshots with `holdfastctl find`", shown(.0))]
    NoSuchPath(Vec<u8>),
    /// Nothing in the snapshot fits a pattern.
    #[error("nothing in this snapshot fits the pattern {}: `**/` before it looks in every directory; `holdfastctl ls -r` lists all", shown(.0))]
    NoMatch(Vec<u8>),
    /// The path is of another kind than the call needs.
    #[error("{} is not {wanted}", shown(path))]
    WrongKind {
        /// Path in the snapshot.
        path: Vec<u8>,
        /// What it should be.
        wanted: &'static str,
    },
    /// The target is not one that may be restored into.
    #[error("{target} cannot be restored into: {reason}")]
    Target {
        /// Path of the target.
        target: String,
        /// Why not.
        reason: &'static str,
    },
    /// The result would not fit.
    #[error("nothing was restored: {0}")]
    NoRoom(crate::plan::Room),
    /// Somebody wrote to it since the plan was made.
    #[error("{0} was written while the restore ran, and is kept")]
    Changed(String),
    /// Whoever saw the plan said no.
    #[error("nothing was restored, and nothing changed")]
    Declined,
    /// The target's file system would let more people read a file than could before.
    #[error("{0} was private, and the target's file system would let others read it")]
    Exposed(String),
    /// This host's configuration does not allow it.
    #[error("{place} is not a restore target on this host")]
    NotAllowed {
        /// Where it would go, all links followed.
        place: String,
    },
    /// A PostgreSQL backup is not restored.
    #[error(transparent)]
    Postgres(#[from] PostgresError),
    /// A Redis snapshot cannot be restored.
    #[error(transparent)]
    Redis(#[from] holdfast_redis::RedisError),
    /// Several things asked for exclude each other.
    #[error("{0}")]
    Invalid(&'static str),
    /// The operating system refused.
    #[error("{doing} {what}: {source}")]
    Io {
        /// What was tried.
        doing: &'static str,
        /// With what: a path below the target, or the target.
        what: String,
        /// What the system said.
        source: io::Error,
    },
    /// Recovery: no such snapshot.
    #[error("snapshot {0} is not in this store: list them with `holdfastctl recover --list`")]
    NoSuchSnapshot(SnapshotId),
    /// Recovery: the object is there, but is not genuine.
    #[error("{object} was refused: {reason}")]
    Refused {
        /// The object in the store.
        object: String,
        /// Why.
        reason: String,
        /// The kind of that reason.
        kind: ErrorKind,
    },
    /// Someone asked to stop.
    #[error("interrupted; what was restored so far stays")]
    Interrupted,
    /// A worker thread died: a defect of ours.
    #[error("a worker ended abnormally")]
    Worker,
}

impl RestoreError {
    /// Whether the store as a whole is away: nothing may be called damaged or missing for that.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_outage())
    }

    /// Says below which path it happened, unless that is known.
    pub(crate) fn at(self, path: &[u8]) -> Self {
        match self {
            Self::At { .. } | Self::Interrupted => self,
            other => Self::At {
                path: path.to_vec(),
                source: Box::new(other),
            },
        }
    }

    pub(crate) fn io(doing: &'static str, what: impl Into<String>, errno: rustix::io::Errno) -> Self {
        Self::Io {
            doing,
            what: what.into(),
            source: errno.into(),
        }
    }

    /// The error without its path.
    pub(crate) fn cause(&self) -> &Self {
        match self {
            Self::At { source, .. } => source.cause(),
            other => other,
        }
    }

    /// Whether it concerns one path only, so that a restore goes on with the others.
    pub(crate) fn is_local(&self) -> bool {
        use rustix::io::Errno;
        match self.cause() {
            Self::Missing { .. }
            | Self::Damaged { .. }
            | Self::BadTree(_)
            | Self::Repo(_)
            | Self::Changed(_)
            | Self::Exposed(_) => true,
            Self::Io { source, .. } => {
                let fatal = [
                    Errno::NOSPC,
                    Errno::DQUOT,
                    Errno::ROFS,
                    Errno::IO,
                    Errno::MFILE,
                    Errno::NFILE,
                ];
                !fatal
                    .iter()
                    .any(|errno| source.raw_os_error() == Some(errno.raw_os_error()))
            }
            _ => false,
        }
    }
}

fn list(packs: &[PackId]) -> String {
    if packs.is_empty() {
        return "unknown".into();
    }
    packs
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

impl HasKind for RestoreError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Fetch(fault) => fault.kind,
            Self::Store(error) => error.kind(),
            Self::Missing { .. } | Self::Damaged { .. } | Self::BadTree(_) => ErrorKind::Corrupt,
            Self::Repo(error) => error.kind(),
            Self::Postgres(error) => error.kind(),
            Self::Redis(error) => error.kind(),
            Self::At { source, .. } => source.kind(),
            Self::NoSuchPath(_) | Self::NoMatch(_) | Self::NoSuchSnapshot(_) => ErrorKind::NotFound,
            Self::WrongKind { .. } | Self::Invalid(_) => ErrorKind::Invalid,
            Self::Target { .. } | Self::Changed(_) => ErrorKind::Conflict,
            Self::NotAllowed { .. } | Self::Exposed(_) => ErrorKind::Denied,
            Self::NoRoom(_) => ErrorKind::NoSpace,
            Self::Io { source, .. } => ErrorKind::of_io(source),
            Self::Refused { kind, .. } => *kind,
            Self::Interrupted | Self::Declined => ErrorKind::Interrupted,
            Self::Protocol(_) | Self::Worker => ErrorKind::Internal,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::At { source, .. } => source.hint(),
            Self::Fetch(fault) => fault.hint.clone(),
Self::Store(error) if error.is_denied() => Some(crate::Cause::Unreadable.hint().into()),
            Self::Postgres(error) => error.hint().map(str::to_owned),
            Self::Missing { .. } | Self::Damaged { .. } | Self::BadTree(_) => Some(
                "holdfastctl verify --read-data shows what else is damaged; another snapshot may have it whole".into(),
            ),
            Self::Io { source, .. } => refusal_of_target(source).map(str::to_owned),
            Self::NotAllowed { .. } => Some(
                "add it to `restore_targets` in agent.toml on that host, and restart the agent; a link that another user can change is \
                 not followed from there: write where it leads"
                    .into(),
            ),
            Self::NoRoom(_) => Some(
                "make room at the target, or restore less with --path; what --delete removes is free only afterwards; \
                 --no-space-check tries anyway"
                    .into(),
            ),
            Self::Declined => Some("--keep-newer or --only-missing keep what is there; --dry-run lists more of the plan".into()),
            Self::Changed(_) => Some("stop what writes there, and run the same command again".into()),
Self::Exposed(_) => Some("mount that disk for yourself alone (umask=077), or restore to another one".into()),
            Self::Interrupted => Some("the same command with --in-place goes on from here".into()),
            _ => None,
        }
    }
}

/// What helps where the system refuses something at the target of a restore.
fn refusal_of_target(error: &io::Error) -> Option<&'static str> {
    use io::ErrorKind as Io;
    Some(match error.kind() {
        Io::StorageFull => {
            "the file system of the target is full: make room there, and the same command with --in-place goes on from here; \
             with --overwrite large files need no room for a copy"
        }
        Io::QuotaExceeded => {
            "the quota at the target is used up: make room there, and the same command with --in-place goes on from here"
        }
        Io::ReadOnlyFilesystem => {
            "the file system of the target is mounted read-only: mount it for writing, or choose another target"
        }
        Io::PermissionDenied if rustix::process::geteuid().is_root() => {
            "the target refuses root, too: `lsattr` shows what is immutable, and network file systems may not know root"
        }
        Io::PermissionDenied => "restore as root, or to a directory that is yours",
        Io::IsADirectory | Io::NotADirectory | Io::DirectoryNotEmpty | Io::AlreadyExists => {
            "something else has that name in the target: move it away, and run the same command with --in-place"
        }
        Io::InvalidFilename | Io::InvalidInput | Io::FileTooLarge => {
            "the file system of the target takes no such name or size: restore to another one"
        }
        _ => return None,
    })
}

impl From<NetError> for RestoreError {
    fn from(error: NetError) -> Self {
        Self::Fetch(error.into())
    }
}
