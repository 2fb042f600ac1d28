//! Runs the new controller: as the packaged systemd unit, or else as a child process for the duration of the merge.

use super::{install::Installation, survey::Survey};
use crate::{
    cluster::Cluster,
    commands::{init, setup},
    context::Context,
};
use holdfast_core::{
    Result,
    fault::{io, unavailable},
    shell,
};
use holdfast_net::{durable, retry::Backoff};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};
use tokio::process::{Child, Command};

const PROGRAM: &str = "holdfast-controller";
/// The file in the state directory to which a child process logs.
const LOG_FILE: &str = "replacement.log";
/// The first and the longest pause between attempts to reach a controller that is starting.
const START_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// How long a controller may take to start. It lists its store first.
const START_TIMEOUT: Duration = Duration::from_secs(3600);

/// The process of the new controller.
pub(super) enum Runner {
    /// It keeps running after the command.
    Service,
    Child(Child),
}

impl Runner {
    /// Gives the controller access to the stores' directories, starts it unless it is running, and connects.
    pub async fn start(
        installation: &Installation,
        survey: &Survey,
        config_dir: &Path,
    ) -> Result<(Self, Cluster)> {
        let layout = &installation.layout;
        let connect =
            async || Cluster::connect(Context::load(config_dir.into())?, crate::report::notices()).await;
        let directories = directories(installation, survey)?;
        if layout.is_for_service() {
            layout.chown_to_service()?;
            hand_over(installation, survey)?;
        }
        if layout.is_for_service() && setup::is_installed(setup::CONTROLLER_UNIT) {
            if init::allow_writes("recovered-stores.conf", &directories)? || !installation.is_finished {
                setup::reload_and_restart(setup::CONTROLLER_UNIT)?;
            }
            setup::start(setup::CONTROLLER_UNIT)?;
            return Ok((Self::Service, connect().await?));
        }
        if let Ok(cluster) = connect().await {
            return Ok((Self::Service, cluster));
        }
        let log = layout.state_dir.join(LOG_FILE);
        let mut child = spawn(installation, &log)?;
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        let mut backoff = Backoff::between(START_PAUSE);
        loop {
            tokio::time::sleep(backoff.advance()).await;
            if child
                .try_wait()
                .map_err(io(format!("wait for {PROGRAM}")))?
                .is_some()
            {
                let output = fs::read_to_string(&log).unwrap_or_default();
                let reason = output.lines().last().unwrap_or_default();
                return Err(
                    unavailable(format!("the controller did not start: {reason}")).with_hint(format!(
                        "see {}, fix the cause, and run this command again",
                        log.display()
                    )),
                );
            }
            match connect().await {
                Ok(cluster) => return Ok((Self::Child(child), cluster)),
                Err(fault) if tokio::time::Instant::now() >= deadline => return Err(fault),
                Err(_) => {}
            }
        }
    }

    /// Stops a child process. Returns the command that starts the controller again.
    pub async fn stop(self, installation: &Installation) -> Result<Option<String>> {
        let Self::Child(mut child) = self else {
            return Ok(None);
        };
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            kill_process(pid, Signal::TERM).map_err(|errno| io(format!("stop {PROGRAM}"))(errno.into()))?;
        }
        child.wait().await.map_err(io(format!("wait for {PROGRAM}")))?;
        let config = installation.layout.config();
        let command = format!(
            "{PROGRAM} run --config {}",
            shell::word(&config.to_string_lossy())
        );
        Ok(Some(match service_account(installation)? {
            Some(_) => format!("runuser -u {} -- {command}", init::SERVICE_USER),
            None => command,
        }))
    }
}

/// The account to which root hands the controller's files.
fn service_account(installation: &Installation) -> Result<Option<(u32, u32)>> {
    let applies = installation.layout.is_for_service() && rustix::process::geteuid().is_root();
    Ok(init::service_account()?.filter(|_| applies))
}

fn spawn(installation: &Installation, log: &Path) -> Result<Child> {
    let beside = std::env::current_exe().map(|own| own.with_file_name(PROGRAM));
    let program = beside
        .ok()
        .filter(|path| path.exists())
        .unwrap_or_else(|| PROGRAM.into());
    durable::write(log, b"", durable::PRIVATE_FILE)?;
    let open = || {
        let file = fs::File::options().append(true).open(log);
        file.map_err(io(format!("open {}", log.display())))
    };
    let mut command = Command::new(&program);
    command
        .args(["run", "--config"])
        .arg(installation.layout.config());
    command.stdin(Stdio::null()).stdout(open()?).stderr(open()?);
    command.kill_on_drop(true);
    if let Some((uid, gid)) = service_account(installation)? {
        command.uid(uid).gid(gid);
    }
    command.spawn().map_err(io(format!("run {}", program.display())))
}

/// Makes the service's user the owner of the stores that were found, because its ID may differ on this host.
fn hand_over(installation: &Installation, survey: &Survey) -> Result<()> {
    let Some((uid, _)) = service_account(installation)? else {
        return Ok(());
    };
    let plan = &installation.plan;
    for found in &survey.found {
        let path = Path::new(&found.place.location);
        let is_used = found.place.location == plan.primary
            || plan.stores.iter().any(|store| store.id == found.store.id());
        let has_other_owner = path.metadata().is_ok_and(|metadata| metadata.uid() != uid);
        let is_writable = rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
        if is_used && has_other_owner && is_writable {
            installation.layout.chown_store_to_service(path)?;
        }
    }
    Ok(())
}

/// The directories of all stores, including those that are not mounted now.
fn directories(installation: &Installation, survey: &Survey) -> Result<Vec<PathBuf>> {
    let mut directories = vec![installation.layout.store()?];
    for (store, presence) in &survey.listed {
        let Some(document) = store.document.as_ref().filter(|document| document.is_directory()) else {
            continue;
        };
        let (document, _) = super::install::settings_of(document, presence, survey)?;
        let path = Path::new(&document.location);
        // Listing a path on a removable disk would keep that disk mounted inside the unit.
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        let outside_disk = path.ancestors().find(|ancestor| {
            document.removable && ancestor.parent().is_some() && device(ancestor) == device(Path::new("/"))
        });
        directories.push(outside_disk.unwrap_or(path).to_owned());
    }
    directories.retain(|path| !path.starts_with(&installation.layout.state_dir));
    Ok(directories)
}
