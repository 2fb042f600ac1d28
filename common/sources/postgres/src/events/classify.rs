//! Decides what a committed transaction destroyed, from its changes and the catalog as it was before them.

use super::{
    accident::{Damage, DamageKind},
    catalog::{Catalog, Change, Database, SHARED},
    rows::{Persistence, RelationKind, Row, SystemTable},
    versions::Place,
};
use crate::wal::body::FileId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The rows that a transaction changed in one file.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct RowCounts {
    pub(super) deleted: u64,
    pub(super) updated: u64,
    /// Includes `copied` and `not_new`.
    pub(super) inserted: u64,
    /// Rows that `COPY` inserted.
    pub(super) copied: u64,
    /// Insertions that `ON CONFLICT` withdrew, or that moved a row to another partition.
    pub(super) not_new: u64,
    /// The WAL position and the place of the first and of the last deleted row, and the same for updates.
    pub(super) deletions: Option<[(u64, Place); 2]>,
    pub(super) updates: Option<[(u64, Place); 2]>,
    /// The WAL position of the last update, and the place of its new version.
    pub(super) last_version: Option<(u64, Place)>,
    /// Whether the file was shortened to no blocks.
    pub(super) is_emptied: bool,
}

impl RowCounts {
    pub(super) fn add(&mut self, other: Self) {
        self.deleted += other.deleted;
        self.updated += other.updated;
        self.inserted += other.inserted;
        self.copied += other.copied;
        self.not_new += other.not_new;
        for (own, other) in [
            (&mut self.deletions, other.deletions),
            (&mut self.updates, other.updates),
        ] {
            *own = match (*own, other) {
                (Some(one), Some(other)) => Some([one[0].min(other[0]), one[1].max(other[1])]),
                (one, other) => one.or(other),
            };
        }
        self.last_version = self.last_version.max(other.last_version);
        self.is_emptied |= other.is_emptied;
    }

    pub(super) fn added(&self) -> u64 {
        self.inserted.saturating_sub(self.not_new)
    }

    pub(super) fn written(&self) -> u64 {
        self.deleted + self.updated + self.inserted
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
pub(super) struct History<'t> {
    /// The row before the transaction; `None` if the transaction created the object.
    pub(super) before: Option<&'t Row>,
    pub(super) after: Option<&'t Row>,
    /// The version that the next one replaces.
    previous: Option<&'t Row>,
    pub(super) is_truncated: bool,
}

impl History<'_> {
    /// Whether the table existed before the transaction and has another file after it.
    pub(super) fn has_new_file(&self) -> bool {
        let file = |row: Option<&Row>| Some(row?.class()?.file);
        file(self.before)
            .zip(file(self.after))
            .is_some_and(|(old, new)| old != new)
    }
}

/// The objects of a transaction, by database and OID.
pub(super) type Histories<'t> = BTreeMap<(u32, u32), History<'t>>;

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
    /// The last rows of the databases that the transaction dropped.
    pub(super) fn dropped_databases(&self) -> impl Iterator<Item = &Row> {
        let histories = self.histories(SystemTable::Database).into_values();
        histories.filter_map(|history| {
            history
                .before
                .filter(|row| history.after.is_none() && row.oid != SHARED)
        })
    }

    pub(super) fn changes_of(&self, table: SystemTable) -> impl Iterator<Item = (u32, &Change)> {
        let all = self.changes.iter().map(|(database, change)| (*database, change));
        all.filter(move |(_, change)| change.row().table() == table)
    }

    pub(super) fn histories(&self, table: SystemTable) -> Histories<'_> {
        // A rewrite fills the file of a transient table and then takes it over. A truncation creates its own file.
        let (mut first_owners, mut seen) = (BTreeMap::new(), BTreeSet::new());
        for (database, change) in self.changes_of(table) {
            let row = change.row();
            if let Some(class) = row.class() {
                let owner = first_owners.entry((database, class.file)).or_insert(row.oid);
                // `pg_repack` exchanges the files of two tables that existed before the transaction.
                if seen.insert((database, row.oid)) && matches!(change, Change::Removed(_)) {
                    *owner = row.oid;
                }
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
                    && old.persistence == Persistence::Permanent
                    && first_owners.get(&(database, new.file)) == Some(&row.oid);
                history.is_truncated |= emptied.contains(&(database, new.file));
            }
            history.previous = Some(row);
            history.after = is_added.then_some(row);
        }
        histories
    }
}

/// Adds the dropped and truncated tables. A partitioned table that is affected as a whole stands for its partitions.
pub(super) fn lost_tables(catalog: &Catalog, tables: &Histories<'_>, damage: &mut Vec<Damage>) {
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
        if row.class().is_some_and(|class| class.kind == RelationKind::Table) && bytes > 0 {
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

pub(super) fn estimated_rows(row: &Row) -> Option<u64> {
    row.class()
        .map(|class| class.estimated_rows as u64)
        .filter(|rows| *rows > 0)
}
