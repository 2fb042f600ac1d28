//! `audit`: showing, summarising, exporting and verifying the audit log.

use super::{OutputArgs, ReportFormat, examples};
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AuditArgs {
    #[command(subcommand)]
    pub(crate) command: Option<AuditCommand>,
    /// Number of the log, as listed by `audit logs`. Log 0 is the current one.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    pub(crate) log: u32,
    /// Include the successful backups, tests and copies that no person requested. Only tables omit them.
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) period: PeriodArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// List the current audit log and those of earlier controllers.
    Logs {
        #[command(flatten)]
        store: AuditStoreArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Export the audit log as JSON lines, oldest record first.
    ///
    /// If the hash chain is broken, exports all records and exits with 4.
    #[command(after_help = examples::AUDIT_EXPORT)]
    Export {
        /// File to write; must not exist [default: standard output].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Include a controller's signature, which `audit verify --ca` checks.
        #[arg(long)]
        signed: bool,
        /// Number of the log, as listed by `audit logs`. Log 0 is the current one.
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        log: u32,
        #[command(flatten)]
        store: AuditStoreArgs,
    },
    /// Show the backups, tests, restores, copies and changed settings of a period, or export them with a signature.
    ///
    /// Reads all audit logs, including those that a takeover imported. If they do not cover the whole period, the report
    /// states the gaps, and the command exits with 4. `plan verify-report` checks the signature.
    #[command(after_help = examples::AUDIT_REPORT)]
    Report {
        #[command(flatten)]
        period: PeriodArgs,
        /// The format [default: text; with --out, html for a name that ends in .html, and json otherwise].
        #[arg(long, value_enum)]
        format: Option<ReportFormat>,
        /// File to write; must not exist [default: standard output].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Verify the audit log, its copy in a store, or an export.
    ///
    /// Exits with 4 if records were changed, removed or reordered.
    #[command(after_help = examples::AUDIT_VERIFY)]
    Verify {
        /// Export to verify without contacting the cluster [default: the cluster's log].
        #[arg(conflicts_with_all = ["from", "log"])]
        file: Option<PathBuf>,
        /// Require that the export is signed by a controller of the cluster with this root certificate.
        #[arg(long, value_name = "FILE", requires = "file")]
        ca: Option<PathBuf>,
        /// Number of the log, as listed by `audit logs`. Log 0 is the current one.
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        log: u32,
        #[command(flatten)]
        store: AuditStoreArgs,
        /// Also require that the log starts with the records of this earlier export, which detects a rewritten history.
        #[arg(long, value_name = "FILE")]
        against: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

/// Selects audit records by their time, or jobs by the time of their creation.
#[derive(Debug, Args)]
pub(crate) struct PeriodArgs {
    /// Include only jobs or audit records from this time on, such as 2027-06-01T00:00Z or "7 days ago". Finished
    /// jobs are retained for 90 days.
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Include only jobs or audit records from before this time.
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
}

/// Selects the copy in a store instead of the cluster's log.
#[derive(Debug, Args)]
pub(crate) struct AuditStoreArgs {
    /// Read this store without contacting the cluster: a directory or URL.
    #[arg(long, value_name = "STORE", requires = "kit")]
    pub(crate) from: Option<String>,
    /// Recovery kit file, which decrypts the store's copy and verifies its signatures.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub(crate) kit: Option<PathBuf>,
    /// For a bucket or SSH server: the credentials file.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub(crate) credentials: Option<PathBuf>,
    /// For a bucket with locks: read the locked versions, even of objects that were deleted or overwritten.
    #[arg(long, requires = "credentials")]
    pub(crate) locked: bool,
}
