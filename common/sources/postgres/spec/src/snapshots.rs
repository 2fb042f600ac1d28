//! What the snapshots contain.

use holdfast_kind::snapshots::{Content, DataKind, Measure, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    measure: Measure::None,
    data_kind: DataKind::Postgres,
    content: Content::Postgres,
    role: |_| Role::Database,
    ..Snapshots::DEFAULT
};
