//! The `backup.json` file of a PostgreSQL snapshot, which describes the backup for restores and for users.

use super::increments::Reading;
use crate::selection::pages::DamagedPage;
use holdfast_core::{Result, fault};
use holdfast_postgres::{Lsn, SystemId, TimelineId};
use serde::Serialize;

/// The format version for the backup of a primary.
const VERSION: u32 = 1;
/// The format version for the backup of a standby. Its last WAL segment is valid only up to the end of the backup. A
/// reader that does not know this would mistake it for the archived segment and miss the WAL that follows.
const STANDBY_VERSION: u32 = 2;

/// Returns the format version, which shows whether the backup was taken from a standby.
pub(super) const fn version(is_standby: bool) -> u32 {
    if is_standby { STANDBY_VERSION } else { VERSION }
}

/// The content of `backup.json`.
#[derive(Debug, Serialize)]
pub struct Manifest {
    /// The format version: 1, or 2 for the backup of a standby.
    pub holdfast_postgres_backup: u32,
    /// The cluster's system identifier.
    pub system_id: SystemId,
    /// The server's major version.
    pub version: u32,
    /// The server's full version, for display.
    pub server_version: String,
    /// The size of a WAL segment in bytes.
    pub wal_segment_size: u32,
    /// Whether pages carry checksums.
    pub data_checksums: bool,
    /// The timeline on which the backup was taken.
    pub timeline: TimelineId,
    /// The position at which WAL replay begins.
    pub start_lsn: Lsn,
    /// The position that WAL replay must reach.
    pub stop_lsn: Lsn,
    /// When the backup started, in milliseconds since 1970.
    pub started_at_ms: u64,
    /// Tablespaces outside the data directory.
    pub tablespaces: Vec<ManifestTablespace>,
    /// The first damaged pages. The list is capped.
    pub damaged: Vec<DamagedPage>,
    /// The total number of damaged pages.
    pub damaged_count: u64,
    /// The number of files and directories that are missing from the backup: unreadable paths, and links to parts of
    /// the cluster that were moved elsewhere. Older backups lack this field.
    pub unreadable_count: u64,
    /// The server's data directory. Older backups lack this field.
    pub data_directory: String,
    /// The value of `omit_unlogged`. Older backups lack this field.
    pub omits_unlogged: bool,
}

impl Manifest {
    /// Returns the file's content. `reading` is for the next backup; restores ignore it.
    pub(super) fn to_json(&self, reading: Option<Reading>) -> Result<Vec<u8>> {
        #[derive(Serialize)]
        struct Content<'m> {
            #[serde(flatten)]
            manifest: &'m Manifest,
            #[serde(skip_serializing_if = "Option::is_none")]
            reading: Option<Reading>,
        }
        let content = Content {
            manifest: self,
            reading,
        };
        serde_json::to_vec_pretty(&content).map_err(fault::internal)
    }
}

/// A tablespace, whose content is the tree `/postgresql/tablespaces/OID`.
#[derive(Debug, Serialize)]
pub struct ManifestTablespace {
    /// The tablespace's object identifier.
    pub oid: u32,
    /// The tablespace's name.
    pub name: String,
    /// The tablespace's directory at the time of the backup.
    pub location: String,
}
