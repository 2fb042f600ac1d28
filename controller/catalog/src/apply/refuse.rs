//! The refusal of a command, for each kind of error.

use super::{CommandError, Outcome};
use crate::error::Refusal;
use holdfast_core::ErrorKind;

pub(super) fn with_kind<T>(kind: ErrorKind, text: impl Into<String>) -> Outcome<T> {
    Err(CommandError::Refused(Refusal::new(kind, text)))
}

pub(super) fn invalid<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::Invalid, text)
}

pub(super) fn not_found<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::NotFound, text)
}

pub(super) fn conflict<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::Conflict, text)
}

pub(super) fn denied<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::Denied, text)
}

pub(super) fn unauthenticated<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::Unauthenticated, text)
}

pub(super) fn fenced<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::Fenced, text)
}

pub(super) fn unavailable<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::Unavailable, text)
}

pub(super) fn too_large<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::TooLarge, text)
}

pub(super) fn internal<T>(text: impl Into<String>) -> Outcome<T> {
    with_kind(ErrorKind::Internal, text)
}
