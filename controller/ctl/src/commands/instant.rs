//! `instant`: follows, finishes and resumes an instant restore on this host, and runs its background process.

use super::{
    connect,
    mount::{blocking, open_store},
    restore::start_and_wait,
};
use crate::{
    cli::{InstantCommand, StoreAccessArgs},
    context,
    error::{Result, io, lift},
    output::{self, bytes},
    progress::Progress,
};
use holdfast_client::data::Opener;
use holdfast_core::{message, shell};
use holdfast_restore::{
    OfflineRepository,
    postgres::{Start, instant},
};
use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

const PROGRAM: &str = "holdfastctl";

/// Where the background process reads the snapshot.
pub(crate) enum Backups {
    /// Through the controllers of the context in this directory.
    Cluster(PathBuf),
    Store(StoreAccessArgs),
}

pub(crate) async fn run(config_dir: Option<PathBuf>, command: InstantCommand) -> Result<()> {
    match command {
        InstantCommand::Status { dir, output } => {
            let status = instant::status(&dir).map_err(lift)?;
            output::report_as(&status, output.output, || format!("{status}\n"))?;
            status.check(&dir, PROGRAM).map_err(lift)
        }
        InstantCommand::Finish { dir } => {
            let (path, line) = (dir.clone(), Progress::new());
            let on_progress = move |status: &instant::Status| {
                let total = status.total_bytes.unwrap_or(0);
                line.show(
                    "fetch",
                    0,
                    total.saturating_sub(status.missing_bytes.unwrap_or(0)),
                    total,
                );
                status.check(&path, PROGRAM)
            };
            let path = dir.clone();
            start_and_report(&dir, blocking(move || instant::finish(&path, on_progress)).await?).await
        }
        InstantCommand::Resume { dir, store } => {
            let backups = match store.from {
                Some(_) => Backups::Store(store),
                None => Backups::Cluster(context::directory(config_dir)?),
            };
            let (path, command) = (dir.clone(), serve_command(&backups)?);
            start_and_report(&dir, blocking(move || instant::resume(&path, command)).await?).await
        }
        InstantCommand::Stop { dir } => {
            output::report(&format!("{}\n", blocking(move || instant::stop(&dir)).await?));
            Ok(())
        }
        InstantCommand::Serve { dir, store } => serve(config_dir, dir, &store).await,
    }
}

async fn start_and_report(dir: &Path, server: Option<Start>) -> Result<()> {
    if let Some(server) = server {
        let started = start_and_wait(server, Arc::default()).await?;
        message!("started the server; its output is in {}", started.log.display());
    }
    output::report(&format!("{}\n", instant::status(dir).map_err(lift)?));
    Ok(())
}

/// Starts the background process for `dir`.
pub(crate) async fn launch(dir: &Path, backups: &Backups) -> Result<()> {
    let (dir, command) = (dir.to_owned(), serve_command(backups)?);
    blocking(move || instant::launch(&dir, command)).await.map(drop)
}

/// The command of the background process, without its directory.
fn serve_command(backups: &Backups) -> Result<Command> {
    // The process runs in another working directory.
    let absolute = |path: &Path| std::path::absolute(path).map_err(io(format!("resolve {}", path.display())));
    let mut command = Command::new(std::env::current_exe().map_err(io("find this program"))?);
    command.args(["instant", "serve"]);
    match backups {
        Backups::Cluster(config_dir) => drop(command.arg("--config-dir").arg(absolute(config_dir)?)),
        Backups::Store(store) => {
            let from = store.from.as_deref().unwrap_or_default();
            let from = if from.contains("://") {
                from.into()
            } else {
                absolute(from.as_ref())?
            };
            command
                .arg("--from")
                .arg(from)
                .args(store.locked.then_some("--locked"));
            for (option, path) in [("--kit", &store.kit), ("--credentials", &store.credentials)] {
                if let Some(path) = path {
                    command.arg(option).arg(absolute(path)?);
                }
            }
        }
    }
    Ok(command)
}

/// Tells the operator what remains to be done after an instant restore.
pub(crate) fn explain(dir: &Path, deferred_bytes: u64) {
    message!(
        "note: {} will be fetched in the background; until then, the server depends on the backup, and needs \
         `{PROGRAM} instant resume` after a reboot\n  next: {PROGRAM} instant finish {}",
        bytes(deferred_bytes),
        shell::quoted(&dir.to_string_lossy())
    );
}

async fn serve(config_dir: Option<PathBuf>, dir: PathBuf, store: &StoreAccessArgs) -> Result<()> {
    let stop = holdfast_net::shutdown::on_signals().map_err(lift)?;
    // The process outlives the terminal from which it was started.
    let _hangup = holdfast_net::shutdown::on_reload().map_err(lift)?;
    let id = instant::snapshot_of(&dir).map_err(lift)?;
    let snapshot = if store.from.is_some() {
        let (store, kit) = open_store(store).await?;
        let repository = OfflineRepository::open_one(store, &kit, id).await.map_err(lift)?;
        repository.snapshot(id).await.map_err(lift)?
    } else {
        let cluster = connect(config_dir).await?;
        Opener::new(&cluster)
            .await?
            .open(&cluster.snapshot(id).await?)
            .await?
    };
    blocking(move || instant::serve(&dir, &snapshot, || stop.is_cancelled())).await
}
