//! The process that restores: `holdfast-agent serve-restore`, which systemd starts with a connection as its standard input.

use crate::{
    config::Config,
    error::{AgentError, Result},
    job_context::{self, JobContext, PROGRESS_EVERY},
    jobs,
    restore::{
        service::{
            name_of,
            protocol::{Order, Request, receive, send},
            target_of,
        },
        test_restore,
    },
    state::State,
};
use holdfast_core::JobId;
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

/// Updates that wait for an agent which reads slowly; more progress is left out.
const UPDATES_QUEUED: usize = 8;

/// Carries out one order. Whatever goes wrong with it is told to the agent, and is no failure of this process.
///
/// # Errors
/// When nobody gives an order.
pub async fn serve(config: &Path) -> Result<()> {
    let connection = connection()?;
    let config = Config::load(config);
    let telemetry = config.as_ref().map(|config| config.telemetry.clone());
    let guard = telemetry::init_service(&telemetry.unwrap_or_default(), "holdfast-agent")?;
    let stop = shutdown::on_signals()?;
    // The agent reads its settings again; this process has just read them.
    let _reload = shutdown::on_reload()?;
    let served = answer(connection, config, stop).await;
    guard.shutdown().await;
    served
}

/// The connection at standard input.
fn connection() -> Result<UnixStream> {
    let broken = |error: io::Error| {
        AgentError::Invalid(format!(
            "standard input is not a connection from the agent ({error}): this command is started by \
             holdfast-restore.socket; to restore, run `holdfastctl restore`"
        ))
    };
    let handle = io::stdin().as_fd().try_clone_to_owned().map_err(broken)?;
    // Before anything is changed about what may be a terminal.
    rustix::net::sockopt::socket_type(&handle).map_err(|errno| broken(errno.into()))?;
    let connection = StdUnixStream::from(handle);
    connection.set_nonblocking(true).map_err(broken)?;
    let connection = UnixStream::from_std(connection).map_err(broken)?;
    let caller = connection.peer_cred().map_err(broken)?.uid();
    // The socket's mode says the same. Where it was changed, this still holds.
    if caller != rustix::process::geteuid().as_raw() {
        return Err(AgentError::NotAllowed(format!(
            "user {caller} is not permitted to use the restore service"
        )));
    }
    Ok(connection)
}

async fn answer(connection: UnixStream, config: Result<Config>, stop: CancellationToken) -> Result<()> {
    let (mut input, output) = connection.into_split();
    let order = receive::<Request>(&mut input)
        .await?
        .and_then(|request| request.order);
    let order = order
        .ok_or_else(|| AgentError::Invalid("the agent disconnected without sending a request".into()))?;
    let (updates, told) = mpsc::channel(UPDATES_QUEUED);
    let told = tokio::spawn(tell(output, told));
    let result = match carry_out(config, order, input, &updates, &stop).await {
        Ok(result) => result,
        Err(error) => {
            tracing::warn!(%error, "refused");
            job_context::failed(&error)
        }
    };
    // An agent that is gone has nobody to tell: its job ends as interrupted.
    let _ = updates.send(job_update::What::Result(result)).await;
    drop(updates);
    let _ = told.await;
    Ok(())
}

/// Sends updates one after the other, each whole.
async fn tell(mut output: OwnedWriteHalf, mut updates: mpsc::Receiver<job_update::What>) {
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

async fn carry_out(
    config: Result<Config>,
    order: Order,
    input: OwnedReadHalf,
    updates: &mpsc::Sender<job_update::What>,
    stop: &CancellationToken,
) -> Result<JobResult> {
    let config = config?;
    let state = State::read(&config.state_dir)?;
    state.name_controllers(&config.controllers)?;
    let own = name_of(&state.membership);
    if order.agent != own {
        return Err(AgentError::NotAllowed(format!(
            "the restore service on this host belongs to agent {own}, but the request came from {}: both units \
             must use the same agent.toml",
            order.agent
        )));
    }
    let Some(offer) = order.offer else {
        return clear_scratch(&config).await;
    };
    let context = context(config, state, &offer)?;
    if target_of(&context, &offer).is_none() {
        return Err(AgentError::Invalid(
            "the restore service runs only restores; test restores need `scratch` in agent.toml".into(),
        ));
    }
    let span = tracing::info_span!("restore", job = %context.job, attempt = context.attempt);
    context.begin_trace(&span, &offer);
    let restoring = async {
        tokio::select! {
            result = jobs::execute(&context, &offer, Arc::default()) => result,
            never = heed(input, &context, stop) => match never {},
            never = report(&context, updates) => match never {},
        }
    };
    let result = restoring.instrument(span).await;
    context.trace.finish(Some(&result));
    Ok(JobResult {
        limits: Some(context.limits.in_force()),
        ..result
    })
}

fn context(config: Config, state: State, offer: &JobOffer) -> Result<JobContext> {
    let job = JobId::try_from(&offer.job[..]).map_err(|error| AgentError::Invalid(error.to_string()))?;
    let limits = host_limits::from_wire(offer.limits.clone())
        .map_err(|why| AgentError::Invalid(format!("limits: {why}")))?;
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
        test_restore::blocking(move || test_restore::clear(&root)).await?;
    }
    Ok(JobResult {
        state: "succeeded".into(),
        ..JobResult::default()
    })
}

/// Takes new limits. Stops the restore once the agent says no more or is gone, or this process is told to end.
async fn heed(mut input: OwnedReadHalf, context: &JobContext, stop: &CancellationToken) -> Infallible {
    loop {
        let said = tokio::select! {
            () = stop.cancelled() => None,
            said = receive::<Request>(&mut input) => said.ok().flatten(),
        };
        let Some(request) = said else { break };
        match request.limits.map(|set| host_limits::from_wire(set.limits)) {
            Some(Ok(limits)) => context.limits.set(&limits),
            Some(Err(why)) => tracing::warn!(why, "the new limits are invalid; keeping the previous ones"),
            None => {}
        }
    }
    context.cancel.store(true, Ordering::Relaxed);
    std::future::pending().await
}

async fn report(context: &JobContext, updates: &mpsc::Sender<job_update::What>) -> Infallible {
    loop {
        tokio::select! {
            () = tokio::time::sleep(PROGRESS_EVERY) => {}
            () = context.limits.changed() => {}
        }
        let _ = updates.try_send(job_update::What::Progress(context.progress()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(offer: Option<JobOffer>) -> Order {
        Order {
            agent: "another/agent".into(),
            offer,
        }
    }

    async fn answered(config: Result<Config>, order: Order) -> JobResult {
        let (agent, service) = UnixStream::pair().unwrap();
        let (mut input, mut output) = agent.into_split();
        let serving = tokio::spawn(answer(service, config, CancellationToken::new()));
        send(&mut output, &Request::from(order)).await.unwrap();
        let result = crate::restore::service::await_result(&mut input, |_| {})
            .await
            .unwrap();
        serving.await.unwrap().unwrap();
        result
    }

    #[tokio::test]
    async fn refusals_reach_the_agent() {
        let unreadable = Err(AgentError::Invalid("agent.toml: line 3".into()));
        let result = answered(unreadable, order(None)).await;
        assert_eq!(
            (result.state.as_str(), result.error.as_str()),
            ("failed", "agent.toml: line 3")
        );
        // Before anything is done: no identity, no restore.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, format!("state_dir = '{}'", dir.path().display())).unwrap();
        let result = answered(Config::load(&path), order(Some(JobOffer::default()))).await;
        assert!(result.error.contains("contains no identity"), "{}", result.error);
    }

    #[tokio::test]
    async fn a_process_that_ends_without_a_word_did_not_finish() {
        let (agent, service) = UnixStream::pair().unwrap();
        drop(service);
        let (mut input, _output) = agent.into_split();
        let error = crate::restore::service::await_result(&mut input, |_| {})
            .await
            .unwrap_err();
        assert!(matches!(error, AgentError::Interrupted(_)), "{error}");
    }
}
