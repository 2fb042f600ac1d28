//! Applies the changes of a stream to a base that has been loaded into a scratch server.
//!
//! The scratch database has tables and rows, but no triggers, rules, policies or foreign keys, so a change has no
//! other effect. A table gets an index on its key at its first update or deletion.

mod connection;
mod digests;
mod rules;
mod steps;
mod survey;
mod table;
mod timeline;

pub use digests::{Digests, digests};
pub use steps::{Steps, Turn};
pub use survey::{Findings, Selection, Stop, Survey, Target};
pub use timeline::{Sources, StaleTable, StoredCopy};

use crate::{
    Client, DumpError, Result,
    changes::{
        Entry,
        decode::{self, Change, Column, Operation, Value},
        incident::Incident,
        layout::Blanks,
        note::{DroppedObject, TableName},
    },
    client::MONETARY_LOCALE,
    sql::literal,
};
use connection::Connection;
use holdfast_core::ErrorKind;
use rules::Rules;
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    rc::Rc,
};
use table::{Form, Table, Tables};

/// Maximum number of prepared statements. Each set of unchanged TOAST values in a table needs its own.
const STATEMENTS_MAX: usize = 2000;
/// Maximum number of missing tables that are recorded.
const MISSING_MAX: usize = 1000;
/// Each statement finds one row through an index, in a table without statistics.
const SESSION_SETTINGS: [(&str, &str); 5] = [
    ("session_replication_role", "replica"),
    ("client_min_messages", "error"),
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
];

/// Applies changes in order. After an error, the database must be discarded.
pub struct Applier {
    client: Client,
    connection: Connection,
    keys: Client,
    tables: Tables,
    statements: usize,
    filter: Filter,
    /// The altered tables that are replayed without their added columns, by their keys.
    tolerated: BTreeMap<Vec<u8>, Blanks>,
}

/// Decides which tables a change is applied to.
struct Filter {
    rules: Rules,
    /// The changed tables that the database lacks; `None` if it must have all.
    missing: Option<BTreeSet<String>>,
}

/// How the result of a replay differs from the source.
#[derive(Debug, Default)]
pub struct Applied {
    /// The changed tables that the database lacks.
    pub missing: Vec<String>,
    /// The tables to which an unverified change was not applied, because their definitions had changed.
    pub halted: Vec<TableName>,
    /// The unlogged tables that were emptied, because their rows refer to tables that have changed since the dump.
    pub emptied: Vec<String>,
    /// The foreign keys that involve a halted or stale table, and may therefore be violated.
    pub(crate) doubtful_keys: Vec<ForeignKey>,
}

impl Applied {
    /// The foreign keys whose rows are not checked when the result is restored, each after the name of its table.
    pub fn unvalidated_keys(&self) -> Vec<String> {
        let names = self
            .doubtful_keys
            .iter()
            .map(|key| String::from_utf8_lossy(&key.name).into_owned());
        BTreeSet::from_iter(names).into_iter().collect()
    }
}

/// A foreign key, with names in the database's encoding.
#[derive(Debug)]
pub(crate) struct ForeignKey {
    pub schema: Vec<u8>,
    /// The table, a space and the constraint, as in an archive.
    pub name: Vec<u8>,
    pub is_partitioned: bool,
}

impl Applier {
    /// Connects to the database of `client`. That of `keys` has the same tables, with their indexes.
    ///
    /// Changes to the `omitted` tables are skipped. With `lacks_extension`, so are changes to unknown tables.
    pub fn new(client: &Client, keys: &Client, omitted: &[String], lacks_extension: bool) -> Result<Self> {
        let tables = table::describe(keys, omitted)?;
        let session = (SESSION_SETTINGS.iter()).fold(with_fixed_output(client), |client, (name, value)| {
            client.with_setting(name, value)
        });
        let mut connection = Connection::open(&session)?;
        connection.query(table::SETUP_SQL.as_bytes())?;
        Ok(Self {
            client: client.clone(),
            keys: keys.clone(),
            connection,
            tables,
            statements: 0,
            tolerated: BTreeMap::new(),
            filter: Filter {
                rules: Rules::default(),
                missing: lacks_extension.then(BTreeSet::new),
            },
        })
    }

    /// Follows the selection's rules for single tables. [`Self::read`] must then receive every entry.
    pub fn select(&mut self, selection: &Selection) {
        self.filter.rules = Rules::new(selection);
    }

    /// Skips the changes to all other tables. Call this after [`Self::select`].
    pub fn restrict(&mut self, tables: &BTreeSet<TableName>) {
        self.filter.rules.restrict(tables);
    }

    /// Replays these tables beyond their alterations, as long as the added columns remain blank. A change that misses its
    /// row or inserts an existing key is then an error. Call this after [`Self::select`].
    pub fn tolerate(&mut self, tables: &BTreeMap<TableName, Blanks>) {
        for (table, blanks) in tables {
            self.filter.rules.remove_limit(table);
            self.tolerated.insert(table.key(), blanks.clone());
        }
    }

    /// Skips the changes to the tables that took the names of these dropped ones. Call this after [`Self::select`].
    pub fn skip_successors(&mut self, drops: &[DroppedObject]) {
        for object in drops {
            if let Some(lsn) = object.replaced_at {
                self.filter.rules.end_at_limit(&object.table, lsn);
            }
        }
    }

    /// Hashes of the rows of these `tables` that a change affects. A table counts as one row if its replica identity is
    /// not the unique key by which the undo compares its rows, or if it is truncated during the incident.
    pub fn rows_of(
        &self,
        text: &[u8],
        tables: &BTreeSet<TableName>,
        incident: &Incident,
    ) -> Result<Vec<u64>> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let mut hashes = Vec::new();
        for named in &decode::head(text)?.tables {
            let name = TableName::of(named);
            let key = key_of(named);
            let Some(table) = self.tables.get(&key).filter(|_| tables.contains(&name)) else {
                continue;
            };
            if !table.is_unique || table.has_other_key || incident.truncated.contains(&name) {
                hashes.push(hasher.hash_one(&key));
                continue;
            }
            for row in rows_in(&mut decode::change(text)?) {
                let values = row.iter().filter_map(|column| {
                    let index = table.positions.get(&column.name.unquoted()[..])?;
                    match &column.value {
                        Value::Text(value) if table.columns[*index].is_key => Some(&value[..]),
                        _ => None,
                    }
                });
                hashes.push(hasher.hash_one((&key, Vec::from_iter(values))));
            }
        }
        Ok(hashes)
    }

    /// Applies a transaction that follows the selection. Call this for each of its entries, after [`Self::complete`].
    pub fn read_further(&mut self, offset: u64, entry: Entry<'_>) -> Result<()> {
        match entry {
            // Within one transaction, the server retains the links between the versions of a row.
            Entry::Begin { xid } => {
                self.filter.rules.begin(offset, xid);
                self.connection.query(b"BEGIN; SAVEPOINT writer")?;
            }
            Entry::Change(text) => self.apply(text)?,
            Entry::Commit { .. } => drop(self.connection.query(b"COMMIT")?),
            _ => {}
        }
        Ok(())
    }

    /// Gives the next changes of that transaction a higher `xmin`, as a later transaction on the source would.
    pub fn begin_subtransaction(&mut self) -> Result<()> {
        self.connection.queue(b"RELEASE writer")?;
        self.connection.queue(b"SAVEPOINT writer")
    }

    /// The tables to which an unverified change was not applied.
    pub fn halted(&self) -> Vec<TableName> {
        self.filter.rules.halted()
    }

    /// Applies the entry at this offset, if it is a change of the selection.
    pub fn read(&mut self, selection: &Selection, offset: u64, entry: Entry<'_>) -> Result<()> {
        match entry {
            Entry::Change(text) if selection.contains(offset) => return self.apply(text),
            Entry::Begin { xid } => self.filter.rules.begin(offset, xid),
            Entry::Commit { lsn, .. } => self.filter.rules.commit(lsn),
            _ => {}
        }
        Ok(())
    }

    /// Queues a change. A later call may return its error.
    ///
    /// # Errors
    /// `Corrupt` if a change is invalid or does not affect exactly one row; the errors of the server.
    pub fn apply(&mut self, text: &[u8]) -> Result<()> {
        if self.statements >= STATEMENTS_MAX {
            self.connection.query(b"DEALLOCATE ALL")?;
            self.tables
                .values_mut()
                .for_each(|table| table.statements.clear());
            self.statements = 0;
        }
        let mut change = match decode::change(text) {
            Ok(change) => change,
            // A table that is not restored needs no key.
            Err(error) => {
                for name in &decode::head(text)?.tables {
                    if let Some(table) = self.filter.find(&mut self.tables, name)?
                        && !self.filter.rules.halt_if_unverified(&key_of(name))
                    {
                        return Err(error.context(table.label()));
                    }
                }
                return Ok(());
            }
        };
        let is_tolerated = self.remove_blanks(&mut change);
        let (name, operation, key, new) = match &change {
            Change::Insert { table, new } => (table, Operation::Insert, None, &new[..]),
            Change::Update { table, old_key, new } => {
                let key = old_key.as_ref().unwrap_or(new);
                (table, Operation::Update, Some(key), &new[..])
            }
            Change::Delete { table, key } => (table, Operation::Delete, Some(key), &[][..]),
            Change::Truncate { tables, .. } => return self.truncate(tables),
        };
        let Some(table) = self.filter.find(&mut self.tables, name)? else {
            return Ok(());
        };
        if (is_tolerated || self.filter.rules.is_unverified())
            && !fits(table, key.map(Vec::as_slice), new, operation)
        {
            self.filter.rules.halt(&key_of(name));
            return Ok(());
        }
        // The stream shows a rewrite as insertions of the existing rows.
        let is_lenient = self.filter.rules.is_unverified() && self.filter.rules.has_limit(&key_of(name));
        let is_doubted = is_lenient || is_tolerated;
        let key = key
            .map(Vec::as_slice)
            .or((is_doubted && table.is_unique).then_some(new));
        let (mut written, mut values) = (Vec::new(), Vec::new());
        if operation != Operation::Delete {
            for (index, value) in arrange(table, new)?.into_iter().enumerate() {
                match value {
                    Some(_) if table.columns[index].is_generated => {}
                    Some(Value::UnchangedToast) if operation == Operation::Update => {}
                    Some(value) => {
                        written.push(index);
                        values.push(parameter(table, value)?);
                    }
                    None => return Err(mismatch(table)),
                }
            }
        }
        if let Some(key) = key {
            if !table.has_key {
                return Err(mismatch(table));
            }
            for (value, column) in arrange(table, key)?.into_iter().zip(&table.columns) {
                if column.is_key {
                    // An old key omits its null values.
                    values.push(parameter(table, value.unwrap_or(&Value::Null))?);
                }
            }
            if !std::mem::replace(&mut table.is_indexed, true) {
                self.connection.query(&table.index_sql())?;
            }
        }
        let form = Form {
            operation,
            written,
            is_doubted,
        };
        let statement = match table.statements.iter().find(|(other, _)| *other == form) {
            Some((_, statement)) => Rc::clone(statement),
            None => {
                let (sql, types) = table.change_sql(&form);
                let label = format!("a change to {}", table.label());
                let statement = self
                    .connection
                    .prepare(&sql, &types, label, table.is_filtered || is_lenient);
                table.statements.push((form, Rc::clone(&statement)));
                self.statements += 1;
                statement
            }
        };
        self.connection.execute(&statement, &values)
    }

    /// Waits for all changes, and sets the sequences. Returns the changed tables that the database lacks.
    pub fn finish(mut self, selection: &Selection) -> Result<Vec<String>> {
        Ok(self.complete(selection)?.missing)
    }

    /// As [`Self::finish`], with all differences from the source.
    pub fn complete(&mut self, selection: &Selection) -> Result<Applied> {
        self.connection.commit(0)?;
        let halted = self.filter.rules.halted();
        let mut applied = Applied {
            missing: self.filter.missing.iter().flatten().cloned().collect(),
            ..Applied::default()
        };
        let inexact = BTreeSet::from_iter(
            halted
                .iter()
                .chain(selection.sources.stale.keys())
                .map(TableName::key),
        );
        let mut keys = Connection::open(&self.keys.with_setting("search_path", "pg_catalog"))?;
        for row in keys.query(include_str!("apply/foreign_keys.sql").as_bytes())? {
            let [schema, name, is_partitioned, table] = &row[..] else {
                return Err(connection::unexpected());
            };
            if hex::decode(table).is_ok_and(|table| inexact.contains(&table)) {
                applied.doubtful_keys.push(ForeignKey {
                    schema: schema.clone(),
                    name: name.clone(),
                    is_partitioned: is_partitioned == b"t",
                });
            }
        }
        for table in keys
            .query(include_str!("apply/unlogged.sql").as_bytes())?
            .concat()
        {
            self.connection.query(&[b"TRUNCATE ONLY ", &table[..]].concat())?;
            applied.emptied.push(String::from_utf8_lossy(&table).into_owned());
        }
        applied.halted = halted;
        let is_known = selection.unverified.is_none();
        let sequences = serde_json::json!({
            "values": selection.sequences,
            "later": selection.later_sequences,
            "unknown": is_known.then_some(&selection.unknown_sequences),
        });
        self.client.execute(&format!(
            "SET holdfast.sequences = {};\n{}",
            literal(&sequences.to_string()),
            include_str!("apply/sequences.sql")
        ))?;
        Ok(applied)
    }

    /// Removes the added columns that have their blank values from a change. Returns whether its table is tolerated.
    fn remove_blanks(&self, change: &mut Change<'_>) -> bool {
        let key = match &*change {
            _ if self.tolerated.is_empty() => return false,
            Change::Insert { table, .. } | Change::Update { table, .. } | Change::Delete { table, .. } => {
                key_of(table)
            }
            Change::Truncate { .. } => return false,
        };
        let Some((blanks, table)) = self.tolerated.get(&key).zip(self.tables.get(&key)) else {
            return false;
        };
        let is_blank = |column: &Column<'_>| {
            let blank = str::from_utf8(column.name.quoted())
                .ok()
                .and_then(|name| blanks.get(name));
            column.value == blank.map_or(Value::Null, |blank| Value::Text(blank.as_bytes().to_vec().into()))
        };
        for row in rows_in(change) {
            row.retain(|column| {
                table.positions.contains_key(&column.name.unquoted()[..]) || !is_blank(column)
            });
        }
        true
    }

    /// The change lists every affected table, so neither children nor referencing tables are implied. It also lists
    /// partitioned and short-lived tables, which the definitions may lack.
    fn truncate(&mut self, names: &[decode::Table<'_>]) -> Result<()> {
        let mut targets = Vec::new();
        for name in names {
            if !self.tables.contains_key(&key_of(name)) {
                continue;
            }
            let table = self.filter.find(&mut self.tables, name)?;
            targets.extend(table.map(|table| [b"ONLY ", &table.quoted[..]].concat()));
        }
        if !targets.is_empty() {
            let targets = targets.join(&b", "[..]);
            self.connection.query(&[b"TRUNCATE ", &targets[..]].concat())?;
        }
        Ok(())
    }
}

impl Filter {
    /// Returns the table, or `None` if the change to it is skipped.
    fn find<'t>(
        &mut self,
        tables: &'t mut Tables,
        name: &decode::Table<'_>,
    ) -> Result<Option<&'t mut Table>> {
        let key = key_of(name);
        if !self.rules.applies(&key) {
            return Ok(None);
        } else if let Some(table) = tables.get_mut(&key) {
            return Ok(Some(table).filter(|table| !table.is_skipped));
        }
        let name = format!("{:?}", String::from_utf8_lossy(name.quoted));
        match &mut self.missing {
            Some(missing) if missing.len() < MISSING_MAX => _ = missing.insert(name),
            Some(_) => {}
            None => {
                let message = format!("the stream changes table {name}, which the dump does not contain");
                return Err(DumpError::new(ErrorKind::Corrupt, message));
            }
        }
        Ok(None)
    }
}

fn key_of(name: &decode::Table<'_>) -> Vec<u8> {
    [&name.schema.unquoted()[..], b"\0", &name.name.unquoted()].concat()
}

/// The old key and the new row of a change, as far as it has them.
fn rows_in<'c, 't>(change: &'c mut Change<'t>) -> Vec<&'c mut Vec<Column<'t>>> {
    match change {
        Change::Insert { new: row, .. } | Change::Delete { key: row, .. } => vec![row],
        Change::Update { old_key, new, .. } => old_key.iter_mut().chain([new]).collect(),
        Change::Truncate { .. } => Vec::new(),
    }
}

/// Whether a change has the table's columns and their types, and identifies its row.
fn fits(table: &Table, key: Option<&[Column<'_>]>, new: &[Column<'_>], operation: Operation) -> bool {
    let has_columns = arrange(table, new).is_ok_and(|values| values.iter().all(Option::is_some));
    let has_type = |column: &Column<'_>| {
        let known = table
            .positions
            .get(&column.name.unquoted()[..])
            .map(|index| &table.columns[*index].type_name);
        known.is_none_or(|name| name.is_empty() || name == column.type_name)
    };
    (has_columns || operation == Operation::Delete)
        && new.iter().chain(key.unwrap_or_default()).all(has_type)
        && key.is_none_or(|key| table.has_key && arrange(table, key).is_ok())
}

/// The row's value for each column of the table. A restored table may have its columns in another order.
fn arrange<'r, 't>(table: &Table, row: &'r [Column<'t>]) -> Result<Vec<Option<&'r Value<'t>>>> {
    let mut values = vec![None; table.columns.len()];
    for column in row {
        let position = table.positions.get(&column.name.unquoted()[..]);
        values[*position.ok_or_else(|| mismatch(table))?] = Some(&column.value);
    }
    Ok(values)
}

fn parameter<'v>(table: &Table, value: &'v Value<'_>) -> Result<Option<&'v [u8]>> {
    match value {
        Value::Null => Ok(None),
        Value::Text(text) => Ok(Some(text)),
        Value::UnchangedToast => Err(mismatch(table)),
    }
}

fn mismatch(table: &Table) -> DumpError {
    let message = format!(
        "a change to {} does not match its columns and key in the dump",
        table.label()
    );
    DumpError::new(ErrorKind::Corrupt, message)
}

/// A client whose sessions read and write values independently of the database's settings.
fn with_fixed_output(client: &Client) -> Client {
    client
        .with_setting("lc_monetary", MONETARY_LOCALE)
        .with_setting("DateStyle", "ISO")
        .with_setting("TimeZone", "UTC")
        .with_setting("bytea_output", "hex")
}
