//! What a source kind implements for discovery and `protect`.

/// Finds the data of a source kind on this host, and sets up its backups.
pub trait SetupDriver: Sync {}
