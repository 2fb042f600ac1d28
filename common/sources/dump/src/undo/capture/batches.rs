//! Finds the rows with which a series of batches would continue.

use super::{Capture, replayed::FIRST_NORMAL_OID};
use crate::{
    Client, Result,
    sql::{identifier, list},
    undo::{
        Places,
        catalog::{Catalog, Table},
    },
};
use std::collections::BTreeSet;

impl Capture {
    /// For each table with some of these rows, finds the row whose key directly follows theirs.
    ///
    /// # Errors
    /// If the scratch server fails.
    pub fn rows_after(&self, scratch: &Client, rows: &Places) -> Result<Places> {
        let mut found = Places::new();
        let files = BTreeSet::from_iter(rows.iter().map(|(file, ..)| *file));
        if files.is_empty() {
            return Ok(found);
        }
        let catalog = Catalog::read(scratch, Some(&files), &self.options.skip_tables)?;
        let tables = catalog.tables.values();
        for table in tables.filter(|table| !table.is_skipped && !table.key.is_empty()) {
            let own = rows.iter().filter(|(file, ..)| *file == table.file);
            let places = list(own.map(|(_, block, line)| format!("\"({block},{line})\"")));
            let key = list(table.key.iter().map(|name| identifier(name)));
            let descending = list(table.key.iter().map(|name| identifier(name) + " DESC"));
            let name = &table.name;
            let last = format!(
                "FROM ONLY {name} WHERE ctid = ANY ('{{{places}}}'::tid[]) ORDER BY {descending} LIMIT 1"
            );
            let successor = if has_built_in_key(table) {
                format!(
                    "SELECT ctid FROM ONLY {name} WHERE ({key}) > (SELECT {key} {last}) ORDER BY {key} LIMIT 1"
                )
            } else {
                // Sorting names no operator, but reads all lower keys.
                format!(
                    "SELECT place FROM (SELECT ctid AS place, lag(ctid) OVER (ORDER BY {key}) AS previous \
                     FROM ONLY {name}) AS pairs WHERE previous = (SELECT ctid {last}) LIMIT 1"
                )
            };
            let next: Vec<(u32, u16)> = scratch.query(&format!(
                "SELECT to_json(ARRAY(SELECT json_build_array((place::text::point)[0]::int8, (place::text::point)[1]::int8) \
                 FROM ({successor}) AS successor (place)))"
            ))?;
            found.extend(next.into_iter().map(|(block, line)| (table.file, block, line)));
        }
        Ok(found)
    }
}

/// Whether a table's key has only built-in types. The operators of others may be outside the search path.
fn has_built_in_key(table: &Table) -> bool {
    let is_built_in = |name: &String| {
        table
            .column(name)
            .is_some_and(|column| column.type_oid < FIRST_NORMAL_OID)
    };
    table.key.iter().all(is_built_in)
}
