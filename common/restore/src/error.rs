//! The error type of this crate, with the kind and the hint of each error.

pub(crate) mod cause;
pub(crate) mod stream;

use crate::path::shown;
use holdfast_core::{ChunkId, Code, ErrorKind, Fault, HasKind, PackId, SnapshotId};
use holdfast_net::NetError;
use holdfast_repo::RepoError;
use holdfast_store::{ObjectName, StoreError};
use std::{
    io,
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// Errors of restores, reads and verification. Paths refer to the snapshot unless stated otherwise.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A dry run found that the store lacks content.
    #[error("{0}")]
    Incomplete(String),
    /// A controller refused the request, or no controller responded.
    #[error("{0}")]
    Fetch(Fault),
    /// An error of a source kind, a mount or a command.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// A store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A controller's response violates the protocol.
    #[error("unexpected response from the controller: {0}")]
    Protocol(&'static str),
    /// A chunk is not stored anywhere.
    #[error(
        "chunk {id} is not stored anywhere: run `holdfastctl verify`, and restore from another snapshot or site"
    )]
    Missing { id: ChunkId },
    /// A chunk is in no readable pack, and the store refuses to serve a pack that may contain it.
    #[error("chunk {id} is in no readable pack; the store refused to serve {pack}: {reason}")]
    Unreadable {
        id: ChunkId,
        /// The refused pack.
        pack: ObjectName,
        /// The storage service's response.
        reason: String,
    },
    /// Every copy of a chunk is damaged.
    #[error("chunk {id} is damaged in every copy (copies tried: {}; {reason}; packs: {})", packs.len().max(1), format_packs(packs))]
    Damaged {
        id: ChunkId,
        /// The packs that contain the corrupt copies.
        packs: Vec<PackId>,
        /// Why the last copy could not be opened.
        reason: RepoError,
    },
    /// Decrypting or decoding failed for a reason other than corruption.
    #[error(transparent)]
    Repo(#[from] RepoError),
    /// An error that occurred at a specific path.
    #[error("{}: {source}", shown(path))]
    At {
        /// Path in the snapshot.
        path: Vec<u8>,
        /// The underlying error.
        source: Box<RestoreError>,
    },
    /// The tree is inconsistent. Only a bug or a holder of the vault's key can cause this.
    #[error("the snapshot's tree is damaged: {0}")]
    BadTree(&'static str),
    /// The snapshot has no such path.
    #[error("{} is not in this snapshot: list it with `holdfastctl ls`, or search all snapshots with `holdfastctl find`", shown(.0))]
    NoSuchPath(Vec<u8>),
    /// No path in the snapshot matches a pattern.
    #[error("nothing in this snapshot matches the pattern {}: prefix it with `**/` to search all directories, or \
         list all paths with `holdfastctl ls -r`", shown(.0))]
    NoMatch(Vec<u8>),
    /// The entry at the path has the wrong type for this operation.
    #[error("{} is not {wanted}", shown(path))]
    WrongKind {
        /// Path in the snapshot.
        path: Vec<u8>,
        /// The expected type.
        wanted: &'static str,
    },
    /// The target cannot be used for this restore.
    #[error("cannot restore into {target}: {reason}")]
    Target {
        /// Path of the target.
        target: String,
        /// Why the target was refused.
        reason: &'static str,
    },
    /// The target has entries, and the restore is not in place.
    #[error(
        "cannot restore into {0}: it is not empty; choose another directory, or use --in-place to restore over the \
         existing files or resume an interrupted restore"
    )]
    NotEmpty(String),
    /// The target does not have enough free space.
    #[error("nothing was restored: {0}")]
    NoRoom(crate::plan::DiskSpace),
    /// A file in the target was modified after the restore plan was made.
    #[error("{0} was modified during the restore and was kept")]
    Changed(String),
    /// The user declined the restore plan.
    #[error("nothing was restored or changed")]
    Declined,
    /// The target file system would let more users read a file than the original did.
    #[error("{0} was private, but the target file system would let other users read it")]
    Exposed(String),
    /// This host's configuration does not allow the target.
    #[error("{place} is not a restore target on this host")]
    NotAllowed {
        /// The target path, with all symlinks resolved.
        place: String,
    },
    /// A restore into a bucket failed.
    #[error(transparent)]
    Bucket(#[from] holdfast_store::objects::ObjectError),
    /// Part of a journal's stream cannot be read.
    #[error(transparent)]
    Stream(#[from] crate::StreamError),
    /// The request is invalid, for example because options conflict.
    #[error("{0}")]
    Invalid(&'static str),
    /// A system call failed.
    #[error("{doing} {what}: {source}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The object of the operation: the target, or a path below it.
        what: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// Offline restore: the store has no such snapshot.
    #[error("snapshot {0} is not in this store: list them with `holdfastctl recover --list`")]
    NoSuchSnapshot(SnapshotId),
    /// Offline restore: the object exists but is not authentic.
    #[error("{object} was rejected: {reason}")]
    Refused {
        /// The object in the store.
        object: String,
        /// Why the object was rejected.
        reason: String,
        /// The error kind of that reason.
        kind: ErrorKind,
    },
    /// The restore was cancelled.
    #[error("interrupted; the files restored so far are kept")]
    Interrupted,
    /// A worker thread died, which indicates a bug.
    #[error("a worker thread failed")]
    Worker,
}

impl RestoreError {
    /// Whether the entire store is unavailable. In that case, no data may be reported as corrupt or missing.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_outage())
    }

    /// Attaches the path at which the error occurred, unless the error already has one.
    pub fn at(self, path: &[u8]) -> Self {
        match self {
            Self::At { .. } | Self::Interrupted => self,
            other => Self::At {
                path: path.to_vec(),
                source: Box::new(other),
            },
        }
    }

    pub fn io(doing: &'static str, what: impl Into<String>, source: impl Into<io::Error>) -> Self {
        Self::Io {
            doing,
            what: what.into(),
            source: source.into(),
        }
    }

    /// The error without its path.
    pub(crate) fn cause(&self) -> &Self {
        match self {
            Self::At { source, .. } => source.cause(),
            other => other,
        }
    }

    /// Returns the error of a source kind, if this is one of type `T`.
    pub fn downcast<T: std::error::Error + 'static>(&self) -> Option<&T> {
        match self.cause() {
            Self::Fault(fault) => fault.downcast(),
            _ => None,
        }
    }

    /// Whether the error affects only one path, so that the restore can continue with the others.
    pub fn is_local(&self) -> bool {
        use rustix::io::Errno;
        match self.cause() {
            Self::Missing { .. }
            | Self::Unreadable { .. }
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

fn format_packs(packs: &[PackId]) -> String {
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
    fn code(&self) -> Option<Code> {
        match self.cause() {
            Self::Fetch(fault) | Self::Fault(fault) => fault.code,
            Self::Repo(error) | Self::Damaged { reason: error, .. } => error.code(),
            Self::NotEmpty(_) => Some(Code::NeedsInPlace),
            _ => None,
        }
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::Fetch(fault) | Self::Fault(fault) => fault.kind,
            Self::Store(error) => error.kind(),
            Self::Missing { .. } | Self::Damaged { .. } | Self::BadTree(_) | Self::Incomplete(_) => {
                ErrorKind::Corrupt
            }
            Self::Unreadable { .. } => ErrorKind::Unavailable,
            Self::Repo(error) => error.kind(),
            Self::Bucket(error) => error.kind(),
            Self::Stream(error) => error.kind(),
            Self::At { source, .. } => source.kind(),
            Self::NoSuchPath(_) | Self::NoMatch(_) | Self::NoSuchSnapshot(_) => ErrorKind::NotFound,
            Self::WrongKind { .. } | Self::Invalid(_) => ErrorKind::Invalid,
            Self::Target { .. } | Self::NotEmpty(_) | Self::Changed(_) => ErrorKind::Conflict,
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
            Self::Stream(error) => error.hint(),
            Self::Fetch(fault) | Self::Fault(fault) => fault.hint.clone(),
Self::Store(error) if error.is_denied() => Some(cause::Cause::Unreadable.hint().into()),
            Self::Missing { .. } | Self::Damaged { .. } | Self::BadTree(_) | Self::Incomplete(_) => Some(
                "run `holdfastctl verify --read-data` to find other damage; the data may be intact in another \
                 snapshot".into(),
            ),
            Self::Unreadable { .. } => Some("have the provider make that object readable, or use another store".into()),
            Self::Io { source, .. } => io_error_hint(source).map(str::to_owned),
            Self::NotAllowed { .. } => Some(
                "add it to `restore_targets` in agent.toml on that host, and reload the agent. If the path \
                 contains a symbolic link that another user can change, specify the link's target instead"
                    .into(),
            ),
            Self::NoRoom(_) => Some(
                "free space there, or restore less with --path; with --overwrite, the replaced files are not saved; \
                 --no-space-check skips this check"
                    .into(),
            ),
            Self::Declined => Some("--keep-newer or --only-missing keep existing files; --dry-run shows more of the plan".into()),
            Self::Changed(_) => Some("stop the process that writes there, and run the same command again".into()),
Self::Exposed(_) => Some("mount that disk with private permissions (umask=077), or restore to another disk".into()),
            Self::Interrupted => Some("run the same command with --in-place to resume".into()),
            _ => None,
        }
    }
}

/// The hint for an I/O error in the restore target.
fn io_error_hint(error: &io::Error) -> Option<&'static str> {
    use io::ErrorKind as Io;
    Some(match error.kind() {
        Io::StorageFull => {
            "the target file system is full: free up space, and run the same command with --in-place to \
             resume; with --overwrite, large files need no space for a temporary copy"
        }
        Io::QuotaExceeded => {
            "the disk quota at the target is exceeded: free up space, and run the same command with \
             --in-place to resume"
        }
        Io::ReadOnlyFilesystem => {
            "the target file system is mounted read-only: remount it read-write, or choose another target"
        }
        Io::PermissionDenied if rustix::process::geteuid().is_root() => {
            "access is denied even for root: check for immutable files with `lsattr`; network file systems may \
             not grant root access"
        }
        Io::PermissionDenied => "restore as root, or to a directory that you own",
        Io::IsADirectory | Io::NotADirectory | Io::DirectoryNotEmpty | Io::AlreadyExists => {
            "a conflicting entry with that name exists in the target: move it away, and run the same command \
             with --in-place"
        }
        Io::InvalidFilename | Io::InvalidInput | Io::FileTooLarge => {
            "the target file system does not support this name or size: restore to another file system"
        }
        _ => return None,
    })
}

impl From<NetError> for RestoreError {
    fn from(error: NetError) -> Self {
        Self::Fetch(error.into())
    }
}

/// Returns a function that wraps an I/O error on `path`.
pub fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError + use<> {
    let what = path.display().to_string();
    move |source| RestoreError::Io { doing, what, source }
}

/// Fails with `Interrupted` if the flag is set.
pub fn check_cancelled(cancel: &AtomicBool) -> Result<(), RestoreError> {
    if cancel.load(Relaxed) {
        Err(RestoreError::Interrupted)
    } else {
        Ok(())
    }
}
