//! `instant`: follows, finishes and resumes an instant restore on this host, and runs its background process.

use super::{
    connect,
    mount::{blocking, open_store},
    restore::start_and_wait,
};
use crate::{
    cli::{InstantCommand, StoreAccessArgs},
    context,
    output::{self, bytes},
    progress::Progress,
};
use holdfast_client::data::Opener;
use holdfast_core::{Fault, Result, fault::io, message, shell};
use holdfast_driver_postgres::restore::{Start, instant};
use holdfast_net::shutdown;
use holdfast_proto::v1::InstantRestore;
use holdfast_restore::{Interruption, OfflineRepository};
use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

const PROGRAM: &str = "holdfastctl";
/// The subcommand of the background process. It takes the options of `instant resume`.
const SERVE: [&str; 2] = ["instant", "serve"];
/// How long `status` waits for the mount of a restore.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Where the background process reads the snapshot.
pub(crate) enum Backups {
    /// Through the controllers of the context in this directory.
    Cluster(PathBuf),
    Store(StoreAccessArgs),
}

pub(crate) async fn run(config_dir: Option<PathBuf>, command: InstantCommand) -> Result<()> {
    match command {
        InstantCommand::Status { dir, output } => {
            let status = instant::status(&dir)?;
            output::print_as(&status, output.output, || format!("{status}\n"))?;
            status.check(&dir, PROGRAM).map_err(Fault::from)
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
            blocking(move || instant::wait_until_fetched(&path, on_progress)).await?;
            // A signal between the stop and the start would leave the server down.
            let _signals = (shutdown::on_signals()?, shutdown::on_reload()?);
            let path = dir.clone();
            let finishing = blocking(move || instant::finish(&path, |status| status.check(&path, PROGRAM)));
            start_and_report(&dir, finishing.await?).await
        }
        InstantCommand::Resume { dir, store } => {
            let backups = match store.from {
                Some(_) => Backups::Store(store),
                None => Backups::Cluster(context::directory(config_dir)?),
            };
            let (path, command) = (dir.clone(), serve_command(&backups)?);
            let server = blocking(move || instant::resume(&path, command)).await?;
            remember(&dir, &backups)?;
            start_and_report(&dir, server).await
        }
        InstantCommand::Stop { dir } => {
            output::report(&format!("{}\n", blocking(move || instant::stop(&dir)).await?));
            Ok(())
        }
        InstantCommand::Serve { dir, store } => serve(config_dir, dir, &store).await,
        InstantCommand::Guard { dir } => blocking(move || instant::guard(&dir)).await,
    }
}

async fn start_and_report(dir: &Path, server: Option<Start>) -> Result<()> {
    if let Some(server) = server {
        let stop = Arc::default();
        crate::signals::cancel_on_signals(&stop, Interruption::default())?;
        let started = start_and_wait(server, None, stop).await?;
        message!("started the server; its output is in {}", started.log.display());
    }
    output::report(&format!("{}\n", instant::status(dir)?));
    Ok(())
}

/// Starts the background process for `dir`.
pub(crate) async fn launch(dir: &Path, backups: &Backups) -> Result<()> {
    remember(dir, backups)?;
    let (dir, command) = (dir.to_owned(), serve_command(backups)?);
    blocking(move || instant::launch(&dir, command)).await.map(drop)
}

/// Records the restore in the context's directory, where `status` finds it.
fn remember(dir: &Path, backups: &Backups) -> Result<()> {
    let home = match backups {
        Backups::Cluster(home) => Some(home.clone()),
        Backups::Store(_) => {
            context::directory(std::env::var_os(context::CONFIG_DIR_VARIABLE).map(PathBuf::from)).ok()
        }
    };
    if let (Some(home), Ok(dir)) = (home.filter(|home| home.is_dir()), dir.canonicalize()) {
        let command = serve_command(backups)?;
        let options = command.get_args().skip(SERVE.len());
        let options = options
            .map(|option| option.to_string_lossy().into_owned())
            .collect();
        instant::Record { dir, options }.save(&home);
    }
    Ok(())
}

/// Describes the unfinished restores that were started with the context in `home`.
pub(super) async fn unfinished(home: &Path) -> Vec<InstantRestore> {
    let mut found = Vec::new();
    for record in instant::Record::all(home) {
        let (dir, (sender, receiver)) = (record.dir.display().to_string(), tokio::sync::oneshot::channel());
        // A mount can hang, and the runtime would wait for a blocking task when the command exits.
        std::thread::spawn(move || sender.send(record.unfinished(PROGRAM)));
        found.extend(match tokio::time::timeout(INSPECT_TIMEOUT, receiver).await {
            Ok(restore) => restore.ok().flatten(),
            Err(_) => Some(InstantRestore {
                text: format!("the instant restore in {dir} does not respond"),
                remedy: "check its `instant serve` process and its disk".into(),
                dir,
                is_failing: true,
            }),
        });
    }
    found
}

/// The command of the background process, without its directory.
pub(super) fn serve_command(backups: &Backups) -> Result<Command> {
    // The process runs in another working directory.
    let absolute = |path: &Path| std::path::absolute(path).map_err(io(format!("resolve {}", path.display())));
    let mut command = Command::new(std::env::current_exe().map_err(io("find this program"))?);
    command.args(SERVE);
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
    let stop = shutdown::on_signals()?;
    // The process outlives the terminal from which it was started.
    let _hangup = shutdown::on_reload()?;
    let id = instant::snapshot_of(&dir)?;
    let snapshot = if store.from.is_some() {
        let (store, kit) = open_store(store).await?;
        let repository = OfflineRepository::open_one(store, &kit, id).await?;
        repository.snapshot(id).await?
    } else {
        let cluster = connect(config_dir).await?;
        Opener::new(&cluster)
            .await?
            .open(&cluster.snapshot(id).await?)
            .await?
    };
    blocking(move || instant::serve(&dir, &snapshot, || stop.is_cancelled())).await
}
