//! Arguments of `events`.

use super::OutputArgs;
use holdfast_core::SourceRef;

const EXAMPLES: &str = "Examples:
  holdfastctl events db1/main
  holdfastctl events db1/main --since 7d --threshold 50000
  holdfastctl restore db1/main --before pg-1-5000148-9F3A --to /srv/pg/restored";

/// List likely accidents, such as dropped tables, mass deletes and flushes.
///
/// The command reads PostgreSQL's WAL, the replication stream of Redis, or the snapshots of files, volumes and buckets.
/// It needs the data keys. Pass an event's ID to `restore --before` to restore the state just before it.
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
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
