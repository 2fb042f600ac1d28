//! Ingest: a pack from the wire to the disk, the catalog and the index, in this order, then the acknowledgement.
//!
//! **Architecture invariants.** Nothing is registered before its bytes, its name and its directory are synced.
//! Nothing is indexed before it is registered: an id that the index knows belongs to a pack that the catalog keeps.

mod receive;
mod registrar;
mod uploads;

pub use registrar::Registrar;

use crate::{
    catalog::{CatalogView, PackOutcome, PackRegistration, Queries, model::Session},
    error::{Error, Result},
    index::{ChunkIndex, sync},
    raft::Catalog,
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use holdfast_core::{ErrorKind, PackId, limits};
use holdfast_repo::pack::{HEADER_LEN, TRAILER_LEN};
use holdfast_store::{ObjectName, Store};
use receive::{Received, Receiving, Stopped};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;
use uploads::{Turn, Uploads};

/// What a store keeps free for commits, deletions and garbage collection, unless configured: the smaller of
/// 2 % and this.
const RESERVE_MAX: u64 = 10 << 30;
/// How often broken uploads are looked through.
const BROKEN_CHECK: Duration = Duration::from_secs(1);
/// Shortest thing that can be a pack.
const PACK_MIN: u64 = (HEADER_LEN + TRAILER_LEN) as u64;

/// Takes packs in.
pub struct Ingest {
    store: Arc<dyn Store>,
    index: Arc<ChunkIndex>,
    view: CatalogView,
    registrar: Registrar,
    reserve: Option<u64>,
    uploads: Uploads,
}

/// A pack as its sender announces it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announced {
    /// Its id.
    pub pack: PackId,
    /// Its length in bytes.
    pub len: u64,
}

impl Ingest {
    /// Ingest into this store. `reserve` is in bytes; `None` means the smaller of 2 % and 10 GiB.
    #[must_use]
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

    /// Bytes that the store keeps free.
    #[must_use]
    pub fn reserve_of(&self, total: u64) -> u64 {
        reserve_of(self.reserve, total)
    }

    /// Receives one pack for an open session, from `offset` on; returns whether it was there already. Acknowledge when it
    /// returns `Ok`. What had arrived when a line breaks is kept for the next attempt, see [`Ingest::arrived`].
    ///
    /// # Errors
    /// `NoSpace` below the reserve or on a full disk; `Invalid`, `Corrupt` and `Denied` for what is no pack of the
    /// session's vault; `Conflict` for a pack that was deleted; `Unavailable` when the stream broke, a newer one of the same
    /// pack began, or nothing is kept up to `offset`; `Fenced` from the catalog.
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
        if !(PACK_MIN..=limits::PACK_MAX as u64).contains(&len) {
            return Err(Error::refused(
                ErrorKind::Invalid,
                format!(
                    "a pack must be {PACK_MIN} to {} bytes, not {len}",
                    limits::PACK_MAX
                ),
            ));
        }
        let turn = self.uploads.begin(pack).await?;
        if self.is_kept(session, announced).await? {
            return Ok(true);
        }
        self.check_space(session, len).await?;
        let receiving = self.begin(&turn, session, announced, offset).await?;
        let received = take(&turn, session, receiving, frames).await?;
        // Checked before registration: later backups would otherwise deduplicate against chunks that nobody can read.
        if let Err(error) = crate::storage::key_epoch::check(&self.view, session, received.epoch.unwrap_or(0))
        {
            received.upload.abort().await;
            return Err(error);
        }
        // In place of whatever an earlier attempt left, or a disk made of it: these bytes were checked.
        received.upload.replace(&ObjectName::pack(&pack)).await?;
        let outcome = self.register(session, announced).await?;
        let indexed = sync::indexed(pack, session.vault, &received.directory);
        self.index.blocking(move |index| index.add(&[indexed])).await?;
        if self.index.is_damaged(pack) {
            // It is whole again, which is noted once it was read.
            self.index.suspect(pack);
        }
        Ok(outcome)
    }

    /// How much of a pack has arrived in an upload that broke off: the next one may begin there. One that still seems to run
    /// is ended, since its sender asks.
    ///
    /// # Errors
    /// `Unavailable` when the older upload does not end.
    pub async fn arrived(&self, session: &Session, announced: Announced) -> Result<u64> {
        let turn = self.uploads.begin(announced.pack).await?;
        let Some(receiving) = turn.resume() else {
            return Ok(0);
        };
        if !receiving.is_of(announced, session.vault) {
            receiving.abort().await;
            return Ok(0);
        }
        let taken = receiving.taken();
        turn.keep(receiving, session).await;
        Ok(taken)
    }

    /// Gives up broken uploads that nobody will go on with, until told to stop.
    pub async fn give_up_broken(self: Arc<Self>, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(BROKEN_CHECK) => {}
            }
            let mut ended = self.uploads.owners();
            match self.view.open_sessions() {
                Ok(open) => ended.retain(|owner| open.iter().all(|session| session.id != *owner)),
                Err(error) => {
                    tracing::warn!(%error, "cannot read open sessions");
                    ended.clear();
                }
            }
            self.uploads.give_up(&ended).await;
        }
    }

    async fn begin(
        &self,
        turn: &Turn<'_>,
        session: &Session,
        announced: Announced,
        offset: u64,
    ) -> Result<Receiving> {
        match turn.resume() {
            Some(kept) if offset > 0 && kept.taken() == offset && kept.is_of(announced, session.vault) => {
                return Ok(kept);
            }
            Some(kept) => kept.abort().await,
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

    /// Whether the pack is registered, on disk and in the index; an index that lacks it gets it.
    async fn is_kept(&self, session: &Session, announced: Announced) -> Result<bool> {
        let Announced { pack, len } = announced;
        if self.view.pack_deleted_at(pack)?.is_some() {
            return Err(Error::refused(
                ErrorKind::Conflict,
                format!("pack {pack} was permanently deleted; upload its content in a new pack"),
            ));
        }
        let Some(known) = self.view.pack(pack)? else {
            return Ok(false);
        };
        if known.vault != session.vault || known.len != len {
            return Err(Error::refused(
                ErrorKind::Denied,
                format!("pack {pack} is registered with a different vault or length"),
            ));
        }
        // One that the disk has lost or damaged is taken again: that heals it.
        if self.index.is_damaged(pack) || self.store.head(&ObjectName::pack(&pack)).await? != Some(len) {
            return Ok(false);
        }
        if !self.index.blocking(move |index| index.has_pack(pack)).await? {
            let read = sync::read_pack(&*self.store, pack, known.vault, len).await?;
            self.index.blocking(move |index| index.add(&[read])).await?;
        }
        if self.index.blocking(move |index| index.is_condemned(pack)).await? {
            // A collection found nothing that needs it, and now something does.
            let _verdict = self.index.verdict().await;
            self.register(session, announced).await?;
            self.index.blocking(move |index| index.spare(&[pack])).await?;
        }
        Ok(true)
    }

    async fn check_space(&self, session: &Session, len: u64) -> Result<()> {
        let space = self.store.space().await?;
        let reserve = self.reserve_of(space.total);
        let kept = kept_free(reserve, session.is_journal);
        if space.free >= kept.saturating_add(len) {
            return Ok(());
        }
        let what = if session.is_journal {
            "even WAL, which may use half of the reserve, is refused"
        } else {
            "new data is refused"
        };
        Err(Error::refused(
            ErrorKind::NoSpace,
            format!(
                "the store has {} MiB free and a reserve of {} MiB: {what}. Add storage, or free space with \
                 `holdfastctl gc --ignore-undo-period`: it reclaims data from failed backups immediately, and \
                 deleted snapshots one day after `holdfastctl snapshot delete`",
                space.free >> 20,
                reserve >> 20
            ),
        ))
    }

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
                // Nobody will ever ask for it; what a crash leaves here is removed by gc.
                if self.view.pack(announced.pack)?.is_none() {
                    self.store.delete(&ObjectName::pack(&announced.pack)).await?;
                }
                Err(Error::Refused(refusal))
            }
        }
    }
}

/// The reserve of a store of `total` bytes.
pub(crate) fn reserve_of(configured: Option<u64>, total: u64) -> u64 {
    configured.unwrap_or_else(|| (total / 50).min(RESERVE_MAX))
}

/// Whether a store refuses backups: it does so as soon as the next pack would not fit above the reserve.
pub(crate) fn is_in_reserve(free: u64, reserve: u64) -> bool {
    free < reserve.saturating_add(limits::PACK_TARGET as u64)
}

/// What a session must leave free of a store. WAL may use half of the reserve: a backup can be taken again when there is room,
/// while a server whose WAL nobody takes fills its own disk and stops.
fn kept_free(reserve: u64, is_journal: bool) -> u64 {
    if is_journal { reserve / 2 } else { reserve }
}

/// Receives a pack to its end, or keeps what came until the line broke.
async fn take<S>(turn: &Turn<'_>, session: &Session, mut receiving: Receiving, frames: S) -> Result<Received>
where
    S: Stream<Item = Result<Bytes>> + Unpin + Send,
{
    // A frame is written whole or not at all: the stream alone is waited for.
    let mut frames = frames.take_until(Box::pin(turn.superseded()));
    let taken = receiving.take(&mut frames).await;
    let is_superseded = frames.take_result().is_some();
    match taken {
        Ok(()) if is_superseded => {
            turn.keep(receiving, session).await;
            Err(Error::Unavailable(
                "a newer upload of the same pack has started".into(),
            ))
        }
        Ok(()) => receiving.finish().await,
        Err(Stopped::Broken(error)) => {
            turn.keep(receiving, session).await;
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
