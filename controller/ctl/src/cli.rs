//! The command line, as clap reads it.

mod disaster;
mod fleet;
mod members;
mod restore;
mod snapshots;
mod stores;
mod watch;

pub(crate) use disaster::{DoctorArgs, TakeoverArgs};
pub(crate) use fleet::{AddressCommand, DeleteKind};
pub(crate) use members::{AddMembersArgs, ClusterCommand};
pub(crate) use restore::{
    Action, FilesArgs, FindArgs, RecoverArgs, RedisArgs, RestoreArgs, RestoreLayout, TargetArgs, Timeline,
};
pub(crate) use snapshots::{RetentionCommand, SnapshotCommand};
pub(crate) use stores::{ProtectArgs, StoreCommand};
pub(crate) use watch::{NotifyCommand, StatusArgs};

use crate::{
    commands::{GcArgs, RenewArgs},
    error::Result,
    output::Format,
};
use clap::{
    Args, Parser, Subcommand, ValueEnum,
    builder::{OsStringValueParser, TypedValueParser as _},
};
use clap_complete::Shell;
use holdfast_core::{Name, SourceRef};
use holdfast_net::Role;
use std::{ffi::OsString, path::PathBuf, time::Duration};

/// Operates a Holdfast cluster.
#[derive(Debug, Parser)]
#[command(name = "holdfastctl", version, max_term_width = 100)]
pub(crate) struct Cli {
    /// Directory of the admin's context and keys [default: ~/.config/holdfast].
    // Not as a path, which clap takes for missing where it is empty.
    #[arg(
        long,
        env = "HOLDFAST_CONFIG_DIR",
        global = true,
        hide_env_values = true,
        value_parser = OsStringValueParser::new().map(PathBuf::from)
    )]
    pub(crate) config_dir: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Found a cluster: make its CA, the first controller's identity, the recovery kit and the admin's context.
    Init(InitArgs),
    /// Invite a host.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Create or change what documents describe, and nothing else.
    Apply(FileArgs),
    /// Show what `apply` would change, or what differs between two snapshots; exits with 4 when that is anything.
    Diff(DiffArgs),
    /// Delete something by kind and name; its snapshots stay.
    Delete {
        /// What it is.
        kind: DeleteKind,
        /// Name, for example web1/uploads for a source, web1 for an agent.
        name: String,
        /// Of an agent: when the snapshots that policies took of it go, or `forever` [default: as far ahead as its policies reach back, a
        /// year at least].
        #[arg(long, value_name = "TIME")]
        keep_until: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List things.
    Get(GetArgs),
    /// Show everything about one thing, or about each of a kind.
    Describe(DescribeArgs),
    /// Run backups.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restore a snapshot, whole or in part.
    #[command(override_usage = "holdfastctl restore [OPTIONS] --to <TO> <SOURCE>\n       \
                                holdfastctl restore [OPTIONS] --into <SERVER> --keys <PATTERN> <SOURCE>")]
    Restore(RestoreArgs),
    /// List the files of a snapshot.
    Ls {
        /// SOURCE, SOURCE@latest, SOURCE@SNAPSHOT or SOURCE@TIME.
        source: String,
        /// Directory or file within the snapshot.
        path: Option<OsString>,
        /// Descend into directories.
        #[arg(short, long)]
        recursive: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Find files in all snapshots, and list their versions.
    Find(FindArgs),
    /// Write a file of a snapshot to standard output.
    Cat {
        /// SOURCE, SOURCE@latest, SOURCE@SNAPSHOT or SOURCE@TIME.
        source: String,
        /// File within the snapshot.
        path: OsString,
    },
    /// Check that what is stored is whole, and with keys that it restores; exits with 4 on findings.
    Verify {
        /// Only this source, with --test-restore also SOURCE@SNAPSHOT or SOURCE@TIME; without it all that is stored.
        source: Option<String>,
        /// Read every byte, decrypt and compare.
        #[arg(long)]
        read_data: bool,
        /// Have an agent restore it into its scratch directory, and remove it again. Files are read back and compared; on a PostgreSQL
        /// backup, with its WAL, a server is started and looked through with pg_amcheck and queries. A Redis snapshot is loaded into
        /// a temporary server.
        #[arg(long, requires = "source", conflicts_with = "read_data")]
        test_restore: bool,
        /// With --test-restore: by this agent [default: the source's].
        #[arg(long, requires = "test_restore")]
        agent: Option<Name>,
        /// With --test-restore: wait for the end, and exit with 4 on findings.
        #[arg(long, requires = "test_restore")]
        wait: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Have a source's agent look whether it can be backed up as it should be; exits with 4 on findings, each with the line that
    /// mends it.
    Check {
        /// Source, for example db1/main.
        source: SourceRef,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete snapshots, bring them back within the undo period, or keep them from being deleted.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// See what the policies of sources delete.
    #[command(subcommand)]
    Retention(RetentionCommand),
    /// Look after archived WAL.
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Show the cluster at a glance.
    Status(StatusArgs),
    /// Try whether those are reached who are told when something is wrong.
    #[command(subcommand)]
    Notify(NotifyCommand),
    /// Look after stores that hold copies.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Look for problems here and in the cluster; exits with 4 when there are any.
    Doctor(DoctorArgs),
    /// Free the space of what no snapshot needs any more.
    Gc(GcArgs),
    /// Follow or stop jobs.
    #[command(subcommand)]
    Job(JobCommand),
    /// Show who did what.
    Audit(OutputArgs),
    /// Tell hosts where controllers are, before the server moves.
    #[command(subcommand)]
    Address(AddressCommand),
    /// Add, remove and list controllers, or change the leader.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage administrators.
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Restore without any controller, from a store and the recovery kit.
    Recover(RecoverArgs),
    /// Take over the backups that an earlier controller left in this one's store, with the old recovery kit.
    Takeover(TakeoverArgs),
    /// Write what makes a shell complete commands and options: `source <(holdfastctl completion bash)`.
    Completion {
        /// The shell.
        shell: Shell,
    },
    /// Write a manual page: `holdfastctl man restore | man -l -`.
    Man(ManArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Command, for example: token create [default: all of them at a glance].
    #[arg(conflicts_with = "dir")]
    pub(crate) command: Vec<String>,
    /// Write the pages of all commands into this directory, for example /usr/local/share/man/man1.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Name of the cluster.
    #[arg(long)]
    pub(crate) name: Name,
    /// Address at which agents and admins reach the first controller (HOST or HOST:PORT).
    #[arg(long)]
    pub(crate) address: String,
    /// File for the recovery kit; must not exist.
    #[arg(long)]
    pub(crate) recovery_kit: PathBuf,
    /// Directory for the first controller's configuration and identity.
    #[arg(long)]
    pub(crate) controller_dir: PathBuf,
    /// Your name as an administrator.
    #[arg(long, default_value = "admin")]
    pub(crate) admin: Name,
    /// Name of the first controller.
    #[arg(long, default_value = "ctl1")]
    pub(crate) controller: Name,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token with which one host can join, once.
    Create(TokenArgs),
}

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// Name of the joining host.
    pub(crate) name: Name,
    /// What it becomes.
    #[arg(long, default_value = "agent", value_parser = joinable)]
    pub(crate) role: Role,
    /// Vault of an agent [default: one of its own, named like it].
    #[arg(long)]
    pub(crate) vault: Option<Name>,
    /// How long the token is good, for example 15m, 2h or 1d.
    #[arg(long, default_value = "15m", value_parser = duration)]
    pub(crate) ttl: Duration,
    /// File for the token; must not exist. Without it the token goes to standard output.
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// The host was rebuilt: it takes over name, vault and sources, and the old certificate is refused.
    #[arg(long)]
    pub(crate) replace: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct FileArgs {
    /// YAML file, directory of YAML files, or - for standard input. May be repeated.
    #[arg(short, long, required = true)]
    pub(crate) file: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// YAML file, directory of YAML files, or - for standard input. May be repeated.
    #[arg(short, long, required_unless_present = "before", conflicts_with_all = ["before", "after"])]
    pub(crate) file: Vec<PathBuf>,
    /// First snapshot: SOURCE@SNAPSHOT, SOURCE@latest or SOURCE@TIME.
    #[arg(requires = "after")]
    pub(crate) before: Option<String>,
    /// Second snapshot.
    pub(crate) after: Option<String>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// What `get` and `describe` know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    #[value(alias = "agent")]
    Agents,
    #[value(alias = "source")]
    Sources,
    #[value(alias = "snapshot")]
    Snapshots,
    #[value(alias = "job")]
    Jobs,
    #[value(alias = "member")]
    Members,
    #[value(alias = "vault")]
    Vaults,
    /// When sources are backed up, and which snapshots stay.
    #[value(alias = "policy")]
    Policies,
    /// Stores that hold copies, and how far they are behind.
    #[value(alias = "store")]
    Stores,
    /// The next backups of each source, and why one that is due waits.
    Schedule,
    /// What the controllers do by themselves, and how it goes.
    #[value(alias = "task")]
    Tasks,
    /// Files of a source's journal, or what they make up and what is missing; needs the source's name.
    Journal,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// What to list.
    pub(crate) kind: Kind,
    /// Only this one; for snapshots also a source, for the journal its source.
    pub(crate) name: Option<String>,
    /// Form of the output.
    #[arg(short, long, default_value = "table")]
    pub(crate) output: Format,
    /// Show again whenever something changes, until interrupted.
    #[arg(long)]
    pub(crate) watch: bool,
    /// Deleted snapshots too.
    #[arg(long)]
    pub(crate) include_deleted: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DescribeArgs {
    /// What to show.
    pub(crate) kind: Kind,
    /// Only this one; for snapshots also a source.
    pub(crate) name: Option<String>,
    /// Form of the output: yaml or json.
    #[arg(short, long, default_value = "yaml")]
    pub(crate) output: Format,
}

/// For commands that answer with one text or one JSON value.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct OutputArgs {
    /// Form of the output.
    #[arg(short, long, default_value = "table")]
    pub(crate) output: Format,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back a source up now.
    Run {
        /// Source, for example web1/uploads.
        source: SourceRef,
        /// Which of a PostgreSQL source's members does it; otherwise its own agent, or while that is away a connected member.
        #[arg(long)]
        agent: Option<Name>,
        /// Wait for the end; exits with 3 when some of it could not be read.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum JournalCommand {
    /// Begin a source's WAL archive anew and take a backup, after its server was set back or replaced. Deletes nothing.
    Reset {
        /// Source, for example db1/main.
        source: SourceRef,
        /// Take no backup now; nothing new can be recovered until one is taken.
        #[arg(long)]
        no_backup: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Say that a lost agent's spool will never be sent: nothing waits for it any more, unless it turns up again.
    GiveUp {
        /// Source, for example db1/main.
        source: SourceRef,
        /// Whose spool is lost.
        #[arg(long)]
        agent: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Stop a job.
    Cancel {
        /// Job id.
        job: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Follow a job to its end.
    Watch {
        /// Job id.
        job: String,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Renew the administrator's certificate and the controllers' CA with the recovery kit, once a year.
    ///
    /// Only the offline root in the kit makes them. What was copied from the admin's context before can no longer connect. A context
    /// that was lost is made anew: say where a controller is with --address.
    Renew(RenewArgs),
}

fn joinable(text: &str) -> Result<Role, String> {
    match text.parse() {
        Ok(Role::Admin) | Err(_) => Err("use agent or controller".into()),
        Ok(role) => Ok(role),
    }
}

/// Reads `90s`, `15m`, `2h` or `1d`.
fn duration(text: &str) -> Result<Duration, String> {
    let bad = || format!("{text:?} is not a duration: write for example 15m, 2h or 1d");
    let duration = Duration::from_millis(holdfast_policy::millis(text).ok_or_else(bad)?);
    let most = holdfast_core::limits::TOKEN_TTL_MAX;
    if duration.as_secs() == 0 || duration > most {
        return Err(format!(
            "must be between 1s and {}d",
            most.as_secs() / (24 * 3600)
        ));
    }
    Ok(duration)
}

#[cfg(test)]
mod tests;
