//! Explains to a client why this controller cannot serve it.

use super::{Acceptor, PeerIdentity, ServerTls, Timing};
use crate::{
    client::MEMBER_PING_INTERVAL, error::Result, identity::Role, pki::verify::AllowAll, status::to_status,
};
use axum::Extension;
use holdfast_core::{Fault, limits};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, service::Routes};

/// Answers a client's first call with `fault`, then closes the connection so that the client tries other controllers.
/// Only operators get the fault itself. Agents get a bare `UNAVAILABLE`, which they retry like a network outage. Calls
/// of `served_routes` are served instead, and must check their caller themselves.
pub async fn refuse(socket: TcpStream, tls: &ServerTls, fault: Fault, served_routes: Routes) -> Result<()> {
    let shutdown = CancellationToken::new();
    let shutdown_after_answer = shutdown.clone();
    let router =
        served_routes
            .into_axum_router()
            .fallback(async move |Extension(peer): Extension<PeerIdentity>| {
                shutdown_after_answer.cancel();
                let status = match peer.0 {
                    Some(identity) if matches!(identity.role, Role::Admin | Role::User) => to_status(fault),
                    _ => Status::unavailable("the controllers have no leader"),
                };
                status.into_http::<axum::body::Body>()
            });
    // `accept_once` yields the one connection. Its second call stops the server if the client has made no call in time.
    let mut socket = Some(socket);
    let accept_once = || {
        let (socket, shutdown) = (socket.take(), &shutdown);
        async move {
            if let Some(socket) = socket {
                return socket;
            }
            tokio::time::sleep(limits::HANDSHAKE_TIMEOUT).await;
            shutdown.cancel();
            std::future::pending().await
        }
    };
    let acceptor = Acceptor::new(tls, Arc::new(AllowAll))?;
    acceptor.handle().set_timing(Timing {
        ping_interval: MEMBER_PING_INTERVAL,
        shutdown_grace: limits::SHUTDOWN_GRACE,
    });
    acceptor.serve(accept_once, router.into(), shutdown.clone()).await;
    Ok(())
}
