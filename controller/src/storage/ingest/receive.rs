//! Receives the frames of a pack, and writes, hashes and validates them as they arrive.

use super::Announced;
use crate::error::{Error, Result};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use holdfast_core::{ErrorKind, HasKind as _, PackId, VaultId};
use holdfast_repo::{
    PackDirectory,
    pack::{DIRECTORY_MAX, FIRST_EPOCH_END, HEADER_LEN, TRAILER_LEN, Trailer, first_epoch, pack_vault},
};
use holdfast_store::Upload;
use std::collections::VecDeque;

/// Bytes hashed per blocking task. Large enough to make the cost of spawning it negligible.
const HASH_BATCH: usize = 1024 * 1024;
/// Bytes at the end of a pack that are kept in memory until the pack is complete.
const TAIL_MAX: usize = DIRECTORY_MAX + TRAILER_LEN;
/// Length of the hash at the end of a pack.
const HASH_LEN: u64 = 32;

/// A complete pack whose content matches its ID.
pub struct Received {
    /// The upload, with all bytes written.
    pub upload: Box<dyn Upload>,
    /// The pack's directory.
    pub directory: PackDirectory,
    /// The key epoch of its first blob.
    pub epoch: Option<u32>,
}

/// A pack that is being received. The bytes so far have been written and hashed.
pub(super) struct Receiving {
    upload: Box<dyn Upload>,
    announced: Announced,
    vault: VaultId,
    hashing: Hashing,
    /// The first bytes of the pack, which contain its vault and key epoch.
    head: Vec<u8>,
    tail: TrailingFrames,
    received_len: u64,
}

/// Why receiving stopped before the pack was complete.
pub(super) enum Stopped {
    /// The connection failed, and the upload may be resumed.
    Interrupted(Error),
    /// The data is invalid for this pack, or the write to disk failed.
    Refused(Error),
}

impl Receiving {
    pub(super) fn new(upload: Box<dyn Upload>, announced: Announced, vault: VaultId) -> Self {
        Self {
            upload,
            announced,
            vault,
            hashing: Hashing::new(announced.len - HASH_LEN),
            head: Vec::with_capacity(FIRST_EPOCH_END),
            tail: TrailingFrames::default(),
            received_len: 0,
        }
    }

    /// The number of bytes received so far.
    pub(super) fn received_len(&self) -> u64 {
        self.received_len
    }

    pub(super) fn matches(&self, announced: Announced, vault: VaultId) -> bool {
        self.announced == announced && self.vault == vault
    }

    pub(super) async fn abort(self) {
        self.upload.abort().await;
    }

    /// Receives until the stream ends.
    pub(super) async fn receive<S>(&mut self, frames: &mut S) -> std::result::Result<(), Stopped>
    where
        S: Stream<Item = Result<Bytes>> + Unpin + Send,
    {
        while let Some(frame) = frames.next().await {
            let frame = frame.map_err(|error| match error.kind() {
                ErrorKind::Invalid => Stopped::Refused(error),
                _ => Stopped::Interrupted(error),
            })?;
            self.push(frame).await.map_err(Stopped::Refused)?;
        }
        Ok(())
    }

    async fn push(&mut self, frame: Bytes) -> Result<()> {
        let announced = self.announced;
        self.received_len += frame.len() as u64;
        if self.received_len > announced.len {
            return Err(refused(announced.pack, "received more bytes than announced"));
        }
        if self.head.len() < FIRST_EPOCH_END {
            let wanted = FIRST_EPOCH_END - self.head.len();
            self.head.extend_from_slice(&frame[..frame.len().min(wanted)]);
            // Check the vault as early as possible, to avoid transferring another vault's pack.
            if self.head.len() >= HEADER_LEN && pack_vault(&self.head)? != self.vault {
                return Err(Error::denied(format!(
                    "pack {} does not belong to the session's vault",
                    announced.pack
                )));
            }
        }
        self.tail.push(frame.clone());
        // Write and hash concurrently.
        let (written, hashed) = tokio::join!(self.upload.write(frame.clone()), self.hashing.push(frame));
        written?;
        hashed
    }

    /// Validates the complete pack. On any error the upload is aborted.
    pub(super) async fn finish(self) -> Result<Received> {
        let Self {
            upload,
            announced,
            hashing,
            head,
            tail,
            received_len,
            ..
        } = self;
        match check(announced, received_len, hashing, &tail).await {
            Ok(directory) => Ok(Received {
                upload,
                directory,
                epoch: first_epoch(&head),
            }),
            Err(error) => {
                upload.abort().await;
                Err(error)
            }
        }
    }
}

async fn check(
    announced: Announced,
    received_len: u64,
    hashing: Hashing,
    tail: &TrailingFrames,
) -> Result<PackDirectory> {
    if received_len != announced.len {
        return Err(refused(
            announced.pack,
            "the stream ended before the announced length",
        ));
    }
    if hashing.finish().await? != announced.pack.0 {
        return Err(Error::corrupt(
            format!("pack {}", announced.pack),
            "its content does not match its ID; it was corrupted in transit and must be sent again",
        ));
    }
    decode_directory(tail, announced)
}

/// Reads the directory from the end of a pack whose hash was checked.
fn decode_directory(tail: &TrailingFrames, announced: Announced) -> Result<PackDirectory> {
    let trailer = Trailer::decode(&tail.last(TRAILER_LEN), announced.len)?;
    if trailer.id != announced.pack {
        return Err(refused(announced.pack, "its trailer has a different pack ID"));
    }
    // Decoding the trailer has already bounded this length.
    let len = usize::try_from(trailer.directory_len)
        .unwrap_or(usize::MAX)
        .min(DIRECTORY_MAX);
    let end = tail.last(len + TRAILER_LEN);
    let bytes = end.get(..len).unwrap_or_default();
    Ok(PackDirectory::decode(bytes, trailer.directory_offset)?)
}

fn refused(pack: PackId, reason: &str) -> Error {
    Error::invalid(format!("pack {pack} was rejected: {reason}"))
}

/// Hashes the first `len` bytes of a pack, which exclude the final hash, in batches on the blocking thread pool.
struct Hashing {
    /// `None` while a blocking task has the hasher.
    hasher: Option<blake3::Hasher>,
    remaining: u64,
    pending: Vec<Bytes>,
    pending_len: usize,
}

impl Hashing {
    fn new(len: u64) -> Self {
        Self {
            hasher: Some(blake3::Hasher::new()),
            remaining: len,
            pending: Vec::new(),
            pending_len: 0,
        }
    }

    async fn push(&mut self, frame: Bytes) -> Result<()> {
        let wanted = usize::try_from(self.remaining)
            .unwrap_or(usize::MAX)
            .min(frame.len());
        self.remaining -= wanted as u64;
        self.pending_len += wanted;
        self.pending.push(frame.slice(..wanted));
        if self.pending_len >= HASH_BATCH {
            self.hash().await
        } else {
            Ok(())
        }
    }

    async fn hash(&mut self) -> Result<()> {
        let worker_failed = || Error::Internal("a hashing worker failed".into());
        let pieces = std::mem::take(&mut self.pending);
        self.pending_len = 0;
        let mut hasher = self.hasher.take().ok_or_else(worker_failed)?;
        let task = tokio::task::spawn_blocking(move || {
            for piece in &pieces {
                hasher.update(piece);
            }
            hasher
        });
        self.hasher = Some(task.await.map_err(|_| worker_failed())?);
        Ok(())
    }

    async fn finish(mut self) -> Result<[u8; 32]> {
        self.hash().await?;
        Ok(self
            .hasher
            .map(|hasher| *hasher.finalize().as_bytes())
            .unwrap_or_default())
    }
}

/// The last frames of a pack: enough to hold the largest directory.
#[derive(Default)]
struct TrailingFrames {
    frames: VecDeque<Bytes>,
    len: usize,
}

impl TrailingFrames {
    fn push(&mut self, frame: Bytes) {
        self.len += frame.len();
        self.frames.push_back(frame);
        while let Some(first) = self.frames.front() {
            if self.len - first.len() < TAIL_MAX {
                break;
            }
            self.len -= first.len();
            self.frames.pop_front();
        }
    }

    /// Returns the last `wanted` bytes, or all bytes if there are fewer.
    fn last(&self, wanted: usize) -> Vec<u8> {
        let mut skip = self.len.saturating_sub(wanted);
        let mut bytes = Vec::with_capacity(wanted.min(self.len));
        for frame in &self.frames {
            let skipped = skip.min(frame.len());
            skip -= skipped;
            bytes.extend_from_slice(&frame[skipped..]);
        }
        bytes
    }
}
