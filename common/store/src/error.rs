//! What can go wrong at a store, in terms that a caller can act on.

use crate::ObjectName;
use holdfast_core::{ErrorKind, HasKind};
use std::{io, path::PathBuf};

/// An error of a store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The object is not there although the store is.
    #[error("object {0} is not in the store")]
    NotFound(ObjectName),
    /// The object ends before the range that was asked for.
    #[error("object {name} is truncated: cannot read {len} bytes at offset {offset} of {has} bytes")]
    Short {
        /// The object.
        name: ObjectName,
        /// Where the range begins.
        offset: u64,
        /// Length of the range.
        len: u64,
        /// Length of the object.
        has: u64,
    },
    /// The object is longer than the caller is ready to hold.
    #[error("object {name} has {len} bytes, which exceeds the limit of {max}")]
    TooLarge {
        /// The object.
        name: ObjectName,
        /// Its length.
        len: u64,
        /// What the caller allows.
        max: u64,
    },
    /// The service refuses this object, although the store is available. Nothing is known about its content.
    #[error("object {name} cannot be read: {reason}")]
    Unreadable {
        /// The object.
        name: ObjectName,
        /// The service's response.
        reason: String,
        /// The reason is that it is in an archive tier.
        is_archived: bool,
    },
    /// The text does not name an object of the store's layout.
    #[error("{0:?} is not a valid object name")]
    BadName(String),
    /// There is no room; space must be freed first.
    #[error(
        "no space left while {doing} in {path}: free up space, for example with `holdfastctl snapshot delete` and `holdfastctl gc`"
    )]
    NoSpace {
        /// What was being done.
        doing: &'static str,
        /// The store's place.
        path: PathBuf,
    },
    /// The place of the store is there or not, but its marker is not: most likely an unmounted disk.
    #[error("the store at {path} is offline: {reason}; mount it or check the path (nothing was changed)")]
    Offline {
        /// The store's place.
        path: PathBuf,
        /// What was seen.
        reason: String,
    },
    /// The service that holds the store does not answer, or refuses.
    #[error("the store at {location} is not available: {reason}")]
    Remote {
        /// The store's URL.
        location: String,
        /// What was seen.
        reason: String,
    },
    /// The bucket answers, and its marker is missing or damaged.
    #[error("{location} has no readable {}; check the bucket and prefix", crate::MARKER)]
    Unmarked {
        /// The store's URL.
        location: String,
    },
    /// It can be read, and takes nothing.
    #[error("the store at {path} is not writable: {reason}")]
    NotWritable {
        /// The store's place.
        path: PathBuf,
        /// What was seen.
        reason: String,
    },
    /// The place cannot become a store, or another process serves it.
    #[error("{path} cannot be used as a store: {reason}")]
    Conflict {
        /// The place.
        path: PathBuf,
        /// Why not.
        reason: String,
    },
    /// The store was made by a version that this one does not know.
    #[error(
        "the store at {path} has format version {version}, but this program supports only version 1: upgrade Holdfast"
    )]
    Version {
        /// The store's place.
        path: PathBuf,
        /// What its marker says.
        version: u32,
    },
    /// A sync of a directory failed before: what the disk holds is not known until it is read anew.
    #[error(
        "the store at {path} is read-only because an earlier sync failed: check the disk, then restart the controller"
    )]
    Poisoned {
        /// The store's place.
        path: PathBuf,
    },
    /// The operating system refused.
    #[error("{doing} failed at {path}: {source}")]
    Io {
        /// What was being done.
        doing: &'static str,
        /// Where.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A worker thread died: a defect of ours.
    #[error("a storage worker terminated unexpectedly while {0}")]
    Worker(&'static str),
}

impl StoreError {
    /// Whether the operating system refused for lack of rights.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }

    /// Whether the service refuses only this object.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Unreadable { .. })
    }

    /// Whether the object is in an archive tier.
    #[must_use]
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
    #[must_use]
    pub fn is_outage(&self) -> bool {
        self.kind() == ErrorKind::Unavailable && !self.is_unreadable()
    }

    /// Whether a file server has forgotten an open file.
    pub(crate) fn is_stale(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::StaleNetworkFileHandle)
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
            Self::Conflict { .. } => ErrorKind::Conflict,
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
