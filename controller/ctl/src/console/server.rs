//! Accepts HTTP/1.1 connections, with limits on their number and on the size and duration of a request's head.

use super::{guard, page::Console};
use axum::{Router, body::Body};
use hyper::{Request, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::Semaphore};

/// Maximum number of open connections. A browser uses about six; additional ones wait in the listen queue.
const CONNECTIONS_MAX: usize = 128;
/// Maximum size of a request line with its headers.
const HEAD_MAX: usize = 64 * 1024;
/// How long a connection may stay idle, or take to send a request's head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after a failed `accept`, such as when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn serve(listener: TcpListener, console: Arc<Console>, routes: Router) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // `TCP_NODELAY` is only an optimisation, so a failure is ignored.
        let _ = stream.set_nodelay(true);
        let (console, routes) = (console.clone(), routes.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            let response = guard::handle(console.clone(), routes.clone(), request.map(Body::new));
            async move { Ok::<_, Infallible>(response.await) }
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_MAX)
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            // Ignore errors: browsers routinely abandon connections.
            let _ = connection.await;
            drop(slot);
        });
    }
}
