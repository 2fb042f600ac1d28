//! The commits since the last `Vouch`, among which the transaction of a schema change is sought.

use super::decode::{self, Change, Operation, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of commits that are remembered. They take 24 MiB. Of the later ones, only the last is kept.
const COMMITS_MAX: usize = 1 << 20;
/// Maximum number of labels that are remembered for one table, and the maximum length of a label.
const LABELS_MAX: usize = 100;
const LABEL_LEN_MAX: usize = 63;
/// Maximum number of unknown tables that are remembered.
const UNKNOWN_MAX: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Commit {
    pub lsn: u64,
    pub time_us: i64,
    pub xid: u32,
    /// Whether the plugin printed nothing for it, as for a transaction that only changes definitions.
    pub is_empty: bool,
}

/// The changes to a name that no table had at the last `Vouch`.
#[derive(Default)]
pub(super) struct UnknownTable {
    /// The approximate number of its rows.
    pub rows: u64,
    /// The end of the first commit that changed it.
    pub first_lsn: Option<u64>,
}

#[derive(Default)]
pub(super) struct Window {
    commits: Vec<Commit>,
    /// Whether a change named an unknown table, which may have existed only within the window.
    pub has_unknown_table: bool,
    /// The first of those tables, by their keys.
    pub unknown_tables: BTreeMap<Vec<u8>, UnknownTable>,
    /// By a table's position in the schema, the values of its columns that may contain labels. `None` if they are too many
    /// or too long.
    labels: BTreeMap<usize, Option<BTreeSet<Vec<u8>>>>,
}

impl Window {
    pub fn push(&mut self, commit: Commit) {
        self.commits.truncate(COMMITS_MAX - 1);
        self.commits.push(commit);
    }

    pub fn note_unknown_table(&mut self, key: &[u8], operation: Operation) {
        if let Some(table) = self.unknown_tables.get_mut(key) {
            table.rows = rows_after(table.rows, operation);
        } else if self.unknown_tables.len() < UNKNOWN_MAX {
            self.unknown_tables.entry(key.to_vec()).or_default().rows = rows_after(0, operation);
        }
    }

    /// Remembers the values that a change writes to these columns, whose names are in hexadecimal.
    pub fn note_labels(&mut self, table: usize, columns: &BTreeSet<String>, text: &[u8]) {
        let known = self.labels.entry(table).or_insert(Some(BTreeSet::new()));
        let Some(Ok(Change::Insert { new, .. } | Change::Update { new, .. })) =
            known.as_ref().map(|_| decode::change(text))
        else {
            return;
        };
        for column in new.iter().filter(|column| column.type_name.contains(&b'.')) {
            if let (Value::Text(value), Some(labels)) = (&column.value, known.as_mut())
                && !labels.contains(&value[..])
                && columns.contains(&hex::encode(column.name.unquoted()))
            {
                if value.len() > LABEL_LEN_MAX || labels.len() == LABELS_MAX {
                    *known = None;
                } else {
                    labels.insert(value.to_vec());
                }
            }
        }
    }

    /// Whether all remembered values of a table are among these labels.
    pub fn has_only_labels(&self, table: usize, labels: &BTreeSet<Vec<u8>>) -> bool {
        (self.labels.get(&table))
            .is_none_or(|known| known.as_ref().is_some_and(|known| known.is_subset(labels)))
    }

    /// The commits of these transactions, in order.
    pub fn find(&self, xids: &BTreeSet<u32>) -> Vec<Commit> {
        Vec::from_iter(
            self.commits
                .iter()
                .filter(|commit| xids.contains(&commit.xid))
                .copied(),
        )
    }

    /// The commit of a transaction. For a subtransaction, it is the last one that may be its parent, which has a lower ID.
    pub fn latest_commit_of(&self, xid: u32) -> Option<Commit> {
        let is_incomplete = self.commits.len() == COMMITS_MAX;
        let may_be_parent =
            |commit: &&Commit| is_incomplete || commit.xid.wrapping_sub(xid).cast_signed() < 0;
        let own = self.commits.iter().find(|commit| commit.xid == xid);
        own.or_else(|| self.commits.iter().rfind(may_be_parent)).copied()
    }

    /// Estimates the commit that dropped a table, which leaves no trace in the catalog. It is not before the table's
    /// last change, the transaction `last_xid`, and either is empty or is one of the `definers` of other objects.
    pub fn likely_drop(&self, last_xid: Option<u32>, definers: &BTreeSet<u32>) -> Option<Commit> {
        let start = self
            .commits
            .iter()
            .position(|commit| Some(commit.xid) == last_xid);
        let later = &self.commits[start.map_or(0, |start| start + 1)..];
        let is_candidate = |commit: &&Commit| commit.is_empty || definers.contains(&commit.xid);
        later.iter().find(is_candidate).or(later.first()).copied()
    }
}

/// The number of a table's rows after a change.
pub(super) fn rows_after(rows: u64, operation: Operation) -> u64 {
    match operation {
        Operation::Insert => rows.saturating_add(1),
        Operation::Update => rows,
        Operation::Delete => rows.saturating_sub(1),
        Operation::Truncate => 0,
    }
}
