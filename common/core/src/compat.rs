//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `text`.
pub(crate) mod in_text {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::text::find_faulty_line as guilty_line;
}

/// Exported by `limits`.
pub(crate) mod in_limits {
    use std::time::Duration;

    /// Maximum wait before a batch of registrations is proposed.
    #[deprecated(since = "0.2.0", note = "Holdfast does not use it")]
    pub const REGISTER_BATCH_DELAY: Duration = Duration::from_millis(20);
}
