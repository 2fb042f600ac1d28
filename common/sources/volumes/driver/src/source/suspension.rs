//! Determines which containers a backup suspends, and suspends them. To *suspend* a container is to pause it, to stop it,
//! or to run its `pre` command.

use super::{
    client::{Container, Details, Engine, Volume, failure},
    directory::is_own_container,
    pending::{Action, Entry, Pending},
};
use crate::config::{ExecConfig, Quiesce, VolumesConfig};
use holdfast_core::{ErrorKind, Result, fault};
use std::sync::atomic::{AtomicBool, Ordering};

/// The labels of containers that systemd, Swarm or Kubernetes replaces or removes when they stop.
const MANAGER_LABELS: [&str; 3] = [
    "PODMAN_SYSTEMD_UNIT",
    "com.docker.swarm.task.id",
    "io.kubernetes.pod.uid",
];
/// Compose's labels for a container of `compose run`, a container's service, and the services that it depends on.
const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
const SERVICE_LABEL: &str = "com.docker.compose.service";
const DEPENDS_ON_LABEL: &str = "com.docker.compose.depends_on";
/// The exit status of a process that was killed with `SIGKILL`.
const KILLED_STATUS: i64 = 137;

/// The steps that suspend the containers of one backup.
pub(super) struct Suspension<'a> {
    engine: &'a Engine,
    config: &'a VolumesConfig,
    containers: &'a [Container],
    commands: Vec<(&'a ExecConfig, Details)>,
    /// The names and states of the containers to pause or stop, in that order.
    pub writers: Vec<(String, Details)>,
}

impl<'a> Suspension<'a> {
    /// Finds the containers, and refuses those that could not be resumed. Changes nothing.
    pub async fn plan(
        engine: &'a Engine,
        config: &'a VolumesConfig,
        volumes: &[Volume],
        containers: &'a [Container],
    ) -> Result<Self> {
        let mut commands = Vec::new();
        for exec in &config.exec {
            // The API would also accept the name as the prefix of an ID.
            let details = match containers
                .iter()
                .find(|container| container.name == exec.container)
            {
                Some(container) => engine.inspect(&container.id).await?,
                None => None,
            };
            let Some(details) = details.filter(Details::is_running) else {
                let text = format!(
                    "container {} is not running, so its `exec` commands cannot run",
                    exec.container
                );
                return Err(failure(ErrorKind::Conflict, text));
            };
            commands.push((exec, details));
        }
        let mut writers = Vec::new();
        let is_writer = |container: &&Container| volumes.iter().any(|volume| container.is_writing(volume));
        for container in containers
            .iter()
            .filter(is_writer)
            .filter(|_| config.quiesce.is_some())
        {
            let Some(details) = engine.inspect(&container.id).await? else {
                continue;
            };
            let is_managed = MANAGER_LABELS
                .iter()
                .any(|key| container.labels.contains_key(*key));
            let reason = match config.quiesce {
                _ if is_own_container(&details.id) => {
                    "the agent runs in it; mount the volumes there read-only"
                }
                Some(Quiesce::Stop) if details.is_removed_on_stop => {
                    "the engine would remove it; use `quiesce = \"pause\"`"
                }
                Some(Quiesce::Stop) if is_managed => {
                    "its labels show that systemd, Swarm or Kubernetes may manage it; use `quiesce = \"pause\"`"
                }
                Some(Quiesce::Stop)
                    if container
                        .labels
                        .get(ONE_OFF_LABEL)
                        .is_some_and(|value| value == "True") =>
                {
                    "a start would repeat its one-off command; wait until it has finished, or use `quiesce = \"pause\"`"
                }
                _ => {
                    writers.push((container.name.clone(), details));
                    continue;
                }
            };
            let action = config.quiesce.map_or("", Quiesce::as_str);
            return Err(failure(
                ErrorKind::Conflict,
                format!("cannot {action} container {}: {reason}", container.name),
            ));
        }
        if config.quiesce == Some(Quiesce::Stop) {
            check_shared_networks(engine, &writers, containers).await?;
        }
        // They are resumed in reverse. Docker assigns the lowest free address, so the order of their addresses preserves
        // them. Like the order of their starts, it is usually that of their dependencies.
        writers.sort_by_key(|(_, details)| {
            let started_at = details.started_at.parse::<jiff::Timestamp>().ok();
            std::cmp::Reverse((details.endpoints.first().copied(), started_at))
        });
        Ok(Self {
            engine,
            config,
            containers,
            commands,
            writers,
        })
    }

    /// Runs the `pre` commands, and then pauses or stops the containers. The caller must call [`Pending::resume`], even
    /// after an error. It must not drop the future: a request in flight could take effect after the resumption.
    /// Returns warnings.
    pub async fn apply(&self, pending: &mut Pending, cancel: &AtomicBool) -> Result<Vec<String>> {
        let check_cancelled = || match cancel.load(Ordering::Relaxed) {
            true => Err(fault::interrupted("the job was cancelled")),
            false => Ok(()),
        };
        for (exec, details) in &self.commands {
            check_cancelled()?;
            self.run_pre(pending, exec, details, cancel)
                .await
                .map_err(|error| {
                    failure(
                        error.kind,
                        format!(
                            "the `pre` command in container {} failed: {error}",
                            exec.container
                        ),
                    )
                })?;
        }
        let mut warnings = Vec::new();
        for (name, details) in &self.writers {
            check_cancelled()?;
            let warning = self.quiesce(pending, name, &details.id).await;
            warnings
                .extend(warning.map_err(|error| failure(error.kind, format!("container {name}: {error}")))?);
        }
        check_cancelled().map(|()| warnings)
    }

    /// Describes each running container that has lost an address or a port since it was suspended.
    pub async fn find_moved(&self) -> Vec<String> {
        let mut moved = Vec::new();
        for (name, before) in &self.writers {
            if let Ok(Some(now)) = self.engine.inspect(&before.id).await
                && now.is_running()
                && let Some(lost) = before.endpoints.difference(&now.endpoints).next()
            {
                moved.push(format!(
                    "container {name} lost {lost} when it was restarted for the backup; reload its clients, and give it a \
                     fixed one or use `quiesce = \"pause\"`"
                ));
            }
        }
        moved
    }

    async fn run_pre(
        &self,
        pending: &mut Pending,
        exec: &ExecConfig,
        details: &Details,
        cancel: &AtomicBool,
    ) -> Result<()> {
        let pre = match &exec.pre {
            Some(command) => Some(
                self.engine
                    .create_exec(&details.id, command, exec.user.as_deref())
                    .await?,
            ),
            None => None,
        };
        if let Some(command) = exec.post.clone() {
            let action = Action::Post {
                command,
                user: exec.user.clone(),
                pre: pre.clone(),
                failures: 0,
            };
            pending.push(self.entry(&exec.container, details, action)).await?;
        }
        match pre {
            Some(pre) => self.engine.run_exec(&pre, self.config.timeout(), cancel).await,
            None => Ok(()),
        }
    }

    /// Pauses or stops one container. Returns a warning if it had to be killed.
    async fn quiesce(&self, pending: &mut Pending, name: &str, id: &str) -> Result<Option<String>> {
        // The earlier steps may have taken minutes.
        let Some(details) = self.engine.inspect(id).await?.filter(Details::is_running) else {
            return Ok(None);
        };
        tracing::info!(container = name, "suspending a container");
        if self.config.quiesce == Some(Quiesce::Pause) {
            // A container that is restarting causes a warning when the read has ended.
            if !details.is_restarting {
                pending.push(self.entry(name, &details, Action::Unpause)).await?;
                if !self.engine.pause(id).await? {
                    pending.pop().await?;
                }
            }
            return Ok(None);
        }
        let is_awaited = is_awaited(id, self.containers);
        pending
            .push(self.entry(name, &details, Action::Start { is_awaited }))
            .await?;
        if !self.engine.stop(id, self.config.timeout()).await? {
            return pending.pop().await.map(|()| None);
        }
        let Some(stopped) = self.engine.inspect(id).await? else {
            return Ok(None);
        };
        // A restart policy may have begun another run before the stop.
        pending.set_last_run(stopped.started_at).await?;
        Ok((stopped.exit_status == KILLED_STATUS).then(|| {
            format!(
                "container {name} was killed, because it did not shut down in time; raise its `stop_grace_period`, or use \
                 `quiesce = \"pause\"`"
            )
        }))
    }

    fn entry(&self, name: &str, details: &Details, action: Action) -> Entry {
        Entry {
            socket: self.engine.socket.clone(),
            id: details.id.clone(),
            name: name.into(),
            started_at: details.started_at.clone(),
            timeout: self.config.timeout(),
            action,
        }
    }
}

/// Refuses to stop a container whose network another one keeps using, because a start creates a new network.
async fn check_shared_networks(
    engine: &Engine,
    writers: &[(String, Details)],
    containers: &[Container],
) -> Result<()> {
    let is_stopped_too = |id: &str| writers.iter().any(|(_, details)| details.id == id);
    for other in containers
        .iter()
        .filter(|other| other.is_active && !is_stopped_too(&other.id))
    {
        let Some(owner) = engine
            .inspect(&other.id)
            .await?
            .and_then(|details| details.network_owner)
        else {
            continue;
        };
        if let Some((name, _)) = writers
            .iter()
            .find(|(name, details)| *name == owner || details.id == owner)
        {
            let text = format!(
                "cannot stop container {name}: container {} would lose its network; use `quiesce = \"pause\"`",
                other.name
            );
            return Err(failure(ErrorKind::Conflict, text));
        }
    }
    Ok(())
}

/// Whether Compose starts another container only once this one is healthy.
fn is_awaited(id: &str, containers: &[Container]) -> bool {
    let this = containers.iter().find(|container| container.id == id);
    let Some(service) = this.and_then(|container| container.labels.get(SERVICE_LABEL)) else {
        return false;
    };
    // The label is a list such as `db:service_healthy:false,cache:service_started:false`.
    let lists = containers
        .iter()
        .filter_map(|container| container.labels.get(DEPENDS_ON_LABEL));
    let condition = format!("{service}:service_healthy");
    lists
        .flat_map(|list| list.split(','))
        .any(|item| item.starts_with(&condition))
}
