//! What the snapshots of a source kind contain.

/// The properties of a source kind's snapshots.
pub struct Snapshots {}
