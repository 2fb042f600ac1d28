//! `audit`: showing, exporting and verifying the audit log.

use super::{OutputArgs, examples};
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
