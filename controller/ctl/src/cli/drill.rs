//! The `plan` subcommands for drills and their reports.

use super::OutputArgs;
use clap::{Subcommand, ValueEnum};
use holdfast_core::{Name, SourceRef};
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub(crate) enum DrillCommand {
    /// Rehearse a plan in scratch directories, clean up, check the real plan, and show the report.
    ///
    /// Exits with 1 if the drill fails or is stopped, or if the real plan could not run, and with 4 if it misses its RTO or RPO target.
    #[command(
        after_help = "Examples:\n  holdfastctl plan drill shop\n  holdfastctl plan drill shop --backup random"
    )]
    Drill {
        /// The plan.
        name: String,
        /// Rehearse on this agent instead of the plan's standby, as in `plan run`.
        #[arg(long = "agent", value_name = "[OLD=]NEW")]
        agents: Vec<String>,
        /// Restore the newest backups, or random older ones [default: as the plan specifies].
        #[arg(long, value_name = "WHICH", value_parser = ["newest", "random"])]
        backup: Option<String>,
        /// Recover the state at this time.
        #[arg(long, value_name = "TIME", conflicts_with = "backup")]
        at: Option<String>,
        #[command(flatten)]
        consistency: super::plan::ConsistencyArgs,
        /// Print the ID of the run and exit without waiting.
        #[arg(long)]
        detach: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Deliver a masked copy of a PostgreSQL database on a schedule, and deliver the first one now.
    ///
    /// Saves a plan of this name, whose drills deliver the copy. First run `holdfast-agent allow-masked-copy` on the
    /// agent's host. Exits with 1 if the first copy fails.
    #[command(after_help = "Examples:\n  holdfastctl plan mask staging --source db1/main")]
    Mask {
        /// The name that was given to `holdfast-agent allow-masked-copy`.
        name: Name,
        /// The source whose backups are copied.
        #[arg(long, value_name = "AGENT/NAME")]
        source: SourceRef,
        /// The agent that restores and masks [default: the source's].
        #[arg(long)]
        agent: Option<Name>,
        /// When to deliver a copy, in the syntax of a policy's schedule.
        #[arg(long, default_value = "0 5 * * *")]
        schedule: String,
        /// The time zone of the schedule.
        #[arg(long, value_name = "ZONE", default_value = "UTC")]
        time_zone: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List finished drills, newest first.
    #[command(after_help = "Examples:\n  holdfastctl plan reports shop")]
    Reports {
        /// The plan [default: all plans].
        name: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show the report of a drill, or export it with a signature.
    #[command(
        after_help = "Examples:\n  holdfastctl plan report shop\n  holdfastctl plan report shop --out shop-june.html"
    )]
    Report {
        /// The plan.
        name: String,
        /// The ID of the drill's run [default: the newest finished drill].
        #[arg(long, value_name = "ID")]
        run: Option<String>,
        /// The format [default: text; with --out, html for a name that ends in .html, and json otherwise].
        #[arg(long, value_enum)]
        format: Option<ReportFormat>,
        /// File to write; must not exist [default: standard output].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Verify the signature of an exported report without contacting the cluster.
    ///
    /// Exits with 4 if the file was changed or was not signed by a controller of the cluster.
    #[command(after_help = "Examples:\n  holdfastctl plan verify-report shop-june.html")]
    VerifyReport {
        /// The HTML or JSON report.
        file: PathBuf,
        /// The cluster's root certificate in PEM format [default: the one in your context].
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReportFormat {
    /// Plain text, without a signature.
    Text,
    /// Signed JSON.
    Json,
    /// A signed, self-contained page.
    Html,
}

impl ReportFormat {
    /// The default format for a file, or for standard output.
    pub(crate) fn for_file(out: Option<&Path>) -> Self {
        match out {
            None => Self::Text,
            Some(path) if path.extension().is_some_and(|extension| extension == "html") => Self::Html,
            Some(_) => Self::Json,
        }
    }
}
