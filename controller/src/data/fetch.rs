//! The `Fetch` RPC: reads blobs by ID, coalescing store reads, and streams them in request order.
//!
//! A *blob* is one encrypted chunk. It may be stored in several packs; the chunk index lists these *locations*.

use super::{Data, access, wire};
use crate::{
    catalog::Queries as _,
    error::{Error, Result},
    index::{ChunkIndex, Location},
    storage::{gc::Gc, primary::Bucket},
};
use bytes::Bytes;
use futures::Stream;
use holdfast_core::{ChunkId, PackId, VaultId, limits};
use holdfast_net::status::to_status;
use holdfast_proto::v1 as pb;
use holdfast_repo::BlobHeader;
use holdfast_store::{ObjectName, ReadMode, Store, read_places};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::Instrument;

/// Bytes of blobs to read ahead. Large enough that adjacent blobs are read together.
const READ_AHEAD_BYTES: u64 = 8 * 1024 * 1024;
/// The same for a remote store, without and with one of `LARGE_WINDOWS`.
const SMALL_WINDOW_BYTES: u64 = 4 * 1024 * 1024;
const LARGE_WINDOW_BYTES: u64 = 16 * 1024 * 1024;
/// Limits the large windows of all calls together. No call waits for one, because a stalled client may hold it.
static LARGE_WINDOWS: Semaphore = Semaphore::const_new(8);
/// A response is sent once it holds this many bytes.
const MESSAGE_TARGET_BYTES: usize = 1024 * 1024;
/// Maximum number of responses queued for the network.
const MESSAGES_QUEUED_MAX: usize = 2;
/// A fetch of fewer bytes is answered with the blobs even if the caller accepts signed reads. Browsing a snapshot then
/// rarely needs the bucket, which the caller may be unable to reach.
const SIGNED_BYTES_MIN: u64 = 64 * 1024;
/// Encoded size of a chunk ID and pack ID pair.
const PAIR_LEN: usize = ChunkId::LEN + PackId::LEN;
/// Maximum number of pairs in a request's `avoid` list: a few per ID.
const AVOID_MAX: usize = 8 * limits::IDS_PER_QUERY;

type Sender = mpsc::Sender<Result<pb::FetchResponse, Status>>;

impl Data {
    pub(super) fn fetch_blobs(
        &self,
        reader: &access::Reader,
        request: pb::FetchRequest,
    ) -> Result<impl Stream<Item = Result<pb::FetchResponse, Status>> + use<>> {
        let vault: VaultId = wire::id(&request.vault)?;
        let view = self.parts.catalog.view();
        if !reader.may_read(&view, vault)? {
            return Err(Error::denied("permission to read this vault is denied"));
        }
        if view.vault(vault)?.is_none() {
            return Err(Error::not_found(format!("there is no vault {vault}")));
        }
        let avoid = parse_avoid_list(&request.avoid)?;
        let suspects: HashSet<PackId> = avoid.iter().map(|(_, pack)| *pack).collect();
        let is_primary = request.only_store.is_empty();
        let reads_store_directly = request.read_here[..] == self.parts.store.id().as_bytes()[..];
        let may_sign = request.accepts_signed_reads
            && is_primary
            && avoid.is_empty()
            && !(request.nodes_only_header || request.only_stored);
        let mut lost_packs = HashSet::new();
        if request.only_stored && is_primary {
            let damaged = view.damaged_packs(Some(vault))?.into_iter();
            lost_packs.extend(damaged.filter(|damage| damage.is_traced).map(|damage| damage.id));
        }
        let mut fetch = Fetch {
            lost_packs,
            gc: self.gc.clone().filter(|_| is_primary),
            signer: self.primary_bucket()?.filter(|_| may_sign).cloned(),
            is_primary,
            store: Arc::clone(&self.parts.store),
            index: Arc::clone(&self.parts.index),
            vault,
            ids: wire::chunk_ids(&request.ids)?,
            avoid,
            only_headers: request.nodes_only_header,
            only_stored: request.only_stored,
            is_tree_level: request.is_tree_level,
            only_locations: is_primary && reads_store_directly,
        };
        for pack in suspects {
            // The client has found a blob of this pack damaged. The controller cannot see that itself, because it
            // cannot decrypt.
            fetch.suspect(pack);
        }
        let (sender, receiver) = mpsc::channel(MESSAGES_QUEUED_MAX);
        let (data, only_store) = (self.clone(), request.only_store);
        tokio::spawn(
            async move {
                let outcome = async {
                    if !is_primary {
                        fetch.store = data.secondary_store(&only_store).await?;
                    }
                    fetch.run(&sender).await
                };
                if let Err(error) = outcome.await {
                    // If the client has disconnected, the error can be dropped.
                    let _ = sender.send(Err(to_status(error))).await;
                }
            }
            .in_current_span(),
        );
        Ok(ReceiverStream::new(receiver))
    }
}

fn parse_avoid_list(bytes: &Bytes) -> Result<HashSet<(ChunkId, PackId)>> {
    let (pairs, rest) = bytes.as_chunks::<PAIR_LEN>();
    if !rest.is_empty() || pairs.len() > AVOID_MAX {
        return Err(Error::invalid(format!(
            "the list of copies to avoid must contain at most {AVOID_MAX} pairs of {PAIR_LEN} bytes"
        )));
    }
    let to_array = |bytes: &[u8]| {
        let mut array = [0; 32];
        array.copy_from_slice(bytes);
        array
    };
    Ok(pairs
        .iter()
        .map(|pair| (ChunkId(to_array(&pair[..32])), PackId(to_array(&pair[32..]))))
        .collect())
}

/// One `Fetch` request in progress.
struct Fetch {
    store: Arc<dyn Store>,
    /// False if `store` is a secondary store, whose damage says nothing about the primary store.
    is_primary: bool,
    index: Arc<ChunkIndex>,
    /// Repairs the primary store.
    gc: Option<Gc>,
    vault: VaultId,
    ids: Vec<ChunkId>,
    /// Copies of blobs that the client has already found damaged.
    avoid: HashSet<(ChunkId, PackId)>,
    /// Return only the header of each blob.
    only_headers: bool,
    /// Return only locations, because the caller reads the store directly.
    only_locations: bool,
    /// The caller asks only whether the blobs are stored.
    only_stored: bool,
    /// Packs whose intact chunks a repair has copied, so that a chunk without another location is lost. Set only with
    /// `only_stored`.
    lost_packs: HashSet<PackId>,
    /// See [`ReadMode::TreeLevel`].
    is_tree_level: bool,
    /// The primary bucket, if the caller may read it through signed URLs.
    signer: Option<Bucket>,
}

impl Fetch {
    /// Marks a pack of the primary store for examination.
    fn suspect(&self, pack: PackId) {
        if self.is_primary {
            self.index.suspect(pack);
        }
    }

    async fn run(&self, sender: &Sender) -> Result<()> {
        let is_remote = self.store.directory().is_none();
        if self.ids.is_empty() && is_remote {
            let response = pb::FetchResponse {
                is_remote,
                ..pb::FetchResponse::default()
            };
            let _ = sender.send(Ok(response)).await;
            return Ok(());
        }
        let (vault, ids) = (self.vault, self.ids.clone());
        let mut located = self
            .index
            .blocking(move |index| locate_in_id_order(index, vault, &ids))
            .await?;
        for (id, locations) in self.ids.iter().zip(&mut located) {
            let avoided: Vec<Location> = locations
                .extract_if(.., |location| self.avoid.contains(&(*id, location.pack)))
                .collect();
            for location in &avoided {
                // An avoided location is offered again if its pack could be repaired from another store.
                if self.store.heal(&ObjectName::pack(&location.pack)).await {
                    locations.push(*location);
                }
            }
            if locations.is_empty() && !self.only_stored {
                *locations = self.locate_after_repair(*id, &avoided).await?;
            }
        }
        let mut batch = ResponseBatch::default();
        if self.only_stored {
            self.remove_absent_locations(&mut located).await?;
        }
        let is_signed = match self.sign_reads(&located).await {
            Some(response) => sender.send(Ok(response)).await.is_ok(),
            None => false,
        };
        if is_signed || self.only_locations || self.only_stored {
            for locations in located {
                let location = locations.first().map(location_to_wire);
                if !batch.push(location.unwrap_or_default(), sender).await {
                    return Ok(());
                }
            }
            batch.flush(sender).await;
            return Ok(());
        }
        let is_large = is_remote && first_len(&located) > SMALL_WINDOW_BYTES;
        let permit = is_large.then(|| LARGE_WINDOWS.try_acquire().ok()).flatten();
        let window_bytes = match permit {
            Some(_) => LARGE_WINDOW_BYTES,
            None if is_remote => SMALL_WINDOW_BYTES,
            None => READ_AHEAD_BYTES,
        };
        // Each window has at least one blob.
        let mut start = 0;
        while start < self.ids.len() {
            let mut end = start;
            let mut bytes = 0;
            while end < self.ids.len() && (end == start || bytes < window_bytes) {
                bytes += located[end].first().map_or(0, |location| u64::from(location.len));
                end += 1;
            }
            for blob in self
                .read_window(&self.ids[start..end], &located[start..end])
                .await?
            {
                if !batch.push(blob, sender).await {
                    return Ok(());
                }
            }
            start = end;
        }
        batch.flush(sender).await;
        Ok(())
    }

    /// Returns a response with the signed URLs for each ID's first location, if the caller should read them itself. The
    /// index locates only packs of the requested vault.
    async fn sign_reads(&self, located: &[Vec<Location>]) -> Option<pb::FetchResponse> {
        let signer = self.signer.as_ref()?;
        let first_locations = located.iter().filter_map(|locations| locations.first());
        let packs: HashSet<PackId> = first_locations.map(|location| location.pack).collect();
        // The controller repairs a damaged pack, or reads another copy.
        if first_len(located) < SIGNED_BYTES_MIN || packs.iter().any(|pack| self.index.is_damaged(*pack)) {
            return None;
        }
        let reads = signer.sign_reads(&Vec::from_iter(packs)).await?;
        let signed_reads = reads.urls.into_iter().map(|(pack, url)| pb::SignedRead {
            pack: Bytes::copy_from_slice(pack.as_bytes()),
            url,
        });
        Some(pb::FetchResponse {
            signed_reads: signed_reads.collect(),
            ca: reads.ca,
            ..pb::FetchResponse::default()
        })
    }

    /// Removes the locations that the store lacks. The index does not know about lost or truncated packs.
    async fn remove_absent_locations(&self, located: &mut [Vec<Location>]) -> Result<()> {
        for locations in &mut *located {
            locations.retain(|location| !self.lost_packs.contains(&location.pack));
        }
        // Start with the length that each pack needs, then lower it to the stored length if the pack is too short.
        let mut usable_lens: HashMap<PackId, u64> = HashMap::new();
        for location in located.iter().flatten() {
            let needed = usable_lens.entry(location.pack).or_default();
            *needed = (u64::from(location.offset) + u64::from(location.len)).max(*needed);
        }
        for (pack, len) in &mut usable_lens {
            let name = ObjectName::pack(pack);
            let stored_len = self.store.head(&name).await;
            let is_long_enough = matches!(stored_len, Ok(Some(stored_len)) if stored_len >= *len);
            if !is_long_enough && !self.store.heal(&name).await {
                *len = match stored_len {
                    Err(error) if error.is_unreadable() => 0,
                    stored_len => stored_len?.unwrap_or(0),
                };
            }
        }
        for locations in located {
            locations.retain(|location| {
                usable_lens[&location.pack] >= u64::from(location.offset) + u64::from(location.len)
            });
        }
        Ok(())
    }

    /// Reads each ID from its first location, and falls back to the others if that blob is missing or damaged.
    async fn read_window(&self, ids: &[ChunkId], located: &[Vec<Location>]) -> Result<Vec<pb::FetchedBlob>> {
        let first_locations: Vec<(usize, Location)> = located
            .iter()
            .enumerate()
            .filter_map(|(index, locations)| Some((index, *locations.first()?)))
            .collect();
        let locations: Vec<Location> = first_locations.iter().map(|(_, location)| *location).collect();
        let mode = ReadMode::of(&*self.store, self.is_tree_level);
        let read = mode.read(&*self.store, &locations).await?;
        let mut blobs = vec![pb::FetchedBlob::default(); ids.len()];
        for ((index, location), bytes) in first_locations.into_iter().zip(read) {
            blobs[index] = match bytes.map(|bytes| self.check_header(ids[index], bytes)) {
                Some((bytes, true)) => blob_to_wire(bytes, location),
                damaged => {
                    self.suspect(location.pack);
                    self.read_fallback(
                        ids[index],
                        &located[index],
                        damaged.map(|(bytes, _)| (bytes, location)),
                    )
                    .await?
                }
            };
        }
        Ok(blobs)
    }

    /// Tries the locations after the first, and then those that a repair provides. If none is intact, returns damaged
    /// bytes rather than nothing: the client's own check then reports the damage, which "not stored" would hide.
    async fn read_fallback(
        &self,
        id: ChunkId,
        locations: &[Location],
        mut damaged: Option<(Bytes, Location)>,
    ) -> Result<pb::FetchedBlob> {
        let mut intact = self.read_any(id, &locations[1..], &mut damaged).await?;
        if intact.is_none() {
            let repaired = self.locate_after_repair(id, locations).await?;
            intact = self.read_any(id, &repaired, &mut damaged).await?;
        }
        Ok(intact
            .or(damaged)
            .map(|(bytes, location)| blob_to_wire(bytes, location))
            .unwrap_or_default())
    }

    /// Returns the first copy whose header is intact. `damaged` receives the first other one.
    async fn read_any(
        &self,
        id: ChunkId,
        locations: &[Location],
        damaged: &mut Option<(Bytes, Location)>,
    ) -> Result<Option<(Bytes, Location)>> {
        for location in locations {
            let read = read_places(&*self.store, &[*location]).await?.pop().flatten();
            match read.map(|bytes| self.check_header(id, bytes)) {
                Some((bytes, true)) => return Ok(Some((bytes, *location))),
                Some((bytes, false)) if damaged.is_none() => *damaged = Some((bytes, *location)),
                _ => {}
            }
            self.suspect(location.pack);
        }
        Ok(None)
    }

    /// Repairs a chunk whose copies have all `failed`, and returns its locations that the client does not avoid.
    async fn locate_after_repair(&self, id: ChunkId, failed: &[Location]) -> Result<Vec<Location>> {
        let Some(gc) = &self.gc else { return Ok(Vec::new()) };
        let vault = self.vault;
        let packs: Vec<PackId> = failed.iter().map(|location| location.pack).collect();
        if let Err(error) = Box::pin(gc.repair_for_reader(vault, &packs)).await {
            tracing::warn!(chunk = %id, %error, "cannot repair a chunk that a restore needs");
        }
        let located = self
            .index
            .blocking(move |index| index.locate(vault, &[id]))
            .await?;
        let mut locations = located.concat();
        locations.retain(|location| !self.avoid.contains(&(id, location.pack)));
        Ok(locations)
    }

    /// Returns the part of a blob to send, and whether its header matches `id` and the blob's length.
    fn check_header(&self, id: ChunkId, bytes: Bytes) -> (Bytes, bool) {
        match BlobHeader::decode(&bytes) {
            Ok(header) if header.id == id && header.blob_len() == bytes.len() => {
                let len = if self.only_headers {
                    header.encoded_len()
                } else {
                    bytes.len()
                };
                (bytes.slice(..len), true)
            }
            _ => (bytes, false),
        }
    }
}

/// Like [`ChunkIndex::locate`]. Lookups in request order would get slower as the index outgrows the processor's caches.
fn locate_in_id_order(index: &ChunkIndex, vault: VaultId, ids: &[ChunkId]) -> Result<Vec<Vec<Location>>> {
    let mut order: Vec<usize> = (0..ids.len()).collect();
    order.sort_unstable_by_key(|at| &ids[*at]);
    let sorted: Vec<ChunkId> = order.iter().map(|at| ids[*at]).collect();
    let mut located = vec![Vec::new(); ids.len()];
    for (at, locations) in order.into_iter().zip(index.locate(vault, &sorted)?) {
        located[at] = locations;
    }
    Ok(located)
}

/// The total length of each ID's first location.
fn first_len(located: &[Vec<Location>]) -> u64 {
    let first_locations = located.iter().filter_map(|locations| locations.first());
    first_locations.map(|location| u64::from(location.len)).sum()
}

fn blob_to_wire(blob: Bytes, location: Location) -> pb::FetchedBlob {
    pb::FetchedBlob {
        blob,
        pack: Bytes::copy_from_slice(location.pack.as_bytes()),
        ..pb::FetchedBlob::default()
    }
}

fn location_to_wire(location: &Location) -> pb::FetchedBlob {
    pb::FetchedBlob {
        blob: Bytes::new(),
        pack: Bytes::copy_from_slice(location.pack.as_bytes()),
        offset: location.offset,
        len: location.len,
    }
}

/// The blobs of the next response message.
#[derive(Default)]
struct ResponseBatch {
    blobs: Vec<pb::FetchedBlob>,
    len: usize,
}

impl ResponseBatch {
    /// Adds a blob, and sends the batch if it is full. Returns `false` if the client has disconnected.
    async fn push(&mut self, blob: pb::FetchedBlob, sender: &Sender) -> bool {
        self.len += blob.blob.len() + blob.pack.len();
        self.blobs.push(blob);
        self.len < MESSAGE_TARGET_BYTES || self.flush(sender).await
    }

    async fn flush(&mut self, sender: &Sender) -> bool {
        self.len = 0;
        let blobs = std::mem::take(&mut self.blobs);
        let response = pb::FetchResponse {
            blobs,
            ..pb::FetchResponse::default()
        };
        response.blobs.is_empty() || sender.send(Ok(response)).await.is_ok()
    }
}
