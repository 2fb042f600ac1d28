//! Counts the changes of each transaction by table, and passes it to the scan that finds incidents.

use crate::restore::millis;
use holdfast_core::{StreamId, StreamPosition, UnixMillis};
use holdfast_dump::{
    Result,
    changes::{
        Entry, Item, StoredBase,
        decode::{self, Change, Value},
        note::{DroppedObject, Note, TableName},
    },
};
use holdfast_job::{event::EventId, undo::Operation, wal::Mark};
use holdfast_postgres::{Damage, DamageKind, LogicalScan, LogicalTable, LogicalTransaction, Lsn};
use std::collections::BTreeMap;

/// Maximum number of tables that are counted in one transaction, and whose size is tracked.
const TABLES_MAX: usize = 100_000;
/// Maximum number of markers of one undo. Each lists dozens of commits.
const MARKERS_MAX: usize = 200_000;

/// Reads the items of one stream.
#[derive(Default)]
pub(crate) struct Tally {
    /// Receives each transaction, with the offset of its commit as its mark.
    pub scan: LogicalScan,
    /// The markers of the undos, each with its time.
    pub undos: Vec<(String, UnixMillis)>,
    /// The approximate number of rows of each table whose size is known, by `SCHEMA.TABLE` without quotes.
    sizes: BTreeMap<String, u64>,
    /// The tables that the foreign keys of each table reference.
    references: BTreeMap<TableName, Vec<String>>,
    open: LogicalTransaction,
    /// The keys in `sizes` of the tables of the open transaction.
    keys: BTreeMap<Vec<u8>, String>,
    markers: Vec<String>,
    /// The LSN of the last commit. The server may send a transaction again.
    lsn: u64,
}

/// The mark of the commit at an offset.
pub(crate) fn mark_at(offset: u64) -> Mark {
    Mark {
        lsn: Lsn(offset),
        check: 0,
    }
}

/// The ID of the commit with a mark.
pub(crate) fn id_at(stream: StreamId, mark: Mark) -> EventId {
    EventId::Transaction(StreamPosition {
        stream,
        offset: mark.lsn.0,
    })
}

impl Tally {
    pub fn new(base: Option<&StoredBase>, scan: LogicalScan) -> Self {
        let layouts = base.into_iter().flat_map(|stored| &stored.layouts);
        Self {
            scan,
            sizes: base
                .map(|stored| stored.base.row_estimates.clone())
                .unwrap_or_default(),
            references: layouts
                .map(|(table, layout)| (table.clone(), layout.references.clone()))
                .collect(),
            ..Self::default()
        }
    }

    pub fn push(&mut self, offset: u64, item: &Item<'_>) -> Result<()> {
        match item {
            Item::Entry(Entry::Begin { xid }) => {
                self.open = LogicalTransaction {
                    xid: *xid,
                    ..LogicalTransaction::default()
                };
                self.keys.clear();
                self.markers.clear();
            }
            Item::Entry(Entry::Change(text)) => self.count(offset, text)?,
            Item::Entry(Entry::Commit { lsn, time_us }) => self.commit(offset, *lsn, millis(*time_us)),
            Item::Note(Note::Undone(marker)) if self.markers.len() < MARKERS_MAX => {
                self.markers.push(marker.clone())
            }
            Item::Note(Note::Skipped { table, .. } | Note::Omitted(table)) => {
                _ = self.table(table.quoted().as_bytes(), || table.clone())
            }
            Item::Note(Note::Changed { .. }) => self.scan.push_schema_change(mark_at(offset)),
            Item::Note(Note::Dropped(objects)) => {
                objects.iter().for_each(|object| self.add_drop(offset, object))
            }
            _ => {}
        }
        Ok(())
    }

    fn table(&mut self, quoted: &[u8], name: impl FnOnce() -> TableName) -> Option<&mut LogicalTable> {
        if !self.keys.contains_key(quoted) && self.keys.len() < TABLES_MAX {
            let name = name();
            let key = name.unquoted();
            let references = self.references.get(&name).map(Vec::as_slice).unwrap_or_default();
            let table = LogicalTable::new(self.sizes.get(&key).copied(), references);
            self.open.tables.insert(quoted.to_vec(), table);
            self.keys.insert(quoted.to_vec(), key);
        }
        self.open.tables.get_mut(quoted)
    }

    fn add_drop(&mut self, offset: u64, DroppedObject { table, column, .. }: &DroppedObject) {
        let key = table.unquoted();
        let quoted = table.quoted();
        let (kind, name, rows) = match column {
            Some(column) => (
                DamageKind::DropColumn,
                format!("{quoted}.{column}"),
                self.sizes.get(&key).copied(),
            ),
            None => (DamageKind::DropTable, quoted.to_owned(), self.sizes.remove(&key)),
        };
        self.open.drops.push(Damage {
            kind,
            name: name.into_bytes(),
            rows,
            bytes: None,
        });
        if let Some(counts) = self.table(quoted.as_bytes(), || table.clone()) {
            counts.add(Operation::SchemaChange, offset, b"");
        }
    }

    fn count(&mut self, offset: u64, text: &[u8]) -> Result<()> {
        let head = decode::head(text)?;
        let operation = match head.operation {
            decode::Operation::Insert => Operation::Insert,
            decode::Operation::Update => Operation::Update,
            decode::Operation::Delete => Operation::Delete,
            decode::Operation::Truncate => Operation::Truncate,
        };
        let row = match (operation != Operation::Insert).then(|| decode::change(text)) {
            Some(Ok(Change::Update { new: row, .. } | Change::Delete { key: row, .. })) => row,
            _ => Vec::new(),
        };
        let key: &[u8] = match row.first().map(|column| &column.value) {
            Some(Value::Text(value)) => value,
            _ => b"",
        };
        for table in &head.tables {
            if let Some(counts) = self.table(table.quoted, || TableName::of(table)) {
                counts.add(operation, offset, key);
            }
        }
        Ok(())
    }

    fn commit(&mut self, offset: u64, lsn: u64, at: UnixMillis) {
        let mut transaction = std::mem::take(&mut self.open);
        let keys = std::mem::take(&mut self.keys);
        // A drop repeats an earlier commit of its window.
        if lsn <= self.lsn && transaction.drops.is_empty() {
            return;
        } else if transaction.drops.is_empty() {
            self.lsn = lsn;
        }
        for (table, key) in transaction.tables.values().zip(keys.into_values()) {
            if let Some(rows) = table.size
                && (self.sizes.len() < TABLES_MAX || self.sizes.contains_key(&key))
            {
                self.sizes.insert(key, rows);
            }
        }
        transaction.is_undo = !self.markers.is_empty();
        self.undos
            .extend(self.markers.drain(..).map(|marker| (marker, at)));
        self.scan.push(mark_at(offset), at, transaction);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_one_incident_without_interrupted_or_repeated_transactions() {
        let mut tally = Tally::default();
        let mut offset = 0;
        let mut run = |ids: std::ops::Range<u32>, commit: Option<u64>| {
            let changes = Vec::from_iter(ids.map(|id| format!("table public.t: UPDATE: id[integer]:{id}")));
            let entries = std::iter::once(Entry::Begin { xid: 1 })
                .chain(changes.iter().map(|text| Entry::Change(text.as_bytes())))
                .chain(commit.map(|lsn| Entry::Commit { lsn, time_us: 0 }));
            for entry in entries {
                offset += 1;
                tally.push(offset, &Item::Entry(entry)).unwrap();
            }
        };
        run(0..1000, Some(8));
        run(1000..1500, None);
        run(1000..2000, Some(16));
        run(1000..2000, Some(16));
        run(2000..2700, Some(24));
        tally.scan.finish();
        let incident = tally.scan.take_summaries().pop().unwrap();
        assert_eq!((incident.transactions, incident.damage[0].rows), (3, Some(2700)));
    }
}
