//! The durable list of suspended containers, and their resumption.
//!
//! An entry is written before its container is touched, and removed after the container is resumed. It is complete in
//! itself, so it survives a killed agent and a changed `agent.toml`. One lock covers the list: only one backup at a time
//! suspends containers, so no backup can resume a container that another one relies on.

use super::client::{Details, Engine, failure};
use crate::config::Arguments;
use holdfast_core::{ErrorKind, HasKind as _, Result, fault};
use holdfast_engine::{blocking::blocking, cancel::CANCEL_POLL_INTERVAL};
use holdfast_kubernetes::{Client, ClusterConfig, claims::Hook};
use holdfast_net::durable;
use serde::{Deserialize, Serialize};
use std::{
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant, SystemTime},
};

const FILE: &str = "suspended-containers.json";
const LOCK_FILE: &str = "suspended-containers.lock";
const FILE_MAX: usize = 16 << 20;
/// The pause between attempts to resume a container.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a starting or stopping agent waits for containers to be resumed. systemd allows 60 seconds for a stop.
pub const RESUME_WAIT: Duration = Duration::from_secs(25);
/// How long the next start waits for a container's health check. It leaves time for that start within [`RESUME_WAIT`].
const HEALTH_WAIT: Duration = Duration::from_secs(20);
/// How long a started container must keep running to count as resumed.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// How often a failing `post` command is run. A container that was just started may need some time to accept it.
const POST_ATTEMPTS_MAX: u32 = 30;

/// What must be done to resume one container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    pub socket: PathBuf,
    pub id: String,
    pub name: String,
    /// The run of the container that was suspended. A later run is never unpaused or started.
    pub started_at: String,
    pub timeout: Duration,
    pub(crate) action: Action,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Action {
    Unpause,
    Start {
        /// Whether another container needs this one to be healthy before it starts.
        is_awaited: bool,
    },
    Post {
        command: Arguments,
        user: Option<String>,
        /// The ID of the `pre` command, which cannot be killed through the API.
        pre: Option<String>,
        failures: u32,
    },
    /// The same in a Kubernetes Pod.
    PodPost {
        /// `None` for the service account of the agent's own Pod.
        kubeconfig: Option<PathBuf>,
        context: Option<String>,
        hook: Hook,
        /// Until when the `pre` command may still take effect, if its exit was not seen.
        pre_may_run_until: Option<SystemTime>,
        failures: u32,
    },
}

impl Entry {
    /// The entry for the hook that follows the backup of a Pod's claims.
    pub fn of_pod(cluster: &ClusterConfig, hook: &Hook, timeout: Duration) -> Self {
        Self {
            socket: PathBuf::new(),
            id: hook.pod.uid.clone(),
            name: format!("in Pod {}", hook.pod),
            started_at: String::new(),
            timeout,
            action: Action::PodPost {
                kubeconfig: cluster.kubeconfig.clone(),
                context: cluster.context.clone(),
                hook: hook.clone(),
                pre_may_run_until: Some(holdfast_core::now() + 2 * timeout),
                failures: 0,
            },
        }
    }
}

impl Action {
    /// The number of failed attempts, if this is a command.
    fn failures(&self) -> Option<u32> {
        match self {
            Self::Post { failures, .. } | Self::PodPost { failures, .. } => Some(*failures),
            Self::Unpause | Self::Start { .. } => None,
        }
    }
}

/// The list, with its lock.
pub struct Pending {
    file: PathBuf,
    entries: Vec<Entry>,
    _lock: OwnedFd,
}

impl Pending {
    /// Returns `None` while a backup, a restore or the retry holds the lock.
    pub fn try_lock(state_dir: &Path) -> Result<Option<Self>> {
        let lock = match holdfast_engine::state::lock(&state_dir.join(LOCK_FILE)) {
            Err(error) if error.kind == ErrorKind::Conflict => return Ok(None),
            lock => lock?,
        };
        let file = state_dir.join(FILE);
        let entries = match durable::read(&file, FILE_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            bytes => serde_json::from_slice(&bytes?).map_err(|_| {
                fault::invalid(format!(
                    "{} is damaged; resume any paused or stopped containers, and delete it",
                    file.display()
                ))
            })?,
        };
        Ok(Some(Self {
            file,
            entries,
            _lock: lock,
        }))
    }

    /// The names of the containers that are not resumed yet.
    pub fn names(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.entries.iter().map(|entry| entry.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Whether this container is not resumed yet.
    pub fn contains(&self, id: &str) -> bool {
        self.entries.iter().any(|entry| entry.id == id)
    }

    /// Adds an entry durably. After an error, the container must not be touched.
    pub async fn push(&mut self, entry: Entry) -> Result<()> {
        self.entries.push(entry);
        let saved = self.save().await;
        if saved.is_err() {
            self.entries.pop();
        }
        saved
    }

    /// Corrects the run that the last entry refers to.
    pub(super) async fn set_last_run(&mut self, started_at: String) -> Result<()> {
        match self.entries.last_mut() {
            Some(entry) if entry.started_at != started_at => entry.started_at = started_at,
            _ => return Ok(()),
        }
        self.save().await
    }

    /// Records that the `pre` command of the last entry, which is that of a Pod, has ended. Its `post` command
    /// replaces any that an earlier backup has left for that Pod, because the annotation may have been corrected.
    pub async fn confirm_pre(&mut self) -> Result<()> {
        if let Some(last) = self.entries.pop() {
            self.entries.retain(|earlier| earlier.id != last.id);
            self.entries.push(last);
        }
        if let Some(Action::PodPost {
            pre_may_run_until, ..
        }) = self.entries.last_mut().map(|entry| &mut entry.action)
        {
            *pre_may_run_until = None;
        }
        self.save().await
    }

    /// Removes the last entry, whose container turned out not to be suspended by this backup.
    pub async fn pop(&mut self) -> Result<()> {
        self.entries.pop();
        self.save().await
    }

    /// Resumes the containers in reverse order, and describes each failure. A failed entry is retained for a retry.
    pub async fn resume(&mut self) -> Vec<String> {
        let (mut failures, mut started) = (Vec::new(), Vec::new());
        for index in (0..self.entries.len()).rev() {
            let Some((entry, retained)) = self.entries[index..].split_first_mut() else {
                continue;
            };
            // A command cannot run until its container has been unpaused or started.
            let is_suspended = |later: &Entry| later.id == entry.id && later.action.failures().is_none();
            if retained.iter().any(is_suspended) {
                continue;
            }
            if matches!(entry.action, Action::Post { .. }) {
                failures.extend(find_exited(std::mem::take(&mut started)).await);
            }
            let result = resume_entry(entry).await;
            match &result {
                Ok(Resumed::Started) => started.push(entry.clone()),
                Ok(Resumed::Warning(warning)) => {
                    tracing::error!("{warning}");
                    failures.push(warning.clone());
                }
                Ok(Resumed::Done) | Err(_) => {}
            }
            let is_abandoned = entry.action.failures() >= Some(POST_ATTEMPTS_MAX);
            if let Err(error) = &result {
                let (state, next) = match (&entry.action, is_abandoned) {
                    (Action::Unpause, _) => {
                        ("may still be PAUSED", "unpause it; the agent also keeps trying")
                    }
                    (Action::Start { .. }, _) => {
                        ("may still be STOPPED", "start it; the agent also keeps trying")
                    }
                    (_, false) => ("has not completed its `post` command", "the agent runs it again"),
                    (_, true) => ("has not completed its `post` command", "run it manually"),
                };
                let text = format!("container {} {state} after a backup: {error}; {next}", entry.name);
                tracing::error!("{text}");
                failures.push(text);
            }
            if result.is_ok() || is_abandoned {
                self.entries.remove(index);
            }
            if let Err(error) = self.save().await {
                tracing::error!(%error, "cannot update the list of suspended containers");
            }
        }
        failures.extend(find_exited(started).await);
        failures
    }

    async fn save(&self) -> Result<()> {
        let (file, entries) = (self.file.clone(), self.entries.clone());
        blocking(move || {
            if entries.is_empty() {
                return std::fs::remove_file(&file)
                    .and_then(|()| holdfast_fs::sync_dir(holdfast_fs::parent_dir(&file)))
                    .map_err(fault::io_at("remove", &file));
            }
            let bytes = serde_json::to_vec(&entries).map_err(fault::internal)?;
            Ok(durable::write(&file, &bytes, durable::PRIVATE_FILE)?)
        })
        .await
    }
}

/// Resumes the containers that an earlier backup left suspended, unless the list is in use. Failures are logged.
pub async fn resume_pending(state_dir: PathBuf) {
    if !state_dir.join(FILE).exists() {
        return;
    }
    match Pending::try_lock(&state_dir) {
        Ok(Some(mut pending)) => {
            tracing::warn!(
                containers = pending.names().join(", "),
                "resuming the containers of an earlier backup"
            );
            pending.resume().await;
        }
        Ok(None) => {}
        Err(error) => tracing::error!(%error, "cannot resume the containers of an earlier backup"),
    }
}

/// Repeats [`resume_pending`] until the agent exits.
pub async fn keep_resuming(state_dir: PathBuf) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        resume_pending(state_dir.clone()).await;
    }
}

/// Lets a stopping agent wait until its cancelled backups have tried to resume their containers.
pub async fn wait_until_resumed(state_dir: &Path) {
    let started = Instant::now();
    while state_dir.join(FILE).exists() && matches!(Pending::try_lock(state_dir), Ok(None)) {
        if started.elapsed() > RESUME_WAIT {
            return tracing::error!(
                "containers may still be suspended; the agent resumes them at its next start"
            );
        }
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
    }
}

/// The result of undoing one suspension.
enum Resumed {
    Done,
    /// The engine has started the container, which may yet exit.
    Started,
    /// Nothing more can be done, for this reason.
    Warning(String),
}

async fn resume_entry(entry: &mut Entry) -> Result<Resumed> {
    if let Action::PodPost {
        kubeconfig,
        context,
        hook,
        pre_may_run_until,
        failures,
    } = &mut entry.action
    {
        let cluster = ClusterConfig {
            kubeconfig: kubeconfig.clone(),
            context: context.clone(),
            in_cluster: kubeconfig.is_none(),
            ..ClusterConfig::default()
        };
        let (hook, timeout) = (hook.clone(), entry.timeout);
        let result =
            blocking(move || hook.run_post(&Client::connect(&cluster, Arc::default())?, timeout)).await;
        match result.as_ref().map_err(|fault| fault.kind) {
            Err(ErrorKind::NotFound) => *failures = POST_ATTEMPTS_MAX,
            Err(ErrorKind::Io | ErrorKind::Timeout | ErrorKind::Denied | ErrorKind::Conflict) => {
                *failures += 1
            }
            Ok(()) if pre_may_run_until.is_some_and(|end| holdfast_core::now() < end) => {
                return Err(failure(
                    ErrorKind::Conflict,
                    "the `pre` command may still be running",
                ));
            }
            // An outage of the API server does not count.
            _ => {}
        }
        return result.map(|()| Resumed::Done);
    }
    let engine = Engine::connect(&entry.socket).await?;
    let (mut now, name) = (engine.inspect(&entry.id).await?, &entry.name);
    // The section names the container. An updater may have replaced it, and may have kept the old one under another name.
    if matches!(entry.action, Action::Post { .. }) && !now.as_ref().is_some_and(|now| now.is_active) {
        let mut containers = engine.containers().await?.into_iter();
        if let Some(successor) = containers.find(|container| container.name == *name) {
            now = engine.inspect(&successor.id).await?;
        }
    }
    let is_same_run = now.as_ref().is_some_and(|now| now.started_at == entry.started_at);
    Ok(match (&mut entry.action, now) {
        (Action::Unpause, Some(now)) if is_same_run && now.is_paused => {
            engine.unpause(&now.id).await?;
            Resumed::Done
        }
        (Action::Start { is_awaited }, Some(now)) if is_same_run && !now.is_paused => {
            start(&engine, &now, entry.timeout).await?;
            if *is_awaited {
                wait_for_health(&engine, &now.id).await;
            }
            Resumed::Started
        }
        (Action::Start { .. }, Some(now)) if !now.is_active => Resumed::Warning(format!(
            "container {name} ran while it was meant to be stopped for a backup, and is now STOPPED"
        )),
        // A service that runs `compose down` when its containers exit does this.
        (Action::Start { .. }, None) => Resumed::Warning(format!(
            "container {name} was removed while it was stopped for a backup; check that its application is running"
        )),
        (Action::Unpause | Action::Start { .. } | Action::PodPost { .. }, _) => Resumed::Done,
        (Action::Post { failures, .. }, None) => {
            // Its successor may not exist yet.
            *failures += 1;
            return Err(failure(
                ErrorKind::NotFound,
                "the container was removed, and no other has its name",
            ));
        }
        (
            Action::Post {
                command,
                user,
                pre,
                failures,
            },
            Some(now),
        ) => {
            let is_pre_running = match pre.as_ref().filter(|_| now.id == entry.id) {
                Some(pre) => match engine.exec_state(pre).await {
                    Err(error) if error.kind == ErrorKind::NotFound => false,
                    state => state?.0,
                },
                None => false,
            };
            let running = async {
                let exec = engine.create_exec(&now.id, command, user.as_deref()).await?;
                engine
                    .run_exec(&exec, entry.timeout, &AtomicBool::new(false))
                    .await
            };
            running.await.inspect_err(|_| *failures += 1)?;
            if is_pre_running {
                // It may yet do what `post` was meant to undo.
                return Err(failure(ErrorKind::Conflict, "the `pre` command is still running"));
            }
            Resumed::Done
        }
    })
}

async fn start(engine: &Engine, container: &Details, timeout: Duration) -> Result<()> {
    if container.is_active {
        // The engine completes a stop even if its client has gone. A start would have no effect before that.
        match engine.stop(&container.id, timeout).await {
            Err(error) if error.kind != ErrorKind::Io => return Err(error),
            _ => {}
        }
    }
    engine.start(&container.id, timeout).await
}

/// Waits for the first result of a container's health check, for at most [`HEALTH_WAIT`].
async fn wait_for_health(engine: &Engine, id: &str) {
    let waiting = async {
        while matches!(engine.inspect(id).await, Ok(Some(now)) if now.is_running() && now.is_starting) {
            tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(HEALTH_WAIT, waiting).await;
}

/// Returns a warning for each container that has exited soon after its start.
async fn find_exited(started: Vec<Entry>) -> Vec<String> {
    let mut warnings = Vec::new();
    if !started.is_empty() {
        tokio::time::sleep(SETTLE_TIME).await;
    }
    for entry in started {
        let inspecting = async { Engine::connect(&entry.socket).await?.inspect(&entry.id).await };
        let state = match inspecting.await {
            Ok(Some(now)) if now.is_active && !now.is_restarting => continue,
            Ok(Some(now)) => format!(
                "is NOT RUNNING: it exited with status {}; see its log",
                now.exit_status
            ),
            Ok(None) => "was removed; check that its application is running".into(),
            Err(error) => format!("may not be running: {error}"),
        };
        let warning = format!(
            "after its start at the end of a backup, container {} {state}",
            entry.name
        );
        tracing::error!("{warning}");
        warnings.push(warning);
    }
    warnings
}
