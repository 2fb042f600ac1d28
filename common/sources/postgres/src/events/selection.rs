//! States which transactions an undo reverts.

use super::commit::{Commit, TableChange};
use holdfast_core::UnixMillis;
use holdfast_job::{undo::Operation, wal::Mark};

/// The transactions of the `events`, of the `range` and in `included`, except those in `excluded`.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// Commits that stand for themselves and for the rest of the incident that the scan proposes.
    pub events: Vec<Mark>,
    /// Single transactions.
    pub included: Vec<Mark>,
    /// The first and the last commit of a range. A transaction in it must match `tables` and `operations`.
    pub range: Option<(Edge, Edge)>,
    /// `TABLE`, `SCHEMA.TABLE` or `DATABASE.SCHEMA.TABLE`, quoted as in a listing. Empty for any.
    pub tables: Vec<String>,
    /// Empty for any.
    pub operations: Vec<Operation>,
    /// Transactions that are never selected.
    pub excluded: Vec<Mark>,
    /// The commits that an earlier undo has reverted. They are not selected either.
    pub undone: std::collections::BTreeSet<holdfast_job::wal::Lsn>,
    /// No transaction after this one is selected.
    pub end: Option<Mark>,
    /// The tables whose rows the undo ignores.
    pub skipped_tables: Vec<String>,
}

/// One end of a range. It belongs to the range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edge {
    /// A transaction.
    Commit(Mark),
    /// A time, by the server's clock.
    Time(UnixMillis),
}

/// The operations on a table, each with the number of rows that the WAL shows.
pub(super) fn operations_in(table: &TableChange) -> impl Iterator<Item = (Operation, u64)> {
    let rows = [
        (Operation::Delete, table.rows.deleted),
        (Operation::Update, table.rows.updated),
        (Operation::Insert, table.rows.added()),
    ];
    let other = if table.is_truncated {
        Some(Operation::Truncate)
    } else {
        (table.is_altered || table.is_dropped).then_some(Operation::SchemaChange)
    };
    rows.into_iter()
        .filter(|(_, rows)| *rows > 0)
        .chain(other.map(|operation| (operation, 0)))
}

impl Selection {
    /// The ends of the range, and the commits that are named to be selected.
    pub fn edges(&self) -> impl Iterator<Item = Edge> {
        let named = self
            .events
            .iter()
            .chain(&self.included)
            .copied()
            .map(Edge::Commit);
        named.chain(self.range.into_iter().flat_map(|(first, last)| [first, last]))
    }

    pub(super) fn has_in_range(&self, commit: &Commit) -> bool {
        let compare = |edge| match edge {
            Edge::Commit(mark) => commit.mark.cmp(&mark),
            Edge::Time(time) => commit.at.cmp(&time),
        };
        let is_wanted = |operation| self.operations.is_empty() || self.operations.contains(&operation);
        let matches = |(name, table): (&Vec<u8>, &TableChange)| {
            (self.tables.is_empty() || self.tables.iter().any(|wanted| is_named(name, wanted)))
                && operations_in(table).any(|(operation, _)| is_wanted(operation))
        };
        let changes_other_object = commit.schema_change.is_some() && commit.tables.is_empty();
        self.range
            .is_some_and(|(first, last)| compare(first).is_ge() && compare(last).is_le())
            && commit.undo_marker.is_none()
            && (commit.tables.iter().any(matches)
                || (changes_other_object && self.tables.is_empty() && is_wanted(Operation::SchemaChange)))
    }
}

/// Whether `wanted` consists of the last parts of a qualified name.
pub(super) fn is_named(name: &[u8], wanted: &str) -> bool {
    name.strip_suffix(wanted.as_bytes())
        .is_some_and(|rest| rest.is_empty() || rest.ends_with(b"."))
}
