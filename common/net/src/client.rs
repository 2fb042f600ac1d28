//! Client connections to whichever controller answers, over TLS 1.3 only.

mod addresses;
mod connect_error;
pub mod database_tls;
mod generation;
mod probe;
mod race;
mod silence;

pub use addresses::{ADDRESSES_MAX, Addresses, ControllerAddresses, merged};
pub use generation::NewestGeneration;

use crate::{
    alpn,
    error::{NetError, Result},
    identity::{CONTROLLER_DNS_NAME, Identity},
    observability::trace::CallMetadata,
    pki::{
        Fingerprint, TlsIdentity,
        peer::{PeerVerifier, PinnedKeyAuthorizer},
        verify::{ServerRule, provider, time},
    },
    read_ahead::ReadAhead,
    relay::PEER_MARKER,
    retry::Backoff,
};
use holdfast_core::{ClusterId, HasKind as _, Name, limits};
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use race::race;
use rustls::{
    ClientConfig, SignatureScheme,
    client::{ResolvesClientCert, Resumption},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, ServerName};
use silence::WatchedStream;
use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};

/// A connection that sends the trace context with every call. Pass it to a generated client's `new`. It reconnects
/// automatically after an outage.
pub type Connection = InterceptedService<Channel, CallMetadata>;

/// A controller that is a member of a cluster pings a client from which it has received nothing for this long.
pub const MEMBER_PING_INTERVAL: Duration = Duration::from_secs(2);
/// A name in the certificate of every cluster member. It tells a client to expect the member's pings.
pub const MEMBER_DNS_NAME: &str = "member.holdfast.internal";
/// Connection timeout between cluster members.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long opening a pool is retried, counted from the first failure.
const POOL_RETRY_MAX: Duration = Duration::from_secs(30);
/// The longest pause between those attempts. It is short because users wait for the result.
const POOL_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The client's certificate and its rule for trusting servers. Clones share the certificate, so one renewal applies to
/// all connections.
#[derive(Clone)]
pub struct ClientTls {
    certificate: Arc<Certificate>,
    rule: Arc<ServerRule>,
}

impl ClientTls {
    /// Creates a configuration that presents `identity` and trusts controllers certified by `root`.
    pub fn new(identity: &TlsIdentity, root: &CertificateDer<'_>) -> Result<Self> {
        Ok(Self {
            certificate: Arc::new(Certificate(RwLock::new(certified_key(identity)?))),
            rule: ServerRule::with_root(root, identity.identity().cluster)?,
        })
    }

    /// Like `new`, for a client that delivers a new CA to controllers whose CA has expired
    /// ([`ServerRule::also_ended`]).
    pub fn for_renewal(identity: &TlsIdentity, root: &CertificateDer<'_>) -> Result<Self> {
        Ok(Self {
            rule: ServerRule::also_ended(root, identity.identity().cluster)?,
            ..Self::new(identity, root)?
        })
    }

    /// Presents a new certificate from the next connection on.
    pub fn replace_certificate(&self, identity: &TlsIdentity) -> Result<()> {
        let certified = certified_key(identity)?;
        *self.certificate.0.write() = certified;
        Ok(())
    }
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClientTls({:?})", self.rule)
    }
}

/// Timeouts for connections and calls.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    /// Timeout for connecting to one address, including the handshake.
    pub connect_timeout: Duration,
    /// Timeout for one call, from the request to the response headers; `None` waits indefinitely.
    pub call_timeout: Option<Duration>,
    /// Whether a database's commits wait for the calls. The controller then serves them on a thread of their own.
    pub delays_commits: bool,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            connect_timeout: limits::CONNECT_TIMEOUT,
            call_timeout: None,
            delays_commits: false,
        }
    }
}

/// Connects to the first address (`host` or `host:port`) that answers as a controller of this cluster.
///
/// # Errors
/// `Unavailable` if none answers; `Untrusted` if a foreign server answers; `Denied` if the client is refused.
pub async fn connect<A>(addresses: &A, tls: &ClientTls, options: &ConnectOptions) -> Result<Connection>
where
    A: ControllerAddresses + ?Sized,
{
    let addresses = addresses.addresses()?;
    let config = ClientConfig::builder_with_details(provider(), time())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(NetError::internal("prepare TLS 1.3"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&tls.rule) as _)
        .with_client_cert_resolver(Arc::clone(&tls.certificate) as _);
    open(addresses, config, options).await
}

/// Opens several connections, for transfers that a single connection's lock would slow down.
pub async fn connect_pool<A>(
    addresses: &A,
    tls: &ClientTls,
    options: &ConnectOptions,
    count: usize,
) -> Result<Vec<Connection>>
where
    A: ControllerAddresses + ?Sized,
{
    let addresses = addresses.addresses()?;
    let mut pool = Vec::with_capacity(count);
    for _ in 0..count {
        pool.push(connect(&addresses, tls, options).await?);
    }
    Ok(pool)
}

/// As [`connect_pool`] with the default options, but retries a network fault for long enough to survive the restart
/// of a controller. `on_fault` is called before each pause.
pub async fn connect_pool_with_retries<A>(
    addresses: &A,
    tls: &ClientTls,
    count: usize,
    on_fault: impl Fn(),
) -> Result<Vec<Connection>>
where
    A: ControllerAddresses + ?Sized,
{
    let mut backoff = None;
    loop {
        let error = match connect_pool(addresses, tls, &ConnectOptions::default(), count).await {
            Err(error) if error.kind().is_transient() => error,
            outcome => return outcome,
        };
        on_fault();
        let backoff = backoff.get_or_insert_with(|| Backoff::within(POOL_RETRY_MAX).at_most(POOL_PAUSE_MAX));
        if !backoff.pause().await {
            return Err(error);
        }
        tracing::debug!(%error, "retrying the data connections");
    }
}

/// Connects without a client certificate, in order to join. The server is authenticated by the fingerprint of its root
/// certificate, which is returned for the caller to store.
pub async fn connect_join(
    addresses: &[String],
    fingerprint: Fingerprint,
    cluster: ClusterId,
    options: &ConnectOptions,
) -> Result<(Connection, CertificateDer<'static>)> {
    let rule = ServerRule::pinned(fingerprint, cluster);
    let config = ClientConfig::builder_with_details(provider(), time())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(NetError::internal("prepare TLS 1.3"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&rule) as _)
        .with_no_client_auth();
    let connection = open(Addresses::new(addresses)?, config, options).await?;
    let root = rule
        .shown_root()
        .ok_or_else(|| NetError::Internal("connected without receiving the root certificate".into()))?;
    Ok((connection, root))
}

/// A channel to the cluster member whose peer key is `key`. It connects on first use, and again after a failure.
pub fn connect_peer(address: &str, key: &Name, identity: &TlsIdentity) -> Result<Channel> {
    let config = ClientConfig::builder_with_details(provider(), time())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(NetError::internal("prepare TLS 1.3"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PeerVerifier(Arc::new(PinnedKeyAuthorizer(key.clone())))))
        .with_client_cert_resolver(Arc::new(Certificate(RwLock::new(certified_key(identity)?))));
    let dialer = Dialer {
        is_peer: true,
        ..Dialer::new(
            Addresses::new(&[address.to_owned()])?,
            config,
            PEER_CONNECT_TIMEOUT,
        )
    };
    Ok(
        endpoint()?.connect_with_connector_lazy(tower::service_fn(move |_| {
            let dialer = dialer.clone();
            async move { dialer.dial().await.map(TokioIo::new) }
        })),
    )
}

fn endpoint() -> Result<Endpoint> {
    let (interval, timeout) = limits::KEEPALIVE;
    // The scheme is "http" because the connector handles TLS; otherwise tonic would look for its own TLS layer.
    Ok(Endpoint::from_shared(format!("http://{CONTROLLER_DNS_NAME}"))
        .map_err(NetError::internal("prepare a connection"))?
        .initial_stream_window_size(limits::STREAM_WINDOW)
        .initial_connection_window_size(limits::CONNECTION_WINDOW)
        .max_frame_size(limits::HTTP2_FRAME)
        .http2_max_header_list_size(limits::HEADERS_MAX)
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(timeout)
        .keep_alive_while_idle(true))
}

async fn open(
    addresses: Addresses,
    mut config: ClientConfig,
    options: &ConnectOptions,
) -> Result<Connection> {
    if options.delays_commits {
        config.alpn_protocols.push(alpn::COMMITS.to_vec());
    }
    let dialer = Dialer::new(addresses, config, options.connect_timeout);
    let mut endpoint = endpoint()?;
    if let Some(timeout) = options.call_timeout {
        endpoint = endpoint.timeout(timeout);
    }
    // Dial the first connection here, because an error that passes through tonic would lose its kind. The connector
    // then hands this connection to tonic.
    let first = Arc::new(parking_lot::Mutex::new(Some(dialer.dial().await?)));
    let connector = tower::service_fn(move |_| {
        let dialer = dialer.clone();
        let dialed = first.lock().take();
        async move {
            match dialed {
                Some(stream) => Ok(TokioIo::new(stream)),
                None => dialer.dial().await.map(TokioIo::new),
            }
        }
    });
    let channel = endpoint
        .connect_with_connector(connector)
        .await
        .map_err(|e| NetError::Unavailable(format!("connect: {}", crate::status::error_chain(&e))))?;
    Ok(InterceptedService::new(channel, CallMetadata))
}

#[derive(Clone)]
struct Dialer {
    addresses: Addresses,
    tls: TlsConnector,
    timeout: Duration,
    /// Whether this is a connection between cluster members, which begins with `PEER_MARKER`.
    is_peer: bool,
}

impl Dialer {
    fn new(addresses: Addresses, mut config: ClientConfig, timeout: Duration) -> Self {
        config.alpn_protocols.push(alpn::HTTP2.to_vec());
        // The server does not support TLS session resumption.
        config.resumption = Resumption::disabled();
        Self {
            addresses,
            tls: TlsConnector::from(Arc::new(config)),
            timeout,
            is_peer: false,
        }
    }

    /// Tries each address once, beginning with the one that last answered. The returned stream probes a silent server,
    /// and fails once the client has seen a newer cluster generation.
    async fn dial(&self) -> Result<WatchedStream<TlsStream<ReadAhead<TcpStream>>>> {
        let (address, stream) = self.dial_any(self.addresses.in_order()).await?;
        let (dialer, addresses, generation) = (self.clone(), self.addresses.clone(), generation_of(&stream));
        let is_superseded = move || generation < addresses.generation().get();
        let server = probe::Server::of(&stream);
        Ok(WatchedStream::new(stream, is_superseded, move || {
            Box::pin(dialer.clone().probe(address.clone(), server.clone()))
        }))
    }

    async fn dial_any(&self, order: Vec<String>) -> Result<(String, TlsStream<ReadAhead<TcpStream>>)> {
        let attempts = order
            .iter()
            .map(|address| self.clone().dial_one(address.clone()))
            .collect();
        match race(attempts).await {
            Ok((index, stream)) => {
                self.addresses.move_to_front(&order[index]);
                Ok((order[index].clone(), stream))
            }
            Err(failures) => Err(connect_error::combined_error(
                order.iter().zip(failures).collect(),
            )),
        }
    }

    /// Tries all IP addresses that a host name resolves to.
    async fn dial_one(self, address: String) -> Result<TlsStream<ReadAhead<TcpStream>>> {
        let address = &address;
        let dial = async {
            let found = tokio::net::lookup_host(address)
                .await
                .map_err(|error| connect_error::lookup_error(address, &error))?;
            let attempts = found.map(|socket| self.clone().dial_socket(socket)).collect();
            race(attempts)
                .await
                .map(|(_, stream)| stream)
                .map_err(|failures| {
                    let first = failures.into_iter().next();
                    first.unwrap_or_else(|| {
                        NetError::Unavailable(format!("{address} does not resolve to an address"))
                    })
                })
        };
        match tokio::time::timeout(self.timeout, dial).await {
            Ok(outcome) => outcome,
            Err(_) => Err(connect_error::timeout_error(self.timeout)),
        }
    }

    async fn dial_socket(self, socket: SocketAddr) -> Result<TlsStream<ReadAhead<TcpStream>>> {
        let socket = TcpStream::connect(socket)
            .await
            .map_err(connect_error::socket_error)?;
        let mut socket = ReadAhead::of(socket).map_err(connect_error::socket_error)?;
        if self.is_peer {
            socket
                .write_u8(PEER_MARKER)
                .await
                .map_err(connect_error::socket_error)?;
        }
        let name =
            ServerName::try_from(CONTROLLER_DNS_NAME).map_err(NetError::internal("set the server name"))?;
        let connecting = self.tls.connect_with(name, socket, |tls| {
            tls.set_buffer_limit(Some(limits::TLS_BUFFER));
        });
        let stream = connecting.await.map_err(connect_error::handshake_error)?;
        if stream.get_ref().1.alpn_protocol().is_none() {
            return Err(NetError::Untrusted("the server does not support HTTP/2".into()));
        }
        self.addresses.generation().admit(generation_of(&stream))?;
        Ok(stream)
    }
}

/// The cluster generation of the controller, from the `incarnation` in its certificate. The handshake has verified the
/// certificate.
fn generation_of(stream: &TlsStream<ReadAhead<TcpStream>>) -> u32 {
    let identity = leaf_of(stream).and_then(|leaf| Identity::from_certificate(leaf).ok());
    identity.map_or(0, |identity| identity.incarnation)
}

fn leaf_of(stream: &TlsStream<ReadAhead<TcpStream>>) -> Option<&CertificateDer<'static>> {
    stream.get_ref().1.peer_certificates()?.first()
}

/// Whether no other host can reach any of these addresses. Host names other than `localhost` are not resolved.
pub fn are_loopback(addresses: &[String]) -> bool {
    addresses.iter().all(|address| {
        address.starts_with("localhost:")
            || address
                .parse::<std::net::SocketAddr>()
                .is_ok_and(|address| address.ip().is_loopback())
    })
}

/// Converts an identity's chain and key to the form that rustls signs with.
pub(crate) fn certified_key(identity: &TlsIdentity) -> Result<Arc<CertifiedKey>> {
    let key = provider()
        .key_provider
        .load_private_key(identity.key().rustls())
        .map_err(|e| NetError::Invalid(format!("use the TLS key: {e}")))?;
    Ok(Arc::new(CertifiedKey::new(identity.chain().to_vec(), key)))
}

/// The current client certificate, which can be replaced.
struct Certificate(RwLock<Arc<CertifiedKey>>);

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certificate")
    }
}

impl ResolvesClientCert for Certificate {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use crate::address::with_port;

    #[test]
    fn the_default_port_is_added_if_missing() {
        for (given, expected) in [
            ("ctl1", "ctl1:7443"),
            ("ctl1:1", "ctl1:1"),
            ("10.0.0.1", "10.0.0.1:7443"),
            ("::1", "[::1]:7443"),
            ("[::1]", "[::1]:7443"),
            ("[::1]:9", "[::1]:9"),
        ] {
            assert_eq!(with_port(given).unwrap(), expected);
        }
        for bad in ["", ":7443", "https://x", "a b", "x:port", "x:70000"] {
            assert!(with_port(bad).is_err(), "{bad}");
        }
    }
}
