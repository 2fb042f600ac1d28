//! `holdfast-agent instant`: follows, finishes and resumes an instant restore that this agent has started, and runs its
//! background process.

use crate::{
    config::Config,
    error::{AgentError, Result, error_with_hint},
    state::State,
};
use clap::Subcommand;
use holdfast_core::{message, report};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, connect_pool},
    shutdown,
    telemetry::{self, TelemetryConfig},
};
use holdfast_restore::{
    GrpcSource, RestoreError, Snapshot,
    postgres::{self, Start, instant},
};
use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

const PROGRAM: &str = "holdfast-agent";
/// Number of connections of the background process, so that the server's reads need not wait behind the others.
const CONNECTIONS: usize = 4;

#[derive(Debug, Subcommand)]
pub(crate) enum InstantCommand {
    /// Show how much must still be fetched.
    ///
    /// Exits with 1 if the restore is interrupted or cannot fetch.
    #[command(after_help = "Examples:\n  holdfast-agent instant status /srv/pg/main")]
    Status {
        /// The data directory.
        dir: PathBuf,
    },
    /// Wait until everything is fetched, and restart the server without the mount.
    #[command(after_help = "Examples:\n  holdfast-agent instant finish /srv/pg/main")]
    Finish {
        /// The data directory.
        dir: PathBuf,
    },
    /// Mount the directory again and start its server, after a crash, reboot or stop.
    #[command(after_help = "Examples:\n  holdfast-agent instant resume /srv/pg/main")]
    Resume {
        /// The data directory.
        dir: PathBuf,
        /// Configuration file.
        #[arg(long, default_value = "/etc/holdfast/agent.toml")]
        config: PathBuf,
    },
    /// Shut down the server, and remove the mount. No data is deleted.
    #[command(after_help = "Examples:\n  holdfast-agent instant stop /srv/pg/main")]
    Stop {
        /// The data directory.
        dir: PathBuf,
    },
    /// Run the background process; started by a restore and by `instant resume`.
    #[command(hide = true)]
    Serve {
        /// The data directory.
        dir: PathBuf,
        /// The agent's state directory.
        #[arg(long)]
        state_dir: PathBuf,
        /// An address from `controllers` in agent.toml.
        #[arg(long = "controller")]
        controllers: Vec<String>,
    },
}

pub(crate) async fn run(command: InstantCommand) -> Result<()> {
    match command {
        InstantCommand::Status { dir } => {
            let status = instant::status(&dir).map_err(error_with_hint)?;
            report(&format!("{status}\n"));
            status.check(&dir, PROGRAM).map_err(error_with_hint)
        }
        InstantCommand::Finish { dir } => {
            let finishing = blocking(move || {
                report(&format!("{}\n", instant::status(&dir)?));
                start_and_report(&dir, instant::finish(&dir, |status| status.check(&dir, PROGRAM))?)
            });
            finishing.await
        }
        InstantCommand::Resume { dir, config } => {
            let command = serve_command(&Config::load(&config)?).map_err(error_with_hint)?;
            blocking(move || start_and_report(&dir, instant::resume(&dir, command)?)).await
        }
        InstantCommand::Stop { dir } => {
            report(&format!("{}\n", blocking(move || instant::stop(&dir)).await?));
            Ok(())
        }
        InstantCommand::Serve {
            dir,
            state_dir,
            controllers,
        } => serve(dir, &state_dir, &controllers).await,
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T> {
    crate::blocking::blocking(move || work().map_err(error_with_hint)).await
}

fn start_and_report(dir: &Path, server: Option<Start>) -> Result<(), RestoreError> {
    if let Some(server) = server {
        let started = postgres::start(&server, |_| true)?;
        message!("started the server; its output is in {}", started.log.display());
    }
    report(&format!("{}\n", instant::status(dir)?));
    Ok(())
}

/// The command of the background process, without its directory.
pub(crate) fn serve_command(config: &Config) -> Result<Command, RestoreError> {
    let program = std::env::current_exe().map_err(|source| RestoreError::Io {
        doing: "find",
        what: "this program".into(),
        source,
    })?;
    let mut command = Command::new(program);
    command
        .args(["instant", "serve", "--state-dir"])
        .arg(&config.state_dir);
    command.args(
        config
            .controllers
            .iter()
            .map(|address| format!("--controller={address}")),
    );
    Ok(command)
}

async fn serve(dir: PathBuf, state_dir: &Path, controllers: &[String]) -> Result<()> {
    let quiet = TelemetryConfig {
        level: Some("warn".into()),
        ..TelemetryConfig::default()
    };
    let _guard = telemetry::init_command(&quiet, PROGRAM)?;
    // The process outlives the terminal from which it was started.
    let (stop, _hangup) = (shutdown::on_signals()?, shutdown::on_reload()?);
    let id = instant::snapshot_of(&dir).map_err(error_with_hint)?;
    let state = State::read(state_dir)?;
    state.name_controllers(controllers)?;
    let tls = ClientTls::new(&state.tls()?, &state.root)?;
    let connections = connect_pool(&state.addresses, &tls, &ConnectOptions::default(), CONNECTIONS).await?;
    let first = connections.first().cloned();
    let first = first.ok_or_else(|| AgentError::Internal("not connected".into()))?;
    let (root, _) = GrpcSource::root(first, id).await.map_err(error_with_hint)?;
    let source = GrpcSource::new(connections, state.membership.vault).map_err(error_with_hint)?;
    let snapshot =
        Snapshot::open(&root, Arc::new(source), Arc::clone(&state.keys)).map_err(error_with_hint)?;
    blocking(move || instant::serve(&dir, &snapshot, || stop.is_cancelled())).await
}
