//! Random histories of a table: an accident, an application that writes another column of the same rows, and a later
//! migration.

use super::schema::pick;
use holdfast_integration::seed::Rng;

/// Only the application writes `visits`.
const ITEMS: &str =
    "CREATE TABLE items (id int PRIMARY KEY, name varchar(40), price int, visits int NOT NULL DEFAULT 0,
    details jsonb NOT NULL DEFAULT '{}', created timestamptz, weights numeric[], legacy text);\n";
const VALUES: &str = r"n, E'it''s\t\\N é ' || n, 100 + n, 0, jsonb_build_object('n', n),
    timestamptz '2020-03-29 00:00Z' + n * interval '61.000001 s', ARRAY[n / 7.0, NULL]";
const TAGS: &str =
    "CREATE TABLE tags (id int PRIMARY KEY, item int REFERENCES items ON DELETE CASCADE, label text);
    INSERT INTO tags SELECT id, id, 'tag ' || id FROM items WHERE id % 4 = 0; ANALYZE tags;\n";
/// Statements visit the rows in the order of their keys, as they would in a large table.
const PLANNER: &str = "SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off;\n";
/// Makes the application slower than a loop.
const PAUSE: &str = "DO 'BEGIN PERFORM pg_sleep(0.12); END';\n";
/// The ID of the first row that the application inserts.
const FIRST_NEW_ID: u64 = 1000;
/// The share of migrations that follow their accident before a stream checks the schema.
const AT_ONCE_SHARE: f64 = 0.1;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Pace {
    Statement,
    Batches,
    Loop,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Accident {
    Update(Pace),
    Delete(Pace),
    Truncate,
    /// A migration adds a column, and its backfill overwrites another. The twin has the new column too.
    Backfill,
    DropColumn,
    DropTable,
}

/// Ten consecutive seeds cover every accident.
const ACCIDENTS: [Accident; 10] = [
    Accident::Update(Pace::Statement),
    Accident::Delete(Pace::Statement),
    Accident::DropColumn,
    Accident::Update(Pace::Batches),
    Accident::Delete(Pace::Batches),
    Accident::Truncate,
    Accident::Update(Pace::Loop),
    Accident::Delete(Pace::Loop),
    Accident::Backfill,
    Accident::DropTable,
];

/// The columns that accidental updates and migrations change.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Column {
    Name,
    Price,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Migration {
    RenameColumn(Column),
    RenameTable,
    AddColumn,
    AddIndex(Column),
    WidenText,
    DropUnrelated,
    /// It rewrites the table, like a conversion.
    WidenInteger,
    /// Adds, fills, drops and renames.
    Swap(Column),
    /// `USING`, to a type of another kind.
    Convert(Column),
    /// `USING`, with the same type or from `varchar` to `text`.
    Recompute(Column),
}

/// One case. Its scripts are for psql.
pub(super) struct History {
    pub(super) seed: u64,
    pub(super) label: String,
    pub(super) schema: String,
    /// The value for `events --table`.
    pub(super) damaged_table: String,
    pub(super) setup: String,
    /// The accident, with the application's work before, during and after it.
    pub(super) accident: String,
    /// The migration, and the application's work after it.
    pub(super) migration: String,
    /// Both, without the accident.
    pub(super) twin: String,
    pub(super) is_migrated_at_once: bool,
    /// Whether `events` may list the migration too.
    pub(super) is_migration_listed: bool,
    /// Whether a drop or truncation in the next case could join an incident of this one.
    pub(super) may_join_next: bool,
    /// False if the migration replaces or rewrites a column that the undo must write. No log has the expression that
    /// computed the new values.
    pub(super) is_distinguishable: bool,
}

struct Generator {
    rng: Rng,
    /// The current name of the table.
    table: &'static str,
    /// The rows that the live table has. The application writes no others, so its work has the same effect on the twin.
    ids: Vec<u64>,
    next_id: u64,
    /// The columns that the undo must write.
    damaged: Vec<Column>,
    /// Precedes the application's statements, except during the accident.
    pause: &'static str,
    live: String,
    twin: String,
}

impl History {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let accident = ACCIDENTS[(seed % ACCIDENTS.len() as u64) as usize];
        let migration = Migration::random(&mut rng, accident);
        let is_migrated_at_once = rng.chance(AT_ONCE_SHARE);
        let rows = 160 + rng.below(40);
        let schema = format!("case{seed}_");
        let search_path = format!("SET search_path = {schema};\n");

        // The dropped column is unrelated to deleted rows only if they have no value in it.
        let legacy = if accident.removes_rows() { "NULL" } else { "'old'" };
        let mut setup = format!(
            "CREATE SCHEMA {schema};\n{search_path}{ITEMS}\
             INSERT INTO items SELECT {VALUES}, {legacy} FROM generate_series(1, {rows}) n; ANALYZE items;\n"
        );
        if accident == Accident::DropTable || (accident.removes_rows() && rng.chance(0.4)) {
            setup += TAGS;
        }

        let mut generator = Generator {
            rng,
            table: "items",
            ids: (1..=rows).collect(),
            next_id: FIRST_NEW_ID,
            damaged: Vec::new(),
            pause: if accident == Accident::Update(Pace::Loop) {
                PAUSE
            } else {
                ""
            },
            live: String::new(),
            twin: String::new(),
        };
        generator.work();
        generator.live += generator.pause;
        generator.cause(accident, rows);
        generator.work();
        let accident_script = std::mem::take(&mut generator.live);
        generator.migrate(migration);
        generator.work();

        let recomputed = migration.recomputed_column();
        let is_distinguishable = recomputed.is_none_or(|column| !generator.damaged.contains(&column));
        let damaged_table = if accident == Accident::DropTable {
            "tags"
        } else {
            "items"
        };
        Self {
            seed,
            label: format!(
                "{accident:?}, {migration:?} {}, {}",
                if is_migrated_at_once { "at once" } else { "later" },
                if is_distinguishable {
                    "distinguishable"
                } else {
                    "ambiguous"
                }
            ),
            damaged_table: format!("{schema}.{damaged_table}"),
            schema,
            setup,
            accident: format!("{search_path}{PLANNER}{accident_script}"),
            migration: format!("{search_path}{}", generator.live),
            twin: format!("{search_path}{}", generator.twin),
            is_migrated_at_once,
            is_migration_listed: migration.is_destructive(),
            may_join_next: accident.is_drop()
                || accident == Accident::Truncate
                || (is_migrated_at_once && migration.is_destructive()),
            is_distinguishable,
        }
    }

    /// All statements on the live server.
    pub(super) fn script(&self) -> String {
        format!(
            "{}-- backup\n{}-- migration\n{}",
            self.setup, self.accident, self.migration
        )
    }
}

impl Accident {
    fn removes_rows(self) -> bool {
        matches!(self, Self::Delete(_) | Self::Truncate)
    }

    fn is_drop(self) -> bool {
        matches!(self, Self::DropColumn | Self::DropTable)
    }
}

impl Column {
    fn name(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Price => "price",
        }
    }

    /// A type, and an expression that gives the values another form or unit.
    fn recomputation(self) -> (&'static str, &'static str) {
        match self {
            Self::Name => ("text", "upper(name)"),
            Self::Price => ("int", "price * 100"),
        }
    }
}

impl Migration {
    fn random(rng: &mut Rng, accident: Accident) -> Self {
        let column = pick(rng, &[Column::Name, Column::Price]);
        let mut choices = vec![
            Self::RenameColumn(column),
            Self::RenameTable,
            Self::AddColumn,
            Self::AddIndex(column),
            Self::WidenText,
            Self::DropUnrelated,
            Self::WidenInteger,
            Self::Swap(column),
            Self::Convert(column),
            Self::Recompute(column),
        ];
        // Drops in one table within a minute are by definition one incident, and a rewrite can drop objects.
        choices.retain(|migration| !(accident.is_drop() && migration.is_destructive()));
        pick(rng, &choices)
    }

    /// The column whose values may have another meaning afterwards.
    fn recomputed_column(self) -> Option<Column> {
        match self {
            Self::Swap(column) | Self::Convert(column) | Self::Recompute(column) => Some(column),
            Self::WidenInteger => Some(Column::Price),
            _ => None,
        }
    }

    /// Whether it drops or rewrites a column.
    fn is_destructive(self) -> bool {
        self == Self::DropUnrelated || self.recomputed_column().is_some()
    }
}

impl Generator {
    /// Adds statements that the twin runs too.
    fn add_legitimate(&mut self, statements: &str) {
        let line = format!("{statements};\n");
        self.live += &line;
        self.twin += &line;
    }

    fn add_accidental(&mut self, statements: &str) {
        self.live += &format!("{statements}; -- accident\n");
    }

    /// The application's work outside the accident.
    fn work(&mut self) {
        if self.ids.is_empty() || self.rng.chance(0.5) {
            let id = self.next_id;
            self.next_id += 1;
            self.ids.push(id);
            self.add_legitimate(&format!("INSERT INTO {} (id) VALUES ({id})", self.table));
        }
        for _ in 0..2 {
            self.live += self.pause;
            self.visit();
        }
    }

    /// The application updates one row, if any is left.
    fn visit(&mut self) {
        if !self.ids.is_empty() {
            let id = pick(&mut self.rng, &self.ids);
            self.add_legitimate(&format!(
                "UPDATE {} SET visits = visits + 1 WHERE id = {id}",
                self.table
            ));
        }
    }

    fn cause(&mut self, accident: Accident, rows: u64) {
        // At least 100 rows and half of the table, so that `events` needs no threshold.
        let last = if self.rng.chance(0.3) {
            rows
        } else {
            rows - self.rng.below(rows / 4)
        };
        if accident.removes_rows() {
            self.damaged = vec![Column::Name, Column::Price];
        }
        match accident {
            Accident::Update(pace) => {
                let update = self.overwrite();
                self.sweep(&update, pace, last, accident);
            }
            Accident::Delete(pace) => self.sweep("DELETE FROM items", pace, last, accident),
            Accident::Truncate => {
                self.ids.clear();
                self.add_accidental("TRUNCATE items CASCADE");
            }
            Accident::Backfill => {
                let update = self.overwrite();
                let is_atomic = self.rng.chance(0.7);
                if is_atomic {
                    self.add_legitimate("BEGIN");
                }
                self.add_legitimate("ALTER TABLE items ADD is_new bool NOT NULL DEFAULT false");
                self.add_accidental(&format!("{update} WHERE id <= {last}"));
                if is_atomic {
                    self.add_legitimate("COMMIT");
                }
            }
            Accident::DropColumn => {
                let column = pick(&mut self.rng, &["details", "created", "weights"]);
                self.add_accidental(&format!("ALTER TABLE items DROP {column}"));
            }
            Accident::DropTable => self.add_accidental("DROP TABLE tags"),
        }
    }

    /// Returns an `UPDATE` without its condition.
    fn overwrite(&mut self) -> String {
        let (assignments, columns) = match self.rng.index(5) {
            0 => ("price = 0", vec![Column::Price]),
            1 => ("price = price + 1000", vec![Column::Price]),
            2 => ("name = NULL", vec![Column::Name]),
            3 => ("name = 'lost ' || id", vec![Column::Name]),
            _ => ("name = '', price = -price", vec![Column::Name, Column::Price]),
        };
        self.damaged = columns;
        format!("UPDATE items SET {assignments}")
    }

    /// Applies a statement to the rows up to `last`, while the application continues.
    fn sweep(&mut self, statement: &str, pace: Pace, last: u64, accident: Accident) {
        let (size, visit_chance) = match pace {
            Pace::Statement => (last, 0.0),
            Pace::Batches => (15 + self.rng.below(20), 0.7),
            Pace::Loop => (1, pick(&mut self.rng, &[0.03, 0.1, 0.2])),
        };
        for first in (1..=last).step_by(size as usize) {
            let end = last.min(first + size - 1);
            self.add_accidental(&format!("{statement} WHERE id BETWEEN {first} AND {end}"));
            if accident.removes_rows() {
                self.ids.retain(|id| *id > end);
            }
            if self.rng.chance(visit_chance) {
                self.visit();
            }
        }
    }

    fn migrate(&mut self, migration: Migration) {
        let statements = match migration {
            Migration::RenameColumn(column) => {
                format!("ALTER TABLE items RENAME {} TO renamed", column.name())
            }
            Migration::RenameTable => {
                self.table = "products";
                "ALTER TABLE items RENAME TO products".into()
            }
            Migration::AddColumn => "ALTER TABLE items ADD state text NOT NULL DEFAULT 'open'".into(),
            Migration::AddIndex(column) => format!("CREATE INDEX ON items ({})", column.name()),
            Migration::WidenText => {
                let wider = pick(&mut self.rng, &["varchar(200)", "text"]);
                format!("ALTER TABLE items ALTER name TYPE {wider}")
            }
            Migration::DropUnrelated => "ALTER TABLE items DROP legacy".into(),
            Migration::WidenInteger => "ALTER TABLE items ALTER price TYPE bigint".into(),
            Migration::Swap(column) => {
                let name = column.name();
                let (new_type, value) = column.recomputation();
                format!(
                    "BEGIN; ALTER TABLE items ADD successor {new_type}; UPDATE items SET successor = {value};\n\
                     ALTER TABLE items DROP {name}; ALTER TABLE items RENAME successor TO {name}; COMMIT"
                )
            }
            Migration::Convert(Column::Name) => {
                "ALTER TABLE items ALTER name TYPE jsonb USING to_jsonb(name)".into()
            }
            Migration::Convert(Column::Price) => {
                "ALTER TABLE items ALTER price TYPE numeric(12, 2) USING price / 100.0".into()
            }
            Migration::Recompute(column) => {
                let (new_type, value) = column.recomputation();
                format!(
                    "ALTER TABLE items ALTER {} TYPE {new_type} USING {value}",
                    column.name()
                )
            }
        };
        self.add_legitimate(&statements);
    }
}
