//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `text`.
pub(crate) mod in_text {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::text::find_faulty_line as guilty_line;
}
