//! The command line of `holdfast-agent`.

use crate::{
    check::check as check_startup,
    daemon,
    install_unit::Units,
    jobs,
    join::{Join, join, remove_token},
    kinds::load_config,
    protect::{self, ProtectArgs},
    restore::{
        consent::{Consent, Scope},
        service::RestoreService,
    },
};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use holdfast_core::{Result, fault, message, report};
use holdfast_driver_postgres::{
    jobs::instant::{self, InstantCommand},
    source::wal,
};
use holdfast_engine::{
    config::{DEFAULT_SOCKET, STATE_DIR, drop_in},
    sqlite,
};
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Back up this host to a Holdfast cluster.
#[derive(Debug, Parser)]
#[command(name = "holdfast-agent", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Join a cluster with a token.
    ///
    /// Creates this host's identity, and writes a configuration file if none exists.
    #[command(after_help = JOIN_EXAMPLES)]
    Join {
        /// File with the token from `holdfastctl token create`, or - for standard input.
        #[arg(long, value_name = "FILE")]
        token_file: PathBuf,
        /// Name of this agent, for a reusable token. It must start with the token's name and a hyphen.
        #[arg(long)]
        name: Option<holdfast_core::Name>,
        /// Directory that may be backed up. May be repeated. Not needed for `protect`.
        #[arg(long, value_name = "DIR")]
        allow: Vec<PathBuf>,
        /// Directory that restores may write to; created if necessary. May be repeated.
        #[arg(long, value_name = "DIR")]
        restore_to: Vec<PathBuf>,
        /// Configuration file; written unless it exists.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
        /// Directory for the identity, keys and caches.
        #[arg(long, default_value = STATE_DIR)]
        state_dir: PathBuf,
        /// Also install and start the agent's systemd service.
        #[arg(long)]
        install_unit: bool,
        /// Allow the recovery of this lost host here. `holdfastctl host recover` prints the complete command.
        #[arg(long, value_name = "HOST")]
        recover: Option<holdfast_core::Name>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Allow the recovery of a lost host on a host that has already joined.
    ///
    /// `holdfastctl host recover` prints the complete command. The recovery may replace the listed paths, recreate the lost
    /// host's accounts, firewall, services, crontabs and hooks, and protect the data. The permission ends when it has succeeded.
    #[command(after_help = ALLOW_RECOVERY_EXAMPLES)]
    AllowRecovery {
        /// Name of the lost host.
        #[arg(value_name = "HOST", required_unless_present = "revoke")]
        recover: Option<holdfast_core::Name>,
        #[command(flatten)]
        scope: Scope,
        /// Withdraw the permission.
        #[arg(long, conflicts_with = "recover")]
        revoke: bool,
        /// Configuration file.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
    },
    AllowUndo(crate::restore::undo::permission::AllowUndoArgs),
    AllowMaskedCopy(crate::restore::by_kind::AllowMaskedCopyArgs),
    /// Set up backups of a service on this host.
    ///
    /// Shows what it will change and asks. It then configures the service and the agent, registers the source, checks
    /// it and takes the first backup. It can be repeated and undone.
    Protect(ProtectArgs),
    /// Run the agent.
    ///
    /// Connects to the controllers and runs the jobs that the configuration allows.
    #[command(after_help = RUN_EXAMPLES)]
    Run {
        /// Configuration file.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
        /// Check that the agent can start with this configuration as the current user, then exit.
        #[arg(long)]
        check: bool,
        /// Delegate restores to the service on this socket, so that the agent needs no write access to their targets.
        #[arg(long, value_name = "SOCKET")]
        restore_service: Option<PathBuf>,
    },
    /// Run one restore for the agent; started by holdfast-restore.socket.
    #[command(hide = true)]
    ServeRestore {
        /// The agent's configuration file.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
    },
    /// Copy or check one SQLite database for the agent.
    #[command(hide = true)]
    Sqlite(sqlite::ChildArgs),
    /// Follow, finish or resume an instant restore on this host.
    #[command(subcommand)]
    Instant(InstantCommand),
    #[command(after_help = "Example:\n  holdfast-agent promote /var/lib/holdfast-restore/postgres")]
    Promote(holdfast_driver_postgres::restore::PromoteArgs),
    /// Archive or fetch WAL for a PostgreSQL server on this host.
    #[command(subcommand)]
    Wal(WalCommand),
}

#[derive(Debug, Subcommand)]
enum WalCommand {
    /// Archive a WAL file; use as archive_command.
    ///
    /// Passes the file to the running agent, and succeeds once it is stored durably.
    #[command(after_help = PUSH_EXAMPLES)]
    Push {
        /// Name of the source on this agent.
        #[arg(long, value_name = "NAME")]
        source: String,
        /// Socket of the running agent.
        #[arg(long, default_value = DEFAULT_SOCKET)]
        socket: PathBuf,
        /// Path of the file to archive (%p).
        path: PathBuf,
    },
    /// Fetch an archived WAL file; use as restore_command.
    ///
    /// Exits with 1 if the archive does not have the file, and with 126 on any other failure, which aborts recovery.
    #[command(after_help = FETCH_EXAMPLES)]
    Fetch {
        /// Source to fetch from: NAME on this agent, or AGENT/NAME.
        #[arg(long, value_name = "NAME")]
        source: String,
        /// Socket of the running agent.
        #[arg(long, default_value = DEFAULT_SOCKET)]
        socket: PathBuf,
        /// How long a recovery retries while no controller is reachable. Standbys and pg_rewind do not wait.
        #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(..=FETCH_TIMEOUT_MAX_SECS))]
        fetch_timeout: u64,
        /// The server is a standby and retries automatically: exit promptly with 1 if the file is unavailable. The
        /// server's signal files take precedence.
        #[arg(long)]
        standby: bool,
        /// Report a file as missing even if it may still be in the spool of an offline agent. Recovery then ends
        /// without that WAL.
        #[arg(long)]
        accept_loss: bool,
        /// Name of the file to fetch (%f).
        name: String,
        /// Path to write the file to (%p).
        path: PathBuf,
    },
}

const JOIN_EXAMPLES: &str = "Examples:
  holdfast-agent join --token-file db1.token --install-unit
  holdfast-agent join --token-file web1.token --allow /srv --install-unit";

const ALLOW_RECOVERY_EXAMPLES: &str = "Examples:
  holdfast-agent allow-recovery web1 --files /srv/uploads
  holdfast-agent allow-recovery --revoke";

const RUN_EXAMPLES: &str = "Examples:
  holdfast-agent run --config /etc/holdfast/agent.toml
  holdfast-agent run --check";

const PUSH_EXAMPLES: &str = "Examples:
  # In postgresql.conf
  archive_command = 'holdfast-agent wal push --source main %p'";

const FETCH_EXAMPLES: &str = "Examples:
  # In postgresql.conf
  restore_command = 'holdfast-agent wal fetch --source db1/main %f %p'";

/// The maximum of `--fetch-timeout`, in seconds.
const FETCH_TIMEOUT_MAX_SECS: u64 = 30 * 24 * 3600;

fn parse_args(version: &'static str) -> std::result::Result<Cli, clap::Error> {
    let matches = Cli::command().version(version).try_get_matches()?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut Cli::command()))
}

/// Parses the command line and runs the command. `--version` prints `version`.
pub fn main(version: &'static str) -> ExitCode {
    let cli = match parse_args(version) {
        Ok(cli) => cli,
        Err(error) => {
            // Invalid arguments normally exit with 2, which PostgreSQL would interpret as "this WAL file does not
            // exist". A fetch exits with 126 instead, which aborts PostgreSQL recovery.
            let is_fetch = std::env::args_os().skip(1).take(2).eq(["wal", "fetch"]);
            let _ = error.print();
            return match error.exit_code() {
                0 => ExitCode::SUCCESS,
                _ if is_fetch => ExitCode::from(126),
                code => ExitCode::from(u8::try_from(code).unwrap_or(2)),
            };
        }
    };
    if let Command::Wal(command) = cli.command {
        // Return before the umask is changed: fetched files belong to the server, so they use its umask.
        return ExitCode::from(serve_wal(command));
    }
    holdfast_core::keep_files_private();
    if let Command::Sqlite(args) = cli.command {
        return sqlite::child_main(args);
    }
    if matches!(
        cli.command,
        Command::Run { check: false, .. } | Command::ServeRestore { .. }
    ) {
        holdfast_core::give_freed_buffers_back();
    }
    let serves_mount = matches!(cli.command, Command::Instant(InstantCommand::Serve { .. }));
    if serves_mount {
        holdfast_core::share_heaps();
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name("agent")
        .worker_threads(2)
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(run(cli.command));
            if serves_mount {
                // Fetches may still run on other threads, and would delay the exit.
                std::mem::forget(runtime);
            }
            result
        }
        Err(error) => Err(fault::internal(format!("start the runtime: {error}"))),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            message!("holdfast-agent: {error}");
            if let Some(hint) = error.hint.clone() {
                message!("  next: {hint}");
            }
            ExitCode::from(error.kind.exit_code())
        }
    }
}

/// Runs a WAL command and returns its exit code, which PostgreSQL interprets. A fetch exits with 126 on every failure,
/// including a failure of this program, unless the catalog reports that the file does not exist. With `--standby`, it
/// exits with 1 instead.
fn serve_wal(command: WalCommand) -> u8 {
    let failure_code: u8 = match &command {
        WalCommand::Push { .. } | WalCommand::Fetch { standby: true, .. } => 1,
        WalCommand::Fetch { .. } => 126,
    };
    let result = std::panic::catch_unwind(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map(|runtime| runtime.block_on(run_wal(command)))
    });
    match result {
        Ok(Ok(code)) => code,
        // The runtime could not be built, or the command panicked.
        Ok(Err(_)) | Err(_) => failure_code,
    }
}

async fn run_wal(command: WalCommand) -> u8 {
    match command {
        WalCommand::Push { source, socket, path } => wal::push(wal::Push { socket, source, path }).await,
        WalCommand::Fetch {
            source,
            socket,
            fetch_timeout,
            standby,
            accept_loss,
            name,
            path,
        } => {
            wal::fetch(wal::Fetch {
                socket,
                source,
                name,
                path,
                patience: std::time::Duration::from_secs(fetch_timeout),
                standby,
                accept_loss,
            })
            .await
        }
    }
}

/// Returns the directories passed to `--allow` that the existing configuration does not allow.
fn disallowed_paths(request: &Join) -> Vec<String> {
    let allowed = load_config(&request.config)
        .map(|config| config.allow)
        .unwrap_or_default();
    let disallowed = request
        .allow
        .iter()
        .filter(|path| holdfast_engine::selection::check_allowed(path, &allowed).is_err());
    disallowed
        .map(|path| format!("{:?}", path.display().to_string()))
        .collect()
}

fn wrote_or_kept(is_new: bool) -> &'static str {
    if is_new { "wrote" } else { "kept the existing" }
}

async fn run(command: Command) -> Result<()> {
    match command {
        Command::Wal(_) | Command::Sqlite(_) => Err(fault::internal("this command is handled separately")),
        Command::Join {
            token_file,
            name,
            allow,
            restore_to,
            config,
            state_dir,
            install_unit,
            recover,
            scope,
        } => {
            let absolute = |path: PathBuf| std::path::absolute(&path).map_err(fault::io_at("resolve", &path));
            let allow = allow.into_iter().map(absolute).collect::<Result<Vec<_>>>()?;
            // An existing configuration determines where the agent looks for its identity. Use its state directory
            // unless `--state-dir` differs from the default.
            let state_dir = match load_config(&config) {
                Ok(existing) if state_dir == Path::new(STATE_DIR) => existing.state_dir,
                _ => state_dir,
            };
            let request = Join {
                token_file,
                allow,
                config: absolute(config)?,
                state_dir: absolute(state_dir)?,
            };
            let restore_to = restore_to.into_iter().map(absolute).collect::<Result<Vec<_>>>()?;
            let consent = recover
                .map(|host| Consent::new(&request.state_dir, host, scope))
                .transpose()?;
            run_join(&request, name.as_ref(), &restore_to, install_unit, consent).await
        }
        Command::AllowRecovery {
            recover,
            scope,
            config,
            revoke: _,
        } => {
            let state_dir = load_config(&config)?.state_dir;
            match recover {
                Some(host) => allow_recovery(&Consent::new(&state_dir, host, scope)?),
                None => Consent::revoke(&state_dir).map(|()| report("this host allows no recovery\n")),
            }
        }
        Command::Promote(args) => args.run().map(|text| report(&text)),
        Command::AllowUndo(args) => args.run().map(|text| report(&text)),
        Command::AllowMaskedCopy(args) => args.run(crate::kinds::tables()).await.map(|text| report(&text)),
        Command::Instant(command) => instant::run(command, crate::kinds::tables()).await,
        Command::Protect(args) => protect::run(args).await,
        Command::Run {
            config, check: true, ..
        } => {
            let loaded = load_config(&config)?;
            check_startup(&loaded)?;
            instant::warn_of_unfinished(&loaded, &config)?;
            report(&format!("{} is valid\n", config.display()));
            Ok(())
        }
        Command::Run {
            config,
            check: false,
            restore_service,
        } => {
            daemon::run(
                load_config(&config)?,
                &config,
                restore_service.map(RestoreService::new),
            )
            .await
        }
        Command::ServeRestore { config } => jobs::restore_process::serve(&config).await,
    }
}

fn allow_recovery(consent: &Consent) -> Result<()> {
    // If the sessions cannot be listed, the recovery finds that itself before it loads a firewall.
    let logins = crate::restore::host::firewall::logins().unwrap_or_default();
    Consent {
        logins,
        ..consent.clone()
    }
    .save()?;
    report(&format!(
        "allowed the recovery of {}; `holdfastctl host recover` continues it\n",
        consent.host
    ));
    Ok(())
}

/// Joins the cluster, installs the systemd units if requested, and prints what was done.
async fn run_join(
    request: &Join,
    name: Option<&holdfast_core::Name>,
    restore_to: &[PathBuf],
    install_unit: bool,
    consent: Option<Consent>,
) -> Result<()> {
    let units = if install_unit {
        Some(Units::prepare(&request.config, &request.state_dir)?)
    } else {
        None
    };
    // An unusable directory must fail before the token is used.
    let restore_targets = drop_in::path_list("restore_targets", restore_to)?;
    for dir in restore_to {
        drop_in::create_dir(dir, drop_in::RESTORE_DIR_MODE)?;
    }
    let (membership, is_config_new) = join(request, name).await?;
    consent.as_ref().map_or(Ok(()), allow_recovery)?;
    let disallowed = if is_config_new {
        Vec::new()
    } else {
        disallowed_paths(request)
    };
    let mut output = format!(
        "joined as {} (vault {})\n{} {}\n",
        membership.name,
        membership.vault_name,
        wrote_or_kept(is_config_new),
        request.config.display()
    );
    // Other hosts may still need the file of a reusable token.
    if name.is_none()
        && let Some(line) = remove_token(&request.token_file)
    {
        output.push_str(&format!("{line}\n"));
    }
    let file = drop_in::restores_file(&request.config);
    if !restore_to.is_empty()
        && let Some(update) =
            drop_in::Update::prepare(&request.config, crate::kinds::tables(), &file, restore_targets)?
    {
        update.write()?;
        output.push_str(&format!("wrote {}\n", file.display()));
    }
    if !disallowed.is_empty() {
        output.push_str(&format!(
            "{} does not allow the requested paths: add {} to `allow` in that file\n",
            request.config.display(),
            disallowed.join(", ")
        ));
    }
    match units {
        Some(units) => {
            for (unit, is_new) in units.install()? {
                output.push_str(&format!("{} {}\n", wrote_or_kept(is_new), unit.display()));
            }
            output.push_str("the agent is running; see: systemctl status holdfast-agent\n");
        }
        None => output.push_str(&format!(
            "next: holdfast-agent run --config {}\n",
            request.config.display()
        )),
    }
    if is_config_new && request.allow.is_empty() && consent.is_none() {
        output.push_str("to back up a service: holdfast-agent protect postgres|redis|files|git\n");
    }
    report(&output);
    Ok(())
}
