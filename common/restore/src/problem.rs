//! An entry that could not be restored.

use holdfast_core::{ErrorKind, HasKind};

/// One path that could not be brought back, or not wholly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Path in the snapshot; bytes, not UTF-8.
    pub path: Vec<u8>,
    /// The kind of what went wrong.
    pub kind: ErrorKind,
    /// What went wrong.
    pub reason: String,
    /// What helps in this case, if that is known.
    pub hint: Option<String>,
}
