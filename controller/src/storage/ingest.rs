//! Receives packs from agents. Each pack is written to disk, registered in the catalog, indexed and then acknowledged,
//! in that order.
//!
//! **Architecture invariants.** A pack is registered only after its bytes, its name and its directory are synced. It is
//! indexed only after it is registered, so every ID in the index belongs to a pack that the catalog retains.

mod direct;
mod receive;
mod registrar;
mod uploads;

pub use registrar::Registrar;

use crate::{
    catalog::{CatalogView, PackOutcome, PackRegistration, Queries, model::Session},
    error::{Error, Result},
    index::{ChunkIndex, sync},
    raft::Catalog,
    storage::primary::wait_for_bucket,
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use holdfast_core::{PackId, limits};
use holdfast_fs::Disk;
use holdfast_repo::{
    PackDirectory,
    pack::{HEADER_LEN, TRAILER_LEN},
};
use holdfast_store::{ObjectName, Store};
use receive::{Received, Receiving, Stopped};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;
use uploads::{UploadGuard, Uploads};

/// How often to check for interrupted uploads that can be discarded.
const ABANDONED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum length of a pack.
const PACK_MIN: u64 = (HEADER_LEN + TRAILER_LEN) as u64;

/// Receives, stores, registers and indexes packs.
pub struct Ingest {
    store: Arc<dyn Store>,
    index: Arc<ChunkIndex>,
    view: CatalogView,
    registrar: Registrar,
    reserve: Option<u64>,
    uploads: Uploads,
}

/// A pack's ID and length, as declared by its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announced {
    pub pack: PackId,
    /// The pack's length in bytes.
    pub len: u64,
}

impl Ingest {
    /// Creates the ingest for `store`. `reserve` is in bytes; `None` selects the default.
    pub fn new(
        store: Arc<dyn Store>,
        index: Arc<ChunkIndex>,
        catalog: &Catalog,
        reserve: Option<u64>,
    ) -> Self {
        Self {
            store,
            index,
            view: catalog.view(),
            registrar: Registrar::start(catalog.clone()),
            reserve,
            uploads: Uploads::default(),
        }
    }

    /// The bytes to keep free in a store of `total` bytes.
    pub fn reserve_of(&self, total: u64) -> u64 {
        reserve_of(self.reserve, total)
    }

    /// Receives one pack for an open session, starting at `offset`. Returns whether it was already stored. The upload
    /// may be acknowledged once this returns `Ok`. If the connection fails, the received bytes are kept for the next
    /// attempt; see [`Ingest::arrived`].
    ///
    /// # Errors
    /// `NoSpace` below the reserve or on a full disk. `Invalid`, `Corrupt` or `Denied` if the data is not a valid pack
    /// of the session's vault. `Conflict` for a deleted pack. `Unavailable` if the stream was interrupted, a newer
    /// upload of the same pack started, or the upload cannot resume at `offset`. `Fenced` from the catalog.
    pub async fn receive<S>(
        &self,
        session: &Session,
        announced: Announced,
        offset: u64,
        frames: S,
    ) -> Result<bool>
    where
        S: Stream<Item = Result<Bytes>> + Unpin + Send,
    {
        tracing::debug!(target: "holdfast::phase", phase = "upload");
        let Announced { pack, len } = announced;
        check_len(len)?;
        let guard = self.uploads.begin(pack).await?;
        if self.is_stored(session, announced).await? {
            return Ok(true);
        }
        self.check_space(session, len).await?;
        let receiving = self.start_or_resume(&guard, session, announced, offset).await?;
        let received = receive_frames(&guard, session, receiving, frames).await?;
        // Check the key epoch before registration. Otherwise later backups would deduplicate against chunks that cannot
        // be decrypted.
        if let Err(error) = crate::storage::key_epoch::check(&self.view, session, received.epoch.unwrap_or(0))
        {
            received.upload.abort().await;
            return Err(error);
        }
        // Replace any file left by an earlier attempt or damaged on disk, because these bytes were verified.
        received.upload.replace(&ObjectName::pack(&pack)).await?;
        self.adopt(session, announced, &received.directory).await
    }

    /// Registers and indexes a pack that is durable in the store. Returns whether it was already registered.
    async fn adopt(
        &self,
        session: &Session,
        announced: Announced,
        directory: &PackDirectory,
    ) -> Result<bool> {
        let pack = announced.pack;
        let was_registered = self.register(session, announced).await?;
        let indexed = sync::indexed(pack, session.vault, directory);
        self.index.blocking(move |index| index.add(&[indexed])).await?;
        if self.index.is_damaged(pack) {
            // The pack is intact again. Queue it for verification, which clears the damage record.
            self.index.suspect(pack);
        }
        Ok(was_registered)
    }

    /// Returns how many bytes of an interrupted upload were received, which is the offset at which it can resume. An
    /// upload of the pack that still appears to be running is stopped, because its sender has evidently abandoned it.
    ///
    /// # Errors
    /// `Unavailable` if the older upload does not stop.
    pub async fn arrived(&self, session: &Session, announced: Announced) -> Result<u64> {
        let guard = self.uploads.begin(announced.pack).await?;
        let Some(receiving) = guard.resume() else {
            return Ok(0);
        };
        if !receiving.matches(announced, session.vault) {
            receiving.abort().await;
            return Ok(0);
        }
        let received_len = receiving.received_len();
        guard.keep(receiving, session).await;
        Ok(received_len)
    }

    /// Periodically discards interrupted uploads that will not be resumed, until `stop` is cancelled.
    pub async fn give_up_broken(self: Arc<Self>, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(ABANDONED_CHECK_INTERVAL) => {}
            }
            let mut ended = self.uploads.owners();
            match self.view.open_sessions() {
                Ok(open) => ended.retain(|owner| open.iter().all(|session| session.id != *owner)),
                Err(error) => {
                    tracing::warn!(%error, "cannot read open sessions");
                    ended.clear();
                }
            }
            self.uploads.discard_stale(&ended).await;
        }
    }

    async fn start_or_resume(
        &self,
        guard: &UploadGuard<'_>,
        session: &Session,
        announced: Announced,
        offset: u64,
    ) -> Result<Receiving> {
        match guard.resume() {
            Some(partial)
                if offset > 0
                    && partial.received_len() == offset
                    && partial.matches(announced, session.vault) =>
            {
                return Ok(partial);
            }
            Some(partial) => partial.abort().await,
            None => {}
        }
        if offset > 0 {
            return Err(Error::Unavailable(format!(
                "the upload of pack {} cannot resume at byte {offset}; request the resume offset again",
                announced.pack
            )));
        }
        let upload = self.store.begin_upload().await?;
        Ok(Receiving::new(upload, announced, session.vault))
    }

    /// Whether the pack is registered, on disk and indexed. Adds it to the index if only that is missing.
    async fn is_stored(&self, session: &Session, announced: Announced) -> Result<bool> {
        let Announced { pack, len } = announced;
        if self.view.pack_deleted_at(pack)?.is_some() {
            return Err(Error::conflict(format!(
                "pack {pack} was permanently deleted; upload its content in a new pack"
            )));
        }
        let Some(known) = self.view.pack(pack)? else {
            return Ok(false);
        };
        if known.vault != session.vault || known.len != len {
            return Err(Error::denied(format!(
                "pack {pack} is registered with a different vault or length"
            )));
        }
        // Accept a lost or damaged pack again, which repairs it.
        if self.index.is_damaged(pack) || self.store.head(&ObjectName::pack(&pack)).await? != Some(len) {
            return Ok(false);
        }
        if !self.index.blocking(move |index| index.has_pack(pack)).await? {
            let indexed = sync::read_pack(&*self.store, pack, known.vault, len).await?;
            self.index.blocking(move |index| index.add(&[indexed])).await?;
        }
        if self.index.blocking(move |index| index.is_condemned(pack)).await? {
            // Garbage collection has marked the pack for deletion, but this session now needs it. Remove the mark.
            let _condemn_guard = self.index.verdict().await;
            self.register(session, announced).await?;
            self.index.blocking(move |index| index.spare(&[pack])).await?;
        }
        Ok(true)
    }

    async fn check_space(&self, session: &Session, len: u64) -> Result<()> {
        wait_for_bucket(&self.view, &*self.store).await?;
        let space = self.store.space().await?;
        let reserve = self.reserve_of(space.total);
        let required = required_free(reserve, session.is_journal);
        if space.free >= required.saturating_add(len) {
            return Ok(());
        }
        let consequence = if session.is_journal {
            "even WAL, which may use half of the reserve, is refused"
        } else {
            "new data is refused"
        };
        Err(Error::no_space(format!(
            "the store has {} MiB free and a reserve of {} MiB: {consequence}. Add storage, or free space with \
             `holdfastctl gc --ignore-undo-period`: it reclaims data from failed backups immediately, and \
             deleted snapshots one day after `holdfastctl snapshot delete`",
            space.free >> 20,
            reserve >> 20
        )))
    }

    /// Registers the pack in the catalog, and returns whether it was already registered.
    async fn register(&self, session: &Session, announced: Announced) -> Result<bool> {
        let registration = PackRegistration {
            session: session.id,
            fence: session.fence,
            pack: announced.pack,
            vault: session.vault,
            len: announced.len,
        };
        match self.registrar.register(registration).await? {
            PackOutcome::Registered => Ok(false),
            PackOutcome::AlreadyThere => Ok(true),
            PackOutcome::Refused(refusal) => {
                // A refused pack is never referenced. If a crash leaves it here, garbage collection removes it.
                if self.view.pack(announced.pack)?.is_none() {
                    self.store.delete(&ObjectName::pack(&announced.pack)).await?;
                }
                Err(Error::Refused(refusal))
            }
        }
    }
}

fn check_len(len: u64) -> Result<()> {
    if !(PACK_MIN..=limits::PACK_MAX as u64).contains(&len) {
        return Err(Error::invalid(format!(
            "a pack must be {PACK_MIN} to {} bytes, not {len}",
            limits::PACK_MAX
        )));
    }
    Ok(())
}

/// The reserve of a store of `total` bytes. It is kept free for other programs, commits, deletions and garbage collection.
pub(crate) fn reserve_of(configured: Option<u64>, total: u64) -> u64 {
    configured.unwrap_or_else(|| Disk::backup_reserve(total))
}

/// Whether a store refuses backups: it does so as soon as the next pack would not fit above the reserve.
pub(crate) fn is_in_reserve(free: u64, reserve: u64) -> bool {
    free < reserve.saturating_add(limits::PACK_TARGET as u64)
}

/// The bytes that a session must leave free in a store. WAL may use half of the reserve: a backup can be repeated once
/// there is space, but a server that cannot archive WAL fills its own disk and stops.
fn required_free(reserve: u64, is_journal: bool) -> u64 {
    if is_journal { reserve / 2 } else { reserve }
}

/// Receives a pack to its end. If the connection fails, keeps the received bytes for a later attempt.
async fn receive_frames<S>(
    guard: &UploadGuard<'_>,
    session: &Session,
    mut receiving: Receiving,
    frames: S,
) -> Result<Received>
where
    S: Stream<Item = Result<Bytes>> + Unpin + Send,
{
    // Only the wait for the next frame is cancelled, so a frame is never partly written.
    let mut frames = frames.take_until(Box::pin(guard.superseded()));
    let outcome = receiving.receive(&mut frames).await;
    let is_superseded = frames.take_result().is_some();
    match outcome {
        Ok(()) if is_superseded => {
            guard.keep(receiving, session).await;
            Err(Error::Unavailable(
                "a newer upload of the same pack has started".into(),
            ))
        }
        Ok(()) => receiving.finish().await,
        Err(Stopped::Interrupted(error)) => {
            guard.keep(receiving, session).await;
            Err(error)
        }
        Err(Stopped::Refused(error)) => {
            receiving.abort().await;
            Err(error)
        }
    }
}

#[cfg(test)]
mod tests;
