//! The clap definition of the `holdfastctl` command line.

pub(crate) mod access;
mod audit;
mod backup;
mod console;
mod disaster;
mod discover;
mod drill;
mod events;
mod examples;
mod fleet;
mod forced;
mod groups;
pub(crate) mod host;
mod keys;
mod lists;
mod logs;
mod members;
mod monitoring;
mod mount;
mod plan;
mod restore;
pub(crate) mod settings;
mod setup;
mod site;
mod snapshots;
pub(crate) mod stores;
mod topics;
mod undo;

pub(crate) use access::{ApproveArgs, CreateUserArgs, UserCommand};
pub(crate) use audit::{AuditArgs, AuditCommand, AuditStoreArgs, PeriodArgs};
pub(crate) use backup::{BackupCommand, JobCommand, JournalCommand};
pub(crate) use console::{ConsoleArgs, PublicUrl, SharedArgs};
pub(crate) use disaster::{DoctorArgs, ExportArgs, ReplaceArgs, TakeoverArgs};
pub(crate) use discover::{DiscoverArgs, DiscoverCommand};
pub(crate) use drill::{DrillCommand, ReportFormat};
pub(crate) use events::EventsArgs;
pub(crate) use fleet::{AddressCommand, AgentCommand, DeleteKind, MemberArgs, MembersArgs};
pub(crate) use forced::{ForceArgs, FormerMemberArgs};
pub(crate) use holdfast_restore::client::{DumpArgs, ExistingPolicy, GitArgs, KubernetesArgs, ServerArgs};
pub(crate) use keys::{KeyArgs, KeyCommand};
pub(crate) use logs::{LogFormat, LogsArgs};
pub(crate) use members::{AddMembersArgs, ClusterCommand, SetAddressArgs};
pub(crate) use monitoring::{NotifyCommand, StatusArgs};
pub(crate) use mount::{InstantCommand, MountArgs, StoreAccessArgs};
pub(crate) use plan::{FollowArgs, PlanCommand, ProtectPlanArgs, RunPlanArgs};
pub(crate) use restore::{FindArgs, RecoverArgs, RestoreArgs};
pub(crate) use setup::{CreateBackupArgs, PrimaryStoreArgs, SetupArgs};
pub(crate) use site::SiteCommand;
pub(crate) use snapshots::{RetentionCommand, SnapshotCommand};
pub(crate) use stores::{MigrateArgs, ProtectArgs, StoreCommand, TestStoreArgs};
pub(crate) use undo::UndoArgs;

use crate::{
    cli::{access::RenewArgs, stores::GcArgs},
    output::Format,
};
use clap::{
    Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum,
    builder::{OsStringValueParser, TypedValueParser as _},
};
use clap_complete::Shell;
use holdfast_core::{Name, Result, SourceRef};
use holdfast_net::Role;
use std::{ffi::OsString, path::PathBuf, time::Duration};

/// Manage a Holdfast cluster: back up, restore and monitor your data.
#[derive(Debug, Parser)]
#[command(name = "holdfastctl", version, max_term_width = 100, after_help = examples::OVERVIEW)]
pub(crate) struct Cli {
    /// Directory with the administrator's context and keys [default: ~/.config/holdfast].
    // Parsed as an `OsString`, because clap treats an empty path as a missing value.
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
    /// The program and its subcommands without arguments, such as `holdfastctl backup run`.
    #[arg(skip)]
    pub(crate) name: String,
}

impl Cli {
    /// Parses the process's arguments. Unlike with `try_parse`, the help groups the commands by task and has a topic
    /// page for each source kind.
    pub(crate) fn from_args(version: &'static str) -> Result<Self, clap::Error> {
        let args = lists::canonical(std::env::args_os().collect());
        let command = topics::summarised(Self::command().version(version));
        // clap has one template for both `-h` and `--help`.
        let mut command = if args.iter().any(|arg| arg == "-h") {
            groups::everyday(command)
        } else {
            groups::grouped(command)
        };
        let matches = command
            .try_get_matches_from_mut(&args)
            .map_err(|error| topics::requested(&error, &args).unwrap_or(error))?;
        let mut cli = Self::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
        // Follow the chain of subcommands to build a name such as `holdfastctl backup run`.
        let words = std::iter::successors(Some((command.get_name(), &matches)), |(_, inner)| {
            inner.subcommand()
        });
        cli.name = words.map(|(word, _)| word).collect::<Vec<_>>().join(" ");
        Ok(cli)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a cluster.
    ///
    /// Generates the certificate authority, the first controller's identity, the recovery kit and the administrator's
    /// context.
    #[command(after_help = examples::INIT)]
    Init(InitArgs),
    /// Set up a controller and an agent on this host.
    ///
    /// Creates a cluster and starts both systemd services. Requires root and the installed packages. If it fails, fix
    /// the cause and run it again.
    #[command(after_help = examples::SETUP)]
    Setup(SetupArgs),
    /// Create, list and revoke join tokens for new hosts.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Set which sources a host may register or share.
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Create or update sources, groups, policies, stores and plans from YAML.
    ///
    /// Resources that the documents do not mention are not changed. A change that reduces protection prints a warning;
    /// `diff -f` shows the same warnings without applying anything.
    #[command(after_help = examples::APPLY)]
    Apply(FileArgs),
    /// Compare two snapshots, or preview an apply.
    ///
    /// Exits with 4 if there are differences.
    #[command(after_help = examples::DIFF)]
    Diff(DiffArgs),
    /// Delete a source, group, agent, policy, store or plan.
    ///
    /// No snapshot is deleted; use `snapshot delete` for that. A source can be deleted only when it has none left. To
    /// stop its backups instead, use `backup pause SOURCE`.
    #[command(after_help = examples::DELETE)]
    Delete {
        /// Kind of resource.
        kind: DeleteKind,
        /// Name of the resource, such as web1/uploads for a source or web1 for an agent.
        name: String,
        /// For an agent: when its scheduled snapshots expire, or `forever` [default: after the longest retention period
        /// of its policies, and at least one year].
        #[arg(long, value_name = "TIME")]
        keep_until: Option<String>,
        /// Do not ask before synchronous streaming ends, which can block the commits of a server.
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List snapshots, sources, agents, jobs or other resources.
    ///
    /// `get NOUNS` and `NOUN list` are equivalent, as in `get stores` and `store list`. Both forms also list users,
    /// tokens, channels, sites and addresses, for which --output is the only option.
    #[command(after_help = examples::GET)]
    Get(GetArgs),
    /// Show resources in detail.
    #[command(after_help = examples::DESCRIBE)]
    Describe(DescribeArgs),
    /// Run backups.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restore a snapshot, or selected files or keys.
    #[command(after_help = topics::all_restore_examples())]
    #[command(override_usage = "holdfastctl restore [OPTIONS] --to <TO> <SOURCE>\n       \
                                holdfastctl restore [OPTIONS] --path <PATHS> --in-place <SOURCE>\n       \
                                holdfastctl restore [OPTIONS] --into <SERVER> <SOURCE>\n       \
                                holdfastctl restore [OPTIONS] --to <TO> --group <GROUP>")]
    Restore(RestoreArgs),
    // These five commands are documented on their argument types.
    Events(EventsArgs),
    Undo(UndoArgs),
    Mount(MountArgs),
    #[command(subcommand)]
    Instant(InstantCommand),
    #[command(after_help = "Example:\n  holdfastctl promote /srv/pg/restored")]
    Promote(holdfast_driver_postgres::restore::PromoteArgs),
    /// List the files in a snapshot.
    #[command(after_help = examples::LS)]
    Ls {
        /// Snapshot to read: SOURCE, SOURCE@latest, SOURCE@SNAPSHOT or SOURCE@TIME.
        source: String,
        /// Directory or file within the snapshot.
        path: Option<OsString>,
        /// List subdirectories recursively.
        #[arg(short, long)]
        recursive: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Search all snapshots for files and list their versions.
    #[command(after_help = examples::FIND)]
    Find(FindArgs),
    /// Write a file from a snapshot to standard output.
    #[command(after_help = examples::CAT)]
    Cat {
        /// Snapshot to read: SOURCE, SOURCE@latest, SOURCE@SNAPSHOT or SOURCE@TIME.
        source: String,
        /// File within the snapshot.
        path: OsString,
        /// Show values that look like secrets on a terminal. A pipe or file always receives the exact content.
        #[arg(long)]
        show_secrets: bool,
    },
    /// Print the lines of a log source, or write them to files.
    ///
    /// Gaps are reported on standard error. Exits with 3 if lines of the requested range may be missing.
    #[command(after_help = examples::LOGS)]
    Logs(LogsArgs),
    /// Check stored data for corruption, or test a restore.
    ///
    /// By default, checks that the stored objects are complete. Exits with 4 if problems are found.
    #[command(after_help = examples::VERIFY)]
    Verify {
        /// Source to verify; with --test-restore, also SOURCE@SNAPSHOT or SOURCE@TIME [default: all stored data].
        source: Option<String>,
        /// Also read, decrypt and check all content.
        #[arg(long)]
        read_data: bool,
        /// Restore into an agent's scratch directory, check the result and remove it. Files are read back and compared.
        /// A PostgreSQL backup is started with its WAL and checked with pg_amcheck and queries. A Redis snapshot is
        /// loaded into a temporary server.
        #[arg(long, requires = "source", conflicts_with = "read_data")]
        test_restore: bool,
        /// With --test-restore: the agent that runs the test [default: the source's agent].
        #[arg(long, requires = "test_restore")]
        agent: Option<Name>,
        /// With --test-restore: wait for the result, and exit with 4 if problems are found.
        #[arg(long, requires = "test_restore")]
        wait: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Check that a source is ready for backup.
    ///
    /// The source's agent runs the checks and suggests a fix for each problem. Exits with 4 if problems are found.
    #[command(after_help = examples::CHECK)]
    Check {
        /// Source, for example db1/main.
        source: SourceRef,
        /// Check only this member. By default, all members of a PostgreSQL source are checked.
        #[arg(long, value_name = "NAME")]
        agent: Option<Name>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete, undelete, hold or lock snapshots.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Change schedules and retention.
    #[command(subcommand)]
    Policy(settings::PolicyCommand),
    /// Preview or resume the expiry of snapshots.
    #[command(subcommand)]
    Retention(RetentionCommand),
    /// Manage archived WAL.
    #[command(subcommand)]
    Journal(JournalCommand),
    /// Show a summary of the cluster's health.
    ///
    /// Problems come first. `-o wide` adds every source, stream, store and controller, and the counters.
    #[command(after_help = examples::STATUS)]
    Status(StatusArgs),
    /// List servers and file systems that no source covers.
    ///
    /// Scans the hosts of the connected agents for PostgreSQL, Redis and Git servers and data file systems, and prints
    /// the command that protects each.
    #[command(after_help = examples::DISCOVER)]
    Discover(DiscoverArgs),
    /// Serve the web console on this machine.
    ///
    /// Prints a link that signs one browser in. The console acts with your identity and keys, and runs until you stop
    /// it. To use it from another machine, forward its port with SSH.
    ///
    /// With --shared, it serves a team through a single sign-on proxy instead. That needs the credentials of a user who
    /// has neither vault keys nor the role admin.
    #[command(after_help = examples::CONSOLE)]
    Console(Box<ConsoleArgs>),
    /// Manage notification channels.
    #[command(subcommand)]
    Notify(NotifyCommand),
    /// Manage stores.
    #[command(subcommand)]
    Store(StoreCommand),
    /// Diagnose problems on this machine and in the cluster.
    ///
    /// Exits with 4 if problems are found.
    #[command(after_help = examples::DOCTOR)]
    Doctor(DoctorArgs),
    /// Reclaim space that no snapshot uses.
    #[command(after_help = examples::GC)]
    Gc(GcArgs),
    /// Accept the loss of data that no store holds.
    #[command(subcommand)]
    Loss(stores::LossCommand),
    /// Watch or cancel a job.
    #[command(subcommand)]
    Job(JobCommand),
    /// Show, export or verify the audit log of administrative actions.
    #[command(after_help = examples::AUDIT)]
    Audit(AuditArgs),
    /// Manage the controller addresses advertised to agents.
    #[command(subcommand)]
    Address(AddressCommand),
    /// Add, remove or list controllers, or change the leader.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// List the controllers' sites, or fail over to another site.
    #[command(subcommand)]
    Site(SiteCommand),
    /// Manage administrators.
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Create, list or revoke users.
    #[command(subcommand)]
    User(UserCommand),
    /// Review requests that need a second person's approval.
    ///
    /// While approvals are enabled, deletions, weaker retention and restores onto agents exit with 14 and a request ID.
    /// After another administrator has approved the request, its requester repeats the command.
    #[command(after_help = examples::APPROVE)]
    Approve(ApproveArgs),
    /// Rotate the keys that encrypt backups.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Recover a lost host.
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Check, run and control recovery plans.
    #[command(subcommand)]
    Plan(PlanCommand),
    /// Copy snapshots, with their WAL, into a directory that `recover` reads.
    ///
    /// The directory is encrypted, and holds no other snapshots. Repeat an interrupted command to resume it. Exits with
    /// 4 if some of the WAL is no longer stored.
    #[command(after_help = examples::EXPORT)]
    Export(ExportArgs),
    /// Restore from a store and the recovery kit, without a controller.
    #[command(after_help = examples::RECOVER)]
    Recover(RecoverArgs),
    // Documented on its argument type.
    ReplaceController(ReplaceArgs),
    /// Import the backups that a previous cluster left in the store.
    ///
    /// Requires the previous cluster's recovery kit.
    #[command(after_help = examples::TAKEOVER)]
    Takeover(TakeoverArgs),
    /// Generate shell completions.
    #[command(after_help = examples::COMPLETION)]
    Completion {
        /// Shell to generate completions for.
        shell: Shell,
    },
    /// Generate manual pages.
    #[command(after_help = examples::MAN)]
    Man(ManArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Command to document, such as `token create` [default: the overview page].
    #[arg(conflicts_with = "dir")]
    pub(crate) command: Vec<String>,
    /// Write the pages for all commands to this directory.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Name of the cluster.
    #[arg(long)]
    pub(crate) name: Name,
    /// Address at which agents and administrators reach the first controller (HOST or HOST:PORT).
    #[arg(long)]
    pub(crate) address: String,
    /// File to write the recovery kit to; must not exist.
    #[arg(long)]
    pub(crate) recovery_kit: PathBuf,
    /// Directory for the first controller's configuration and identity.
    #[arg(long)]
    pub(crate) controller_dir: PathBuf,
    /// Name of the administrator.
    #[arg(long, default_value = "admin")]
    pub(crate) admin: Name,
    /// Name of the first controller.
    #[arg(long, default_value = "ctl1")]
    pub(crate) controller: Name,
    #[command(flatten)]
    pub(crate) primary: PrimaryStoreArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token with which a host joins the cluster.
    #[command(after_help = examples::TOKEN_CREATE)]
    Create(TokenArgs),
    /// List the reusable tokens.
    #[command(after_help = examples::TOKEN_LIST)]
    List(OutputArgs),
    /// Revoke a reusable token. The agents that have joined with it are not affected.
    #[command(after_help = examples::TOKEN_REVOKE)]
    Revoke {
        /// Name of the token.
        name: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// Name of the joining host, or of a reusable token.
    pub(crate) name: Name,
    /// Role of the host: agent or controller.
    #[arg(long, default_value = "agent", value_parser = joinable)]
    pub(crate) role: Role,
    /// Vault that the agent uses [default: its own vault, named after the agent].
    #[arg(long)]
    pub(crate) vault: Option<Name>,
    /// Create a reusable token for this many new agents. Their names must start with NAME-, and each gets its own vault.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["vault", "replace", "allow_protect"])]
    pub(crate) uses: Option<u32>,
    /// How long the token is valid, such as 15m, 2h or 1d; at most 7d, or 365d with --uses.
    #[arg(long, default_value = "15m", value_parser = duration)]
    pub(crate) ttl: Duration,
    /// File to write the token to; must not exist [default: standard output].
    #[arg(long)]
    pub(crate) out: Option<PathBuf>,
    /// Replace a rebuilt host. The new host takes over the name, vault and sources, and the old certificate is revoked.
    #[arg(long)]
    pub(crate) replace: bool,
    /// Allow the host to register its own sources with `holdfast-agent protect`.
    #[arg(long)]
    pub(crate) allow_protect: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct FileArgs {
    /// YAML file, directory of YAML files, or - for standard input. May be repeated.
    #[arg(short, long, required = true)]
    pub(crate) file: Vec<PathBuf>,
    /// Allow a document to replace a source of another kind, whose data is then no longer backed up.
    #[arg(long)]
    pub(crate) change_kind: bool,
    /// Do not ask before synchronous streaming ends, which can block the commits of a server.
    #[arg(short, long)]
    pub(crate) yes: bool,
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
    /// Second snapshot, in the same form.
    pub(crate) after: Option<String>,
    /// Also show the changed lines of text files. Values that look like secrets are hidden.
    #[arg(long, conflicts_with = "file")]
    pub(crate) text: bool,
    /// Show only the 50 files and directories whose size changed most, largest first.
    #[arg(long, conflicts_with_all = ["file", "text"])]
    pub(crate) sizes: bool,
    /// With --text: hide nothing.
    #[arg(long, requires = "text")]
    pub(crate) show_secrets: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// The kinds of resource that `get` and `describe` can show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    #[value(aliases = ["agent", "host", "hosts"])]
    Agents,
    #[value(alias = "source")]
    Sources,
    #[value(aliases = ["snapshot", "backup", "backups"])]
    Snapshots,
    #[value(alias = "job")]
    Jobs,
    #[value(alias = "member")]
    Members,
    #[value(alias = "vault")]
    Vaults,
    /// Schedules and retention rules.
    #[value(alias = "policy")]
    Policies,
    /// Recovery plans and whether they could run.
    #[value(alias = "plan")]
    Plans,
    /// Sources that are backed up and restored together.
    #[value(alias = "group")]
    Groups,
    /// The runs of all groups, or of the named group.
    #[value(alias = "group-run")]
    GroupRuns,
    /// Secondary stores and their replication lag.
    #[value(alias = "store")]
    Stores,
    /// The next backups of each source, and the reason for any delay.
    Schedule,
    /// The controllers' background tasks and their state.
    #[value(alias = "task")]
    Tasks,
    /// A source's archived WAL files, or their ranges and gaps; requires the source's name.
    Journal,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// Kind of resource to list.
    pub(crate) kind: Kind,
    /// Name or ID of one resource. For snapshots and the journal, a source name selects that source's entries.
    pub(crate) name: Option<String>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub(crate) output: Format,
    /// Print the list again after each change, until interrupted.
    #[arg(long)]
    pub(crate) watch: bool,
    /// Include deleted snapshots and expired group runs.
    #[arg(long)]
    pub(crate) include_deleted: bool,
    #[command(flatten)]
    pub(crate) period: PeriodArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DescribeArgs {
    /// Kind of resource to show.
    pub(crate) kind: Kind,
    /// Name or ID of one resource. For snapshots, a source name selects that source's snapshots.
    pub(crate) name: Option<String>,
    /// Output format: yaml or json.
    #[arg(short, long, default_value = "yaml")]
    pub(crate) output: Format,
}

/// The `--output` option of commands that print a single result.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct OutputArgs {
    /// Output format.
    #[arg(short, long, default_value = "table")]
    pub(crate) output: Format,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Renew the administrator's certificate and the controllers' CA.
    ///
    /// Run this once a year. It requires the recovery kit, which holds the offline root key. Earlier copies of the
    /// administrator's context can no longer connect. To recreate a lost context, specify a controller with --address.
    #[command(after_help = examples::ADMIN_RENEW)]
    Renew(RenewArgs),
}

/// Parses a role for which a join token can be created.
fn joinable(text: &str) -> Result<Role, String> {
    match text.parse() {
        Ok(Role::Admin | Role::User) | Err(_) => Err("use agent or controller".into()),
        Ok(role) => Ok(role),
    }
}

/// Parses a duration such as `90s` or `1d`, between one second and the maximum lifetime of a reusable token.
fn duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("{text:?} is not a valid duration; use a value such as 15m, 2h or 1d");
    let duration = Duration::from_millis(holdfast_policy::millis(text).ok_or_else(invalid)?);
    let max = holdfast_core::limits::REUSABLE_TOKEN_TTL_MAX;
    if duration.as_secs() == 0 || duration > max {
        return Err(format!("must be between 1s and {}d", max.as_secs() / (24 * 3600)));
    }
    Ok(duration)
}

#[cfg(test)]
mod tests;
