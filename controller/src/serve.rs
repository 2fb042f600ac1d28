//! Runs a controller from start to shutdown: opens its state, Raft node, store and index, and starts its services and
//! background tasks.

use crate::{
    api::{agent::Agents, authorise::cut_revoked, control::Control, refusals::AuditingAuthorizer, standard},
    catalog::{primary::is_bucket, split::Split},
    cluster::{self, Failover, LocalMember, Services, mirror::tail_spans::TailSpans},
    config::Config,
    data::{
        Data, DataParts, Streams,
        session::{Leases, expire_leases},
    },
    duties::{
        AlertDuty, AutomaticTests, BaseBackups, Cleanup, Collect, ExtraBackups, GroupExpiry, Groups, Repairs,
        Retention, RootScrub, Schedules, Scrub, SecondPrimaries, StreamRetention, TestRestores, Tick,
        Timings, log_clock_steps,
    },
    duty::{Board, Duty, supervise},
    error::{Error, Result, from_net_error},
    health::{Health, SpanCache},
    index::sync,
    jobs::{Hub, dispatch, lose_jobs_without_agent},
    metrics,
    raft::{Catalog, reserve},
    recovery::{PlanChecks, advance_runs, drills::Drills},
    replacement::Gate,
    startup::check::check_identity,
    storage::{
        catalog_backup::CatalogBackupWriter,
        gc::Gc,
        ingest::Ingest,
        replicas::StoreSet,
        store_maintenance::StoreMaintenance,
        verify::{PresenceChecks, Verify},
    },
};
use futures::FutureExt as _;
use holdfast_core::{SystemClock, limits};
use holdfast_net::{metrics::Metrics, notify, server::ServerHandle, shutdown, telemetry};
use holdfast_proto::v1::{
    agent_service_server::AgentServiceServer, control_service_server::ControlServiceServer,
    registration_service_server::RegistrationServiceServer,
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

/// Serves until SIGTERM. `config` is the configuration that was read from `path`.
pub async fn run(config: Config, path: &Path) -> Result<()> {
    let reload = shutdown::on_reload().map_err(from_net_error)?;
    let guard = telemetry::init_service(&config.telemetry, "holdfast-controller").map_err(from_net_error)?;
    let stop = shutdown::on_signals().map_err(from_net_error)?;
    tokio::spawn(log_config_changes(reload, config.clone(), path.to_owned()));
    let result = serve(&config, stop).await;
    notify::stopping();
    if let Err(error) = &result {
        tracing::error!(%error, "the controller is shutting down");
    }
    guard.shutdown().await;
    result
}

/// On each reload signal, rereads the configuration and logs which settings need a restart. No setting can change while
/// the controller runs.
async fn log_config_changes(mut reload: Signal, running: Config, path: PathBuf) {
    while reload.recv().await.is_some() {
        match Config::load(&path) {
            Ok(config) => match running.differences(&config).join(", ") {
                same if same.is_empty() => tracing::info!("configuration reloaded: nothing changed"),
                changed => tracing::warn!(
                    changed,
                    "configuration reloaded: restart the controller to apply the changes"
                ),
            },
            Err(error) => {
                tracing::error!(%error, "cannot reload the configuration; the controller keeps running, but would not start with \
                     this file");
            }
        }
    }
}

async fn serve(config: &Config, stop: CancellationToken) -> Result<()> {
    let metrics = Metrics::default();
    holdfast_net::health::serve(&config.telemetry, stop.clone())
        .await
        .map_err(from_net_error)?;
    if let Some(address) = config.telemetry.metrics_address().map_err(from_net_error)? {
        metrics
            .serve_at(address, stop.clone())
            .await
            .map_err(from_net_error)?;
    }
    check_identity(config)?;
    std::fs::create_dir_all(&config.data_dir).map_err(|e| Error::io("create", &config.data_dir, e))?;
    let _lock = lock(&config.lock_path())?;
    reserve::adjust(&config.data_dir);
    let (node, listener, member) = cluster::open(config, Arc::new(SystemClock), None).await?;
    // The health check is always `true`, so systemd's watchdog only detects a stalled runtime.
    notify::spawn_watchdog(stop.clone(), || true);
    let gate = Arc::new(Gate::load(&config.identity_dir)?);
    let authorizer = Arc::new(AuditingAuthorizer::new(node.catalog(), gate));
    let services = |server: ServerHandle| -> Services {
        let authorizer = Arc::clone(&authorizer);
        let (member, metrics) = (Arc::clone(&member), metrics.clone());
        Arc::new(move |catalog, stop| {
            tokio::spawn(cut_revoked(catalog.clone(), server.clone(), stop.clone()));
            tokio::spawn(Arc::clone(&authorizer).write_records(catalog.clone()).boxed());
            let (member, metrics) = (Arc::clone(&member), metrics.clone());
            Box::pin(async move { start_services(&member, &catalog, &metrics, &stop).await })
        })
    };
    let result = cluster::run(
        Arc::clone(&member),
        listener,
        authorizer.clone(),
        services,
        metrics.clone(),
        stop,
    )
    .await;
    node.shutdown().await;
    result
}

/// The components of one tenure. Their duties have not been started.
pub(crate) struct Components {
    pub data: Data,
    pub ingest: Arc<Ingest>,
    pub leases: Arc<Leases>,
    pub hub: Arc<Hub>,
    pub verify: Verify,
    pub catalog_backups: Arc<CatalogBackupWriter>,
    pub health: Health,
    pub duties: Vec<Box<dyn Duty>>,
}

/// Opens the stores, reconciles the catalog with them, and creates the components of a tenure.
pub(crate) async fn assemble(member: &Arc<LocalMember>, catalog: &Catalog) -> Result<Components> {
    let (config, index, certificates) = (member.config(), member.index(), member.certificates()?);

    // Open the stores, and create the service that receives and serves backup data.
    let secondary_stores = StoreSet::new(catalog.clone(), member.store(), member.settings_keys())?;
    let store = secondary_stores.store();
    // Only a standalone controller syncs its index here. A cluster member has kept its index current as a follower.
    let uses_bucket = is_bucket(&catalog.view())?;
    if !member.is_clustered() {
        let report = match sync::sync(&index, &catalog.view(), store.as_ref()).await {
            // The index is updated again before backups are accepted.
            Err(Error::Store(error)) if uses_bucket => {
                tracing::warn!(%error, "cannot update the index");
                sync::load_verdicts(&index, &catalog.view()).await?;
                sync::SyncReport::default()
            }
            report => report?,
        };
        if report != sync::SyncReport::default() {
            tracing::info!(
                indexed = report.indexed,
                dropped = report.dropped,
                failed = report.failed_count,
                "index synced"
            );
        }
    }
    let reserve = config.served_store()?.reserve.map(|size| size.0);
    let ingest = Arc::new(Ingest::new(
        Arc::clone(&store),
        Arc::clone(&index),
        catalog,
        reserve,
    ));
    let leases = Leases::new(Arc::new(SystemClock));
    let hub = Hub::new(Arc::new(SystemClock));
    let verify = Verify {
        catalog: catalog.clone(),
        store: Arc::clone(&store),
        index: Arc::clone(&index),
    };
    let (presence_checks, pack_verifier) = (Arc::new(PresenceChecks::default()), verify.clone());
    let data = Data::new(DataParts {
        catalog: catalog.clone(),
        leases: leases.clone(),
        store: Arc::clone(&store),
        index: Arc::clone(&index),
        ingest: Arc::clone(&ingest),
        fleet: hub.clone(),
    })
    .with_sites(Arc::clone(&secondary_stores))
    .with_bucket(member.bucket().clone())
    .with_pack_check(move |vault| {
        Box::pin(Arc::clone(&presence_checks).before_backup(pack_verifier.clone(), vault))
    });

    // Reconcile the catalog with the store.
    let gc = Gc::new(catalog.clone(), Arc::clone(&store), Arc::clone(&index))
        .with_bucket(member.bucket().clone())
        .with_secondaries(Arc::clone(&secondary_stores));
    // Finish a garbage collection that a crash interrupted, because backups are refused until it ends.
    gc.resume().await?;
    let data = data.with_repairs(gc.clone());
    let collect = Collect::new(gc.clone());
    let repairs = Repairs::new(gc.clone(), Arc::clone(&secondary_stores), Arc::clone(&index));
    let scrub = Scrub::new(verify.clone()).with_settings(config.scrub_schedule(), &config.data_dir);
    let catalog_backups =
        CatalogBackupWriter::for_leader(catalog.clone(), Arc::clone(&store), member.identity_source());
    if !uses_bucket {
        reconcile_directory(member, catalog, &gc, &catalog_backups).await?;
    }
    member.start_bucket(catalog, &gc, &catalog_backups).await?;

    // Create the health check and the duties (periodic background tasks), which report their state to its board.
    let maintenance = StoreMaintenance {
        sites: Arc::clone(&secondary_stores),
        copies: Arc::clone(&catalog_backups),
        catalog: catalog.clone(),
        store: Arc::clone(&store),
        gc,
        ingest: Arc::clone(&ingest),
    };
    let health = Health {
        spans: SpanCache::default(),
        member: Arc::clone(member),
        sites: Arc::clone(&secondary_stores),
        catalog: catalog.clone(),
        fleet: hub.clone(),
        maintenance: Arc::new(maintenance),
        certificates,
        board: Board::default(),
    };
    let channels = member.channels();
    let report_schedule = config
        .report_schedule()
        .map_err(|error| Error::Config(format!("report: {error}")))?;
    let plan_checks = PlanChecks::new(hub.clone(), channels.clone()).with_tails(TailSpans::of(member));
    let duties: Vec<Box<dyn Duty>> = vec![
        Box::new(Tick {
            store: Arc::clone(&store),
        }),
        Box::new(Schedules::new(hub.clone())),
        Box::new(BaseBackups::new(health.clone()).with_hub(hub.clone())),
        Box::new(SecondPrimaries(hub.clone())),
        Box::new(ExtraBackups::new(hub.clone())),
        Box::new(Retention::default()),
        Box::new(StreamRetention::default()),
        Box::new(Groups::new(hub.clone())),
        Box::new(GroupExpiry::default()),
        Box::new(repairs),
        Box::new(collect),
        Box::new(scrub),
        Box::new(RootScrub::new(Arc::clone(&store)).with_bucket(member.bucket().clone(), verify.clone())),
        Box::new(Cleanup::new(
            catalog.clone(),
            Arc::clone(member),
            secondary_stores,
        )),
        Box::new(TestRestores::new(hub.clone())),
        Box::new(AutomaticTests::new(hub.clone())),
        Box::new(Timings),
        Box::new(plan_checks.clone()),
        Box::new(Drills::new(plan_checks)),
        Box::new(AlertDuty::new(health.clone(), channels, report_schedule)),
    ];
    Ok(Components {
        data,
        ingest,
        leases,
        hub,
        verify,
        catalog_backups,
        health,
        duties,
    })
}

/// Starts the services and background tasks for one tenure, that is, one period as the leader. They stop with the
/// tenure's runtime.
async fn start_services(
    member: &Arc<LocalMember>,
    catalog: &Catalog,
    metrics: &Metrics,
    stop: &CancellationToken,
) -> Result<Routes> {
    let Components {
        data,
        ingest,
        leases,
        hub,
        verify,
        catalog_backups,
        health,
        duties,
    } = assemble(member, catalog).await?;
    let (secondary_stores, duty_board) = (Arc::clone(&health.sites), health.board.clone());
    let (certificates, channels) = (member.certificates()?, member.channels());
    let node_id_and_address = (member.id(), member.config().address().to_owned());
    let gauges = metrics::export_gauges(metrics.clone(), health.clone(), stop.clone());

    let gate = Arc::new(Gate::load(&member.config().identity_dir)?);

    // Assemble the gRPC services.
    let control = Control::new(health, channels.clone(), node_id_and_address);
    let agents = Agents {
        member: Arc::clone(member),
        catalog: catalog.clone(),
        hub: Arc::clone(&hub),
        certificates,
        stop: stop.clone(),
    };
    let streams = Streams::server(data.clone(), member.stream_mirror()?, stop.clone());
    let routes = Routes::new(data.into_server())
        .add_service(streams)
        .add_service(Failover::server(Arc::clone(member), Some(catalog.clone())))
        .add_service(RegistrationServiceServer::new(control.clone()))
        .add_service(AgentServiceServer::new(agents).max_decoding_message_size(limits::MESSAGE_MAX))
        .add_service(ControlServiceServer::new(control).max_decoding_message_size(limits::MESSAGE_MAX));
    let routes = standard::add_to(routes, catalog, stop)?;

    // Start the background tasks and the duties.
    // The futures are boxed, so that Tokio's task code is not compiled again for each of them.
    tokio::spawn(gauges.boxed());
    tokio::spawn(Arc::clone(member).watch_tolerance(hub.clone()).boxed());
    tokio::spawn(log_clock_steps(catalog.clone()).boxed());
    tokio::spawn(dispatch(catalog.clone(), Arc::clone(&hub), stop.clone()).boxed());
    tokio::spawn(
        advance_runs(
            catalog.clone(),
            TailSpans::of(member),
            hub.clone(),
            channels,
            stop.clone(),
        )
        .boxed(),
    );
    tokio::spawn(lose_jobs_without_agent(catalog.clone(), hub, stop.clone()).boxed());
    tokio::spawn(expire_leases(catalog.clone(), leases, stop.clone()).boxed());
    tokio::spawn(ingest.give_up_broken(stop.clone()).boxed());
    tokio::spawn(
        Arc::clone(member)
            .lead_migrations(
                catalog.clone(),
                Arc::clone(&secondary_stores),
                Arc::clone(&catalog_backups),
            )
            .boxed(),
    );
    tokio::spawn(Arc::clone(&gate).then(catalog_backups.keep(stop.clone())).boxed());
    let bucket = member.bucket().clone();
    tokio::spawn(
        Arc::clone(&secondary_stores)
            .keep_primary_examined(move || bucket.expiration())
            .boxed(),
    );
    secondary_stores.sign_audit_as(member.identity_source());
    let replication = secondary_stores.run(verify.clone(), stop.clone());
    tokio::spawn(Arc::clone(&gate).then(replication).boxed());
    tokio::spawn(verify.examine_suspected(stop.clone()).boxed());

    for duty in duties {
        let duty_task = supervise(duty, catalog.clone(), duty_board.clone(), stop.clone());
        tokio::spawn(Arc::clone(&gate).then(duty_task).boxed());
    }
    Ok(routes)
}

/// Compares this member's directory with the catalog, before any client is served.
async fn reconcile_directory(
    member: &LocalMember,
    catalog: &Catalog,
    gc: &Gc,
    catalog_backups: &CatalogBackupWriter,
) -> Result<()> {
    // Import (`take_back`) the objects that are in the store but not in the catalog, but only if this controller is
    // alone. With other members, the catalog cannot be older than the store, and missing packs are copied from those
    // members. After a forced failover (`Split`), a separate import adds the objects that only the store has.
    let is_alone = member.is_alone() && Split::read(&catalog.view())?.is_none();
    if is_alone {
        gc.take_back().await?;
    }
    gc.check_after_forced_failover().await?;
    // Check whether the catalog was rolled back before any duty acts on it. The check is retried with each catalog
    // backup, and `status` reports its failure.
    if let Err(error) = catalog_backups.detect_rollback().await {
        tracing::warn!(%error, "cannot compare the catalog with its backups");
    }
    // This must follow the rollback check, because an import adds audit records.
    if is_alone {
        catalog_backups.import_newer_keys().await?;
    }
    Ok(())
}

/// Locks the state against a second process. The kernel releases the lock when this process exits for any reason.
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
                "another controller is running on {}; stop it first",
                path.parent().unwrap_or(path).display()
            ),
        )),
        Err(error) => Err(Error::io("lock", path, error.into())),
    }
}
