//! What the snapshots contain.

use holdfast_kind::snapshots::{DataKind, Role, Snapshots};

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    data_kind: DataKind::Command,
    // The output of a command is usually a dump.
    role: |_| Role::Database,
    ..Snapshots::DEFAULT
};
