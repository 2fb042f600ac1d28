//! `holdfastctl console`: the web interface. The *personal* console listens on loopback, and acts with its user's identity
//! and keys. The [`shared`] console serves a team through a proxy, and has no keys.
//!
//! Pages are rendered on the server and use no JavaScript. Every request passes [`guard`] before it reaches a route.
//! To add a page, write a handler that takes a [`page::Page`], add its route here and its template to [`templates`].
//! A `GET` handler must not change anything. The shared console refuses the route until [`access`] lists it.

mod access;
mod approvals;
mod audit;
mod channels;
mod chart;
mod command;
mod discovery;
mod events;
mod failure;
mod files;
mod format;
mod guard;
mod history;
mod hosts;
mod infrastructure;
mod jobs;
mod kind;
mod overview;
mod page;
mod paging;
mod plans;
mod preferences;
mod query;
mod reports;
mod restore;
mod schedule;
mod server;
mod session;
mod settings;
mod shared;
mod source;
mod templates;
mod timeline;
mod undo;
mod zone;

use crate::{
    cli::{ConsoleArgs, SharedArgs},
    cluster::Cluster,
    error::{Result, io, lift},
};
use axum::{
    Router,
    routing::{get, post},
};
use holdfast_core::message;
use page::{Console, Mode};
use server::Listener;
use session::Session;
use shared::Shared;
use std::{net::SocketAddr, sync::Arc};
use tokio::net::TcpListener;

/// Serves the console until the process receives SIGINT or SIGTERM.
pub(crate) async fn run(cluster: Cluster, args: ConsoleArgs) -> Result<()> {
    let stop = holdfast_net::shutdown::on_signals().map_err(lift)?;
    let (listener, console) = if args.shared {
        start_shared(cluster, args.service).await?
    } else {
        start_personal(cluster, args.listen).await?
    };
    let restores = Arc::new(restore::Runs::default());
    let undos = Arc::new(undo::Runs::default());
    let routes = routes(Arc::clone(&restores), Arc::clone(&undos));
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

/// The routes, relative to the session's base path.
fn routes(restores: Arc<restore::Runs>, undos: Arc<undo::Runs>) -> Router {
    Router::new()
        .route("/", get(overview::show))
        .route("/source", get(source::show))
        .route("/backup", post(source::back_up))
        .route("/test-restore", post(source::test_restore))
        .route("/jobs", get(jobs::list))
        .route("/job", get(jobs::show))
        .route("/job/cancel", post(jobs::cancel))
        .route("/plans", get(plans::list))
        .route("/plan", get(plans::show))
        .route("/run", get(plans::run))
        .route("/report", get(reports::show))
        .route("/report/download", get(reports::download))
        .route("/cluster", get(infrastructure::show))
        .route("/approvals", get(approvals::show))
        .route("/approvals/decide", post(approvals::decide))
        .route("/discovery", get(discovery::show).post(discovery::decide))
        .route("/audit", get(audit::show))
        .route("/theme", post(preferences::set_theme))
        .route("/reload", post(preferences::set_reload))
        .route("/zone", get(preferences::show_zones).post(preferences::set_zone))
        .route("/hosts", get(hosts::list))
        .route("/hosts/add", get(hosts::show_form).post(hosts::create_token))
        .merge(channels::routes())
        .merge(files::routes())
        .merge(settings::routes())
        .merge(restore::routes(restores))
        .merge(undo::routes(undos))
}
