//! Reads a logical stream after an incident, to find the keys that were deleted and inserted again, and the tables whose
//! later changes are not all known.

use super::{
    Changes,
    catalog::Column,
    fates,
    live::Subject,
    merge::{elements, invalid_row},
};
use crate::{
    Result,
    changes::{
        Entry, Item,
        decode::{self, Change, Operation, Value},
        incident::Incident,
        layout::Layout,
        note::{ChangedTable, Note, TableName},
    },
};
use holdfast_postgres::Fate;
use std::{
    collections::{BTreeMap, HashSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
};

/// Maximum number of keys in a set.
const KEYS_MAX: usize = 1_000_000;

/// Follows the changed tables from the first transaction of an incident to the end of its stream.
pub struct LaterKeys<'i> {
    incident: &'i Incident,
    /// In the order of the subjects of the changes.
    tables: Vec<Table>,
    /// The index of each table by its current name.
    names: BTreeMap<TableName, usize>,
    /// The changes of the open transaction by that index, and whether it is an undo.
    open: BTreeMap<usize, Work>,
    is_undo: bool,
    /// The LSN of the last commit, or of the incident's first one. The server may send a transaction again.
    lsn: u64,
}

#[derive(Default)]
struct Table {
    oid: Option<u32>,
    key: Vec<Column>,
    /// Set if it was altered since.
    layout: Option<Layout>,
    work: Work,
}

#[derive(Default)]
struct Work {
    removed: Keys,
    /// The keys that were inserted after their removal.
    reused: Keys,
    has_gap: bool,
}

/// A superset of some keys, as their hashes. `None` stands for a key that is not known.
#[derive(Default)]
struct Keys {
    hashes: HashSet<u64>,
    is_all: bool,
}

impl<'i> LaterKeys<'i> {
    /// Starts with the tables of these changes.
    pub fn new(changes: &Changes, incident: &'i Incident) -> Self {
        let subjects = &changes.subjects;
        let index_of = |name: &TableName| {
            // Only the server quotes keywords.
            let plain = name.quoted().replace('"', "");
            subjects
                .iter()
                .position(|subject| subject.oid.is_some() && subject.name.replace('"', "") == plain)
        };
        let names = incident
            .tables
            .iter()
            .filter_map(|name| Some((name.clone(), index_of(name)?)));
        let tables = subjects.iter().map(|subject| Table {
            oid: subject.oid,
            key: key_indexes(subject)
                .into_iter()
                .map(|index| subject.columns[index].clone())
                .collect(),
            ..Table::default()
        });
        Self {
            incident,
            tables: tables.collect(),
            names: names.collect(),
            open: BTreeMap::new(),
            is_undo: false,
            lsn: incident.transactions.first().map_or(0, |first| first.lsn),
        }
    }

    /// Adds the next item.
    ///
    /// # Errors
    /// `Corrupt` if a change is invalid.
    pub fn push(&mut self, offset: u64, item: Item<'_>) -> Result<()> {
        let has_begun = self
            .incident
            .transactions
            .first()
            .is_some_and(|first| first.begin <= offset);
        match item {
            Item::Entry(Entry::Begin { .. }) => {
                self.open.clear();
                self.is_undo = false;
            }
            Item::Entry(Entry::Change(text)) => self.add_change(offset, text)?,
            Item::Entry(Entry::Commit { lsn, .. }) => self.commit(offset, lsn),
            Item::Note(Note::Undone(_)) => self.is_undo = true,
            Item::Note(Note::Skipped { table, .. } | Note::Omitted(table)) => {
                if let Some(&index) = self.names.get(&table) {
                    self.open.entry(index).or_default().has_gap = true;
                }
            }
            Item::Note(Note::Changed { tables, .. }) if has_begun => {
                tables.into_iter().for_each(|changed| self.alter(changed));
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the results in the changes. `has_gap` means that the stream continues elsewhere.
    ///
    /// # Errors
    /// If the spooled changes cannot be rewritten.
    pub fn finish(self, changes: &mut Changes, has_gap: bool) -> Result<()> {
        for (subject, table) in changes.subjects.iter_mut().zip(self.tables) {
            subject.has_gap |= has_gap || table.work.has_gap;
            let reused = table.work.reused;
            let is_unknown = has_gap || reused.is_all;
            if !is_unknown && reused.hashes.is_empty() {
                continue;
            }
            let indexes = key_indexes(subject);
            fates::mark(subject, |change| {
                let fields = elements(&change.new).unwrap_or_default();
                let key = indexes
                    .iter()
                    .map(|index| fields.get(*index).map(|field| value_of(field)));
                let key = hash_of(key).ok_or_else(invalid_row)?;
                Ok(if reused.hashes.contains(&key) {
                    Fate::Deleted
                } else if is_unknown {
                    Fate::Unknown
                } else {
                    Fate::Kept
                })
            })?;
        }
        Ok(())
    }

    fn add_change(&mut self, offset: u64, text: &[u8]) -> Result<()> {
        // The position of a drop is only estimated.
        let is_past = self.incident.drops.is_empty()
            && self
                .incident
                .transactions
                .last()
                .is_none_or(|last| last.commit < offset);
        let head = decode::head(text)?;
        if head.operation == Operation::Update && !head.has_old_key {
            return Ok(());
        }
        for named in &head.tables {
            let Some(&index) = self.names.get(&TableName::of(named)) else {
                continue;
            };
            let table = &self.tables[index];
            let open = self.open.entry(index).or_default();
            let inserted = match decode::change(text)? {
                Change::Insert { new, .. } => table.key_in(&new),
                Change::Update { old_key, new, .. } => {
                    let keys = old_key.and_then(|old| table.key_in(&old)).zip(table.key_in(&new));
                    let Some((old, new)) = keys.filter(|(old, new)| old != new) else {
                        continue;
                    };
                    open.removed.add(Some(old));
                    Some(new)
                }
                Change::Delete { key, .. } => {
                    open.removed.add(table.key_in(&key));
                    continue;
                }
                Change::Truncate { .. } => {
                    open.removed.add(None);
                    continue;
                }
            };
            // A key of the incident's rows can be inserted only after its removal, which the stream may have omitted.
            let follows_gap = is_past && inserted.is_some() && table.work.has_gap;
            if follows_gap || table.work.removed.may_have(inserted) || open.removed.may_have(inserted) {
                open.reused.add(inserted);
            }
        }
        Ok(())
    }

    fn commit(&mut self, offset: u64, lsn: u64) {
        let transaction = self.incident.transaction_at(offset);
        let is_other = lsn > self.lsn && !transaction.is_some_and(|found| found.is_selected);
        self.lsn = self.lsn.max(lsn);
        for (index, open) in std::mem::take(&mut self.open).into_iter().filter(|_| is_other) {
            let work = &mut self.tables[index].work;
            work.removed.append(open.removed);
            if self.is_undo {
                // It has restored the same rows.
                for key in &open.reused.hashes {
                    work.removed.hashes.remove(key);
                }
            } else {
                work.reused.append(open.reused);
                work.has_gap |= open.has_gap;
            }
        }
    }

    fn alter(&mut self, changed: ChangedTable) {
        let oid = changed.layout.as_ref().map(|layout| layout.oid);
        let Some(index) = self
            .tables
            .iter()
            .position(|table| oid.is_some() && table.oid == oid)
        else {
            return;
        };
        let table = &mut self.tables[index];
        table.layout = changed.layout;
        if self.names.get(&changed.table) != Some(&index) {
            // The stream has omitted the first changes under this name.
            table.work.has_gap = true;
            self.names.retain(|_, other| *other != index);
            self.names.insert(changed.table, index);
        }
    }
}

impl Table {
    /// The hash of the key in a row, if that has all its values.
    fn key_in(&self, row: &[decode::Column<'_>]) -> Option<u64> {
        hash_of(self.key.iter().map(|wanted| {
            let column = row.iter().find(|column| {
                let name = column.name.unquoted();
                let name = String::from_utf8_lossy(&name);
                match &self.layout {
                    Some(layout) => layout.number_of(&name) == Some(wanted.number),
                    None => name == wanted.name.as_str(),
                }
            })?;
            match &column.value {
                Value::Text(value) => Some(value.to_vec()),
                Value::Null | Value::UnchangedToast => None,
            }
        }))
    }
}

impl Keys {
    fn add(&mut self, key: Option<u64>) {
        match key.filter(|_| self.hashes.len() < KEYS_MAX) {
            Some(hash) => _ = self.hashes.insert(hash),
            None => self.is_all = true,
        }
    }

    fn append(&mut self, other: Self) {
        self.is_all |= other.is_all;
        other.hashes.into_iter().for_each(|hash| self.add(Some(hash)));
    }

    fn may_have(&self, key: Option<u64>) -> bool {
        self.is_all || key.map_or(!self.hashes.is_empty(), |hash| self.hashes.contains(&hash))
    }
}

fn key_indexes(subject: &Subject) -> Vec<usize> {
    let indexes = 0..subject.columns.len();
    indexes
        .filter(|index| subject.key.contains(&subject.columns[*index].name))
        .collect()
}

fn hash_of(values: impl Iterator<Item = Option<Vec<u8>>>) -> Option<u64> {
    let values = values.collect::<Option<Vec<_>>>()?;
    Some(BuildHasherDefault::<DefaultHasher>::default().hash_one(values))
}

/// The text of an array's element, which `COPY` has escaped again. The stream prints values with the same settings.
fn value_of(element: &[u8]) -> Vec<u8> {
    match unescape(element).as_slice() {
        [b'"', quoted @ .., b'"'] => unescape(quoted),
        plain => plain.to_vec(),
    }
}

fn unescape(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        plain.push(match (byte == b'\\').then(|| bytes.next()).flatten() {
            Some(b'b') => 0x08,
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'v') => 0x0B,
            Some(b'f') => 0x0C,
            Some(b'r') => b'\r',
            escaped => escaped.unwrap_or(byte),
        });
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spooled_value_equals_the_one_in_the_stream() {
        assert_eq!(value_of(b"7"), b"7");
        assert_eq!(value_of(br#""a\\\\n \\"b\\"\t""#), b"a\\n \"b\"\t");
    }

    #[test]
    fn a_key_is_reused_unless_an_undo_inserts_it() {
        let incident = Incident::default();
        let id = Column {
            name: "id".into(),
            number: 1,
            type_oid: 23,
            type_name: "integer".into(),
            type_modifier: -1,
        };
        let mut later = LaterKeys {
            incident: &incident,
            tables: vec![Table {
                key: vec![id],
                ..Table::default()
            }],
            names: BTreeMap::from([(TableName::from_key(b"public\0t"), 0)]),
            open: BTreeMap::new(),
            is_undo: false,
            lsn: 0,
        };
        let changes = [
            ("DELETE: id[integer]:1", false),
            ("DELETE: id[integer]:2", false),
            ("UPDATE: old-key: id[integer]:3 new-tuple: id[integer]:9", false),
            ("INSERT: id[integer]:1", false),
            ("INSERT: id[integer]:2", true),
            ("INSERT: id[integer]:3", false),
            ("INSERT: id[integer]:4", false),
        ];
        for (lsn, (change, is_undo)) in (1..).zip(changes) {
            let text = format!("table public.t: {change}");
            let mut items = vec![
                Item::Entry(Entry::Begin { xid: 1 }),
                Item::Entry(Entry::Change(text.as_bytes())),
            ];
            items.extend(is_undo.then(|| Item::Note(Note::Undone(String::new()))));
            items.push(Item::Entry(Entry::Commit { lsn, time_us: 0 }));
            for item in items {
                later.push(lsn, item).unwrap();
            }
        }
        let expected = [b"1", b"3"].map(|key| hash_of(std::iter::once(Some(key.to_vec()))).unwrap());
        assert_eq!(later.tables[0].work.reused.hashes, HashSet::from(expected));
    }
}
