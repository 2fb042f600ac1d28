//! What the follower knows of a database's definitions: their fingerprint, the tables and the sequences.

use super::note::TableName;
use crate::{
    Settings,
    selection::{self, RELATIONS, Relation},
    sql::{list, literal, quoted},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// A query of one text value that changes with the definitions. It requires `search_path = pg_catalog`.
pub const FINGERPRINT_QUERY: &str = include_str!("fingerprint.sql");
/// The number of sequences that one statement reads. It locks each, and the server's lock table is small.
pub const SEQUENCES_PER_QUERY: usize = 100;

/// Every relation that a change can name. A deferrable key is no replica identity.
const TABLES: &str = "SELECT json_build_object('schema', nspname, 'name', relname, 'quoted', format('%I.%I', nspname, relname),
        'key', encode(convert_to(nspname, getdatabaseencoding()) || decode('00', 'hex') || convert_to(relname, getdatabaseencoding()), 'hex'),
        'is_ignored', relkind = 'm' OR c.oid < 16384 OR (c.oid NOT IN (SELECT unnest(extconfig) FROM pg_extension WHERE extconfig IS NOT NULL)
            AND c.oid IN (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')),
        'oid', c.oid::int8, 'schema_oid', n.oid::int8,
        'file', CASE WHEN relkind = 'r' AND relpersistence = 'p' AND reltoastrelid = 0 THEN relfilenode::int8 END,
        'is_unlogged', relpersistence = 'u', 'logs_old_rows', relreplident = 'f' OR relkind = 'p',
        'has_key', indkey IS NOT NULL, 'has_rows', relkind = 'r',
        'is_configuration', c.oid IN (SELECT unnest(extconfig) FROM pg_extension),
        'bytes', greatest(0, relpages::int8 + coalesce((SELECT relpages FROM pg_class WHERE oid = c.reltoastrelid), 0))
            * current_setting('block_size')::int8,
        'rows', greatest(0, reltuples::int8, pg_stat_get_live_tuples(c.oid)),
        'named_by', (SELECT t.xmin::text::int8 FROM pg_type t WHERE t.oid = reltype AND age(t.xmin) <= age(n.xmin)),
        'first_name', (SELECT substring(i.relname::text FROM '^(.*)_pkey[0-9]*$') FROM pg_index p JOIN pg_class i ON i.oid = p.indexrelid
            WHERE p.indrelid = c.oid AND p.indisprimary),
        'storage', concat_ws(' ', relpersistence, reltoastrelid, relreplident, indkey, (SELECT p.indkey FROM pg_index p WHERE p.indrelid = c.oid AND p.indisprimary)),
        'constraints', concat(ARRAY(SELECT indexrelid FROM pg_index u WHERE u.indrelid = c.oid AND u.indisvalid ORDER BY 1),
            ARRAY(SELECT oid FROM pg_constraint WHERE conrelid = c.oid AND convalidated AND contype <> 'f' ORDER BY 1)),
        'has_own_types', coalesce(has_own_types, false), 'has_object_names', coalesce(has_object_names, false),
        'label_columns', coalesce(label_columns, '{}'),
        'dropped_by', coalesce(dropped_by, '{}'), 'blanks', coalesce(blanks, '{}'),
        'references', ARRAY(SELECT DISTINCT confrelid::regclass::text FROM pg_constraint WHERE conrelid = c.oid AND contype = 'f'),
        'columns', coalesce(columns, '{}'), 'xids', xids || (SELECT xmin::text::int8 FROM pg_type WHERE oid = reltype))
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    LEFT JOIN pg_index ON indrelid = c.oid AND indisvalid AND indimmediate
        AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END,
    LATERAL (SELECT array_agg(DISTINCT xmin::text::int8) AS xids, bool_or(atttypid >= 16384) AS has_own_types,
            bool_or(atttypid IN (SELECT oid FROM pg_type WHERE typnamespace = 11 AND typname ~ '^_?reg')) AS has_object_names,
            array_agg(encode(convert_to(attname, getdatabaseencoding()), 'hex')) FILTER (WHERE atttypid IN (
                SELECT unnest(ARRAY[oid, typarray]) FROM pg_type WHERE oid >= 16384 AND typtype <> 'b')) AS label_columns,
            json_object_agg(attnum, xmin::text::int8) FILTER (WHERE attisdropped) AS dropped_by,
            json_object_agg(quote_ident(attname), left(array_to_string(attmissingval, ''), 200)) FILTER (WHERE atthasmissing) AS blanks,
            json_object_agg(attnum, quote_ident(attname)) FILTER (WHERE NOT attisdropped) AS columns
        FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0) a
    WHERE relkind IN ('r', 'p', 'm') AND relpersistence <> 't' AND nspname <> 'pg_catalog' ORDER BY nspname, relname";
/// The labels of enums, and the composite types that columns may have, with the transactions that defined them.
const TYPES: &str = "SELECT coalesce(json_object_agg(oid::int8, xids), '{}') FROM (
    SELECT oid, ARRAY[xmin::text::int8] FROM pg_enum
    UNION ALL SELECT attrelid, array_agg(DISTINCT xmin::text::int8) FROM pg_attribute WHERE attnum > 0 AND attrelid IN (
        SELECT typrelid FROM pg_type WHERE oid >= 16384 AND (typrelid IN (SELECT oid FROM pg_class WHERE relkind = 'c')
            OR oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_type'::regclass AND deptype = 'n')
            OR typarray IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_type'::regclass AND deptype = 'n')))
        GROUP BY attrelid) types (oid, xids)";
/// The labels of all enums, in hexadecimal, by their OIDs.
const LABELS: &str = "SELECT coalesce(json_object_agg(oid::int8, encode(convert_to(enumlabel, getdatabaseencoding()), 'hex')), '{}') FROM pg_enum";
/// The sequences that the role can read. A dump fails if it needs any other.
const SEQUENCES: &str = "SELECT format('%I.%I', nspname, relname) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind = 'S' AND relpersistence <> 't' AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')";

/// A table or materialized view.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Table {
    pub schema: String,
    pub name: String,
    /// The qualified name in SQL syntax.
    pub quoted: String,
    /// The schema, a zero byte and the name, in the database's encoding and in hexadecimal.
    pub key: String,
    /// Whether dumps lack its rows, so that its changes are not needed.
    pub is_ignored: bool,
    pub is_unlogged: bool,
    /// Whether it has `REPLICA IDENTITY FULL`, or has no rows of its own.
    pub logs_old_rows: bool,
    /// Whether an index is its replica identity.
    pub has_key: bool,
    pub oid: u32,
    pub schema_oid: u32,
    /// The number of its file, if it is logged and has no TOAST table.
    pub file: Option<u32>,
    /// False for a partitioned table and a materialized view.
    pub has_rows: bool,
    /// Whether it is an extension's table whose rows are dumped.
    pub is_configuration: bool,
    /// An estimate of its size.
    pub bytes: u64,
    /// An estimate of its number of rows; zero if that is unknown.
    #[serde(default)]
    pub rows: u64,
    /// The transaction that created or last renamed it, unless its schema may have been renamed later.
    #[serde(default)]
    pub named_by: Option<u32>,
    /// The name that it had when its primary key was created, if the default name of that key shows it.
    #[serde(default)]
    pub first_name: Option<String>,
    /// Its persistence, TOAST table, replica identity and primary key.
    pub storage: String,
    /// Identifies its indexes and its constraints other than foreign keys.
    pub constraints: String,
    /// Whether a column has a type such as `regclass`, whose text depends on other definitions.
    pub has_object_names: bool,
    /// The columns that may contain labels of enums, in hexadecimal.
    pub label_columns: BTreeSet<String>,
    /// Whether a column has a type that is not built in.
    pub has_own_types: bool,
    /// The quoted name of each column, by its number.
    pub columns: BTreeMap<u16, String>,
    /// The transaction that dropped each former column, by its number.
    #[serde(default)]
    pub dropped_by: BTreeMap<u16, u32>,
    /// The beginning of the value that an added column has in the older rows, by its quoted name.
    #[serde(default)]
    pub blanks: BTreeMap<String, String>,
    /// The quoted names of the tables that its foreign keys reference.
    #[serde(default)]
    pub references: Vec<String>,
    /// The transactions that last defined its name and its columns. They also reveal a change that was reverted.
    pub xids: BTreeSet<u32>,
}

impl Table {
    pub fn name(&self) -> TableName {
        TableName {
            key: self.key.clone(),
            quoted: self.quoted.clone(),
        }
    }

    /// Whether its rows are restored from a dump and the stream.
    pub fn is_streamed(&self) -> bool {
        self.has_rows && !self.is_ignored && !self.is_unlogged
    }

    /// The number of its file, if only that would reveal that the table was unlogged for a while.
    pub fn watched_file(&self) -> Option<u32> {
        self.file.filter(|_| !self.is_ignored)
    }
}

/// The result of [`Schema::query`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Schema {
    /// The result of [`FINGERPRINT_QUERY`].
    pub fingerprint: String,
    /// The quoted names of the sequences.
    pub sequences: Vec<String>,
    pub(super) tables: Vec<Table>,
    /// The transactions that defined each label and composite type, by its OID.
    pub(super) types: BTreeMap<u32, BTreeSet<u32>>,
    /// The OIDs of the schemas.
    pub(super) schemas: BTreeSet<u32>,
    pub(super) labels: BTreeMap<u32, String>,
    #[serde(default, skip_serializing)]
    pub(super) relations: Vec<Relation>,
    pub(super) has_large_objects: bool,
}

impl Schema {
    /// A query of one JSON value. It is a single statement, so the fingerprint is that of the listed objects.
    pub fn query() -> String {
        format!(
            "SELECT json_build_object('fingerprint', ({FINGERPRINT_QUERY}), 'sequences', ARRAY({SEQUENCES}), \
             'tables', ARRAY({TABLES}), 'types', ({TYPES}), 'labels', ({LABELS}), 'relations', ({RELATIONS}), \
             'schemas', ARRAY(SELECT oid::int8 FROM pg_namespace WHERE nspname !~ '^pg_'), \
             'has_large_objects', EXISTS (SELECT FROM pg_largeobject_metadata))"
        )
    }

    /// Ignores the tables whose rows the source's dumps omit.
    #[must_use]
    pub fn select(mut self, settings: &Settings) -> Self {
        let omitted = selection::select(&std::mem::take(&mut self.relations), settings).omitted;
        let omitted: HashSet<String> = omitted.into_iter().collect();
        for table in &mut self.tables {
            table.is_ignored |= omitted.contains(&quoted(&table.schema, &table.name));
        }
        self
    }

    /// The sum of the file numbers of the tables that have no TOAST table. It changes if one of them gets a new file.
    pub fn file_sum(&self) -> u64 {
        self.tables
            .iter()
            .filter_map(Table::watched_file)
            .map(u64::from)
            .sum()
    }

    /// Takes the numbers of the tables' files from a later schema.
    pub fn adopt_files(&mut self, later: &Self) {
        let files = BTreeMap::from_iter(later.tables.iter().map(|table| (table.oid, table.file)));
        for table in self.tables.iter_mut().filter(|table| table.file.is_some()) {
            table.file = files.get(&table.oid).copied().flatten().or(table.file);
        }
    }

    /// The tables whose rows a copy of the definitions omits. It has only the configuration of extensions.
    pub fn ordinary_tables(&self) -> Vec<TableName> {
        let is_ordinary = |table: &&Table| table.has_rows && !table.is_configuration && !table.is_ignored;
        self.tables.iter().filter(is_ordinary).map(Table::name).collect()
    }

    /// The OIDs of these tables.
    pub fn oids(&self, names: &[TableName]) -> Vec<u32> {
        let keys = HashSet::<&str>::from_iter(names.iter().map(|name| name.key.as_str()));
        let named = self
            .tables
            .iter()
            .filter(|table| keys.contains(table.key.as_str()));
        named.map(|table| table.oid).collect()
    }

    /// The quoted names of the tables whose updates and deletions do not identify their rows.
    pub fn keyless_tables(&self) -> impl Iterator<Item = &str> {
        let is_keyless =
            |table: &&Table| !(table.is_ignored || table.is_unlogged || table.logs_old_rows || table.has_key);
        self.tables
            .iter()
            .filter(is_keyless)
            .map(|table| table.quoted.as_str())
    }

    /// The data that dumps contain, but the stream does not.
    pub fn unstreamed(&self) -> Vec<String> {
        let unlogged = self
            .tables
            .iter()
            .filter(|table| table.is_unlogged && !table.is_ignored);
        let names = unlogged.map(|table| format!("unlogged table {}", table.quoted));
        names
            .chain(self.has_large_objects.then(|| "large objects".into()))
            .collect()
    }

    /// A query that returns the last values of the sequences with these names, as a JSON array. The value of a
    /// sequence that is unused since it was created or reset is null.
    ///
    /// It does not select from the sequences. No lock prevents the renaming of a schema, so a name may come to mean a
    /// view, and reading that would run its owner's functions with the privileges of the follower.
    pub fn sequence_query(names: &[String]) -> String {
        let value = |name: &String| format!("pg_sequence_last_value({}::regclass)", literal(name));
        format!("SELECT to_json(ARRAY[{}]::int8[])", list(names.iter().map(value)))
    }

    /// A query of a JSON array that states for each of these sequences whether it exists and is not locked.
    pub fn readable_query(names: &[String]) -> String {
        format!(
            "SELECT to_json(ARRAY(SELECT coalesce(to_regclass(name) IN (SELECT seqrelid FROM pg_sequence) AND to_regclass(name) NOT IN (
                SELECT relation FROM pg_locks WHERE locktype = 'relation' AND mode ~ '^(Share(RowExclusive)?|(Access)?Exclusive)Lock$'
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())), false)
            FROM unnest(ARRAY[{}]::text[]) WITH ORDINALITY names (name, position) ORDER BY position))",
            list(names.iter().map(|name| literal(name)))
        )
    }
}
