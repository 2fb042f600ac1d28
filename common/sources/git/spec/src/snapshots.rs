//! What the snapshots contain.

use holdfast_kind::snapshots::{Content, DataKind, Measure, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    measure: Measure::Repositories,
    data_kind: DataKind::Git,
    content: Content::Repositories,
    role: |_| Role::Files,
    ..Snapshots::DEFAULT
};
