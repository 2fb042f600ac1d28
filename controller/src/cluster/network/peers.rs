//! The other members of the cluster: their trusted keys, the connections to them, and their latest reports.

use super::protocol::{FRAME_MAX, PushHeader, Report, Request, decode, encode};
use crate::{
    catalog::model::Peer,
    cluster::membership::directory::Directory,
    error::{Error, Result, from_net_error},
};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream::BoxStream};
use holdfast_core::{Clock as _, ErrorKind, Name, SystemClock, UnixMillis, limits};
use holdfast_net::{
    Identity,
    client::connect_peer,
    pki::{TlsIdentity, verify::Authorizer},
    status::from_status,
};
use holdfast_proto::v1::{PeerFrame, peer_service_client::PeerServiceClient};
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// How often each peer is asked for its report.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A member that has not answered for this long counts as unreachable.
pub(crate) const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// A call or transfer that makes no progress for this long fails, even if the member still answers polls.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The purpose of a connection. Bulk data, stream frames and large batches of entries have their own connections, so
/// that they delay neither heartbeats nor each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Control,
    Bulk,
    Stream,
    Log,
}

/// A lane, and the member's address when the connection was made.
type Route = (Lane, String);

pub(crate) struct Peers {
    /// This member's node ID and peer key.
    pub id: u64,
    pub key: TlsIdentity,
    /// The peer list: each member's address and key, and the keys of removed members.
    directory: RwLock<Directory>,
    channels: Mutex<BTreeMap<(u64, Route), Channel>>,
    /// Each member's last report and when it arrived, by node ID.
    reports: Mutex<BTreeMap<u64, (Instant, Arc<Report>)>>,
    /// The [`clock_base`] of each member's last report. It is kept when the member becomes unreachable, so that two
    /// survivors can tell whose clock is right.
    clock_bases: Mutex<BTreeMap<u64, i64>>,
    /// Members that no longer have log entries which they acknowledged to this leader, because their disk was rolled
    /// back.
    pub reverted: Mutex<BTreeSet<u64>>,
    /// The runtime for connections, which must outlive the runtime of a tenure.
    runtime: Handle,
}

impl Peers {
    pub(crate) fn new(id: u64, key: TlsIdentity, directory: Directory) -> Arc<Self> {
        Arc::new(Self {
            id,
            key,
            directory: RwLock::new(directory),
            channels: Mutex::default(),
            reports: Mutex::default(),
            clock_bases: Mutex::default(),
            reverted: Mutex::default(),
            runtime: Handle::current(),
        })
    }

    pub(crate) fn fingerprint(&self) -> &Name {
        &self.key.identity().name
    }

    pub(crate) fn directory(&self) -> Directory {
        self.directory.read().clone()
    }

    /// Adopts a peer list if it is newer, and forgets the members that it no longer names.
    pub(crate) fn learn(&self, directory: &Directory) {
        let mut known = self.directory.write();
        if directory.supersedes(&known, self.fingerprint()) {
            known.clone_from(directory);
            let is_peer = |id: u64| directory.peers.iter().any(|peer| peer.id == id);
            self.channels.lock().retain(|(id, _), _| is_peer(*id));
            self.reports.lock().retain(|id, _| is_peer(*id));
            self.clock_bases.lock().retain(|id, _| is_peer(*id));
        }
    }

    /// Uses another address for a member until a newer directory arrives.
    pub(crate) fn redirect(&self, id: u64, address: &str) {
        if let Some(peer) = self.directory.write().peers.iter_mut().find(|peer| peer.id == id) {
            address.clone_into(&mut peer.address);
        }
    }

    pub(crate) fn is_clustered(&self) -> bool {
        !self.directory.read().peers.is_empty()
    }

    pub(crate) fn is_retired(&self, key: &Name) -> bool {
        self.directory.read().retired.contains(key)
    }

    pub(crate) fn others(&self) -> Vec<Peer> {
        let directory = self.directory.read();
        directory
            .peers
            .iter()
            .filter(|peer| peer.id != self.id)
            .cloned()
            .collect()
    }

    pub(crate) fn get(&self, id: u64) -> Result<Peer> {
        let found = self
            .directory
            .read()
            .peers
            .iter()
            .find(|peer| peer.id == id)
            .cloned();
        found.ok_or_else(|| Error::refused(ErrorKind::Unavailable, format!("node {id} is not a member")))
    }

    /// The reports of the members that are reachable now.
    pub(crate) fn reachable(&self) -> BTreeMap<u64, Arc<Report>> {
        let reports = self.reports.lock();
        let fresh = reports.iter().filter(|(_, (at, _))| at.elapsed() < SILENCE_MAX);
        fresh.map(|(id, (_, report))| (*id, Arc::clone(report))).collect()
    }

    /// A member's last report, however old.
    pub(crate) fn last_report(&self, id: u64) -> Option<Arc<Report>> {
        self.reports.lock().get(&id).map(|(_, report)| Arc::clone(report))
    }

    /// Milliseconds by which each member's clock is ahead of this one's.
    pub(crate) fn clock_offsets(&self) -> BTreeMap<u64, i64> {
        let (local_base, clock_bases) = (clock_base(), self.clock_bases.lock());
        clock_bases
            .iter()
            .map(|(id, base)| (*id, base.saturating_sub(local_base)))
            .collect()
    }

    /// The other member that leads, if any.
    pub(crate) fn leader(&self) -> Option<(u64, Arc<Report>)> {
        self.reachable()
            .into_iter()
            .filter(|(_, report)| report.leads)
            .max_by_key(|(_, report)| report.last_log)
    }

    /// Asks a member for its report.
    pub(crate) async fn poll(&self, peer: &Peer) -> Result<()> {
        let uptime_at_request = SystemClock.boot();
        let report: Report = self
            .call_within(peer, &Request::Report, SILENCE_MAX)
            .await
            .inspect_err(|_| {
                // Drop the connections. After a partition, reconnecting is faster than waiting for TCP retransmission.
                self.channels.lock().retain(|(id, _), _| *id != peer.id);
            })?;
        self.learn(&report.directory);
        // If this machine was suspended during the call, the reply is useless for comparing clocks.
        if let Some(wall) = report.wall
            && SystemClock.boot().saturating_sub(uptime_at_request) <= SILENCE_MAX
        {
            self.clock_bases
                .lock()
                .insert(peer.id, base_of(wall, uptime_at_request));
        }
        self.reports
            .lock()
            .insert(peer.id, (Instant::now(), Arc::new(report)));
        Ok(())
    }

    /// Runs `work`, and gives up as soon as the member is unreachable.
    pub(crate) async fn while_reachable<T>(
        &self,
        id: u64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let unreachable = async {
            while self.reachable().contains_key(&id) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = unreachable => Err(Error::refused(ErrorKind::Unavailable, "unreachable")),
            outcome = work => outcome,
        }
    }

    pub(crate) async fn call<T: DeserializeOwned>(&self, peer: &Peer, request: &Request) -> Result<T> {
        self.call_within(peer, request, STALL_TIMEOUT).await
    }

    pub(crate) async fn call_within<T: DeserializeOwned>(
        &self,
        peer: &Peer,
        request: &Request,
        limit: Duration,
    ) -> Result<T> {
        decode(
            within(limit, self.client(peer, Lane::Control)?.call(encode(request)?))
                .await?
                .get_ref(),
        )
    }

    /// Like [`Self::call`], on the connection for stream frames.
    pub(crate) async fn call_for_stream<T: DeserializeOwned>(
        &self,
        peer: &Peer,
        request: &Request,
    ) -> Result<T> {
        let mut client = self.client(peer, Lane::Stream)?;
        decode(
            within(STALL_TIMEOUT, client.call(encode(request)?))
                .await?
                .get_ref(),
        )
    }

    /// Sends an encoded Raft append request, on its own connection if it is large.
    pub(super) async fn append<T: DeserializeOwned>(
        &self,
        id: u64,
        frame: PeerFrame,
        is_large: bool,
        limit: Duration,
    ) -> Result<T> {
        let lane = if is_large { Lane::Log } else { Lane::Control };
        let mut client = self.client(&self.get(id)?, lane)?;
        decode(within(limit, client.call(frame)).await?.get_ref())
    }

    /// Sends a header and its bytes. A read error ends the stream early, which the receiver refuses.
    pub(crate) async fn push<T: DeserializeOwned>(
        &self,
        peer: &Peer,
        header: &PushHeader,
        mut body: BoxStream<'static, Result<Bytes>>,
        stall_timeout: Duration,
    ) -> Result<T> {
        let (sender, frames) = mpsc::channel(1);
        let mut client = self.client(peer, Lane::Bulk)?;
        let feed = async move {
            let mut next = Some(encode(header)?);
            while let Some(frame) = next {
                // If the call has ended, its status gives the reason.
                if timeout(stall_timeout, sender.send(frame))
                    .await
                    .map_err(|_| timed_out())?
                    .is_err()
                {
                    break;
                }
                next = body
                    .next()
                    .await
                    .transpose()?
                    .map(|payload| PeerFrame { payload });
            }
            drop(sender);
            // Everything is sent. From here on, this future is only the timeout for the reply.
            sleep(stall_timeout).await;
            Err(timed_out())
        };
        tokio::select! {
            reply = client.push(ReceiverStream::new(frames)) => decode(reply.map_err(|status| remote_error(&status))?.get_ref()),
            failed = feed => failed,
        }
    }

    /// Downloads a member's copy of an object or a stream tail, without verifying it. The result is empty if the member
    /// has none.
    pub(crate) async fn pull(&self, peer: &Peer, name: &str) -> Result<Bytes> {
        self.pull_paced(peer, name, |_| async {}).await
    }

    /// Like [`Self::pull`], and awaits `pace` with the length of each frame.
    pub(crate) async fn pull_paced<F: Future<Output = ()>>(
        &self,
        peer: &Peer,
        name: &str,
        pace: impl Fn(usize) -> F,
    ) -> Result<Bytes> {
        let mut client = self.client(peer, Lane::Bulk)?;
        let mut frames = within(STALL_TIMEOUT, client.pull(encode(&name)?))
            .await?
            .into_inner();
        let mut bytes = BytesMut::new();
        while let Some(frame) = within(STALL_TIMEOUT, frames.message()).await? {
            if bytes.len() + frame.payload.len() > limits::PACK_MAX {
                return Err(Error::too_large(format!("{name} is larger than any pack")));
            }
            bytes.extend_from_slice(&frame.payload);
            pace(frame.payload.len()).await;
        }
        Ok(bytes.freeze())
    }

    fn client(&self, peer: &Peer, lane: Lane) -> Result<PeerServiceClient<Channel>> {
        // Prefer the address in the peer list, which can be newer than the roster from which `peer` came.
        let address = self
            .get(peer.id)
            .map_or_else(|_| peer.address.clone(), |known| known.address);
        let key = (peer.id, (lane, address.clone()));
        let mut channels = self.channels.lock();
        let channel = match channels.get(&key) {
            Some(channel) => channel.clone(),
            None => {
                let _runtime = self.runtime.enter();
                let channel = connect_peer(&address, &peer.key, &self.key).map_err(from_net_error)?;
                channels.entry(key).or_insert(channel).clone()
            }
        };
        Ok(PeerServiceClient::new(channel).max_decoding_message_size(FRAME_MAX))
    }
}

impl Authorizer for Peers {
    fn check(&self, identity: &Identity) -> Result<(), String> {
        let directory = self.directory.read();
        let mut known = directory
            .peers
            .iter()
            .map(|peer| &peer.key)
            .chain(&directory.retired);
        if known.any(|key| *key == identity.name) {
            Ok(())
        } else {
            Err("not a member".into())
        }
    }
}

/// The wall clock minus the time since this machine booted, in milliseconds. It changes only when the clock is set.
pub(crate) fn clock_base() -> i64 {
    base_of(SystemClock.wall(), SystemClock.boot())
}

fn base_of(wall: UnixMillis, uptime: Duration) -> i64 {
    let uptime_ms = i64::try_from(uptime.as_millis()).unwrap_or(i64::MAX);
    i64::try_from(wall).unwrap_or(i64::MAX) - uptime_ms
}

/// Awaits a gRPC call or frame with a timeout.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T> {
    timeout(limit, call)
        .await
        .map_err(|_| timed_out())?
        .map_err(|status| remote_error(&status))
}

fn timed_out() -> Error {
    Error::refused(ErrorKind::Timeout, "timed out")
}

fn remote_error(status: &tonic::Status) -> Error {
    let fault = from_status(status);
    Error::refused(fault.kind, fault.message)
}
