//! A controller from its configuration to its end: state, node, store, index, services, tasks.

use crate::{
    api::{
        agent::Agents,
        authorise::{authorizer, cut_revoked},
        control::Control,
    },
    catalog::model::{AdminKey, Meta},
    certificate::Certificates,
    check::{identity, lift},
    config::Config,
    copies::Copies,
    data::{Data, DataParts},
    duties::{Channels, Collect, Retention, Schedules, Scrub, Tell, TestRestores, Tick, log_clock_steps},
    duty::{Board, Duty, carry_out},
    error::{Error, Result},
    gauges,
    gc::Gc,
    health::Health,
    index::{ChunkIndex, IndexOptions, sync},
    ingest::Ingest,
    jobs::{Hub, dispatch, lose_jobs_without_agent},
    moved::refuse_if_moved,
    open_store::open_store,
    raft::{Catalog, Node, NodeOptions, node::SNAPSHOT_LOG_BYTES},
    session::{Leases, expire_leases},
    sites::Sites,
    upkeep::Upkeep,
    verify::Verify,
};
use holdfast_core::{Clock, SystemClock, limits};
use holdfast_net::{
    client::with_port,
    metrics::Metrics,
    notify,
    pki::Fingerprint,
    seed::ControllerIdentity,
    server::{Server, ServerTls},
    shutdown, telemetry,
};
use holdfast_proto::v1::{
    agent_service_server::AgentServiceServer, control_service_server::ControlServiceServer,
};
use std::{
    fs::File,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::signal::unix::Signal;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// Serves until SIGTERM, with the configuration that was read from a file.
///
/// # Errors
/// When state or configuration cannot be used.
pub async fn run(config: Config, path: &Path) -> Result<()> {
    let reload = shutdown::on_reload().map_err(lift)?;
    let guard = telemetry::init_service(&config.telemetry, "holdfast-controller").map_err(lift)?;
    let stop = shutdown::on_signals().map_err(lift)?;
    tokio::spawn(compare_settings(reload, config.clone(), path.to_owned()));
    let served = serve(&config, stop).await;
    notify::stopping();
    if let Err(error) = &served {
        tracing::error!(%error, "the controller ends");
    }
    guard.shutdown().await;
    served
}

/// Each time a controller is told to read its settings again, it says which of them wait for a restart: none can change while it
/// serves.
async fn compare_settings(mut reload: Signal, running: Config, path: PathBuf) {
    while reload.recv().await.is_some() {
        match Config::load(&path) {
            Ok(config) => match running.differences(&config).join(", ") {
                same if same.is_empty() => tracing::info!("settings read again: nothing changed"),
                changed => tracing::warn!(
                    changed,
                    "settings read again: restart the controller to apply what changed"
                ),
            },
            Err(error) => {
                tracing::error!(%error, "the settings cannot be read again; the controller goes on, but would not start with them");
            }
        }
    }
}

async fn serve(config: &Config, stop: CancellationToken) -> Result<()> {
    let metrics = Metrics::default();
    if let Some(listen) = &config.telemetry.metrics_listen {
        metrics.serve(listen, stop.clone()).await.map_err(lift)?;
    }
    let identity = identity(config)?;
    std::fs::create_dir_all(&config.data_dir).map_err(|e| Error::io("create", &config.data_dir, e))?;
    let _lock = lock(&config.lock_path())?;
    let certificates = Certificates::new(config.identity_dir.clone(), identity);
    let identity = certificates.current();
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let options = NodeOptions {
        id: config.node.id,
        address: config.address().into(),
        snapshot_log_bytes: snapshot_log_bytes(),
        clock: Arc::clone(&clock),
    };
    let node = Node::start(
        &config.data_dir,
        options,
        Some(meta_of(&identity, clock.as_ref())),
    )
    .await?;
    let catalog = node.catalog().clone();
    let tls = ServerTls {
        identity: identity.tls.clone(),
        root: identity.root().clone(),
    };
    let listen = with_port(&config.node.listen).map_err(lift)?;
    refuse_if_moved(config, &catalog.view(), &tls).await?;
    let server = Server::bind(&listen, &tls, authorizer(&catalog))
        .await
        .map_err(lift)?;
    let renewal = tokio::spawn(Arc::clone(&certificates).keep_fresh(server.handle(), stop.clone()));
    let (routes, tasks) = assemble(config, &catalog, &clock, certificates, &metrics, &stop).await?;
    let revoked = tokio::spawn(cut_revoked(catalog.clone(), server.handle(), stop.clone()));
    tracing::info!(%listen, node = config.node.id, "the controller serves");
    notify::ready();
    notify::spawn_watchdog(stop.clone(), || true);
    server.serve(routes, stop).await;
    for task in tasks.into_iter().chain([revoked, renewal]) {
        task.abort();
    }
    node.shutdown().await;
    Ok(())
}

/// Bytes of Raft log between snapshots; a variable lets tests see many of them.
fn snapshot_log_bytes() -> u64 {
    std::env::var("HOLDFAST_SNAPSHOT_LOG_BYTES")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(SNAPSHOT_LOG_BYTES)
}

/// The services of one node over its parts, and the tasks that keep them going.
async fn assemble(
    config: &Config,
    catalog: &Catalog,
    clock: &Arc<dyn Clock>,
    certificates: Arc<Certificates>,
    metrics: &Metrics,
    stop: &CancellationToken,
) -> Result<(Routes, Vec<tokio::task::JoinHandle<()>>)> {
    let store_config = config.served_store()?;
    let sites = Sites::new(catalog.clone(), open_store(catalog, store_config).await?)?;
    let store = sites.store();
    let index = Arc::new(ChunkIndex::open(
        &config.data_dir.join("index"),
        IndexOptions::default(),
    )?);
    let report = sync::sync(&index, &catalog.view(), store.as_ref()).await?;
    if report != sync::SyncReport::default() {
        tracing::info!(
            indexed = report.indexed,
            dropped = report.dropped,
            failed = report.failed_count,
            "index synced"
        );
    }
    let reserve = store_config.reserve.map(|size| size.0);
    let ingest = Arc::new(Ingest::new(
        Arc::clone(&store),
        Arc::clone(&index),
        catalog,
        reserve,
    ));
    let leases = Leases::new(Arc::clone(clock));
    let hub = Hub::new(Arc::clone(clock));
    let data = Data::new(DataParts {
        catalog: catalog.clone(),
        leases: leases.clone(),
        store: Arc::clone(&store),
        index: Arc::clone(&index),
        ingest: Arc::clone(&ingest),
        fleet: hub.clone(),
    })
    .with_sites(Arc::clone(&sites));
    let gc = Gc::new(catalog.clone(), Arc::clone(&store), Arc::clone(&index));
    // Backups are refused until a collection that a crash broke off has ended.
    gc.resume().await?;
    gc.take_back().await?;
    let verify = Verify {
        catalog: catalog.clone(),
        store: Arc::clone(&store),
        index: Arc::clone(&index),
    };
    let collect = Collect::new(gc.clone());
    let scrub = Scrub::new(verify.clone());
    let copies = Copies::new(catalog.clone(), Arc::clone(&store));
    // Before the duties begin. It is tried again with each copy, whose failure `status` tells.
    if let Err(error) = copies.detect_rollback().await {
        tracing::warn!(%error, "the catalog could not be compared with its copies");
    }
    let upkeep = Upkeep {
        sites: Arc::clone(&sites),
        copies: Arc::clone(&copies),
        catalog: catalog.clone(),
        store: Arc::clone(&store),
        index,
        gc,
        ingest: Arc::clone(&ingest),
    };
    let board = Board::default();
    let node = (config.node.id, config.address().to_owned());
    let health = Health {
        sites: Arc::clone(&sites),
        catalog: catalog.clone(),
        fleet: hub.clone(),
        maintenance: Arc::new(upkeep),
        certificates: Arc::clone(&certificates),
        board: board.clone(),
    };
    let channels: Channels = Arc::new(config.notify.clone());
    let reports = config
        .report_schedule()
        .map_err(|error| Error::Config(format!("report: {error}")))?;
    let duties: Vec<Box<dyn Duty>> = vec![
        Box::new(Tick {
            store: Arc::clone(&store),
        }),
        Box::new(Schedules::new(hub.clone())),
        Box::new(Retention::default()),
        Box::new(collect),
        Box::new(scrub),
        Box::new(TestRestores::new(hub.clone())),
        Box::new(Tell::new(health.clone(), Arc::clone(&channels), reports)),
    ];
    let gauges = gauges::show(metrics.clone(), health.clone(), stop.clone());
    let control = Control::new(health, Arc::clone(&channels), node);
    let agents = Agents {
        catalog: catalog.clone(),
        hub: Arc::clone(&hub),
        certificates,
        stop: stop.clone(),
    };
    let routes = Routes::new(data.into_server())
        .add_service(AgentServiceServer::new(agents).max_decoding_message_size(limits::MESSAGE_MAX))
        .add_service(ControlServiceServer::new(control).max_decoding_message_size(limits::MESSAGE_MAX));
    let mut tasks = vec![
        tokio::spawn(gauges),
        tokio::spawn(log_clock_steps(catalog.clone())),
        tokio::spawn(dispatch(catalog.clone(), Arc::clone(&hub), stop.clone())),
        tokio::spawn(lose_jobs_without_agent(catalog.clone(), hub, stop.clone())),
        tokio::spawn(expire_leases(catalog.clone(), leases, stop.clone())),
        tokio::spawn(ingest.give_up_broken(stop.clone())),
        tokio::spawn(copies.keep(stop.clone())),
        tokio::spawn(sites.run(verify.clone(), stop.clone())),
        tokio::spawn(verify.examine_suspected(stop.clone())),
    ];
    for duty in duties {
        let carried = carry_out(duty, catalog.clone(), board.clone(), stop.clone());
        tasks.push(tokio::spawn(carried));
    }
    Ok((routes, tasks))
}

fn meta_of(identity: &ControllerIdentity, clock: &dyn Clock) -> Meta {
    let seed = &identity.seed;
    Meta {
        cluster: seed.cluster,
        name: seed.name.to_string(),
        generation: 1,
        recovery_recipient: seed.recovery_recipient.to_string(),
        admin_keys: seed
            .admin_public_keys
            .iter()
            .map(|key| AdminKey(key.0.to_vec()))
            .collect(),
        root_ca_fingerprint: Fingerprint::of(identity.root()).0.to_vec(),
        founded_at: clock.wall(),
        addresses: Vec::new(),
    }
}

/// Keeps a second process off the same state; the kernel frees it when this one ends, however.
fn lock(path: &Path) -> Result<OwnedFd> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(|error| Error::io("open", path, error))?;
    let file = OwnedFd::from(file);
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::refused(
            holdfast_core::ErrorKind::Conflict,
            format!(
                "another controller runs on {}; stop it first",
                path.parent().unwrap_or(path).display()
            ),
        )),
        Err(error) => Err(Error::io("lock", path, error.into())),
    }
}
