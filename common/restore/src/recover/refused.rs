//! Objects of a store that recovery cannot use, by what helps.

use crate::RestoreError;
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_store::{ObjectName, StoreError};

/// Why an object cannot be used. Where there are several, the first is to be mended first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The system does not hand it out; nothing is known of its content.
    Unreadable,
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
            RestoreError::Store(_) => Self::Unreadable,
            _ if is_short => Self::Incomplete,
            _ => Self::Damaged,
        }
    }

    /// What such objects are.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Self::Unreadable => "not readable",
            Self::OtherKit => "not for this kit",
            Self::Incomplete => "missing or cut short",
            Self::Damaged => "forged or damaged",
        }
    }

    /// What helps.
    #[must_use]
    pub fn hint(self) -> &'static str {
        match self {
            Self::Unreadable => {
                "only its owner may read a store: run this as root (sudo); if root cannot read it either, check the disk and its mount"
            }
            Self::OtherKit => {
                "use the kit of the cluster that wrote to this store last; if there was no other cluster, a stranger put them there"
            }
            Self::Incomplete => {
                "copy the store again, to its end, or use another copy; snapshots that are not marked incomplete restore from this one"
            }
            Self::Damaged => "what is listed is genuine; look for the rest in another copy of the store",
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
        let kind = match error.kind() {
            // Whatever it is, the object is not what its name says.
            ErrorKind::Invalid | ErrorKind::NotFound => ErrorKind::Denied,
            kind => kind,
        };
        let reason = match cause {
            Cause::Incomplete => "it was not copied to its end".into(),
            _ => error.to_string(),
        };
        Self {
            object: name.to_string(),
            cause,
            kind,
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
