//! What the snapshots contain.

use holdfast_kind::snapshots::{Content, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    content: Content::Files,
    role: |_| Role::Files,
    undo_hint: Some(|restore| format!("to copy the files back from a directory: {restore} --to DIR")),
    ..Snapshots::DEFAULT
};
