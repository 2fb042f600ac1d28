//! Turns the server's incremental backup into complete files, so that the snapshot does not depend on its parent.
//!
//! The server's description of a relation that was truncated and has grown again cannot be trusted. It leaves the
//! blocks after the truncation to the previous backup, which has their content from before the truncation. It also
//! omits changed blocks there if it happens to read its WAL summaries out of order. Both were observed with version
//! 18.6. The agent therefore looks up the truncations in the summaries, requests the affected files in full, and checks
//! the files that were truncated after that request.

use super::{
    super::{BackupContext, increments::missed_page_for_tests},
    Description, conflict, invalid_response,
};
use crate::source::session::{Session, column};
use holdfast_core::{Result, limits::CHUNK_MIN};
use holdfast_engine::engine::{ChangedBlocks, Metadata, ReceivedTree, StreamWriter};
use holdfast_postgres::{
    Fork, IncrementalFile, IncrementalFrom, Layout, Lsn, PAGE_LEN, Place, RelationId, TimelineId,
};
use std::{collections::BTreeMap, io::Read};

/// The failure after which another attempt can succeed, because it requests the file in full.
#[derive(Debug, thiserror::Error)]
#[error("a relation was truncated and has grown again")]
pub(super) struct Regrown;

/// The number of truncated relations at which an increment is abandoned. They take up to 4 MiB.
const TRUNCATIONS_MAX: usize = 100_000;

/// What the agent knows about the changes since the parent snapshot.
pub(super) struct Increment {
    /// The start of the parent snapshot.
    pub from: IncrementalFrom,
    layout: Layout,
    blocks_per_file: u32,
    /// The lowest number of blocks to which each main fork was truncated. The server always sends a relation in full if
    /// that number is zero.
    truncations: BTreeMap<RelationId, u32>,
}

impl Increment {
    /// Reads the truncations from all WAL summaries that the server has written since `from`. They must cover the WAL up
    /// to the position `to` on `timeline`.
    ///
    /// A summary begins at each checkpoint. If none begins at `from`, the server never took that backup: its virtual
    /// machine may have been reverted to an earlier state, which keeps the start time and the timeline.
    pub async fn query(
        request: &BackupContext,
        description: &Description,
        from: IncrementalFrom,
        (to, timeline): (Lsn, TimelineId),
    ) -> Result<Self> {
        let (start, end) = (from.lsn.0, to.0);
        let sql = format!(
            "WITH summaries AS (SELECT *, numrange(start_lsn - '0/0'::pg_lsn, end_lsn - '0/0'::pg_lsn) AS span \
             FROM pg_available_wal_summaries() WHERE tli = {timeline} AND end_lsn - '0/0'::pg_lsn > {start}), \
             truncations AS (SELECT reldatabase, relfilenode, min(relblocknumber)::oid AS blocks \
             FROM summaries s, pg_wal_summary_contents(s.tli, s.start_lsn, s.end_lsn) \
             WHERE is_limit_block AND relforknumber = 0 AND relblocknumber > 0 GROUP BY 1, 2 LIMIT {TRUNCATIONS_MAX}) \
             SELECT (SELECT coalesce(range_agg(span), '{{}}') @> numrange({start}, {end}) FROM summaries), \
             coalesce(array_agg(reldatabase), '{{}}'), coalesce(array_agg(relfilenode), '{{}}'), \
             coalesce(array_agg(blocks), '{{}}'), \
             (SELECT coalesce(min(lower(span)) < {start}, false) FROM summaries) FROM truncations"
        );
        let session = Session::open(&request.settings, &request.cancel).await?;
        let row = session.last_row("query the WAL summaries", &sql).await?;
        if !column::<bool>(&row, 0)? {
            return Err(conflict("its WAL summaries are incomplete"));
        }
        if column::<bool>(&row, 4)? {
            return Err(conflict("its WAL does not continue the previous backup"));
        }
        let numbers = |index: usize| column::<Vec<u32>>(&row, index);
        let relations = numbers(1)?.into_iter().zip(numbers(2)?);
        let relations = relations.map(|(database, number)| RelationId { database, number });
        let truncations: BTreeMap<RelationId, u32> = relations.zip(numbers(3)?).collect();
        if truncations.len() >= TRUNCATIONS_MAX {
            return Err(conflict("too many relations were truncated"));
        }
        Ok(Self {
            from,
            layout: Layout::new(description.server.version),
            blocks_per_file: description.format.blocks_per_file,
            truncations,
        })
    }

    /// Whether the server may send only the changed blocks of a file that has `size` bytes in the parent snapshot.
    ///
    /// Only main forks are fully logged. A small file is stored as one chunk, which cannot be patched or audited.
    pub fn accepts_changes(&self, place: Place, path: &[u8], size: u64) -> bool {
        size > CHUNK_MIN as u64
            && size.is_multiple_of(PAGE_LEN as u64)
            && self.untruncated_blocks(place, path) == Some(self.blocks_per_file)
    }

    /// Reconstructs the relation file at `path` from an incremental file of `len` bytes.
    pub fn store(
        &self,
        tree: &mut ReceivedTree,
        streams: &mut StreamWriter<'_>,
        (place, path): (Place, &[u8]),
        metadata: Metadata,
        len: u64,
        content: &mut dyn Read,
    ) -> Result<()> {
        let Some(untruncated) = self.untruncated_blocks(place, path) else {
            let path = path.escape_ascii();
            return Err(invalid_response(format!(
                "it has an incremental file for {path}, which was not requested"
            )));
        };
        let mut header = Vec::new();
        read_up_to(content, &mut header, IncrementalFile::FIXED_LEN)?;
        let header_len = IncrementalFile::header_len(&header, len)?;
        read_up_to(content, &mut header, header_len)?;
        let mut file = IncrementalFile::parse(&header, len, self.blocks_per_file)?;
        if !file.has_all_from(untruncated) {
            return Err(conflict(&Regrown.to_string()).with_source(Regrown));
        }
        let size = u64::from(file.block_count()) * PAGE_LEN as u64;
        let mut first_blocks = Vec::new();
        if let Some(index) = missed_page_for_tests().and_then(|page| file.blocks.binary_search(&page).ok()) {
            read_up_to(content, &mut first_blocks, (index + 1) * PAGE_LEN)?;
            first_blocks.truncate(index * PAGE_LEN);
            file.blocks.remove(index);
        }
        let changes = ChangedBlocks {
            numbers: &file.blocks,
            kept: file.truncation,
        };
        let mut input = first_blocks.as_slice().chain(content);
        tree.add_changed_file(streams, path, metadata, size, changes, &mut input)
    }

    /// Returns the number of blocks at the start of a file that no truncation has removed, which is `blocks_per_file` if
    /// there was none. Returns `None` unless the file is part of a main fork.
    fn untruncated_blocks(&self, place: Place, path: &[u8]) -> Option<u32> {
        let file = self.layout.relation_file(place, path)?;
        if file.fork != Fork::Main {
            return None;
        }
        let database = match str::from_utf8(path).ok()?.rsplit('/').nth(1)? {
            "global" => 0,
            name => name.parse().ok()?,
        };
        let number = file.relation;
        let limit = self.truncations.get(&RelationId { database, number });
        let first_block = file.first_block(self.blocks_per_file)?;
        let within_file = limit.map_or(u32::MAX, |limit| limit.saturating_sub(first_block));
        Some(within_file.min(self.blocks_per_file))
    }
}

/// Extends `bytes` to `len` bytes, or to the end of the input.
fn read_up_to(input: &mut dyn Read, bytes: &mut Vec<u8>, len: usize) -> Result<()> {
    let missing = len.saturating_sub(bytes.len()) as u64;
    input.take(missing).read_to_end(bytes).map_err(invalid_response)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::PgVersion;

    #[test]
    fn only_large_files_of_main_forks_before_any_truncation_are_patched() {
        let truncated = |database, number, blocks| (RelationId { database, number }, blocks);
        let increment = Increment {
            from: IncrementalFrom {
                lsn: Lsn(40),
                timeline: TimelineId::FIRST,
            },
            layout: Layout::new(PgVersion::V18),
            blocks_per_file: 1000,
            truncations: BTreeMap::from([truncated(5, 20, 1200), truncated(0, 30, 7)]),
        };
        let blocks = |path: &str| increment.untruncated_blocks(Place::DataDirectory, path.as_bytes());
        let files = [
            "base/5/20",
            "base/5/20.1",
            "base/5/20.2",
            "base/6/20.1",
            "global/30",
        ];
        assert_eq!(files.map(blocks), [1000, 200, 0, 1000, 7].map(Some));

        let accepts =
            |path: &str, size: u64| increment.accepts_changes(Place::DataDirectory, path.as_bytes(), size);
        assert!(accepts("base/5/20", 1 << 20));
        assert!(!accepts("base/5/20", 8192) && !accepts("base/5/20", (1 << 20) + 1));
        for path in [
            "base/5/20.1",
            "base/5/21_vm",
            "base/5/21_fsm",
            "base/5/21_init",
            "pg_xact/1000",
        ] {
            assert!(!accepts(path, 1 << 20), "{path}");
        }
        assert!(increment.accepts_changes(Place::Tablespace, b"PG_18_202506291/5/21", 1 << 20));
    }
}
