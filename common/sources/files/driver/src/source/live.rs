//! Reads from file system snapshots, and finds the gaps that running servers and skipped mounts leave.

use holdfast_core::{Result, shell};
use holdfast_engine::{
    blocking::blocking,
    detect::{self, Database, find_database},
    engine::Outcome,
    selection::Selection,
    sources::{hooks::section_of, writer::SnapshotWriter},
};
use holdfast_job::gap::{Cause, Gap};
use holdfast_restore::server_files::linked_dirs;
use std::{
    collections::BTreeMap,
    ffi::OsString,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The mounts below these directories belong to the operating system.
const SYSTEM_DIRS: [&str; 7] = ["/boot", "/dev", "/efi", "/proc", "/run", "/snap", "/sys"];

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

/// Adds a gap for each directory that was read while its server was running, unless that server has its own source.
/// A pre-hook is assumed to have made the files consistent, if none changed while it was read.
pub(super) async fn add_server_gaps(writer: &SnapshotWriter<'_>, outcome: &mut Outcome) -> Result<()> {
    let context = writer.context;
    let hooks = section_of(&context.config, &context.state, writer.source);
    let busy = paths(std::mem::take(&mut outcome.busy_server_dirs));
    let dirs = match hooks.is_some_and(|hooks| hooks.pre.is_some()) {
        true => busy.clone(),
        false => paths(outcome.server_dirs.clone()),
    };
    if dirs.is_empty() {
        return Ok(());
    }
    let host = context.host_sources().await?;
    let setups = context.setups;
    let gaps = blocking(move || {
        let protected = host.protected_servers();
        let mut data_dir_of = BTreeMap::new();
        for data_dir in setups.iter().flat_map(|(_, driver)| driver.live_directories()) {
            for linked in linked_dirs(&data_dir) {
                data_dir_of.insert(linked, data_dir.clone());
            }
        }
        let gap_of = |dir: &PathBuf| {
            let real = dir.canonicalize().unwrap_or_else(|_| dir.clone());
            match data_dir_of.get(&real) {
                Some(data_dir) => (!protected.contains(data_dir)).then(|| linked_gap(dir, data_dir)),
                None if protected.contains(&real) => None,
                None => server_gap(dir, busy.contains(dir)),
            }
        };
        Ok(Vec::from_iter(dirs.iter().filter_map(gap_of)))
    });
    outcome.gaps.extend(gaps.await?);
    Ok(())
}

/// The gap of a tablespace or a separate WAL directory.
fn linked_gap(dir: &Path, data_dir: &Path) -> Gap {
    let dir = dir.to_string_lossy();
    let text = format!(
        "{dir} belongs to the PostgreSQL server that is running in {}, so its copy may be unusable; use \
         `holdfast-agent protect postgres`, exclude it, or read from a file system snapshot",
        data_dir.display()
    );
    Gap::new(Cause::RunningServer, dir, text)
}

fn server_gap(dir: &Path, is_busy: bool) -> Option<Gap> {
    let database = find_database(dir).filter(|(_, found)| found == dir);
    let (product, better_source) = match database {
        Some((database @ Database::Postgres, _)) => (database.product(), "`holdfast-agent protect postgres`"),
        Some((other, _)) => (other.product(), other.better_source()),
        None if is_busy => ("database", "a source that dumps it"),
        None => return None,
    };
    let dir = dir.to_string_lossy();
    let text = format!(
        "{dir} is the data directory of a running {product} server, so its copy may be unusable; use {better_source}, \
         exclude it, or read from a file system snapshot"
    );
    Some(Gap::new(Cause::RunningServer, dir, text))
}

/// Adds a gap for each skipped mount that may hold data, unless another source covers it.
pub(super) async fn add_mount_gaps(writer: &SnapshotWriter<'_>, outcome: &mut Outcome) -> Result<()> {
    let mut points = paths(std::mem::take(&mut outcome.remote_mounts));
    points.retain(|point| {
        !SYSTEM_DIRS.iter().any(|dir| point.starts_with(dir)) || point.starts_with("/run/media")
    });
    if points.is_empty() {
        return Ok(());
    }
    let host = writer.context.host_sources().await?;
    let uncovered = blocking(move || {
        let (roots, mounts) = (host.roots(&mut Vec::new()), detect::mounts_of("self"));
        points.retain(|point| {
            // The mount itself is not accessed, because its server may be offline.
            let parent = point.parent().and_then(|parent| parent.canonicalize().ok());
            let real =
                (parent.zip(point.file_name())).map_or_else(|| point.clone(), |(dir, name)| dir.join(name));
            !(roots.iter()).any(|root| root.includes(&real, &mounts) && (root.stores)(&real))
        });
        Ok(points)
    });
    for point in uncovered.await? {
        let point = point.to_string_lossy();
        let text = format!(
            "{point} is a network or FUSE file system that no source covers; exclude it, set `cross_mounts: true`, or run \
             `holdfast-agent protect files {}`",
            shell::word(&point)
        );
        outcome.gaps.push(Gap::new(Cause::Uncovered, point, text));
    }
    Ok(())
}

fn paths(all: Vec<Vec<u8>>) -> Vec<PathBuf> {
    all.into_iter()
        .map(|path| OsString::from_vec(path).into())
        .collect()
}
