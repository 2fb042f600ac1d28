//! An entry that could not be restored.

use holdfast_core::ErrorKind;

/// A path that could not be restored completely.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Path in the snapshot; bytes, not UTF-8.
    pub path: Vec<u8>,
    /// The kind of the error.
    pub kind: ErrorKind,
    pub code: Option<holdfast_core::Code>,
    /// The error message.
    pub reason: String,
    /// Advice for the operator, if there is any.
    pub hint: Option<String>,
}
