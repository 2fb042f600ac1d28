//! `audit`: showing, exporting and verifying the audit log.

use super::{OutputArgs, examples};
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AuditArgs {
    #[command(subcommand)]
    pub(crate) command: Option<AuditCommand>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// Export the audit log as JSON lines, oldest record first.
    ///
    /// If the hash chain is broken, exports all records and exits with 4.
    #[command(after_help = examples::AUDIT_EXPORT)]
    Export {
        /// File to write; must not exist [default: standard output].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Verify the hash chain of the audit log or of an export.
    ///
    /// Exits with 4 if records were changed, removed or reordered.
    #[command(after_help = examples::AUDIT_VERIFY)]
    Verify {
        /// Export to verify without contacting the cluster [default: the cluster's log].
        file: Option<PathBuf>,
        /// Also require that the log starts with the records of this earlier export, which detects a rewritten history.
        #[arg(long, value_name = "FILE")]
        against: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
}
