//! Arguments of `undo`.

use super::{OutputArgs, duration};
use holdfast_core::{Name, SourceRef};
use holdfast_job::event::EventId;
use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

const EXAMPLES: &str = "Examples:
  holdfastctl undo db1/main pg-1-5000148-9F3A
  holdfastctl undo db1/main --from 2027-03-01T12:00:00Z \\
    --through 2027-03-01T12:05:00Z --table public.orders --operation delete
  holdfastctl undo db1/main pg-1-5000148-9F3A \\
    --into postgresql://postgres@db1/shop --skip-conflicts --yes
  holdfastctl undo cache1/redis redis-1798538400000-4711";
const OPERATIONS: [&str; 5] = ["delete", "update", "insert", "truncate", "schema-change"];

/// Undo an accident in the live data, and keep the changes that were made since.
///
/// The command compares the states before and after an event that `holdfastctl events` lists, and reverts only what the
/// event changed. It shows the changes and asks before it writes. It runs on the source's agent, if that host allows
/// it. With --into, it runs on this machine, which then needs the data keys and the server programs.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UndoArgs {
    /// Source of the event, for example db1/main.
    pub(crate) source: SourceRef,
    /// The IDs of the events.
    #[arg(value_name = "EVENT")]
    pub(crate) events: Vec<EventId>,
    /// For PostgreSQL: select a range of transactions that starts with this ID, or at this time.
    #[arg(long, value_name = "ID|TIME")]
    pub(crate) from: Option<String>,
    /// The last transaction or time of that range.
    #[arg(long, value_name = "ID|TIME")]
    pub(crate) through: Option<String>,
    /// In the range, select only the transactions that changed this table. May be repeated.
    #[arg(long = "table", value_name = "TABLE")]
    pub(crate) tables: Vec<String>,
    /// In the range, select only the transactions with this operation. May be repeated.
    #[arg(long = "operation", value_name = "OPERATION", value_delimiter = ',', value_parser = OPERATIONS)]
    pub(crate) operations: Vec<String>,
    /// For PostgreSQL: also select these transactions.
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    pub(crate) include: Vec<EventId>,
    /// For PostgreSQL: leave these transactions out.
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    pub(crate) exclude: Vec<EventId>,
    /// Connect from this machine to postgresql://USER@HOST:PORT/DATABASE or redis://HOST:PORT.
    #[arg(long, value_name = "SERVER")]
    pub(crate) into: Option<String>,
    /// A file that contains the server's password.
    #[arg(long, value_name = "FILE", requires = "into")]
    pub(crate) password_file: Option<PathBuf>,
    /// The CA certificates for TLS [default: the system's].
    #[arg(long, value_name = "FILE", requires = "into")]
    pub(crate) tls_ca_file: Option<PathBuf>,
    /// The agent that does the work [default: that of the source or its current primary].
    #[arg(long, conflicts_with = "into")]
    pub(crate) agent: Option<Name>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Show the changes without making them. No row is locked, and constraints are not tried.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Leave the data that conflicts with later changes as it is, list it in a file, and undo the rest.
    #[arg(long)]
    pub(crate) skip_conflicts: bool,
    /// For PostgreSQL: overwrite conflicting later changes with the earlier rows, in all tables or in this one. May be repeated.
    #[arg(long, value_name = "SCHEMA.TABLE", num_args = 0..=1, require_equals = true, default_missing_value = "*")]
    pub(crate) prefer_old: Vec<String>,
    /// For PostgreSQL: delete the incident's rows from this append-only table, or table of migrations. May be repeated.
    #[arg(long, value_name = "SCHEMA.TABLE")]
    pub(crate) remove_from: Vec<String>,
    /// A new file on this machine for the conflicts [default with --skip-conflicts: undo-EVENT.jsonl].
    #[arg(long, value_name = "FILE")]
    pub(crate) conflicts: Option<PathBuf>,
    /// For PostgreSQL: do not undo the changes to this table. May be repeated.
    #[arg(long = "skip-table", value_name = "SCHEMA.TABLE")]
    pub(crate) skip_tables: Vec<String>,
    /// For PostgreSQL: revert only the updates of this column, such as users.name, or with * all changes of a burst. May be repeated.
    #[arg(long = "column", value_name = "COLUMN")]
    pub(crate) columns: Vec<String>,
    /// For PostgreSQL: cast the earlier values of this column to its current type. May be repeated.
    #[arg(long = "convert", value_name = "COLUMN")]
    pub(crate) converted: Vec<String>,
    /// For PostgreSQL: write the earlier values of a replaced column to NEW, or to the column of the same name. An empty NEW discards them. May be repeated.
    #[arg(long = "successor", value_name = "COLUMN[=NEW]")]
    pub(crate) successors: Vec<String>,
    /// Undo only the event's transaction or flush, not the rest of its incident.
    #[arg(long)]
    pub(crate) single: bool,
    /// Undo an incident that was undone before. Data that was deleted since then comes back too.
    #[arg(long)]
    pub(crate) again: bool,
    /// For PostgreSQL: undo only the rows in this conflicts file of an earlier undo.
    #[arg(long, value_name = "FILE")]
    pub(crate) retry: Option<PathBuf>,
    /// For PostgreSQL: undo the event even if it is a run of a recurring job.
    #[arg(long)]
    pub(crate) recurring: bool,
    /// For PostgreSQL: recreate a dropped table although its rows are sent to logical replication subscribers again.
    #[arg(long)]
    pub(crate) republish: bool,
    /// For PostgreSQL: make all writes to the affected tables wait, instead of locking only the affected rows.
    #[arg(long)]
    pub(crate) lock_tables: bool,
    /// For PostgreSQL: how long to wait for locks, in all attempts together.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    pub(crate) lock_timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    /// Set to stop the work, as a signal does.
    #[arg(skip)]
    pub(crate) cancel: Arc<AtomicBool>,
}

impl UndoArgs {
    /// Whether a conflict prevents the whole undo. Only files are independent of each other.
    pub(crate) fn stops_at_conflicts(&self) -> bool {
        !matches!(self.events.first(), Some(EventId::Files(_))) && !self.skip_conflicts
    }
}
