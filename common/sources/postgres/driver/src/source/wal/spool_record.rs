//! The spool record, which informs the controllers that a spool may contain WAL. It is opened before the first spooled
//! file is reported as archived, and closed only when the spool is empty. The protocol and the marker's file name call
//! it a *tail*.
//!
//! A small marker file beside the spool remembers the record, so that spooling can continue after a restart while the
//! controllers are unreachable. The marker is written after the controllers confirm the record, and invalidated before
//! they are asked to close it. It therefore never claims a record that the controllers lack.

use holdfast_core::{ErrorKind, Result, SnapshotId, SourceRef, fault};
use holdfast_engine::{journal::wire, remote::data_client, state::State};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, connect},
    durable,
    status::from_status,
};
use holdfast_postgres::SystemId;
use holdfast_proto::v1::MarkTailRequest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::sync::Mutex as AsyncMutex;

const MARKER_FILE: &str = "tail.json";
/// Maximum size of the marker file, which holds a path and little else.
const MARKER_LEN_MAX: usize = 64 << 10;
/// Maximum wait for the controllers' response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The content of the marker file: the spool record as the controllers confirmed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SpoolMarker {
    /// An ID that the agent generates each time it opens the record.
    mark: [u8; 16],
    /// System identifier of the PostgreSQL cluster whose WAL is spooled.
    system_id: u64,
    /// The server's data directory and its owner's UID. If a spooled file is damaged, the original may still be there.
    place: (PathBuf, u32),
    /// False while the record is being closed.
    is_open: bool,
}

/// The agent's handle to a spool's record at the controllers.
pub(super) struct SpoolRecord {
    source: SourceRef,
    state: Arc<State>,
    tls: ClientTls,
    marker_path: PathBuf,
    marker: Mutex<Option<SpoolMarker>>,
    /// Serialises the requests to the controllers.
    request_lock: AsyncMutex<()>,
}

impl SpoolRecord {
    /// Loads the marker file. A damaged marker counts as absent, so the record is registered again.
    pub fn open(spool: &Path, source: SourceRef, state: Arc<State>, tls: ClientTls) -> Self {
        let path = spool.join(MARKER_FILE);
        let marker = match durable::read(&path, MARKER_LEN_MAX) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .inspect_err(
                    |error| tracing::warn!(%error, path = %path.display(), "cannot parse the spool marker"),
                )
                .ok(),
            Err(_) => None,
        };
        Self {
            source,
            state,
            tls,
            marker_path: path,
            marker: Mutex::new(marker),
            request_lock: AsyncMutex::default(),
        }
    }

    /// Whether the record is open for the PostgreSQL cluster `system_id`.
    pub fn is_open_for(&self, system_id: SystemId) -> bool {
        let marker = self.marker.lock();
        marker
            .as_ref()
            .is_some_and(|marker| marker.is_open && marker.system_id == system_id.0)
    }

    /// The ID of the record. It remains available until the controllers confirm that the record is closed.
    pub fn id(&self) -> Option<[u8; 16]> {
        self.marker.lock().as_ref().map(|marker| marker.mark)
    }

    /// The server's data directory and its owner's UID, as recorded in the marker.
    pub fn data_dir_and_owner(&self) -> Option<(PathBuf, u32)> {
        self.marker.lock().as_ref().map(|marker| marker.place.clone())
    }

    /// Opens the record: notifies the controllers that the spool may contain WAL of the PostgreSQL cluster `system_id`.
    ///
    /// # Errors
    /// If the controllers are unreachable; `Conflict` if the journal belongs to another PostgreSQL cluster.
    pub async fn register(&self, system_id: SystemId, data_dir_and_uid: (PathBuf, u32)) -> Result<()> {
        let marker = SpoolMarker {
            // `SnapshotId` only serves as a generator of unique IDs here.
            mark: *SnapshotId::generate().as_bytes(),
            system_id: system_id.0,
            place: data_dir_and_uid,
            is_open: true,
        };
        let _guard = self.request_lock.lock().await;
        self.send(&marker).await?;
        self.save(&marker)?;
        *self.marker.lock() = Some(marker);
        tracing::info!(source = %self.source, "reported to the controllers that the spool may contain WAL");
        Ok(())
    }

    /// Closes the record: notifies the controllers that the spool is empty. The caller must stop spooling before this
    /// call.
    ///
    /// # Errors
    /// If the controllers are unreachable. The request is then repeated at the next start.
    pub async fn close(&self) -> Result<()> {
        let _guard = self.request_lock.lock().await;
        self.close_locked().await
    }

    /// Sends the record's state again. The spool may have been abandoned while this agent was offline, or the
    /// controllers may have missed the request to close the record.
    pub async fn confirm(&self) -> Result<()> {
        let _guard = self.request_lock.lock().await;
        let marker = self.marker.lock().clone();
        match marker {
            Some(marker) if marker.is_open => self.send(&marker).await,
            Some(_) => self.close_locked().await,
            None => Ok(()),
        }
    }

    async fn close_locked(&self) -> Result<()> {
        let marker = self.marker.lock().clone();
        let Some(mut marker) = marker else {
            return Ok(());
        };
        marker.is_open = false;
        self.save(&marker)?;
        *self.marker.lock() = Some(marker.clone());
        self.send(&marker).await?;
        let _ = fs::remove_file(&self.marker_path);
        *self.marker.lock() = None;
        tracing::info!(source = %self.source, "reported to the controllers that the spool is empty");
        Ok(())
    }

    fn save(&self, marker: &SpoolMarker) -> Result<()> {
        let bytes = serde_json::to_vec(marker).map_err(fault::internal)?;
        Ok(durable::write(&self.marker_path, &bytes, durable::PRIVATE_FILE)?)
    }

    async fn send(&self, marker: &SpoolMarker) -> Result<()> {
        let request = MarkTailRequest {
            source: Some(wire(&self.source)),
            system_id: marker.system_id,
            mark: marker.mark.to_vec().into(),
            is_open: marker.is_open,
        };
        let call = async {
            let addresses = &self.state.addresses;
            let connection = connect(addresses, &self.tls, &ConnectOptions::default()).await?;
            data_client(connection)
                .mark_tail(request)
                .await
                .map_err(from_status)?;
            Ok(())
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(call) => call,
            Err(_) => Err(fault::server(
                ErrorKind::Timeout,
                "report the WAL spool to the controllers",
                "the request timed out",
            )),
        }
    }
}
