//! Detects a PostgreSQL backup in a snapshot, and reads and validates its metadata files.

use super::{BACKUP, DATA, Manifest, TABLESPACES, WAL};
use crate::restore::error::PostgresError;
use holdfast_core::{
    UnixMillis,
    limits::{PG_BACKUP_LABEL_MAX, PG_HISTORY_MAX, PG_TABLESPACE_MAP_MAX},
};
use holdfast_postgres::{
    BackupLabel, CONTROL_FILE_LEN, ControlFile, Segment, StandbyLimits, TimelineHistory, WalFile,
};
use holdfast_repo::EntryKind;
use holdfast_restore::{BlobOpener, Result, Snapshot};
use std::path::PathBuf;

/// Maximum size of `backup.json`. It allows for thousands of tablespaces and damaged blocks.
const MANIFEST_MAX: usize = 16 * 1024 * 1024;

/// The validated metadata of a backup: everything in the snapshot except the cluster's own files.
#[derive(Debug, Clone)]
pub struct Backup {
    /// The agent's description of the backup.
    pub manifest: Manifest,
    /// The server's `backup_label`, byte for byte.
    pub(super) label: Vec<u8>,
    /// The server's `tablespace_map`, byte for byte. `None` if there were no tablespaces.
    pub(super) map: Option<Vec<u8>>,
    /// `global/pg_control`, with a valid checksum.
    pub(super) control: Vec<u8>,
    /// The OIDs for which the data directory has tablespace symlinks.
    pub(super) links: Vec<Vec<u8>>,
    /// Whether the backup was taken from a standby. Its last WAL segment is then valid only up to the end of the
    /// backup.
    pub is_of_standby: bool,
    /// The history of the backup's timeline, as its server had it. It has no branches if it is unknown.
    pub history: TimelineHistory,
    /// The path at which the original server saw its data directory, if the manifest has it.
    pub(super) original_dir: Option<PathBuf>,
    /// Whether it was taken on a host with this one's name.
    pub(super) is_of_this_host: bool,
}

pub(super) fn is_of_this_host(snapshot: &Snapshot) -> bool {
    snapshot.root().sealed.hostname == rustix::system::uname().nodename().to_bytes()
}

impl Backup {
    /// Reads the PostgreSQL backup in a snapshot. Returns `None` for any other kind of snapshot.
    ///
    /// # Errors
    /// `Unsupported` if a newer version wrote it, `Corrupt` if it is inconsistent, or a read error.
    pub async fn find(snapshot: &Snapshot) -> Result<Option<Self>> {
        let this = snapshot.clone();
        snapshot
            .reader()
            .blocking(move |opener| Self::read(opener, &this))
            .await
    }

    /// The decoded `global/pg_control`.
    pub(super) fn control_file(&self) -> Result<ControlFile, PostgresError> {
        decode_control(&self.control)
    }

    /// When the backup's last checkpoint began on the primary, or 0 if unknown. The backup contains all earlier commits.
    pub(super) fn checkpoint_at(&self) -> UnixMillis {
        let seconds = ControlFile::decode(&self.control).map_or(0, |control| control.checkpoint.unix_secs);
        u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
    }

    /// A transaction ID, with its epoch, that was not yet assigned when the backup's last checkpoint began.
    pub fn next_xid(&self) -> Option<u64> {
        Some(self.control_file().ok()?.checkpoint.next_xid)
    }

    /// The settings that a server replaying this WAL must set at least as high as the original server did.
    pub fn standby_limits(&self) -> Option<StandbyLimits> {
        Some(self.control_file().ok()?.limits)
    }

    pub(super) fn read(opener: &mut BlobOpener, snapshot: &Snapshot) -> Result<Option<Self>> {
        let contains_tree = |path: &str| has_tree(snapshot, path);
        if !(contains_tree(DATA) && contains_tree(WAL) && contains_tree(BACKUP)) {
            return Ok(None);
        }
        let mut read_file =
            |name: &str, max| snapshot.read_small(opener, format!("{BACKUP}/{name}").as_bytes(), max);
        let Some(manifest) = read_file("backup.json", MANIFEST_MAX)? else {
            return Ok(None);
        };
        let original_dir = serde_json::from_slice::<serde_json::Value>(&manifest)
            .ok()
            .and_then(|fields| fields["data_directory"].as_str().map(PathBuf::from));
        let Some(manifest) = Manifest::parse(&manifest)? else {
            return Ok(None);
        };
        let missing = |what: &str| PostgresError::bad(format!("it has no {what}"));
        let label = read_file("backup_label", PG_BACKUP_LABEL_MAX)?.ok_or_else(|| missing("backup_label"))?;
        let map = read_file("tablespace_map", PG_TABLESPACE_MAP_MAX)?;
        let control = read_file("pg_control", CONTROL_FILE_LEN)?.ok_or_else(|| missing("pg_control"))?;
        let is_of_standby = check_label(&label, &manifest)?;
        check_control(&control, &manifest)?;
        for tablespace in manifest.tablespaces.iter().filter(|t| t.is_outside()) {
            if !contains_tree(&tablespace_tree(tablespace.oid)) {
                return Err(missing(&format!("content of tablespace {}", tablespace.name)).into());
            }
        }
        check_wal(opener, snapshot, &manifest)?;
        let path = format!("{WAL}/{}", WalFile::History(manifest.timeline));
        let history = snapshot
            .read_small(opener, path.as_bytes(), PG_HISTORY_MAX)?
            .and_then(|bytes| TimelineHistory::parse(manifest.timeline, &bytes).ok())
            .unwrap_or(TimelineHistory::root(manifest.timeline));
        let links = snapshot
            .list_blocking(opener, format!("{DATA}/pg_tblspc").as_bytes())?
            .into_iter()
            .filter(|found| matches!(found.entry.kind, EntryKind::Symlink { .. }))
            .map(|found| found.entry.name)
            .collect();
        Ok(Some(Self {
            original_dir,
            is_of_this_host: is_of_this_host(snapshot),
            manifest,
            label,
            map,
            control,
            links,
            is_of_standby,
            history,
        }))
    }
}

/// The path of a tablespace's tree.
pub(super) fn tablespace_tree(oid: u32) -> String {
    format!("{TABLESPACES}/{oid}")
}

fn has_tree(snapshot: &Snapshot, path: &str) -> bool {
    let trees = &snapshot.root().sealed.trees;
    let is_dir = |kind: &EntryKind| matches!(kind, EntryKind::Dir { .. });
    trees
        .iter()
        .any(|tree| tree.path == path.as_bytes() && is_dir(&tree.entry.kind))
}

/// Checks that the label, which determines where replay starts, belongs to this backup. Returns whether it is from a
/// standby.
fn check_label(bytes: &[u8], manifest: &Manifest) -> Result<bool, PostgresError> {
    let label = BackupLabel::parse(bytes, manifest.wal_segment_size)
        .map_err(|source| PostgresError::file("the backup's backup_label", source))?;
    if label.incremental.is_some() {
        return Err(PostgresError::bad("it is an incremental backup"));
    }
    if (label.start, label.segment.timeline()) != (manifest.start_lsn, manifest.timeline) {
        return Err(PostgresError::bad(format!(
            "its backup_label starts at {}, but its backup.json at {}",
            label.start, manifest.start_lsn
        )));
    }
    Ok(label.from_standby)
}

fn decode_control(bytes: &[u8]) -> Result<ControlFile, PostgresError> {
    ControlFile::decode(bytes).map_err(|source| PostgresError::file("the backup's pg_control", source))
}

/// Checks that the control file, which determines how a server interprets all other files, belongs to this backup.
fn check_control(bytes: &[u8], manifest: &Manifest) -> Result<(), PostgresError> {
    let control = decode_control(bytes)?;
    if control.system_id != manifest.system_id {
        return Err(PostgresError::bad(format!(
            "its pg_control belongs to cluster {}, but its backup.json to {}",
            control.system_id, manifest.system_id
        )));
    }
    if control.wal_segment_size != manifest.wal_segment_size {
        return Err(PostgresError::bad(
            "its pg_control and backup.json disagree on the WAL segment size",
        ));
    }
    if control.checkpoint.lsn < manifest.start_lsn {
        return Err(PostgresError::bad(
            "its pg_control is older than its starting checkpoint",
        ));
    }
    Ok(())
}

/// Checks that the snapshot has all WAL from the start to the end of the backup. A server needs it to reach
/// consistency.
fn check_wal(opener: &mut BlobOpener, snapshot: &Snapshot, manifest: &Manifest) -> Result<()> {
    let entries = snapshot.list_blocking(opener, WAL.as_bytes())?;
    let size = manifest.wal_segment_size;
    let needed = size.segments_between(manifest.timeline, manifest.start_lsn, manifest.stop_lsn);
    for segment in needed {
        let name = segment.to_string();
        let is_full_segment = |kind: &EntryKind| matches!(kind, EntryKind::File { size: len, .. } if *len == u64::from(size.bytes()));
        // Directory entries are sorted by name.
        let found = entries.binary_search_by(|found| found.entry.name[..].cmp(name.as_bytes()));
        if !found.is_ok_and(|at| is_full_segment(&entries[at].entry.kind)) {
            return Err(missing_segment_error(segment).into());
        }
    }
    Ok(())
}

fn missing_segment_error(segment: Segment) -> PostgresError {
    PostgresError::bad(format!(
        "its WAL segment {segment} is missing, so a server cannot start from it"
    ))
}
