//! What the snapshots contain.

use holdfast_kind::snapshots::{DataKind, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    data_kind: DataKind::Kubernetes,
    role: |settings| match settings["claims"].is_null() {
        true => Role::Other,
        false => Role::Files,
    },
    objects_dir: Some(crate::OBJECTS_DIR),
    // A source that shares its claims with other nodes can then notice a claim that has moved to a node which was
    // already read.
    run_start: |settings| match settings["claims"]["other_nodes"].is_object() {
        true => Some(&mut settings["claims"]["run_started_at"]),
        false => None,
    },
    ..Snapshots::DEFAULT
};
