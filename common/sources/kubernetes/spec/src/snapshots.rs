//! What the snapshots contain.

use holdfast_kind::snapshots::{DataKind, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    data_kind: DataKind::Kubernetes,
    role: |settings| match settings["claims"].is_null() {
        true => Role::Other,
        false => Role::Files,
    },
    objects_dir: Some("/kubernetes"),
    ..Snapshots::DEFAULT
};
