//! Listens on the controller's single port, and routes each connection to the peer service, to this member's services,
//! or to the leader.

use super::{peers::POLL_INTERVAL, service};
use crate::{
    catalog::primary::PrimaryBucket,
    cluster::{failover::service::Failover, member::LocalMember},
    error::{Result, from_net_error},
};
use holdfast_core::{ErrorKind, Fault, limits};
use holdfast_net::{
    relay::{self, Origin},
    server::{self, Acceptor},
};
use std::{collections::VecDeque, io, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Mutex, Semaphore, mpsc},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// How long a connection waits for an election. Clients give up after `limits::CONNECT_TIMEOUT`.
const HOLD_MAX: Duration = Duration::from_secs(8);
/// How long a connection waits during a longer outage: long enough for the client to prefer any member that does serve.
const HOLD_MIN: Duration = Duration::from_secs(2);
/// Maximum number of connections that have not sent a byte yet. The oldest is dropped.
const SILENT_MAX: usize = limits::HANDSHAKES_MAX;
/// Delay before a silent connection is dropped, so that a reconnecting fleet does not evict its own connections.
const EVICTION_PAUSE: Duration = Duration::from_millis(4);
/// Maximum number of connections queued for an acceptor.
pub(crate) const ACCEPT_QUEUE: usize = 64;

/// Serves the connections from a queue. They are passed as standard sockets, because they may change runtimes.
pub(crate) async fn serve_queue(
    acceptor: Acceptor,
    queue: mpsc::Receiver<std::net::TcpStream>,
    routes: Routes,
    stop: CancellationToken,
) {
    let queue = Mutex::new(queue);
    let next = || async {
        loop {
            match queue.lock().await.recv().await.map(TcpStream::from_std) {
                Some(Ok(socket)) => return socket,
                Some(Err(error)) => tracing::warn!(%error, "cannot register a connection"),
                None => std::future::pending().await,
            }
        }
    };
    acceptor.serve(next, routes, stop).await;
}

/// Accepts connections until the future is dropped.
pub(crate) async fn listen(member: Arc<LocalMember>, listener: TcpListener) -> Result<()> {
    let acceptor = Acceptor::for_peers(&member.peers.key, member.peers.clone()).map_err(from_net_error)?;
    let (peer_connections, queue) = mpsc::channel(ACCEPT_QUEUE);
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_queue(
        acceptor,
        queue,
        service::routes(Arc::clone(&member)),
        CancellationToken::new(),
    ));
    // Limits waiting and relayed connections. Peers need no slot, so clients cannot crowd them out.
    let slots = Arc::new(Semaphore::new(limits::CONNECTIONS_MAX));
    // One token for each connection that has not sent a byte yet, oldest first. Cancelling it evicts the connection.
    let mut silent: VecDeque<CancellationToken> = VecDeque::new();
    loop {
        let mut socket = server::accept(&listener).await;
        // Reap finished tasks.
        while tasks.try_join_next().is_some() {}
        let evicted = CancellationToken::new();
        silent.retain(|waiting| !waiting.is_cancelled());
        if silent.len() >= SILENT_MAX
            && let Some(oldest) = silent.pop_front()
        {
            sleep(EVICTION_PAUSE).await;
            oldest.cancel();
        }
        silent.push_back(evicted.clone());
        let (member, peer_connections, slots) =
            (Arc::clone(&member), peer_connections.clone(), Arc::clone(&slots));
        tasks.spawn(async move {
            let origin = evicted
                .run_until_cancelled(timeout(limits::HANDSHAKE_TIMEOUT, relay::origin(&mut socket)))
                .await;
            // The connection is no longer silent; cancelling its token takes it off the list.
            evicted.cancel();
            let routed = match origin {
                Some(Ok(Ok(Origin::Peer))) => socket
                    .into_std()
                    .and_then(|socket| peer_connections.try_send(socket).map_err(io::Error::other)),
                Some(Ok(Ok(origin))) => match slots.try_acquire() {
                    Ok(_slot) => route(&member, socket, origin).await,
                    Err(error) => Err(io::Error::other(error)),
                },
                // The connection was evicted, timed out, or could not be read.
                _ => Ok(()),
            };
            if let Err(error) = routed {
                tracing::debug!(%error, "a connection was dropped");
            }
        });
    }
}

/// Passes a client's connection to this member's services, or relays it to the leader. While neither is available,
/// holds the connection for a limited time and then answers with the reason for the outage.
async fn route(member: &Arc<LocalMember>, mut socket: TcpStream, origin: Origin) -> io::Result<()> {
    let (mut local_queue, mut leader) = (member.clients.subscribe(), member.leader_address.subscribe());
    let inactive_for = member
        .state
        .lock()
        .inactive_since
        .map_or(Duration::ZERO, |since| since.elapsed());
    let max_wait = if member.reaches_quorum() {
        HOLD_MAX
    } else {
        HOLD_MAX.saturating_sub(inactive_for).max(HOLD_MIN)
    };
    let deadline = Instant::now() + max_wait;
    loop {
        let client_queue = local_queue.borrow_and_update().clone();
        if let Some(client_queue) = client_queue
            && let Ok(permit) = client_queue.reserve().await
        {
            if origin == Origin::Relay {
                relay::accept(&mut socket).await?;
            }
            permit.send(socket.into_std()?);
            return Ok(());
        }
        let leader_address = leader.borrow_and_update().clone();
        // A relayed connection is never relayed again, so there are no loops.
        let address = if origin == Origin::Client {
            leader_address
        } else {
            None
        };
        let upstream = tokio::select! {
            upstream = connect(address) => upstream,
            _ = local_queue.changed() => continue,
            _ = leader.changed() => continue,
            () = sleep_until(deadline) => break,
        };
        return tokio::select! {
            forwarded = relay::forward(socket, upstream) => forwarded,
            _ = leader.changed() => Ok(()),
        };
    }
    if origin == Origin::Client && member.roster().is_some() {
        let tls = member.credentials.server_tls().map_err(io::Error::other)?;
        // A forced failover is the only request that is served without a leader.
        let forced_failover = Routes::new(Failover::server(Arc::clone(member), None));
        server::refuse(socket, &tls, outage(member), forced_failover)
            .await
            .map_err(io::Error::other)?;
    }
    Ok(())
}

/// Connects to the leader, with unlimited retries. Never completes without an address.
async fn connect(address: Option<String>) -> TcpStream {
    let Some(address) = address else {
        return std::future::pending().await;
    };
    loop {
        match relay::connect(&address).await {
            Ok(socket) => return socket,
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Builds an error that explains why no member is serving, and what the operator can do.
pub(crate) fn outage(member: &LocalMember) -> Fault {
    let statuses = member.statuses();
    let states: Vec<String> = statuses
        .iter()
        .map(|status| {
            let problems: String = status
                .problems
                .iter()
                .map(|problem| format!(", {problem}"))
                .collect();
            format!(
                "{} at {}: {}{problems}",
                status.name,
                status.address,
                status.state.as_str()
            )
        })
        .collect();
    let is_cut_off =
        !member.report().sees_leader && member.peers.reachable().values().any(|report| report.sees_leader);
    let summary = if is_cut_off {
        "this controller cannot reach the leader"
    } else if member.reaches_quorum() {
        "no controller with a complete copy of the data is ready to lead"
    } else {
        "the controllers have no quorum"
    };
    let directory = member.copy.store.directory().unwrap_or("STORE".as_ref());
    let store = match PrimaryBucket::in_force(&member.copy.view) {
        Ok(Some(PrimaryBucket { address, .. })) => format!(
            "{} --credentials {} --tails {}",
            address.location,
            address.credentials.display(),
            directory.display()
        ),
        _ => directory.display().to_string(),
    };
    let host = if member.is_witness() {
        "a controller with a store"
    } else {
        member.name.as_str()
    };
    Fault::new(ErrorKind::NoQuorum, format!("{summary} ({})", states.join("; "))).with_hint(format!(
        "start or reconnect the other controllers. If their addresses have changed, see `holdfastctl cluster set-address --help`. If their site is lost, see `holdfastctl site failover --help`. To restore without them, run on {host}: holdfastctl recover --from {store} --kit KIT --list"
    ))
}
