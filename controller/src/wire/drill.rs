//! Wire conversion for the restore job of a drill.

use super::convert;
use crate::catalog::model::DrillRestoreSpec;
use holdfast_proto::v1;

/// Converts a drill's restore specification to the work of a job offer.
pub fn wire_drill_restore(spec: &DrillRestoreSpec) -> v1::DrillRestoreWork {
    convert!(spec, DrillRestoreSpec { store } => v1::DrillRestoreWork {
        plan, directory, snapshot, recovery, accept_suspect, paths, strip_prefix, options;
        stored_before: store.as_ref().map_or(0, |store| store.before),
        store: store.as_ref().map_or_else(String::new, |store| store.name.to_string()),
    })
}
