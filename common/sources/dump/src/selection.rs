//! Decides which tables' rows are dumped, and detects problems that would make the dump fail or be unusable.
//!
//! `pg_dump --table` omits partitions, types and functions, so its result often cannot be restored. Holdfast dumps all
//! definitions and excludes only the rows of the other tables.

use crate::{Content, Settings, sql::quoted};
use serde::Deserialize;
use std::collections::{BTreeSet, HashMap};

/// Maximum nesting depth of partitions that is followed.
const DEPTH_MAX: usize = 64;
/// Maximum number of omitted tables, because each is an argument of `pg_dump`.
const OMITTED_MAX: usize = 10_000;

/// The tables and sequences of a database, except those of extensions whose rows `pg_dump` does not dump.
pub(crate) const RELATIONS: &str = "SELECT coalesce(json_agg(t ORDER BY schema, name), '[]') FROM (
    SELECT c.oid::int8 AS oid, n.nspname AS schema, c.relname AS name, c.relkind AS kind,
        (SELECT min(inhparent::int8) FROM pg_inherits WHERE inhrelid = c.oid) AS parent,
        ARRAY(SELECT confrelid::int8 FROM pg_constraint WHERE conrelid = c.oid AND contype = 'f' AND convalidated) AS referenced,
        has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AS is_readable,
        row_security_active(c.oid) AS is_filtered,
        c.oid IN (SELECT unnest(extconfig) FROM pg_extension) AS is_of_extension
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p', 'S') AND c.relpersistence <> 't' AND n.nspname NOT IN ('pg_catalog', 'information_schema')
        AND (NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
            OR (c.relkind = 'r' AND c.oid IN (SELECT unnest(extconfig) FROM pg_extension)))) t";

/// A row of [`RELATIONS`].
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Relation {
    oid: u32,
    schema: String,
    name: String,
    kind: char,
    parent: Option<u32>,
    /// The tables to which its validated foreign keys refer.
    referenced: Vec<u32>,
    is_readable: bool,
    /// Whether row security hides rows from the dump's role.
    is_filtered: bool,
    /// Whether it is a configuration table of an extension, such as `cron.job`. Only its exact name excludes it.
    is_of_extension: bool,
}

impl Relation {
    fn quoted(&self) -> String {
        quoted(&self.schema, &self.name)
    }

    /// Whether the relation matches a table pattern. A pattern without a schema matches in every schema.
    fn matches(&self, pattern: &str) -> bool {
        let (schema, name) = pattern.split_once('.').unwrap_or(("*", pattern));
        if self.is_of_extension {
            return schema == self.schema && name == self.name;
        }
        matches(schema, &self.schema) && matches(name, &self.name)
    }
}

/// The outcome for one database.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The quoted names of the tables whose rows are omitted.
    pub omitted: Vec<String>,
    /// The patterns that matched a table.
    pub matched: BTreeSet<String>,
    /// Each problem and its remedy.
    pub problems: Vec<(String, &'static str)>,
}

/// Applies the source's table patterns to a database. A pattern that matches a table also covers its partitions.
pub(crate) fn select(relations: &[Relation], settings: &Settings) -> Selection {
    let by_oid: HashMap<u32, &Relation> = relations
        .iter()
        .map(|relation| (relation.oid, relation))
        .collect();
    let (mut selection, mut omitted) = (Selection::default(), BTreeSet::new());
    // `kind` is `relkind`: 'r' for a table, 'p' for a partitioned table and 'S' for a sequence.
    for table in relations.iter().filter(|relation| relation.kind != 'S') {
        let ancestors =
            std::iter::successors(Some(table), |table| by_oid.get(&table.parent?).copied()).take(DEPTH_MAX);
        // Whether a pattern matches the table or an ancestor. Also records the patterns that do.
        let mut matches_any = |patterns: &[String]| {
            let matching = patterns
                .iter()
                .filter(|pattern| ancestors.clone().any(|table| table.matches(pattern)));
            let matching: Vec<String> = matching.cloned().collect();
            selection.matched.extend(matching.iter().cloned());
            !matching.is_empty()
        };
        let is_included =
            settings.tables.is_empty() || matches_any(&settings.tables) || table.is_of_extension;
        if matches_any(&settings.exclude_tables) || !is_included {
            omitted.insert(table.oid);
            selection.omitted.push(table.quoted());
        }
    }

    // Look for problems. Only the first occurrence of each kind is reported.
    let mut report = |problem: Option<String>, remedy| {
        selection
            .problems
            .extend(problem.map(|problem| (problem, remedy)))
    };
    let has_rows = settings.content != Content::Schema;
    let dumped = || {
        relations
            .iter()
            .filter(|table| has_rows && table.kind == 'r' && !omitted.contains(&table.oid))
    };
    // `pg_dump` locks every table, except those of extensions.
    let locked = relations.iter().filter(|relation| !relation.is_of_extension);
    let unreadable = locked.chain(dumped()).find(|relation| !relation.is_readable);
    report(
        unreadable.map(|table| format!("the role cannot read {}", table.quoted())),
        "GRANT pg_read_all_data TO the role or, before version 14, SELECT on all tables and sequences",
    );
    let filtered = dumped().find(|table| table.is_filtered);
    report(
        filtered.map(|table| format!("row security hides rows of {} from the role", table.quoted())),
        "ALTER ROLE the role BYPASSRLS, or grant it the role that owns the table (unless row security is forced), or add \
         SCHEMA.TABLE to exclude_tables",
    );
    let dangling = if settings.content == Content::All {
        dumped()
            .filter(|table| !table.is_of_extension)
            .find_map(|table| dangling_foreign_key(table, &by_oid, &omitted))
    } else {
        None
    };
    report(dangling, "dump both tables or neither");
    report(
        (omitted.len() > OMITTED_MAX).then(|| format!("more than {OMITTED_MAX} tables are excluded")),
        "exclude fewer tables",
    );
    selection
}

/// Describes a foreign key from `table` to a table whose rows are omitted, if it has one.
fn dangling_foreign_key(
    table: &Relation,
    by_oid: &HashMap<u32, &Relation>,
    omitted: &BTreeSet<u32>,
) -> Option<String> {
    // If both tables are partitioned, only the parent has constraints for the referenced partitions.
    let partitioned_parent = |table: &&Relation| {
        by_oid
            .get(&table.parent?)
            .copied()
            .filter(|parent| parent.kind == 'p')
    };
    let mut referenced_oids = std::iter::successors(Some(table), partitioned_parent)
        .take(DEPTH_MAX)
        .flat_map(|table| &table.referenced);
    let referenced = by_oid.get(referenced_oids.find(|oid| omitted.contains(*oid))?)?;
    Some(format!(
        "{} has a foreign key to {}, whose rows are not dumped, so the dump could not be restored",
        table.quoted(),
        referenced.quoted()
    ))
}

/// Whether `text` matches `pattern`, in which `*` matches any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, suffix) = pattern.rsplit_once('*').unwrap_or(("", pattern));
    let rest = text
        .strip_prefix(prefix)
        .and_then(|rest| rest.strip_suffix(suffix));
    rest.and_then(|rest| {
        middle
            .split('*')
            .try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
    })
    .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_asterisk_is_special() {
        for (pattern, text, expected) in [
            ("log", "log", true),
            ("log", "logs", false),
            ("l?g", "log", false),
            ("log_*", "log_", true),
            ("a*a", "a", false),
            ("*b*d*", "abcde", true),
            ("*d*b*", "abcde", false),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        }
    }
}
