//! Implements openraft's network traits over the connections between cluster members.
//!
//! An *append* is a request that replicates Raft log entries. A *vote* identifies the leader and its term.

use super::{
    peers::{Peers, STALL_TIMEOUT},
    protocol::{AppendReply, PushHeader, Request, encode},
};
use crate::{
    catalog::store::LogId,
    error::{Error, Result},
    raft::types::{Snapshot, SnapshotFile, TypeConfig, Vote},
};
use futures::{StreamExt as _, TryStreamExt as _};
use holdfast_core::{ErrorKind, HasKind as _, limits};
use openraft::{
    BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio_util::io::ReaderStream;

/// Timeout for a follower to install a catalog snapshot after receiving its last byte.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1800);
/// The slowest supported link between members, in bytes per second.
const SLOWEST_RATE: u64 = 16 * 1024;
/// Maximum size of an append that crosses the slowest link well within one heartbeat interval.
const SMALL_APPEND_MAX: usize = 4 * 1024;

type RpcError = RPCError<TypeConfig>;

#[derive(Clone)]
pub(crate) struct Transport {
    peers: Arc<Peers>,
    /// The last entry that each follower acknowledged, and under which vote.
    acknowledged: Arc<Mutex<BTreeMap<u64, Acknowledged>>>,
}

/// A vote and the last Raft log entry that was acknowledged under it. Ordered by the vote first.
type Acknowledged = (Vote, Option<LogId>);

/// The Raft connection to one other member.
pub(crate) struct Link {
    transport: Transport,
    target: u64,
}

impl Transport {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self {
            peers,
            acknowledged: Arc::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Transport {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Link {
        Link {
            transport: self.clone(),
            target,
        }
    }
}

impl Transport {
    /// The last entry that member `target` has acknowledged under `vote`.
    fn last_acknowledged(&self, target: u64, vote: Vote) -> Option<LogId> {
        let (acknowledged_vote, last) = *self.acknowledged.lock().get(&target)?;
        if acknowledged_vote == vote { last } else { None }
    }

    fn acknowledge(&self, target: u64, vote: Vote, last: Option<LogId>) {
        let mut all = self.acknowledged.lock();
        let known = all.entry(target).or_insert((vote, last));
        if (vote, last) > *known {
            *known = (vote, last);
        }
    }
}

impl Link {
    /// Sends an append, and records what the member has acknowledged. A small append must be answered within `timeout`.
    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<AppendResult<TypeConfig>> {
        let Self { transport, target } = self;
        let (vote, previous, last) = (request.vote, request.prev_log_id, request.last_log_id());
        let frame = encode(&Request::Append(request))?;
        // An append to an unreachable member never counts as large. It would wait a long time on the dead connection,
        // and delay replication once the member is back.
        let is_large =
            frame.payload.len() > SMALL_APPEND_MAX && transport.peers.reachable().contains_key(target);
        let timeout = if is_large {
            STALL_TIMEOUT + Duration::from_secs(frame.payload.len() as u64 / SLOWEST_RATE)
        } else {
            timeout
        };
        let acknowledged = transport.last_acknowledged(*target, vote);
        match transport.peers.append(*target, frame, is_large, timeout).await? {
            AppendReply::Success => {
                transport.acknowledge(*target, vote, last);
                Ok(Ok(last))
            }
            AppendReply::HigherVote(higher) => Ok(Err(AppendError::HigherVote(higher))),
            AppendReply::Conflict => match previous {
                Some(log_id) if previous > acknowledged => {
                    Ok(Err(AppendError::Conflict { log_id, hint: None }))
                }
                // The member lacks an entry that it has acknowledged, so its disk was rolled back. Return an error
                // instead of the conflict: Raft is unsafe with such a member, and openraft asserts that there is none.
                _ => {
                    transport.peers.reverted.lock().insert(*target);
                    Err(Error::corrupt("the member's Raft log", "it was rolled back"))
                }
            },
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let response = self.append(request, option.hard_ttl()).await;
        response.map_err(|error| match error.kind() {
            // The attempt has already taken its time, so openraft repeats it without a pause.
            ErrorKind::Timeout => NetworkError::new(&error).into(),
            _ => Unreachable::new(&error).into(),
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let peers = &self.transport.peers;
        let reply = async {
            peers
                .call(&peers.get(self.target)?, &Request::Vote(request))
                .await
        };
        reply.await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let (peers, path) = (&self.transport.peers, snapshot.snapshot.path);
        let send = async {
            let file = tokio::fs::File::open(&path)
                .await
                .map_err(|error| Error::io("open", &path, error))?;
            let body = ReaderStream::with_capacity(file, limits::FRAME_LEN)
                .map_err(move |error| Error::io("read", &path, error))
                .boxed();
            peers
                .push(
                    &peers.get(self.target)?,
                    &PushHeader::Snapshot { vote },
                    body,
                    INSTALL_TIMEOUT,
                )
                .await
        };
        let sent: Result<SnapshotResponse<TypeConfig>> = tokio::select! {
            closed = cancel => return Err(closed.into()),
            sent = peers.while_reachable(self.target, send) => sent,
        };
        let response = sent.map_err(|error| Unreachable::new(&error))?;
        if response.vote == vote {
            self.transport
                .acknowledge(self.target, vote, snapshot.meta.last_log_id);
        }
        Ok(response)
    }
}
