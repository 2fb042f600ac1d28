//! The gRPC server. It has its own accept loop, so that certificates can be replaced and peers disconnected while it
//! runs.
//!
//! Only TLS 1.3 and HTTP/2 are supported. A client without a certificate can call only `Join`.

mod anonymous_slots;
mod connection;
mod own_thread;
mod refusal;

pub use own_thread::has_own_thread;
pub use refusal::refuse;

use crate::{
    alpn,
    error::{NetError, Result},
    identity::{Identity, Role},
    pki::{
        TlsIdentity,
        peer::PeerVerifier,
        verify::{Authorizer, ClientRule, provider, time},
    },
};
use holdfast_core::{ClusterId, limits};
use parking_lot::{Mutex, RwLock};
use rustls::{
    ServerConfig,
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, danger::ClientCertVerifier},
    sign::CertifiedKey,
};
use rustls_pki_types::CertificateDer;
use std::{
    collections::BTreeMap,
    fmt,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::service::Routes;

/// Calls that need no client certificate.
const UNAUTHENTICATED_CALLS: &[&str] = &["/holdfast.v1.AgentService/Join"];

/// Pause after a failed `accept`, which usually means that descriptors or memory ran out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Pause before each new connection while all handshake slots are taken. A new handshake then evicts a pending one, so
/// without the pause, agents that reconnect at once would evict each other.
const HANDSHAKE_PACE: Duration = Duration::from_millis(4);

/// A server's TLS identity and trust anchor.
#[derive(Debug, Clone)]
pub struct ServerTls {
    /// The server's chain (leaf, issuing CA, root) and key. The leaf must be a controller certificate.
    pub identity: TlsIdentity,
    /// The root to which client certificates must chain.
    pub root: CertificateDer<'static>,
}

/// The verified identity of a request's peer; `None` only for `Join`. Found in the extensions of every request.
#[derive(Debug, Clone)]
pub struct PeerIdentity(pub Option<Arc<Identity>>);

impl PeerIdentity {
    /// Returns the verified identity of a request's sender.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Arc<Identity>, tonic::Status> {
        request
            .extensions()
            .get::<Self>()
            .and_then(|peer| peer.0.clone())
            .ok_or_else(|| tonic::Status::unauthenticated("this call needs a client certificate"))
    }
}

/// Where a request came from. Found in the extensions of every request.
#[derive(Debug, Clone, Copy)]
pub struct PeerAddress(pub SocketAddr);

/// A server that is bound to its address but does not accept connections yet.
pub struct Server {
    listener: TcpListener,
    acceptor: Acceptor,
}

/// A server without a listener: the caller supplies the connections. Clones share their state.
#[derive(Clone)]
pub struct Acceptor {
    tls: TlsAcceptor,
    shared: Arc<Shared>,
}

/// Connection timing that differs between a single controller and a cluster member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Idle time after which a client is pinged.
    pub ping_interval: Duration,
    /// Time for running requests to finish at shutdown.
    pub shutdown_grace: Duration,
}

/// State of a server that its connections and handles share.
struct Shared {
    /// Whether calls get trace spans. Calls between cluster members are too frequent to be traced.
    is_traced: bool,
    timing: Mutex<Timing>,
    cluster: ClusterId,
    authorizer: Arc<dyn Authorizer>,
    certificate: Arc<CurrentCertificate>,
    next_id: AtomicU64,
    /// Pending handshakes by connection ID. Neither this lock nor that of `connections` is held across an await.
    handshakes: Mutex<BTreeMap<u64, CancellationToken>>,
    connections: Mutex<BTreeMap<u64, LiveConnection>>,
    anonymous_slots: Arc<anonymous_slots::AnonymousSlots>,
}

struct LiveConnection {
    identity: Option<Arc<Identity>>,
    abort: CancellationToken,
}

/// Controls a running server.
#[derive(Clone)]
pub struct ServerHandle(Arc<Shared>);

impl ServerHandle {
    /// Sets the timing of later connections; returns whether it changed.
    pub fn set_timing(&self, timing: Timing) -> bool {
        std::mem::replace(&mut *self.0.timing.lock(), timing) != timing
    }

    /// Closes every connection whose identity matches, aborting its requests and streams. Returns how many were closed.
    pub fn cut(&self, matches: impl Fn(&Identity) -> bool) -> usize {
        let mut count = 0;
        for live in self.0.connections.lock().values() {
            if live.identity.as_deref().is_some_and(&matches) {
                live.abort.cancel();
                count += 1;
            }
        }
        count
    }

    /// Closes every connection that the authorizer no longer allows. Returns how many were closed.
    pub fn cut_revoked(&self) -> usize {
        self.cut(|identity| self.0.authorizer.check(identity).is_err())
    }

    /// Like [`Self::cut_revoked`], but checks only users, whose access can expire without a change to the catalog.
    pub fn cut_expired_users(&self) -> usize {
        self.cut(|identity| identity.role == Role::User && self.0.authorizer.check(identity).is_err())
    }

    /// Replaces the server's certificate for subsequent handshakes.
    pub fn replace_certificate(&self, identity: &TlsIdentity) -> Result<()> {
        self.0.certificate.replace(identity, self.0.cluster)
    }

    /// Identities that are connected now.
    pub fn connected(&self) -> Vec<Arc<Identity>> {
        self.0
            .connections
            .lock()
            .values()
            .filter_map(|live| live.identity.clone())
            .collect()
    }
}

impl fmt::Debug for ServerHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerHandle")
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server({:?})", self.listener.local_addr())
    }
}

impl Server {
    /// Binds an address (`host:port`).
    pub async fn bind(listen: &str, tls: &ServerTls, authorizer: Arc<dyn Authorizer>) -> Result<Self> {
        Ok(Self {
            acceptor: Acceptor::new(tls, authorizer)?,
            listener: bind(listen).await?,
        })
    }

    /// The bound address, with the real port if port 0 was requested.
    pub fn local_addr(&self) -> Result<SocketAddr> {
        self.listener
            .local_addr()
            .map_err(NetError::io("get the listening address"))
    }

    /// A handle that outlives [`Server::serve`].
    pub fn handle(&self) -> ServerHandle {
        self.acceptor.handle()
    }

    /// Accepts and serves connections until `shutdown` is cancelled. Then refuses new requests, gives running ones
    /// `limits::SHUTDOWN_GRACE` to finish, and aborts the rest. Endless streams should watch the same token.
    pub async fn serve(self, routes: Routes, shutdown: CancellationToken) {
        let listener = Arc::new(self.listener);
        let next = move || {
            let listener = Arc::clone(&listener);
            async move { accept(&listener).await }
        };
        self.acceptor.serve(next, routes, shutdown).await;
    }
}

/// Listens on `host:port`.
pub async fn bind(listen: &str) -> Result<TcpListener> {
    let bound = async {
        let listener = TcpListener::bind(listen).await?;
        // The default backlog is too short for a fleet that reconnects at once.
        socket2::SockRef::from(&listener).listen(limits::CONNECTIONS_MAX as i32)?;
        Ok(listener)
    };
    bound.await.map_err(NetError::io(format!("listen on {listen}")))
}

/// The next connection. Failures are logged and retried.
pub async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return socket,
            Err(error) => {
                tracing::warn!(%error, "accepting a connection failed");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

impl Acceptor {
    /// Creates an acceptor for agents and operators.
    pub fn new(tls: &ServerTls, authorizer: Arc<dyn Authorizer>) -> Result<Self> {
        let verifier = ClientRule::new(&tls.root, tls.identity.identity().cluster)?;
        Self::with_verifier(&tls.identity, verifier, authorizer, true)
    }

    /// Creates an acceptor for other cluster members, whose peer keys the authorizer knows.
    pub fn for_peers(identity: &TlsIdentity, authorizer: Arc<dyn Authorizer>) -> Result<Self> {
        Self::with_verifier(
            identity,
            Arc::new(PeerVerifier(Arc::clone(&authorizer))),
            authorizer,
            false,
        )
    }

    fn with_verifier(
        identity: &TlsIdentity,
        verifier: Arc<dyn ClientCertVerifier>,
        authorizer: Arc<dyn Authorizer>,
        is_traced: bool,
    ) -> Result<Self> {
        let cluster = identity.identity().cluster;
        let certificate = Arc::new(CurrentCertificate(RwLock::new(controller_certified_key(
            identity, cluster,
        )?)));
        let mut config = ServerConfig::builder_with_details(provider(), time())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(NetError::internal("prepare TLS 1.3"))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::clone(&certificate) as _);
        config.alpn_protocols = vec![alpn::COMMITS.to_vec(), alpn::HTTP2.to_vec()];
        // A resumed session would skip the check of the client's certificate, and with it revocation.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        let shared = Shared {
            is_traced,
            timing: Mutex::new(Timing {
                ping_interval: limits::KEEPALIVE.0,
                shutdown_grace: limits::SHUTDOWN_GRACE,
            }),
            cluster,
            authorizer,
            certificate,
            next_id: AtomicU64::new(0),
            handshakes: Mutex::default(),
            connections: Mutex::default(),
            anonymous_slots: Arc::default(),
        };
        Ok(Self {
            tls: TlsAcceptor::from(Arc::new(config)),
            shared: Arc::new(shared),
        })
    }

    /// A handle that outlives [`Acceptor::serve`].
    pub fn handle(&self) -> ServerHandle {
        ServerHandle(Arc::clone(&self.shared))
    }

    /// Like [`Server::serve`], for the connections that `next` yields.
    pub async fn serve<F: Future<Output = TcpStream>>(
        self,
        mut next: impl FnMut() -> F,
        routes: Routes,
        shutdown: CancellationToken,
    ) {
        let Self {
            tls: acceptor,
            shared,
        } = self;
        let routes = routes.prepare();
        let slots = Arc::new(Semaphore::new(limits::CONNECTIONS_MAX));
        let tasks = TaskTracker::new();
        let abort_all = CancellationToken::new();
        loop {
            if shared.handshakes.lock().len() >= limits::HANDSHAKES_MAX {
                tokio::time::sleep(HANDSHAKE_PACE).await;
            }
            let Some(socket) = shutdown.run_until_cancelled(next()).await else {
                break;
            };
            let Ok(address) = socket.peer_addr() else { continue };
            let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
                tracing::warn!(%address, "too many connections; dropping this one");
                continue;
            };
            let connection_task = connection::Connection {
                id: shared.next_id.fetch_add(1, Ordering::Relaxed),
                address,
                shared: Arc::clone(&shared),
                routes: routes.clone(),
                shutdown: shutdown.clone(),
                abort: abort_all.child_token(),
            };
            let acceptor = acceptor.clone();
            let handshake_cancel = connection_task.take_handshake_slot();
            tasks.spawn(async move {
                connection_task.run(socket, acceptor, handshake_cancel).await;
                drop(slot);
            });
        }
        // `next` may own the listener, which must close before the grace period starts.
        drop(next);
        let grace = shared.timing.lock().shutdown_grace;
        tasks.close();
        if tokio::time::timeout(grace, tasks.wait()).await.is_err() {
            abort_all.cancel();
            tasks.wait().await;
        }
    }
}

/// The certificate that the server currently presents.
struct CurrentCertificate(RwLock<Arc<CertifiedKey>>);

impl CurrentCertificate {
    fn replace(&self, identity: &TlsIdentity, cluster: ClusterId) -> Result<()> {
        let certified = controller_certified_key(identity, cluster)?;
        *self.0.write() = certified;
        Ok(())
    }
}

impl fmt::Debug for CurrentCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certificate")
    }
}

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read()))
    }
}

fn controller_certified_key(identity: &TlsIdentity, cluster: ClusterId) -> Result<Arc<CertifiedKey>> {
    let subject = identity.identity();
    if subject.role != Role::Controller || subject.cluster != cluster {
        return Err(NetError::Invalid(format!(
            "{subject} cannot serve: this is not a controller certificate"
        )));
    }
    crate::client::certified_key(identity)
}
