//! Arguments of `backup`, `journal` and `job`.

use super::{CreateBackupArgs, OutputArgs, examples};
use clap::Subcommand;
use holdfast_core::{Name, SourceRef};

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Create or extend a file source, and back it up.
    #[command(after_help = examples::BACKUP_CREATE)]
    Create(CreateBackupArgs),
    /// Back up a source or a group now.
    #[command(after_help = examples::BACKUP_RUN)]
    #[command(override_usage = "holdfastctl backup run [OPTIONS] <SOURCE>\n       \
                                holdfastctl backup run [OPTIONS] --group <NAME>")]
    Run {
        /// Source, for example web1/uploads.
        #[arg(required_unless_present = "group")]
        source: Option<SourceRef>,
        /// Back up the members of this group in order.
        #[arg(long, value_name = "NAME", conflicts_with_all = ["source", "agent", "label"])]
        group: Option<Name>,
        /// Member of the source that runs the backup [default: the source's agent, or a connected member if that agent
        /// is offline].
        #[arg(long)]
        agent: Option<Name>,
        /// Label that lists show with the snapshot, such as before-deploy. It does not affect retention.
        #[arg(long)]
        label: Option<Name>,
        /// Wait for the backup to finish. Exits with 3 if some data could not be read, and with 4 if the snapshot has
        /// another gap.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Stop starting backups of a source. Its retention, its copies and its stream continue.
    #[command(after_help = examples::BACKUP_PAUSE)]
    Pause(PauseArgs),
    /// Return a paused source to its policy.
    #[command(after_help = examples::BACKUP_RESUME)]
    Resume(PauseArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct PauseArgs {
    /// Source, for example web1/uploads.
    pub(crate) source: SourceRef,
    #[command(flatten)]
    pub(crate) change: super::settings::ChangeArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JournalCommand {
    /// Start a new WAL archive for a source and take a backup.
    ///
    /// Use this after the server was rolled back or replaced. Nothing is deleted.
    #[command(after_help = examples::JOURNAL_RESET)]
    Reset {
        /// Source, for example db1/main.
        source: SourceRef,
        /// Do not take a backup now. New changes cannot be recovered until the next backup.
        #[arg(long)]
        no_backup: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Stop waiting for the WAL in a lost agent's spool.
    ///
    /// The spool is no longer expected, unless the agent reports it again.
    #[command(after_help = examples::JOURNAL_GIVE_UP)]
    GiveUp {
        /// Source, for example db1/main.
        source: SourceRef,
        /// Agent whose spool is lost.
        #[arg(long)]
        agent: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Cancel a job.
    #[command(after_help = examples::JOB_CANCEL)]
    Cancel {
        /// Job ID.
        job: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show a job's progress until it finishes.
    #[command(after_help = examples::JOB_WATCH)]
    Watch {
        /// Job ID.
        job: String,
        #[command(flatten)]
        output: OutputArgs,
    },
}
