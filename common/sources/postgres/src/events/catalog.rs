//! The state of the system catalogs at a position in the WAL: their tuples, their committed rows, and the sizes of all
//! relation files.

use super::{
    heap::{Heap, Status},
    rows::{Constraint, Details, RelationKind, Row, SystemTable},
};
use crate::wal::body::FileId;
use crate::{
    quote::identifier_if_needed,
    version::{PAGE_LEN, PgVersion},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key under which the catalogs that all databases share are stored.
pub(super) const SHARED: u32 = 0;
/// The rows of a table with at most this many blocks are counted, because such a table may never have been analysed.
pub(super) const COUNTED_BLOCKS: u32 = 8;
/// Maximum depth of a partition hierarchy that is followed.
const PARTITION_DEPTH_MAX: usize = 32;
/// The approximate memory of a committed row, and of an entry in a map of numbers.
const ROW_MEMORY: usize = 192;
const ENTRY_MEMORY: usize = 24;

/// A change of a catalog row by a transaction. An update is a removal followed by an addition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Change {
    Removed(Row),
    Added(Row),
    /// A row that the transaction had both added and removed when the backup copied it.
    Transient(Row),
}

impl Change {
    pub(super) fn row(&self) -> &Row {
        let (Self::Removed(row) | Self::Added(row) | Self::Transient(row)) = self;
        row
    }
}

/// The catalogs of one database.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Database {
    /// The catalog files by number. A catalog has two while it is rewritten.
    pub(super) heaps: BTreeMap<u32, (SystemTable, Heap)>,
    /// The length in blocks of each relation file, by number.
    pub(super) blocks: BTreeMap<u32, u32>,
    /// The approximate number of rows in the first [`COUNTED_BLOCKS`] of a file, by file and block, where known.
    pub(super) live_rows: BTreeMap<(u32, u32), u64>,
    /// Whether every committed row is known. Otherwise, a file that has no row may still be a table.
    pub(super) is_complete: bool,
    /// Whether `CREATE DATABASE` is copying the template through the WAL.
    pub(super) is_being_copied: bool,
    rows: BTreeMap<(SystemTable, u32), Row>,
    /// The OID of the relation in each file, by the `tablespace` and `file` of its row.
    relations: BTreeMap<(u32, u32), u32>,
    /// The primary, unique and foreign keys, by the OIDs of their table and of the constraint.
    keys: BTreeMap<(u32, u32), Constraint>,
}

impl Database {
    pub(super) fn row(&self, table: SystemTable, oid: u32) -> Option<&Row> {
        self.rows.get(&(table, oid))
    }

    /// The relation that is stored in a file.
    pub(super) fn relation_in(&self, file: FileId) -> Option<&Row> {
        let oid = [file.tablespace, 0]
            .into_iter()
            .find_map(|tablespace| self.relations.get(&(tablespace, file.number)))?;
        self.row(SystemTable::Class, *oid)
    }

    /// The file of a catalog in [`SystemTable::UNMAPPED`].
    pub(super) fn file_of(&self, table: SystemTable) -> Option<u32> {
        Some(self.row(SystemTable::Class, table as u32)?.class()?.file)
    }

    /// Applies a committed change.
    pub(super) fn apply(&mut self, change: Change) {
        let (Change::Removed(row) | Change::Added(row)) = &change else {
            return;
        };
        match row.details {
            Details::Column(_) => return,
            Details::Constraint(constraint) => {
                let key = (constraint.table, row.oid);
                if matches!(change, Change::Added(_)) && (constraint.is_key || constraint.referenced != 0) {
                    self.keys.insert(key, constraint);
                } else {
                    self.keys.remove(&key);
                }
                return;
            }
            _ => {}
        }
        let key = (row.table(), row.oid);
        if let Some(class) = self.rows.remove(&key).and_then(|old| old.class()) {
            // While two relations swap their files, the other one may already have taken this entry.
            let file = (class.tablespace, class.file);
            if self.relations.get(&file) == Some(&key.1) {
                self.relations.remove(&file);
            }
        }
        if let Change::Added(row) = change {
            if let Some(class) = row.class().filter(|class| class.file != 0) {
                self.relations.insert((class.tablespace, class.file), row.oid);
            }
            self.rows.insert(key, row);
        }
    }

    /// Applies an update that takes effect without a commit: new statistics, or the invalidation of a database.
    pub(super) fn update_in_place(&mut self, updated: &Row) {
        if updated.is_invalid_database() {
            self.apply(Change::Added(updated.clone()));
        }
        if let Some(row) = self.rows.get_mut(&(SystemTable::Class, updated.oid)) {
            row.adopt_estimate(updated);
        }
    }

    /// Forgets the committed rows, because a change was missed and they may be outdated.
    pub(super) fn forget_rows(&mut self) {
        self.rows.clear();
        self.relations.clear();
        self.keys.clear();
        self.is_complete = false;
    }

    /// Determines the committed rows of a catalog file from its tuples. `resolve` looks a transaction up, and returns
    /// `Status::Unknown` if it was running. `on_running` receives the changes of such transactions.
    pub(super) fn load_rows(
        &mut self,
        file: u32,
        version: PgVersion,
        mut resolve: impl FnMut(Status, bool) -> Status,
        mut on_running: impl FnMut(u32, Change),
    ) {
        let Some((table, heap)) = self.heaps.get(&file) else {
            return;
        };
        let (mut found, mut ambiguous) = (BTreeMap::<u32, Row>::new(), BTreeSet::new());
        let mut added = Vec::new();
        for tuple in heap.tuples() {
            let Some(row) = Row::parse(*table, &tuple.data, version) else {
                continue;
            };
            match (resolve(tuple.inserted, true), resolve(tuple.deleted, false)) {
                (Status::Aborted, _) | (_, Status::Committed) => {}
                (Status::Unknown(xid), Status::Aborted) => added.push((xid, row)),
                (Status::Unknown(xid), Status::Unknown(_)) => on_running(xid, Change::Transient(row)),
                (Status::Committed, deleted) => {
                    if let Status::Unknown(xid) = deleted {
                        on_running(xid, Change::Removed(row.clone()));
                    }
                    // Pages are copied at different times, so two versions can appear to be current.
                    let oid = row.oid;
                    let identity = |row: &Row| {
                        let place = row.class().map(|class| (class.namespace, class.file));
                        (row.name.clone(), place)
                    };
                    let new = identity(&row);
                    if found
                        .insert(oid, row)
                        .is_some_and(|other| identity(&other) != new)
                    {
                        ambiguous.insert(oid);
                    }
                }
            }
        }
        for (xid, row) in added {
            on_running(xid, Change::Added(row));
        }
        for row in found.into_values().filter(|row| !ambiguous.contains(&row.oid)) {
            self.apply(Change::Added(row));
        }
    }

    /// The partitioned table at the top of a partition's hierarchy, and those on the way to it, nearest first.
    pub(super) fn ancestors<'d>(&'d self, row: &'d Row) -> impl Iterator<Item = &'d Row> {
        let parent_of = |row: &Row| {
            row.class().filter(|class| class.is_partition)?;
            match self.row(SystemTable::Inherits, row.oid)?.details {
                Details::Inherits { parent } => self.row(SystemTable::Class, parent),
                _ => None,
            }
        };
        std::iter::successors(parent_of(row), move |row| parent_of(row)).take(PARTITION_DEPTH_MAX)
    }

    /// The table under whose name the rows of this table or partition are counted.
    pub(super) fn root<'d>(&'d self, row: &'d Row) -> &'d Row {
        self.ancestors(row).last().unwrap_or(row)
    }

    /// The primary, unique and foreign keys of a table.
    pub(super) fn keys(&self, table: u32) -> impl Iterator<Item = &Constraint> {
        self.keys
            .range((table, 0)..=(table, u32::MAX))
            .map(|(_, key)| key)
    }

    /// The number of rows in a small file, if it is known for every block.
    pub(super) fn counted_rows(&self, file: u32) -> Option<u64> {
        let blocks = *self
            .blocks
            .get(&file)
            .filter(|blocks| **blocks <= COUNTED_BLOCKS)?;
        (0..blocks)
            .map(|block| self.live_rows.get(&(file, block)).copied())
            .sum()
    }

    pub(super) fn forget_counted_rows(&mut self, file: u32) {
        for block in 0..COUNTED_BLOCKS {
            self.live_rows.remove(&(file, block));
        }
    }

    /// All partitions that store rows.
    pub(super) fn leaf_partitions(&self) -> impl Iterator<Item = &Row> {
        let children = self
            .rows
            .range((SystemTable::Inherits, 0)..=(SystemTable::Inherits, u32::MAX));
        children
            .filter_map(|(_, child)| self.row(SystemTable::Class, child.oid))
            .filter(|row| {
                row.class()
                    .is_some_and(|class| class.is_partition && class.kind == RelationKind::Table)
            })
    }

    /// The sum of the planner's row estimates for a table or for all of its partitions.
    pub(super) fn estimated_rows(&self, table: &Row) -> u64 {
        let estimate = |row: &Row| row.class().map_or(0, |class| class.estimated_rows as u64);
        if table
            .class()
            .is_none_or(|class| class.kind != RelationKind::PartitionedTable)
        {
            return estimate(table);
        }
        self.leaf_partitions()
            .filter(|leaf| self.ancestors(leaf).any(|ancestor| ancestor.oid == table.oid))
            .map(estimate)
            .fold(0, u64::saturating_add)
    }

    /// The size of a table with its TOAST table.
    pub(super) fn table_bytes(&self, row: &Row) -> u64 {
        let toast = row
            .class()
            .and_then(|class| self.row(SystemTable::Class, class.toast_oid));
        let files = [Some(row), toast].into_iter().filter_map(|row| row?.class());
        bytes(files.filter_map(|class| self.blocks.get(&class.file)))
    }

    pub(super) fn bytes(&self) -> u64 {
        bytes(self.blocks.values())
    }

    /// Records that a file has at least this block.
    pub(super) fn extend(&mut self, file: u32, block: u32) {
        let blocks = self.blocks.entry(file).or_default();
        *blocks = block.saturating_add(1).max(*blocks);
    }

    /// The approximate memory in use, in bytes.
    pub(super) fn memory(&self) -> usize {
        let tuples: usize = self
            .heaps
            .values()
            .map(|(_, heap)| heap.memory() + ROW_MEMORY)
            .sum();
        let entries = self.blocks.len() + self.live_rows.len() + self.keys.len();
        tuples + (self.rows.len() + 2) * ROW_MEMORY + entries * ENTRY_MEMORY
    }
}

fn bytes<'b>(blocks: impl Iterator<Item = &'b u32>) -> u64 {
    blocks.map(|blocks| u64::from(*blocks) * PAGE_LEN as u64).sum()
}

/// The catalogs of all databases.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Catalog {
    pub(super) databases: BTreeMap<u32, Database>,
}

impl Catalog {
    pub(super) fn database(&mut self, oid: u32) -> &mut Database {
        self.databases.entry(oid).or_default()
    }

    pub(super) fn memory(&self) -> usize {
        self.databases.values().map(Database::memory).sum()
    }

    /// `DATABASE.SCHEMA.TABLE`.
    pub(super) fn table_name(&self, database: u32, row: &Row) -> Vec<u8> {
        let namespace = row.class().map_or(0, |class| class.namespace);
        let schema = self.name(database, SystemTable::Namespace, namespace, "schema");
        [
            &self.database_name(database)[..],
            &schema,
            &identifier_if_needed(&row.name),
        ]
        .join(&b'.')
    }

    pub(super) fn database_name(&self, oid: u32) -> Vec<u8> {
        self.name(SHARED, SystemTable::Database, oid, "database")
    }

    fn name(&self, database: u32, table: SystemTable, oid: u32, noun: &str) -> Vec<u8> {
        let row = self
            .databases
            .get(&database)
            .and_then(|found| found.row(table, oid));
        row.map_or_else(
            || format!("({noun} {oid})").into_bytes(),
            |row| identifier_if_needed(&row.name),
        )
    }

    /// Prepares for a `CREATE DATABASE` that logs the template's pages but not its identity. Until the new `pg_class`
    /// can be read, each file that is a followed catalog in any database is assumed to be one in the new database.
    pub(super) fn begin_copy(&mut self, oid: u32) {
        let mut copy = Database {
            is_being_copied: true,
            ..Database::default()
        };
        for template in self.databases.values() {
            for table in SystemTable::UNMAPPED {
                copy.heaps.extend(
                    template
                        .file_of(table)
                        .map(|file| (file, (table, Heap::default()))),
                );
            }
        }
        self.databases.insert(oid, copy);
    }

    /// Reads the rows of a database that was copied through the WAL.
    pub(super) fn finish_copy(&mut self, oid: u32, version: PgVersion) {
        let Some(copy) = self.databases.get_mut(&oid).filter(|copy| copy.is_being_copied) else {
            return;
        };
        copy.is_being_copied = false;
        // No transaction runs in a template, but the outcome of a recent one is unknown. Every version of a row that
        // may be current is accepted, and versions that disagree cancel each other.
        let resolve = |status, is_insert| match status {
            Status::Unknown(_) if is_insert => Status::Committed,
            Status::Unknown(_) => Status::Aborted,
            known => known,
        };
        let mut heaps = copy.heaps.iter();
        let Some(class) =
            heaps.find_map(|(file, (table, _))| (*table == SystemTable::Class).then_some(*file))
        else {
            return;
        };
        copy.load_rows(class, version, resolve, |_, _| {});
        let files = SystemTable::UNMAPPED.map(|table| (copy.file_of(table), table));
        copy.heaps.retain(|file, (table, _)| {
            *file == class || *table == SystemTable::Attribute || files.contains(&(Some(*file), *table))
        });
        for file in files.into_iter().filter_map(|(file, _)| file) {
            copy.load_rows(file, version, resolve, |_, _| {});
        }
        copy.is_complete = true;
    }
}
