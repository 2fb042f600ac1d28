//! The tables of a scratch database, and the statements that change one of their rows.
//!
//! A row is found by its *key*: the columns of the replica identity. Unless these are unique and of common types, they
//! are compared as text. That works for `NULL` and for types without equality, and distinguishes `1.0` from `1.00`.

use super::connection::{Connection, Statement, unexpected};
use crate::{
    Client, Result,
    changes::decode::Operation,
    sql::{list, literal},
};
use std::{collections::HashMap, rc::Rc};

/// Prepares a scratch database. `holdfast_format` is `format`, but is permitted in an index; the settings that
/// affect its result are fixed. Identity columns must accept the source's values in updates too.
pub(super) const SETUP_SQL: &str = "
    CREATE FUNCTION pg_catalog.holdfast_format(text, VARIADIC \"any\") RETURNS text
        LANGUAGE internal IMMUTABLE AS 'text_format';
    UPDATE pg_catalog.pg_attribute SET attidentity = 'd' WHERE attidentity = 'a'";
const EQUALS: &[u8] = b" OPERATOR(pg_catalog.=) ";

/// The tables by their schema and name, which are separated by a NUL byte.
pub(super) type Tables = HashMap<Vec<u8>, Table>;

pub(super) struct Table {
    pub quoted: Vec<u8>,
    /// Whether a restore has none of its rows.
    pub is_skipped: bool,
    /// Whether an extension omits some of its rows from dumps.
    pub is_filtered: bool,
    pub has_key: bool,
    /// Whether the key is unique.
    pub is_unique: bool,
    /// Whether an undo may identify its rows by other columns, whose old values the stream lacks.
    pub has_other_key: bool,
    pub columns: Vec<Column>,
    /// The index in `columns` for each name.
    pub positions: HashMap<Vec<u8>, usize>,
    /// Whether the key has an index yet.
    pub is_indexed: bool,
    /// The prepared statements, by their form.
    pub statements: Vec<(Form, Rc<Statement>)>,
    is_compared_as_text: bool,
}

/// Distinguishes the statements of a table.
#[derive(PartialEq, Eq)]
pub(super) struct Form {
    pub operation: Operation,
    /// The positions of the columns that it writes.
    pub written: Vec<usize>,
    /// Whether the table may have been redefined. The statement may then miss its row, and inserts no existing key.
    pub is_doubted: bool,
}

pub(super) struct Column {
    pub is_generated: bool,
    pub is_key: bool,
    /// Empty unless the type is built in.
    pub type_name: Vec<u8>,
    quoted: Vec<u8>,
    type_oid: u32,
}

/// Describes the tables of a database that has their keys. `omitted` are the quoted names of those without rows.
pub(super) fn describe(client: &Client, omitted: &[String]) -> Result<Tables> {
    let oids: Vec<u32> = client.query(&format!(
        "SELECT to_json(ARRAY(SELECT to_regclass(name)::oid::int8 FROM unnest(ARRAY[{}]::text[]) name
         WHERE to_regclass(name) IS NOT NULL))",
        list(omitted.iter().map(|name| literal(name)))
    ))?;
    let oids = format!("'{{{}}}'::oid[]", list(oids.iter().map(u32::to_string)));
    let query = include_str!("tables.sql").replace("OMITTED", &oids);
    let mut connection = Connection::open(&client.with_setting("search_path", "pg_catalog"))?;
    let mut tables = Tables::new();
    for row in connection.query(query.as_bytes())? {
        let Some((
            [
                schema,
                name,
                quoted,
                is_skipped,
                is_filtered,
                is_unique,
                is_full,
                has_other_key,
            ],
            [
                column,
                quoted_column,
                type_oid,
                is_generated,
                is_key,
                is_common,
                type_name,
            ],
        )) = row.split_first_chunk()
        else {
            return Err(unexpected());
        };
        let table = tables.entry([schema, &b"\0"[..], name].concat());
        let table = table.or_insert_with(|| Table {
            quoted: quoted.clone(),
            is_skipped: is_skipped == b"t",
            is_filtered: is_filtered == b"t",
            has_key: is_unique == b"t" || is_full == b"t",
            is_unique: is_unique == b"t",
            has_other_key: has_other_key == b"t",
            columns: Vec::new(),
            positions: HashMap::new(),
            is_indexed: false,
            statements: Vec::new(),
            is_compared_as_text: is_unique != b"t",
        });
        if let Ok(type_oid) = String::from_utf8_lossy(type_oid).parse() {
            table.is_compared_as_text |= is_key == b"t" && is_common != b"t";
            table.positions.insert(column.clone(), table.columns.len());
            table.columns.push(Column {
                is_generated: is_generated == b"t",
                is_key: is_key == b"t",
                quoted: quoted_column.clone(),
                type_oid,
                type_name: type_name.clone(),
            });
        }
    }
    Ok(tables)
}

impl Table {
    /// The name for messages.
    pub fn label(&self) -> String {
        format!("table {:?}", String::from_utf8_lossy(&self.quoted))
    }

    /// The statement that indexes the key.
    pub fn index_sql(&self) -> Vec<u8> {
        let mut key = join(self.key().map(|column| column.quoted.clone()), b", ");
        if self.is_compared_as_text {
            key = hash(&key);
        }
        [b"CREATE INDEX ON ", &self.quoted[..], b" (", &key, b")"].concat()
    }

    /// A statement and the types of its parameters: the written columns and then, if it needs one, the key.
    pub fn change_sql(&self, form: &Form) -> (Vec<u8>, Vec<u32>) {
        let (operation, written) = (form.operation, &form.written);
        let written: Vec<&Column> = written.iter().map(|index| &self.columns[*index]).collect();
        let mut types: Vec<u32> = written.iter().map(|column| column.type_oid).collect();
        let (table, names) = (
            &self.quoted[..],
            written.iter().map(|column| column.quoted.clone()),
        );
        if operation == Operation::Insert {
            if written.is_empty() {
                return ([b"INSERT INTO ", table, b" DEFAULT VALUES"].concat(), types);
            }
            let (names, values) = (join(names, b", "), parameters(1, written.len()));
            if form.is_doubted && self.is_unique {
                types.extend(self.key().map(|column| column.type_oid));
                let existing = [
                    b"SELECT FROM ONLY ",
                    table,
                    b" WHERE ",
                    &self.condition(written.len() + 1),
                ]
                .concat();
                let select = [b"SELECT ", &values[..], b" WHERE NOT EXISTS (", &existing, b")"].concat();
                return (
                    [b"INSERT INTO ", table, b" (", &names, b") ", &select].concat(),
                    types,
                );
            }
            let sql = [
                b"INSERT INTO ",
                table,
                b" (",
                &names,
                b") VALUES (",
                &values,
                b")",
            ];
            return (sql.concat(), types);
        }
        let action = match operation {
            Operation::Delete => [b"DELETE FROM ONLY ", table].concat(),
            // Nothing has changed, but the row must exist.
            _ if written.is_empty() => [b"SELECT FROM ONLY ", table].concat(),
            _ => [b"UPDATE ONLY ", table, b" SET ", &pairs(names, 1, b" = ", b", ")].concat(),
        };
        types.extend(self.key().map(|column| column.type_oid));
        let condition = self.condition(written.len() + 1);
        ([&action[..], b" WHERE ", &condition].concat(), types)
    }

    /// Selects one row whose key is in the parameters from `first` on.
    fn condition(&self, first: usize) -> Vec<u8> {
        let names = self.key().map(|column| column.quoted.clone());
        if !self.is_compared_as_text {
            return pairs(names, first, EQUALS, b" AND ");
        }
        let (names, values) = (join(names, b", "), parameters(first, self.key().count()));
        let hashes = [&hash(&names), EQUALS, &hash(&values)].concat();
        let texts = [
            &text(&names),
            &b" COLLATE pg_catalog.\"C\""[..],
            EQUALS,
            &text(&values),
        ]
        .concat();
        let select = [b"ctid = (SELECT ctid FROM ONLY ", &self.quoted[..], b" WHERE "].concat();
        [&select[..], &hashes, b" AND ", &texts, b" LIMIT 1)"].concat()
    }

    fn key(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| column.is_key)
    }
}

fn join(items: impl Iterator<Item = Vec<u8>>, separator: &[u8]) -> Vec<u8> {
    items.collect::<Vec<_>>().join(separator)
}

fn parameters(first: usize, count: usize) -> Vec<u8> {
    list((first..first + count).map(|number| format!("${number}"))).into_bytes()
}

/// Joins the expressions `name operator $n`.
fn pairs(names: impl Iterator<Item = Vec<u8>>, first: usize, operator: &[u8], separator: &[u8]) -> Vec<u8> {
    let pair = |(name, number): (Vec<u8>, usize)| [&name, operator, &parameters(number, 1)].concat();
    join(names.zip(first..).map(pair), separator)
}

fn text(values: &[u8]) -> Vec<u8> {
    [b"pg_catalog.holdfast_format('%s', ROW(", values, b"))"].concat()
}

fn hash(values: &[u8]) -> Vec<u8> {
    [&b"pg_catalog.hashtext("[..], &text(values), b")"].concat()
}
