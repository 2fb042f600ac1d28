//! Random accidents, other work that does not depend on them, and planted conflicts.
//!
//! An accident changes the zones below [`SAFE_ZONE`], or whole tables. Other work changes the remaining zones, and
//! columns that no accident changes.

use super::schema::{Key, SHALLOW_ZONE, Schema, ZONES, pick};
use holdfast_integration::seed::Rng;
use std::collections::{BTreeMap, BTreeSet};

const SAFE_ZONE: u32 = 6;
/// Rows of zone 0, which every accident of a single statement changes.
const EDITED_ROW: u32 = ZONES;
const DELETED_ROW: u32 = 2 * ZONES;
const CONFLICTING_ROW: u32 = 3 * ZONES;
/// The first row numbers that accidents and other work insert.
const ACCIDENTAL_ROWS: u32 = 2000;
const LATER_ROWS: u32 = 5000;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Delete,
    Update,
    Mixed,
    /// Updates of the same rows. If they are not grouped, each is undone, the newer one first.
    TwoUpdates,
    Truncate,
    DropTable,
    DropColumn,
    /// What `pg_restore --clean` does, in a transaction for each statement.
    Clean,
}

/// Eight consecutive seeds cover every kind.
const KINDS: [Kind; 8] = [
    Kind::Delete,
    Kind::Update,
    Kind::TwoUpdates,
    Kind::Clean,
    Kind::Truncate,
    Kind::DropTable,
    Kind::DropColumn,
    Kind::Mixed,
];

/// Later changes that conflict with the undo.
pub(super) struct Conflict {
    pub(super) plant: String,
    pub(super) remove: String,
    /// The number of conflicting rows for the tag of each table.
    pub(super) counts: BTreeMap<String, u64>,
}

pub(super) struct Case {
    pub(super) seed: u64,
    pub(super) kind: Kind,
    /// The start of the names of its two schemas, which the generator calls `app`.
    pub(super) prefix: String,
    pub(super) tags: Vec<String>,
    pub(super) setup: String,
    /// The accident, interleaved with the other work.
    pub(super) history: String,
    /// Only the other work.
    pub(super) twin_history: String,
    pub(super) conflict: Option<Conflict>,
    /// Whether the case has a feature that `undo` may refuse.
    pub(super) may_be_refused: bool,
}

struct Generator {
    rng: Rng,
    schema: Schema,
    /// Tables whose rows in the accident's zones may have been deleted, or have other keys.
    thinned: BTreeSet<usize>,
    /// Tables whose rows may have been changed in every zone.
    emptied: BTreeSet<usize>,
    dropped: BTreeSet<usize>,
    /// For a table, the position of its dropped column.
    dropped_columns: BTreeMap<usize, usize>,
    inserts: u32,
    may_be_refused: bool,
    conflict: Option<Conflict>,
    /// The rows that a reused key puts in conflict.
    conflicting_rows: BTreeSet<(usize, u32)>,
}

impl Case {
    pub(super) fn new(seed: u64, major: u32) -> Self {
        let mut rng = Rng::new(seed);
        let schema = Schema::random(&mut rng, major);
        let mut generator = Generator {
            rng,
            schema,
            thinned: BTreeSet::new(),
            emptied: BTreeSet::new(),
            dropped: BTreeSet::new(),
            dropped_columns: BTreeMap::new(),
            inserts: 0,
            may_be_refused: false,
            conflict: None,
            conflicting_rows: BTreeSet::new(),
        };
        let kind = KINDS[(seed % KINDS.len() as u64) as usize];
        let parts = generator.accident(kind);
        let (mut history, mut twin_history) = (String::new(), String::new());
        for (index, part) in parts.iter().enumerate() {
            let is_last = index + 1 == parts.len();
            let is_interrupted = is_last || generator.rng.chance(1.0 / (parts.len() - 1) as f64);
            let work = if is_interrupted {
                generator.other_work(index as u32, is_last)
            } else {
                String::new()
            };
            history += &format!("-- accident\n{part}-- other work\n{work}");
            twin_history += &work;
        }
        let prefix = format!("case{seed}_");
        let rename = |script: String| script.replace("app", &prefix);
        let has_conflict = seed % 3 == 1;
        Self {
            seed,
            kind,
            tags: generator
                .schema
                .tables
                .iter()
                .map(|table| table.tag.clone())
                .collect(),
            setup: rename(generator.schema.script),
            history: rename(history),
            twin_history: rename(twin_history),
            conflict: generator
                .conflict
                .filter(|_| has_conflict)
                .map(|conflict| Conflict {
                    plant: rename(conflict.plant),
                    remove: rename(conflict.remove),
                    counts: conflict.counts,
                }),
            prefix,
            may_be_refused: generator.may_be_refused,
        }
    }
}

impl Generator {
    /// Returns the parts of the accident. Other work can follow each part.
    fn accident(&mut self, kind: Kind) -> Vec<String> {
        let index = self.any_table();
        let zones = 3 + self.rng.below(4) as u32;
        let mut rows = format!("n % {ZONES} < {zones}");
        if matches!(kind, Kind::Delete | Kind::Update) && self.rng.chance(0.2) {
            self.emptied = self.schema.referencing_tables(index, |_| true);
            rows = "true".into();
        }
        match kind {
            Kind::Delete => {
                let zone = (0..self.schema.tables[index].rows).step_by(ZONES as usize);
                let deleted = zone.map(|n| (index, n)).collect();
                let deleted = self.schema.referencing_rows(deleted, |link, _| link.cascades);
                self.reuse_key(index, |row| deleted.contains(&row));
                vec![self.delete(index, &rows)]
            }
            Kind::Update => {
                let change = |sign| format!("quantity = quantity {sign} 1 WHERE n IN ({CONFLICTING_ROW}, 0)");
                self.edit(index, &change('+'), &change('-'), 2);
                vec![self.update(index, &rows)]
            }
            Kind::Mixed => self.mixed(index, &rows),
            Kind::TwoUpdates => vec![self.update(index, &rows), self.update(index, &rows)],
            Kind::Truncate => {
                self.emptied = self.schema.referencing_tables(index, |_| true);
                self.reuse_key(index, |_| true);
                let sequences = pick(&mut self.rng, &["RESTART", "CONTINUE"]);
                let name = &self.schema.tables[index].name;
                let truncate = format!("TRUNCATE {name} {sequences} IDENTITY CASCADE;\n");
                let reload = if self.rng.chance(0.3) {
                    self.insert(index)
                } else {
                    String::new()
                };
                vec![format!("BEGIN;\n{truncate}{reload}COMMIT;\n")]
            }
            Kind::DropTable => {
                let other = self.any_table();
                let update = if self.rng.chance(0.3) {
                    self.update(other, &rows)
                } else {
                    String::new()
                };
                self.dropped.insert(index);
                let table = &self.schema.tables[index];
                let name = if table.is_partitioned && self.rng.chance(0.4) {
                    format!("app.{}a", table.tag)
                } else {
                    table.name.clone()
                };
                vec![format!("BEGIN;\n{update}DROP TABLE {name} CASCADE;\nCOMMIT;\n")]
            }
            Kind::DropColumn => {
                let table = &self.schema.tables[index];
                let position = self.rng.index(table.columns.len());
                self.dropped_columns.insert(index, position);
                self.may_be_refused |= table.key == Key::Missing;
                vec![format!(
                    "ALTER TABLE {} DROP COLUMN {} CASCADE;\n",
                    table.name, table.columns[position].name
                )]
            }
            Kind::Clean => {
                let mut parts = Vec::new();
                for table in &self.schema.tables {
                    let links = 0..table.links.len();
                    parts.extend(links.map(|link| {
                        format!(
                            "ALTER TABLE {} DROP CONSTRAINT {}link{link};\n",
                            table.name, table.tag
                        )
                    }));
                }
                self.dropped.extend([index, 0]);
                let names = self.dropped.iter().map(|index| &self.schema.tables[*index].name);
                parts.extend(names.map(|name| format!("DROP TABLE {name} CASCADE;\n")));
                // Other work commits at one point of the burst.
                let (first, rest) = parts.split_at(1 + self.rng.index(parts.len()));
                vec![first.concat(), rest.concat()]
            }
        }
    }

    /// One transaction with savepoints. If it is prepared, other work commits while it is open.
    fn mixed(&mut self, first: usize, rows: &str) -> Vec<String> {
        let mut script = format!("BEGIN;\n{}", self.update(first, rows));
        for _ in 0..2 + self.rng.index(4) {
            let index = self.any_table();
            let rows = format!("n % {ZONES} = {}", self.rng.below(SAFE_ZONE.into()));
            let table = &self.schema.tables[index];
            let name = table.name.clone();
            let referencing = self.schema.referencing_tables(index, |_| true);
            // PostgreSQL can reject new keys that cascade through a cycle.
            let is_cyclic = table.links.iter().any(|link| referencing.contains(&link.parent));
            let statement = match self.rng.index(8) {
                0 | 1 => self.delete(index, &rows),
                2 => self.insert(index),
                3 | 6 if table.key != Key::Identity && !is_cyclic => {
                    let parts = table.key.parts("n + 1000").into_iter();
                    let parts: Vec<_> = parts
                        .map(|(column, _, value)| format!("{column} = {value}"))
                        .collect();
                    self.thinned.extend(referencing);
                    format!("UPDATE {name} SET {} WHERE {rows};\n", parts.join(", "))
                }
                4 if table.has_unique_code => {
                    // Neighbours exchange their values, which no order of single updates can do.
                    self.may_be_refused = true;
                    format!(
                        "UPDATE {name} SET code = -1 - code WHERE n IN (1, 2);\n\
                         UPDATE {name} SET code = 4 + code WHERE n IN (1, 2);\n"
                    )
                }
                5 => format!("SELECT FROM {name} WHERE {rows} FOR UPDATE;\n"),
                _ => self.update(index, &rows),
            };
            script += &match self.rng.index(4) {
                0 => format!("SAVEPOINT s;\n{statement}RELEASE s;\n"),
                1 => format!("SAVEPOINT s;\n{statement}ROLLBACK TO s;\n"),
                _ => statement,
            };
        }
        let change = |note| {
            format!(
                "note = '{note}' WHERE n = {}",
                ACCIDENTAL_ROWS + 160 * self.inserts
            )
        };
        let (plant, remove) = (change("planted"), change("first"));
        self.edit(first, &plant, &remove, 1);
        script += &self.insert(first);
        if self.rng.chance(0.3) {
            vec![
                format!("{script}PREPARE TRANSACTION 'open';\n"),
                "COMMIT PREPARED 'open';\n".into(),
            ]
        } else {
            vec![format!("{script}COMMIT;\n")]
        }
    }

    fn any_table(&mut self) -> usize {
        self.rng.index(self.schema.tables.len())
    }

    fn delete(&mut self, index: usize, rows: &str) -> String {
        self.thinned
            .extend(self.schema.referencing_tables(index, |link| link.cascades));
        format!("DELETE FROM {} WHERE {rows};\n", self.schema.tables[index].name)
    }

    fn update(&mut self, index: usize, rows: &str) -> String {
        let table = &self.schema.tables[index];
        let mut changes = "quantity = quantity + 1000".to_owned();
        for column in &table.columns {
            if self.rng.chance(0.6) {
                changes += &format!(
                    ", {} = {}",
                    column.name,
                    column.value(1 + self.rng.below(4) as u32)
                );
            }
        }
        if !table.links.is_empty() && self.rng.chance(0.2) {
            changes += ", r0_id = NULL";
        }
        format!("UPDATE {} SET {changes} WHERE {rows};\n", table.name)
    }

    /// Inserts 20 rows into zone 0.
    fn insert(&mut self, index: usize) -> String {
        let first = ACCIDENTAL_ROWS + 160 * self.inserts;
        self.inserts += 1;
        let numbers = format!("generate_series({first}, {first} + 159, {ZONES})");
        let is_intact = |parent| !self.thinned.contains(&parent) && !self.emptied.contains(&parent);
        self.schema.insert(index, &numbers, is_intact, None)
    }

    /// Transactions of one row each, apart from cascades.
    fn other_work(&mut self, round: u32, is_last: bool) -> String {
        let mut script = String::new();
        let is_intact = |index| !self.emptied.contains(&index) && !self.dropped.contains(&index);
        let are_all_intact = self.emptied.is_empty() && self.dropped.is_empty();
        for (index, table) in self.schema.tables.iter().enumerate() {
            if self.dropped.contains(&index) {
                continue;
            }
            let (name, row) = (&table.name, round * ZONES);
            let numbers = format!("generate_series({0}, {0})", LATER_ROWS + row + SAFE_ZONE);
            let omitted = self.dropped_columns.get(&index).copied();
            let edit = |n: u32| format!("UPDATE {name} SET note = 'edited later' WHERE n = {n};\n");
            let delete = |n: u32| format!("DELETE FROM {name} WHERE n = {n};\n");
            // The accident may have changed other columns of these rows.
            let can_share_rows =
                is_last && is_intact(index) && table.key != Key::Missing && !self.thinned.contains(&index);
            let mut links = self.schema.tables.iter().flat_map(|table| &table.links);
            let is_referenced = links.any(|link| link.parent == index);
            let candidates = [
                (true, self.schema.insert(index, &numbers, is_intact, omitted)),
                (is_intact(index), edit(row + SAFE_ZONE)),
                (are_all_intact, delete(row + SHALLOW_ZONE)),
                (can_share_rows && !table.is_versioned, edit(EDITED_ROW)),
                (can_share_rows && !is_referenced, delete(DELETED_ROW)),
            ];
            for (is_independent, statement) in candidates {
                if self.rng.chance(0.6) && is_independent {
                    script += &statement;
                }
            }
            // An updated row that was deleted stays deleted, and is no conflict.
            if self.conflicting_rows.contains(&(index, DELETED_ROW))
                && script.ends_with(&delete(DELETED_ROW))
                && let Some(conflict) = &mut self.conflict
            {
                conflict
                    .counts
                    .entry(table.tag.clone())
                    .and_modify(|count| *count -= 1);
                conflict.counts.retain(|_, count| *count > 0);
            }
            if is_last && self.rng.chance(0.2) {
                script += &format!(
                    "VACUUM {} {name};\n",
                    pick(&mut self.rng, &["", "FULL", "ANALYZE"])
                );
            }
        }
        script
    }

    /// Plans a conflict in which `count` rows are edited again.
    fn edit(&mut self, index: usize, plant: &str, remove: &str, count: u64) {
        let table = &self.schema.tables[index];
        self.conflict = (table.key != Key::Missing).then(|| Conflict {
            plant: format!("UPDATE {} SET {plant};\n", table.name),
            remove: format!("UPDATE {} SET {remove};\n", table.name),
            counts: BTreeMap::from([(table.tag.clone(), count)]),
        });
    }

    /// Plans a conflict in which a new row has the key of a deleted one. The rows that referenced the old row must not
    /// reference the new one, so they are conflicts too. So are the rows that referenced those that stay deleted.
    fn reuse_key(&mut self, index: usize, is_deleted: impl Fn((usize, u32)) -> bool) {
        let table = &self.schema.tables[index];
        if table.key == Key::Missing {
            return;
        }
        let mut counts = BTreeMap::new();
        let reused = BTreeSet::from([(index, CONFLICTING_ROW)]);
        for (index, n) in self
            .schema
            .referencing_rows(reused, |_, parent| is_deleted(parent))
        {
            let table = &self.schema.tables[index];
            self.conflicting_rows.insert((index, n));
            let is_duplicated = table.key == Key::Missing && n.is_multiple_of(3);
            *counts.entry(table.tag.clone()).or_default() += 1 + u64::from(is_duplicated);
        }
        let numbers = format!("generate_series({CONFLICTING_ROW}, {CONFLICTING_ROW})");
        self.conflict = Some(Conflict {
            plant: self
                .schema
                .insert(index, &numbers, |_| false, None)
                .replace("'first'", "'planted'"),
            remove: format!("DELETE FROM {} WHERE note = 'planted';\n", table.name),
            counts,
        });
    }
}
