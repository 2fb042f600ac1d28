//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `limits`.
pub(crate) mod in_limits {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::limits::WorkerGuard as Working;
}
