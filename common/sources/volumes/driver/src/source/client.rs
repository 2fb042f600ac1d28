//! The calls to the API of Docker or Podman, each with a timeout, and the few facts that are used from the responses.

use super::containers::{self, Inspection, Summary};
use crate::config::Arguments;
use bollard::{
    API_DEFAULT_VERSION, ClientVersion, Docker,
    container::StopContainerResult,
    errors::Error as ApiError,
    exec::{StartExecOptions, StartExecResults},
    models::{ExecConfig, VolumeCreateRequest},
    query_parameters::ListVolumesOptions,
};
use futures::StreamExt as _;
use holdfast_core::{ErrorKind, Fault, Result, escape, fault};
use holdfast_engine::cancel::{CANCEL_POLL_INTERVAL, cancelled};
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
    time::Duration,
};

/// The sockets of Docker and of Podman as root. They are used only if `agent.toml` or `protect` names them.
pub const USUAL_SOCKETS: [&str; 2] = ["/run/docker.sock", "/run/podman/podman.sock"];
/// The limit for a request that does not wait for a container's program.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// bollard's own limit ends at the response's headers. It is set beyond every limit of this module.
const UNUSED_TIMEOUT_SECONDS: u64 = u32::MAX as u64;
/// Maximum number of characters of the engine's error message that are reported.
const MESSAGE_MAX: usize = 500;
/// The length of the name that the engines give an anonymous volume.
const ANONYMOUS_NAME_LEN: usize = 64;

/// A connection to a container engine.
pub struct Engine {
    api: Docker,
    pub socket: PathBuf,
    /// The process that listens on the socket, if it is in this PID namespace.
    pub pid: Option<i32>,
}

#[derive(Debug, Clone, Default)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    pub mount_point: PathBuf,
    pub labels: BTreeMap<String, String>,
    /// Whether its options make the engine mount something at `mount_point` while a container uses it.
    pub has_device: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Whether it has processes, which may be paused.
    pub is_active: bool,
    pub is_paused: bool,
    pub(crate) mounts: Vec<Mount>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Mount {
    /// The volume's name; `None` for any other type of mount.
    pub volume: Option<String>,
    pub is_bind: bool,
    pub source: PathBuf,
    /// The path in the container.
    pub destination: PathBuf,
    pub is_writable: bool,
}

/// The current state of one container.
pub(super) struct Details {
    pub id: String,
    pub is_active: bool,
    pub is_paused: bool,
    /// Whether Docker is waiting to restart it. It then counts as active, but cannot be paused.
    pub is_restarting: bool,
    /// The time of its latest start. It distinguishes one run of the container from the next.
    pub started_at: String,
    /// The status with which its latest run ended.
    pub exit_status: i64,
    /// Whether it has a health check that has no result yet.
    pub is_starting: bool,
    pub is_removed_on_stop: bool,
    /// The ID or name of the container whose network it uses.
    pub network_owner: Option<String>,
    pub endpoints: std::collections::BTreeSet<Endpoint>,
}

/// Where clients reach a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Endpoint {
    Address(std::net::IpAddr),
    HostPort(u16),
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Address(address) => write!(f, "the address {address}"),
            Self::HostPort(port) => write!(f, "the published port {port}"),
        }
    }
}

impl Volume {
    pub fn is_anonymous(&self) -> bool {
        self.name.len() == ANONYMOUS_NAME_LEN && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

impl Details {
    pub fn is_running(&self) -> bool {
        self.is_active && !self.is_paused
    }
}

impl Container {
    pub fn uses(&self, volume: &Volume) -> bool {
        self.mounts.iter().any(|mount| mount.is_of(volume))
    }

    /// Whether it is running, and has write access to the volume.
    pub fn is_writing(&self, volume: &Volume) -> bool {
        self.is_active
            && !self.is_paused
            && self
                .mounts
                .iter()
                .any(|mount| mount.is_writable && mount.is_of(volume))
    }
}

impl Mount {
    /// Binds of the engine's whole volume directory do not count, because monitoring and backup tools have them.
    pub(super) fn is_of(&self, volume: &Volume) -> bool {
        match &self.volume {
            Some(name) => *name == volume.name,
            None => {
                let parent = volume
                    .mount_point
                    .parent()
                    .filter(|dir| dir.ends_with(&volume.name));
                volume.mount_point.is_absolute()
                    && self.source.starts_with(parent.unwrap_or(&volume.mount_point))
            }
        }
    }
}

impl Engine {
    pub async fn connect(socket: &Path) -> Result<Self> {
        // bollard reports neither the reason why a connection fails nor the peer.
        let stream = tokio::net::UnixStream::connect(socket).await.map_err(|error| {
            let advice = match error.kind() {
                io::ErrorKind::PermissionDenied => {
                    "holdfast-agent.service hides the engines' sockets until you change InaccessiblePaths, as docs/sources/volumes.md describes"
                }
                _ => "check `socket` in agent.toml, and that docker.service or podman.socket is active",
            };
            let text = format!("cannot connect to the container engine at {}: {error}; {advice}", socket.display());
            failure(ErrorKind::Unavailable, text)
        })?;
        let pid = stream
            .peer_cred()
            .ok()
            .and_then(|peer| peer.pid())
            .filter(|pid| *pid > 0);
        drop(stream);
        let connecting = async {
            let connect = |version: &ClientVersion| {
                Docker::connect_with_unix(&socket.to_string_lossy(), UNUSED_TIMEOUT_SECONDS, version)
            };
            // The negotiation requests `/version`, which takes Podman seconds.
            match containers::api_version(socket).await? {
                Some(version) if version < *API_DEFAULT_VERSION => connect(&version),
                Some(_) => connect(API_DEFAULT_VERSION),
                None => connect(API_DEFAULT_VERSION)?.negotiate_version().await,
            }
        };
        Ok(Self {
            api: call("report its version", REQUEST_TIMEOUT, connecting).await?,
            socket: socket.into(),
            pid,
        })
    }

    /// Returns the volumes in the order of their names, and whether the engine reports that the list may be incomplete.
    pub async fn volumes(&self) -> Result<(Vec<Volume>, bool)> {
        let listing = self.api.list_volumes(None::<ListVolumesOptions>);
        let list = call("list the volumes", REQUEST_TIMEOUT, listing).await?;
        let mut volumes: Vec<_> = list.volumes.into_iter().flatten().map(volume).collect();
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok((
            volumes,
            list.warnings.is_some_and(|warnings| !warnings.is_empty()),
        ))
    }

    /// Creates a volume whose top directory keeps the owner that the caller gives it.
    pub async fn create_volume(&self, name: &str, labels: &BTreeMap<String, String>) -> Result<Volume> {
        let version = call("report its version", REQUEST_TIMEOUT, self.api.version()).await?;
        let is_podman = version
            .components
            .iter()
            .flatten()
            .any(|part| part.name.starts_with("Podman"));
        let request = VolumeCreateRequest {
            name: Some(name.into()),
            labels: Some(labels.clone().into_iter().collect()),
            // Unless a volume is created with an owner, Podman changes the owner and mode at its first use.
            driver_opts: is_podman.then(|| [("o".into(), "uid=0".into())].into()),
            ..VolumeCreateRequest::default()
        };
        let action = format!("create volume {name}");
        call(&action, REQUEST_TIMEOUT, self.api.create_volume(request))
            .await
            .map(volume)
    }

    pub async fn containers(&self) -> Result<Vec<Container>> {
        // Without `all`, Podman omits paused containers.
        let list: Vec<Summary> = self.get("list the containers", "json?all=true").await?;
        Ok(list.into_iter().map(Container::from).collect())
    }

    /// Returns `None` if the container does not exist.
    pub(super) async fn inspect(&self, id: &str) -> Result<Option<Details>> {
        match self
            .get::<Inspection>("inspect a container", &format!("{id}/json"))
            .await
        {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            response => Ok(Some(response?.into())),
        }
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, action: &str, resource: &str) -> Result<T> {
        let path = format!("/v{}/containers/{resource}", self.api.client_version());
        call(action, REQUEST_TIMEOUT, containers::get(&self.socket, &path)).await
    }

    /// Returns false if the container was already paused.
    pub(super) async fn pause(&self, id: &str) -> Result<bool> {
        match call("pause it", REQUEST_TIMEOUT, self.api.pause_container(id)).await {
            // Both engines use this text, and neither has a status code for only this case.
            Err(error) if error.to_string().contains("is already paused") => Ok(false),
            result => result.map(|()| true),
        }
    }

    pub(super) async fn unpause(&self, id: &str) -> Result<()> {
        call("unpause it", REQUEST_TIMEOUT, self.api.unpause_container(id)).await
    }

    /// Stops a container with its own signal and grace period. Returns false if it was not running.
    pub(super) async fn stop(&self, id: &str, timeout: Duration) -> Result<bool> {
        Ok(
            call("stop it", timeout, self.api.stop_container(id, None)).await?
                == StopContainerResult::Stopped,
        )
    }

    pub(super) async fn start(&self, id: &str, timeout: Duration) -> Result<()> {
        call("start it", timeout, self.api.start_container(id, None))
            .await
            .map(drop)
    }

    /// Prepares a command in a container, and returns the command's ID.
    pub(super) async fn create_exec(
        &self,
        id: &str,
        command: &Arguments,
        user: Option<&str>,
    ) -> Result<String> {
        let config = ExecConfig {
            cmd: Some(command.0.clone()),
            user: user.map(str::to_owned),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..ExecConfig::default()
        };
        Ok(call(
            "run the command",
            REQUEST_TIMEOUT,
            self.api.create_exec(id, config),
        )
        .await?
        .id)
    }

    /// Starts a prepared command, and waits until it has exited with status 0.
    pub(super) async fn run_exec(&self, exec: &str, timeout: Duration, cancel: &AtomicBool) -> Result<()> {
        let output = self.start_exec(exec).await?;
        let exited = async {
            output.await;
            loop {
                match self.exec_state(exec).await? {
                    (false, Some(0)) => return Ok(()),
                    (false, Some(status)) => {
                        return Err(failure(ErrorKind::Io, format!("it exited with status {status}")));
                    }
                    _ => tokio::time::sleep(CANCEL_POLL_INTERVAL).await,
                }
            }
        };
        tokio::select! {
            result = exited => result,
            () = cancelled(cancel) => Err(fault::interrupted("the job was cancelled")),
            () = tokio::time::sleep(timeout) => {
                Err(failure(ErrorKind::Timeout, format!("it is still running after {} s", timeout.as_secs_f64())))
            }
        }
    }

    /// Starts a command, and returns a future that ends with its output. That is discarded, because it may contain
    /// secrets. Podman 4 reports a detached command as running for five minutes after it has exited.
    async fn start_exec(&self, exec: &str) -> Result<impl Future<Output = ()>> {
        let starting = self.api.start_exec(exec, Some(StartExecOptions::default()));
        let started = call("run the command", REQUEST_TIMEOUT, starting).await?;
        Ok(async move {
            if let StartExecResults::Attached { mut output, .. } = started {
                while let Some(Ok(_)) = output.next().await {}
            }
        })
    }

    /// Returns whether a command is running, and its exit status. Docker has none before the command has exited.
    pub(super) async fn exec_state(&self, exec: &str) -> Result<(bool, Option<i64>)> {
        let state = call(
            "inspect the command",
            REQUEST_TIMEOUT,
            self.api.inspect_exec(exec),
        )
        .await?;
        Ok((state.running == Some(true), state.exit_code))
    }
}

/// An error of a volumes source. Unlike a `Fault`, it is never mistaken for an outage of the controllers.
pub fn failure(kind: ErrorKind, text: impl std::fmt::Display) -> Fault {
    fault::external(kind, text)
}

/// The error has the kind `NotFound` or `Io` if the engine has refused the request. With any other kind, the request may
/// still take effect.
async fn call<T>(
    action: &str,
    timeout: Duration,
    request: impl Future<Output = Result<T, ApiError>>,
) -> Result<T> {
    let (kind, reason) = match tokio::time::timeout(timeout, request).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(ApiError::DockerResponseServerError {
            status_code: 404,
            message,
        })) => (ErrorKind::NotFound, message),
        Ok(Err(ApiError::DockerResponseServerError { message, .. })) => (ErrorKind::Io, message),
        Ok(Err(error)) => (ErrorKind::Unavailable, error.to_string()),
        Err(_) => (
            ErrorKind::Timeout,
            format!("no response within {} s", timeout.as_secs_f64()),
        ),
    };
    let reason: String = reason.trim().chars().take(MESSAGE_MAX).collect();
    Err(failure(
        kind,
        format!("the container engine failed to {action}: {}", escape(&reason)),
    ))
}

fn volume(volume: bollard::models::Volume) -> Volume {
    Volume {
        has_device: ["device", "type"]
            .iter()
            .any(|key| volume.options.contains_key(*key)),
        name: volume.name,
        driver: volume.driver,
        mount_point: volume.mountpoint.into(),
        labels: volume.labels.into_iter().collect(),
    }
}
