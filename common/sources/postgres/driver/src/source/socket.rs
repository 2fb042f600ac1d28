//! Opens the socket to a PostgreSQL server, and negotiates TLS on it if that is configured.

use crate::config::ServerSettings;
use bytes::BytesMut;
use holdfast_dump::connection::DEFAULT_PORT;
use postgres_protocol::message::frontend;
use rustix::net::sockopt;
use rustls_pki_types::ServerName;
use std::{io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
};
use tokio_postgres::config::Host;
use tokio_rustls::{
    TlsConnector,
    rustls::{self, ClientConfig},
};

/// The idle time before the first TCP keepalive, and between later ones. A connection is silent for as long as a spread
/// checkpoint lasts, and firewalls drop idle connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + Sync {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Socket for T {}

/// Connects to the server. The caller sets the timeout.
pub(super) async fn open(settings: &ServerSettings) -> io::Result<Box<dyn Socket>> {
    let port = settings.get_ports().first().copied().unwrap_or(DEFAULT_PORT);
    let address = settings.get_hostaddrs().first().map(ToString::to_string);
    // As in libpq, `hostaddr` is the address to connect to, and `host` is the name in the certificate.
    let name = match (settings.get_hosts().first(), &address) {
        (Some(Host::Tcp(name)), _) | (_, Some(name)) => name,
        (Some(Host::Unix(dir)), None) => {
            let socket = UnixStream::connect(dir.join(format!(".s.PGSQL.{port}"))).await?;
            return Ok(Box::new(socket));
        }
        (None, None) => return Err(io::Error::other("`connection` in agent.toml names no host")),
    };
    let socket = TcpStream::connect((address.as_ref().unwrap_or(name).as_str(), port)).await?;
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    match &settings.tls {
        Some(tls) => start_tls(socket, tls, name).await,
        None => Ok(Box::new(socket)),
    }
}

async fn start_tls(
    mut socket: TcpStream,
    tls: &Arc<ClientConfig>,
    name: &str,
) -> io::Result<Box<dyn Socket>> {
    let refusal = |message: String| io::Error::new(io::ErrorKind::PermissionDenied, message);
    let server_name = ServerName::try_from(name.to_owned())
        .map_err(|_| refusal(format!("{name} is not a valid name for a TLS certificate")))?;
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    socket.write_all(&request).await?;
    // Read exactly one byte, so that nothing that was sent before the handshake is taken for a part of the session.
    match socket.read_u8().await? {
        b'S' => {}
        b'N' => {
            return Err(refusal(
                "the server does not offer TLS; set ssl = on there, or add sslmode=disable to `connection` in \
                 agent.toml if the network is private"
                    .into(),
            ));
        }
        _ => return Err(io::Error::other("the server did not answer the request for TLS")),
    }
    let handshake = TlsConnector::from(Arc::clone(tls)).connect(server_name, socket);
    let socket = handshake.await.map_err(|error| {
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_)) => refusal(format!(
                "{error}; the server's certificate must list {name} as a subject alternative name, must not be a CA \
                 certificate itself, and must be signed by a CA in tls_ca_file"
            )),
            _ => error,
        }
    })?;
    Ok(Box::new(socket))
}
