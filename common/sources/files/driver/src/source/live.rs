//! Reads from file system snapshots, and describes the data that applications were using during a backup.

use holdfast_core::{Result, count_of};
use holdfast_engine::{
    blocking::blocking,
    detect::{Database, find_database},
    engine::Outcome,
    selection::Selection,
    sources::{hooks::section_of, writer::SnapshotWriter},
};
use holdfast_restore::shown;
use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, path::Path, sync::Arc};

/// Maximum number of bytes of a path in a note or warning.
const PATH_LEN_MAX: usize = 200;

/// Returns the selection to read: that in the source's file system snapshots, if its hooks create any.
pub(super) async fn redirected(
    writer: &SnapshotWriter<'_>,
    selection: &Arc<Selection>,
) -> Result<Arc<Selection>> {
    let (context, selection) = (writer.context, Arc::clone(selection));
    match section_of(&context.config, &context.state, writer.source) {
        Some(hooks) if !hooks.read_from.is_empty() => {
            let snapshots = hooks.read_from.clone();
            blocking(move || selection.read_from(&snapshots).map(Arc::new)).await
        }
        _ => Ok(selection),
    }
}

/// Returns a warning that names the data directories that were read while their servers were running. A pre-hook is
/// assumed to have made the files consistent.
pub(super) async fn server_warning(writer: &SnapshotWriter<'_>, outcome: &Outcome) -> Result<Option<String>> {
    let context = writer.context;
    if section_of(&context.config, &context.state, writer.source).is_some_and(|hooks| hooks.pre.is_some()) {
        return Ok(None);
    }
    let dirs = outcome.server_dirs.clone();
    let describe = |dir: &Vec<u8>| {
        let path = Path::new(OsStr::from_bytes(dir));
        let (database, _) = find_database(path).filter(|(_, found)| found == path)?;
        let better_source = match database {
            Database::Postgres => "`holdfast-agent protect postgres`",
            other => other.better_source(),
        };
        let (dir, product) = (shorten(dir), database.product());
        Some(format!(
            "{dir} is the data directory of a running {product} server (use {better_source})"
        ))
    };
    let servers: Vec<String> = blocking(move || Ok(dirs.iter().filter_map(describe).collect())).await?;
    Ok((!servers.is_empty()).then(|| {
        format!(
            "{}; such a copy may be unusable, so exclude it or read from a file system snapshot",
            servers.join(", and ")
        )
    }))
}

/// Returns a note that names the first of the `count` files that changed while they were read.
pub fn changed_files_note(outcome: &Outcome, count: u64) -> Option<String> {
    let paths: Vec<String> = outcome.changed.iter().map(|path| shorten(path)).collect();
    let more = match count.saturating_sub(paths.len() as u64) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!paths.is_empty()).then(|| {
        format!(
            "{} changed while being read, and may be inconsistent: {}{more}",
            count_of(count, "file"),
            paths.join(", ")
        )
    })
}

fn shorten(path: &[u8]) -> String {
    shown(&path[..path.len().min(PATH_LEN_MAX)])
}
