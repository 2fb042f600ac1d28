//! `holdfast-agent instant`: follows, finishes and resumes an instant restore that this agent has started, and runs its
//! background process. Also finds the unfinished instant restores on this host.

use crate::restore::{self as postgres, Start, instant};
use clap::Subcommand;
use holdfast_core::{Fault, Result, fault, message, report};
use holdfast_engine::{
    config::{Config, Tables},
    state::State,
};
use holdfast_net::{
    client::{ClientTls, connect_pool_with_retries},
    shutdown,
    telemetry::{self, TelemetryConfig},
};
use holdfast_proto::v1::InstantRestore;
use holdfast_restore::{GrpcSource, RestoreError, Snapshot};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::Duration,
};
use tokio_util::sync::CancellationToken;

const PROGRAM: &str = "holdfast-agent";
/// Number of connections of the background process, so that the server's reads need not wait behind the others.
const CONNECTIONS: usize = 4;
const DEFAULT_CONFIG: &str = "/etc/holdfast/agent.toml";
/// Interval between searches for unfinished restores.
const MONITOR_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub enum InstantCommand {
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
        #[arg(long, default_value = DEFAULT_CONFIG)]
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
    /// Kill the server if the background process dies; started by that process.
    #[command(hide = true)]
    Guard {
        /// The data directory.
        dir: PathBuf,
    },
}

pub async fn run(command: InstantCommand, tables: Tables) -> Result<()> {
    match command {
        InstantCommand::Status { dir } => {
            let status = instant::status(&dir)?;
            report(&format!("{status}\n"));
            status.check(&dir, PROGRAM).map_err(Fault::from)
        }
        InstantCommand::Finish { dir } => {
            let path = dir.clone();
            let waiting = blocking(move || {
                report(&format!("{}\n", instant::status(&path)?));
                instant::wait_until_fetched(&path, |status| status.check(&path, PROGRAM))
            });
            waiting.await?;
            // A signal between the stop and the start would leave the server down.
            let _signals = (shutdown::on_signals()?, shutdown::on_reload()?);
            let finishing = blocking(move || {
                start_and_report(&dir, instant::finish(&dir, |status| status.check(&dir, PROGRAM))?)
            });
            finishing.await
        }
        InstantCommand::Resume { dir, config } => {
            let command = serve_command(&Config::load(&config, tables)?)?;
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
        InstantCommand::Guard { dir } => blocking(move || instant::guard(&dir)).await,
    }
}

/// Publishes the unfinished restores until `stop` is cancelled. `config` is the path of the agent's configuration.
pub fn monitor(state: Arc<State>, config: PathBuf, stop: CancellationToken) {
    // A mount can hang, and the runtime would wait for a blocking task when the agent exits.
    thread::spawn(move || {
        while !stop.is_cancelled() {
            let (found, published) = (unfinished(&state, &config), &state.servers.instant_restores);
            if *published.borrow() != found {
                published.send_replace(found);
            }
            thread::park_timeout(MONITOR_INTERVAL);
        }
    });
}

/// Prints a warning for each unfinished restore. `config` was loaded from `path`.
pub fn warn_of_unfinished(config: &Config, path: &Path) -> Result<()> {
    for restore in unfinished(&State::read(&config.state_dir)?, path) {
        message!("warning: {}; {}", restore.text, restore.remedy);
    }
    Ok(())
}

/// Inspects the restores that this agent has started, and the data directories of its sources, into which
/// `holdfastctl` may have restored.
fn unfinished(state: &State, config: &Path) -> Vec<InstantRestore> {
    let config = std::path::absolute(config).unwrap_or_default();
    let options = if config == Path::new(DEFAULT_CONFIG) {
        Vec::new()
    } else {
        vec!["--config".to_owned(), config.display().to_string()]
    };
    let started = instant::Record::all(state.dir())
        .into_iter()
        .map(|record| record.dir);
    let sources = state.servers.sources().into_iter();
    let dirs: BTreeSet<PathBuf> = sources
        .filter_map(|source| state.servers.get(&source)?.data_directory)
        .chain(started)
        .collect();
    let inspect = |dir: PathBuf| {
        let options = options.clone();
        instant::Record { dir, options }.unfinished(PROGRAM)
    };
    dirs.into_iter().filter_map(inspect).collect()
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T> {
    holdfast_engine::blocking::blocking(move || work().map_err(Fault::from)).await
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
pub fn serve_command(config: &Config) -> Result<Command, RestoreError> {
    let program =
        std::env::current_exe().map_err(|source| RestoreError::io("find", "this program", source))?;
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
    let id = instant::snapshot_of(&dir)?;
    let state = State::read(state_dir)?;
    let record = instant::Record {
        dir: dir.clone(),
        options: Vec::new(),
    };
    record.save(state_dir);
    state.name_controllers(controllers)?;
    let tls = ClientTls::new(&state.tls()?, &state.root)?;
    let connections = tokio::select! {
        pool = connect_pool_with_retries(&state.addresses, &tls, CONNECTIONS, || ()) => pool?,
        () = stop.cancelled() => return Err(fault::interrupted("the restore was stopped")),
    };
    let first = connections.first().cloned();
    let first = first.ok_or_else(|| fault::internal("not connected"))?;
    let (root, _) = GrpcSource::root(first, id).await?;
    let keys = state.keys_for_root(&root);
    let source = GrpcSource::new(connections, keys.vault())?;
    let snapshot = Snapshot::open(&root, Arc::new(source), keys)?;
    blocking(move || instant::serve(&dir, &snapshot, || stop.is_cancelled())).await
}
