//! Store errors, classified so that callers can act on them.

use crate::ObjectName;
use holdfast_core::{Code, ErrorKind, HasKind};
use std::{io, path::PathBuf};

/// An error from a store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store is online, but the object does not exist.
    #[error("object {0} is not in the store")]
    NotFound(ObjectName),
    /// The object ends before the end of the requested range.
    #[error("object {name} is truncated: cannot read {len} bytes at offset {offset} of {has} bytes")]
    Short {
        name: ObjectName,
        /// Offset of the range.
        offset: u64,
        /// Length of the range.
        len: u64,
        /// Length of the object.
        has: u64,
    },
    /// The object exceeds the caller's size limit.
    #[error("object {name} has {len} bytes, which exceeds the limit of {max}")]
    TooLarge {
        name: ObjectName,
        /// Its length.
        len: u64,
        /// The caller's limit.
        max: u64,
    },
    /// The service refuses this object, although the store is available. Nothing is known about its content.
    #[error("object {name} cannot be read: {reason}")]
    Unreadable {
        name: ObjectName,
        /// The service's response.
        reason: String,
        /// Whether the cause is that the object is in an archive tier.
        is_archived: bool,
    },
    /// The text does not name an object of the store's layout.
    #[error("{0:?} is not a valid object name")]
    BadName(String),
    /// The store is full.
    #[error(
        "no space left while {doing} in {path}: free up space, for example with `holdfastctl snapshot delete` and `holdfastctl gc`"
    )]
    NoSpace {
        /// The operation that failed.
        doing: &'static str,
        /// The affected path.
        path: PathBuf,
    },
    /// The store's marker is missing, most likely because its disk is not mounted.
    #[error("the store at {path} is offline: {reason}; mount it or check the path (nothing was changed)")]
    Offline {
        /// The store's directory.
        path: PathBuf,
        /// The observed problem.
        reason: String,
    },
    /// The storage service is unreachable or refuses requests.
    #[error("the store at {location} is not available: {reason}")]
    Remote {
        /// The store's URL.
        location: String,
        /// The observed problem.
        reason: String,
    },
    /// The bucket is reachable, but its marker is missing or damaged.
    #[error("{location} has no readable {}; check the bucket and prefix", crate::MARKER)]
    Unmarked {
        /// The store's URL.
        location: String,
    },
    /// The store can be read but not written.
    #[error("the store at {path} is not writable: {reason}")]
    NotWritable {
        /// The store's directory.
        path: PathBuf,
        /// The observed problem.
        reason: String,
    },
    /// The store accepts a small object, but not one of the size of a pack.
    #[error("{path} cannot be used as a store: {reason}")]
    LargeUploadRefused { path: PathBuf, reason: String },
    /// The location cannot be used as a store, or another process is serving it.
    #[error("{path} cannot be used as a store: {reason}")]
    Conflict {
        /// The store's location.
        path: PathBuf,
        /// Why it cannot be used.
        reason: String,
    },
    /// The store has an unsupported format version.
    #[error(
        "the store at {path} has format version {version}, but this program supports only version 1: upgrade Holdfast"
    )]
    Version {
        /// The store's location.
        path: PathBuf,
        /// The version in its marker.
        version: u32,
    },
    /// An earlier directory sync failed. The state on disk is unknown until the store is reopened.
    #[error(
        "the store at {path} is read-only because an earlier sync failed: check the disk, then restart the controller"
    )]
    Poisoned {
        /// The store's directory.
        path: PathBuf,
    },
    /// A system call failed.
    #[error("{doing} failed at {path}: {source}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A worker thread died, which indicates a bug.
    #[error("a storage worker terminated unexpectedly while {0}")]
    Worker(&'static str),
}

impl StoreError {
    pub(crate) fn offline(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        let (path, reason) = (path.into(), reason.into());
        Self::Offline { path, reason }
    }

    pub(crate) fn conflict(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        let (path, reason) = (path.into(), reason.into());
        Self::Conflict { path, reason }
    }

    /// Whether the operating system denied permission.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }

    /// Whether the service refuses only this object.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Unreadable { .. })
    }

    /// Whether the object is in an archive tier.
    pub fn is_archived(&self) -> bool {
        matches!(
            self,
            Self::Unreadable {
                is_archived: true,
                ..
            }
        )
    }

    /// Whether the whole store is unavailable, which implies nothing about any object.
    pub fn is_outage(&self) -> bool {
        self.kind() == ErrorKind::Unavailable && !self.is_unreadable()
    }

    /// Whether a network file handle has become stale.
    pub(crate) fn is_stale(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::StaleNetworkFileHandle)
    }

    /// Fails with [`Self::Short`] unless the range is within an object of `has` bytes.
    pub(crate) fn check_range(name: &ObjectName, offset: u64, len: usize, has: u64) -> Result<(), Self> {
        let len = len as u64;
        if offset.checked_add(len).is_some_and(|end| end <= has) {
            return Ok(());
        }
        Err(Self::Short {
            name: name.clone(),
            offset,
            len,
            has,
        })
    }

    /// Returns an object's length, or fails with [`Self::TooLarge`] if it exceeds `max`.
    pub(crate) fn check_len(name: &ObjectName, len: u64, max: usize) -> Result<usize, Self> {
        let accepted = usize::try_from(len).ok().filter(|len| *len <= max);
        accepted.ok_or_else(|| Self::TooLarge {
            name: name.clone(),
            len,
            max: max as u64,
        })
    }

    pub(crate) fn io(doing: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        match ErrorKind::of_io(&source) {
            ErrorKind::NoSpace => Self::NoSpace { doing, path },
            _ => Self::Io { doing, path, source },
        }
    }
}

impl HasKind for StoreError {
    fn code(&self) -> Option<Code> {
        matches!(self, Self::LargeUploadRefused { .. }).then_some(Code::LargeUploadRefused)
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::Short { .. } => ErrorKind::Corrupt,
            Self::TooLarge { .. } => ErrorKind::TooLarge,
            Self::BadName(_) => ErrorKind::Invalid,
            Self::NoSpace { .. } => ErrorKind::NoSpace,
            Self::Offline { .. } | Self::Remote { .. } | Self::Unmarked { .. } | Self::Unreadable { .. } => {
                ErrorKind::Unavailable
            }
            Self::Conflict { .. } | Self::LargeUploadRefused { .. } => ErrorKind::Conflict,
            Self::Version { .. } => ErrorKind::Unsupported,
            Self::Poisoned { .. } | Self::NotWritable { .. } | Self::Io { .. } => ErrorKind::Io,
            Self::Worker(_) => ErrorKind::Internal,
        }
    }
}

impl std::str::FromStr for ObjectName {
    type Err = StoreError;

    fn from_str(text: &str) -> Result<Self, StoreError> {
        Self::parse(text).ok_or_else(|| StoreError::BadName(text.chars().take(200).collect()))
    }
}
