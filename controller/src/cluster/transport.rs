//! openraft's network, over the connections between members.

use super::{
    peers::Peers,
    protocol::{PushHeader, Request},
};
use crate::{
    error::{Error, Result},
    raft::types::{LogId, TypeConfig, Vote},
};
use futures::{StreamExt as _, TryStreamExt as _};
use holdfast_core::limits;
use openraft::{
    BasicNode, OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot,
    error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio_util::io::ReaderStream;

/// Time for a follower to install a catalog snapshot after its last byte.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1800);

type RpcError = RPCError<u64, BasicNode, RaftError<u64>>;

#[derive(Clone)]
pub(super) struct Transport {
    peers: Arc<Peers>,
    /// The last entry that each follower acknowledged, and under which vote.
    acknowledged: Arc<Mutex<BTreeMap<u64, Acknowledged>>>,
}

type Acknowledged = (Vote, Option<LogId>);

pub(super) struct Link {
    transport: Transport,
    target: u64,
}

impl Transport {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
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

impl Link {
    async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T, RpcError> {
        let peers = &self.transport.peers;
        let reply = async { peers.call(&peers.get(self.target)?, &request).await };
        reply.await.map_err(|error| Unreachable::new(&error).into())
    }

    fn acknowledged(&self, vote: Vote) -> Option<LogId> {
        let known = *self.transport.acknowledged.lock().get(&self.target)?;
        known.1.filter(|_| known.0 == vote)
    }

    fn acknowledge(&self, vote: Vote, last: Option<LogId>) {
        let mut all = self.transport.acknowledged.lock();
        let known = all.entry(self.target).or_insert((vote, last));
        if (vote, last) > *known {
            *known = (vote, last);
        }
    }
}

impl RaftNetwork<TypeConfig> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let (vote, previous) = (request.vote, request.prev_log_id);
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let acknowledged = self.acknowledged(vote);
        let response = self.call(Request::Append(request)).await?;
        match response {
            AppendEntriesResponse::Success => self.acknowledge(vote, last),
            // Raft is unsafe with a member that forgets entries, and openraft asserts that none does.
            AppendEntriesResponse::Conflict if previous <= acknowledged => {
                self.transport.peers.reverted.lock().insert(self.target);
                return Err(
                    Unreachable::new(&Error::corrupt("the member's Raft log", "it was rolled back")).into(),
                );
            }
            _ => {}
        }
        Ok(response)
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> Result<VoteResponse<u64>, RpcError> {
        self.call(Request::Vote(request)).await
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
            self.acknowledge(vote, snapshot.meta.last_log_id);
        }
        Ok(response)
    }
}
