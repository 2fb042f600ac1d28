//! `RegistrationService`, with which a host protects its own data, and the call that permits it.

use super::{Control, discovery::served, name_of, policies::parse_policy_change, request_id_of, unexpected};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _, Reply,
        access::AccessQueries as _,
        apply,
        model::JobWork,
        registration::{RegistrationChange, RegistrationQueries as _, not_permitted},
    },
    error::{Error, Result},
    scheduling::{Observed, newest_restorable},
    scope::Scope,
    wire::{id, invalid, new_source, wire_job},
};
use holdfast_core::{Code, ErrorKind, Generation, JobId, Name, SourceRef, VaultId};
use holdfast_net::{server::PeerIdentity, status::to_status};
use holdfast_proto::v1::{self, registration_service_server::RegistrationService};
use tonic::{Request, Response, Status};

impl Control {
    pub(super) async fn allow_protect(
        &self,
        actor: Actor,
        request: v1::AllowProtectRequest,
    ) -> Result<v1::AllowProtectResponse> {
        let agent = self.agent_for(&actor, &request.agent)?;
        let change = match (&request.join_auth_hash[..], request.allow) {
            ([], is_allowed) => RegistrationChange::Permit { agent, is_allowed },
            (hash, true) => RegistrationChange::PermitToken {
                agent,
                auth_hash: hash
                    .try_into()
                    .map_err(|_| invalid("join_auth_hash must be 32 bytes"))?,
            },
            (_, false) => return Err(invalid("join_auth_hash requires `allow`")),
        };
        let request_id = request_id_of(&request.request_id)?;
        self.catalog
            .propose(actor, request_id, Command::Registration(change))
            .await?;
        Ok(v1::AllowProtectResponse {})
    }

    async fn register_source(
        &self,
        agent: &Name,
        mut request: v1::RegisterSourceRequest,
    ) -> Result<v1::RegisterSourceResponse> {
        let policy = parse_policy_change(&request.policy)?;
        let (name, view) = (own_source(agent, &request.name)?, self.catalog.read().await?);
        // An existing source keeps its settings, and a successor inherits those of its original.
        if request.recovered.is_some() || view.source(&name)?.is_some() {
            request.max_replay_mib = 0;
        }
        let new = new_source(name, &request, policy)?;
        let adds_on_change = view.differs_by_on_change(&new)?;
        // A successor inherits the setting from its original.
        let has_on_change = match view.source(&new.source)?.filter(|_| request.recovered.is_none()) {
            Some(existing) => adds_on_change || existing.on_change().is_some(),
            None => !request.on_change.is_empty(),
        };
        let resets_journal = resets_journal(&view, &new.source, &request)?;
        let source = new.source.clone();
        drop(view);
        let change = match &request.recovered {
            Some(key) => self.successor_registration(agent, key, new).await?,
            None => RegistrationChange::Register(Box::new(new)),
        };
        // The reset comes first, because the registration removes the withdrawal that may have justified it.
        if resets_journal && !request.dry_run {
            self.change_own_source(agent, change.clone(), true).await?;
            let actor = Actor::Agent(agent.clone());
            self.catalog
                .propose(actor, None, Command::ResetJournal { source })
                .await?;
        }
        match self.change_own_source(agent, change, request.dry_run).await? {
            Reply::Put { created, changed } => Ok(v1::RegisterSourceResponse {
                resets_journal,
                created,
                resumed: changed && !created,
                has_on_change,
                adds_on_change,
            }),
            other => Err(unexpected(&other)),
        }
    }

    async fn withdraw_source(
        &self,
        agent: &Name,
        request: v1::WithdrawSourceRequest,
    ) -> Result<v1::WithdrawSourceResponse> {
        let change = RegistrationChange::Withdraw {
            source: own_source(agent, &request.name)?,
        };
        let reply = self.change_own_source(agent, change, request.dry_run).await?;
        Ok(v1::WithdrawSourceResponse {
            retained: matches!(reply, Reply::Put { .. }),
        })
    }

    /// Every change is previewed first, so that a refused one does not enter the Raft log.
    pub(super) async fn change_own_source(
        &self,
        agent: &Name,
        change: RegistrationChange,
        is_dry_run: bool,
    ) -> Result<Reply> {
        let (actor, command) = (Actor::Agent(agent.clone()), Command::Registration(change));
        let reply = apply::preview(&self.catalog.read().await?, actor.clone(), command.clone())?;
        if is_dry_run {
            return Ok(reply);
        }
        self.catalog.propose(actor, None, command).await
    }

    async fn start_own_job(
        &self,
        agent: &Name,
        request: v1::StartOwnJobRequest,
    ) -> Result<v1::StartOwnJobResponse> {
        let work = match request.kind.as_str() {
            "check" => JobWork::Check,
            "backup" => JobWork::Backup,
            _ => return Err(invalid("a host can start only a check or a backup")),
        };
        self.permitted_vault(agent).await?;
        let source = self.served_source(agent, &request.name)?;
        let job = match self.find_or_create_job(agent, &source, &work).await {
            // The controller may have started the same backup at that moment.
            Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Conflict => {
                self.find_or_create_job(agent, &source, &work).await?
            }
            result => result?,
        };
        Ok(v1::StartOwnJobResponse {
            job: job.map(|job| job.as_bytes().to_vec()).unwrap_or_default().into(),
        })
    }

    /// Starts no backup if the source has one from this host with its current settings.
    async fn find_or_create_job(
        &self,
        caller: &Name,
        name: &SourceRef,
        work: &JobWork,
    ) -> Result<Option<JobId>> {
        let view = self.catalog.read().await?;
        let record = view.source(name)?.ok_or_else(|| no_source(name))?;
        let is_backup = *work == JobWork::Backup;
        let active = view.active_jobs(Some(caller))?;
        let own = active.iter().find(|job| job.source == *name && job.work == *work);
        if let Some(job) = own.map(|job| job.id).or(record.active_job.filter(|_| is_backup)) {
            return Ok(Some(job));
        }
        let (newest, new_roots) = (
            newest_restorable(&view, &record)?,
            view.shortfall(name)?.new_roots,
        );
        let joined_at = view.agent(&name.agent)?.map_or(0, |agent| agent.joined_at);
        let is_current = newest.as_ref().is_some_and(|snapshot| {
            snapshot.finished_at >= joined_at
                && Generation::of_snapshot(snapshot.sequence) == record.generation()
                && new_roots.is_none_or(|roots| roots.are_in(snapshot.sequence, snapshot.job))
        });
        // The cause of a warning may have been corrected since, which only another backup shows.
        let last_job = newest
            .as_ref()
            .map(|snapshot| view.job(snapshot.job))
            .transpose()?;
        let outcome = last_job.flatten().and_then(|job| job.outcome);
        let has_warning = (outcome.iter().flat_map(|outcome| &outcome.findings)).any(|finding| {
            matches!(finding.code(), Code::Warning | Code::Disruption | Code::Gap) && finding.fix.is_empty()
        });
        if is_backup && is_current && !has_warning {
            return Ok(None);
        }
        let agent = if is_backup {
            self.backup_agent(name, None).await?
        } else {
            caller.clone()
        };
        let (job, source) = (JobId::generate(), name.clone());
        let command = match view.source_plan(name)? {
            // Only the first backup is a run of the policy, because a host could otherwise displace good backups from
            // `keep.last`. Repeating the last planned time leaves the schedule unchanged.
            Some(plan) if is_backup && newest.is_none() => Command::RunPlanned {
                job,
                source,
                agent,
                planned: plan.planned,
            },
            _ => Command::CreateJob {
                job,
                work: work.clone(),
                source,
                agent,
                label: None,
            },
        };
        self.catalog.propose(Actor::System, None, command).await?;
        Ok(Some(job))
    }

    async fn get_own_job(&self, agent: &Name, request: v1::WatchJobRequest) -> Result<v1::Job> {
        self.permitted_vault(agent).await?;
        match self.catalog.view().job(id(&request.job)?)? {
            Some(job) if job.source.agent == *agent || self.serves(agent, &job.source)? => {
                Ok(wire_job(&job, None))
            }
            _ => Err(Error::not_found("this host has no such job")),
        }
    }

    async fn get_own_source(
        &self,
        agent: &Name,
        request: v1::GetOwnSourceRequest,
    ) -> Result<v1::GetOwnSourceResponse> {
        let vault = self.permitted_vault(agent).await?;
        let (view, name) = (self.catalog.view(), self.served_source(agent, &request.name)?);
        let vault = view.vault_of_source(&name)?.unwrap_or(vault);
        let report = self.health.check_scope(&Scope::of_vault(&view, vault)).await?;
        let health = report.sources.get(&name).ok_or_else(|| no_source(&name))?;
        let stream = report
            .streams
            .iter()
            .find(|stream| stream.source == name.to_string());
        let caller = Observed::of(&name, agent, &*self.fleet);
        Ok(v1::GetOwnSourceResponse {
            role: caller.role().into(),
            is_streamed_by_caller: caller.is_streaming,
            state: health.state.as_str().into(),
            reason: health.reason.clone(),
            stream_state: stream.map(|stream| stream.state.clone()).unwrap_or_default(),
            policy: view
                .source_plan(&name)?
                .map(|plan| plan.policy.to_string())
                .unwrap_or_default(),
        })
    }

    async fn list_own_sources(
        &self,
        agent: &Name,
        _: v1::ListOwnSourcesRequest,
    ) -> Result<v1::ListOwnSourcesResponse> {
        let (view, mut sources) = (self.catalog.read().await?, Vec::new());
        for source in view.sources_of(agent)? {
            sources.extend(served(&view, &source)?);
        }
        Ok(v1::ListOwnSourcesResponse { sources })
    }

    /// Parses the name of one of the agent's sources, or the full name of a source of which it is a member.
    fn served_source(&self, agent: &Name, name: &str) -> Result<SourceRef> {
        match name.parse() {
            Ok(source) if self.serves(agent, &source)? => Ok(source),
            _ => own_source(agent, name),
        }
    }

    fn serves(&self, agent: &Name, source: &SourceRef) -> Result<bool> {
        Ok((self.catalog.view().source(source)?).is_some_and(|source| source.is_served_by(agent)))
    }

    /// Returns the vault of an agent that may register sources, and refuses any other agent.
    pub(super) async fn permitted_vault(&self, name: &Name) -> Result<VaultId> {
        let view = self.catalog.read().await?;
        match view.agent(name)? {
            Some(agent) if view.may_register(&agent)? => Ok(agent.vault),
            _ => Err(Error::denied(not_permitted(name))),
        }
    }
}

/// Whether a registration continues a source with another PostgreSQL cluster. That needs the evidence of an upgrade, or a
/// withdrawal. An empty cluster on a rebuilt host has neither, and must not become the source's latest state.
fn resets_journal(view: &CatalogView, name: &SourceRef, request: &v1::RegisterSourceRequest) -> Result<bool> {
    let is_other_cluster = view.source(name)?.is_some_and(|source| {
        source.snapshots > 0
            && source
                .system_id
                .is_some_and(|id| ![0, id].contains(&request.system_id))
    });
    if !is_other_cluster {
        return Ok(false);
    }
    let is_successor = request.is_upgraded || view.registration(name)?.is_withdrawn;
    if is_successor && !view.requires_approval()? {
        return Ok(true);
    }
    let text = format!(
        "source {name} already exists, and has the backups of another PostgreSQL cluster; choose another --name or, if \
         this cluster replaces that one, have an administrator run `holdfastctl journal reset {name} --no-backup`"
    );
    Err(Error::refused(ErrorKind::Conflict, text))
}

fn own_source(agent: &Name, name: &str) -> Result<SourceRef> {
    Ok(SourceRef {
        agent: agent.clone(),
        source: name_of(name)?,
    })
}

fn no_source(name: &SourceRef) -> Error {
    Error::not_found(format!("there is no source {name}"))
}

/// Forwards each call, with the agent's name, to the `Control` method of the same name. `rules` admits only agents.
macro_rules! registration_service {
    ($($method:ident: $request:ident -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl RegistrationService for Control {
            $(async fn $method(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                let agent = PeerIdentity::of(&request)?.name.clone();
                let answer = Self::$method(self, &agent, request.into_inner()).await;
                answer.map(Response::new).map_err(|error| to_status(error))
            })*
        }
    };
}

registration_service! {
    register_source: RegisterSourceRequest -> RegisterSourceResponse;
    withdraw_source: WithdrawSourceRequest -> WithdrawSourceResponse;
    list_recovered: ListRecoveredRequest -> ListRecoveredResponse;
    back_up_recovered: BackUpRecoveredRequest -> BackUpRecoveredResponse;
    start_own_job: StartOwnJobRequest -> StartOwnJobResponse;
    get_own_job: WatchJobRequest -> Job;
    get_own_source: GetOwnSourceRequest -> GetOwnSourceResponse;
    list_own_sources: ListOwnSourcesRequest -> ListOwnSourcesResponse;
    find_cluster: FindClusterRequest -> FindClusterResponse;
    join_cluster: JoinClusterRequest -> JoinClusterResponse;
    replace_history: ReplaceHistoryRequest -> ReplaceHistoryResponse;
}
