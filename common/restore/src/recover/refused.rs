//! Objects of a store that recovery cannot use, by what helps.

use crate::RestoreError;
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_store::{ObjectName, StoreError};

/// Why an object cannot be used. Where there are several, the first is to be mended first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The system does not hand it out; nothing is known of its content.
    Unreadable,
    /// The storage service refuses it, for example because it is archived.
    Inaccessible,
    /// It is whole, and no admin of this kit made it.
    OtherKit,
    /// It ends early, or what it needs is not there.
    Incomplete,
    /// It is not what its name says.
    Damaged,
}

impl Cause {
    pub(super) fn of(error: &RestoreError, is_short: bool) -> Self {
        match error {
            RestoreError::Store(StoreError::TooLarge { .. }) => Self::Damaged,
            RestoreError::Store(StoreError::NotFound(_)) => Self::Incomplete,
            RestoreError::Store(StoreError::Unreadable { .. }) => Self::Inaccessible,
            RestoreError::Store(_) => Self::Unreadable,
            _ if is_short => Self::Incomplete,
            _ => Self::Damaged,
        }
    }

    /// What such objects are.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Unreadable | Self::Inaccessible => "not readable",
            Self::OtherKit => "not for this kit",
            Self::Incomplete => "missing or truncated",
            Self::Damaged => "forged or damaged",
        }
    }

    /// What helps.
    #[must_use]
    pub fn hint(self) -> &'static str {
        match self {
            Self::Unreadable => {
                "only a store's owner can read it: run this as root (sudo); if that also fails, check the disk and its mount"
            }
            Self::Inaccessible => {
                "have the provider restore archived objects or correct their permissions, or use another store; snapshots that are listed and not marked incomplete can be restored"
            }
            Self::OtherKit => {
                "use the kit of the cluster that last wrote to this store; if there was no other cluster, someone else added these objects"
            }
            Self::Incomplete => {
                "copy the store again in full, or use another store; snapshots that are not marked incomplete can be restored"
            }
            Self::Damaged => "the listed snapshots are authentic; recover the others from another store",
        }
    }
}

/// An object of the store that is not believed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// Its name in the store.
    pub object: String,
    /// What helps follows from this.
    pub cause: Cause,
    /// The kind of the reason.
    pub kind: ErrorKind,
    /// Why.
    pub reason: String,
}

impl Refused {
    pub(super) fn new(name: &ObjectName, cause: Cause, error: &RestoreError) -> Self {
        if let RestoreError::Store(StoreError::Unreadable { reason, .. }) = error {
            return Self::by_service(name, reason.clone());
        }
        let kind = match error.kind() {
            // Whatever it is, the object is not what its name says.
            ErrorKind::Invalid | ErrorKind::NotFound => ErrorKind::Denied,
            kind => kind,
        };
        let reason = match cause {
            Cause::Incomplete => "it is truncated".into(),
            _ => error.to_string(),
        };
        Self {
            object: name.to_string(),
            cause,
            kind,
            reason,
        }
    }

    /// An object that the storage service refuses.
    pub(super) fn by_service(name: &ObjectName, reason: String) -> Self {
        Self {
            object: name.to_string(),
            cause: Cause::Inaccessible,
            kind: ErrorKind::Unavailable,
            reason,
        }
    }

    /// A root of a vault whose keys could not be had.
    pub(super) fn without_key(name: &ObjectName, cause: Cause) -> Self {
        Self {
            object: name.to_string(),
            cause,
            kind: ErrorKind::Denied,
            reason: format!("the keys of its vault are {}", cause.words()),
        }
    }
}
