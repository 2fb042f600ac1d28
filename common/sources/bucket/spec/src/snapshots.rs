//! What the snapshots contain.

use holdfast_kind::snapshots::{Content, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    content: Content::Files,
    role: |_| Role::Files,
    undo_hint: Some(|restore| {
        format!(
            "to restore every object of that snapshot that the bucket lacks: {restore} --existing skip --into LOCATION \
             --into-credentials FILE"
        )
    }),
    ..Snapshots::DEFAULT
};
