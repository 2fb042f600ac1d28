//! Requests the list and the state of containers, and reads only the fields that Holdfast uses.
//!
//! bollard's types reject a whole response for one value that Docker does not have, such as Podman's health status
//! `stopped`. A stopped container could then never be started again.

use super::client::{Container, Details, Endpoint, Mount};
use bollard::{ClientVersion, errors::Error as ApiError};
use bytes::Bytes;
use holdfast_core::escape;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::{Request, client::conn::http1, header::HOST, http::response::Parts};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};
use tokio::net::UnixStream;

/// Maximum size of a response. A container takes a few kilobytes in the list.
const RESPONSE_MAX: usize = 32 << 20;
/// The states in which a container has no processes. Any other state, even an unknown one, counts as active.
const INACTIVE_STATES: [&str; 6] = [
    "configured",
    "created",
    "initialized",
    "exited",
    "stopped",
    "dead",
];

/// An item of `GET /containers/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Summary {
    id: String,
    names: Option<Vec<String>>,
    labels: Option<BTreeMap<String, String>>,
    state: String,
    mounts: Option<Vec<MountPoint>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MountPoint {
    r#type: String,
    name: String,
    source: String,
    destination: String,
    #[serde(rename = "RW")]
    is_writable: Option<bool>,
}

/// The response to `GET /containers/ID/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Inspection {
    id: String,
    state: State,
    #[serde(default)]
    host_config: HostConfig,
    #[serde(default)]
    network_settings: NetworkSettings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Attachment>>,
    ports: Option<BTreeMap<String, Option<Vec<Binding>>>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Attachment {
    #[serde(rename = "IPAddress")]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Binding {
    host_port: String,
}

impl NetworkSettings {
    fn endpoints(self) -> BTreeSet<Endpoint> {
        let attachments = self.networks.into_iter().flat_map(BTreeMap::into_values);
        let addresses = attachments.flat_map(|attachment| [attachment.ipv4, attachment.ipv6]);
        let bindings = self
            .ports
            .into_iter()
            .flat_map(BTreeMap::into_values)
            .flatten()
            .flatten();
        let ports = bindings.filter_map(|binding| binding.host_port.parse().ok().map(Endpoint::HostPort));
        addresses
            .filter_map(|address| address.parse().ok().map(Endpoint::Address))
            .chain(ports)
            .collect()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    running: bool,
    paused: bool,
    restarting: bool,
    started_at: String,
    exit_code: i64,
    health: Option<Health>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    auto_remove: bool,
    network_mode: String,
}

/// Sends a GET request to the engine, and parses the response. The caller sets the timeout.
pub(super) async fn get<T: DeserializeOwned>(socket: &Path, path: &str) -> Result<T, ApiError> {
    let (head, body) = request(socket, path).await?;
    if !head.status.is_success() {
        return Err(ApiError::DockerResponseServerError {
            status_code: head.status.as_u16(),
            message: String::from_utf8_lossy(&body).into_owned(),
        });
    }
    Ok(serde_json::from_slice(&body)?)
}

/// The newest version of the API that the engine supports, if its response to a ping states that.
pub(super) async fn api_version(socket: &Path) -> Result<Option<ClientVersion>, ApiError> {
    let (head, _) = request(socket, "/_ping").await?;
    Ok(head.headers.get("api-version").and_then(|value| {
        let (major, minor) = value.to_str().ok()?.split_once('.')?;
        Some(ClientVersion {
            major_version: major.parse().ok()?,
            minor_version: minor.parse().ok()?,
        })
    }))
}

async fn request(socket: &Path, path: &str) -> Result<(Parts, Bytes), ApiError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(UnixStream::connect(socket).await?)).await?;
    let request = Request::get(path).header(HOST, "localhost");
    let exchange = async move {
        let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, RESPONSE_MAX).collect().await;
        Ok::<_, ApiError>((head, body.map_err(io::Error::other)?.to_bytes()))
    };
    // The connection ends when the exchange drops the sender.
    tokio::join!(exchange, connection).0
}

impl From<Summary> for Container {
    fn from(summary: Summary) -> Self {
        // Docker also lists the aliases of links, as `/OTHER/ALIAS`.
        let names = summary.names.unwrap_or_default();
        let mut names = names.iter().map(|name| name.trim_start_matches('/'));
        let mounts = summary.mounts.into_iter().flatten().map(|mount| Mount {
            is_bind: mount.r#type == "bind",
            // The mount of an image has a name too.
            volume: (mount.r#type == "volume").then_some(mount.name),
            source: mount.source.into(),
            destination: mount.destination.into(),
            is_writable: mount.is_writable != Some(false),
        });
        Self {
            name: escape(names.find(|name| !name.contains('/')).unwrap_or(&summary.id)),
            id: summary.id,
            labels: summary.labels.unwrap_or_default(),
            is_active: !INACTIVE_STATES.contains(&summary.state.as_str()),
            is_paused: summary.state == "paused",
            mounts: mounts.collect(),
        }
    }
}

impl From<Inspection> for Details {
    fn from(
        Inspection {
            id,
            state,
            host_config,
            network_settings,
        }: Inspection,
    ) -> Self {
        Self {
            id,
            is_active: state.paused || state.running,
            is_paused: state.paused,
            is_restarting: state.restarting,
            started_at: state.started_at,
            exit_status: state.exit_code,
            is_starting: state.health.is_some_and(|health| health.status == "starting"),
            is_removed_on_stop: host_config.auto_remove,
            endpoints: network_settings.endpoints(),
            network_owner: host_config
                .network_mode
                .strip_prefix("container:")
                .map(str::to_owned),
        }
    }
}
