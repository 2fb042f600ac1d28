//! Parses `backup.json`, in which the agent describes a physical backup.

use crate::restore::error::PostgresError;
use holdfast_postgres::{Lsn, PgError, SegmentSize, SystemId, TimelineId};
use serde::Deserialize;

/// The supported format versions. Both have the same fields. Version 2 marks a backup of a standby, which a reader that
/// knows only version 1 could not restore.
const VERSIONS: std::ops::RangeInclusive<u64> = 1..=2;
/// The field that identifies a JSON file as a manifest. Its value is the format version.
const VERSION_FIELD: &str = "holdfast_postgres_backup";
/// Maximum number of tablespaces. Each is restored separately, and no real cluster comes close.
const TABLESPACES_MAX: usize = 10_000;
/// Maximum length of a tablespace path in bytes: PostgreSQL's MAXPGPATH without the terminator. A server does not
/// follow a longer link.
pub(super) const LOCATION_MAX: usize = 1023;

/// The metadata of a physical backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The cluster's system identifier.
    pub system_id: SystemId,
    /// Major version of the server.
    pub version: u32,
    /// The full version string that the server reported.
    pub server_version: String,
    /// Size of WAL segments.
    pub wal_segment_size: SegmentSize,
    /// Whether pages carry checksums.
    pub data_checksums: bool,
    /// The timeline of the backup.
    pub timeline: TimelineId,
    /// Where replay begins.
    pub start_lsn: Lsn,
    /// The position that replay must reach before the files are consistent.
    pub stop_lsn: Lsn,
    /// When the backup began, in milliseconds since the Unix epoch.
    pub started_at_ms: u64,
    /// All tablespaces except the two built-in ones in the data directory.
    pub tablespaces: Vec<Tablespace>,
    /// The first few blocks that already had a wrong checksum in the source cluster.
    pub damaged: Vec<DamagedBlock>,
    /// The total number of such blocks.
    pub damaged_count: u64,
    /// The number of files that are missing because they could not be read. `None` for older backups.
    pub unreadable_count: Option<u64>,
    /// Whether the administrator has accepted that unlogged tables are restored empty.
    pub omits_unlogged: bool,
}

/// A tablespace at the time of the backup.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Tablespace {
    /// Its OID, which names its tree and its link in `pg_tblspc`.
    pub oid: u32,
    /// Its name.
    pub name: String,
    /// Its original location: an absolute path, or a path relative to the data directory.
    pub location: String,
}

impl Tablespace {
    /// Whether it is outside the data directory, and therefore stored as a separate tree.
    pub fn is_outside(&self) -> bool {
        self.location.starts_with('/')
    }
}

/// A page whose checksum was persistently wrong during the backup.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct DamagedBlock {
    /// The file's path in the tree of the data directory or of a tablespace.
    pub file: String,
    /// The block number within the relation's fork.
    pub block: u64,
}

/// The JSON form of a manifest, before validation.
#[derive(Deserialize)]
struct RawManifest {
    system_id: String,
    version: u32,
    server_version: String,
    wal_segment_size: u64,
    data_checksums: bool,
    timeline: u32,
    start_lsn: String,
    stop_lsn: String,
    started_at_ms: u64,
    #[serde(default)]
    tablespaces: Vec<Tablespace>,
    #[serde(default)]
    damaged: Vec<DamagedBlock>,
    #[serde(default)]
    damaged_count: u64,
    unreadable_count: Option<u64>,
    #[serde(default)]
    omits_unlogged: bool,
}

impl Manifest {
    /// Whether files of the cluster may be missing from the snapshot. `is_partial` alone does not show that, because
    /// damaged blocks also make a snapshot partial.
    pub fn lacks_files(&self, is_partial: bool) -> bool {
        is_partial && self.unreadable_count != Some(0)
    }

    /// Parses a manifest, ignoring unknown fields. Returns `None` if the bytes are not a manifest.
    ///
    /// # Errors
    /// `Unsupported` for a newer format version; `Corrupt` for a malformed manifest.
    pub fn parse(bytes: &[u8]) -> Result<Option<Self>, PostgresError> {
        let Ok(value) = serde_json::from_slice::<serde_json::Value>(bytes) else {
            return Ok(None);
        };
        match value.get(VERSION_FIELD).and_then(serde_json::Value::as_u64) {
            None => return Ok(None),
            Some(version) if VERSIONS.contains(&version) => {}
            Some(version) => return Err(PostgresError::Newer(version)),
        }
        let raw: RawManifest = serde_json::from_value(value)
            .map_err(|error| PostgresError::bad(format!("its backup.json cannot be read: {error}")))?;
        raw.try_into().map(Some)
    }
}

impl TryFrom<RawManifest> for Manifest {
    type Error = PostgresError;
    fn try_from(raw: RawManifest) -> Result<Self, PostgresError> {
        let RawManifest {
            system_id,
            version,
            server_version,
            wal_segment_size,
            data_checksums,
            timeline,
            start_lsn,
            stop_lsn,
            started_at_ms,
            tablespaces,
            damaged,
            damaged_count,
            unreadable_count,
            omits_unlogged,
        } = raw;
        let bad = |error| PostgresError::file("backup.json", error);
        if tablespaces.len() > TABLESPACES_MAX {
            return Err(PostgresError::bad(format!(
                "it lists more than {TABLESPACES_MAX} tablespaces"
            )));
        }
        for (index, tablespace) in tablespaces.iter().enumerate() {
            if tablespaces[..index]
                .iter()
                .any(|other| other.oid == tablespace.oid)
            {
                return Err(PostgresError::bad(format!(
                    "it lists tablespace {} twice",
                    tablespace.oid
                )));
            }
            let location = &tablespace.location;
            if location.is_empty() || location.len() > LOCATION_MAX || location.contains('\0') {
                return Err(PostgresError::bad(format!(
                    "tablespace {} has no usable location",
                    tablespace.oid
                )));
            }
        }
        let (start_lsn, stop_lsn): (Lsn, Lsn) = (
            start_lsn.parse().map_err(PgError::from).map_err(bad)?,
            stop_lsn.parse().map_err(PgError::from).map_err(bad)?,
        );
        if stop_lsn < start_lsn {
            return Err(PostgresError::bad("it ends before it starts"));
        }
        Ok(Self {
            system_id: system_id.parse().map_err(PgError::from).map_err(bad)?,
            version,
            server_version,
            wal_segment_size: SegmentSize::new(wal_segment_size).map_err(bad)?,
            data_checksums,
            timeline: TimelineId::new(timeline).ok_or_else(|| PostgresError::bad("it has no timeline"))?,
            start_lsn,
            stop_lsn,
            started_at_ms,
            tablespaces,
            damaged_count: damaged_count.max(damaged.len() as u64),
            damaged,
            unreadable_count,
            omits_unlogged,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use holdfast_core::{ErrorKind, HasKind as _};
    use serde_json::{Value, json};

    pub(crate) fn example() -> Value {
        json!({
            "holdfast_postgres_backup": 1,
            "system_id": "7301234567890123456",
            "version": 15,
            "server_version": "15.18 (Debian 15.18-0+deb12u1)",
            "wal_segment_size": 16_777_216,
            "data_checksums": true,
            "timeline": 1,
            "start_lsn": "0/2000028",
            "stop_lsn": "0/2000100",
            "started_at_ms": 1_700_000_000_000_u64,
            "tablespaces": [{"oid": 16384, "name": "x", "location": "/srv/ts"}],
            "damaged": [{"file": "data/base/5/1234", "block": 17}],
            "damaged_count": 1,
            "of a later version": true,
        })
    }

    fn example_with(field: &str, value: Value) -> Vec<u8> {
        let mut example = example();
        example[field] = value;
        example.to_string().into_bytes()
    }

    #[test]
    fn example_manifest_is_parsed() {
        let manifest = Manifest::parse(example().to_string().as_bytes())
            .unwrap()
            .unwrap();
        assert_eq!(manifest.system_id, SystemId(7_301_234_567_890_123_456));
        assert_eq!(manifest.stop_lsn, Lsn(0x200_0100));
        assert_eq!(manifest.tablespaces[0].location, "/srv/ts");
        assert_eq!((manifest.damaged[0].block, manifest.damaged_count), (17, 1));
        assert!(manifest.tablespaces[0].is_outside());
    }

    #[test]
    fn other_files_are_ignored_and_bad_manifests_refused() {
        for other in [
            &b""[..],
            b"{}",
            b"[1]",
            b"{\"a\":1}",
            b"not json",
            b"{\"holdfast_postgres_backup\":\"1\"}",
        ] {
            assert_eq!(Manifest::parse(other).unwrap(), None);
        }
        assert!(
            Manifest::parse(&example_with(VERSION_FIELD, json!(2)))
                .unwrap()
                .is_some()
        );
        let newer = Manifest::parse(&example_with(VERSION_FIELD, json!(3))).unwrap_err();
        assert_eq!(newer.kind(), ErrorKind::Unsupported);
        let twice =
            json!([{"oid": 1, "name": "a", "location": "/a"}, {"oid": 1, "name": "b", "location": "/b"}]);
        for (field, value) in [
            ("system_id", json!(5)),
            ("system_id", json!("-5")),
            ("timeline", json!(0)),
            ("start_lsn", json!("0/3000000")),
            ("stop_lsn", json!("2000100")),
            ("wal_segment_size", json!(1000)),
            ("tablespaces", twice),
            ("tablespaces", json!([{"oid": 1, "name": "a", "location": ""}])),
        ] {
            let bad = Manifest::parse(&example_with(field, value.clone())).unwrap_err();
            assert_eq!(bad.kind(), ErrorKind::Corrupt, "{field} {value}");
        }
    }
}
