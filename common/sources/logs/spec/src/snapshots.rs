//! What the snapshots contain.

use holdfast_kind::snapshots::Snapshots;

pub(crate) const SNAPSHOTS: Snapshots = Snapshots {
    is_log: true,
    ..Snapshots::DEFAULT
};
