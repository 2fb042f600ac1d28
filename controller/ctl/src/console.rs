//! `holdfastctl console`: the web interface. The *personal* console listens on loopback, and acts with its user's identity
//! and keys. The [shared](http::shared) console serves a team through a proxy, and has no keys.
//!
//! Pages are rendered on the server, and work without their one script. Every request passes [`http::guard`] before it
//! reaches a route.
//! [`pages`] uses [`http`], and both use [`view`]; there are no imports in the other direction.

mod http;
mod pages;
mod view;

use crate::{
    cli::{ConsoleArgs, SharedArgs},
    cluster::Cluster,
};
use holdfast_core::{Result, fault::io, message};
use http::{
    page::{Console, Mode},
    server::{self, Listener},
    session::Session,
    shared::Shared,
};
use pages::{restore, undo};
use std::{net::SocketAddr, sync::Arc};
use tokio::net::TcpListener;

/// Serves the console until the process receives SIGINT or SIGTERM.
pub(crate) async fn run(cluster: Cluster, args: ConsoleArgs) -> Result<()> {
    let stop = holdfast_net::shutdown::on_signals()?;
    let (listener, console) = if args.shared {
        start_shared(cluster, args.service).await?
    } else {
        start_personal(cluster, args.listen).await?
    };
    let restores = Arc::new(restore::Runs::default());
    let undos = Arc::new(undo::Runs::default());
    let routes = pages::routes(Arc::clone(&restores), Arc::clone(&undos));
    tokio::select! {
        () = server::serve(listener, Arc::new(console), routes) => {}
        () = stop.cancelled() => {}
    }
    tokio::join!(restore::stop(&restores), undos.stop());
    Ok(())
}

async fn start_personal(cluster: Cluster, listen: SocketAddr) -> Result<(Listener, Console)> {
    let listener = TcpListener::bind(listen)
        .await
        .map_err(io(format!("listen on {listen}")))?;
    let address = listener.local_addr().map_err(io("read the listening address"))?;
    let session = Session::new(address)?;
    let link = session.link();
    let console = Console::new(cluster, Mode::Personal(session))?;
    message!("Open this link in a browser. It signs in once. Press Ctrl-C to stop the console.");
    crate::output::print(&format!("{link}\n"))?;
    Ok((Listener::Tcp(listener), console))
}

async fn start_shared(cluster: Cluster, args: SharedArgs) -> Result<(Listener, Console)> {
    let shared = Shared::new(&cluster, args).await?;
    let (socket, origin) = (shared.socket.clone(), shared.url.origin.clone());
    let console = Console::new(cluster, Mode::Shared(Box::new(shared)))?;
    let listener = Listener::bind_socket(&socket).await?;
    message!("Serving {origin} on the socket {}.", socket.display());
    holdfast_net::notify::ready();
    Ok((listener, console))
}
