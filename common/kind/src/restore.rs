//! The restore targets of a source kind, and their options.

/// How the snapshots of a source kind are restored.
pub struct Restore {}
