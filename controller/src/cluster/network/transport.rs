//! Implements openraft's network traits over the connections between cluster members.
//!
//! An *append* is a request that replicates Raft log entries. A *vote* identifies the leader and its term.

use super::{
    peers::{Peers, STALL_TIMEOUT},
    protocol::{PushHeader, Request, encode},
};
use crate::{
    catalog::store::LogId,
    error::{Error, Result},
    raft::types::{TypeConfig, Vote},
};
use futures::{StreamExt as _, TryStreamExt as _};
use holdfast_core::limits;
use holdfast_proto::v1::PeerFrame;
use openraft::{
    BasicNode, OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot,
    error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio_util::{io::ReaderStream, task::AbortOnDropHandle};

/// Timeout for a follower to install a catalog snapshot after receiving its last byte.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1800);
/// The slowest supported link between members, in bytes per second.
const SLOWEST_RATE: u64 = 16 * 1024;
/// Maximum size of an append that crosses the slowest link well within one heartbeat interval.
const SMALL_APPEND_MAX: usize = 4 * 1024;

type RpcError = RPCError<u64, BasicNode, RaftError<u64>>;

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
    /// A large append whose reply openraft has not received yet.
    large_append: Option<(Batch, AbortOnDropHandle<Result<AppendEntriesResponse<u64>>>)>,
}

/// The range of Raft log entries in an append: those after `previous`, up to and including `last`.
#[derive(Clone, Copy)]
struct Batch {
    vote: Vote,
    previous: Option<LogId>,
    last: Option<LogId>,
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
            large_append: None,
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

    /// Sends an encoded append, and records what the member has acknowledged.
    async fn append(
        self,
        target: u64,
        batch: Batch,
        frame: PeerFrame,
        is_large: bool,
    ) -> Result<AppendEntriesResponse<u64>> {
        let acknowledged = self.last_acknowledged(target, batch.vote);
        let timeout = STALL_TIMEOUT + Duration::from_secs(frame.payload.len() as u64 / SLOWEST_RATE);
        let response = self.peers.append(target, frame, is_large, timeout).await?;
        match response {
            AppendEntriesResponse::Success => self.acknowledge(target, batch.vote, batch.last),
            // The member lacks an entry that it has acknowledged, so its disk was rolled back. Return an error instead
            // of the conflict: Raft is unsafe with such a member, and openraft asserts that there is none.
            AppendEntriesResponse::Conflict if batch.previous <= acknowledged => {
                self.peers.reverted.lock().insert(target);
                return Err(Error::corrupt("the member's Raft log", "it was rolled back"));
            }
            _ => {}
        }
        Ok(response)
    }
}

impl Link {
    /// Sends an append. openraft cancels an append after one heartbeat interval and repeats it, so a batch that takes
    /// longer would never arrive. A large batch therefore continues in a task, and the repeated call waits for that
    /// task.
    async fn append(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<u64>> {
        let (vote, previous) = (request.vote, request.prev_log_id);
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let batch = Batch { vote, previous, last };
        let is_repeated = |sent: &Batch| (sent.vote, sent.previous) == (vote, previous) && sent.last <= last;
        let (sent, task) = match &mut self.large_append {
            Some((sent, task)) if is_repeated(sent) => (*sent, task),
            large_append => {
                let frame = encode(&Request::Append(request))?;
                // An append to an unreachable member never counts as large. Its task would wait a long time on the dead
                // connection, and delay replication once the member is back.
                let is_large = frame.payload.len() > SMALL_APPEND_MAX
                    && self.transport.peers.reachable().contains_key(&self.target);
                let append = self.transport.clone().append(self.target, batch, frame, is_large);
                if !is_large {
                    return append.await;
                }
                let task = AbortOnDropHandle::new(tokio::spawn(append));
                (batch, &mut large_append.insert((batch, task)).1)
            }
        };
        let outcome = task.await;
        self.large_append = None;
        match outcome.map_err(|error| Error::Internal(error.to_string()))?? {
            // The repeated request has more entries than the batch that the task has sent.
            AppendEntriesResponse::Success if sent.last < last => {
                Ok(AppendEntriesResponse::PartialSuccess(sent.last))
            }
            response => Ok(response),
        }
    }
}

impl RaftNetwork<TypeConfig> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let response = self.append(request).await;
        response.map_err(|error| Unreachable::new(&error).into())
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> Result<VoteResponse<u64>, RpcError> {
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
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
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
        let sent: Result<SnapshotResponse<u64>> = tokio::select! {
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
