//! What a backup does with a directory entry.

/// How the engine treats a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryAction {
    /// Back up the entry.
    Take,
    /// Store an empty directory in its place, whatever its type.
    Empty,
    /// Skip the entry.
    Leave,
}
