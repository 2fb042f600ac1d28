//! What the snapshots contain.

use holdfast_kind::snapshots::{Content, DataKind, Measure, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    measure: Measure::Files,
    data_kind: DataKind::Files,
    content: Content::Files,
    role: |_| Role::Files,
    ..Snapshots::DEFAULT
};
