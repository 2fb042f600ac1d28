//! The command line of `protect`.

use clap::{Args, Subcommand};
use holdfast_core::{Name, Size};
use holdfast_engine::config::{drop_in::DEFAULT_CONFIG, volumes::Quiesce};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct ProtectArgs {
    #[command(subcommand)]
    pub(super) service: Service,
    #[command(flatten)]
    pub(super) options: Options,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Common options")]
pub(super) struct Options {
    /// Do not ask for confirmation.
    #[arg(long, short, global = true)]
    pub yes: bool,
    /// Show the plan, and change nothing.
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Remove what this command has set up. Existing backups are kept.
    #[arg(long, global = true, conflicts_with_all = ["policy", "restore_to", "no_restore"])]
    pub undo: bool,
    /// Name of the source on this host. Defaults to the kind of service, such as postgres.
    #[arg(long, global = true)]
    pub name: Option<Name>,
    /// Policy of a new source. Defaults to standard.
    #[arg(long, global = true, value_name = "NAME")]
    pub policy: Option<Name>,
    /// Allow restores below this directory. Defaults to /var/lib/holdfast-restore if the host allows none yet.
    #[arg(long, global = true, value_name = "DIR")]
    pub restore_to: Option<PathBuf>,
    /// Do not add a restore directory or enable test restores.
    #[arg(long, global = true, conflicts_with = "restore_to")]
    pub no_restore: bool,
    /// The agent's configuration file.
    #[arg(long, global = true, default_value = DEFAULT_CONFIG)]
    pub config: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(super) enum Service {
    /// Protect a running PostgreSQL server.
    ///
    /// Creates a role and streams WAL for point-in-time recovery. The server is not restarted.
    #[command(after_help = "Examples:
  holdfast-agent protect postgres
  holdfast-agent protect postgres --port 5433 --name reports --dry-run
  holdfast-agent protect postgres --undo")]
    Postgres(PostgresArgs),
    /// Protect a running Redis or Valkey server.
    ///
    /// Creates an ACL user and stores the replication stream for point-in-time recovery. The server is not restarted.
    #[command(after_help = "Examples:
  holdfast-agent protect redis
  holdfast-agent protect redis --port 6380 --password-file /root/redis.password")]
    Redis(RedisArgs),
    /// Protect files and directories.
    #[command(after_help = "Examples:
  holdfast-agent protect files /etc /srv/uploads --exclude '*.tmp'
  holdfast-agent protect files /srv/uploads --on-change")]
    Files {
        /// Files and directories to back up.
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Pattern of files to skip, as in .gitignore. May be repeated.
        #[arg(long, value_name = "PATTERN")]
        exclude: Vec<String>,
        /// Also back up within about a minute of each change.
        #[arg(long)]
        on_change: bool,
    },
    /// Protect the Git repositories below directories.
    #[command(after_help = "Examples:
  holdfast-agent protect git /srv/git")]
    Git {
        /// Directories to search. Defaults to the repositories of this host's Git server.
        #[arg(value_name = "DIR")]
        paths: Vec<PathBuf>,
    },
    /// Protect Docker or Podman volumes.
    #[command(after_help = "Examples:
  holdfast-agent protect volumes shop_uploads --on-change
  holdfast-agent protect volumes --project shop --except shop_db --quiesce pause")]
    Volumes(VolumesArgs),
    /// Protect everything that a recovery plan has restored on this host.
    ///
    /// Each new source gets the policy and the settings of its original, and databases are streamed. The plan then
    /// restores the new sources. Exits with 3 if some data remains unprotected.
    #[command(after_help = "Examples:
  holdfast-agent protect recovered
  holdfast-agent protect recovered --plan shop --dry-run")]
    Recovered {
        /// Protect only the data of this plan.
        #[arg(long, value_name = "NAME")]
        plan: Option<Name>,
    },
}

#[derive(Debug, Default, Args)]
pub(super) struct VolumesArgs {
    /// Volumes to back up.
    #[arg(value_name = "VOLUME")]
    pub names: Vec<String>,
    /// Back up the volumes with this label. May be repeated.
    #[arg(long = "label", value_name = "KEY[=VALUE]")]
    pub labels: Vec<String>,
    /// Back up the volumes of this Compose project. May be repeated.
    #[arg(long = "project", value_name = "NAME")]
    pub projects: Vec<String>,
    /// Skip this volume, or accept that the mount /HOST/PATH or CONTAINER:/PATH has no backup. May be repeated.
    #[arg(long, value_name = "VOLUME")]
    pub except: Vec<String>,
    /// Pause or stop the containers that can write to the volumes during each backup.
    #[arg(long, value_name = "HOW")]
    pub quiesce: Option<Quiesce>,
    /// Also back up within about a minute of each change.
    #[arg(long)]
    pub on_change: bool,
    /// The engine's socket. Defaults to that of the existing sources, or else to that of Docker or Podman.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

#[derive(Debug, Default, Args)]
pub(super) struct PostgresArgs {
    /// Select the server with this port.
    #[arg(long)]
    pub port: Option<u16>,
    /// Select the server with this data directory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Value for max_slot_wal_keep_size if it is unlimited, such as 50GiB. Defaults to a quarter of the free space.
    #[arg(long, value_name = "SIZE")]
    pub slot_limit: Option<Size>,
    /// Superuser that makes the changes. Defaults to the name of the server's account.
    #[arg(long, value_name = "ROLE")]
    pub user: Option<String>,
    /// File with the superuser's password, if the server requires one.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

#[derive(Debug, Default, Args)]
pub(super) struct RedisArgs {
    /// Select the server with this port.
    #[arg(long)]
    pub port: Option<u16>,
    /// Select the server with this Unix socket.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// ACL user that makes the changes, instead of the default user.
    #[arg(long, value_name = "NAME", requires = "password_file")]
    pub user: Option<String>,
    /// File with the server's password. Defaults to requirepass in the server's configuration.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}
