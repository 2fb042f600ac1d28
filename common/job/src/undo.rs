//! What the user asks an undo to do, and its report. These are also the JSON of the call `RunUndo`.

mod outcome;

pub use outcome::{EXAMPLES_MAX, Item, Outcome};

use crate::event::EventId;
use holdfast_core::{SnapshotId, SourceRef, UnixMillis, exact_time, shell};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Maximum size of a report that an agent sends, in bytes.
pub const REPORT_MAX: usize = 32 << 10;
/// Maximum number of IDs and names in an order.
const ENTRIES_MAX: usize = 200;

/// The request of an undo job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Undo {
    /// Lists the events of a database.
    Search(Search),
    /// Reverts events in a running server or, without `commit`, previews that.
    Events { order: Box<Order>, commit: bool },
    /// Restores deleted files or, without `commit`, previews that.
    Files { deletion: Deletion, commit: bool },
}

impl Undo {
    /// Whether the job changes live data.
    pub fn commits(&self) -> bool {
        matches!(
            self,
            Self::Events { commit: true, .. } | Self::Files { commit: true, .. }
        )
    }

    /// The options that differ from their defaults, for approvals and the audit log.
    pub fn options(&self) -> Value {
        match self {
            Self::Search(search) => without_defaults(search),
            Self::Events { order, .. } => without_defaults(&**order),
            Self::Files { deletion, .. } => json!(deletion),
        }
    }
}

fn without_defaults<T: Serialize + Default>(options: &T) -> Value {
    let defaults = json!(T::default());
    let mut options = json!(options);
    if let Some(fields) = options.as_object_mut() {
        fields.retain(|name, value| *value != defaults[name]);
    }
    options
}

/// The options of a search, as those of `holdfastctl events`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Search {
    pub since: Option<UnixMillis>,
    pub until: Option<UnixMillis>,
    pub threshold: Option<u64>,
    pub table: Option<String>,
    pub all: bool,
}

/// A deletion of files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deletion {
    /// The last snapshot with the files, and the first without them.
    pub snapshots: [SnapshotId; 2],
    /// Later pairs of snapshots between which some of the files were deleted again.
    pub deleted_again: Vec<[SnapshotId; 2]>,
    /// A directory that contains all the files.
    pub directory: String,
}

/// What a transaction did to a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// It deleted rows.
    Delete,
    /// It updated rows.
    Update,
    /// It inserted rows.
    Insert,
    /// It truncated the table.
    Truncate,
    /// It created, altered or dropped the table.
    SchemaChange,
}

impl Operation {
    /// The name in options and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Delete => "delete",
            Self::Update => "update",
            Self::Insert => "insert",
            Self::Truncate => "truncate",
            Self::SchemaChange => "schema-change",
        }
    }
}

/// One end of a range of transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Bound {
    /// A transaction.
    Event(EventId),
    /// A time, by the server's clock.
    Time(UnixMillis),
}

/// The selection and the decisions. The fields correspond to the options of `holdfastctl undo`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Order {
    pub events: Vec<EventId>,
    pub single: bool,
    pub from: Option<Bound>,
    pub through: Option<Bound>,
    pub tables: Vec<String>,
    pub operations: Vec<Operation>,
    pub include: Vec<EventId>,
    pub exclude: Vec<EventId>,
    /// The last transaction of a preview. It keeps an incident from growing before the commit.
    pub end: Option<EventId>,
    pub skip_tables: Vec<String>,
    pub columns: Vec<String>,
    pub converted: Vec<String>,
    pub successors: Vec<String>,
    pub prefer_old: Vec<String>,
    pub remove_from: Vec<String>,
    pub skip_conflicts: bool,
    pub again: bool,
    pub retry: Option<String>,
    pub recurring: bool,
    pub republish: bool,
    pub lock_tables: bool,
    pub lock_timeout_ms: Option<u64>,
}

impl Order {
    /// The IDs of the selected events and transactions, and of the range's ends.
    pub fn ids(&self) -> impl Iterator<Item = EventId> {
        let ends = [self.from, self.through]
            .into_iter()
            .filter_map(|bound| match bound? {
                Bound::Event(id) => Some(id),
                Bound::Time(_) => None,
            });
        self.events
            .iter()
            .copied()
            .chain(ends)
            .chain(self.include.iter().copied())
    }

    /// Whether it selects transactions in WAL, rather than flushes or files.
    pub fn is_in_wal(&self) -> bool {
        self.events
            .first()
            .is_none_or(|event| matches!(event, EventId::Postgres(..)))
    }

    /// Checks the rules that need no backup.
    pub fn check(&self) -> Result<(), &'static str> {
        let ids = Vec::from_iter(self.ids().chain(self.exclude.iter().copied()).chain(self.end));
        let names = [
            &self.tables,
            &self.skip_tables,
            &self.columns,
            &self.converted,
            &self.successors,
            &self.prefer_old,
            &self.remove_from,
        ];
        let for_any_kind = Self {
            events: self.events.clone(),
            single: self.single,
            again: self.again,
            skip_conflicts: self.skip_conflicts,
            lock_timeout_ms: self.lock_timeout_ms,
            ..Self::default()
        };
        let is_logical = matches!(ids.first(), Some(EventId::Transaction(_)));
        let is_foreign = |id: &EventId| {
            std::mem::discriminant(id) != std::mem::discriminant(&ids[0])
                || (!is_logical && matches!(id, EventId::Postgres(..)) != self.is_in_wal())
        };
        let problems = [
            (
                self.from.is_some() != self.through.is_some(),
                "a range needs both --from and --through",
            ),
            (
                self.from.is_none() && self.ids().next().is_none(),
                "specify an event, --include, or --from and --through",
            ),
            (
                self.from.is_none() && (!self.tables.is_empty() || !self.operations.is_empty()),
                "--table and --operation narrow the range of --from and --through; to leave a table of an event alone, use --skip-table",
            ),
            (
                !is_logical && !self.is_in_wal() && *self != for_any_kind,
                "ranges, --retry and the options about transactions, jobs and tables apply only to PostgreSQL events",
            ),
            (
                ids.iter().any(is_foreign),
                "the IDs do not belong to the same kind of source",
            ),
            (
                self.events.len() > 1 && self.events[0].is_flush(),
                "undo one flush at a time, the newest first",
            ),
            (
                ids.len() + names.iter().map(|list| list.len()).sum::<usize>() > ENTRIES_MAX,
                "an undo can name at most 200 transactions and tables; use a range",
            ),
        ];
        problems
            .into_iter()
            .find(|(applies, _)| *applies)
            .map_or(Ok(()), |(_, reason)| Err(reason))
    }

    /// The arguments of `holdfastctl undo` that make this selection.
    pub fn selection(&self) -> String {
        let mut words = Vec::from_iter(self.events.iter().map(EventId::to_string));
        words.extend(self.single.then(|| "--single".into()));
        words.extend(self.recurring.then(|| "--recurring".into()));
        for (option, bound) in [("from", self.from), ("through", self.through)] {
            words.extend(bound.map(|bound| match bound {
                Bound::Event(id) => format!("--{option} {id}"),
                Bound::Time(time) => format!("--{option} {}", exact_time(time)),
            }));
        }
        for (option, names) in [
            ("table", &self.tables),
            ("skip-table", &self.skip_tables),
            ("column", &self.columns),
            ("convert", &self.converted),
            ("successor", &self.successors),
            ("remove-from", &self.remove_from),
        ] {
            words.extend(
                names
                    .iter()
                    .map(|name| format!("--{option} {}", shell::word(name))),
            );
        }
        words.extend(
            self.operations
                .iter()
                .map(|operation| format!("--operation {}", operation.as_str())),
        );
        for (option, ids) in [("include", &self.include), ("exclude", &self.exclude)] {
            words.extend((!ids.is_empty()).then(|| {
                format!(
                    "--{option} {}",
                    Vec::from_iter(ids.iter().map(EventId::to_string)).join(",")
                )
            }));
        }
        words.join(" ")
    }

    /// The command with this selection. `target` has the options for the server, each after a space.
    pub fn command(&self, source: &SourceRef, target: &str) -> String {
        format!("holdfastctl undo {source} {}{target}", self.selection())
    }
}

/// The first and the last of some transactions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    pub transactions: u64,
    pub first: EventId,
    pub began_at: String,
    pub last: EventId,
    pub ended_at: String,
}

/// Transactions near the selection that resemble it, and that are not undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omitted {
    #[serde(flatten)]
    pub extent: Extent,
    /// `before`, `during` or `after`.
    pub side: String,
    pub table: String,
    pub operation: Operation,
    pub rows: u64,
    /// Whether they look like the usual work of the application.
    pub routine: bool,
    /// The command that includes them.
    pub command: String,
}

/// The result of an undo or its preview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    #[serde(flatten)]
    pub outcome: Outcome,
    /// For PostgreSQL, the selected transactions, and those that may belong to them.
    pub selected: Option<Extent>,
    pub left_out: Vec<Omitted>,
    /// The value for [`Order::end`] that repeats this selection.
    pub end: Option<EventId>,
    /// The snapshot from which the earlier rows or keys were recovered.
    pub base: Option<SnapshotId>,
    /// The file that lists the conflicts, on the host of `agent` if that is set.
    pub conflicts_file: Option<String>,
    pub agent: Option<String>,
}

impl From<Outcome> for Report {
    fn from(outcome: Outcome) -> Self {
        Self {
            outcome,
            ..Self::default()
        }
    }
}
