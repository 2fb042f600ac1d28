//! Arguments of `events`.

use super::OutputArgs;
use holdfast_core::SourceRef;

const EXAMPLES: &str = "Examples:
  holdfastctl events db1/main
  holdfastctl events db1/main --since 7d --threshold 50000
  holdfastctl events db1/main --table public.users --around 2027-03-01T12:00:00Z
  holdfastctl undo db1/main pg-1-5000148-9F3A
  holdfastctl restore db1/main --before pg-1-5000148-9F3A --to /srv/pg/restored";

/// List likely accidents, such as dropped tables, mass deletes and flushes.
///
/// The command reads PostgreSQL's WAL or logical stream, the replication stream of Redis, or the snapshots of files,
/// volumes and buckets. It needs the data keys. Related transactions are listed as one incident, and the runs of a
/// recurring job as one entry. Pass an ID to `undo`, or to `restore --before` to restore the state just before it.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct EventsArgs {
    /// Source to search, for example db1/main.
    pub(crate) source: SourceRef,
    /// Start at this time, given with a time zone, or this long ago, such as 7d.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub(crate) since: String,
    /// End at this time, in the same form.
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// The number of rows or files that is a mass change [default: 1000 rows or 100 files, or half of a smaller table
    /// or source].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) threshold: Option<u64>,
    /// List only the changes of this PostgreSQL table, given as TABLE, SCHEMA.TABLE or DATABASE.SCHEMA.TABLE.
    #[arg(long, value_name = "TABLE")]
    pub(crate) table: Option<String>,
    /// Also list PostgreSQL transactions that changed only a few rows, and each run of a recurring job.
    #[arg(long)]
    pub(crate) all: bool,
    /// List each PostgreSQL transaction separately, also those of an incident. Implies --all.
    #[arg(long)]
    pub(crate) transactions: bool,
    /// Search the five minutes before and after this time. Implies --all.
    #[arg(long, value_name = "TIME", conflicts_with_all = ["since", "until"])]
    pub(crate) around: Option<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
