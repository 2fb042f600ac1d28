//! Finds what the selected transactions of a stream changed, and what happened to those tables meanwhile.

use super::{
    Entry, Item, StoredBase,
    decode::{self, Operation},
    layout::{Blanks, Layout},
    note::{ChangedTable, DroppedObject, Note, SkipReason, TableName},
};
use crate::{DumpError, Result};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of transactions from the first selected one to the last.
const TRANSACTIONS_MAX: usize = 4_000_000;

/// A committed transaction.
#[derive(Debug, Clone, Copy, Default)]
pub struct Transaction {
    /// The offset of its `Begin`.
    pub begin: u64,
    /// The offset of its `Commit`.
    pub commit: u64,
    /// Its ID.
    pub xid: u32,
    /// The end of its commit record.
    pub lsn: u64,
    /// The server's time of its commit.
    pub time_us: i64,
    /// Whether it is undone.
    pub is_selected: bool,
}

/// Selected transactions or, because their order is only estimated, all drops of one window.
#[derive(Debug, Default)]
pub struct Incident {
    /// The transactions from the first selected one to the last.
    pub transactions: Vec<Transaction>,
    /// The tables that the selected ones changed or dropped.
    pub tables: BTreeSet<TableName>,
    /// The tables with a change by any of the transactions that is not stored.
    pub skipped: BTreeMap<TableName, SkipReason>,
    /// The tables that the selected ones may have changed while those were not streamed. For drops, the names under which
    /// their tables may have been changed before.
    pub omitted: BTreeSet<TableName>,
    /// What was created, altered or dropped in its windows or the one before, and may belong to the same migration. The
    /// stream names only tables, so it cannot show that all of that is gone again.
    pub remnants: BTreeSet<String>,
    /// The dropped tables and columns.
    pub drops: Vec<DroppedObject>,
    /// Whether the selection also has other transactions than these drops.
    pub is_mixed: bool,
    /// Whether a `Vouch` follows it.
    pub is_vouched: bool,
    /// The fingerprint at that `Vouch`.
    pub(crate) fingerprint: String,
    /// The tables that any of the transactions truncated.
    pub(super) truncated: BTreeSet<TableName>,
    /// The tables into which the selected transactions inserted.
    inserted: BTreeSet<TableName>,
    /// The changes of definitions from the base to that `Vouch`, with the offsets of their notes.
    changed: Vec<(u64, ChangedTable)>,
}

/// The tables of an incident as a replay defines them, and whether they are altered before the incident has ended.
#[derive(Debug, Default)]
pub struct Definitions {
    /// The layouts that are known, including those of the other tables.
    pub(crate) layouts: BTreeMap<TableName, Layout>,
    /// The altered tables whose earlier columns can still be replayed.
    pub tolerated: BTreeMap<TableName, Blanks>,
    /// The other altered tables.
    pub redefined: BTreeSet<TableName>,
}

impl Incident {
    /// The selected transactions.
    pub fn selected(&self) -> impl Iterator<Item = &Transaction> {
        self.transactions
            .iter()
            .filter(|transaction| transaction.is_selected)
    }

    /// The transaction of the change at this offset, unless it was interrupted or is a repetition.
    pub fn transaction_at(&self, offset: u64) -> Option<&Transaction> {
        let index = self
            .transactions
            .partition_point(|transaction| transaction.commit < offset);
        self.transactions
            .get(index)
            .filter(|transaction| transaction.begin < offset)
    }

    /// Describes its tables for a replay that has the definitions at this offset.
    pub fn definitions(&self, base: &StoredBase, offset: u64) -> Definitions {
        let mut found = Definitions::default();
        found.layouts.extend(base.layouts.iter().cloned());
        for (at, ChangedTable { table, layout, .. }) in &self.changed {
            if *at < offset {
                found.layouts.remove(table);
                found
                    .layouts
                    .extend(layout.clone().map(|layout| (table.clone(), layout)));
                continue;
            }
            if !self.tables.contains(table) {
                continue;
            }
            let both = found.layouts.get(table).zip(layout.as_ref());
            match both.and_then(|(earlier, later)| earlier.blanks_until(later, self.inserted.contains(table)))
            {
                Some(blanks) => found
                    .tolerated
                    .entry(table.clone())
                    .or_default()
                    .extend(blanks.clone()),
                None => _ = found.redefined.insert(table.clone()),
            }
        }
        found
            .tolerated
            .retain(|table, _| !found.redefined.contains(table));
        found
    }
}

/// The transaction that is being read.
#[derive(Default)]
struct Open {
    begin: u64,
    xid: u32,
    tables: BTreeSet<TableName>,
    truncated: BTreeSet<TableName>,
    inserted: BTreeSet<TableName>,
    skipped: BTreeMap<TableName, SkipReason>,
    omitted: BTreeSet<TableName>,
    drops: Vec<DroppedObject>,
}

/// Reads the items from a base's position on.
#[derive(Default)]
pub struct IncidentSearch {
    /// The offsets of the selected commits.
    commits: BTreeSet<u64>,
    open: Open,
    /// The LSN of the last commit.
    lsn: u64,
    /// The drops of the current window, and those of the windows with a selected one.
    window: Vec<(Transaction, Vec<DroppedObject>)>,
    drops: Vec<(Transaction, Vec<DroppedObject>)>,
    /// The omitted tables that the drops of the current window note.
    aliases: BTreeSet<TableName>,
    /// The offsets of the last two `Vouch` entries before the first selected commit.
    vouches: [u64; 2],
    /// The offset of the last note on changed definitions.
    redefined_at: u64,
    found: Incident,
}

impl IncidentSearch {
    /// Starts the search for the transactions whose commits have these offsets.
    pub fn new(commits: BTreeSet<u64>) -> Self {
        Self {
            commits,
            ..Self::default()
        }
    }

    /// Adds an item. Returns whether no more are needed.
    ///
    /// # Errors
    /// `Corrupt` if a change is invalid, and `Unsupported` if there are too many transactions.
    pub fn push(&mut self, offset: u64, item: Item<'_>) -> Result<bool> {
        let is_past = self.commits.last().is_none_or(|last| offset > *last);
        match item {
            Item::Entry(Entry::Begin { xid }) => {
                self.open = Open {
                    begin: offset,
                    xid,
                    ..Open::default()
                }
            }
            Item::Entry(Entry::Change(text)) if !is_past => {
                let head = decode::head(text)?;
                let tables = head.tables.iter().map(TableName::of);
                match head.operation {
                    Operation::Truncate => self.open.truncated.extend(tables),
                    Operation::Insert => self.open.inserted.extend(tables),
                    _ => self.open.tables.extend(tables),
                }
            }
            Item::Note(Note::Skipped { table, reason }) => _ = self.open.skipped.insert(table, reason),
            Item::Note(Note::Omitted(table)) => _ = self.open.omitted.insert(table),
            Item::Note(Note::Dropped(objects)) => self.open.drops = objects,
            Item::Note(Note::Changed { fingerprint, tables }) => {
                if fingerprint != self.found.fingerprint {
                    self.redefined_at = offset;
                }
                self.found
                    .changed
                    .extend(tables.into_iter().map(|table| (offset, table)));
            }
            Item::Entry(Entry::Commit { lsn, time_us }) => self.commit(offset, lsn, time_us)?,
            Item::Entry(Entry::Vouch { fingerprint, .. }) => {
                self.end_window();
                if self.found.transactions.is_empty() {
                    self.vouches = [self.vouches[1], offset];
                }
                self.found.is_vouched = is_past;
                self.found.fingerprint = fingerprint.into();
            }
            _ => {}
        }
        Ok(self.found.is_vouched)
    }

    /// Returns the incident. It has no transactions if no commit has a selected offset.
    pub fn finish(mut self) -> Incident {
        // The range may have ended with the drop.
        self.end_window();
        if self.drops.is_empty() {
            self.add_schema_changes();
        }
        let mut found = self.found;
        if !self.drops.is_empty() {
            found.is_mixed |= found
                .transactions
                .iter()
                .any(|transaction| transaction.is_selected);
            found.is_vouched = true;
            found.transactions.clear();
            for (transaction, objects) in self.drops {
                found.transactions.push(Transaction {
                    is_selected: true,
                    ..transaction
                });
                found
                    .tables
                    .extend(objects.iter().map(|object| object.table.clone()));
                found.drops.extend(objects);
            }
        }
        found
    }

    /// Adds what the changes of the schema around the selected transactions mean for them.
    fn add_schema_changes(&mut self) {
        let [previous_window, first_window] = self.vouches;
        if self.redefined_at <= previous_window {
            return;
        }
        let found = &mut self.found;
        for (offset, changed) in found
            .changed
            .iter()
            .filter(|(offset, _)| *offset > previous_window)
        {
            found.remnants.insert(changed.table.quoted().to_owned());
            // Version 0.4.0 recorded neither layouts nor omitted changes, so this name may be a new one.
            let is_unrecorded = changed.needs_copy && changed.layout.is_none();
            if is_unrecorded && *offset > first_window && !found.tables.contains(&changed.table) {
                found.omitted.insert(changed.table.clone());
            }
        }
        if found.remnants.is_empty() {
            found.remnants.insert("the schema".into());
        }
    }

    fn commit(&mut self, commit: u64, lsn: u64, time_us: i64) -> Result<()> {
        let Open {
            begin,
            xid,
            tables,
            truncated,
            inserted,
            skipped,
            omitted,
            drops,
        } = std::mem::take(&mut self.open);
        let is_selected = self.commits.contains(&commit);
        let transaction = Transaction {
            begin,
            commit,
            xid,
            lsn,
            time_us,
            is_selected,
        };
        if !drops.is_empty() {
            self.window.push((transaction, drops));
            self.aliases.extend(omitted);
            return Ok(());
        }
        let is_within = self.commits.first() <= Some(&commit) && Some(&commit) <= self.commits.last();
        let is_repeated = lsn <= self.lsn;
        self.lsn = self.lsn.max(lsn);
        if is_repeated || !is_within {
            return Ok(());
        } else if self.found.transactions.len() == TRANSACTIONS_MAX {
            return Err(DumpError::unsupported(
                "the selection spans millions of transactions; undo shorter ranges, the newest first",
            ));
        }
        if is_selected {
            self.found.tables.extend(
                tables
                    .iter()
                    .chain(&truncated)
                    .chain(&inserted)
                    .chain(skipped.keys())
                    .cloned(),
            );
            self.found.inserted.extend(inserted);
            self.found.omitted.extend(omitted);
        }
        self.found.transactions.push(transaction);
        self.found.truncated.extend(truncated);
        self.found.skipped.extend(skipped);
        Ok(())
    }

    fn end_window(&mut self) {
        let window = std::mem::take(&mut self.window);
        let aliases = std::mem::take(&mut self.aliases);
        if window.iter().any(|(transaction, _)| transaction.is_selected) {
            self.found.is_mixed |= !self.drops.is_empty();
            self.drops.extend(window);
            self.found.omitted.extend(aliases);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN: Item<'static> = Item::Entry(Entry::Begin { xid: 1 });
    const SELECTED_LSN: u64 = 20;

    fn name(table: &str) -> TableName {
        TableName::from_key(format!("public\0{table}").as_bytes())
    }

    fn commit(lsn: u64) -> Item<'static> {
        Item::Entry(Entry::Commit { lsn, time_us: 0 })
    }

    fn vouch(fingerprint: &'static str) -> Item<'static> {
        Item::Entry(Entry::Vouch {
            lsn: 0,
            time_us: 0,
            fingerprint,
        })
    }

    fn changed(tables: &[&str], layout: Option<Layout>) -> Item<'static> {
        let tables = tables.iter().map(|table| ChangedTable {
            table: name(table),
            needs_copy: true,
            since_lsn: None,
            layout: layout.clone(),
        });
        Item::Note(Note::Changed {
            fingerprint: "new".into(),
            tables: tables.collect(),
        })
    }

    fn search(items: &[Item<'static>]) -> Incident {
        let selected = items
            .iter()
            .position(|item| *item == commit(SELECTED_LSN))
            .unwrap();
        let mut search = IncidentSearch::new([selected as u64].into());
        for (offset, item) in (0..).zip(items) {
            search.push(offset, item.clone()).unwrap();
        }
        search.finish()
    }

    #[test]
    fn only_the_omitted_tables_of_selected_transactions_count() {
        let omitted = |table: &str| Item::Note(Note::Omitted(name(table)));
        let incident = search(&[
            BEGIN,
            omitted("other"),
            commit(10),
            BEGIN,
            omitted("own"),
            commit(SELECTED_LSN),
            vouch("old"),
        ]);
        assert_eq!(Vec::from_iter(incident.omitted), [name("own")]);
    }

    #[test]
    fn a_changed_table_may_be_omitted_in_a_stream_without_layouts() {
        for (layout, count) in [(None, 1), (Some(Layout::default()), 0)] {
            let incident = search(&[
                vouch("old"),
                BEGIN,
                commit(SELECTED_LSN),
                changed(&["t"], layout),
                vouch("new"),
            ]);
            assert_eq!(incident.omitted.len(), count);
        }
    }

    #[test]
    fn a_schema_change_in_the_same_or_the_previous_window_is_a_remnant() {
        let remnants = |tables: &[&str], vouches: usize| {
            let mut items = vec![vouch("old"), changed(tables, Some(Layout::default()))];
            items.extend(vec![vouch("new"); vouches]);
            items.extend([BEGIN, commit(SELECTED_LSN), vouch("new")]);
            Vec::from_iter(search(&items).remnants)
        };
        assert_eq!(remnants(&["t"], 0), ["public.t"]);
        assert_eq!(remnants(&[], 1), ["the schema"]);
        assert!(remnants(&["t"], 2).is_empty());
    }
}
