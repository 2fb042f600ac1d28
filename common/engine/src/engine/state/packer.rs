//! Collects blobs in two open packs, one for data and one for nodes, and passes full packs to the upload threads.

use crate::{
    engine::stats::{Stats, add},
    remote::Remote,
};
use bytes::Bytes;
use holdfast_core::{Result, VaultId, limits};
use holdfast_repo::{PackWriter, SealedBlob};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;

/// Node packs are closed at a smaller size, because a small run has few nodes and an open pack occupies memory.
const NODE_PACK_TARGET: usize = limits::PACK_TARGET / 4;
/// The number of data pack buffers: one for each upload in flight, and one for the open pack.
const PACK_BUFFERS: usize = limits::UPLOADS_IN_FLIGHT + 1;

/// Collects blobs into packs. Workers continue while full packs are uploaded. A worker that fills a pack waits if the
/// maximum number of uploads is in flight, so a slow network slows the readers instead of filling memory.
pub(crate) struct Packer {
    vault: VaultId,
    data: Mutex<PackWriter>,
    nodes: Mutex<PackWriter>,
    /// The buffers of uploaded data packs, for reuse. Allocating such large buffers for each pack would fragment the
    /// heap.
    spares: Mutex<Vec<Vec<u8>>>,
    uploads: Mutex<UploadQueue>,
    changed: Condvar,
}

/// The queue of full packs.
#[derive(Default)]
struct UploadQueue {
    waiting: VecDeque<Pack>,
    /// The number of packs that are queued or being uploaded; at most [`limits::UPLOADS_IN_FLIGHT`].
    in_flight: usize,
    /// No more packs will be added.
    closed: bool,
    /// The run has failed: queued packs are dropped, and no thread waits any longer.
    stopped: bool,
}

struct Pack {
    writer: PackWriter,
    /// Whether the buffer is reused after the upload. Only those of data packs are.
    is_pooled: bool,
}

impl Packer {
    pub fn new(vault: VaultId) -> Self {
        Self {
            vault,
            data: Mutex::new(PackWriter::new(vault, Vec::new())),
            nodes: Mutex::new(PackWriter::new(vault, Vec::new())),
            spares: Mutex::new(Vec::with_capacity(PACK_BUFFERS)),
            uploads: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Adds a blob, and queues its pack for upload if the pack is now full.
    pub fn push(&self, blob: &SealedBlob<'_>) {
        let is_node = blob.header.kind.is_node();
        let mut open_pack = if is_node {
            self.nodes.lock()
        } else {
            self.data.lock()
        };
        if open_pack.is_empty() && !is_node {
            if let Some(spare) = self.spares.lock().pop() {
                *open_pack = PackWriter::new(self.vault, spare);
            }
            open_pack.reserve(limits::PACK_TARGET + limits::CHUNK_MAX);
        }
        open_pack.push(blob);
        if open_pack.is_full() || (is_node && open_pack.len() >= NODE_PACK_TARGET) {
            // Keep the lock while queueing, so that no worker fills the next pack before this one is accepted.
            self.enqueue(&mut open_pack, !is_node);
        }
    }

    /// Queues the remaining packs after the last blob. The upload threads exit once they have sent them.
    pub fn close(&self) {
        for (open_pack, is_pooled) in [(&self.data, true), (&self.nodes, false)] {
            let mut open_pack = open_pack.lock();
            if !open_pack.is_empty() {
                self.enqueue(&mut open_pack, is_pooled);
            }
        }
        self.uploads.lock().closed = true;
        self.changed.notify_all();
    }

    /// Moves the content of `open_pack` to the upload queue. Blocks while the queue is full.
    fn enqueue(&self, open_pack: &mut PackWriter, is_pooled: bool) {
        let mut uploads = self.uploads.lock();
        while uploads.in_flight >= limits::UPLOADS_IN_FLIGHT && !uploads.stopped {
            self.changed.wait(&mut uploads);
        }
        let writer = std::mem::replace(open_pack, PackWriter::new(self.vault, Vec::new()));
        if uploads.stopped {
            return;
        }
        uploads.in_flight += 1;
        uploads.waiting.push_back(Pack { writer, is_pooled });
        drop(uploads);
        self.changed.notify_all();
    }

    /// Wakes all waiting threads so that they exit.
    pub fn stop(&self) {
        self.uploads.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Passes each full pack to `send` until the packer is closed. `send` returns the pack's bytes, unless it has failed.
    pub fn send_all(&self, send: impl Fn(PackWriter) -> Option<Bytes>) {
        while let Some(Pack { writer, is_pooled }) = self.next_pack() {
            // A buffer with no other references is reused without copying.
            if let Some(bytes) = send(writer).filter(|bytes| is_pooled && bytes.is_unique()) {
                self.recycle_buffer(Vec::from(bytes));
            }
            self.finish_upload();
        }
    }

    /// Waits for the next pack to upload. Returns `None` if the upload thread should exit.
    fn next_pack(&self) -> Option<Pack> {
        let mut uploads = self.uploads.lock();
        loop {
            if uploads.stopped {
                return None;
            }
            if let Some(pack) = uploads.waiting.pop_front() {
                return Some(pack);
            }
            if uploads.closed {
                return None;
            }
            self.changed.wait(&mut uploads);
        }
    }

    fn finish_upload(&self) {
        self.uploads.lock().in_flight -= 1;
        self.changed.notify_all();
    }

    fn recycle_buffer(&self, buffer: Vec<u8>) {
        let mut spares = self.spares.lock();
        if spares.len() < PACK_BUFFERS {
            spares.push(buffer);
        }
    }
}

/// Uploads a pack and returns its bytes.
pub(crate) fn send(pack: PackWriter, remote: &dyn Remote, stats: &Stats) -> Result<Bytes> {
    let (id, bytes) = pack.finish();
    tracing::debug!(target: "holdfast::phase", phase = "upload", pack = %id, len = bytes.len());
    let len = bytes.len() as u64;
    let bytes = Bytes::from(bytes);
    remote.upload(id, bytes.clone())?;
    add(&stats.bytes_stored, len);
    add(&stats.packs, 1);
    Ok(bytes)
}
