//! Reads WAL from the start of a backup, follows each transaction, and reports accidents when they commit.

mod commits;
#[cfg(test)]
mod tests;

use super::{
    accident::{Accident, Summary},
    backup::{self, BackupFiles, DatabaseFiles},
    burst::Lookahead,
    catalog::{COUNTED_BLOCKS, Catalog, Change, SHARED},
    classify::RowCounts,
    group::Groups,
    heap::{self, Heap},
    rows::{Details, Row, SystemTable},
    tracker::Tracker,
    versions::{self, Written},
};
use crate::wal::body::{Block, Body, FileId, OPERATION_MASK, Reader};
use crate::{
    events::mark::mark_of,
    segment::Segment,
    version::PgVersion,
    wal::{
        pages::Pages,
        records::{Record, RecordKind, Records, TRANSACTIONS},
    },
};
use holdfast_core::UnixMillis;
use holdfast_job::wal::{Lsn, Mark};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io::{self, Write},
    ops::RangeInclusive,
};

/// Resource managers.
const XLOG: u8 = 0;
const STORAGE: u8 = 2;
const DATABASE: u8 = 4;
const RELATION_MAP: u8 = 7;
const STANDBY: u8 = 8;
const HEAP2: u8 = 9;
const HEAP: u8 = 10;
const MESSAGE: u8 = 21;

/// Maximum number of bytes that are kept of a record. It allows for a commit with four million subtransactions.
const CAPTURE_MAX: usize = 16 << 20;
/// Number of bytes that are kept of a logical message. They suffice for the marker of an undo.
const MESSAGE_CAPTURE_LEN: usize = 192;
/// Maximum length of all markers of one undo.
const MARKERS_LEN_MAX: usize = 32 << 20;
/// Maximum approximate memory for catalogs and open transactions. It allows for about half a million relations.
const MEMORY_MAX: usize = 512 << 20;
/// The approximate memory of an entry in `counts` and in `changes`.
const COUNT_MEMORY: usize = 128;
const CHANGE_MEMORY: usize = 192;
/// Maximum number of a transaction's catalog changes that are searched for the row of new statistics.
const RECENT_CHANGES_MAX: usize = 4096;
/// The memory is checked once in this many WAL pages, and whenever a database is created.
const PAGES_PER_CHECK: u64 = 128;

/// Why a scan cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanEnd {
    /// WAL is missing or damaged after [`AccidentScan::position`].
    Broken,
    /// A valid record at [`AccidentScan::position`] has an unknown format.
    NotUnderstood,
    /// The catalogs and open transactions need more than the memory limit.
    OutOfMemory,
}

/// Scans consecutive segments, whose bytes are passed in through `Write`.
///
/// Between two segments, it can be serialised for the same build to continue. That omits any selection.
#[derive(Debug, Serialize, Deserialize)]
pub struct AccidentScan {
    #[serde(skip)]
    pages: Pages,
    records: Records,
    state: State,
}

#[derive(Debug, Serialize, Deserialize)]
struct State {
    version: PgVersion,
    /// The WAL range of the backup. Replay starts at its start, and the catalog is exact from its end.
    backup: RangeInclusive<Lsn>,
    threshold: Option<u64>,
    catalog: Catalog,
    /// The rows that open transactions and subtransactions have changed, by their ID.
    counts: BTreeMap<(u32, FileId), RowCounts>,
    /// Their catalog changes, by their ID and a sequence number, with the OID of the database.
    changes: BTreeMap<(u32, u64), (u32, Change)>,
    next_sequence: u64,
    /// What they have written, if there is a `tracker`.
    written: BTreeMap<(u32, FileId), Written>,
    /// The markers that they have written to identify themselves as an undo.
    open_undos: BTreeMap<u32, String>,
    /// For each database that is being dropped, the first record that a restore must not replay.
    drop_starts: BTreeMap<u32, Mark>,
    /// The oldest running and the next transaction ID in the first list of running transactions. Those between them
    /// may have changed rows before the start of the scan.
    early_xids: Option<(u32, u32)>,
    early_commits: Vec<(u32, UnixMillis)>,
    /// The start of the last record.
    position: Option<u64>,
    last_commit_at: Option<UnixMillis>,
    has_invalid_record: bool,
    has_lost_names: bool,
    end: Option<ScanEnd>,
    /// The period in which every transaction is reported.
    exhaustive: Option<RangeInclusive<UnixMillis>>,
    /// How often all rows of each small table were reported as changed.
    small_tables: BTreeMap<Vec<u8>, u32>,
    lookahead: Lookahead,
    groups: Groups,
    #[serde(skip)]
    tracker: Option<Tracker>,
    summaries: Vec<Summary>,
    undos: Vec<(String, UnixMillis)>,
}

impl AccidentScan {
    /// Creates a scan from a backup with this WAL range. A transaction that deletes or updates `threshold` rows of a
    /// table is an accident. By default, that is 1,000 rows, 100 rows that are half of the table, or 5 rows that are
    /// nearly all of it.
    pub fn new(version: PgVersion, backup: RangeInclusive<Lsn>, threshold: Option<u64>) -> Self {
        Self {
            pages: Pages::default(),
            records: Records::with_checksums(),
            state: State {
                version,
                backup,
                threshold,
                catalog: Catalog::default(),
                counts: BTreeMap::new(),
                changes: BTreeMap::new(),
                next_sequence: 0,
                drop_starts: BTreeMap::new(),
                early_xids: None,
                early_commits: Vec::new(),
                position: None,
                last_commit_at: None,
                has_invalid_record: false,
                has_lost_names: false,
                end: None,
                written: BTreeMap::new(),
                lookahead: Lookahead::default(),
                open_undos: BTreeMap::new(),
                exhaustive: None,
                small_tables: BTreeMap::new(),
                groups: Groups::default(),
                tracker: None,
                summaries: Vec::new(),
                undos: Vec::new(),
            },
        }
    }

    /// Loads the catalogs of a database from the backup. The directory `global` has the OID 0. Call this for each
    /// database before the first segment.
    pub fn load<F: BackupFiles>(
        &mut self,
        files: &mut F,
        oid: u32,
        listing: DatabaseFiles,
    ) -> Result<(), F::Error> {
        let state = &mut self.state;
        if state.end.is_none() {
            let available = MEMORY_MAX.saturating_sub(state.memory());
            let (database, running) = backup::load(files, oid, listing, state.version, available)?;
            state.catalog.databases.insert(oid, database);
            for (xid, change) in running {
                state.add_change(xid, oid, change);
            }
            state.check_memory();
        }
        Ok(())
    }

    /// Starts the next segment.
    pub fn begin(&mut self, segment: Segment) {
        self.pages = Pages::new(segment);
        self.state.has_invalid_record = false;
    }

    /// Returns the accidents that were found since the last call, in the order of their commits. This is a part of
    /// [`Self::take_summaries`], so use only one of the two.
    pub fn take_accidents(&mut self) -> Vec<Accident> {
        self.state.report_waiting(true);
        let summaries = self.take_summaries().into_iter();
        let accidents = summaries.filter(|found| found.transactions == 1 && !found.damage.is_empty());
        accidents
            .map(|found| Accident {
                stop: found.stop,
                xid: found.xid,
                at: found.at,
                damage: found.damage,
            })
            .collect()
    }

    /// Returns the ID and the commit time of each transaction since the last call that was running at the start of the
    /// backup and committed after its end. The rows that it changed before the backup were not counted.
    pub fn take_early_commits(&mut self) -> Vec<(u32, UnixMillis)> {
        std::mem::take(&mut self.state.early_commits)
    }

    /// The start of the last valid record, or else of the backup.
    pub fn position(&self) -> Lsn {
        self.state.position.map_or(*self.state.backup.start(), Lsn)
    }

    /// The time of the last commit, by the server's clock.
    pub fn last_commit_at(&self) -> Option<UnixMillis> {
        self.state.last_commit_at
    }

    /// Why the rest of the WAL is ignored, if it is.
    pub fn end(&self) -> Option<ScanEnd> {
        self.state.end
    }

    /// Whether the current segment ended at a record with a wrong checksum. That is normal only for a partial segment.
    pub fn has_invalid_record(&self) -> bool {
        self.state.has_invalid_record
    }

    /// Whether a catalog change could not be followed, so that names and dropped tables may be missing.
    pub fn has_lost_names(&self) -> bool {
        self.state.has_lost_names
    }
}

/// Writes never fail.
impl Write for AccidentScan {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let capture_len = |kind: RecordKind| match kind.manager {
            XLOG | TRANSACTIONS | STORAGE | DATABASE | RELATION_MAP | STANDBY | HEAP2 | HEAP => CAPTURE_MAX,
            MESSAGE => MESSAGE_CAPTURE_LEN,
            _ => 0,
        };
        let state = &mut self.state;
        self.pages.feed(bytes, |page, position| {
            let len = page.len() as u64;
            if position.saturating_add(len) <= state.backup.start().0 {
                return true;
            }
            if (position / len).is_multiple_of(PAGES_PER_CHECK) {
                state.check_memory();
            }
            self.records
                .parse_page(page, position, capture_len, |record| state.read(record))
                && state.end.is_none()
                && !state.has_invalid_record
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl State {
    fn memory(&self) -> usize {
        self.catalog.memory()
            + (self.counts.len() + self.drop_starts.len() + self.small_tables.len()) * COUNT_MEMORY
            + (self.changes.len() + self.open_undos.len() + self.written.len()) * CHANGE_MEMORY
            + self.written.values().map(Written::memory).sum::<usize>()
    }

    fn check_memory(&mut self) {
        self.limit_memory(MEMORY_MAX);
    }

    /// Forgets the row changes of open transactions, the largest first. Ends the scan if that does not suffice.
    fn limit_memory(&mut self, limit: usize) {
        let mut memory = self.memory();
        if memory <= limit {
            return;
        }
        let mut largest = Vec::from_iter(self.written.values_mut());
        largest.sort_by_key(|written| written.memory());
        while memory > limit
            && let Some(written) = largest.pop()
        {
            memory -= written.memory();
            written.add(None);
        }
        if memory > limit {
            self.end = Some(ScanEnd::OutOfMemory);
        }
    }

    fn read(&mut self, record: &Record) {
        if self.end.is_some() || self.has_invalid_record || record.at < self.backup.start().0 {
            return;
        }
        if !record.is_intact() {
            self.has_invalid_record = true;
        } else if self.position.is_some() && record.previous() != self.position {
            self.end = Some(ScanEnd::Broken);
        } else {
            self.position = Some(record.at);
            if self.apply(record).is_none() {
                self.end = Some(ScanEnd::NotUnderstood);
            }
        }
    }

    /// Returns `None` if the record cannot be decoded.
    fn apply(&mut self, record: &Record) -> Option<()> {
        let RecordKind { manager, info } = record.kind()?;
        if manager == MESSAGE
            && let Some((xid, marker)) = record.xid().zip(commits::undo_marker(record))
        {
            let lines = self.open_undos.entry(xid).or_default();
            if lines.len() < MARKERS_LEN_MAX {
                lines.extend([marker.as_str(), "\n"]);
            }
        }
        if !matches!(
            manager,
            XLOG | TRANSACTIONS | STORAGE | DATABASE | RELATION_MAP | STANDBY | HEAP2 | HEAP
        ) {
            return Some(());
        }
        let body = Body::parse(record.captured(), self.version)?;
        self.apply_pages(&body);
        let mut main = Reader(body.main);
        let has_copy_strategies = self.version >= PgVersion::V15;
        match (manager, info) {
            (HEAP, _) => self.apply_heap(record, info & OPERATION_MASK, &body)?,
            (HEAP2, _) if info & OPERATION_MASK == heap::MULTI_INSERT => {
                self.apply_multi_insert(record, &body)?
            }
            // A shutdown checkpoint, which also ends crash recovery, or the end of recovery at a promotion.
            (XLOG, 0x00 | 0x90) => {
                for oid in Vec::from_iter(self.drop_starts.keys().copied()) {
                    self.abandon_drop(oid, 0, self.last_commit_at.unwrap_or(0));
                }
            }
            (TRANSACTIONS, _) => self.end_transaction(record, info, &body)?,
            // `VACUUM` or `TRUNCATE` has shortened a file.
            (STORAGE, 0x20) => {
                let (blocks, file, forks) = (main.u32()?, main.file()?, main.u32()?);
                if forks & 1 != 0 {
                    self.catalog
                        .database(file.database)
                        .blocks
                        .insert(file.number, blocks);
                    if blocks == 0
                        && let Some(xid) = record.xid().filter(|xid| *xid != 0)
                    {
                        self.counts.entry((xid, file)).or_default().is_emptied = true;
                    }
                }
            }
            // `CREATE DATABASE` has copied the template's files. A move to another tablespace is logged the same way.
            (DATABASE, 0x00) => {
                let (oid, _, template) = (main.u32()?, main.u32()?, main.u32()?);
                let copy = self.catalog.database(template).clone();
                self.catalog.databases.insert(oid, copy);
                self.check_memory();
            }
            (DATABASE, 0x10) if has_copy_strategies => self.catalog.begin_copy(main.u32()?),
            (RELATION_MAP, _) => {
                let database = self.catalog.database(main.u32()?);
                if database.is_being_copied {
                    for table in [SystemTable::Class, SystemTable::Attribute] {
                        let file = table.mapped_file(body.main.get(12..)?)?;
                        database.heaps.insert(file, (table, Heap::default()));
                    }
                }
            }
            // The list of running transactions. Older ones have ended, possibly in a crash and without a record.
            (STANDBY, 0x10) => {
                let oldest = Reader::at(body.main, 16).u32()?;
                let next = Reader::at(body.main, 12).u32()?;
                self.early_xids.get_or_insert((oldest, next));
                let is_running = |xid: u32| xid.wrapping_sub(oldest).cast_signed() >= 0;
                self.counts.retain(|(xid, _), _| is_running(*xid));
                self.changes.retain(|(xid, _), _| is_running(*xid));
                self.written.retain(|(xid, _), _| is_running(*xid));
                self.open_undos.retain(|xid, _| is_running(*xid));
            }
            _ => {}
        }
        Some(())
    }

    fn heap(&mut self, file: FileId) -> Option<&mut (SystemTable, Heap)> {
        self.catalog
            .databases
            .get_mut(&file.database)?
            .heaps
            .get_mut(&file.number)
    }

    /// Applies page images and new pages.
    fn apply_pages(&mut self, body: &Body<'_>) {
        for block in &body.blocks {
            if !block.is_main_fork || !(block.is_new || block.image.is_some()) {
                continue;
            }
            let file = block.file;
            let read_page = || block.image.map_or(Some(Vec::new()), |image| image.page());
            let database = self.catalog.database(file.database);
            database.extend(file.number, block.number);
            if block.number < COUNTED_BLOCKS
                && let Some(page) = read_page()
            {
                database
                    .live_rows
                    .insert((file.number, block.number), heap::live_rows(&page));
            }
            if let Some((_, heap)) = self.heap(file) {
                let page = read_page();
                heap.set_page(block.number, page.as_deref().unwrap_or_default());
                if page.is_none() {
                    self.lose_names(file.database);
                }
            }
        }
    }

    fn lose_names(&mut self, database: u32) {
        self.catalog.database(database).forget_rows();
        self.has_lost_names = true;
    }

    fn apply_heap(&mut self, record: &Record, operation: u8, body: &Body<'_>) -> Option<()> {
        const UNDOES_INSERT: u8 = 1 << 3;
        const MOVES_TO_PARTITION: u8 = 1 << 4;
        let Some(block) = body.block(0) else {
            return Some(());
        };
        if let Some((table, _)) = self.heap(block.file) {
            // Most rows of `pg_attribute` are not kept, so an unknown tuple is normal there.
            let is_complete = *table != SystemTable::Attribute;
            if self
                .apply_to_catalog(record, block.file, operation, body)
                .is_none()
                && is_complete
            {
                self.lose_names(block.file.database);
            }
        }
        let mut counts = RowCounts::default();
        let places = versions::old_place(operation, body).map(|place| [(record.at, place); 2]);
        match operation {
            heap::INSERT => {
                counts.inserted = 1;
                self.count_rows(block, 1);
            }
            heap::DELETE => {
                match *body.main.get(7)? {
                    flags if flags & UNDOES_INSERT != 0 => counts.not_new = 1,
                    flags if flags & MOVES_TO_PARTITION != 0 => (counts.updated, counts.not_new) = (1, 1),
                    _ => (counts.deleted, counts.deletions) = (1, places),
                }
                self.count_rows(block, -1);
            }
            heap::UPDATE | heap::HOT_UPDATE => {
                (counts.updated, counts.updates) = (1, places);
                counts.last_version = versions::new_place(body).map(|place| (record.at, place));
                if let Some(old_block) = body.block(1) {
                    self.count_rows(block, 1);
                    self.count_rows(old_block, -1);
                }
            }
            _ => return Some(()),
        }
        self.add_counts(record, Some(operation), body, counts)
    }

    fn apply_multi_insert(&mut self, record: &Record, body: &Body<'_>) -> Option<()> {
        let (block, rows) = (body.block(0)?, Reader::at(body.main, 2).u16()?);
        // It is used for no other followed catalog.
        if let Some((table, heap)) = self.heap(block.file)
            && (*table != SystemTable::Attribute || heap.insert_many(body).is_none())
        {
            self.lose_names(block.file.database);
        }
        self.count_rows(block, rows.into());
        let counts = RowCounts {
            inserted: rows.into(),
            copied: rows.into(),
            ..RowCounts::default()
        };
        self.add_counts(record, None, body, counts)
    }

    /// Adjusts the number of rows in a block. An image already includes the change.
    fn count_rows(&mut self, block: &Block<'_>, change: i64) {
        if block.number < COUNTED_BLOCKS && block.image.is_none() {
            let live_rows = &mut self.catalog.database(block.file.database).live_rows;
            if let Some(rows) = live_rows.get_mut(&(block.file.number, block.number)) {
                *rows = rows.saturating_add_signed(change);
            }
        }
    }

    fn add_counts(
        &mut self,
        record: &Record,
        operation: Option<u8>,
        body: &Body<'_>,
        counts: RowCounts,
    ) -> Option<()> {
        let key = (record.xid()?, body.block(0)?.file);
        self.counts.entry(key).or_default().add(counts);
        if self.tracker.is_some() {
            let written = self.written.entry(key).or_default();
            written.add_record(record.at, key.0, operation, body);
            for block in &body.blocks {
                written.blocks.add(block.number..=block.number);
            }
        }
        Some(())
    }

    fn apply_to_catalog(
        &mut self,
        record: &Record,
        file: FileId,
        operation: u8,
        body: &Body<'_>,
    ) -> Option<()> {
        let (version, xid) = (self.version, record.xid()?);
        let (table, heap) = self.heap(file)?;
        let replaced = heap.apply(operation, body)?;
        let parse = |data: Option<Box<[u8]>>| match data {
            Some(data) => Row::parse(*table, &data, version).map(Some),
            None => Some(None),
        };
        let (old, new) = (parse(replaced.old)?, parse(replaced.new)?);
        if *table == SystemTable::Attribute && (old.is_none() || new.is_none()) {
            return Some(());
        }
        // `DROP DATABASE` does irreversible damage before it commits. It starts by marking the row as invalid or, in
        // older minor releases, by deleting it.
        match (&old, &new) {
            (None, Some(row)) if row.is_invalid_database() => {
                let known = self.catalog.database(SHARED).row(SystemTable::Database, row.oid);
                if known.is_some_and(Row::is_invalid_database) {
                    // An earlier attempt has destroyed the database.
                    self.abandon_drop(row.oid, 0, self.last_commit_at.unwrap_or(0));
                } else {
                    self.drop_starts.entry(row.oid).or_insert(mark_of(record));
                }
            }
            (Some(row), None) if row.details == (Details::Database { is_invalid: false }) => {
                self.drop_starts.insert(row.oid, mark_of(record));
            }
            _ => {}
        }
        if operation == heap::IN_PLACE {
            let new = new?;
            self.catalog.database(file.database).update_in_place(&new);
            // The row may be uncommitted, as when one transaction fills and indexes a new table. A later `ANALYZE` that
            // finds the same numbers writes no WAL.
            let own = self.changes.range_mut((xid, 0)..=(xid, u64::MAX)).rev();
            for (_, (_, change)) in own.take(RECENT_CHANGES_MAX) {
                if let Change::Added(row) = change
                    && row.adopt_estimate(&new)
                {
                    break;
                }
            }
            return Some(());
        }
        let changes = old.map(Change::Removed).into_iter().chain(new.map(Change::Added));
        changes.for_each(|change| self.add_change(xid, file.database, change));
        Some(())
    }

    fn add_change(&mut self, xid: u32, database: u32, change: Change) {
        if let Change::Added(row) = &change
            && let Some((table, file)) = row.rewritten_catalog()
        {
            let owner = if table == SystemTable::Database {
                SHARED
            } else {
                database
            };
            let heaps = &mut self.catalog.database(owner).heaps;
            heaps.entry(file).or_insert((table, Heap::default()));
        }
        self.changes.insert((xid, self.next_sequence), (database, change));
        self.next_sequence += 1;
    }
}
