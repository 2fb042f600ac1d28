//! Accepts HTTP/1.1 connections, with limits on their number and on the size and duration of a request's head.

use super::{guard, page::Console};
use axum::{Router, body::Body};
use holdfast_core::{
    Result,
    fault::{conflict, io},
};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::{
    convert::Infallible,
    fs::{self, Permissions},
    io::ErrorKind,
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, UnixListener, UnixStream},
    sync::Semaphore,
};

/// Maximum number of open connections. A browser uses about six; additional ones wait in the listen queue.
const CONNECTIONS_MAX: usize = 128;
/// Maximum size of a request line with its headers.
const HEAD_MAX: usize = 64 * 1024;
/// How long a connection may stay idle, or take to send a request's head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after a failed `accept`, such as when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// Lets the socket's owner and group connect.
const SOCKET_MODE: u32 = 0o660;

pub(in crate::console) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

impl Listener {
    /// Listens on a Unix socket. It replaces the socket of an earlier process, but no other file.
    pub(in crate::console) async fn bind_socket(path: &Path) -> Result<Self> {
        let failed = || io(format!("listen on {}", path.display()));
        if let Ok(found) = fs::symlink_metadata(path) {
            let is_stale = found.file_type().is_socket()
                && (UnixStream::connect(path).await)
                    .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
            if !is_stale {
                let text = format!("{} is in use, or is not a socket", path.display());
                return Err(
                    conflict(text).with_hint("stop the other console, or choose another path for --socket")
                );
            }
            fs::remove_file(path).map_err(failed())?;
        }
        // The process's umask keeps the socket private until its mode is set.
        let listener = UnixListener::bind(path).map_err(failed())?;
        fs::set_permissions(path, Permissions::from_mode(SOCKET_MODE)).map_err(failed())?;
        Ok(Self::Unix(listener))
    }

    async fn accept(&self) -> std::io::Result<Box<dyn Stream>> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                // `TCP_NODELAY` is only an optimisation, so a failure is ignored.
                let _ = stream.set_nodelay(true);
                Ok(Box::new(stream))
            }
            Self::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok(Box::new(stream))
            }
        }
    }
}

pub(in crate::console) async fn serve(listener: Listener, console: Arc<Console>, routes: Router) {
    // A proxy does not repeat a form that it sent on an idle connection just as that was closed.
    let keeps_alive = matches!(listener, Listener::Tcp(_));
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok(stream) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (console, routes) = (console.clone(), routes.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            let response = guard::handle(console.clone(), routes.clone(), request.map(Body::new));
            async move { Ok::<_, Infallible>(response.await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .keep_alive(keeps_alive)
            .max_buf_size(HEAD_MAX)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // Ignore errors: browsers routinely abandon connections.
            let _ = connection.await;
            drop(slot);
        });
    }
}
