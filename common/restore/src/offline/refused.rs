//! Objects of a store that recovery cannot use, by what helps.

use crate::{RestoreError, error::cause::Cause};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_store::{ObjectName, StoreError};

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
