//! Selects the definitions that the restore of some tables needs, from the dependencies in a table of contents.
//!
//! A table needs the objects that depend on it too: its partitions and indexes are restored, and the report counts the
//! views, child tables and foreign keys that are not.

use super::{Extraction, SETTING_ENTRIES};
use crate::database::rewrite::Entry;
use std::collections::{HashMap, HashSet};

const SECTION_PRE_DATA: u32 = 2;
/// The kinds of entry that can take effect without a recorded dependency.
const IMPLICIT_ENTRIES: [&str; 3] = ["DATABASE", "EXTENSION", "CAST"];
const TABLE_ENTRIES: [&str; 2] = ["TABLE", "FOREIGN TABLE"];
/// A name of at least this length may have been truncated, at the boundary of a character.
const TRUNCATED_LEN_MIN: usize = 60;

/// Returns the needed entries in their original order, or `None` if the dependencies cannot identify them.
pub(super) fn select<'e>(
    entries: &'e [Entry],
    request: &Extraction<'_>,
    is_utf8: bool,
) -> Option<Vec<&'e Entry>> {
    let graph = Graph::new(entries);
    let names = Names { is_utf8 };
    let mut tables = Vec::new();
    for name in request.tables {
        let found = names.find_tables(entries, name);
        // The tables of an extension have no entries.
        if found.is_empty() && entries.iter().any(|entry| entry.is_any(&["EXTENSION"])) {
            return None;
        }
        tables.extend(found);
    }
    let mut wanted = reach(tables, |entry| graph.dependents(entry).collect());

    // The foreign key of a partitioned table is also a constraint of each partition.
    let keys = wanted.iter().filter(|entry| entry.is_any(&["FK CONSTRAINT"]));
    let is_table = |entry: &&Entry| entry.is_any(&TABLE_ENTRIES);
    let related = keys.flat_map(|key| graph.needs(key)).filter(is_table).collect();
    wanted.extend(reach(related, |table| {
        graph.dependents(table).filter(is_table).collect()
    }));

    let is_implicit = |entry: &&Entry| entry.is_any(&SETTING_ENTRIES) || entry.is_any(&IMPLICIT_ENTRIES);
    wanted.extend(entries.iter().filter(is_implicit));
    if let Some(condition) = request.condition {
        wanted.extend(names.needed_by_condition(entries, &graph, condition)?);
    }
    let selected = reach(wanted, |entry| {
        let parts = graph.dependents(entry).filter(|part| is_part_of(part, entry));
        graph.needs(entry).chain(parts).collect()
    });

    // A function may catch the error for a missing object, and so compute another value.
    let calls_function = |table: &Entry| {
        String::from_utf8_lossy(table.statement()).contains(" GENERATED ALWAYS AS (")
            && (graph.needs(table)).any(|entry| entry.is_any(&["FUNCTION", "OPERATOR"]))
    };
    if selected.iter().copied().filter(is_table).any(calls_function) {
        return None;
    }
    let ids = HashSet::<i32>::from_iter(selected.iter().map(|entry| entry.id));
    Some(entries.iter().filter(|entry| ids.contains(&entry.id)).collect())
}

/// Whether `part`, which depends on `table`, completes its definition. A child's defaults are relative to its parent's.
fn is_part_of(part: &Entry, table: &Entry) -> bool {
    table.is_any(&TABLE_ENTRIES)
        && (part.is_any(&["DEFAULT"]) || (part.is_any(&["TABLE ATTACH"]) && part.key() == table.key()))
}

/// The entries of `waiting`, and all that `next` leads to.
fn reach<'e>(mut waiting: Vec<&'e Entry>, next: impl Fn(&'e Entry) -> Vec<&'e Entry>) -> Vec<&'e Entry> {
    let mut seen = HashSet::new();
    let mut reached = Vec::new();
    while let Some(entry) = waiting.pop() {
        if seen.insert(entry.id) {
            waiting.extend(next(entry));
            reached.push(entry);
        }
    }
    reached
}

/// The dependencies between entries, by ID.
struct Graph<'e> {
    entries: HashMap<i32, &'e Entry>,
    dependents: HashMap<i32, Vec<&'e Entry>>,
}

impl<'e> Graph<'e> {
    fn new(entries: &'e [Entry]) -> Self {
        let mut dependents: HashMap<_, Vec<_>> = HashMap::new();
        for entry in entries {
            for id in &entry.needs {
                dependents.entry(*id).or_default().push(entry);
            }
        }
        Self {
            entries: entries.iter().map(|entry| (entry.id, entry)).collect(),
            dependents,
        }
    }

    fn needs(&self, entry: &Entry) -> impl Iterator<Item = &'e Entry> {
        (entry.needs.iter()).filter_map(move |id| self.entries.get(id).copied())
    }

    fn dependents(&self, entry: &Entry) -> impl Iterator<Item = &'e Entry> {
        self.dependents.get(&entry.id).into_iter().flatten().copied()
    }
}

/// Compares SQL text with the names in an archive. It may find too many, because the scratch server resolves the names.
struct Names {
    is_utf8: bool,
}

impl Names {
    /// Removes what quoting, case folding or another encoding could change.
    fn fold(&self, text: &[u8]) -> String {
        let mut text = String::from_utf8_lossy(text).to_ascii_lowercase();
        text.retain(|c| c != '"' && !c.is_whitespace() && (c.is_ascii() || self.is_utf8));
        text
    }

    /// The tables that a name in SQL syntax may denote.
    fn find_tables<'e>(&self, entries: &'e [Entry], name: &str) -> Vec<&'e Entry> {
        let mut is_quoted = false;
        let parts = name.split(|c: char| {
            is_quoted ^= c == '"';
            c == '.' && !is_quoted
        });
        let mut parts = Vec::from_iter(parts.map(|part| self.fold(part.as_bytes())));
        let name = parts.pop().unwrap_or_default();
        let schema = parts.pop().unwrap_or_else(|| "public".into());
        let denotes = |typed: &str, stored: &[u8]| {
            let folded = self.fold(stored);
            typed == folded || (stored.len() >= TRUNCATED_LEN_MIN && typed.starts_with(&folded))
        };
        let tables = entries.iter().filter(|entry| entry.is_any(&["TABLE"]));
        tables
            .filter(|table| denotes(&schema, &table.object[1]) && denotes(&name, &table.object[2]))
            .collect()
    }

    /// The definitions that a condition may name, or `None` if it may read the rows of other tables.
    fn needed_by_condition<'e>(
        &self,
        entries: &'e [Entry],
        graph: &Graph<'e>,
        condition: &str,
    ) -> Option<Vec<&'e Entry>> {
        let condition = self.fold(condition.as_bytes());
        let is_named = |entry: &&Entry| {
            // The name of a function is followed by its arguments.
            let name = entry.object[2].split(|byte| *byte == b'(').next();
            entry.section == SECTION_PRE_DATA && condition.contains(&self.fold(name.unwrap_or_default()))
        };
        let named = Vec::from_iter(entries.iter().filter(is_named));
        let has_subquery = condition.contains("select") || condition.contains("table");
        let calls_function = named.iter().any(|entry| entry.is_any(&["FUNCTION"]))
            || entries.iter().any(|entry| entry.is_any(&["OPERATOR", "CAST"]));
        // An extension's functions can read its tables, which have rows but no definition in the archive.
        let reads_extension = condition.contains('(')
            && (entries.iter()).any(|entry| entry.is_any(&["TABLE DATA"]) && graph.needs(entry).count() == 0);
        (!has_subquery && !calls_function && !reads_extension).then_some(named)
    }
}
