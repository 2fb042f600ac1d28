//! The calls that create, watch and cancel jobs.

use super::{Control, request_id_of, unexpected};
use crate::{
    catalog::{
        Actor, Command, Queries as _, Reply,
        model::{Job, JobWork, Snapshot},
    },
    error::{Error, Result},
    fleet::CLONED_AGENT_HINT,
    policies::Policies,
    scheduling::{backup_obstacle, connected_agent, members_of, serving_agent},
    wire::{
        Convert as _, cluster_restore_spec, id, restore_spec, source_restore_spec, test_restore_spec,
        wire_job,
    },
};
use futures::{StreamExt as _, stream::BoxStream};
use holdfast_core::{JobId, Name, SourceRef};
use holdfast_proto::{PERSON_NAME_MAX, is_person_name, v1};
use std::time::Duration;

/// A watching client receives an update at least this often, even if nothing changes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

impl Control {
    pub(super) async fn run_backup(
        &self,
        actor: Actor,
        request: v1::RunBackupRequest,
    ) -> Result<v1::RunBackupResponse> {
        let source = self.source_for(&actor, request.source.as_ref())?;
        let label = (!request.label.is_empty())
            .then(|| request.label.parse::<Name>())
            .transpose()
            .map_err(|error| crate::wire::invalid(format!("the label {error}")))?;
        let requested = self.member_for(&actor, &source, &request.agent)?;
        let agent = self.backup_agent(&source, requested).await?;
        let command = Command::CreateJob {
            job: JobId::generate(),
            work: JobWork::Backup,
            source,
            agent: agent.clone(),
            label,
        };
        let control = self.on_behalf_of(&actor, &request.on_behalf_of)?;
        let mut job = control
            .create_job(actor.clone(), &request.request_id, command)
            .await?;
        // If a scheduled backup was already waiting, the catalog returns that job. Move it if it is assigned to another
        // of the source's agents.
        if job.agent != agent {
            let command = Command::MoveJob {
                job: job.id,
                attempt: job.attempt,
                agent,
            };
            match control.catalog.propose(actor, None, command).await {
                Ok(_) | Err(Error::Refused(_)) => job = self.catalog.view().job(job.id)?.unwrap_or(job),
                Err(error) => return Err(error),
            }
        }
        Ok(v1::RunBackupResponse {
            job: job.id.convert(),
            agent: job.agent.to_string(),
        })
    }

    /// Parses the optional agent of a request. Whoever may see a source may also name its members.
    pub(super) fn member_for(&self, actor: &Actor, source: &SourceRef, name: &str) -> Result<Option<Name>> {
        let source = self.catalog.view().source(source)?;
        match source
            .iter()
            .flat_map(|source| source.agents())
            .find(|agent| agent.as_str() == name)
        {
            None if !name.is_empty() => self.agent_for(actor, name).map(Some),
            member => Ok(member.cloned()),
        }
    }

    /// Selects the member that takes a backup, and refuses one whose server lacks the cluster's current data.
    pub(super) async fn backup_agent(&self, name: &SourceRef, requested: Option<Name>) -> Result<Name> {
        let Some(source) = self.catalog.read().await?.source(name)? else {
            return Ok(requested.unwrap_or_else(|| name.agent.clone()));
        };
        let agent = requested
            .as_ref()
            .or_else(|| serving_agent(&source, &*self.fleet))
            .unwrap_or(&name.agent);
        match backup_obstacle(&source, agent, &*self.fleet) {
            Some(reason) => Err(Error::conflict(format!(
                "agent {agent} cannot back up {name}, because {reason}; see `holdfastctl check {name}`"
            ))),
            None => Ok(agent.clone()),
        }
    }

    /// Selects the agent for a check or test restore: the source's own agent or, while that agent is offline, a
    /// connected member of the source.
    async fn agent_for_check(&self, name: &SourceRef) -> Result<Name> {
        let source = self.catalog.read().await?.source(name)?;
        let connected = source
            .as_ref()
            .and_then(|source| connected_agent(source, &*self.fleet));
        Ok(connected.unwrap_or(&name.agent).clone())
    }

    pub(super) async fn run_check(
        &self,
        actor: Actor,
        request: v1::RunCheckRequest,
    ) -> Result<v1::RunCheckResponse> {
        let source = self.source_for(&actor, request.source.as_ref())?;
        if let Some(reason) = crate::recovery::succession::withdrawal(&self.catalog.view(), &source)? {
            return Err(crate::wire::invalid(format!(
                "{source} has ended, because {reason}"
            )));
        }
        let agent = match self.member_for(&actor, &source, &request.agent)? {
            Some(agent) => agent,
            None => self.agent_for_check(&source).await?,
        };
        let view = self.catalog.view();
        let members = match view.source(&source)?.filter(|source| source.postgres.is_some()) {
            Some(source) => members_of(&view, &source, &*self.fleet, self.catalog.now())?,
            None => Vec::new(),
        };
        let command = new_job(JobWork::Check, source, agent);
        let job = self.create_job(actor, &request.request_id, command).await?;
        Ok(v1::RunCheckResponse {
            job: job.id.convert(),
            agent: job.agent.to_string(),
            members,
        })
    }

    pub(super) async fn run_restore(
        &self,
        actor: Actor,
        request: v1::RunRestoreRequest,
    ) -> Result<v1::RunRestoreResponse> {
        let v1::RunRestoreRequest {
            request_id,
            agent,
            restore,
            restore_with_options,
            source_restore,
        } = request;
        let (snapshot, work) = match source_restore {
            Some(spec) => {
                source_restore_spec(spec).map(|spec| (spec.snapshot, JobWork::RestoreSource(spec)))?
            }
            None => restore_spec(restore_with_options.or(restore))
                .map(|spec| (spec.snapshot, JobWork::Restore(spec)))?,
        };
        let agent = self.agent_for(&actor, &agent)?;
        let snapshot = self.visible_snapshot(&actor, snapshot).await?;
        self.require_keys(&agent, &snapshot, "restore to this host instead")
            .await?;
        let command = new_job(work, snapshot.source, agent);
        let job = self.create_job(actor, &request_id, command).await?;
        Ok(v1::RunRestoreResponse {
            job: job.id.convert(),
        })
    }

    pub(super) async fn run_cluster_restore(
        &self,
        actor: Actor,
        request: v1::RunClusterRestoreRequest,
    ) -> Result<v1::RunClusterRestoreResponse> {
        let spec = cluster_restore_spec(request.restore)?;
        let agent = self.agent_for(&actor, &request.agent)?;
        let snapshot = self.visible_snapshot(&actor, spec.snapshot).await?;
        self.require_keys(
            &agent,
            &snapshot,
            "choose an agent in that vault (holdfastctl get agents), restore to this host",
        )
        .await?;
        let command = new_job(JobWork::RestoreCluster(spec), snapshot.source, agent);
        let job = self.create_job(actor, &request.request_id, command).await?;
        Ok(v1::RunClusterRestoreResponse {
            job: job.id.convert(),
        })
    }

    pub(super) async fn run_test_restore(
        &self,
        actor: Actor,
        request: v1::RunTestRestoreRequest,
    ) -> Result<v1::RunTestRestoreResponse> {
        let spec = test_restore_spec(&request.snapshot, request.recovery)?;
        let snapshot = self.visible_snapshot(&actor, spec.snapshot).await?;
        let agent = match request.agent.as_str() {
            "" => match self.test_agent_of(&snapshot)? {
                Some(agent) if !self.fleet.is_connected(&agent) => {
                    return Err(Error::invalid(format!(
                        "the policy's test agent {agent} is not connected; start it, or choose another with --agent"
                    )));
                }
                Some(agent) => self.agent_for(&actor, agent.as_str())?,
                None => self.agent_for_check(&snapshot.source).await?,
            },
            named => self.agent_for(&actor, named)?,
        };
        self.require_keys(
            &agent,
            &snapshot,
            "choose an agent in that vault (holdfastctl get agents)",
        )
        .await?;
        let command = new_job(JobWork::TestRestore(spec), snapshot.source, agent);
        let control = self.on_behalf_of(&actor, &request.on_behalf_of)?;
        let job = control.create_job(actor, &request.request_id, command).await?;
        Ok(v1::RunTestRestoreResponse {
            job: job.id.convert(),
        })
    }

    /// The `test_agent` of the source's policy, if it has the snapshot's keys.
    fn test_agent_of(&self, snapshot: &Snapshot) -> Result<Option<Name>> {
        let view = self.catalog.view();
        let policies = Policies::read(&view)?;
        let policy = view
            .source_plan(&snapshot.source)?
            .and_then(|plan| policies.get(&plan.policy));
        let Some(name) = policy.and_then(|policy| policy.policy.test_agent.clone()) else {
            return Ok(None);
        };
        let has_keys = view
            .agent(&name)?
            .is_some_and(|agent| agent.vault_for(&snapshot.source) == snapshot.vault);
        Ok(has_keys.then_some(name))
    }

    /// Returns the service with a catalog that records `person` beside the actor, unless `person` is empty. Permissions
    /// and approvals still depend only on the actor.
    fn on_behalf_of(&self, actor: &Actor, person: &str) -> Result<Self> {
        let mut control = self.clone();
        if person.is_empty() {
            return Ok(control);
        }
        if !matches!(actor, Actor::User { .. }) {
            return Err(Error::invalid("only a user can act on behalf of another person"));
        }
        if !is_person_name(person) {
            return Err(Error::invalid(format!(
                "on_behalf_of must have at most {PERSON_NAME_MAX} printable ASCII characters, and no spaces"
            )));
        }
        control.catalog = self.catalog.for_person(person);
        Ok(control)
    }

    /// Fails if the agent does not have the keys of the snapshot's vault. The error suggests `alternative`.
    pub(super) async fn require_keys(
        &self,
        agent: &Name,
        snapshot: &Snapshot,
        alternative: &str,
    ) -> Result<()> {
        let view = self.catalog.read().await?;
        let host = view.agent(agent)?;
        let host =
            host.ok_or_else(|| Error::not_found(format!("there is no agent {agent}; see `get agents`")))?;
        if host.vault_for(&snapshot.source) == snapshot.vault {
            return Ok(());
        }
        let vault = view.vault(snapshot.vault)?.map(|vault| vault.name);
        let vault = vault.map_or_else(|| snapshot.vault.to_string(), |name| name.to_string());
        Err(Error::denied(format!(
            "agent {agent} does not have the keys of this snapshot's vault; {alternative}, or add a host to that \
             vault: holdfastctl token create NAME --vault {vault}"
        )))
    }

    pub(super) async fn create_job(&self, actor: Actor, request_id: &[u8], command: Command) -> Result<Job> {
        let trace = holdfast_net::trace::current_traceparent();
        let request = request_id_of(request_id)?;
        if let Command::CreateJob { agent, .. } = &command
            && self.fleet.cloned_agents().contains(agent)
        {
            return Err(Error::conflict(format!(
                "two hosts use the identity of agent {agent}, so neither receives jobs: {CLONED_AGENT_HINT}"
            )));
        }
        match self
            .catalog
            .propose_traced(actor, request, trace, command)
            .await?
        {
            (_, Reply::Job(job)) => Ok(*job),
            (_, other) => Err(unexpected(&other)),
        }
    }

    pub(super) async fn cancel_job(
        &self,
        actor: Actor,
        request: v1::CancelJobRequest,
    ) -> Result<v1::CancelJobResponse> {
        let job = id(&request.job)?;
        self.scope(&actor)?.check_job(job)?;
        let command = Command::CancelJob { job };
        let control = self.on_behalf_of(&actor, &request.on_behalf_of)?;
        match control.propose(actor, &request.request_id, command).await? {
            Reply::Job(job) => {
                self.fleet.job_cancelled(job.id, &job.agent);
                Ok(v1::CancelJobResponse {
                    state: job.state.as_str().into(),
                })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Streams the job's current state and every change to it, until the job finishes.
    pub(super) async fn watch(
        &self,
        actor: &Actor,
        request: &v1::WatchJobRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchJobResponse>>> {
        let job: JobId = id(&request.job)?;
        self.scope(actor)?.check_job(job)?;
        if self.catalog.read().await?.job(job)?.is_none() {
            return Err(Error::not_found(format!("there is no job {job}; see `get jobs`")));
        }
        let watch = Watch {
            control: self.clone(),
            job,
            applied: self.catalog.subscribe(),
            progress: self.fleet.progress_changes(),
            last: None,
            is_finished: false,
        };
        Ok(futures::stream::unfold(watch, |mut watch| async move {
            let item = watch.next().await?;
            Some((item, watch))
        })
        .boxed())
    }
}

pub(super) fn new_job(work: JobWork, source: SourceRef, agent: Name) -> Command {
    Command::CreateJob {
        job: JobId::generate(),
        work,
        source,
        agent,
        label: None,
    }
}

/// The state of one client's watch on a job.
struct Watch {
    control: Control,
    job: JobId,
    applied: tokio::sync::watch::Receiver<u64>,
    progress: tokio::sync::watch::Receiver<u64>,
    last: Option<v1::WatchJobResponse>,
    is_finished: bool,
}

impl Watch {
    async fn next(&mut self) -> Option<Result<v1::WatchJobResponse>> {
        if self.is_finished {
            return None;
        }
        loop {
            self.applied.borrow_and_update();
            self.progress.borrow_and_update();
            match self.read_state() {
                Ok(state) if self.last.as_ref() != Some(&state) => {
                    self.last = Some(state.clone());
                    return Some(Ok(state));
                }
                Ok(_) => {}
                Err(error) => {
                    self.is_finished = true;
                    return Some(Err(error));
                }
            }
            let stopped = tokio::select! {
                () = tokio::time::sleep(KEEPALIVE_INTERVAL) => {
                    // Forget the last update, so that it is sent again as a keepalive.
                    self.last = None;
                    false
                }
                changed = self.applied.changed() => changed.is_err(),
                changed = self.progress.changed() => changed.is_err(),
            };
            if stopped {
                self.is_finished = true;
                return Some(Err(Error::Unavailable("the controller is shutting down".into())));
            }
        }
    }

    fn read_state(&mut self) -> Result<v1::WatchJobResponse> {
        let job = self.control.catalog.view().job(self.job)?;
        let job = job.ok_or_else(|| Error::not_found("the job record no longer exists"))?;
        self.is_finished = job.state.is_over();
        let progress = self.control.fleet.progress(self.job).unwrap_or_default();
        let job = wire_job(&job, Some(&progress));
        Ok(v1::WatchJobResponse {
            job: Some(job),
            phase: progress.phase,
            files_done: progress.files_done,
            bytes_done: progress.bytes_done,
            bytes_total: progress.bytes_total,
            bytes_sent: progress.bytes_sent,
        })
    }
}
