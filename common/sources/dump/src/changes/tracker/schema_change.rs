//! Adds the notes on the definitions that have changed within a window.

use super::{Marker, Tracker, known_tables};
use crate::changes::{
    Entry,
    difference::{Affected, Difference},
    layout::Layout,
    note::{ChangedTable, DroppedObject, Note, TableName},
    range::End,
    schema::{Schema, Table},
    window::Commit,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

impl Tracker {
    /// Moves on to the schema at a marker. Returns false if a new file of a table has yet to be explained.
    pub(super) fn follow_schema(&mut self, schema: &Arc<Schema>, marker: Marker) -> Result<bool, End> {
        let earlier = Arc::clone(&self.schema);
        let has_definitions = earlier.fingerprint != schema.fingerprint;
        let mut difference = if has_definitions {
            earlier.difference(schema)
        } else {
            Difference::new()
        };
        if has_definitions {
            self.add_indirect_effects(&earlier, schema, &mut difference);
        }
        let oids = |difference: &Difference<'_>| {
            let tables = difference
                .values()
                .flat_map(|affected| [affected.before, affected.after]);
            BTreeSet::from_iter(tables.flatten().map(|table| table.oid))
        };
        let altered = oids(&difference);
        let Some(rewritten) = self
            .files
            .unexplained(marker.number, |oid| altered.contains(&oid))
        else {
            return Ok(false);
        };
        if !has_definitions && rewritten.is_empty() && !self.window.has_unknown_table {
            return Ok(true);
        }
        let mut reason = End::SchemaChanged;
        for file in rewritten {
            if let Some(table) = schema.tables.iter().find(|table| table.oid == file.table) {
                let (before, after, xids) = (Some(table), Some(table), [file.xid].into());
                difference.insert(&table.key, Affected { before, after, xids });
                reason = if has_definitions {
                    reason
                } else {
                    End::Rewritten(table.quoted.clone())
                };
            }
        }

        let definers = BTreeSet::from_iter(difference.values().flat_map(|affected| &affected.xids).copied());
        let commits = self.window.find(&definers);
        let first_of = |affected: &Affected<'_>| {
            commits
                .iter()
                .find(|commit| affected.xids.contains(&commit.xid))
                .copied()
        };
        let tables = Vec::from_iter(difference.values().map(|affected| ChangedTable {
            table: affected.name(),
            needs_copy: affected.after.is_some_and(|table| table.is_streamed()),
            since_lsn: first_of(affected).map(|commit| commit.lsn),
            layout: affected.after.map(Layout::of),
        }));
        self.note(&Note::Changed {
            fingerprint: schema.fingerprint.clone(),
            tables: tables.clone(),
        })?;
        let remaining = BTreeMap::from_iter(schema.tables.iter().map(|table| (table.oid, table)));
        let mut drops = BTreeMap::<u64, (Commit, Vec<DroppedObject>)>::new();
        let mut aliases = BTreeSet::<Vec<u8>>::new();
        let untraced = self.untraced_names(&earlier, schema);
        let swapped = self.swapped(&earlier, schema, &difference);
        for (_, affected) in difference.iter().filter(|(key, _)| !swapped.contains(*key)) {
            let mut objects = affected.dropped(&remaining, schema);
            if let Some(table) = objects.first_mut().filter(|object| object.column.is_none()) {
                let named_by = affected.after.and_then(|successor| successor.named_by);
                let naming = first_of(affected).filter(|commit| Some(commit.xid) == named_by);
                table.replaced_at = naming.map(|commit| commit.lsn);
            }
            let Some(first) = objects.first() else { continue };
            let last_xid = self
                .tables
                .get(&first.table.key())
                .and_then(|known| known.last_xid);
            // An early date would lose values. After a late one, the replay halts at a change that lacks the column.
            let droppers = affected.column_droppers(&remaining).into_iter();
            let known = droppers
                .filter_map(|xid| self.window.latest_commit_of(xid))
                .max_by_key(|commit| commit.lsn);
            let commit = known.or_else(|| self.window.likely_drop(last_xid, &definers));
            if let Some(commit) = commit {
                if let Some(before) = affected.before {
                    let after = remaining.get(&before.oid).copied();
                    aliases.extend(self.aliases(before, after, &untraced, commit.lsn));
                }
                drops
                    .entry(commit.lsn)
                    .or_insert((commit, Vec::new()))
                    .1
                    .extend(objects);
            }
        }
        for (
            Commit {
                lsn, time_us, xid, ..
            },
            objects,
        ) in drops.into_values()
        {
            self.encoder.push(&Entry::Begin { xid });
            self.note(&Note::Dropped(objects))?;
            // The drops of a window are undone together, so the first one notes these for all.
            for key in std::mem::take(&mut aliases) {
                self.note(&Note::Omitted(TableName::from_key(&key)))?;
            }
            self.encoder.push(&Entry::Commit { lsn, time_us });
        }
        // Only a whole dump has large objects.
        if has_definitions && (earlier.has_large_objects || schema.has_large_objects) {
            return Err(End::SchemaChanged);
        }

        let period = [
            self.vouched_at,
            u64::try_from(marker.time_us / 1000).unwrap_or(0) + 1,
        ];
        self.backlog
            .note_change(period, reason.to_string(), has_definitions, &tables);
        let changed = oids(&difference);
        self.files.update(&schema.tables, |oid| changed.contains(&oid));
        if has_definitions {
            self.tables = known_tables(schema);
            self.sequences = vec![None; schema.sequences.len()];
            self.schema = Arc::clone(schema);
        }
        Ok(true)
    }

    /// The keys of the unknown tables whose changes cannot be attributed to a table that still exists.
    fn untraced_names(&self, earlier: &Schema, later: &Schema) -> BTreeSet<Vec<u8>> {
        let namers = BTreeSet::from_iter(later.tables.iter().filter_map(|table| table.named_by));
        let namings = self.window.find(&namers);
        let named_at = BTreeMap::from_iter(namings.iter().map(|commit| (commit.xid, commit.lsn)));
        let earlier_oids = BTreeSet::from_iter(earlier.tables.iter().map(|table| table.oid));
        let mut untraced = BTreeSet::from_iter(self.window.unknown_tables.keys().cloned());
        for table in &later.tables {
            let key = table.name().key();
            // The changes before a table got its name were those of another one.
            let named_lsn = table.named_by.and_then(|xid| named_at.get(&xid).copied());
            let unknown = self.window.unknown_tables.get(&key);
            if unknown.is_some_and(|unknown| named_lsn <= unknown.first_lsn) {
                untraced.remove(&key);
            }
            if let Some(name) = &table.first_name
                && *name != table.name
                && !earlier_oids.contains(&table.oid)
            {
                untraced.remove(format!("{}\0{name}", table.schema).as_bytes());
            }
        }
        untraced
    }

    /// The keys under which a table may have been changed before it or its columns were dropped, because the plugin
    /// identifies a table only by its name. `after` is the table if it remains. Otherwise, `drop_lsn` is only an
    /// estimate, so later changes count too.
    fn aliases(
        &self,
        before: &Table,
        after: Option<&Table>,
        untraced: &BTreeSet<Vec<u8>>,
        drop_lsn: u64,
    ) -> Vec<Vec<u8>> {
        let mut keys = Vec::from_iter(untraced.iter().cloned());
        let Some(after) = after else { return keys };
        if after.key == before.key && after.named_by == before.named_by {
            return Vec::new();
        }
        keys.push(after.name().key());
        keys.retain(|key| {
            let unknown = self.window.unknown_tables.get(key);
            unknown.is_some_and(|unknown| unknown.first_lsn <= Some(drop_lsn))
        });
        keys
    }

    /// The keys of the tables whose place was taken by a table that had been filled under another name, with at least as
    /// many columns and half as many rows. Such a swap is routine, unlike a table that is dropped and created again.
    fn swapped<'s>(
        &self,
        earlier: &Schema,
        later: &Schema,
        difference: &Difference<'s>,
    ) -> BTreeSet<&'s str> {
        let rows_of = |table: &Table| self.tables.get(&table.name().key()).map_or(0, |known| known.rows);
        // A table that was created and renamed within the window shows only as changes to a name that is gone.
        let mut vanished = Vec::new();
        for (key, unknown) in &self.window.unknown_tables {
            let key = hex::encode(key);
            if later.tables.iter().all(|table| table.key != key) {
                vanished.push(unknown.rows);
            }
        }
        vanished.sort_unstable();
        let mut swapped = BTreeSet::new();
        for (key, affected) in difference {
            let Some((before, after)) = affected.before.zip(affected.after) else {
                continue;
            };
            let rows_min = rows_of(before).div_ceil(2);
            let remains = later.tables.iter().any(|table| table.oid == before.oid);
            if remains || rows_min == 0 || after.columns.len() < before.columns.len() {
                continue;
            }
            let rows = match earlier.tables.iter().find(|table| table.oid == after.oid) {
                Some(renamed) => rows_of(renamed).max(after.rows),
                None => {
                    let index = vanished.iter().position(|rows| *rows >= rows_min);
                    index.map_or(0, |index| vanished.remove(index))
                }
            };
            if rows >= rows_min {
                swapped.insert(*key);
            }
        }
        swapped
    }

    /// Adds the tables that keep their columns, but whose stored rows may not fit the later definitions.
    fn add_indirect_effects<'s>(
        &self,
        earlier: &'s Schema,
        later: &'s Schema,
        difference: &mut Difference<'s>,
    ) {
        let has_new_label = later.labels.keys().any(|oid| !earlier.labels.contains_key(oid));
        let labels = BTreeSet::from_iter(later.labels.values().filter_map(|label| hex::decode(label).ok()));
        for after in later
            .tables
            .iter()
            .filter(|table| table.has_rows && !table.is_ignored)
        {
            let Some(known) = self.tables.get(&after.name().key()) else {
                continue;
            };
            let before = &earlier.tables[known.index];
            // Older rows may violate a new constraint.
            let is_older = after.is_unlogged || self.backlog.is_stale(after);
            // A new label may have had another name when it was stored.
            let has_lost_label = has_new_label && !self.window.has_only_labels(known.index, &labels);
            if has_lost_label || (is_older && before.constraints != after.constraints) {
                let (key, before, after, xids) = (&after.key, Some(before), Some(after), BTreeSet::new());
                difference.entry(key).or_insert(Affected { before, after, xids });
            }
        }
    }
}
