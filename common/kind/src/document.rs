//! The settings of a source kind, as documents and forms specify them.

/// The settings of a source kind.
pub struct Document {}
