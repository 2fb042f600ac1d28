//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `restore`.
pub(crate) mod in_restore {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::restore::with_spool_hint as beside_tail;
}
