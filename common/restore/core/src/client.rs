//! What a source kind implements for `holdfastctl`.

/// The restores and searches of a source kind on the operator's machine.
pub trait ClientDriver: Sync {}
