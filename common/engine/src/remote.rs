//! The backup engine's interface to the controllers, and its gRPC implementation.

mod direct;

use crate::{cancel::cancelled, limits::JobLimits};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use holdfast_core::{ChunkId, Fault, PackId, Result, VaultId, fault, limits};
use holdfast_net::{client::Connection, retry::Backoff, status::from_status};
use holdfast_proto::v1::{
    FetchRequest, GetUploadStateRequest, QueryRequest, SessionRef, UploadFrame, UploadHeader,
    data_service_client::DataServiceClient, upload_frame,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::runtime::Handle;

/// The engine's access to the controllers within a backup session. Its threads call these blocking methods.
pub trait Remote: Send + Sync {
    /// Returns, for each ID, whether the controllers have the chunk. The result is only a hint.
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>>;
    /// Fetches blobs in their stored form; `None` for each one that is missing.
    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>>;
    /// Uploads a finished pack, and returns once it is durable and registered.
    ///
    /// # Errors
    /// If the pack is rejected, or cannot be sent within the retry limit.
    fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()>;
}

/// A backup session on the controllers, accessed over gRPC.
pub struct GrpcRemote {
    handle: Handle,
    connections: Vec<Connection>,
    next_connection: AtomicUsize,
    session: SessionRef,
    vault: VaultId,
    /// Set if nothing has been stored yet, so that deduplication queries can be skipped.
    nothing_known: bool,
    has_direct_uploads: bool,
    limits: Arc<JobLimits>,
    cancel: Arc<AtomicBool>,
    /// How long the controllers may be unreachable before a call fails.
    interruption_max: Duration,
    pause_max: Duration,
}

impl GrpcRemote {
    /// Creates a client that uses `connections` in round-robin order. Call it from threads outside the runtime of
    /// `handle`. `limits` throttles uploads, and `cancel` aborts every call.
    pub fn new(
        handle: Handle,
        connections: Vec<Connection>,
        session: SessionRef,
        vault: VaultId,
        nothing_known: bool,
        limits: Arc<JobLimits>,
        cancel: Arc<AtomicBool>,
    ) -> Self {
        Self {
            handle,
            connections,
            next_connection: AtomicUsize::new(0),
            session,
            vault,
            nothing_known,
            has_direct_uploads: false,
            limits,
            cancel,
            interruption_max: limits::INTERRUPTION_MAX,
            pause_max: limits::RECONNECT_PAUSE.1,
        }
    }

    /// Sets how long the controllers may be unreachable before a call fails.
    #[must_use]
    pub fn within(mut self, interruption: Duration) -> Self {
        self.interruption_max = interruption;
        self
    }

    /// Tries to upload packs directly to the primary bucket, if the session `has_direct_uploads`.
    pub(crate) fn with_direct_uploads(mut self, has_direct_uploads: bool) -> Self {
        self.has_direct_uploads = has_direct_uploads;
        self
    }

    /// Limits the pause between two attempts of a call.
    pub(crate) fn with_max_pause(mut self, pause: Duration) -> Self {
        self.pause_max = pause;
        self
    }

    fn client(&self) -> DataServiceClient<Connection> {
        let index = self.next_connection.fetch_add(1, Ordering::Relaxed) % self.connections.len();
        data_client(self.connections[index].clone())
    }

    /// Runs a call, retrying with backoff while the controllers are unreachable.
    fn retry<T>(
        &self,
        mut call: impl AsyncFnMut(DataServiceClient<Connection>) -> std::result::Result<T, Fault>,
    ) -> Result<T> {
        let span = tracing::Span::current();
        let attempts = tracing::Instrument::instrument(
            async {
                let mut backoff = Backoff::within(self.interruption_max).at_most(self.pause_max);
                loop {
                    match call(self.client()).await {
                        Ok(response) => return Ok(response),
                        Err(fault) => {
                            tracing::info!(error = %fault, "a request to the controller failed");
                            if !backoff.retry_after(&fault).await {
                                return Err(fault);
                            }
                        }
                    }
                }
            },
            span,
        );
        // A runtime that shuts down cancels its tasks before it stops its timers, which then panic when they are polled.
        let mut shutdown = self.handle.spawn(std::future::pending::<()>());
        let outcome = self.handle.block_on(async {
            tokio::select! {
                biased;
                _ = &mut shutdown => Err(fault::interrupted("the agent is stopping")),
                outcome = attempts => outcome,
                () = cancelled(&self.cancel) => Err(fault::interrupted("the job was cancelled or its lease expired")),
            }
        });
        shutdown.abort();
        outcome
    }

    /// Returns how many bytes of a pack the controller received in an interrupted attempt.
    async fn uploaded_len(
        &self,
        client: &mut DataServiceClient<Connection>,
        pack: PackId,
        len: usize,
    ) -> std::result::Result<usize, Fault> {
        let request = GetUploadStateRequest {
            session: Some(self.session.clone()),
            pack: pack.as_bytes().to_vec().into(),
            len: len as u64,
        };
        let state = client.get_upload_state(request).await.map_err(from_status)?;
        Ok(usize::try_from(state.into_inner().arrived).map_or(0, |arrived| arrived.min(len)))
    }
}

/// Creates a data client with Holdfast's message size limits.
pub fn data_client(connection: Connection) -> DataServiceClient<Connection> {
    DataServiceClient::new(connection)
        .max_decoding_message_size(limits::MESSAGE_MAX)
        .max_encoding_message_size(limits::MESSAGE_MAX)
}

fn concat_ids(ids: &[ChunkId]) -> Bytes {
    ids.iter().flat_map(|id| id.0).collect::<Vec<u8>>().into()
}

impl Remote for GrpcRemote {
    fn known(&self, ids: &[ChunkId]) -> Result<Vec<bool>> {
        if self.nothing_known {
            return Ok(vec![false; ids.len()]);
        }
        let mut all = Vec::with_capacity(ids.len());
        for ids in ids.chunks(limits::IDS_PER_QUERY) {
            let request = QueryRequest {
                session: Some(self.session.clone()),
                ids: concat_ids(ids),
            };
            let response = self.retry(async |mut client| {
                Ok(client
                    .query(request.clone())
                    .await
                    .map_err(from_status)?
                    .into_inner())
            })?;
            if response.known.len() < ids.len().div_ceil(8) {
                return Err(fault::internal("a query returned fewer results than requested"));
            }
            // The response has one bit per ID, least significant bit first.
            all.extend((0..ids.len()).map(|i| response.known[i / 8] >> (i % 8) & 1 == 1));
        }
        Ok(all)
    }

    fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Bytes>>> {
        let mut all = Vec::with_capacity(ids.len());
        for ids in ids.chunks(limits::IDS_PER_QUERY) {
            let request = FetchRequest {
                vault: self.vault.as_bytes().to_vec().into(),
                ids: concat_ids(ids),
                ..FetchRequest::default()
            };
            let blobs = self.retry(async |mut client| {
                let mut stream = client
                    .fetch(request.clone())
                    .await
                    .map_err(from_status)?
                    .into_inner();
                let mut blobs = Vec::with_capacity(ids.len());
                while let Some(message) = stream.message().await.map_err(from_status)? {
                    blobs.extend(
                        message
                            .blobs
                            .into_iter()
                            .map(|fetched| (!fetched.blob.is_empty()).then_some(fetched.blob)),
                    );
                    if blobs.len() > ids.len() {
                        break;
                    }
                }
                Ok(blobs)
            })?;
            if blobs.len() != ids.len() {
                return Err(fault::internal("a fetch returned the wrong number of blobs"));
            }
            all.extend(blobs);
        }
        Ok(all)
    }

    fn upload(&self, pack: PackId, bytes: Bytes) -> Result<()> {
        if self.upload_directly(pack, &bytes)? {
            return Ok(());
        }
        let mut is_first = true;
        self.retry(async |mut client| {
            // A retry resumes after the bytes that the controller has already received.
            let offset = match std::mem::take(&mut is_first) {
                true => 0,
                false => self.uploaded_len(&mut client, pack, bytes.len()).await?,
            };
            let header = UploadHeader {
                session: Some(self.session.clone()),
                pack: pack.as_bytes().to_vec().into(),
                len: bytes.len() as u64,
                offset: offset as u64,
            };
            let header = UploadFrame {
                body: Some(upload_frame::Body::Header(header)),
            };
            let data = throttled(bytes.slice(offset..), Arc::clone(&self.limits)).map(|data| UploadFrame {
                body: Some(upload_frame::Body::Data(data)),
            });
            let frames = futures::stream::iter([header]).chain(data);
            client.upload_pack(frames).await.map_err(from_status)?;
            Ok(())
        })
    }
}

/// Splits a pack into frames, and yields them at the rate that the bandwidth limit allows.
fn throttled(bytes: Bytes, job_limits: Arc<JobLimits>) -> impl Stream<Item = Bytes> + Send {
    futures::stream::unfold((bytes, job_limits), async |(mut bytes, job_limits)| {
        if bytes.is_empty() {
            return None;
        }
        let len = job_limits.send.piece(limits::FRAME_LEN).min(bytes.len());
        let data = bytes.split_to(len);
        job_limits.send.paid(len).await;
        Some((data, (bytes, job_limits)))
    })
}
