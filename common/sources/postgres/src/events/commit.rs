//! Describes a committed transaction by the tables that it changed, and decides which row changes are damage.

use super::{
    accident::{Damage, DamageKind},
    catalog::{Catalog, Database, SHARED},
    classify::{Histories, RowCounts, Transaction, dropped_database, estimated_rows, lost_tables},
    columns::column_changes,
    rows::{Details, FIRST_USER_OID, Persistence, RelationKind, Row, SystemTable},
    versions::Written,
};
use crate::quote::identifier_if_needed;
use holdfast_core::UnixMillis;
use holdfast_job::wal::Mark;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// By default, this many rows of one table are a mass change.
const MASS_ROWS: u64 = 1000;
/// By default, this many rows are also a mass change if they are at least half of the table.
pub(super) const LARGE_PART_ROWS: u64 = 100;
/// By default, this many rows are also a mass change if they are nine tenths of the table. Applications commonly change
/// fewer.
pub(super) const FEW_ROWS: u64 = 5;

/// A dropped object loses its rows in `pg_depend`. Schemas and publications have none there, only their own.
const OBJECT_CATALOGS: [u32; 3] = [2608, 2615, 6104];
/// The catalogs of large objects and of statistics.
const DATA_CATALOGS: [u32; 4] = [2613, 2995, 2619, 3429];

/// What happened to each table, by its qualified name. Partitions count for their top table.
pub(super) type Tables = BTreeMap<Vec<u8>, TableChange>;
/// The tables whose definition changed, by OID. A table that the transaction created has the rows that it inserted.
pub(super) type Redefined = BTreeMap<u32, Option<RowCounts>>;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct TableChange {
    /// Zero in a logical stream, and if the table is unknown.
    pub(super) oid: u32,
    pub(super) rows: RowCounts,
    /// The approximate number of rows before the change, or zero if unknown.
    pub(super) size: u64,
    pub(super) is_created: bool,
    pub(super) is_dropped: bool,
    pub(super) is_truncated: bool,
    /// Whether it or a partition was truncated or rewritten.
    pub(super) has_new_file: bool,
    /// Whether its definition changed in any way.
    pub(super) is_altered: bool,
    /// The files without a primary key or unique constraint that `COPY` filled, as when a dump is loaded.
    pub(super) loaded_files: Vec<u32>,
    /// The files to which it wrote rows.
    pub(super) files: Vec<u32>,
    /// The tables that its foreign keys reference, if the transaction removed rows.
    pub(super) references: BTreeSet<Vec<u8>>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Commit {
    pub(super) mark: Mark,
    pub(super) xid: u32,
    pub(super) at: UnixMillis,
    pub(super) database: u32,
    pub(super) tables: Tables,
    /// The damage other than deleted and updated rows.
    pub(super) lost: Vec<Damage>,
    /// The name of the database, if the transaction changed the definition of an object that is not temporary.
    pub(super) schema_change: Option<Vec<u8>>,
    /// Whether it dropped more objects than it created, such as indexes, constraints or functions.
    pub(super) drops_objects: bool,
    pub(super) drops_database: bool,
    pub(super) writes_catalog: bool,
    /// Whether it was running at the start of the scan.
    pub(super) is_early: bool,
    pub(super) lacks_names: bool,
    /// If it is an undo, a line for each of its markers.
    pub(super) undo_marker: Option<String>,
    /// The earlier files of the tables that it dropped or rewrote, or whose columns it dropped or retyped.
    pub(super) whole: BTreeSet<u32>,
    /// What it wrote to each file, and the name of its database, if the scan has a selection.
    pub(super) written: BTreeMap<u32, Written>,
    pub(super) database_name: Option<String>,
}

impl Commit {
    pub(super) fn new(mark: Mark, xid: u32, at: UnixMillis) -> Self {
        Self {
            mark,
            xid,
            at,
            database: SHARED,
            tables: Tables::new(),
            lost: Vec::new(),
            schema_change: None,
            drops_objects: false,
            drops_database: false,
            writes_catalog: false,
            is_early: false,
            lacks_names: false,
            undo_marker: None,
            whole: BTreeSet::new(),
            written: BTreeMap::new(),
            database_name: None,
        }
    }

    pub(super) fn rows_written(&self) -> u64 {
        self.tables.values().map(|table| table.rows.written()).sum()
    }

    /// The damage, the most severe first. `threshold` replaces the default rules for mass changes.
    pub(super) fn damage(&self, threshold: Option<u64>) -> Vec<Damage> {
        damage(&self.lost, &self.tables, threshold)
    }

    pub(super) fn lesser(&self, damage: &[Damage]) -> Vec<Damage> {
        // A change of the database is only worth a line if nothing else shows it.
        let is_shown = !damage.is_empty() || self.tables.values().any(|table| table.is_altered);
        lesser(
            &self.tables,
            self.schema_change.as_ref().filter(|_| !is_shown),
            damage,
        )
    }

    /// Fills in what a transaction did, given the catalog before it. Pass the result to [`Self::add_new_names`].
    pub(super) fn describe(&mut self, transaction: &Transaction, catalog: &Catalog) -> Redefined {
        for row in transaction.dropped_databases() {
            self.lost.push(dropped_database(
                catalog,
                row.oid,
                identifier_if_needed(&row.name),
            ));
        }
        let files = transaction.counts.keys().map(|file| file.database);
        let databases = files.chain(transaction.changes.iter().map(|(database, _)| *database));
        self.database = databases.max().unwrap_or(SHARED);
        if self.database == SHARED {
            return Redefined::new();
        }
        let unknown = Database::default();
        let database = catalog.databases.get(&self.database).unwrap_or(&unknown);
        self.lacks_names = !database.is_complete;
        let histories = transaction.histories(SystemTable::Class);
        lost_tables(catalog, &histories, &mut self.lost);
        let mut redefined = self.add_definitions(transaction, catalog, database, &histories);
        self.add_rows(transaction, catalog, database, &histories, &mut redefined);
        self.excuse_swaps(transaction, catalog, database, &histories, &redefined);

        self.writes_catalog |= !transaction.changes.is_empty();
        let mut classes = transaction
            .changes_of(SystemTable::Class)
            .filter_map(|(_, change)| change.row().class());
        let uses_temporary = classes.any(|class| class.persistence == Persistence::Temporary);
        if self.writes_catalog && (!uses_temporary || !redefined.is_empty()) {
            self.schema_change = Some(catalog.database_name(self.database));
        }
        self.drops_objects &= self.schema_change.is_some();
        self.drops_objects |= self.lost.iter().any(|lost| lost.kind != DamageKind::Truncate);
        redefined
    }

    /// Adds the tables under the names that they have after the transaction.
    pub(super) fn add_new_names(&mut self, redefined: Redefined, catalog: &Catalog) {
        let Some(database) = catalog.databases.get(&self.database) else {
            return;
        };
        for (oid, created) in redefined {
            if let Some(row) = user_table(database, oid) {
                let table = self.table(catalog, database.root(row));
                table.is_altered = true;
                if let Some(rows) = created {
                    table.is_created |= database.root(row).oid == oid;
                    table.rows.inserted += rows.added();
                    table.rows.copied += rows.copied;
                }
            }
        }
    }

    /// Removes the loss of each dropped table whose name passes to a table with at least as many columns and half as
    /// many rows. Jobs publish new data in that way.
    fn excuse_swaps(
        &mut self,
        transaction: &Transaction,
        catalog: &Catalog,
        database: &Database,
        histories: &Histories<'_>,
        redefined: &Redefined,
    ) {
        let oid = self.database;
        let renamed = transaction
            .changes_of(SystemTable::Class)
            .filter_map(|(_, change)| {
                let history = histories.get(&(oid, change.row().oid))?;
                let row = history
                    .after
                    .filter(|row| row.name[..] != change.row().name[..])?;
                let rows = match history.before {
                    Some(before) => database.estimated_rows(before),
                    None => redefined.get(&row.oid)?.as_ref()?.added(),
                };
                Some((
                    catalog.table_name(oid, row),
                    (row.user_table()?.column_count, rows),
                ))
            });
        let renamed = BTreeMap::from_iter(renamed);
        if renamed.is_empty() {
            return;
        }
        let dropped = histories.values().filter(|history| history.after.is_none());
        for row in dropped.filter_map(|history| history.before) {
            let name = catalog.table_name(oid, row);
            if let (Some(class), Some(&(columns, rows))) = (row.user_table(), renamed.get(&name))
                && columns >= class.column_count
                && estimated_rows(row).is_some_and(|lost| rows >= lost.div_ceil(2))
            {
                self.lost
                    .retain(|lost| lost.kind != DamageKind::DropTable || lost.name != name);
            }
        }
    }

    fn table(&mut self, catalog: &Catalog, row: &Row) -> &mut TableChange {
        let name = catalog.table_name(self.database, row);
        let table = self.tables.entry(name).or_default();
        table.oid = row.oid;
        table
    }

    fn add_definitions(
        &mut self,
        transaction: &Transaction,
        catalog: &Catalog,
        database: &Database,
        histories: &Histories<'_>,
    ) -> Redefined {
        let mut redefined = Redefined::new();
        for (&(_, oid), history) in histories {
            let Some((row, class)) = history.before.and_then(|row| Some((row, row.user_table()?))) else {
                if history.after.and_then(Row::user_table).is_some() {
                    redefined.insert(oid, Some(RowCounts::default()));
                }
                continue;
            };
            redefined.insert(oid, None);
            if history.after.is_none() || history.has_new_file() {
                self.whole.insert(class.file);
            }
            if history.has_new_file() {
                self.table(catalog, database.root(row)).has_new_file = true;
            }
            if history.after.is_none() {
                self.table(catalog, row).is_dropped = true;
                // The parent loses these rows too, as a hypertable does with a chunk.
                if let Some(Details::Inherits { parent }) =
                    database.row(SystemTable::Inherits, oid).map(|link| link.details)
                {
                    redefined.entry(parent).or_default();
                }
            } else if history.is_truncated {
                self.table(catalog, database.root(row)).is_truncated = true;
                self.add_references(catalog, database, database.root(row));
            }
        }
        for (_, change) in transaction.changes_of(SystemTable::Constraint) {
            if let Details::Constraint(constraint) = change.row().details
                && user_table(database, constraint.table).is_some()
            {
                redefined.entry(constraint.table).or_default();
            }
        }
        for change in column_changes(transaction) {
            let Some((row, class)) =
                user_table(database, change.row.oid).and_then(|row| Some((row, row.class()?)))
            else {
                continue;
            };
            redefined.entry(row.oid).or_default();
            if change.old.number.unsigned_abs() > class.column_count {
                continue;
            }
            if change.changes_type() {
                self.whole.insert(class.file);
            }
            let history = histories.get(&(self.database, row.oid));
            let keeps_rows = history.is_none_or(|history| history.after.is_some() && !history.is_truncated);
            if let Some(kind) = change.loss(history.is_some_and(|history| history.has_new_file()))
                && keeps_rows
                && database.table_bytes(row) > 0
            {
                let table = catalog.table_name(self.database, database.root(row));
                let lost = Damage {
                    kind,
                    name: [table, identifier_if_needed(&change.row.name)].join(&b'.'),
                    rows: estimated_rows(row),
                    bytes: None,
                };
                add_loss(&mut self.lost, &lost, u64::saturating_add);
            }
        }
        // A partitioned table has no file.
        self.whole.remove(&0);
        for row in redefined.keys().filter_map(|oid| user_table(database, *oid)) {
            self.table(catalog, database.root(row)).is_altered = true;
        }
        redefined
    }

    fn add_rows(
        &mut self,
        transaction: &Transaction,
        catalog: &Catalog,
        database: &Database,
        histories: &Histories<'_>,
        redefined: &mut Redefined,
    ) {
        // The table of each file that the transaction assigned, for rows that were changed after a rewrite. The file
        // also belongs to a transient table for a while, which has neither an earlier nor a later row.
        let mut new_files = BTreeMap::<u32, Option<&Row>>::new();
        for (_, change) in transaction.changes_of(SystemTable::Class) {
            let row = change.row();
            if let (Some(class), Some(history)) = (row.class(), histories.get(&(self.database, row.oid))) {
                let owner = new_files.entry(class.file).or_default();
                *owner = owner.or(history.before).or(history.after);
            }
        }
        let mut roots = BTreeMap::new();
        for (file, mut rows) in transaction.counts.iter().map(|(file, rows)| (*file, *rows)) {
            if file.database != self.database || rows.written() == 0 {
                continue;
            }
            let row = match database
                .relation_in(file)
                .map(Some)
                .or(new_files.get(&file.number).copied())
            {
                Some(Some(row)) => row,
                Some(None) => continue,
                // `pg_class` does not name the files of the most basic catalogs.
                None if database.is_complete || database.heaps.contains_key(&file.number) => {
                    self.writes_catalog = true;
                    continue;
                }
                None => {
                    let mut name = catalog.database_name(file.database);
                    name.extend(format!(".(file {})", file.number).as_bytes());
                    self.tables.entry(name).or_default().rows.add(rows);
                    continue;
                }
            };
            if row.oid < FIRST_USER_OID && row.class().is_some_and(|class| class.kind == RelationKind::Table)
            {
                self.writes_catalog |= !DATA_CATALOGS.contains(&row.oid);
                self.drops_objects |= OBJECT_CATALOGS.contains(&row.oid) && rows.deleted > rows.inserted;
            } else if let Some(Some(created)) = redefined.get_mut(&row.oid) {
                created.add(rows);
            } else if row.user_table().is_some() {
                // A rewrite inserts the existing rows into the new file.
                let history = histories.get(&(self.database, row.oid));
                if history.is_some_and(|history| history.has_new_file() && !history.is_truncated) {
                    rows.not_new = rows.inserted;
                }
                let root = database.root(row);
                let table = self.table(catalog, root);
                table.rows.add(rows);
                table.files.push(file.number);
                if rows.copied > 0 && !database.keys(row.oid).any(|key| key.is_key) {
                    table.loaded_files.push(file.number);
                }
                if root.oid == row.oid && rows.deleted + rows.updated > 0 {
                    let counted = database.counted_rows(file.number);
                    let before = counted.map(|after| (after + rows.deleted).saturating_sub(rows.added()));
                    table.size = before.unwrap_or_else(|| database.estimated_rows(root));
                }
                if table.rows.deleted + table.rows.updated > 0 {
                    roots.insert(root.oid, root);
                }
            }
        }
        let has_deletions = self.tables.values().any(|table| table.rows.deleted > 0);
        for root in roots.into_values() {
            let table = self.table(catalog, root);
            // This is slow for a table with many partitions, so small changes skip it.
            if table.size == 0 && table.rows.deleted + table.rows.updated >= FEW_ROWS {
                table.size = database.estimated_rows(root);
            }
            if has_deletions {
                self.add_references(catalog, database, root);
            }
        }
    }

    fn add_references(&mut self, catalog: &Catalog, database: &Database, row: &Row) {
        let parents = database
            .keys(row.oid)
            .filter_map(|key| user_table(database, key.referenced));
        let names = parents
            .map(|parent| catalog.table_name(self.database, database.root(parent)))
            .collect();
        self.table(catalog, row).references = names;
    }
}

fn user_table(database: &Database, oid: u32) -> Option<&Row> {
    database
        .row(SystemTable::Class, oid)
        .filter(|row| row.user_table().is_some())
}

/// Combines a loss with the entry of the same kind and name, or else adds it to the list.
pub(super) fn add_loss(losses: &mut Vec<Damage>, new: &Damage, combine: fn(u64, u64) -> u64) {
    let sum = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).reduce(combine);
    match losses
        .iter_mut()
        .find(|old| old.kind == new.kind && old.name == new.name)
    {
        Some(old) => (old.rows, old.bytes) = (sum(old.rows, new.rows), sum(old.bytes, new.bytes)),
        None => losses.push(new.clone()),
    }
}

/// Whether this many rows are many, and at least half of a table.
pub(super) fn is_large_part(rows: u64, size: u64) -> bool {
    rows >= LARGE_PART_ROWS && size > 0 && rows >= size / 2
}

/// Whether this many rows are several, and at least nine tenths of a table.
pub(super) fn is_nearly_all(rows: u64, size: u64) -> bool {
    rows.min(size) >= FEW_ROWS && rows >= size - size / 10
}

/// Whether deleting or updating `rows` of a table with `size` rows is a likely accident. An unknown size is zero.
/// `threshold` replaces the default rules.
fn is_mass_change(rows: u64, size: u64, threshold: Option<u64>) -> bool {
    match threshold {
        Some(threshold) => rows >= threshold.max(1),
        None => rows >= MASS_ROWS || is_large_part(rows, size) || is_nearly_all(rows, size),
    }
}

/// `lost` and the mass changes, the most severe first.
pub(super) fn damage(lost: &[Damage], tables: &Tables, threshold: Option<u64>) -> Vec<Damage> {
    let mut damage = lost.to_vec();
    for (name, table) in tables {
        for (kind, rows) in [
            (DamageKind::Delete, table.rows.deleted),
            (DamageKind::Update, table.rows.updated),
        ] {
            if is_mass_change(rows, table.size, threshold) {
                damage.push(change(kind, name, Some(rows)));
            }
        }
    }
    damage.retain(|found| !is_work_table(&found.name));
    damage.sort_by_key(|found| (found.kind, std::cmp::Reverse((found.bytes, found.rows))));
    damage
}

/// Whether this is one of the tables through which `pg_repack` copies another.
fn is_work_table(name: &[u8]) -> bool {
    let stem = &name[..name
        .iter()
        .rposition(|byte| !byte.is_ascii_digit())
        .map_or(0, |last| last + 1)];
    stem.ends_with(b".repack.table_") || stem.ends_with(b".repack.log_")
}

/// The changes that `damage` does not show. `schema_change` adds a line for the database with this name.
pub(super) fn lesser(tables: &Tables, schema_change: Option<&Vec<u8>>, damage: &[Damage]) -> Vec<Damage> {
    let shown: BTreeSet<_> = damage.iter().map(|found| (found.kind, &found.name)).collect();
    let mut lesser = Vec::from_iter(schema_change.map(|name| change(DamageKind::SchemaChange, name, None)));
    for (name, table) in tables {
        for (kind, rows) in [
            (DamageKind::Delete, table.rows.deleted),
            (DamageKind::Update, table.rows.updated),
            (DamageKind::Insert, table.rows.added()),
        ] {
            if rows > 0 && !shown.contains(&(kind, name)) {
                lesser.push(change(kind, name, Some(rows)));
            }
        }
        let is_column = |found: &Damage| {
            found
                .name
                .strip_prefix(name.as_slice())
                .is_some_and(|rest| rest.starts_with(b"."))
        };
        if table.is_altered && !table.is_dropped && !table.is_truncated && !damage.iter().any(is_column) {
            lesser.push(change(DamageKind::SchemaChange, name, None));
        }
    }
    lesser.sort_by_key(|found| (found.kind, std::cmp::Reverse(found.rows)));
    lesser
}

fn change(kind: DamageKind, name: &[u8], rows: Option<u64>) -> Damage {
    Damage {
        kind,
        name: name.to_vec(),
        rows,
        bytes: None,
    }
}
