//! TCP, TLS and Unix sockets with timeouts and cancellation.

use crate::{Address, InstanceConfig, RedisError, Result};
use holdfast_net::client::database_tls;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use rustls_pki_types::ServerName;
use std::{
    io::{self, Read, Write},
    net::{TcpStream, ToSocketAddrs as _},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Timeout for connecting, and for the first reply: a frozen server still accepts connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for later reads and writes. Forking a large server or dumping a large key can take this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a blocked call checks for cancellation.
const CANCEL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) trait Stream: Read + Write + Send {
    /// Replaces the idle timeout. A read that times out can be repeated.
    fn set_timeout(&mut self, timeout: Duration);

    fn socket(&self) -> BorrowedFd<'_>;
}

impl<S: Read + Write + Send + AsFd> Stream for Cancellable<S> {
    fn set_timeout(&mut self, timeout: Duration) {
        (self.timeout, self.idle_timeout) = (timeout, timeout);
    }

    fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Stream for StreamOwned<ClientConnection, Cancellable<TcpStream>> {
    fn set_timeout(&mut self, timeout: Duration) {
        self.sock.set_timeout(timeout);
    }

    fn socket(&self) -> BorrowedFd<'_> {
        self.sock.socket()
    }
}

#[derive(Clone)]
pub(crate) struct Tls {
    config: Arc<ClientConfig>,
    server_name: Option<String>,
}

impl Tls {
    pub(crate) fn load(instance: &InstanceConfig) -> Result<Self> {
        let identity = (instance.tls_cert_file.as_deref()).zip(instance.tls_key_file.as_deref());
        let config = database_tls::load(instance.tls_ca_file.as_deref(), identity);
        Ok(Self {
            config: config.map_err(RedisError::invalid)?,
            server_name: instance.tls_server_name.clone(),
        })
    }
}

pub(crate) fn connect(
    address: &Address,
    tls: Option<&Tls>,
    cancel: &Arc<AtomicBool>,
) -> io::Result<Box<dyn Stream>> {
    let (host, port) = match address {
        Address::Tcp(host, port) => (host, *port),
        Address::Unix(path) => {
            let socket = UnixStream::connect(path)?;
            socket.set_read_timeout(Some(CANCEL_INTERVAL))?;
            socket.set_write_timeout(Some(CANCEL_INTERVAL))?;
            return Ok(Box::new(Cancellable::new(socket, cancel)));
        }
    };
    let mut connected = Err(io::Error::other("the host name has no address"));
    for candidate in (host.as_str(), port).to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&candidate, CONNECT_TIMEOUT));
    }
    let socket = connected?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(CANCEL_INTERVAL))?;
    socket.set_write_timeout(Some(CANCEL_INTERVAL))?;
    let socket = Cancellable::new(socket, cancel);
    let Some(tls) = tls else {
        return Ok(Box::new(socket));
    };
    let name =
        ServerName::try_from(tls.server_name.as_ref().unwrap_or(host).clone()).map_err(io::Error::other)?;
    let session = ClientConnection::new(Arc::clone(&tls.config), name).map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(session, socket)))
}

/// Retries calls on a socket that has a short timeout of its own, until they succeed, exceed `timeout` or are
/// cancelled.
struct Cancellable<S> {
    socket: S,
    cancel: Arc<AtomicBool>,
    timeout: Duration,
    /// The value of `timeout` after the first read.
    idle_timeout: Duration,
}

impl<S> Cancellable<S> {
    fn new(socket: S, cancel: &Arc<AtomicBool>) -> Self {
        Self {
            socket,
            cancel: Arc::clone(cancel),
            timeout: CONNECT_TIMEOUT,
            idle_timeout: IDLE_TIMEOUT,
        }
    }

    fn retry(&mut self, mut call: impl FnMut(&mut S) -> io::Result<usize>) -> io::Result<usize> {
        let deadline = Instant::now() + self.timeout;
        while !self.cancel.load(Ordering::Relaxed) {
            match call(&mut self.socket) {
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                    ) =>
                {
                    if Instant::now() >= deadline {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                }
                result => return result,
            }
        }
        Err(RedisError::cancelled().into())
    }
}

impl<S: Read> Read for Cancellable<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.retry(|socket| socket.read(buffer))?;
        self.timeout = self.idle_timeout;
        Ok(len)
    }
}

impl<S: Write> Write for Cancellable<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(|socket| socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}
