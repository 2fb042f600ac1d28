//! Decides what a committed transaction destroyed, from its changes and the catalog as it was before them.

use super::{
    accident::{Damage, DamageKind},
    catalog::{Catalog, Change, Database, SHARED, quoted},
    record::FileId,
    rows::{Row, SystemTable},
};
use std::collections::{BTreeMap, BTreeSet};

/// By default, this many rows of one table are a mass change.
const MASS_ROWS: u64 = 1000;
/// By default, this many rows are also a mass change if they are at least half of the table.
const SMALL_TABLE_ROWS: u64 = 100;

/// The rows that a transaction changed in one file.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RowCounts {
    pub(super) deleted: u64,
    pub(super) updated: u64,
    /// Whether the file was shortened to no blocks.
    pub(super) is_emptied: bool,
}

impl RowCounts {
    pub(super) fn add(&mut self, other: Self) {
        self.deleted += other.deleted;
        self.updated += other.updated;
        self.is_emptied |= other.is_emptied;
    }
}

/// The changes of a transaction and its committed subtransactions.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// With the OID of their database, in the order in which they were made.
    pub(super) changes: Vec<(u32, Change)>,
    pub(super) counts: BTreeMap<FileId, RowCounts>,
}

/// What a transaction did to one object.
struct History<'t> {
    /// The row before the transaction; `None` if the transaction created the object.
    before: Option<&'t Row>,
    after: Option<&'t Row>,
    /// The version that the next one replaces.
    previous: Option<&'t Row>,
    is_truncated: bool,
}

/// The objects of a transaction, by database and OID.
type Histories<'t> = BTreeMap<(u32, u32), History<'t>>;

/// The damage of dropping a database.
pub(super) fn dropped_database(catalog: &Catalog, oid: u32, name: Vec<u8>) -> Damage {
    Damage {
        kind: DamageKind::DropDatabase,
        name,
        rows: None,
        bytes: catalog.databases.get(&oid).map(Database::bytes),
    }
}

impl Transaction {
    /// The damage, the most severe first. `threshold` replaces the default rule for mass changes.
    pub(super) fn damage(&self, catalog: &Catalog, threshold: Option<u64>) -> Vec<Damage> {
        let total: u64 = self
            .counts
            .values()
            .map(|counts| counts.deleted + counts.updated)
            .sum();
        if self.changes.is_empty() && total < threshold.unwrap_or(SMALL_TABLE_ROWS) {
            return Vec::new();
        }
        let mut damage = Vec::new();
        for row in self.dropped_databases() {
            damage.push(dropped_database(catalog, row.oid, quoted(&row.name)));
        }
        let tables = self.histories(SystemTable::Class);
        lost_tables(catalog, &tables, &mut damage);
        self.mass_changes(catalog, &tables, threshold, &mut damage);
        damage.sort_by_key(|found| (found.kind, std::cmp::Reverse((found.bytes, found.rows))));
        damage
    }

    /// The last rows of the databases that the transaction dropped.
    pub(super) fn dropped_databases(&self) -> impl Iterator<Item = &Row> {
        let histories = self.histories(SystemTable::Database).into_values();
        histories.filter_map(|history| {
            history
                .before
                .filter(|row| history.after.is_none() && row.oid != SHARED)
        })
    }

    fn changes_of(&self, table: SystemTable) -> impl Iterator<Item = (u32, &Change)> {
        let all = self.changes.iter().map(|(database, change)| (*database, change));
        all.filter(move |(_, change)| change.row().table() == table)
    }

    fn histories(&self, table: SystemTable) -> Histories<'_> {
        // A rewrite fills the file of a transient table and then takes it over. A truncation creates its own file.
        let mut first_owners = BTreeMap::new();
        for (database, change) in self.changes_of(table) {
            let row = change.row();
            if let Some(class) = row.class() {
                first_owners.entry((database, class.file)).or_insert(row.oid);
            }
        }
        // `TRUNCATE` empties a file in place if the same subtransaction created it. `VACUUM` also empties files, but
        // adds no catalog row.
        let emptied: BTreeSet<(u32, u32)> = self
            .counts
            .iter()
            .filter(|(_, counts)| counts.is_emptied)
            .map(|(file, _)| (file.database, file.number))
            .collect();
        let mut histories = Histories::new();
        for (database, change) in self.changes_of(table) {
            let (row, is_added) = match change {
                Change::Removed(row) => (row, false),
                Change::Added(row) => (row, true),
                Change::Transient(_) => continue,
            };
            let history = histories.entry((database, row.oid)).or_insert(History {
                before: (!is_added).then_some(row),
                after: None,
                previous: None,
                is_truncated: false,
            });
            if is_added && let (Some(old), Some(new)) = (history.previous.and_then(Row::class), row.class()) {
                // `SET TABLESPACE` also assigns a new file. Backups have no rows of an unlogged table.
                history.is_truncated |= old.file != new.file
                    && old.tablespace == new.tablespace
                    && old.persistence == b'p'
                    && first_owners.get(&(database, new.file)) == Some(&row.oid);
                history.is_truncated |= emptied.contains(&(database, new.file));
            }
            history.previous = Some(row);
            history.after = is_added.then_some(row);
        }
        histories
    }

    fn mass_changes(
        &self,
        catalog: &Catalog,
        tables: &Histories<'_>,
        threshold: Option<u64>,
        damage: &mut Vec<Damage>,
    ) {
        // The table of each file that the transaction assigned, for rows that were changed after a rewrite. The file
        // also belongs to a transient table for a while, which has no earlier row.
        let mut new_files = BTreeMap::<(u32, u32), Option<&Row>>::new();
        for (database, change) in self.changes_of(SystemTable::Class) {
            let row = change.row();
            if let (Some(class), Some(history)) = (row.class(), tables.get(&(database, row.oid))) {
                let owner = new_files.entry((database, class.file)).or_default();
                *owner = owner.or(history.before);
            }
        }
        // The counts and the row of each table, with partitions added to their root.
        let mut by_name = BTreeMap::<Vec<u8>, (RowCounts, Option<(&Database, &Row)>)>::new();
        for (file, counts) in &self.counts {
            let database = catalog.databases.get(&file.database);
            let row = database.and_then(|database| database.relation_in(*file));
            let new_owner = new_files.get(&(file.database, file.number)).copied();
            let (name, table) = match (database, row.map(Some).or(new_owner)) {
                (Some(database), Some(Some(row))) if row.user_table().is_some() => {
                    let root = database.ancestors(row).last().unwrap_or(row);
                    (catalog.table_name(file.database, root), Some((database, root)))
                }
                // A system catalog, a TOAST table, a materialized view, or a table that the transaction created.
                (_, Some(_)) => continue,
                (Some(database), None) if database.is_complete => continue,
                (_, None) if file.database == SHARED => continue,
                (_, None) => {
                    let mut name = catalog.database_name(file.database);
                    name.extend(format!(".(file {})", file.number).as_bytes());
                    (name, None)
                }
            };
            let entry = by_name.entry(name).or_default();
            entry.0.add(*counts);
            entry.1 = table;
        }
        for (name, (counts, table)) in by_name {
            for (kind, rows) in [
                (DamageKind::Delete, counts.deleted),
                (DamageKind::Update, counts.updated),
            ] {
                let is_most_of_table = || {
                    let estimate = table.map_or(0, |(database, root)| database.estimated_rows(root));
                    estimate > 0 && rows >= estimate / 2
                };
                let is_mass = match threshold {
                    Some(threshold) => rows >= threshold.max(1),
                    None => rows >= MASS_ROWS || (rows >= SMALL_TABLE_ROWS && is_most_of_table()),
                };
                if is_mass {
                    damage.push(Damage {
                        kind,
                        name: name.clone(),
                        rows: Some(rows),
                        bytes: None,
                    });
                }
            }
        }
    }
}

/// Adds the dropped and truncated tables. A partitioned table that is affected as a whole stands for its partitions.
fn lost_tables(catalog: &Catalog, tables: &Histories<'_>, damage: &mut Vec<Damage>) {
    let kind_of = |database: u32, oid: u32| {
        let history = tables.get(&(database, oid))?;
        history.before?.user_table()?;
        match history.after {
            None => Some(DamageKind::DropTable),
            Some(_) => history.is_truncated.then_some(DamageKind::Truncate),
        }
    };
    // For each database, the partitioned tables with a partition that was not truncated.
    let mut spared = BTreeMap::<u32, BTreeSet<u32>>::new();
    let mut found = BTreeMap::<(DamageKind, u32, u32), Damage>::new();
    for (&(oid, table), history) in tables {
        let (Some(kind), Some(row), Some(database)) =
            (kind_of(oid, table), history.before, catalog.databases.get(&oid))
        else {
            continue;
        };
        let mut is_affected = |ancestor: &&Row| match kind {
            DamageKind::Truncate => {
                let spared = spared.entry(oid).or_insert_with(|| {
                    let leaves = database.leaf_partitions();
                    let intact = leaves.filter(|leaf| kind_of(oid, leaf.oid).is_none());
                    intact
                        .flat_map(|leaf| database.ancestors(leaf).map(|ancestor| ancestor.oid))
                        .collect()
                });
                !spared.contains(&ancestor.oid)
            }
            _ => kind_of(oid, ancestor.oid) == Some(kind),
        };
        let named = database
            .ancestors(row)
            .take_while(&mut is_affected)
            .last()
            .unwrap_or(row);
        let entry = found.entry((kind, oid, named.oid)).or_insert_with(|| Damage {
            kind,
            name: catalog.table_name(oid, named),
            rows: Some(0),
            bytes: Some(0),
        });
        let bytes = database.table_bytes(row);
        entry.bytes = entry.bytes.map(|sum| sum.saturating_add(bytes));
        if row.class().is_some_and(|class| class.kind == b'r') && bytes > 0 {
            // One partition without statistics makes the sum unknown.
            let rows = entry.rows.zip(estimated_rows(row));
            entry.rows = rows.map(|(sum, rows)| sum.saturating_add(rows));
        }
    }
    damage.extend(found.into_values().map(|mut found| {
        found.rows = found.rows.filter(|rows| *rows > 0);
        found
    }));
}

fn estimated_rows(row: &Row) -> Option<u64> {
    row.class()
        .map(|class| class.rows as u64)
        .filter(|rows| *rows > 0)
}
