//! A follower's side of mirroring stream tails: accepts frames and files from the active member, and requests missing
//! ones.
//!
//! A *stream tail* is a file with the newest frames of a stream, which are not yet stored in a journal page. A *tenure*
//! is one leader's period of service; a later tenure has a higher number.

use super::local_copy::{LocalCopy, RESERVE_DIVISOR};
use crate::{
    catalog::{Queries as _, model::Roster},
    cluster::network::{
        peers::{POLL_INTERVAL, STALL_TIMEOUT, within},
        protocol::{Request, TailCopy, TailRequest},
    },
    error::{Error, Result},
    stream_tail::{self, Reserve, Tail, Version},
};
use bytes::Bytes;
use holdfast_core::{ErrorKind, HasKind as _, limits};
use holdfast_proto::v1::PeerFrame;
use holdfast_repo::{stream::Frame, tail::TailId};
use serde_bytes::ByteBuf;
use std::{sync::Arc, time::Duration};
use tokio::{sync::RwLockReadGuard, time::sleep};
use tonic::Streaming;

/// Timeout for the active member to copy all tails. Each transfer also has its own timeout.
const FILL_TIMEOUT: Duration = Duration::from_secs(3600);

impl LocalCopy {
    /// Lists this member's intact stream tails.
    pub(crate) fn list_tails(&self) -> Vec<TailCopy> {
        let tails = self.tails.all();
        let copies = tails.iter().map(|tail| (tail, tail.state()));
        copies
            .filter(|(_, state)| state.exists && !state.is_damaged)
            .map(|(tail, state)| TailCopy::of(&tail.id, &state))
            .collect()
    }

    pub(crate) fn has_tail(&self, copy: &TailCopy) -> Result<bool> {
        let tail = self.tails.get(&tail_id(&copy.name)?);
        Ok(tail.is_some_and(|tail| tail.state().has(copy.version)))
    }

    pub(crate) async fn export_tail(&self, name: &str) -> Result<Bytes> {
        let tail = self.tails.get(&tail_id(name)?);
        let tail =
            tail.ok_or_else(|| Error::refused(ErrorKind::Unavailable, "it has no such stream tail"))?;
        let _memory = self.tails.internal.take(tail.bytes()).await?;
        Ok(tail.with_log(|log| log.export()).await?.into())
    }

    /// Appends frames, and returns whether they are durable here. If not, this copy differs from the active member's
    /// and must be replaced.
    pub(crate) async fn append_to_tail(
        &self,
        tenure: u64,
        name: &str,
        expected: Version,
        frames: Vec<ByteBuf>,
    ) -> Result<bool> {
        let _follower_guard = self.accept_from(tenure)?;
        let Some(tail) = self.tails.get(&tail_id(name)?) else {
            return Ok(false);
        };
        let frames = frames.iter().map(|bytes| Frame::from_bytes(bytes));
        let (frames, reserve) = (frames.collect::<Result<Vec<_>, _>>()?, self.tail_reserve());
        tail.with_log(move |log| log.append(expected, &frames, reserve))
            .await
    }

    /// Replaces a tail with the file that the active member sends.
    pub(crate) async fn replace_tail(
        &self,
        tenure: u64,
        copy: TailCopy,
        mut parts: Streaming<PeerFrame>,
    ) -> Result<()> {
        // Refuse early, but do not hold the `gate` lock during the transfer. The check is repeated afterwards.
        drop(self.accept_from(tenure)?);
        let _memory = self.tails.internal.take(copy.len).await?;
        let mut bytes = Vec::with_capacity(copy.len.min(limits::STREAM_TAIL_MAX as u64) as usize);
        while let Some(PeerFrame { payload }) = within(STALL_TIMEOUT, parts.message()).await? {
            if bytes.len() + payload.len() > limits::STREAM_TAIL_MAX {
                return Err(Error::too_large("the stream tail is too long"));
            }
            bytes.extend_from_slice(&payload);
        }
        let _follower_guard = self.accept_from(tenure)?;
        let (tail, reserve) = (self.tails.entry(&tail_id(&copy.name)?)?, self.tail_reserve());
        check_not_newer(&tail, tenure)?;
        tail.with_log(move |log| log.install(&bytes, copy.claim, reserve))
            .await
    }

    /// Asks the active member to update all of this member's stream tails, and to include this member in every later
    /// append. Returns false if there is no active member that can do so now.
    ///
    /// `index` is the highest Raft log index up to which this member may afterwards report its data as complete.
    pub(super) async fn fill_tails(&self, index: u64) -> Result<bool> {
        // The caller read `index` before this reads the roster, so `index` precedes every tenure after `roster.tenure`.
        let (Some(roster), Some((leader, report))) = (self.view.roster()?, self.peers.leader()) else {
            return Ok(false);
        };
        // The leader runs a version without stream tails, so there is nothing to copy.
        if !report.has_stream_tails {
            return Ok(true);
        }
        let request = Request::StreamTail(TailRequest::Fill {
            id: self.peers.id,
            tenure: roster.tenure,
            index,
        });
        let peer = self.peers.get(leader)?;
        let call = self.peers.call_within(&peer, &request, FILL_TIMEOUT);
        match self.peers.while_reachable(leader, call).await {
            Err(error) if error.kind().is_transient() => {
                tracing::debug!(%error, "cannot copy the stream tails yet");
                sleep(POLL_INTERVAL * 4).await;
                Ok(false)
            }
            outcome => outcome,
        }
    }

    /// Checks that a write from the leader of `tenure` may be accepted, and returns the follower's guard on `gate`.
    /// Refuses a deposed leader, and refuses any sender while this member's own tenure may still change the files.
    fn accept_from(&self, tenure: u64) -> Result<RwLockReadGuard<'_, ()>> {
        let refuse = |reason| Error::refused(ErrorKind::Unavailable, reason);
        let follower_guard = self
            .gate
            .try_read()
            .map_err(|_| refuse("it is, or just was, the leader"))?;
        // After a restart, the catalog may still show an earlier tenure than it did before, so wait for the first store
        // check.
        if !self.state.lock().is_verified {
            return Err(refuse("it is checking its store"));
        }
        if self.view.roster()?.is_none_or(|roster| roster.tenure > tenure) {
            return Err(refuse("the leader has changed"));
        }
        Ok(follower_guard)
    }

    fn tail_reserve(&self) -> Reserve {
        Reserve {
            configured: self.reserve,
            divisor: RESERVE_DIVISOR,
        }
    }
}

/// Trims the frames that are already stored in journal pages, for the life of the process. A member that lacks packs
/// keeps its frames, because it may lack those pages.
pub(crate) async fn keep_trimmed(copy: Arc<LocalCopy>) -> Result<()> {
    let is_complete = || {
        let has_all_packs =
            |roster: Roster| roster.is_in_sync(copy.peers.id) && copy.state.lock().missing == 0;
        copy.view
            .roster()
            .is_ok_and(|roster| roster.is_none_or(has_all_packs))
    };
    stream_tail::keep_trimmed(&copy.tails, &copy.view, is_complete).await;
    Ok(())
}

/// Refuses to overwrite a tail from a later tenure. A newer leader can write to a member before that member has applied
/// the leader's activation.
fn check_not_newer(tail: &Tail, tenure: u64) -> Result<()> {
    if tail.version().tenure > tenure {
        return Err(Error::refused(ErrorKind::Unavailable, "the leader has changed"));
    }
    Ok(())
}

pub(crate) fn tail_id(name: &str) -> Result<TailId> {
    TailId::from_file_name(name).ok_or_else(|| Error::invalid("invalid name of a stream tail"))
}
