//! Reads WAL from the start of a backup, follows each transaction, and reports accidents when they commit.

use super::{
    accident::Accident,
    backup::{self, BackupFiles, DatabaseFiles},
    catalog::{Catalog, Change, SHARED},
    classify::{RowCounts, Transaction, dropped_database},
    heap::{self, Heap},
    mark::Mark,
    record::{self, Body, FileId, OPERATION_MASK, Reader, TransactionEnd},
    rows::{Details, Row, SystemTable},
};
use crate::{
    lsn::Lsn,
    segment::Segment,
    version::PgVersion,
    wal::{
        pages::Pages,
        records::{Record, RecordKind, Records, TRANSACTIONS},
    },
};
use holdfast_core::UnixMillis;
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

/// Maximum number of bytes that are kept of a record. It allows for a commit with four million subtransactions.
const CAPTURE_MAX: usize = 16 << 20;
/// Maximum approximate memory for catalogs and open transactions. It allows for about a million relations.
const MEMORY_MAX: usize = 512 << 20;
/// The approximate memory of an entry in `counts` and in `changes`.
const COUNT_MEMORY: usize = 64;
const CHANGE_MEMORY: usize = 192;
/// The memory is checked once in this many WAL pages, and whenever a database is created.
const PAGES_PER_CHECK: u64 = 128;

/// Why a scan cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanEnd {
    /// WAL is missing or damaged after [`AccidentScan::position`].
    Broken,
    /// A valid record at [`AccidentScan::position`] has an unknown format.
    NotUnderstood,
    /// The catalogs and open transactions need more than the memory limit.
    OutOfMemory,
}

/// Scans consecutive segments, whose bytes are passed in through `Write`.
#[derive(Debug)]
pub struct AccidentScan {
    pages: Pages,
    records: Records,
    state: State,
}

#[derive(Debug)]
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
    accidents: Vec<Accident>,
}

impl AccidentScan {
    /// Creates a scan from a backup with this WAL range. A transaction that deletes or updates `threshold` rows of a
    /// table is an accident. By default, that is 1,000 rows, or 100 rows that are half of the table.
    #[must_use]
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
                accidents: Vec::new(),
            },
        }
    }

    /// Loads the catalogs of a database from the backup. The directory `global` has the OID 0. Call this for each
    /// database before the first segment.
    ///
    /// # Errors
    /// Those of `files`.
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

    /// Returns the accidents that were found since the last call, in the order of their commits.
    pub fn take_accidents(&mut self) -> Vec<Accident> {
        std::mem::take(&mut self.state.accidents)
    }

    /// Returns the ID and the commit time of each transaction since the last call that was running at the start of the
    /// backup and committed after its end. The rows that it changed before the backup were not counted.
    pub fn take_early_commits(&mut self) -> Vec<(u32, UnixMillis)> {
        std::mem::take(&mut self.state.early_commits)
    }

    /// The start of the last valid record, or else of the backup.
    #[must_use]
    pub fn position(&self) -> Lsn {
        self.state.position.map_or(*self.state.backup.start(), Lsn)
    }

    /// The time of the last commit, by the server's clock.
    #[must_use]
    pub fn last_commit_at(&self) -> Option<UnixMillis> {
        self.state.last_commit_at
    }

    /// Why the rest of the WAL is ignored, if it is.
    #[must_use]
    pub fn end(&self) -> Option<ScanEnd> {
        self.state.end
    }

    /// Whether the current segment ended at a record with a wrong checksum. That is normal only for a partial segment.
    #[must_use]
    pub fn has_invalid_record(&self) -> bool {
        self.state.has_invalid_record
    }

    /// Whether a catalog change could not be followed, so that names and dropped tables may be missing.
    #[must_use]
    pub fn has_lost_names(&self) -> bool {
        self.state.has_lost_names
    }
}

/// Writes never fail.
impl Write for AccidentScan {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let capture_len = |kind: RecordKind| match kind.manager {
            XLOG | TRANSACTIONS | STORAGE | DATABASE | RELATION_MAP | STANDBY | HEAP2 | HEAP => CAPTURE_MAX,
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
            + (self.counts.len() + self.drop_starts.len()) * COUNT_MEMORY
            + self.changes.len() * CHANGE_MEMORY
    }

    fn check_memory(&mut self) {
        if self.memory() > MEMORY_MAX {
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
            // `MULTI_INSERT` is not used for the followed catalogs.
            (HEAP2, _) if info & OPERATION_MASK == 0x50 => {
                let file = body.block(0)?.file;
                if self.heap(file).is_some() {
                    self.lose_names(file.database);
                }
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
                    let file = SystemTable::Class.mapped_file(body.main.get(12..)?)?;
                    database.heaps.insert(file, (SystemTable::Class, Heap::default()));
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
            self.catalog
                .database(file.database)
                .extend(file.number, block.number);
            if let Some((_, heap)) = self.heap(file) {
                let page = block.image.map_or(Some(Vec::new()), |image| image.page());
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
        let Some(file) = body.block(0).map(|block| block.file) else {
            return Some(());
        };
        if self.heap(file).is_some() {
            if self.apply_to_catalog(record, file, operation, body).is_none() {
                self.lose_names(file.database);
            }
            return Some(());
        }
        let (deleted, updated) = match operation {
            heap::DELETE => match *body.main.get(7)? {
                flags if flags & UNDOES_INSERT != 0 => return Some(()),
                flags if flags & MOVES_TO_PARTITION != 0 => (0, 1),
                _ => (1, 0),
            },
            heap::UPDATE | heap::HOT_UPDATE => (0, 1),
            _ => return Some(()),
        };
        let counts = self.counts.entry((record.xid()?, file)).or_default();
        counts.deleted += deleted;
        counts.updated += updated;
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
        // `DROP DATABASE` does irreversible damage before it commits. It starts by marking the row as invalid or, in
        // older minor releases, by deleting it.
        match (&old, &new) {
            (None, Some(row)) if row.is_invalid_database() => {
                let known = self.catalog.database(SHARED).row(SystemTable::Database, row.oid);
                if known.is_some_and(Row::is_invalid_database) {
                    // An earlier attempt has destroyed the database.
                    self.abandon_drop(row.oid, 0, self.last_commit_at.unwrap_or(0));
                } else {
                    self.drop_starts.entry(row.oid).or_insert(Mark::of(record));
                }
            }
            (Some(row), None) if row.details == (Details::Database { is_invalid: false }) => {
                self.drop_starts.insert(row.oid, Mark::of(record));
            }
            _ => {}
        }
        if operation == heap::IN_PLACE {
            self.catalog.database(file.database).update_in_place(&new?);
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

    fn end_transaction(&mut self, record: &Record, info: u8, body: &Body<'_>) -> Option<()> {
        let is_commit = match info & OPERATION_MASK {
            record::COMMIT | record::COMMIT_PREPARED => true,
            record::ABORT | record::ABORT_PREPARED => false,
            _ => return Some(()),
        };
        let end = TransactionEnd::parse(info, body.main, self.version)?;
        let xid = end.prepared_xid.or(record.xid())?;
        let transaction = self.take_transaction(xid, &end.children);
        let at = UnixMillis::try_from(record.time_at(0)? / 1000).unwrap_or(0);
        if is_commit {
            self.last_commit_at = Some(at);
            self.commit(transaction, xid, at, Mark::of(record));
        } else {
            for row in transaction.dropped_databases() {
                self.abandon_drop(row.oid, xid, at);
            }
        }
        for file in end.deleted_files {
            if let Some(database) = self.catalog.databases.get_mut(&file.database) {
                database.blocks.remove(&file.number);
                database.heaps.remove(&file.number);
            }
        }
        Some(())
    }

    fn take_transaction(&mut self, xid: u32, children: &[u32]) -> Transaction {
        const LAST_FILE: FileId = FileId {
            database: u32::MAX,
            number: u32::MAX,
            tablespace: u32::MAX,
        };
        let (mut transaction, mut changes) = (Transaction::default(), Vec::new());
        for xid in std::iter::once(xid).chain(children.iter().copied()) {
            let files = (xid, FileId::default())..=(xid, LAST_FILE);
            for ((_, file), counts) in self.counts.extract_if(files, |_, _| true) {
                transaction.counts.entry(file).or_default().add(counts);
            }
            changes.extend(self.changes.extract_if((xid, 0)..=(xid, u64::MAX), |_, _| true));
        }
        changes.sort_by_key(|((_, sequence), _)| *sequence);
        transaction.changes = changes.into_iter().map(|(_, change)| change).collect();
        transaction
    }

    /// Reports a `DROP DATABASE` that began but did not commit. It leaves the database unusable.
    fn abandon_drop(&mut self, oid: u32, xid: u32, at: UnixMillis) {
        if let Some(stop) = self.drop_starts.remove(&oid)
            && stop.lsn >= *self.backup.end()
        {
            let name = self.catalog.database_name(oid);
            self.accidents.push(Accident {
                stop,
                xid,
                at,
                damage: vec![dropped_database(&self.catalog, oid, name)],
            });
        }
    }

    fn commit(&mut self, transaction: Transaction, xid: u32, at: UnixMillis, commit: Mark) {
        let mut damage = transaction.damage(&self.catalog, self.threshold);
        let is_early = |(oldest, next): (u32, u32)| xid.wrapping_sub(oldest) < next.wrapping_sub(oldest);
        if commit.lsn >= *self.backup.end() && self.early_xids.is_some_and(is_early) {
            self.early_commits.push((xid, at));
        }
        let mut stop = commit;
        for row in transaction.dropped_databases() {
            match self.drop_starts.remove(&row.oid) {
                Some(start) => stop = stop.min(start),
                // This only cleans up after an interrupted command. A restore to before it would have no usable database.
                None if row.is_invalid_database() => damage.clear(),
                None => {}
            }
            self.catalog.databases.remove(&row.oid);
        }
        // Before the end of the backup, names may be from a later state, and no server can stop.
        if !damage.is_empty() && stop.lsn >= *self.backup.end() {
            self.accidents.push(Accident {
                stop,
                xid,
                at,
                damage,
            });
        }
        for (database, change) in transaction.changes {
            if let Change::Added(row) = &change
                && row.table() == SystemTable::Database
            {
                self.catalog.finish_copy(row.oid, self.version);
            }
            self.catalog.database(database).apply(change);
        }
    }
}
