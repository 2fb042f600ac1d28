//! Serves one accepted connection: TLS handshake, HTTP/2, and authorization of each request.
//!
//! A client without a certificate is *anonymous* (a *stranger* in the names of `limits`). It may only join the cluster,
//! and occupies one of a few [`AnonymousSlot`]s.

use super::{
    LiveConnection, PeerAddress, PeerIdentity, Shared, UNAUTHENTICATED_CALLS, anonymous_slots::AnonymousSlot,
    own_thread::OwnThread,
};
use crate::{
    alpn,
    identity::{Identity, Role},
    observability::trace,
    pki::validity,
    read_ahead::ReadAhead,
    status::{from_status, to_status, to_status_with},
};
use axum::body::to_bytes;
use holdfast_core::{ErrorKind, limits};
use holdfast_proto::protocol;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ServerConnection;
use std::{convert::Infallible, net::SocketAddr, sync::Arc};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, body::Body, service::Routes};
use tower::Service as _;
use tracing::Instrument as _;

/// The services that only `holdfastctl` calls with an operator's identity.
const INTERNAL_SERVICES: [&str; 3] = [
    "/holdfast.v1.DataService/",
    "/holdfast.v1.StreamService/",
    "/holdfast.v1.FailoverService/",
];

/// The only call that is allowed with a certificate outside its validity period.
const RENEW_CALL: &str = "/holdfast.v1.AgentService/Renew";

/// The smallest frame size limit that HTTP/2 allows.
const SMALLEST_FRAME: u32 = 16 * 1024;

#[derive(Clone)]
pub(super) struct Connection {
    pub(super) id: u64,
    pub(super) address: SocketAddr,
    pub(super) shared: Arc<Shared>,
    pub(super) routes: Routes,
    /// Requests a graceful shutdown.
    pub(super) shutdown: CancellationToken,
    /// Closes the connection immediately.
    pub(super) abort: CancellationToken,
}

/// What the requests of one connection know about its client.
#[derive(Clone)]
struct Client {
    /// `None` for an anonymous client.
    identity: Option<Arc<Identity>>,
    /// Whether the client's certificate is outside its validity period.
    is_expired: bool,
    /// Set only for an anonymous client.
    slot: Option<Arc<AnonymousSlot>>,
}

impl Connection {
    pub(super) async fn run(
        self,
        socket: TcpStream,
        acceptor: TlsAcceptor,
        handshake_cancel: CancellationToken,
    ) {
        let Some(stream) = self.handshake(socket, acceptor, handshake_cancel).await else {
            return;
        };
        let certificates = stream.get_ref().1.peer_certificates();
        let leaf = certificates.and_then(|chain| chain.first());
        let is_expired = certificates
            .and_then(validity)
            .is_some_and(|(begin, end)| !(begin..=end).contains(&holdfast_core::now()));
        let identity = match leaf.map(|leaf| Identity::from_certificate(leaf)) {
            None => None,
            Some(Ok(identity)) => Some(Arc::new(identity)),
            // Unreachable in practice: the handshake rejects a certificate without a valid identity.
            Some(Err(_)) => return,
        };
        let live = LiveConnection {
            identity: identity.clone(),
            abort: self.abort.clone(),
        };
        self.shared.connections.lock().insert(self.id, live);
        // A revoked identity is rejected in each response, not in the handshake. After a failed handshake, clients
        // often see only a closed connection.
        let wants_thread = stream.get_ref().1.alpn_protocol() == Some(alpn::COMMITS)
            && identity.as_deref().is_some_and(|identity| {
                identity.role == Role::Agent && self.shared.authorizer.check(identity).is_ok()
            });
        match wants_thread.then(OwnThread::reserve).flatten() {
            None => self.serve(stream, identity, is_expired).await,
            Some(thread) => {
                // The thread must end even if this task is dropped with its runtime.
                let _abort = self.abort.clone().drop_guard();
                let this = self.clone();
                let serve = move |stream| async move { this.serve(stream, identity, is_expired).await };
                if let Err(error) = thread.run(stream, serve).await {
                    tracing::warn!(address = %self.address, %error, "cannot start a thread; dropping this connection");
                }
            }
        }
        self.shared.connections.lock().remove(&self.id);
    }

    /// Registers this handshake and returns the token that cancels it. If too many handshakes are pending, the oldest
    /// is cancelled: honest peers need only milliseconds, so the oldest is the most likely to be stuck.
    pub(super) fn take_handshake_slot(&self) -> CancellationToken {
        let handshake_cancel = self.abort.child_token();
        let mut pending = self.shared.handshakes.lock();
        if pending.len() >= limits::HANDSHAKES_MAX
            && let Some((_, oldest)) = pending.pop_first()
        {
            oldest.cancel();
        }
        pending.insert(self.id, handshake_cancel.clone());
        handshake_cancel
    }

    /// Performs the TLS handshake, with a timeout.
    async fn handshake(
        &self,
        socket: TcpStream,
        acceptor: TlsAcceptor,
        handshake_cancel: CancellationToken,
    ) -> Option<TlsStream<ReadAhead<TcpStream>>> {
        let outcome = tokio::select! {
            () = handshake_cancel.cancelled() => Err("dropped in favour of a newer connection".to_owned()),
            () = self.shutdown.cancelled() => Err("the server is shutting down".to_owned()),
            () = tokio::time::sleep(limits::HANDSHAKE_TIMEOUT) => Err("timed out".to_owned()),
            stream = async {
                let socket = ReadAhead::of(socket)?;
                let limit = |tls: &mut ServerConnection| tls.set_buffer_limit(Some(limits::TLS_BUFFER));
                acceptor.accept_with(socket, limit).await
            } => stream.map_err(|e| e.to_string()),
        };
        self.shared.handshakes.lock().remove(&self.id);
        let address = self.address;
        match outcome {
            // Without ALPN agreement the peer may speak HTTP/1.1, which nothing here does.
            Ok(stream) if stream.get_ref().1.alpn_protocol().is_some() => Some(stream),
            Ok(_) => {
                tracing::debug!(%address, "refused a peer that does not support HTTP/2");
                None
            }
            Err(reason) => {
                tracing::debug!(%address, %reason, "TLS handshake failed");
                None
            }
        }
    }

    /// Serves HTTP/2 requests. If `is_expired`, the certificate is outside its validity period and the client may only
    /// renew it.
    async fn serve(
        &self,
        stream: TlsStream<ReadAhead<TcpStream>>,
        identity: Option<Arc<Identity>>,
        is_expired: bool,
    ) {
        let slot = match &identity {
            Some(_) => None,
            None => match AnonymousSlot::acquire(&self.shared.anonymous_slots, &self.abort) {
                Some(slot) => Some(Arc::new(slot)),
                None => {
                    tracing::warn!(address = %self.address, "too many hosts are joining at once; dropping this connection");
                    return;
                }
            },
        };
        let service = {
            let shared = Arc::clone(&self.shared);
            let (routes, address) = (self.routes.clone(), self.address);
            let client = Client {
                identity: identity.clone(),
                is_expired,
                slot: slot.clone(),
            };
            hyper::service::service_fn(move |request: Request<Incoming>| {
                handle_request(
                    request,
                    routes.clone(),
                    Arc::clone(&shared),
                    client.clone(),
                    address,
                )
            })
        };

        // Configure HTTP/2. An anonymous client, which holds a slot, gets one stream and flow-control windows for a
        // single small message.
        let (ping_interval, ping_timeout) = (self.shared.timing.lock().ping_interval, limits::KEEPALIVE.1);
        let small_window = limits::STRANGER_MESSAGE_MAX as u32;
        let (streams_max, stream_window, connection_window, frame_max) = match &slot {
            Some(_) => (1, small_window, small_window, SMALLEST_FRAME),
            None => (
                limits::STREAMS_PER_CONNECTION,
                limits::STREAM_WINDOW,
                limits::CONNECTION_WINDOW,
                limits::HTTP2_FRAME,
            ),
        };
        let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(connection_window)
            .max_frame_size(frame_max)
            .max_concurrent_streams(streams_max)
            .max_header_list_size(limits::HEADERS_MAX)
            .keep_alive_interval(ping_interval)
            .keep_alive_timeout(ping_timeout)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);

        // Drive the connection until it ends. Connections of anonymous clients and of revoked identities have a limited
        // lifetime, and an anonymous one is also closed when it is idle.
        let is_short_lived = identity
            .as_deref()
            .is_none_or(|identity| self.shared.authorizer.check(identity).is_err());
        let expires = tokio::time::sleep(limits::JOIN_CONNECTION_MAX);
        tokio::pin!(expires);
        let mut idle_check = tokio::time::interval(limits::STRANGER_IDLE_MAX);
        idle_check.reset();
        let mut stopping = false;
        let outcome = loop {
            tokio::select! {
                outcome = connection.as_mut() => break outcome,
                () = self.abort.cancelled() => return,
                () = &mut expires, if is_short_lived => return,
                _ = idle_check.tick(), if slot.is_some() => {
                    if slot.as_ref().is_some_and(|slot| slot.is_idle()) {
                        return;
                    }
                }
                () = self.shutdown.cancelled(), if !stopping => {
                    stopping = true;
                    connection.as_mut().graceful_shutdown();
                }
            }
        };
        if let Err(error) = outcome {
            tracing::debug!(address = %self.address, %error, "connection ended");
        }
    }
}

/// Serves one request in its trace span.
async fn handle_request(
    request: Request<Incoming>,
    routes: Routes,
    shared: Arc<Shared>,
    client: Client,
    address: SocketAddr,
) -> Result<Response<Body>, Infallible> {
    let (path, identity) = (request.uri().path(), client.identity.as_deref());
    // The path becomes the span's name, so an anonymous client's call is traced only if the path is a known one.
    let is_traced = shared.is_traced
        && match identity {
            Some(_) => trace::is_worth_tracing(path, request.headers()),
            None => UNAUTHENTICATED_CALLS.contains(&path),
        };
    let span = if is_traced {
        trace::server_span(path, identity, request.headers())
    } else {
        tracing::Span::none()
    };
    let (caller, uri) = (client.identity.clone(), request.uri().clone());
    let response = dispatch(request, routes, Arc::clone(&shared), client, address)
        .instrument(span.clone())
        .await?;
    if let Some(caller) = caller
        && let Some(status) = Status::from_header_map(response.headers())
        && status.code() != Code::Ok
    {
        shared
            .authorizer
            .observe_failure(&caller, uri.path(), &from_status(&status));
    }
    Ok(trace::record_response(span, response))
}

/// Authorizes a request and passes it to its service.
async fn dispatch(
    mut request: Request<Incoming>,
    mut routes: Routes,
    shared: Arc<Shared>,
    Client {
        identity,
        is_expired,
        slot,
    }: Client,
    address: SocketAddr,
) -> Result<Response<Body>, Infallible> {
    let path = request.uri().path();
    let refused = match identity.as_deref() {
        None if UNAUTHENTICATED_CALLS.contains(&path) => None,
        None => Some(to_status_with(
            ErrorKind::Unauthenticated,
            "this call needs a client certificate of the cluster",
            Some("join first: holdfast-agent join --token-file FILE"),
        )),
        Some(_) if is_expired && path != RENEW_CALL => Some(to_status_with(
            ErrorKind::Unauthenticated,
            "this certificate has expired or is not yet valid: it can only be used to request a new one",
            Some("the agent renews it automatically; see its log"),
        )),
        Some(identity) if is_outdated_client(identity, &request) => Some(to_status_with(
            ErrorKind::Unsupported,
            "this holdfastctl is too old for the controller",
            Some("install the holdfastctl of the controller's version"),
        )),
        Some(identity) => match shared.authorizer.check(identity) {
            Ok(()) => shared.authorizer.check_call(identity, path).err().map(to_status),
            Err(reason) => Some(to_status_with(
                ErrorKind::Denied,
                &format!("{}: {reason}", identity.actor()),
                (identity.role == Role::Admin).then_some("holdfastctl admin renew --kit FILE"),
            )),
        },
    };
    if let Some(status) = refused {
        return Ok(status.into_http());
    }
    request.extensions_mut().insert(PeerIdentity(identity));
    request.extensions_mut().insert(PeerAddress(address));
    // `Routes` is always ready, so `poll_ready` need not be called.
    let Some(slot) = slot else {
        return routes.call(request).await;
    };
    // Read an anonymous client's whole request first. Until then, the client occupies only this bounded buffer.
    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(axum::body::Body::new(body), limits::STRANGER_MESSAGE_MAX).await else {
        let message = "the join request is truncated or too long";
        return Ok(to_status_with(ErrorKind::TooLarge, message, None).into_http());
    };
    if !slot.begin_request() {
        let message = "too many hosts are joining at once";
        return Ok(to_status_with(ErrorKind::Unavailable, message, None).into_http());
    }
    let request = Request::from_parts(head, axum::body::Body::from(body));
    let response = routes.call(request).await;
    slot.end_request();
    response
}

/// Whether an operator's program of an earlier version calls an internal service. `ControlService` serves every client.
fn is_outdated_client<B>(identity: &Identity, request: &Request<B>) -> bool {
    let number = request.headers().get(protocol::METADATA_KEY);
    let number = number.and_then(|value| value.to_str().ok()?.parse().ok());
    matches!(identity.role, Role::Admin | Role::User)
        && INTERNAL_SERVICES
            .iter()
            .any(|service| request.uri().path().starts_with(service))
        && number < Some(protocol::CURRENT)
}
