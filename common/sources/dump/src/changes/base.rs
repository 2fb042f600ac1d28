//! The position of a dump in the logical stream.

use super::{layout::Layout, note::TableName, schema::Schema};
use crate::{DumpError, Result};
use holdfast_core::{ErrorKind, SnapshotId, StreamPosition};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The path of the JSON of an `Option<Base>`. Only snapshots of continuous sources have this file.
pub const BASE_PATH: &str = "/postgres-dump/base.json";
/// Maximum size of the file at [`BASE_PATH`] that is read.
pub const BASE_LEN_MAX: usize = 16 << 20;
/// Returns the JSON of [`Base::row_estimates`], without locking a table. The limit keeps the file small.
pub const ROW_ESTIMATES_QUERY: &str = "SELECT coalesce(json_object_agg(name, estimate), '{}')::text FROM (
    SELECT nspname || '.' || relname AS name, reltuples::int8 AS estimate
    FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'r' AND relpersistence = 'p' AND reltuples >= 1 AND nspname !~ '^(pg_|information_schema$)'
    ORDER BY reltuples DESC LIMIT 20000) tables";

/// Describes a dump from which the stream can be replayed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// Where a replay starts to read. It is between two transactions, and before every one that the dump lacks.
    pub position: StreamPosition,
    /// The dump contains no transaction whose commit record ends after this LSN. [`StoredBase::contains`] decides
    /// on the others.
    pub lsn: u64,
    /// The server's Unix time in microseconds, just after the dump's snapshot was taken.
    pub time_us: i64,
    /// The fingerprint of the dumped schema.
    pub fingerprint: String,
    /// The data that the stream lacks, and that a restore therefore takes from the dump: unlogged tables and large
    /// objects.
    pub from_dump: Vec<String>,
    /// The planner's estimate of the rows of each analysed table, by `SCHEMA.TABLE` without quotes. It shows whether a
    /// later change affected most of a table.
    #[serde(default)]
    pub row_estimates: BTreeMap<String, u64>,
    /// The source's snapshot before this one. A test restore replays from it.
    #[serde(default)]
    pub previous: Option<SnapshotId>,
}

impl Base {
    /// Parses the file at [`BASE_PATH`]. Returns `None` if the dump is not a base.
    ///
    /// # Errors
    /// `Corrupt` if the file is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Option<Self>> {
        Ok(StoredBase::parse(bytes)?.map(|stored| stored.base))
    }
}

/// The content of the file at [`BASE_PATH`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBase {
    /// Its position.
    #[serde(flatten)]
    pub base: Base,
    /// `None` if a replication slot exported the snapshot, which then contains every commit up to [`Base::lsn`].
    #[serde(default)]
    visible: Option<Visible>,
    /// The server's system identifier. Older dumps do not record it.
    #[serde(default)]
    pub system_id: Option<u64>,
    /// The identities of its tables. Version 0.4.0 does not record them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layouts: Vec<(TableName, Layout)>,
}

impl StoredBase {
    /// A dump of the snapshot `cut`, which determines the LSN and the time of `base`.
    pub fn new(base: Base, cut: Cut, system_id: u64, schema: &Schema) -> Self {
        let (lsn, time_us) = (cut.lsn, cut.time_us);
        Self {
            base: Base { lsn, time_us, ..base },
            visible: Some(cut.visible),
            system_id: Some(system_id),
            layouts: schema.layouts(),
        }
    }

    /// As [`Base::parse`].
    ///
    /// # Errors
    /// `Corrupt` if the file is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Option<Self>> {
        serde_json::from_slice(bytes)
            .map_err(|_| DumpError::new(ErrorKind::Corrupt, "the dump's position in the stream is invalid"))
    }

    /// Whether the dump contains the transaction `xid`, whose commit record ends at `lsn`.
    pub fn contains(&self, xid: u32, lsn: u64) -> bool {
        lsn <= self.base.lsn && self.visible.as_ref().is_none_or(|visible| visible.sees(xid))
    }
}

impl From<Base> for StoredBase {
    fn from(base: Base) -> Self {
        Self {
            base,
            visible: None,
            system_id: None,
            layouts: Vec::new(),
        }
    }
}

/// The transactions that a snapshot sees.
///
/// A commit is in the WAL before it becomes visible, so they need not be the first ones of the stream. The others still
/// hold their locks, and can therefore be applied afterwards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Visible {
    pub(super) xmax: u32,
    pub(super) running: BTreeSet<u32>,
}

impl Visible {
    /// An expression for the JSON of the current snapshot.
    pub(super) const EXPRESSION: &str = "json_build_object(
        'xmax', pg_snapshot_xmax(pg_current_snapshot())::text::int8 % 4294967296,
        'running', ARRAY(SELECT pg_snapshot_xip(pg_current_snapshot())::text::int8 % 4294967296))";

    /// Transaction IDs wrap around, so `xid` must have committed near the time of the snapshot.
    pub(super) fn sees(&self, xid: u32) -> bool {
        xid.wrapping_sub(self.xmax).cast_signed() < 0 && !self.running.contains(&xid)
    }
}

/// The position of a snapshot in the stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    pub(super) visible: Visible,
    /// Every commit that the snapshot sees ends at or before this LSN.
    pub(super) lsn: u64,
    /// The server's Unix time in microseconds, just after the snapshot was taken.
    pub(super) time_us: i64,
}

impl Cut {
    /// An expression for the JSON of the current snapshot's position. It writes an empty message to obtain an LSN,
    /// because every role that can be streamed may do that.
    pub fn expression() -> String {
        format!(
            "json_build_object('visible', {}, 'lsn', pg_logical_emit_message(false, 'holdfast', ''::text) - '0/0',
                'time_us', (extract(epoch FROM clock_timestamp()) * 1000000)::int8)",
            Visible::EXPRESSION
        )
    }
}
