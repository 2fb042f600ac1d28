//! Records what the recovery of a lost host has restored, so that the source's follower can tell it from a rollback.

use holdfast_core::{Result, SourceRef, fault};
use holdfast_net::durable;
use holdfast_redis::history::RecoveredData;
use std::path::{Path, PathBuf};

/// Maximum size of a record.
const FILE_MAX: usize = 4 << 10;

pub(crate) fn path(state_dir: &Path, source: &SourceRef) -> PathBuf {
    state_dir.join(format!("recovered-redis-{}.json", source.source))
}

/// `recovered` is `None` for data without a position in a stream. That still replaces an earlier record.
pub(crate) fn write(path: &Path, recovered: Option<RecoveredData>) -> Result<()> {
    let bytes = serde_json::to_vec(&recovered).map_err(fault::internal)?;
    Ok(durable::write(path, &bytes, durable::PRIVATE_FILE)?)
}

/// A record that cannot be read counts as absent, so that a rollback is reported.
pub(crate) fn read(state_dir: &Path, source: &SourceRef) -> Option<RecoveredData> {
    let bytes = durable::read(&path(state_dir, source), FILE_MAX).ok()?;
    serde_json::from_slice::<Option<RecoveredData>>(&bytes).ok()?
}
