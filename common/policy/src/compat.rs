//! Deprecated aliases that keep the public paths of earlier versions working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "renamed or moved")]
pub use crate::{
    ChangeBaseline as Usual, FileCountBaseline as Known, RetentionCandidate as Taken,
    format_duration as words, retention_reasons as plan,
};

impl crate::selection::Measure {
    /// The measure for a source kind, as it is named in documents.
    #[deprecated(since = "0.3.0", note = "use `holdfast_specs::snapshots(kind).measure`")]
    #[must_use]
    pub fn of_kind(kind: &str) -> Self {
        match kind {
            "files" => Self::Files,
            "postgres" => Self::None,
            "git" => Self::Repositories,
            "redis" => Self::Keys,
            _ => Self::Bytes,
        }
    }
}
