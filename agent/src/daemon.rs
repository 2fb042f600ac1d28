//! The agent's main loop. It starts the agent's components and keeps one control stream open to any reachable
//! controller, reconnecting indefinitely.

mod reachability;
mod reload;

use crate::{
    jobs::{Jobs, OUTBOX_LEN},
    kinds, on_change,
    restore::service::RestoreService,
    supervisor::Supervisor,
};
use holdfast_core::{
    ErrorKind, Fault, Result, fault,
    limits::{DATE_CHECK, RECONNECT_PAUSE},
};
use holdfast_driver_postgres::{
    jobs::instant,
    source::{
        Staging,
        wal::{self, Archives},
    },
};
use holdfast_engine::{
    config::{Config, TestRestores},
    running::RunningAgent,
    state::State,
};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect},
    health,
    keys::TlsKey,
    metrics::Metrics,
    notify,
    retry::Backoff,
    shutdown,
    status::from_status,
    telemetry,
};
use holdfast_proto::v1::{
    AgentHello, AgentMessage, AskDiscovery, ControllerMessage, ReachReport, RenewRequest, agent_message,
    agent_service_client::AgentServiceClient, controller_message,
};
use reload::Reloader;
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    signal::unix::Signal,
    sync::{mpsc, watch},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// How long jobs may take to stop when the agent shuts down.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// The request ID of a report that no controller requested.
const UNSOLICITED: u64 = 0;

/// The components that the control stream serves.
#[derive(Clone, Copy)]
struct Components<'a> {
    state: &'a State,
    jobs: &'a Jobs,
    archives: &'a Archives,
    followers: &'a Supervisor,
}

/// Runs the agent until SIGTERM. `config` was loaded from `path`. Restores are delegated to the restore service, if one
/// is given.
///
/// # Errors
/// If the state or configuration is unusable. A rejection by the controllers is retried.
pub async fn run(config: Config, path: &Path, restores: Option<RestoreService>) -> Result<()> {
    let reload = shutdown::on_reload()?;
    let guard = telemetry::init_service(&config.telemetry, "holdfast-agent")?;
    let stop = shutdown::on_signals()?;
    let result = serve(config, path, restores, reload, stop).await;
    notify::stopping();
    if let Err(error) = &result {
        tracing::error!(%error, "the agent is shutting down");
    }
    guard.shutdown().await;
    result
}

/// Starts the components, serves the controllers until `stop` is cancelled, and then stops the components.
async fn serve(
    config: Config,
    path: &Path,
    restores: Option<RestoreService>,
    reload: Signal,
    stop: CancellationToken,
) -> Result<()> {
    let state = Arc::new(State::open(&config.state_dir)?);
    let drivers = kinds::drivers();
    let starting: Vec<_> = drivers.iter().map(|driver| driver.start(state.dir())).collect();
    state.name_controllers(&config.controllers)?;
    Staging::clear(state.dir())?;
    let config = Arc::new(config);
    let metrics = Metrics::default();
    health::serve(&config.telemetry, stop.clone()).await?;
    if let Some(address) = config.telemetry.metrics_address()? {
        metrics.serve_at(address, stop.clone()).await?;
    }
    let tls = ClientTls::new(&state.tls()?, &state.root)?;
    let jobs = Jobs::new(
        Arc::clone(&state),
        Arc::clone(&config),
        tls.clone(),
        restores,
        &metrics,
    );
    jobs.clear_scratch();
    instant::monitor(Arc::clone(&state), path.to_owned(), stop.clone());
    tokio::spawn(Arc::clone(&jobs.standbys).monitor(jobs.settings(), stop.clone()));
    // Differs for each run of the agent, so that the controllers can tell a restart from a reconnect.
    let boot_id = u64::from(std::process::id()) ^ unix_nanos();
    let archives = wal::Archives::start(
        Arc::clone(&state),
        Arc::clone(&config),
        tls.clone(),
        &metrics,
        stop.clone(),
    )?;
    let followers = Supervisor::start(
        archives.journals().clone(),
        jobs.settings(),
        &metrics,
        stop.clone(),
    );
    let mut socket = wal::Socket::new(Arc::clone(&state), tls.clone(), archives.clone(), stop.clone());
    socket.move_to(config.socket.as_deref()).await?;
    RunningAgent::announce(path, &config);
    let reloader = Reloader {
        path: path.to_owned(),
        state: Arc::clone(&state),
        jobs: jobs.clone(),
        archives: archives.clone(),
        socket,
    };
    let reloader = tokio::spawn(reloader.run(reload, stop.clone()));
    notify::ready();
    // The agent has no health condition of its own for systemd's watchdog.
    notify::spawn_watchdog(stop.clone(), || true);
    let (reachability_sender, reachability_reports) = watch::channel(ReachReport::default());
    tokio::spawn(reachability::monitor(
        state.addresses.clone(),
        tls.clone(),
        reachability_sender,
    ));
    tokio::spawn(keep_renewing_certificate(
        Arc::clone(&state),
        tls.clone(),
        stop.clone(),
    ));
    // A post-hook may need the containers that an earlier run left suspended.
    futures::future::join_all(starting).await;
    // Run the post-hooks that an earlier run left pending before the controllers can start the next backup of their
    // sources.
    holdfast_engine::sources::hooks::run_pending(&config, &state).await;
    let components = Components {
        state: &state,
        jobs: &jobs,
        archives: &archives,
        followers: &followers,
    };
    stay_connected(components, &tls, boot_id, &reachability_reports, &stop).await;
    tokio::join!(jobs.stop(STOP_TIMEOUT), followers.stopped());
    for driver in drivers {
        driver.stop(state.dir()).await;
    }
    let _ = tokio::time::timeout(STOP_TIMEOUT, reloader).await;
    let _ = tokio::time::timeout(STOP_TIMEOUT, archives.close()).await;
    Ok(())
}

/// Keeps a control stream open until `stop` is cancelled, and reconnects with a backoff whenever the stream ends.
async fn stay_connected(
    components: Components<'_>,
    tls: &ClientTls,
    boot_id: u64,
    reachability_reports: &watch::Receiver<ReachReport>,
    stop: &CancellationToken,
) {
    let Components { state, jobs, .. } = components;
    let mut backoff = Backoff::between(RECONNECT_PAUSE);
    let options = ConnectOptions::default();
    while !stop.is_cancelled() {
        let connected = tokio::select! {
            () = stop.cancelled() => break,
            connected = connect(&state.addresses, tls, &options) => connected,
        };
        let result = match connected {
            Ok(connection) => {
                let connected_at = tokio::time::Instant::now();
                let mut settings = jobs.settings();
                let hello = hello(state, &settings.borrow_and_update(), boot_id);
                let result = run_control_stream(
                    connection,
                    hello,
                    settings,
                    reachability_reports.clone(),
                    components,
                    stop,
                )
                .await;
                health::set_ready(false);
                // The stream lasted longer than the last pause, so this is a new failure: reset the backoff.
                if connected_at.elapsed() > backoff.peek() {
                    backoff.reset();
                }
                result
            }
            Err(error) => Err(Fault::from(error)),
        };
        let retry_ms = backoff.peek().as_millis();
        match result {
            Ok(()) => backoff.reset(),
            // Keep retrying after a rejection. The real controllers may answer at this address later, for example once
            // they are restored from a backup, and a PostgreSQL server on this host may be waiting to archive its WAL.
            Err(fault) if is_rejection(&fault) => {
                let hint = fault.hint.as_deref().unwrap_or_default();
                tracing::error!(%fault, hint, retry_ms, "the controllers rejected this agent; will retry");
                notify::status("rejected by the controllers; see the log");
            }
            Err(fault) => {
                tracing::warn!(%fault, retry_ms, "not connected to a controller; will retry")
            }
        }
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(backoff.advance()) => {}
        }
    }
}

fn is_rejection(fault: &Fault) -> bool {
    matches!(fault.kind, ErrorKind::Denied | ErrorKind::Unauthenticated)
}

fn unix_nanos() -> u64 {
    let since_epoch = holdfast_core::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX)
}

/// Builds the first message of a control stream.
fn hello(state: &State, config: &Config, boot_id: u64) -> AgentHello {
    let signing = state.signing.public();
    let sealing = state.sealing.recipient().to_string();
    AgentHello {
        version: env!("CARGO_PKG_VERSION").into(),
        protocol: holdfast_proto::protocol::CURRENT,
        keys_mac: state.keys.endorse(&signing, sealing.as_bytes()).to_vec().into(),
        signing_key: signing.to_vec().into(),
        sealing_key: sealing.into_bytes().into(),
        allow: config
            .allow
            .iter()
            .map(|path| path.display().to_string())
            .collect(),
        boot_id,
        jobs: Vec::new(),
        hooks: config.hooks.keys().cloned().collect(),
        has_automatic_tests: config.test_restores == Some(TestRestores::Automatic),
        has_discovery: Some(config.has_discovery()),
    }
}

/// Opens a control stream and serves it until it ends.
async fn run_control_stream(
    connection: Connection,
    hello: AgentHello,
    mut settings: watch::Receiver<Arc<Config>>,
    mut reachability_reports: watch::Receiver<ReachReport>,
    components: Components<'_>,
    stop: &CancellationToken,
) -> std::result::Result<(), Fault> {
    let Components {
        jobs,
        archives,
        followers,
        ..
    } = components;
    // The outbox queues the messages to the controller. One extra slot holds the hello message.
    let (outbox, messages) = mpsc::channel(OUTBOX_LEN + 1);
    let hello = AgentHello {
        jobs: jobs.known(),
        ..hello
    };
    outbox
        .try_send(AgentMessage {
            body: Some(agent_message::Body::Hello(hello)),
        })
        .map_err(|e| Fault::new(ErrorKind::Internal, e.to_string()))?;
    let call = AgentServiceClient::new(connection)
        .control(ReceiverStream::new(messages))
        .await;
    let mut stream = call.map_err(from_status)?.into_inner();
    let agent = components.state.membership.name.clone();
    let scans = crate::discovery::start(Arc::clone(&settings.borrow()), agent, &outbox);
    let mut queues = archives.changes();
    let mut standbys = jobs.standbys.changes();
    let mut instant_restores = components.state.servers.instant_restores.subscribe();
    let mut follower_reports = followers.changes();
    let mut backup_request_ticks = tokio::time::interval(on_change::REQUEST_INTERVAL);
    backup_request_ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    reachability_reports.mark_changed();
    let mut pressure = holdfast_engine::resources::pressure::Watch::default();
    loop {
        let message = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            // The hello message tells the controllers what this host allows, so reconnect to send a new one.
            Ok(()) = settings.changed() => return Ok(()),
            Ok(()) = queues.changed() => {
                send_queue_report(components, UNSOLICITED, &outbox);
                continue;
            }
            Ok(()) = standbys.changed() => {
                send_queue_report(components, UNSOLICITED, &outbox);
                continue;
            }
            Ok(()) = instant_restores.changed(), if outbox.capacity() > OUTBOX_LEN / 2 => {
                send_queue_report(components, UNSOLICITED, &outbox);
                continue;
            }
            Ok(()) = follower_reports.changed() => {
                // Half of the outbox is left for the results of jobs.
                if outbox.capacity() > OUTBOX_LEN / 2 {
                    send_queue_report(components, UNSOLICITED, &outbox);
                }
                continue;
            }
            // A reachability report is not repeated, so it must not be dropped. Wait until the half of the outbox that
            // is not reserved for job results has space.
            Ok(()) = reachability_reports.changed(), if outbox.capacity() > OUTBOX_LEN / 2 => {
                try_send(&outbox, agent_message::Body::Reach(reachability_reports.borrow_and_update().clone()));
                continue;
            }
            _ = backup_request_ticks.tick() => {
                request_backups(jobs, &outbox);
                report_unchanged(components, &outbox);
                if outbox.capacity() > OUTBOX_LEN / 2 && let Some(is_high) = pressure.poll(&settings.borrow()) {
                    try_send(&outbox, agent_message::Body::IsUnderPressure(is_high));
                }
                continue;
            }
            message = stream.message() => message.map_err(from_status)?,
        };
        match message {
            Some(message) => handle_message(message, components, &outbox, &scans),
            None => return Ok(()),
        }
    }
}

/// Queues a message, unless the outbox is full or closed.
fn try_send(outbox: &mpsc::Sender<AgentMessage>, body: agent_message::Body) {
    let _ = outbox.try_send(AgentMessage { body: Some(body) });
}

/// Reports the state of this agent's WAL queues, standbys and follower tasks. `request_id` identifies the controller's
/// request, or is [`UNSOLICITED`].
///
/// The report is dropped if the outbox is full; a controller that requested it then treats the state as unknown.
fn send_queue_report(components: Components<'_>, request_id: u64, outbox: &mpsc::Sender<AgentMessage>) {
    let mut report = components.archives.report(request_id);
    report.standbys = components.jobs.standbys.current();
    report.followers = components.followers.reports();
    report.instant_restores = components.state.servers.instant_restores.borrow().clone();
    try_send(outbox, agent_message::Body::Queues(report));
}

/// Reports the watched sources that have changed. Half of the outbox is left for the results of jobs.
fn request_backups(jobs: &Jobs, outbox: &mpsc::Sender<AgentMessage>) {
    let free = outbox.capacity().saturating_sub(OUTBOX_LEN / 2);
    for source in jobs.watches.changed().into_iter().take(free) {
        try_send(outbox, agent_message::Body::SourceChanged(source));
    }
}

/// Reports the watched sources that have not changed. A report that is dropped is soon followed by another.
fn report_unchanged(components: Components<'_>, outbox: &mpsc::Sender<AgentMessage>) {
    // Read the clock first, so that a pause here makes the reported times earlier.
    let sent_at = components.state.clock.now();
    let sources = components.jobs.watches.unchanged();
    if !sources.is_empty() && outbox.capacity() > OUTBOX_LEN / 2 {
        let report = holdfast_proto::v1::UnchangedReport { sources, sent_at };
        try_send(outbox, agent_message::Body::Unchanged(report));
    }
}

/// Handles one message from the controller.
fn handle_message(
    message: ControllerMessage,
    components: Components<'_>,
    outbox: &mpsc::Sender<AgentMessage>,
    scans: &watch::Sender<AskDiscovery>,
) {
    use controller_message::Body;
    let Components {
        state,
        jobs,
        archives,
        followers,
    } = components;
    match message.body {
        Some(Body::Welcome(welcome)) => {
            state.clock.observe(welcome.now);
            state.learn_addresses(&welcome.addresses);
            tracing::info!("connected to the controllers");
            notify::status("connected to the controllers");
            health::set_ready(true);
            jobs.attach(outbox.clone());
            send_queue_report(components, UNSOLICITED, outbox);
            archives.confirm_tails();
        }
        Some(Body::Addresses(update)) => state.learn_addresses(&update.addresses),
        Some(Body::AskQueues(request)) => send_queue_report(components, request.question, outbox),
        Some(Body::AskDiscovery(request)) => drop(scans.send_replace(request)),
        Some(Body::Watch(sources)) => jobs.watches.configure(sources, &jobs.settings()),
        Some(Body::Follow(list)) => {
            state.receive_shared_keys(&list.shared_keys);
            followers.configure(list);
            send_queue_report(components, UNSOLICITED, outbox);
        }
        Some(Body::Keys(grant)) => {
            // If the outbox is full, the controllers repeat the grant.
            let receipt = state.receive_keys(&grant.sealed_keys);
            try_send(outbox, agent_message::Body::Keys(receipt));
        }
        Some(Body::Offer(offer)) => jobs.offered(offer),
        Some(Body::Start(start)) => jobs.started(&start.job, start.attempt),
        Some(Body::Cancel(cancel)) => jobs.cancel(&cancel.job),
        Some(Body::Limits(limits)) => jobs.set_limits(limits),
        Some(Body::Drop(drop)) => jobs.dropped(&drop.job, drop.attempt),
        None => tracing::debug!("ignoring a message that this version does not support"),
    }
}

/// Renews the certificate after two thirds of its lifetime.
async fn keep_renewing_certificate(state: Arc<State>, tls: ClientTls, stop: CancellationToken) {
    let mut backoff = Backoff::between(RECONNECT_PAUSE);
    loop {
        let pause = match renew_if_due(&state, &tls).await {
            Ok(()) => {
                backoff.reset();
                DATE_CHECK
            }
            Err(error) => {
                let pause = backoff.advance();
                tracing::warn!(%error, retry_ms = pause.as_millis(), "cannot renew the certificate; will retry");
                pause
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

async fn renew_if_due(state: &State, tls: &ClientTls) -> Result<()> {
    if !state.tls()?.is_due(holdfast_core::now())? {
        return Ok(());
    }
    let key = TlsKey::generate()?;
    let connection = connect(&state.addresses, tls, &ConnectOptions::default()).await?;
    let request = RenewRequest {
        csr_der: key.certificate_request()?.into(),
    };
    let response = AgentServiceClient::new(connection)
        .renew(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let chain = response.chain_der.iter().map(|der| der.to_vec()).collect();
    let renewed = holdfast_net::pki::TlsIdentity::from_der_chain(chain, key)?;
    if renewed.identity() != state.tls()?.identity() {
        return Err(fault::invalid("the renewed certificate has a different name"));
    }
    state.save_tls(&renewed)?;
    tls.replace_certificate(&renewed)?;
    tracing::info!("the certificate was renewed");
    Ok(())
}
