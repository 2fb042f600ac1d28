//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "renamed or moved")]
pub use crate::{NeededRange as Need, SegmentRun as Run};

impl crate::DbState {
    /// Whether the server shut down cleanly, so that no WAL must be replayed before the files can be used.
    #[must_use]
    #[deprecated(since = "0.2.0", note = "Holdfast does not use it")]
    pub const fn is_clean(self) -> bool {
        matches!(self, Self::ShutDown | Self::ShutDownInRecovery)
    }
}
