//! The command line of `holdfast-agent`.

use crate::{
    check::check as would_start,
    config::Config,
    daemon,
    error::{AgentError, Result},
    install_unit::Units,
    join::{Join, join, remove_token},
    restore_service::{self, RestoreService},
    wal,
};
use clap::{Parser, Subcommand};
use holdfast_core::{HasKind as _, message, report};
use std::{path::PathBuf, process::ExitCode};

/// Backs up this host to a Holdfast cluster.
#[derive(Debug, Parser)]
#[command(name = "holdfast-agent", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Turn a token into this host's identity, and write a configuration if there is none.
    Join {
        /// File that holds the token, or - for standard input.
        #[arg(long, value_name = "FILE")]
        token_file: PathBuf,
        /// Directory that may be backed up; repeat for more.
        #[arg(long, value_name = "DIR")]
        allow: Vec<PathBuf>,
        /// Configuration to write unless it exists.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
        /// Where identity, keys and caches are kept.
        #[arg(long, default_value = "/var/lib/holdfast-agent")]
        state_dir: PathBuf,
        /// Also install the agent as a service of systemd, and start it.
        #[arg(long)]
        install_unit: bool,
    },
    /// Serve: connect to the controllers and do what they ask and the configuration allows.
    Run {
        /// The configuration.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
        /// Only check whether it would start with this configuration, as this user.
        #[arg(long)]
        check: bool,
        /// Hand restores to the service that listens there, so that this process needs no right to write.
        #[arg(long, value_name = "SOCKET")]
        restore_service: Option<PathBuf>,
    },
    /// Carry out one restore for the running agent; holdfast-restore.socket starts this.
    #[command(hide = true)]
    ServeRestore {
        /// The agent's configuration.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
    },
    /// Archive the WAL of a PostgreSQL server on this host: its archive_command and restore_command.
    #[command(subcommand)]
    Wal(WalCommand),
}

#[derive(Debug, Subcommand)]
enum WalCommand {
    /// Hand a file to the running agent; done once the controllers keep it. archive_command = 'holdfast-agent wal push --source
    /// NAME %p'
    Push {
        /// The source on this agent.
        #[arg(long, value_name = "NAME")]
        source: String,
        /// Where the agent listens.
        #[arg(long, default_value = SOCKET)]
        socket: PathBuf,
        /// The file: %p.
        path: PathBuf,
    },
    /// Get a file from the running agent. restore_command = 'holdfast-agent wal fetch --source NAME %f %p'
    Fetch {
        /// The source: NAME on this agent, or AGENT/NAME.
        #[arg(long, value_name = "NAME")]
        source: String,
        /// Where the agent listens.
        #[arg(long, default_value = SOCKET)]
        socket: PathBuf,
        /// Seconds to try while no controller answers.
        #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(..=MONTH))]
        fetch_timeout: u64,
        /// The server is a standby, which asks again by itself: what cannot be had now ends nothing.
        #[arg(long)]
        standby: bool,
        /// Also call a file absent that may still wait in the spool of an agent which is away: what it holds is given up.
        #[arg(long)]
        accept_loss: bool,
        /// The file's name: %f.
        name: String,
        /// Where it goes: %p.
        path: PathBuf,
    },
}

/// Seconds; nobody waits longer.
const MONTH: u64 = 30 * 24 * 3600;

/// Where agents listen for servers on their host, if their configuration says so.
const SOCKET: &str = "/run/holdfast/agent.sock";

/// Runs the program.
#[must_use]
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // To a server that recovers, the usual code of wrong arguments says that there is no such file.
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
        // What it fetches is the server's, whose mask it has.
        return ExitCode::from(serve_wal(command));
    }
    holdfast_core::keep_files_private();
    if matches!(
        cli.command,
        Command::Run { check: false, .. } | Command::ServeRestore { .. }
    ) {
        holdfast_core::give_freed_buffers_back();
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name("agent")
        .worker_threads(2)
        .enable_all()
        .build();
    let done = match runtime {
        Ok(runtime) => runtime.block_on(run(cli.command)),
        Err(error) => Err(AgentError::Internal(format!("start the runtime: {error}"))),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            message!("holdfast-agent: {error}");
            if let Some(hint) = error.hint() {
                message!("  next: {hint}");
            }
            ExitCode::from(error.kind().exit_code())
        }
    }
}

/// Servers give the exit codes a meaning of their own: of a fetch, everything but the catalog's own 'no' is 126, also when this
/// program itself fails.
fn serve_wal(command: WalCommand) -> u8 {
    let failed: u8 = match &command {
        WalCommand::Push { .. } | WalCommand::Fetch { standby: true, .. } => 1,
        WalCommand::Fetch { .. } => 126,
    };
    let served = std::panic::catch_unwind(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map(|runtime| runtime.block_on(run_wal(command)))
    });
    match served {
        Ok(Ok(code)) => code,
        Ok(Err(_)) | Err(_) => failed,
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

/// Directories that were asked for and that an older configuration does not allow.
fn not_allowed(request: &Join) -> Vec<String> {
    let allowed = Config::load(&request.config)
        .map(|config| config.allow)
        .unwrap_or_default();
    let wanted = request
        .allow
        .iter()
        .filter(|path| crate::files::check_allowed(path, &allowed).is_err());
    wanted
        .map(|path| format!("{:?}", path.display().to_string()))
        .collect()
}

fn wrote_or_kept(is_new: bool) -> &'static str {
    if is_new { "wrote" } else { "kept the existing" }
}

async fn run(command: Command) -> Result<()> {
    match command {
        Command::Wal(_) => Err(AgentError::Internal("WAL commands are handled separately".into())),
        Command::Join {
            token_file,
            allow,
            config,
            state_dir,
            install_unit,
        } => {
            let absolute =
                |path: PathBuf| std::path::absolute(&path).map_err(AgentError::io("resolve", &path));
            let allow = allow.into_iter().map(absolute).collect::<Result<Vec<_>>>()?;
            let request = Join {
                token_file,
                allow,
                config: absolute(config)?,
                state_dir: absolute(state_dir)?,
            };
            let units = if install_unit {
                Some(Units::prepare(&request.config, &request.state_dir)?)
            } else {
                None
            };
            let (membership, written) = join(&request).await?;
            let unheard = if written {
                Vec::new()
            } else {
                not_allowed(&request)
            };
            let mut done = format!(
                "joined as {} (vault {})\n{} {}\n",
                membership.name,
                membership.vault_name,
                wrote_or_kept(written),
                request.config.display()
            );
            if let Some(line) = remove_token(&request.token_file) {
                done.push_str(&format!("{line}\n"));
            }
            if !unheard.is_empty() {
                done.push_str(&format!(
                    "{} does not allow the requested paths: add {} to `allow` in that file\n",
                    request.config.display(),
                    unheard.join(", ")
                ));
            }
            match units {
                Some(units) => {
                    for (unit, is_new) in units.install()? {
                        done.push_str(&format!("{} {}\n", wrote_or_kept(is_new), unit.display()));
                    }
                    done.push_str("the agent is running; see: systemctl status holdfast-agent\n");
                }
                None => done.push_str(&format!(
                    "next: holdfast-agent run --config {}\n",
                    request.config.display()
                )),
            }
            report(&done);
            Ok(())
        }
        Command::Run {
            config, check: true, ..
        } => {
            would_start(&Config::load(&config)?)?;
            report(&format!("{} is valid\n", config.display()));
            Ok(())
        }
        Command::Run {
            config,
            check: false,
            restore_service,
        } => {
            daemon::run(
                Config::load(&config)?,
                &config,
                restore_service.map(RestoreService::new),
            )
            .await
        }
        Command::ServeRestore { config } => restore_service::serve(&config).await,
    }
}
