//! Fetches blobs from controllers, or directly from the primary store: a directory on this host, or a bucket for which
//! the controller signs URLs.
//!
//! Direct reads are safe, because every blob is verified when it is opened. They avoid two sockets and their
//! encryption, which cost as much as decompression.

use super::{BlobSource, Fetched, Interruption};
use crate::{RestoreError, Result, bounds::CALLS_IN_FLIGHT};
use async_trait::async_trait;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use holdfast_core::{
    ChunkId, Fault, PackId, SnapshotId, VaultId,
    limits::{IDS_PER_QUERY, INTERRUPTION_MAX, MESSAGE_MAX},
};
use holdfast_net::{
    client::Connection,
    retry::{Backoff, across_failover},
    status::from_status,
};
use holdfast_proto::v1::{self, data_service_client::DataServiceClient};
use holdfast_repo::{BlobHeader, blob::BLOB_MAX};
use holdfast_store::{
    DirStore, DirectClient, Location, ObjectName, ReadMode, SignedReads, Store, StoreError, read_places,
};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use std::{
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

/// Maximum delay between retries of a fetch. It is short because an operator is waiting for the restore.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// Failures are reported as an outage once they have lasted this long.
const OUTAGE_AFTER: Duration = Duration::from_secs(20);
/// Maximum number of announced locations that are remembered. They take about 2 MiB, and cover 16 GiB of content.
const ANNOUNCED_MAX: usize = 16 * 1024;

/// Fetches the blobs of one vault from controllers, using several connections in rotation.
pub struct GrpcSource {
    clients: Vec<DataServiceClient<Connection>>,
    next_client: AtomicUsize,
    vault: VaultId,
    /// How long the controllers may be unreachable before a fetch fails.
    outage_max: Duration,
    interruption: Interruption,
    /// The start and the latest message of the failures since the last call that succeeded.
    failures: Mutex<Option<(Instant, String)>>,
    local_store: Option<DirStore>,
    /// Set once the local store has failed. From then on, all blobs come from the controllers.
    local_store_failed: AtomicBool,
    /// Set once a read from the local store has succeeded.
    local_store_readable: AtomicBool,
    /// The locations of announced blobs in the local store. They may be outdated.
    announced: OnceLock<Cache<ChunkId, Location>>,
    /// The only secondary store that controllers may read; empty: any store.
    only_store: String,
}

/// A controller's answer for one ID.
enum Answer {
    Blob(Fetched),
    /// The blob's location in the primary store.
    Located(Location),
    Absent,
}

impl GrpcSource {
    /// Creates a source that uses these connections (see `holdfast_net::client::connect_pool`).
    pub fn new(connections: Vec<Connection>, vault: VaultId) -> Result<Self> {
        if connections.is_empty() {
            return Err(RestoreError::Invalid("a source needs at least one connection"));
        }
        let clients = connections
            .into_iter()
            .map(|connection| DataServiceClient::new(connection).max_decoding_message_size(MESSAGE_MAX))
            .collect();
        Ok(Self {
            clients,
            next_client: AtomicUsize::new(0),
            vault,
            outage_max: INTERRUPTION_MAX,
            interruption: Interruption::default(),
            failures: Mutex::default(),
            local_store: None,
            local_store_failed: AtomicBool::new(false),
            local_store_readable: AtomicBool::new(false),
            announced: OnceLock::new(),
            only_store: String::new(),
        })
    }

    /// Controllers read only this secondary store and never fall back to another. An empty name allows any store.
    #[must_use]
    pub fn only_from(mut self, store: &str) -> Self {
        store.clone_into(&mut self.only_store);
        self
    }

    /// Sets how long the controllers may be unreachable before a fetch fails.
    #[must_use]
    pub fn within(mut self, interruption: Duration) -> Self {
        self.outage_max = interruption;
        self
    }

    /// Lets `interruption` end the fetches and their retries.
    #[must_use]
    pub fn until(mut self, interruption: &Interruption) -> Self {
        self.interruption = interruption.clone();
        self
    }

    /// Reads the controller's store directly if it is on this host and accessible. The ID in the store's marker
    /// confirms that it is the same store.
    #[must_use]
    pub fn reading(mut self, store: Option<&v1::LocalStore>) -> Self {
        self.local_store = store.and_then(|reported| {
            let found = DirStore::open_read_only(Path::new(&reported.directory)).ok()?;
            (found.id().as_bytes()[..] == reported.id[..]).then_some(found)
        });
        tracing::debug!(directly = self.local_store.is_some(), "chose the source of blobs");
        self
    }

    /// Fetches a snapshot's root object and the location of the controller's store. The root is untrusted until it has
    /// been opened.
    pub async fn root(
        connection: Connection,
        snapshot: SnapshotId,
    ) -> Result<(Bytes, Option<v1::LocalStore>)> {
        Self::root_from(connection, snapshot, "").await
    }

    /// As [`Self::root`], with the restriction of [`Self::only_from`].
    pub async fn root_from(
        connection: Connection,
        snapshot: SnapshotId,
        store: &str,
    ) -> Result<(Bytes, Option<v1::LocalStore>)> {
        let request = v1::GetRootRequest {
            snapshot: Bytes::copy_from_slice(snapshot.as_bytes()),
            only_store: store.to_owned(),
            marks_in_use: false,
        };
        let client = DataServiceClient::new(connection).max_decoding_message_size(MESSAGE_MAX);
        let answer = across_failover(|| async { client.clone().get_root(request.clone()).await })
            .await
            .map_err(RestoreError::Fetch)?;
        Ok((answer.root, answer.store))
    }

    fn client(&self) -> DataServiceClient<Connection> {
        let turn = self.next_client.fetch_add(1, Ordering::Relaxed);
        self.clients[turn % self.clients.len()].clone()
    }

    /// Fetches one batch of blobs, with retries. `avoid` holds pairs of a chunk ID and a pack ID whose copies must not
    /// be used.
    async fn fetch_batch(
        &self,
        ids: &[ChunkId],
        avoid: &Bytes,
        bytes_max: usize,
    ) -> Result<Vec<Option<Fetched>>> {
        self.retry(|| self.fetch_batch_once(ids, avoid, bytes_max, ReadMode::Remote))
            .await
    }

    /// Runs a call, and retries it for a limited time while the controllers are unreachable.
    async fn retry<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> Result<T> {
        // The limit counts from the first failure, so that a slow call is also retried.
        let mut backoff = None;
        loop {
            match self.interruption.run(call()).await {
                Err(RestoreError::Fetch(fault)) => {
                    self.record_failure(&fault);
                    let backoff = backoff
                        .get_or_insert_with(|| Backoff::within(self.outage_max).at_most(RETRY_DELAY_MAX));
                    if !self.interruption.run(backoff.retry_after(&fault).map(Ok)).await? {
                        return Err(RestoreError::Fetch(fault));
                    }
                    tracing::warn!(error = %fault, "a fetch failed; retrying");
                }
                outcome => {
                    *self.failures.lock() = None;
                    return outcome;
                }
            }
        }
    }

    fn record_failure(&self, fault: &Fault) {
        let mut failures = self.failures.lock();
        let since = failures.take().map_or_else(Instant::now, |(since, _)| since);
        *failures = Some((since, fault.to_string()));
    }

    async fn fetch_batch_once(
        &self,
        ids: &[ChunkId],
        avoid: &Bytes,
        bytes_max: usize,
        mode: ReadMode,
    ) -> Result<Vec<Option<Fetched>>> {
        let local = self.usable_local_store().filter(|_| avoid.is_empty());
        if let Some(store) = local
            && let Some(blobs) = self.read_announced(store, ids, bytes_max).await
        {
            return Ok(blobs);
        }
        let request = v1::FetchRequest {
            avoid: avoid.clone(),
            read_here: local.map_or_else(Bytes::new, |store| Bytes::copy_from_slice(store.id().as_bytes())),
            accepts_signed_reads: !DirectClient::shared().is_paused(),
            is_tree_level: mode == ReadMode::TreeLevel,
            ..self.request(ids)
        };
        let (answers, signed) = self.receive_answers(request, bytes_max).await?;
        let locations: Vec<Location> = answers.iter().filter_map(Answer::location).collect();
        let read = match local {
            _ if locations.is_empty() => None,
            Some(store) if signed.urls.is_empty() => self.try_local(store, &locations).await,
            _ => DirectClient::shared().read_as(&signed, &locations, mode).await,
        };
        self.resolve(ids, answers, read.unwrap_or_default()).await
    }

    fn usable_local_store(&self) -> Option<&DirStore> {
        let has_failed = self.local_store_failed.load(Ordering::Relaxed);
        self.local_store.as_ref().filter(|_| !has_failed)
    }

    /// Reads blobs without asking the controllers. Returns `None` unless all are at their announced locations; garbage
    /// collection may have moved them.
    async fn read_announced(
        &self,
        store: &DirStore,
        ids: &[ChunkId],
        bytes_max: usize,
    ) -> Option<Vec<Option<Fetched>>> {
        let announced = self.announced.get()?;
        let locations: Vec<Location> = ids.iter().map(|id| announced.get(id)).collect::<Option<_>>()?;
        if locations
            .iter()
            .map(|location| location.len as usize)
            .sum::<usize>()
            > bytes_max
        {
            return None;
        }
        let mut blobs = Vec::with_capacity(ids.len());
        for (id, Location { pack, offset, len }) in ids.iter().zip(locations) {
            let name = ObjectName::pack(&pack);
            match store.get_range(&name, offset.into(), len as usize).await {
                Ok(blob) if header_matches(*id, &blob) => blobs.push(Some((blob, Some(pack)))),
                _ => {
                    announced.remove(id);
                    return None;
                }
            }
        }
        Some(blobs)
    }

    /// A request for the blobs themselves.
    fn request(&self, ids: &[ChunkId]) -> v1::FetchRequest {
        v1::FetchRequest {
            vault: Bytes::copy_from_slice(self.vault.as_bytes()),
            ids: concat(ids),
            only_store: self.only_store.clone(),
            ..v1::FetchRequest::default()
        }
    }

    /// A request for the locations of those blobs that are stored.
    fn location_request(&self, ids: &[ChunkId]) -> v1::FetchRequest {
        v1::FetchRequest {
            only_stored: true,
            // A fallback for controllers that do not support `only_stored`.
            nodes_only_header: true,
            ..self.request(ids)
        }
    }

    /// Sends a request and collects one answer per ID, and the signed URLs. Blobs that exceed `bytes_max` in total
    /// count as absent, also if only their location is given.
    async fn receive_answers(
        &self,
        request: v1::FetchRequest,
        bytes_max: usize,
    ) -> Result<(Vec<Answer>, SignedReads)> {
        let (count, accepts_signed) = (request.ids.len() / ChunkId::LEN, request.accepts_signed_reads);
        let mut wants_locations = request.only_stored || !request.read_here.is_empty();
        let mut signed = SignedReads::default();
        let fetch_error = |status: tonic::Status| RestoreError::Fetch(from_status(&status));
        let fetch_from = |first: usize| {
            let (mut client, mut request) = (self.client(), request.clone());
            request.ids = request.ids.slice(first * ChunkId::LEN..);
            async move { client.fetch(request).await.map_err(fetch_error) }
        };
        let mut first = 0;
        let mut stream = fetch_from(first).await?.into_inner();
        let mut answers = Vec::with_capacity(count);
        let mut remaining = bytes_max;
        while let Some(message) = stream.message().await.transpose() {
            // A stream that breaks after it has made progress is continued, so that a batch can outlast a connection.
            if message.is_err() && first < answers.len() && answers.len() < count && signed.urls.is_empty() {
                first = answers.len();
                stream = fetch_from(first).await?.into_inner();
                continue;
            }
            let message = message.map_err(fetch_error)?;
            if message.blobs.len() > count - answers.len() {
                return Err(RestoreError::Protocol("more blobs than ids"));
            }
            if accepts_signed && !message.signed_reads.is_empty() {
                let urls = message.signed_reads.into_iter();
                let urls = urls.filter_map(|read| Some((PackId::try_from(&read.pack[..]).ok()?, read.url)));
                (signed.urls, signed.ca, wants_locations) = (urls.collect(), message.ca, true);
            }
            for fetched in message.blobs {
                let (answer, len) = Answer::of(fetched, wants_locations);
                if len > BLOB_MAX {
                    return Err(RestoreError::Protocol("a blob exceeds the maximum length"));
                }
                if len <= remaining {
                    remaining -= len;
                    answers.push(answer);
                } else {
                    answers.push(Answer::Absent);
                }
            }
        }
        if answers.len() == count {
            Ok((answers, signed))
        } else {
            // The stream ended early, for example because the controller stopped. Another one may answer in full.
            Err(RestoreError::Fetch(Fault::new(
                holdfast_core::ErrorKind::Unavailable,
                "the controller's answer ended early",
            )))
        }
    }

    /// Reads blobs from the local store. A user who can open the store may still be denied its packs. So until a read
    /// has succeeded, this first reads one byte, and returns a denial as one error for the whole batch.
    async fn read_local(
        &self,
        store: &DirStore,
        locations: &[Location],
    ) -> std::result::Result<Vec<Option<Bytes>>, StoreError> {
        if let Some(first) = locations.first()
            && !self.local_store_readable.load(Ordering::Relaxed)
        {
            match store
                .get_range(&ObjectName::pack(&first.pack), u64::from(first.offset), 1)
                .await
            {
                Ok(_) => self.local_store_readable.store(true, Ordering::Relaxed),
                Err(error) if error.is_denied() => return Err(error),
                Err(_) => {}
            }
        }
        read_places(store, locations).await
    }

    /// Reads blobs from the local store, or stops using it if that fails.
    async fn try_local(&self, store: &DirStore, locations: &[Location]) -> Option<Vec<Option<Bytes>>> {
        let blobs = self.read_local(store, locations).await.inspect_err(|error| {
            if error.is_denied() {
                tracing::debug!(%error, "this user may not read the local store");
            } else {
                tracing::warn!(%error, "cannot read the local store; fetching all data from the controllers");
            }
            self.local_store_failed.store(true, Ordering::Relaxed);
        });
        blobs.ok()
    }

    /// Resolves the answers with the bytes that were `read` at their locations. Blobs that were not read or are wrong are
    /// requested from the controllers, which look for another copy.
    async fn resolve(
        &self,
        ids: &[ChunkId],
        answers: Vec<Answer>,
        read: Vec<Option<Bytes>>,
    ) -> Result<Vec<Option<Fetched>>> {
        let mut read = read.into_iter();
        let mut blobs = Vec::with_capacity(ids.len());
        let (mut failed_indexes, mut failed_bytes) = (Vec::new(), 0);
        for (answer, id) in answers.into_iter().zip(ids) {
            let Answer::Located(location) = answer else {
                blobs.push(answer.into_blob());
                continue;
            };
            let blob = read.next().flatten().filter(|blob| header_matches(*id, blob));
            if blob.is_none() {
                failed_indexes.push(blobs.len());
                failed_bytes += location.len as usize;
            }
            blobs.push(blob.map(|blob| (blob, Some(location.pack))));
        }
        let failed_ids: Vec<ChunkId> = failed_indexes.iter().map(|index| ids[*index]).collect();
        if !failed_ids.is_empty() {
            // Accept no more bytes than were budgeted for these blobs.
            let (found, _) = self
                .receive_answers(self.request(&failed_ids), failed_bytes)
                .await?;
            for (index, answer) in failed_indexes.into_iter().zip(found) {
                blobs[index] = answer.into_blob();
            }
        }
        Ok(blobs)
    }
}

impl Answer {
    /// Converts a reply, and returns the blob's length. A location is accepted only if locations were requested.
    fn of(fetched: v1::FetchedBlob, wants_locations: bool) -> (Self, usize) {
        let pack = PackId::try_from(&fetched.pack[..]).ok();
        match pack {
            _ if !fetched.blob.is_empty() => {
                let len = fetched.blob.len();
                (Self::Blob((fetched.blob, pack)), len)
            }
            Some(pack) if wants_locations && fetched.len > 0 => {
                let location = Location {
                    pack,
                    offset: fetched.offset,
                    len: fetched.len,
                };
                (Self::Located(location), fetched.len as usize)
            }
            _ => (Self::Absent, 0),
        }
    }

    fn into_blob(self) -> Option<Fetched> {
        match self {
            Self::Blob(fetched) => Some(fetched),
            Self::Located(_) | Self::Absent => None,
        }
    }

    fn location(&self) -> Option<Location> {
        match self {
            Self::Located(location) => Some(*location),
            Self::Blob(_) | Self::Absent => None,
        }
    }
}

fn concat(ids: &[ChunkId]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(ids.len() * ChunkId::LEN);
    ids.iter().for_each(|id| bytes.put_slice(id.as_bytes()));
    bytes.freeze()
}

/// Whether the blob's header has this ID and the right length. The content is verified when the blob is opened.
fn header_matches(id: ChunkId, blob: &Bytes) -> bool {
    BlobHeader::decode(blob).is_ok_and(|header| header.id == id && header.blob_len() == blob.len())
}

#[async_trait]
impl BlobSource for GrpcSource {
    fn outage(&self) -> Option<String> {
        let (since, message) = self.failures.lock().clone()?;
        (since.elapsed() >= OUTAGE_AFTER).then_some(message)
    }

    async fn announce(&self, ids: &[ChunkId]) {
        // Without a local store, each fetch needs a call anyway.
        let is_readable = self.local_store_readable.load(Ordering::Relaxed);
        if !is_readable || self.usable_local_store().is_none() {
            return;
        }
        let announced = self.announced.get_or_init(|| Cache::new(ANNOUNCED_MAX));
        for batch in ids.chunks(IDS_PER_QUERY) {
            let Ok((answers, _)) = self
                .receive_answers(self.location_request(batch), usize::MAX)
                .await
            else {
                return;
            };
            for (id, answer) in batch.iter().zip(answers) {
                if let Some(location) = answer.location() {
                    announced.insert(*id, location);
                }
            }
        }
    }

    async fn mark_in_use(&self, snapshot: SnapshotId) -> Result<()> {
        let request = v1::GetRootRequest {
            snapshot: Bytes::copy_from_slice(snapshot.as_bytes()),
            only_store: String::new(),
            marks_in_use: true,
        };
        let answer = across_failover(|| async { self.client().get_root(request.clone()).await }).await;
        if answer.map_err(RestoreError::Fetch)?.is_marked_in_use {
            return Ok(());
        }
        Err(RestoreError::Fetch(Fault::new(
            holdfast_core::ErrorKind::Unsupported,
            "this needs cluster level 6; use `holdfastctl snapshot hold` instead",
        )))
    }

    async fn missing(&self, ids: &[ChunkId]) -> Result<Vec<ChunkId>> {
        let mut missing = Vec::new();
        for batch in ids.chunks(IDS_PER_QUERY) {
            let request = self.location_request(batch);
            let (answers, _) = self
                .retry(|| self.receive_answers(request.clone(), usize::MAX))
                .await?;
            let absent = batch
                .iter()
                .zip(answers)
                .filter(|(_, answer)| matches!(answer, Answer::Absent));
            missing.extend(absent.map(|(id, _)| *id));
        }
        Ok(missing)
    }

    async fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Fetched>>> {
        if ids.len() <= IDS_PER_QUERY {
            return self.fetch_batch(ids, &Bytes::new(), usize::MAX).await;
        }
        let batches: Vec<Vec<ChunkId>> = ids.chunks(IDS_PER_QUERY).map(<[_]>::to_vec).collect();
        stream::iter(
            batches
                .into_iter()
                .map(|batch| async move { self.fetch_batch(&batch, &Bytes::new(), usize::MAX).await }),
        )
        .buffered(CALLS_IN_FLIGHT)
        .try_concat()
        .await
    }

    async fn fetch_within(&self, ids: &[ChunkId], bytes: usize) -> Result<Vec<Option<Fetched>>> {
        let mut blobs = Vec::with_capacity(ids.len());
        let mut remaining = bytes;
        for batch in ids.chunks(IDS_PER_QUERY) {
            let found = self.fetch_batch(batch, &Bytes::new(), remaining).await?;
            remaining -= found.iter().flatten().map(|(blob, _)| blob.len()).sum::<usize>();
            blobs.extend(found);
        }
        Ok(blobs)
    }

    async fn fetch_tree_level(&self, ids: &[ChunkId], bytes: usize) -> Result<Vec<Option<Fetched>>> {
        if ids.len() > IDS_PER_QUERY {
            return self.fetch_within(ids, bytes).await;
        }
        let avoid = Bytes::new();
        self.retry(|| self.fetch_batch_once(ids, &avoid, bytes, ReadMode::TreeLevel))
            .await
    }

    /// The answer only affects speed, so the call is not retried.
    async fn is_remote(&self) -> bool {
        let answer = async {
            let stream = self.client().fetch(self.request(&[])).await.ok()?;
            stream.into_inner().message().await.ok()?
        };
        self.local_store.is_none() && answer.await.is_some_and(|answer| answer.is_remote)
    }

    async fn fetch_avoiding(&self, id: ChunkId, bad: &[PackId]) -> Result<Option<Fetched>> {
        let mut avoid = BytesMut::with_capacity(bad.len() * 64);
        for pack in bad {
            avoid.put_slice(id.as_bytes());
            avoid.put_slice(pack.as_bytes());
        }
        Ok(self
            .fetch_batch(&[id], &avoid.freeze(), usize::MAX)
            .await?
            .pop()
            .flatten())
    }
}
