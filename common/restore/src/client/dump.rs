//! Arguments of `restore` and `recover` for restores into a running PostgreSQL server.

use clap::Args;
use std::path::PathBuf;

/// Options for PostgreSQL dumps, and for tables or a database of a physical backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct DumpArgs {
    /// With --into: restore only this table, from a dump or a physical backup. A missing table is created, and existing rows are kept. May be repeated; all tables are restored in one transaction.
    #[arg(long, value_name = "SCHEMA.TABLE", conflicts_with_all = ["to", "paths"], help_heading = "PostgreSQL")]
    pub table: Vec<String>,
    /// With --table: restore only the rows that match this SQL condition.
    #[arg(
        long = "where",
        value_name = "CONDITION",
        requires = "table",
        conflicts_with = "to",
        help_heading = "PostgreSQL"
    )]
    pub condition: Option<String>,
    /// With --table: whether the triggers of an existing table fire for the restored rows. Required if it has any.
    #[arg(long, value_name = "MODE", value_parser = ["fire", "disable"], requires = "table", conflicts_with = "to", help_heading = "PostgreSQL")]
    pub triggers: Option<String>,
    /// With --into: the search path during the load, for functions that use names without a schema.
    #[arg(
        long,
        value_name = "SCHEMAS",
        conflicts_with = "to",
        help_heading = "PostgreSQL"
    )]
    pub search_path: Option<String>,
    /// With --into: restore the table or database under this name.
    #[arg(
        long = "as",
        value_name = "NAME",
        conflicts_with = "to",
        help_heading = "PostgreSQL"
    )]
    pub rename: Option<String>,
    /// With --table: the database that receives the tables [default: the one in the URL of --into, or their own].
    #[arg(
        long,
        value_name = "NAME",
        requires = "table",
        conflicts_with = "to",
        help_heading = "PostgreSQL"
    )]
    pub into_database: Option<String>,
    /// With --database: also create the roles that the server lacks. A restore of all databases does so by default.
    #[arg(long, conflicts_with_all = ["to", "table"], help_heading = "PostgreSQL")]
    pub globals: bool,
    /// With --into: deliver only a copy of the database that is masked by the rules in this file. `--into file:PATH` writes an archive for pg_restore or, with --table, a CSV file.
    #[arg(long, value_name = "RULES", requires = "into", conflicts_with_all = ["to", "paths", "in_place", "start", "condition", "triggers", "rename", "into_database", "globals", "republish"], help_heading = "PostgreSQL")]
    pub mask: Option<PathBuf>,
    /// With --mask: a file with the secret key of the pseudonyms [default: a random key].
    #[arg(long, value_name = "FILE", requires = "mask", conflicts_with_all = ["to", "propose_rules"], help_heading = "PostgreSQL")]
    pub mask_key: Option<PathBuf>,
    /// With --into file:PATH: write proposed rules for --mask, based on the database's schema.
    #[arg(long, requires = "into", conflicts_with_all = ["to", "paths", "in_place", "start", "mask", "table"], help_heading = "PostgreSQL")]
    pub propose_rules: bool,
    /// With --into: do not restore ownership and privileges.
    #[arg(long, conflicts_with = "to", help_heading = "PostgreSQL")]
    pub no_owner: bool,
    /// With --table: create the table although its rows are sent to logical replication subscribers.
    #[arg(long, requires = "table", conflicts_with = "to", help_heading = "PostgreSQL")]
    pub republish: bool,
    /// With --into: the number of connections that load a database [default: the number of cores, up to 4].
    #[arg(long, value_name = "NUMBER", conflicts_with = "to", value_parser = clap::value_parser!(u8).range(1..=64), help_heading = "PostgreSQL")]
    pub jobs: Option<u8>,
}
