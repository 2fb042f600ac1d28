//! Store objects that an offline restore cannot use, classified by remedy.

use crate::{RestoreError, error::cause::Cause};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_store::{ObjectName, StoreError};

/// A store object that was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// Its name in the store.
    pub object: String,
    /// The cause, which determines the advice.
    pub cause: Cause,
    /// The kind of the error.
    pub kind: ErrorKind,
    /// The error message.
    pub reason: String,
}

impl Refused {
    pub(super) fn new(name: &ObjectName, cause: Cause, error: &RestoreError) -> Self {
        if let RestoreError::Store(StoreError::Unreadable { reason, .. }) = error {
            return Self::by_service(name, reason.clone());
        }
        let kind = match error.kind() {
            // These errors mean that the object's content does not match its name, so it is rejected as not authentic.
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

    /// An object that the storage service refuses to return.
    pub(super) fn by_service(name: &ObjectName, reason: String) -> Self {
        Self {
            object: name.to_string(),
            cause: Cause::Inaccessible,
            kind: ErrorKind::Unavailable,
            reason,
        }
    }

    /// An object that the store should contain but does not.
    pub(super) fn missing(name: &ObjectName) -> Self {
        Self {
            object: name.to_string(),
            cause: Cause::Incomplete,
            kind: ErrorKind::NotFound,
            reason: "it is missing".into(),
        }
    }

    /// A file of a catalog backup whose records cannot be used.
    pub(super) fn catalog(name: &ObjectName) -> Self {
        Self {
            object: name.to_string(),
            cause: Cause::Damaged,
            kind: ErrorKind::Corrupt,
            reason: "this catalog backup is damaged, or continues one that is lost".into(),
        }
    }

    /// A root whose vault's keys are unavailable.
    pub(super) fn without_key(name: &ObjectName, cause: Cause) -> Self {
        Self {
            object: name.to_string(),
            cause,
            kind: ErrorKind::Denied,
            reason: format!("the keys of its vault are {}", cause.words()),
        }
    }
}
