//! Runs a tenure: one period in which this member is active. Its services have their own runtime, so that ending the
//! tenure stops every task that they have spawned.

use crate::{
    catalog::{Actor, Command},
    cluster::{
        failover::sites,
        member::LocalMember,
        membership,
        mirror::{PeerMirror, stream_mirror::StreamMirror},
        network::listener::{ACCEPT_QUEUE, serve_queue},
    },
    error::{Error, Result},
    index::sync,
    raft::Catalog,
};
use futures::future::BoxFuture;
use holdfast_core::{limits, message};
use holdfast_net::server::Acceptor;
use holdfast_store::ObjectKind;
use std::{sync::Arc, time::Duration};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// A cluster member aborts if its tenure has not stopped after this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the services and background tasks of a tenure.
pub(crate) type Services =
    Arc<dyn Fn(Catalog, CancellationToken) -> BoxFuture<'static, Result<Routes>> + Send + Sync>;

/// Serves clients until `end` completes, and returns once no task of the tenure is left.
pub(super) async fn run(
    member: &Arc<LocalMember>,
    tenure: u64,
    acceptor: &Acceptor,
    services: &Services,
    end: impl Future<Output = ()>,
) -> Result<()> {
    let internal = |error: std::io::Error| Error::Internal(format!("cannot start the services: {error}"));
    let mut end = std::pin::pin!(end);
    // Held until every task of the tenure has stopped. It excludes the writes that this member makes as a follower.
    let gate = tokio::select! {
        gate = Arc::clone(&member.copy.gate).write_owned() => gate,
        () = &mut end => return Ok(()),
    };
    member.bucket().reset();
    let stop = CancellationToken::new();
    let serving = serve(
        Arc::clone(member),
        tenure,
        acceptor.clone(),
        Arc::clone(services),
        stop.clone(),
    );
    let (result_sender, mut result_receiver) = oneshot::channel();
    let thread = move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .thread_name("controller")
            .enable_all()
            .build();
        // Dropping the runtime cancels its tasks and waits for blocking work.
        let served = runtime
            .map_err(internal)
            .and_then(|runtime| runtime.block_on(serving));
        drop(gate);
        let _ = result_sender.send(served);
    };
    std::thread::Builder::new()
        .name("tenure".into())
        .spawn(thread)
        .map_err(internal)?;
    let abort = async {
        end.await;
        stop.cancel();
        // A single controller waits for its services without a time limit.
        if !member.is_clustered() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        message!(
            "holdfast-controller: the services did not stop within {} s; aborting",
            DRAIN_TIMEOUT.as_secs()
        );
        std::process::abort()
    };
    let served = tokio::select! {
        served = &mut result_receiver => served,
        never = abort => never,
    };
    member.clients.send_replace(None);
    member.bucket().reset();
    served.map_err(|_| Error::Internal("the services stopped abnormally".into()))?
}

/// Starts the background tasks and services of the tenure, and serves clients until `stop` is cancelled.
async fn serve(
    member: Arc<LocalMember>,
    tenure: u64,
    acceptor: Acceptor,
    services: Services,
    stop: CancellationToken,
) -> Result<()> {
    let mirror = PeerMirror::new(Arc::clone(&member.copy));
    let catalog = member.catalog.for_tenure(tenure, mirror.clone());
    let streams = StreamMirror::start(Arc::clone(&member.copy), catalog.clone(), tenure);
    *member.stream_mirror.lock() = Some(streams);
    let start = async {
        if member.is_clustered() {
            member.leave_unserved_level(&catalog).await?;
            take_over_store(&member, &catalog).await?;
        }
        member.update_certificate();
        tokio::spawn(membership::record_reports(Arc::clone(&member), catalog.clone()));
        tokio::spawn(membership::keep_aligned(Arc::clone(&member), catalog.clone()));
        tokio::spawn(sites::return_to_preferred(Arc::clone(&member)));
        tokio::spawn(mirror.keep_published(catalog.clone()));
        services(catalog.clone(), stop.clone()).await
    };
    let Some(routes) = stop.run_until_cancelled(start).await.transpose()? else {
        return Ok(());
    };
    let (clients, queue) = mpsc::channel(ACCEPT_QUEUE);
    member.clients.send_replace(Some(clients));
    tracing::info!(listen = %member.config.node.listen, node = member.id(), "the controller is serving");
    holdfast_net::notify::ready();
    holdfast_net::health::set_ready(true);
    let close = async {
        stop.cancelled().await;
        member.clients.send_replace(None);
    };
    tokio::join!(serve_queue(acceptor, queue, routes, stop.clone()), close);
    Ok(())
}

/// Prepares a follower's store and index for serving clients.
async fn take_over_store(member: &LocalMember, catalog: &Catalog) -> Result<()> {
    let (copy, view) = (&member.copy, catalog.view());
    // Backups must not deduplicate against packs that this member lacks, so record those packs as damaged.
    let mut lost = Vec::new();
    let uses_bucket = copy.uses_bucket()?;
    for object in copy.lost.lock().iter().filter(|_| !uses_bucket) {
        if let ObjectKind::Pack(id) = object.kind
            && !copy.is_known_corrupt(object)?
        {
            copy.index.suspect(id);
            lost.push(id);
        }
    }
    for damaged in lost.chunks(limits::LIST_PAGE) {
        let command = Command::RegisterPacks {
            packs: Vec::new(),
            damaged: damaged.to_vec(),
            whole: Vec::new(),
        };
        catalog.propose(Actor::System, None, command).await?;
    }
    match copy.update_index().await {
        // The index is updated again before backups are accepted.
        Err(Error::Store(error)) if uses_bucket => tracing::warn!(%error, "cannot update the index"),
        outcome => outcome?,
    }
    copy.index.clear_verdicts();
    sync::load_verdicts(&copy.index, &view).await?;
    member.record_store(catalog).await
}
