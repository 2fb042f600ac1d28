//! Fetches the chunks of upcoming files in large groups, and keeps those that a later file needs again.
//!
//! A backup stores each chunk where it first occurs. Without the repeated chunks, a group is therefore nearly one range
//! of a pack. The blobs are unverified, and the reader fetches any that it does not receive from here.

use super::Fetch;
use crate::{
    ChunkReader, Fetched, RestoreError, Result,
    bounds::{BLOB_OVERHEAD, GROUPS_IN_FLIGHT},
};
use bytes::Bytes;
use holdfast_core::{ChunkId, limits::IDS_PER_QUERY};
use holdfast_repo::{BlobHeader, ChunkRef, Content};
use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    sync::Arc,
};

/// Maximum stored size of the node that [`fetch_file`] follows. It is enough for the links of a full node.
const FILE_NODE_LEN: usize = 64 * 1024;

/// The chunks between a walk and its reader. They must be taken in the order in which they were planned.
pub(crate) struct BlobsAhead {
    reader: ChunkReader,
    /// The maximum size of a group of several chunks.
    group_bytes: usize,
    chunks: HashMap<ChunkId, Planned>,
    /// The group that receives new chunks.
    open: Group,
    /// Complete groups whose fetch has not started.
    waiting: VecDeque<Group>,
    in_flight: VecDeque<(Group, GroupFetch)>,
    /// The number of groups that have been received. Groups are numbered from 0.
    received: usize,
    /// The size of the blobs that are kept for another use.
    repeated_bytes: usize,
    repeated_bytes_max: usize,
}

type GroupFetch = Fetch<Vec<Option<Fetched>>>;

#[derive(Default)]
struct Group {
    ids: Vec<ChunkId>,
    /// The maximum size of the blobs.
    bytes: usize,
}

struct Planned {
    /// How often the chunk will still be taken.
    uses: usize,
    group: usize,
    blob: Option<Box<Fetched>>,
    /// The part of `repeated_bytes` that `blob` accounts for.
    kept_len: usize,
}

impl BlobsAhead {
    pub(crate) fn new(reader: &ChunkReader, group_bytes: usize, repeated_bytes_max: usize) -> Self {
        Self {
            repeated_bytes_max,
            reader: reader.clone(),
            group_bytes,
            chunks: HashMap::new(),
            open: Group::default(),
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            received: 0,
            repeated_bytes: 0,
        }
    }

    /// Adds the chunks of a file.
    pub(crate) fn plan(&mut self, chunks: &[ChunkRef]) {
        for chunk in chunks {
            if let Some(planned) = self.chunks.get_mut(&chunk.id) {
                planned.uses += 1;
                continue;
            }
            let len = chunk.len as usize + BLOB_OVERHEAD;
            if self.open.bytes + len > self.group_bytes || self.open.ids.len() == IDS_PER_QUERY {
                self.close_group();
            }
            self.open.ids.push(chunk.id);
            self.open.bytes += len;
            let planned = Planned {
                uses: 1,
                group: self.received + self.in_flight.len() + self.waiting.len(),
                blob: None,
                kept_len: 0,
            };
            self.chunks.insert(chunk.id, planned);
        }
    }

    /// Completes the open group, and starts as many fetches as allowed.
    pub(crate) fn close_group(&mut self) {
        if !self.open.ids.is_empty() {
            self.waiting.push_back(std::mem::take(&mut self.open));
        }
        self.start_fetches();
    }

    fn start_fetches(&mut self) {
        while self.in_flight.len() < GROUPS_IN_FLIGHT
            && let Some(group) = self.waiting.pop_front()
        {
            let (source, ids, bytes) = (Arc::clone(self.reader.source()), group.ids.clone(), group.bytes);
            let fetch = async move { source.fetch_within(&ids, bytes).await };
            self.in_flight
                .push_back((group, Fetch::start(&self.reader, fetch)));
        }
    }

    /// Waits for the next group.
    fn receive(&mut self) -> Result<()> {
        if self.in_flight.is_empty() {
            self.close_group();
        }
        let (group, fetch) = self.in_flight.pop_front().ok_or(RestoreError::Worker)?;
        let blobs = fetch.wait(&self.reader)?;
        self.received += 1;
        self.start_fetches();
        for (id, blob) in group.ids.iter().zip(blobs) {
            if let Some(planned) = self.chunks.get_mut(id) {
                planned.blob = blob.map(Box::new);
            }
        }
        Ok(())
    }

    /// Waits for the blobs of the next file, and returns those that are available.
    pub(crate) fn take(&mut self, chunks: &[ChunkRef]) -> Result<Vec<(ChunkId, Fetched)>> {
        let mut blobs = Vec::with_capacity(chunks.len());
        for ChunkRef { id, .. } in chunks {
            while (self.chunks.get(id)).is_some_and(|planned| planned.group >= self.received) {
                self.receive()?;
            }
            let Entry::Occupied(mut entry) = self.chunks.entry(*id) else {
                continue;
            };
            let planned = entry.get_mut();
            blobs.extend(planned.blob.as_deref().map(|blob| (*id, blob.clone())));
            planned.uses -= 1;
            if planned.uses == 0 {
                self.repeated_bytes -= entry.remove().kept_len;
            } else if planned.kept_len == 0
                && let Some((blob, pack)) = planned.blob.take().map(|blob| *blob)
                && self.repeated_bytes + blob.len() <= self.repeated_bytes_max
            {
                self.repeated_bytes += blob.len();
                planned.kept_len = blob.len();
                // A blob is a slice of a larger buffer, which must not stay in memory.
                planned.blob = Some(Box::new((Bytes::copy_from_slice(&blob), pack)));
            }
        }
        Ok(blobs)
    }
}

/// Fetches the blobs of a file that fits into memory, and returns a reader that has them.
pub(crate) async fn fetch_file(reader: &ChunkReader, content: &Content, size: usize) -> Result<ChunkReader> {
    let source = reader.source();
    let mut blobs = HashMap::new();
    let ids: Vec<ChunkId> = match content {
        Content::Inline(chunks) => chunks.iter().map(|chunk| chunk.id).collect(),
        Content::Node(id) => {
            let node = source.fetch_within(&[*id], FILE_NODE_LEN).await?.pop().flatten();
            let header = node.as_ref().and_then(|(blob, _)| BlobHeader::decode(blob).ok());
            blobs.extend(node.map(|node| (*id, node)));
            let links = header.into_iter().flat_map(|header| header.links.0);
            links.map(|link| link.id).collect()
        }
    };
    let chunks = source
        .fetch_within(&ids, size + ids.len() * BLOB_OVERHEAD)
        .await?;
    for (id, chunk) in ids.into_iter().zip(chunks) {
        blobs.extend(chunk.map(|chunk| (id, chunk)));
    }
    Ok(reader.clone().with_fetched(blobs))
}
