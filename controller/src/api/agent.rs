//! `AgentService`: joining the cluster, certificate renewal, and the control stream.

mod followed;
mod keys;
mod on_change;

use super::authorise::{Right, require};
use crate::{
    catalog::{
        Actor, Command, Queries as _, Reply, apply,
        model::{Job, JobOutcome, JobState, JobWork, TokenRole},
        primary::is_bucket,
        reusable_tokens::{ReusableTokenQueries as _, TokenChange},
    },
    cluster::LocalMember,
    error::{Error, Result},
    fleet::{CLONED_AGENT_HINT, Fleet as _},
    jobs::{Hub, Registration},
    raft::Catalog,
    startup::certificate::Certificates,
    wire::{Convert as _, limits_in_force, peer, wire_limits_in_force, wire_peer},
};
use futures::{StreamExt as _, stream::BoxStream};
use holdfast_core::{ErrorKind, JobId, Name, SnapshotId, limits};
use holdfast_net::{
    Identity, Role, host_limits,
    server::PeerIdentity,
    status::{to_status, to_status_with},
    token::hash_join_auth,
};
use holdfast_proto::v1::{
    self, AgentHello, AgentMessage, ControllerMessage, DropJob, JobResult, JobUpdate, StartJob, Welcome,
    agent_message, agent_service_server::AgentService, controller_message, job_update,
};
use std::{sync::Arc, time::Duration};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// A control stream is closed if its hello message does not arrive within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The message that the catalog gives for a used or expired token. Using it for unknown tokens too keeps the cases
/// indistinguishable.
const INVALID_TOKEN_MESSAGE: &str = crate::catalog::apply::TOKEN_NOT_VALID;
/// Maximum length of a string that an agent reports, in characters.
const TEXT_MAX: usize = 256;
/// The same for a string that contains paths or a command.
const COMMAND_MAX: usize = 2048;
/// Maximum number of allowed paths that an agent reports.
const ALLOW_MAX: usize = 256;
/// Maximum number of an agent's hook sections that are compared with its sources.
const HOOKS_MAX: usize = 256;
/// Maximum number of entries in each list of a queue report.
const QUEUES_MAX: usize = 256;
/// Maximum number of alerts per source in a queue report.
const ALERTS_MAX: usize = 8;

/// The `AgentService` implementation, shared by all connections.
#[derive(Clone)]
pub struct Agents {
    /// This controller.
    pub member: Arc<LocalMember>,
    /// The catalog.
    pub catalog: Catalog,
    /// The registry of agents' control streams.
    pub hub: Arc<Hub>,
    /// Issues certificates to hosts.
    pub certificates: Arc<Certificates>,
    /// Cancelled when the controller stops, which closes the streams.
    pub stop: CancellationToken,
}

#[tonic::async_trait]
impl AgentService for Agents {
    type ControlStream = BoxStream<'static, Result<ControllerMessage, Status>>;

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let answer = self.admit(request.into_inner()).await;
        answer.map(Response::new).map_err(to_status)
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Result<Response<v1::RenewResponse>, Status> {
        let identity = PeerIdentity::of(&request)?;
        require(&identity, Right::BeAgent).map_err(to_status)?;
        let chain = self
            .certify(&identity, &request.into_inner().csr_der)
            .map_err(to_status)?;
        Ok(Response::new(v1::RenewResponse { chain_der: chain }))
    }

    async fn control(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let identity = PeerIdentity::of(&request)?;
        require(&identity, Right::BeAgent).map_err(to_status)?;
        let incoming = request.into_inner();
        let (messages, outgoing) = mpsc::channel(crate::jobs::STREAM_QUEUE);
        let service = self.clone();
        tokio::spawn(async move {
            let agent = identity.name.clone();
            match service.serve(identity, incoming, messages).await {
                Ok(()) => tracing::info!(%agent, "agent control stream closed"),
                Err(status) => tracing::info!(%agent, why = status.message(), "agent control stream closed"),
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing).map(Ok).boxed()))
    }
}

impl Agents {
    /// Consumes a join token and issues the host's certificate.
    async fn admit(&self, request: v1::JoinRequest) -> Result<v1::JoinResponse> {
        let v1::JoinRequest {
            join_auth,
            name,
            csr_der,
            version,
            controller,
        } = request;
        let name: Name = name
            .parse()
            .map_err(|e: holdfast_core::NameError| Error::invalid(e.to_string()))?;
        let meta = self
            .catalog
            .view()
            .meta()?
            .ok_or_else(|| Error::Unavailable("the cluster is not initialised".into()))?;
        let auth_hash = hash_join_auth(&join_auth);
        let version: String = version.chars().take(TEXT_MAX).collect();
        // This call is unauthenticated, so a refused token must not cost a signature, a log entry or a sync.
        let (role, reusable_use) = self.check_token(auth_hash, &name, &version).await?;
        // Only a controller token may introduce a new member. The node ID set here is a lower bound; the catalog
        // assigns the final one.
        let controller = match controller {
            Some(info) if role == TokenRole::Controller => Some(peer(v1::PeerInfo {
                node: self.member.id().saturating_add(1),
                ..info
            })?),
            _ => None,
        };
        let peers = match controller {
            Some(_) => self.member.introduce(&name).await?,
            None => Vec::new(),
        };
        // Check the certificate request first, so that an invalid one does not consume the token.
        let trial_identity = Identity {
            cluster: meta.cluster,
            role: Role::Agent,
            name: name.clone(),
            incarnation: 1,
        };
        self.certify(&trial_identity, &csr_der)?;
        let command = reusable_use.unwrap_or_else(|| Command::UseToken {
            controller,
            auth_hash,
            name: name.clone(),
            version,
        });
        let reply = self
            .catalog
            .propose(Actor::Agent(name.clone()), None, command)
            .await?;
        let Reply::Joined { token, incarnation } = reply else {
            return Err(Error::Internal("unexpected reply from the catalog".into()));
        };
        let role = match token.role {
            TokenRole::Agent => Role::Agent,
            TokenRole::Controller => Role::Controller,
        };
        let identity = Identity {
            cluster: meta.cluster,
            role,
            name: name.clone(),
            incarnation,
        };
        let chain_der = self.certify(&identity, &csr_der)?;
        let vault = match token.vault {
            Some(id) => self.catalog.view().vault(id)?,
            None => None,
        };
        tracing::info!(%name, incarnation, "joined");
        Ok(v1::JoinResponse {
            node: self
                .catalog
                .view()
                .applicants()?
                .named(&name)
                .map_or(0, |peer| peer.id),
            peers: peers.into_iter().map(wire_peer).collect(),
            chain_der,
            wrapped_vault: token.wrapped_vault.into(),
            vault: token.vault.convert(),
            vault_name: vault.map(|vault| vault.name.to_string()).unwrap_or_default(),
            incarnation,
            cluster: meta.cluster.convert(),
        })
    }

    /// Checks that a token admits `name`. Returns its role and, if it is reusable, the command that uses it.
    async fn check_token(
        &self,
        auth_hash: [u8; 32],
        name: &Name,
        version: &str,
    ) -> Result<(TokenRole, Option<Command>)> {
        let (view, now) = (self.catalog.read().await?, self.catalog.now());
        if let Some(token) = view.token(&auth_hash)?.filter(|token| token.is_good(name, now)) {
            return Ok((token.role, None));
        }
        let Some(token) = view.unexpired_reusable_token(&auth_hash, now)? else {
            return Err(Error::refused(ErrorKind::Unauthenticated, INVALID_TOKEN_MESSAGE));
        };
        let command = Command::ReusableToken(TokenChange::Use {
            name: token.name,
            auth_hash,
            agent: name.clone(),
            version: version.to_owned(),
        });
        apply::preview(&view, Actor::Agent(name.clone()), command.clone())?;
        Ok((TokenRole::Agent, Some(command)))
    }

    fn certify(&self, identity: &Identity, csr: &[u8]) -> Result<Vec<bytes::Bytes>> {
        self.certificates.issue(identity, csr)
    }

    /// Serves one control stream until it closes.
    async fn serve(
        &self,
        identity: Arc<Identity>,
        mut incoming: Streaming<AgentMessage>,
        messages: mpsc::Sender<ControllerMessage>,
    ) -> Result<(), Status> {
        let first = tokio::time::timeout(HELLO_TIMEOUT, incoming.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no hello message was received"))??;
        let Some(AgentMessage {
            body: Some(agent_message::Body::Hello(hello)),
        }) = first
        else {
            return Err(Status::invalid_argument("the first message must be a hello"));
        };
        let (reported_jobs, boot_id) = (hello.jobs.clone(), hello.boot_id);
        // A different boot ID on a live connection means that the host was cloned with its identity.
        if self.hub.is_double(&identity.name, boot_id).await {
            let agent = &identity.name;
            tracing::error!(%agent, "two hosts use this agent identity; neither receives jobs");
            return Err(to_status_with(
                ErrorKind::Conflict,
                &format!("another host is connected as agent {agent}: one of the two is a copy"),
                Some(CLONED_AGENT_HINT),
            ));
        }
        let hooks = hello.hooks.iter().take(HOOKS_MAX);
        let hooks = hooks.map(|name| name.chars().take(TEXT_MAX).collect()).collect();
        let has_automatic_tests = hello.has_automatic_tests;
        let has_discovery = hello.has_discovery;
        let protocol = holdfast_proto::protocol::of_agent(&hello);
        self.record_hello(&identity, hello).await.map_err(to_status)?;
        let agent = &identity.name;
        let registration = self.hub.register(agent, boot_id, protocol, messages.clone());
        self.hub.set_hooks(agent, hooks);
        self.hub.set_automatic_tests(agent, has_automatic_tests);
        tracing::info!(%agent, "connected");
        self.send_welcome(&messages)?;
        self.hub.set_discovery(agent, has_discovery);
        // Send keys before any job is offered, so that an agent that missed a rotation starts with the new key.
        let mut keys = keys::KeyDelivery::new(&self.catalog, &self.hub, &identity);
        keys.send().map_err(to_status)?;
        self.reconcile_jobs(agent, &reported_jobs)
            .await
            .map_err(to_status)?;
        // Leave the hub's sender as the only one, so that the stream closes when the agent is unregistered.
        drop(messages);
        let served = self.receive(agent, &mut incoming, &registration, keys).await;
        drop(registration);
        served
    }

    fn send_welcome(&self, messages: &mpsc::Sender<ControllerMessage>) -> Result<(), Status> {
        let meta = self.catalog.view().meta().map_err(to_status)?;
        let welcome = Welcome {
            cluster: meta.as_ref().map(|meta| meta.cluster).convert(),
            now: self.catalog.now(),
            addresses: meta.map(|meta| meta.addresses).unwrap_or_default(),
        };
        let message = ControllerMessage {
            body: Some(controller_message::Body::Welcome(welcome)),
        };
        messages
            .try_send(message)
            .map_err(|_| Status::unavailable("the stream was closed"))
    }

    /// Records the agent's version, keys and allowed paths in the catalog, if they have changed.
    async fn record_hello(&self, identity: &Identity, hello: AgentHello) -> Result<()> {
        let AgentHello {
            version,
            signing_key,
            sealing_key,
            keys_mac,
            allow,
            boot_id: _,
            jobs: _,
            hooks: _,
            has_automatic_tests: _,
            has_discovery: _,
            protocol: _,
        } = hello;
        let version: String = version.chars().take(TEXT_MAX).collect();
        let allow: Vec<String> = allow
            .into_iter()
            .take(ALLOW_MAX)
            .map(|path| path.chars().take(TEXT_MAX).collect())
            .collect();
        let known = self.catalog.view().agent(&identity.name)?;
        let has_changed = known.is_none_or(|known| {
            known.version != version
                || known.signing_key != signing_key
                || known.sealing_key != sealing_key
                || known.keys_mac != keys_mac
                || known.allow != allow
        });
        if !has_changed {
            return Ok(());
        }
        let command = Command::AgentHello {
            agent: identity.name.clone(),
            incarnation: identity.incarnation,
            version,
            signing_key: signing_key.into(),
            sealing_key: sealing_key.into(),
            keys_mac: keys_mac.into(),
            allow,
        };
        self.catalog
            .propose(Actor::Agent(identity.name.clone()), None, command)
            .await?;
        Ok(())
    }

    /// Reconciles the agent's active jobs in the catalog with the jobs that the agent reports as running.
    async fn reconcile_jobs(&self, agent: &Name, reported_jobs: &[bytes::Bytes]) -> Result<()> {
        let active = self.catalog.view().active_jobs(Some(agent))?;
        let held_back = crate::jobs::held_back(&self.catalog.view(), &active, self.catalog.now())?;
        for job in active {
            match job.state {
                JobState::Running if !reported_jobs.iter().any(|id| id[..] == job.id.0) => {
                    crate::jobs::abandon_attempt(&self.catalog, &self.hub, &job, "its agent was restarted")
                        .await;
                }
                JobState::Queued if job.not_before > self.catalog.now() || held_back.contains(&job.id) => {}
                JobState::Queued | JobState::Offered => {
                    crate::jobs::offer(&self.catalog, &self.hub, &job).await?
                }
                _ => {}
            }
        }
        // The dispatcher offers the jobs that were just requeued or that are waiting for their next attempt.
        Ok(())
    }

    /// Handles the agent's messages until the stream closes or is replaced, or the controller stops.
    async fn receive(
        &self,
        agent: &Name,
        incoming: &mut Streaming<AgentMessage>,
        registration: &Registration,
        mut keys: keys::KeyDelivery<'_>,
    ) -> Result<(), Status> {
        let mut on_change = on_change::OnChange::new(&self.catalog, &self.hub, agent);
        let mut followed_sources_sender = std::pin::pin!(followed::deliver(&self.catalog, &self.hub, agent));
        let (followers, reports) = tokio::sync::watch::channel(Vec::new());
        let mut gap_recorder = std::pin::pin!(followed::record_gaps(&self.catalog, agent, reports));
        let mut refresh = tokio::time::interval(on_change::REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let message = tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                () = registration.replaced() => return Ok(()),
                () = &mut followed_sources_sender => return Ok(()),
                () = &mut gap_recorder => return Ok(()),
                _ = refresh.tick() => {
                    if let Err(error) = on_change.send_sources() {
                        tracing::warn!(%agent, %error, "cannot list the sources to watch");
                    }
                    if let Err(error) = keys.send() {
                        tracing::warn!(%agent, %error, "cannot send the vault keys");
                    }
                    continue;
                }
                message = incoming.message() => message?,
            };
            let Some(message) = message else { return Ok(()) };
            self.hub.seen(agent);
            match message.body {
                Some(agent_message::Body::Update(update)) => {
                    if let Err(error) = self.handle_job_update(agent, update).await {
                        tracing::warn!(%agent, %error, "rejected a job update from the agent");
                    }
                }
                Some(agent_message::Body::Queues(report)) => {
                    let report = truncate_report(report);
                    followers.send_replace(report.followers.clone());
                    self.hub.queues_told(agent, report);
                }
                Some(agent_message::Body::SourceChanged(source)) => {
                    if let Err(error) = on_change.source_changed(&source).await {
                        tracing::warn!(%agent, %error, "cannot start a backup after a change");
                    }
                }
                Some(agent_message::Body::Unchanged(report)) => {
                    self.hub.record_unchanged(agent, &report, self.catalog.now());
                }
                Some(agent_message::Body::Keys(report)) => {
                    if let Err(error) = keys.record_report(report).await {
                        tracing::warn!(%agent, %error, "cannot record the agent's key epoch");
                    }
                }
                Some(agent_message::Body::Discovery(report)) => {
                    if let Some(scanner) = self.hub.scanner(agent) {
                        scanner.record(report, self.catalog.now());
                    }
                }
                Some(agent_message::Body::IsUnderPressure(is_high)) => self.hub.set_pressure(agent, is_high),
                Some(agent_message::Body::Reach(report)) => self.hub.set_probes(agent, report.probes),
                Some(agent_message::Body::Hello(_)) | None => {}
            }
        }
    }

    /// Handles an agent's acceptance, progress or result of one of its jobs.
    async fn handle_job_update(&self, agent: &Name, update: JobUpdate) -> Result<()> {
        let JobUpdate {
            job,
            attempt,
            what: event,
        } = update;
        let id: JobId = crate::wire::id(&job)?;
        let record = self.catalog.view().job(id)?.filter(|job| job.agent == *agent);
        let Some(record) = record else {
            return Err(Error::denied(format!("job {id} does not belong to this agent")));
        };
        match event {
            Some(job_update::What::Accepted(true)) => {
                let command = Command::StartJob { job: id, attempt };
                let started = self
                    .catalog
                    .propose(Actor::Agent(agent.clone()), None, command)
                    .await;
                let body = match &started {
                    Ok(_) => {
                        self.hub.progressed(id, v1::JobProgress::default());
                        controller_message::Body::Start(StartJob { job, attempt })
                    }
                    Err(_) => controller_message::Body::Drop(DropJob { job, attempt }),
                };
                self.hub.send(agent, body);
                started.map(|_| ())
            }
            Some(job_update::What::Progress(progress)) => self.record_progress(&record, progress),
            Some(job_update::What::Result(result)) => self.finish_job(agent, id, attempt, result).await,
            Some(job_update::What::Accepted(false)) | None => Ok(()),
        }
    }

    /// Records a job's progress. Also repeats notifications that the agent may have missed: a cancellation, or changed
    /// limits.
    fn record_progress(&self, job: &Job, progress: v1::JobProgress) -> Result<()> {
        if job.state.is_over() {
            self.hub.job_cancelled(job.id, &job.agent);
            return Ok(());
        }
        let limits = limits_in_force(progress.limits);
        if let Some(limits) = &limits {
            let source = self.catalog.view().source(&job.source)?;
            let configured = source.map(|source| source.limits).unwrap_or_default();
            if configured != limits.asked {
                self.hub
                    .limits_changed(job.id, &job.agent, host_limits::to_wire(&configured));
            }
        }
        let progress = v1::JobProgress {
            limits: limits.as_ref().map(wire_limits_in_force),
            ..progress
        };
        self.hub.progressed(job.id, progress);
        Ok(())
    }

    async fn finish_job(&self, agent: &Name, job: JobId, attempt: u32, result: JobResult) -> Result<()> {
        let JobResult {
            state,
            error_kind,
            error,
            snapshot,
            stats,
            limits,
            findings,
            test,
            cluster,
        } = result;
        // An agent waits only about a minute for the store. As an interruption, the backup is queued again, and its
        // post-hook runs in the meantime.
        let error_kind = match ErrorKind::from_wire(&error_kind) {
            Some(ErrorKind::Unavailable) if self.waits_for_bucket(job)? => Some(ErrorKind::Interrupted),
            kind => kind,
        };
        let outcome = JobOutcome {
            state: JobState::from_wire(&state)
                .filter(|state| state.is_over())
                .unwrap_or(JobState::Failed),
            error_kind,
            // A character takes up to 4 bytes.
            error: error.chars().take(limits::SLED_VALUE_MAX / 4).collect(),
            snapshot: SnapshotId::try_from(&snapshot[..]).ok(),
            stats: crate::wire::run_stats(stats),
            limits: limits_in_force(limits),
            findings: findings.into_iter().map(crate::wire::check_finding).collect(),
            test: test.and_then(crate::wire::test_report).map(Box::new),
            cluster: cluster.map(crate::wire::cluster_report).map(Box::new),
        };
        let command = Command::FinishJob {
            job,
            attempt,
            outcome,
        };
        self.catalog
            .propose(Actor::Agent(agent.clone()), None, command)
            .await?;
        self.hub.forget(job);
        Ok(())
    }

    /// Whether the job is a backup, and the primary store is a bucket that is unavailable.
    fn waits_for_bucket(&self, job: JobId) -> Result<bool> {
        let view = self.catalog.view();
        Ok(self.member.bucket().failing_for().is_some()
            && is_bucket(&view)?
            && view.job(job)?.is_some_and(|job| job.work == JobWork::Backup))
    }
}

/// Maximum length of a PostgreSQL timeline history in a report, in bytes: about 700 promotions.
const HISTORY_MAX: usize = 16 << 10;

/// Truncates the lists and strings of a report, because agents are not trusted to limit them.
fn truncate_report(mut report: v1::QueueReport) -> v1::QueueReport {
    report.queues.truncate(QUEUES_MAX);
    report.standbys.truncate(QUEUES_MAX);
    report.followers.truncate(QUEUES_MAX);
    report.unapplied.truncate(ALERTS_MAX);
    let epochs = report
        .shared_epochs
        .drain()
        .filter(|(source, _)| source.len() <= TEXT_MAX);
    report.shared_epochs = epochs.take(QUEUES_MAX).collect();
    for problem in &mut report.unapplied {
        *problem = problem.chars().take(TEXT_MAX).collect();
    }
    report.instant_restores.truncate(QUEUES_MAX);
    for restore in &mut report.instant_restores {
        for text in [&mut restore.dir, &mut restore.text, &mut restore.remedy] {
            *text = text.chars().take(COMMAND_MAX).collect();
        }
    }
    report.followers.iter_mut().for_each(followed::truncate_report);
    for queue in &mut report.queues {
        let last_archived = queue.primary.as_mut().map(|primary| &mut primary.last_archived);
        for name in last_archived.into_iter().chain([&mut queue.minimal_in]) {
            *name = name.chars().take(limits::JOURNAL_NAME_MAX).collect();
        }
        // Discard an oversized history and its timeline, instead of keeping a part of it.
        if queue.history.len() > HISTORY_MAX {
            (queue.timeline, queue.history) = (0, String::new());
        }
        queue.alerts.truncate(ALERTS_MAX);
        for alert in &mut queue.alerts {
            *alert = alert.chars().take(TEXT_MAX).collect();
        }
    }
    report
}
