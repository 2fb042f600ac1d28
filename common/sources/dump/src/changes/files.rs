//! Requires a `TRUNCATE` in the stream for each new file of a table that has no TOAST table.
//!
//! `SET UNLOGGED` followed by `SET LOGGED` hides the changes in between from the stream. If the table has a TOAST table,
//! that is replaced, which changes the fingerprint. Otherwise, the only trace is a new file, as after `VACUUM FULL`.

use super::schema::Table;
use serde::Deserialize;
use std::collections::HashMap;

/// Returns a [`File`] for each such table whose file has ever been replaced.
pub(super) const FILES_QUERY: &str = "SELECT json_build_object('table', oid::int8, 'number', relfilenode::int8,
        'xid', xmin::text::int8, 'command', CASE xmax::text WHEN '0' THEN cmin::text::int8 END)
    FROM pg_class WHERE oid >= 16384 AND relkind = 'r' AND relpersistence = 'p' AND reltoastrelid = 0 AND relfilenode <> oid";
/// A lower bound for the command IDs that a `TRUNCATE` and two rewrites use. Each rewrite needs three.
const REWRITE_COMMANDS_MIN: u32 = 6;

/// The file of a table, as a probe saw it.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct File {
    /// The OID of the table.
    pub table: u32,
    pub number: u32,
    /// The transaction or subtransaction that last wrote the table's row in `pg_class`.
    pub xid: u32,
    /// The ID of the command that wrote the row, unless a later command has overwritten that ID.
    pub command: Option<u32>,
}

/// The last `TRUNCATE` of a table in the stream.
#[derive(Clone, Copy)]
struct Truncation {
    xid: u32,
    /// Whether its transaction then wrote to the table.
    has_rows: bool,
}

impl Truncation {
    /// The plugin prints a rewrite as insertions. If rows follow the `TRUNCATE`, the file must therefore have been
    /// created too early in the transaction to result from rewrites.
    fn explains(self, file: File) -> bool {
        let is_early = file.command.is_some_and(|command| command < REWRITE_COMMANDS_MIN);
        self.xid == file.xid && (!self.has_rows || is_early)
    }
}

struct Watched {
    /// The number of the last file that was explained.
    number: u32,
    truncation: Option<Truncation>,
}

/// The files of the watched tables.
pub(super) struct Files {
    tables: HashMap<u32, Watched>,
    /// Each new file that awaits its `TRUNCATE`, and the number of the first probe that saw it, by the table's OID.
    pending: HashMap<u32, (File, u64)>,
}

impl Files {
    pub fn new(tables: &[Table]) -> Self {
        let watch = |table: &Table| {
            let watched = Watched {
                number: table.watched_file()?,
                truncation: None,
            };
            Some((table.oid, watched))
        };
        Self {
            tables: tables.iter().filter_map(watch).collect(),
            pending: HashMap::new(),
        }
    }

    /// Records a change that the transaction `xid` made to a table.
    pub fn note_change(&mut self, table: u32, xid: u32, is_truncation: bool) {
        if let Some(watched) = self.tables.get_mut(&table)
            && (is_truncation || watched.truncation.is_some_and(|last| last.xid == xid))
        {
            let has_rows = !is_truncation;
            watched.truncation = Some(Truncation { xid, has_rows });
        }
    }

    /// Records the files that a probe saw. Call this between two transactions.
    pub fn observe(&mut self, probe: u64, files: &[File]) {
        for file in files {
            let watched = self.tables.get(&file.table);
            if watched.is_some_and(|watched| watched.number != file.number) {
                self.pending.entry(file.table).or_insert((*file, probe));
            }
        }
        self.settle();
    }

    /// Accepts the new files that the stream has explained. Call this after each commit.
    pub fn settle(&mut self) {
        let tables = &mut self.tables;
        self.pending.retain(|oid, (file, _)| match tables.get_mut(oid) {
            Some(watched) if watched.truncation.is_some_and(|last| last.explains(*file)) => {
                watched.number = file.number;
                false
            }
            _ => true,
        });
    }

    /// The new files that no `TRUNCATE` explains; `None` if the stream may still explain one after this marker. Files
    /// of tables that have `changed` anyway need no explanation.
    pub fn unexplained(&self, marker: u64, changed: impl Fn(u32) -> bool) -> Option<Vec<File>> {
        let pending = self.pending.values().filter(|(file, _)| !changed(file.table));
        pending
            .map(|(file, probe)| (*probe < marker).then_some(*file))
            .collect()
    }

    /// Watches the `tables` of a later schema. Those that have `changed` start with the last file that is known.
    pub fn update(&mut self, tables: &[Table], changed: impl Fn(u32) -> bool) {
        let earlier = std::mem::replace(self, Self::new(tables));
        for (oid, mut watched) in earlier.tables {
            let Some(current) = self.tables.get_mut(&oid) else {
                continue;
            };
            match earlier.pending.get(&oid) {
                Some((file, _)) => watched.number = file.number,
                None if changed(oid) => continue,
                None => {}
            }
            *current = watched;
        }
    }

    /// The sum of the numbers of the explained files.
    pub fn sum(&self) -> u64 {
        self.tables
            .values()
            .map(|watched| u64::from(watched.number))
            .sum()
    }
}
