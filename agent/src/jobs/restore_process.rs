//! The restore process, `holdfast-agent serve-restore`. systemd starts it with the agent's connection as standard
//! input.

use crate::{
    jobs::{dispatch, inventory, low_priority, slots::Class},
    kinds::load_config,
    restore::{
        service::{
            protocol::{JobRequest, Request, receive, send},
            qualified_name, target_of,
        },
        test_restore,
    },
};
use holdfast_core::{JobId, Result, fault};
use holdfast_engine::{
    blocking::blocking,
    config::Config,
    job_context::{self, JobContext, PROGRESS_INTERVAL, succeeded},
    state::State,
};
use holdfast_net::{client::ClientTls, host_limits, shutdown, telemetry};
use holdfast_proto::v1::{JobOffer, JobResult, JobUpdate, job_update};
use std::{
    convert::Infallible,
    io,
    os::{fd::AsFd as _, unix::net::UnixStream as StdUnixStream},
    path::Path,
    sync::{Arc, atomic::Ordering},
};
use tokio::{
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

/// Maximum number of updates queued for a slow agent. Further progress updates are dropped.
const QUEUED_UPDATES_MAX: usize = 8;

/// Serves one request. A failed job is reported to the agent and is not an error of this process.
pub async fn serve(config: &Path) -> Result<()> {
    let connection = stdin_connection()?;
    let config = load_config(config);
    let telemetry = config.as_ref().map(|config| config.telemetry.clone());
    let guard = telemetry::init_service(&telemetry.unwrap_or_default(), "holdfast-agent")?;
    let stop = shutdown::on_signals()?;
    // Ignore the reload signal. It is meant for the agent; this process has only just read its settings.
    let _reload = shutdown::on_reload()?;
    let result = handle_connection(connection, config, stop).await;
    guard.shutdown().await;
    result
}

/// Returns the connection on standard input.
fn stdin_connection() -> Result<UnixStream> {
    let not_a_connection = |error: io::Error| {
        fault::invalid(format!(
            "standard input is not a connection from the agent ({error}): this command is started by \
             holdfast-restore.socket; to restore, run `holdfastctl restore`"
        ))
    };
    let handle = io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .map_err(not_a_connection)?;
    // Check for a socket before changing any flags, because standard input may be a terminal.
    rustix::net::sockopt::socket_type(&handle).map_err(|errno| not_a_connection(errno.into()))?;
    let connection = StdUnixStream::from(handle);
    connection.set_nonblocking(true).map_err(not_a_connection)?;
    let connection = UnixStream::from_std(connection).map_err(not_a_connection)?;
    let caller = connection.peer_cred().map_err(not_a_connection)?.uid();
    // The socket's mode enforces the same rule. This check still holds if the mode was changed.
    if caller != rustix::process::geteuid().as_raw() {
        return Err(fault::denied(format!(
            "user {caller} is not permitted to use the restore service"
        )));
    }
    Ok(connection)
}

async fn handle_connection(
    connection: UnixStream,
    config: Result<Config>,
    stop: CancellationToken,
) -> Result<()> {
    let (mut input, output) = connection.into_split();
    let job_request = receive::<Request>(&mut input)
        .await?
        .and_then(|request| request.job);
    let job_request =
        job_request.ok_or_else(|| fault::invalid("the agent disconnected without sending a request"))?;
    let (updates, queued_updates) = mpsc::channel(QUEUED_UPDATES_MAX);
    let send_task = tokio::spawn(send_updates(output, queued_updates));
    let result = match run_job(config, job_request, input, &updates, &stop).await {
        Ok(result) => result,
        Err(error) => {
            tracing::warn!(%error, "refused");
            job_context::failed(&error)
        }
    };
    // If the agent has exited, the result is discarded and the job ends as interrupted.
    let _ = updates.send(job_update::What::Result(result)).await;
    drop(updates);
    let _ = send_task.await;
    Ok(())
}

/// Sends the queued updates in order, without interleaving them.
async fn send_updates(mut output: OwnedWriteHalf, mut updates: mpsc::Receiver<job_update::What>) {
    while let Some(what) = updates.recv().await {
        let update = JobUpdate {
            what: Some(what),
            ..JobUpdate::default()
        };
        if let Err(error) = send(&mut output, &update).await {
            return tracing::warn!(%error, "cannot report restore progress to the agent");
        }
    }
}

async fn run_job(
    config: Result<Config>,
    job_request: JobRequest,
    input: OwnedReadHalf,
    updates: &mpsc::Sender<job_update::What>,
    stop: &CancellationToken,
) -> Result<JobResult> {
    let config = config?;
    let state = State::read(&config.state_dir)?;
    state.name_controllers(&config.controllers)?;
    let own_name = qualified_name(&state.membership);
    if job_request.agent != own_name {
        return Err(fault::denied(format!(
            "the restore service on this host belongs to agent {own_name}, but the request came from {}: both units \
             must use the same agent.toml",
            job_request.agent
        )));
    }
    if job_request.saves_inventory {
        return inventory::save(Arc::new(config))
            .await
            .map(|()| succeeded(Vec::new()));
    }
    // A request without a job offer asks for the scratch directory to be cleared.
    let Some(offer) = job_request.offer else {
        return clear_scratch(&config).await;
    };
    let context = Arc::new(job_context(config, state, &offer)?);
    if target_of(&context, &offer).is_none() {
        return Err(fault::invalid(
            "the restore service runs only restores; test restores need `scratch` in agent.toml",
        ));
    }
    if Class::of(&offer) == Class::AutomaticTest {
        low_priority::yield_to_other_services();
    }
    let span = tracing::info_span!("restore", job = %context.job, attempt = context.attempt);
    context.begin_trace(&span, &offer);
    let restoring = async {
        tokio::select! {
            result = dispatch::execute(&context, &offer, Arc::default(), None) => result,
            never = receive_requests(input, &context, stop) => match never {},
            never = report_progress(&context, updates) => match never {},
        }
    };
    let result = restoring.instrument(span).await;
    context.trace.finish(Some(&result));
    Ok(JobResult {
        limits: Some(context.limits.in_force()),
        ..result
    })
}

fn job_context(config: Config, state: State, offer: &JobOffer) -> Result<JobContext> {
    let job = JobId::try_from(&offer.job[..]).map_err(fault::invalid)?;
    let limits = host_limits::from_wire(offer.limits.clone())
        .map_err(|why| fault::invalid(format!("limits: {why}")))?;
    let tls = ClientTls::new(&state.tls()?, &state.root)?;
    Ok(JobContext::new(
        (job, offer.attempt),
        Arc::new(state),
        Arc::new(config),
        tls,
        &limits,
        Arc::default(),
    ))
}

async fn clear_scratch(config: &Config) -> Result<JobResult> {
    if let Some(root) = config.scratch.clone() {
        blocking(move || test_restore::clear(&root)).await?;
    }
    Ok(succeeded([]))
}

/// Applies the new limits that the agent sends. Cancels the restore when the agent closes the stream or exits, or when
/// this process is asked to stop.
async fn receive_requests(
    mut input: OwnedReadHalf,
    context: &JobContext,
    stop: &CancellationToken,
) -> Infallible {
    loop {
        let received = tokio::select! {
            () = stop.cancelled() => None,
            received = receive::<Request>(&mut input) => received.ok().flatten(),
        };
        let Some(request) = received else { break };
        match request.limits.map(|set| host_limits::from_wire(set.limits)) {
            Some(Ok(limits)) => context.limits.set(&limits),
            Some(Err(why)) => tracing::warn!(why, "the new limits are invalid; keeping the previous ones"),
            None => {}
        }
    }
    context.cancel.store(true, Ordering::Relaxed);
    std::future::pending().await
}

async fn report_progress(context: &JobContext, updates: &mpsc::Sender<job_update::What>) -> Infallible {
    loop {
        tokio::select! {
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
            () = context.limits.changed() => {}
        }
        let _ = updates.try_send(job_update::What::Progress(context.progress()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ErrorKind;

    fn foreign_request(offer: Option<JobOffer>) -> JobRequest {
        JobRequest {
            saves_inventory: false,
            agent: "another/agent".into(),
            offer,
        }
    }

    async fn submit(config: Result<Config>, job_request: JobRequest) -> JobResult {
        let (agent, service) = UnixStream::pair().unwrap();
        let (mut input, mut output) = agent.into_split();
        let serving = tokio::spawn(handle_connection(service, config, CancellationToken::new()));
        send(&mut output, &Request::from(job_request)).await.unwrap();
        let result = crate::restore::service::await_result(&mut input, |_| {})
            .await
            .unwrap();
        serving.await.unwrap().unwrap();
        result
    }

    #[tokio::test]
    async fn refusals_reach_the_agent() {
        let unreadable = Err(fault::invalid("agent.toml: line 3"));
        let result = submit(unreadable, foreign_request(None)).await;
        assert_eq!(
            (result.state.as_str(), result.error.as_str()),
            ("failed", "agent.toml: line 3")
        );
        // Without an identity, the restore is rejected before any work is done.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, format!("state_dir = '{}'", dir.path().display())).unwrap();
        let result = submit(load_config(&path), foreign_request(Some(JobOffer::default()))).await;
        assert!(result.error.contains("contains no identity"), "{}", result.error);
    }

    #[tokio::test]
    async fn exit_without_a_result_counts_as_interrupted() {
        let (agent, service) = UnixStream::pair().unwrap();
        drop(service);
        let (mut input, _output) = agent.into_split();
        let error = crate::restore::service::await_result(&mut input, |_| {})
            .await
            .unwrap_err();
        assert!(error.kind == ErrorKind::Interrupted, "{error}");
    }
}
