//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "renamed or moved")]
pub use crate::{
    ChangeBaseline as Usual, FileCountBaseline as Known, RetentionCandidate as Taken,
    format_duration as words, retention_reasons as plan,
};
