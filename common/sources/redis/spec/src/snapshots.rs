//! What the snapshots contain.

use holdfast_kind::snapshots::{Content, DataKind, Measure, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    measure: Measure::Keys,
    data_kind: DataKind::Redis,
    content: Content::Replayable,
    role: |_| Role::Database,
    ..Snapshots::DEFAULT
};
