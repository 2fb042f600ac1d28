//! The calls behind `holdfastctl plan`, which manage recovery plans and their runs. A plan can span vaults, so `rules`
//! admits only callers with access to all of them. `PlanRestore` concerns one source.

use super::{
    Control,
    lists::{after_of, fit_page, next_of},
    name_of, request_id_of, unexpected,
};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _, Reply, keys,
        recovery::{PlanRecord, RecoveryChange, RecoveryQueries as _, RunHead, history_prefix},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    recovery::{readiness::PlanCheckContext, recovered, repetition, succession::current},
    wire::invalid,
};
use holdfast_core::{Name, SourceRef};
use holdfast_net::trace::current_traceparent;
use holdfast_proto::v1;
use holdfast_recovery::{Decision, RecoveryPlan, ReplacedAgents, Run, RunId, RunKind, StepState};
use std::time::Duration;

/// Maximum number of plans or runs in one response.
const PAGE_SIZE: usize = 50;
/// Maximum number of problems listed with a plan.
const PROBLEMS_MAX: usize = 10;
/// Maximum number of step names in a request.
const NAMES_MAX: usize = 200;
/// Maximum length of a step name or a job's phase.
const NAME_MAX: usize = 100;
/// How long `GetRecoveryRun` waits for a change. The progress of jobs is reported at this interval.
const WAIT_MAX: Duration = Duration::from_secs(1);

impl Control {
    pub(super) async fn plan_restore(
        &self,
        actor: Actor,
        request: v1::PlanRestoreRequest,
    ) -> Result<v1::PlanRestoreResponse> {
        let (view, source) = (
            self.catalog.read().await?,
            request.source.parse::<SourceRef>().map_err(invalid)?,
        );
        self.scope(&actor)?.check_source(&source)?;
        let tails = TailSpans::of(&self.health.member);
        crate::recovery::preview::plan_restore(
            &view,
            &tails,
            &*self.fleet,
            &source,
            &request,
            self.catalog.now(),
        )
    }

    pub(super) async fn put_recovery_plan(
        &self,
        actor: Actor,
        request: v1::PutRecoveryPlanRequest,
    ) -> Result<v1::PutRecoveryPlanResponse> {
        let plan = RecoveryPlan::from_json(&request.document)
            .map_err(|error| invalid(format!("invalid plan: {error}")))?;
        let change = RecoveryChange::Put {
            document: plan.to_json().map_err(invalid)?,
            name: plan.name,
        };
        match self.change_recovery(actor, &request.request_id, change).await? {
            Reply::Put { created, changed } => Ok(v1::PutRecoveryPlanResponse { created, changed }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn delete_recovery_plan(
        &self,
        actor: Actor,
        request: v1::DeleteRecoveryPlanRequest,
    ) -> Result<v1::DeleteRecoveryPlanResponse> {
        let change = RecoveryChange::Delete {
            name: name_of(&request.name)?,
        };
        self.change_recovery(actor, &request.request_id, change).await?;
        Ok(v1::DeleteRecoveryPlanResponse {})
    }

    pub(super) async fn list_recovery_plans(
        &self,
        _: Actor,
        request: v1::ListRecoveryPlansRequest,
    ) -> Result<v1::ListRecoveryPlansResponse> {
        let (view, after) = (self.catalog.read().await?, after_of(&request.after)?);
        fit_page(PAGE_SIZE, |limit| {
            let page = view.list::<PlanRecord>(&[keys::RECOVERY_PLAN], after.as_deref(), limit)?;
            let plans = page.items.iter().map(|record| self.wire_plan(&view, record));
            Ok(v1::ListRecoveryPlansResponse {
                plans: plans.collect::<Result<_>>()?,
                next: next_of(&page),
                has_successors: true,
            })
        })
    }

    pub(super) async fn list_recovery_runs(
        &self,
        _: Actor,
        request: v1::ListRecoveryRunsRequest,
    ) -> Result<v1::ListRecoveryRunsResponse> {
        let (view, after) = (self.catalog.read().await?, after_of(&request.after)?);
        let prefix = match request.plan.as_str() {
            "" => vec![keys::RECOVERY_HISTORY],
            name => history_prefix(&find_plan(&view, &name_of(name)?)?.name),
        };
        fit_page(PAGE_SIZE, |limit| {
            let page = view.list::<RunHead>(&prefix, after.as_deref(), limit)?;
            let mut runs = Vec::new();
            for head in &page.items {
                runs.extend(
                    view.recovery_run(head.id)?
                        .map(|run| self.wire_run(&view, &run))
                        .transpose()?,
                );
            }
            Ok(v1::ListRecoveryRunsResponse {
                runs,
                next: next_of(&page),
            })
        })
    }

    pub(super) async fn get_recovery_run(
        &self,
        _: Actor,
        request: v1::GetRecoveryRunRequest,
    ) -> Result<v1::GetRecoveryRunResponse> {
        let (mut applied, deadline) = (self.catalog.subscribe(), tokio::time::Instant::now() + WAIT_MAX);
        let view = self.catalog.read().await?;
        loop {
            applied.borrow_and_update();
            // Long poll: answer when the revision differs or the wait ends. `true` includes drills.
            let run = find_run(&view, &request.run, true)?;
            if run.revision != request.known_revision
                || tokio::time::Instant::now() >= deadline
                || !matches!(
                    tokio::time::timeout_at(deadline, applied.changed()).await,
                    Ok(Ok(()))
                )
            {
                return Ok(v1::GetRecoveryRunResponse {
                    run: Some(self.wire_run(&view, &run)?),
                });
            }
        }
    }

    pub(super) async fn start_recovery_run(
        &self,
        actor: Actor,
        request: v1::StartRecoveryRunRequest,
    ) -> Result<v1::StartRecoveryRunResponse> {
        let v1::StartRecoveryRunRequest {
            request_id,
            plan,
            agents,
            kind,
            at,
            skip,
            force,
            repeat,
            consistent,
        } = request;
        let kinds = [RunKind::Real, RunKind::DryRun, RunKind::Check];
        let kind = kinds.into_iter().find(|known| known.as_str() == kind);
        let kind = kind.ok_or_else(|| invalid("the kind of a run must be real, dry-run or check"))?;
        if kind == RunKind::Check && (at != 0 || force || !skip.is_empty()) {
            return Err(invalid(
                "a check examines the whole plan; use a dry run to try options",
            ));
        }
        if at > self.catalog.now() {
            return Err(invalid("the time to recover to is in the future"));
        }
        check_names(&skip)?;
        self.record_successors(Actor::System, None).await?;
        let view = self.catalog.read().await?;
        let mut plan = find_plan(&view, &name_of(&plan)?)?.plan()?;
        plan.consistent = consistent.unwrap_or(plan.consistent);
        let agents = ReplacedAgents::parse(&plan, &agents).map_err(invalid)?;
        let plan = current::plan(&view, plan, (at != 0).then_some(at), &agents)?.plan;
        plan.check_runnable()
            .map_err(|reason| invalid(format!("plan {}: {reason}", plan.name)))?;
        let tasks = plan.tasks();
        let mut run = Run::new(RunId::generate(), plan, kind, (at != 0).then_some(at), tasks);
        run.force = force;
        run.replaced_agents = agents;
        run.skip(&skip).map_err(invalid)?;
        // Detect a run that could overwrite work done since an earlier recovery. For a check this is only a warning,
        // because the plan must still count as ready after a failback.
        match repetition::finding(&view, &run, repeat || kind == RunKind::Check)? {
            Some(finding) if finding.is_blocking && kind == RunKind::Real => {
                return Err(Error::conflict(format!(
                    "plan {} was not started: {finding}",
                    run.plan.name
                )));
            }
            Some(finding) if !repeat => run.add_finding(finding),
            _ => {}
        }
        self.plan_check_context(&view).prepare(&mut run)?;
        match self
            .change_recovery(actor, &request_id, RecoveryChange::Start(Box::new(run)))
            .await?
        {
            Reply::RecoveryRun(id) => Ok(v1::StartRecoveryRunResponse { run: id.to_string() }),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn control_recovery_run(
        &self,
        actor: Actor,
        request: v1::ControlRecoveryRunRequest,
    ) -> Result<v1::ControlRecoveryRunResponse> {
        let v1::ControlRecoveryRunRequest {
            request_id,
            run,
            action,
            now,
            retry,
            skip,
            in_place,
            force,
            step,
        } = request;
        for names in [&retry[..], &skip[..], std::slice::from_ref(&step)] {
            check_names(names)?;
        }
        if action == "dismiss" {
            return self.dismiss(actor, &run).await;
        }
        if action == "follow" || action == "retire" {
            let run = find_run(&self.catalog.read().await?, &run, false)?;
            let retiring = (action == "retire").then_some(&run.plan.name);
            self.record_successors(actor, retiring).await?;
            return Ok(v1::ControlRecoveryRunResponse {
                run: run.id.to_string(),
                notes: self.succession_notes(&run.plan.name)?,
            });
        }
        let decision = match action.as_str() {
            "stop" | "abandon" => Decision::Stop {
                now,
                abandon: action == "abandon",
            },
            "resume" => Decision::Resume {
                retry,
                skip,
                in_place,
                force,
            },
            "undo" => Decision::Undo,
            "approve" => Decision::Approve {
                step: (!step.is_empty()).then_some(step),
            },
            _ => {
                return Err(invalid(
                    "the action must be stop, abandon, resume, undo, approve, dismiss, follow or retire",
                ));
            }
        };
        let view = self.catalog.read().await?;
        // Given a plan's name, only a stop may select a drill.
        let run = find_run(&view, &run, matches!(decision, Decision::Stop { .. }))?.id;
        self.change_recovery(actor, &request_id, RecoveryChange::Decide { run, decision })
            .await?;
        Ok(v1::ControlRecoveryRunResponse {
            run: run.to_string(),
            notes: Vec::new(),
        })
    }

    /// Dismisses the warning that the data recovered by a run has no backup.
    async fn dismiss(&self, actor: Actor, run: &str) -> Result<v1::ControlRecoveryRunResponse> {
        let mut run = find_run(&self.catalog.read().await?, run, false)?;
        let id = run.id;
        let conflict = |reason: &str| Error::conflict(format!("run {id} {reason}"));
        if run.kind != RunKind::Real || !run.state.is_over() {
            return Err(conflict(
                "is not a real run that has ended, so it has no warning to dismiss",
            ));
        }
        if recovered::dismiss(&mut run, &actor.to_string()) {
            let change = RecoveryChange::Update {
                run: Box::new(run),
                create: Vec::new(),
                cancel: Vec::new(),
            };
            if !matches!(
                self.change_recovery(actor, &[], change).await?,
                Reply::Put { changed: true, .. }
            ) {
                return Err(conflict("has just changed; try again"));
            }
        }
        self.record_successors(Actor::System, None).await?;
        Ok(v1::ControlRecoveryRunResponse {
            run: id.to_string(),
            notes: Vec::new(),
        })
    }

    async fn change_recovery(
        &self,
        actor: Actor,
        request_id: &[u8],
        change: RecoveryChange,
    ) -> Result<Reply> {
        let request = request_id_of(request_id)?;
        let (_, reply) = self
            .catalog
            .propose_traced(actor, request, current_traceparent(), Command::Recovery(change))
            .await?;
        Ok(reply)
    }

    pub(super) fn plan_check_context<'a>(&'a self, view: &'a CatalogView) -> PlanCheckContext<'a> {
        PlanCheckContext {
            view,
            tails: TailSpans::of(&self.health.member),
            fleet: &*self.fleet,
            channels: &self.channels,
            now: self.catalog.now(),
        }
    }

    fn wire_plan(&self, view: &CatalogView, record: &PlanRecord) -> Result<v1::RecoveryPlanInfo> {
        let (mut problems, check) = match record.plan() {
            Ok(plan) => self
                .plan_check_context(view)
                .readiness(&plan)
                .map(|found| (found.problems, found.check))?,
            Err(error) => (vec![error.to_string()], None),
        };
        problems.truncate(PROBLEMS_MAX);
        let readiness = match &check {
            _ if !problems.is_empty() => "not-ready",
            Some(check) if check.state == holdfast_recovery::RunState::Succeeded => "ready",
            _ => "unchecked",
        };
        let last_run = view
            .recovery_runs(&record.name)?
            .into_iter()
            .find(|head| head.kind == RunKind::Real);
        let text = |source: Option<SourceRef>| source.map(|source| source.to_string()).unwrap_or_default();
        let recovered = recovered::find(view, &*self.fleet, &record.name)?.into_iter();
        let recovered = recovered.map(|data| v1::RecoveredData {
            step: data.step,
            agent: data.agent.to_string(),
            original: text(data.original),
            source: text(data.source),
            document: data.proposal.unwrap_or_default(),
            is_backed_up: data.is_backed_up,
            is_partial: data.is_partial,
        });
        Ok(v1::RecoveryPlanInfo {
            recovered: recovered.collect(),
            name: record.name.to_string(),
            document: record.document.clone(),
            changed_at: record.changed_at,
            readiness: readiness.into(),
            problems,
            checked_at: check.map_or(0, |check| check.started_at),
            last_run_id: last_run.map(|head| head.id.to_string()).unwrap_or_default(),
            last_run_state: last_run
                .map(|head| head.state.as_str().to_owned())
                .unwrap_or_default(),
            last_run_at: last_run.map_or(0, |head| head.started_at),
        })
    }

    fn wire_run(&self, view: &CatalogView, run: &Run) -> Result<v1::RecoveryRun> {
        let mut progress = Vec::new();
        for step in run.steps.iter().filter(|step| step.state == StepState::Running) {
            for id in &step.jobs {
                let Some(job) = view.job(*id)?.filter(|job| !job.state.is_over()) else {
                    continue;
                };
                let reported = self.fleet.progress(job.id).unwrap_or_default();
                progress.push(v1::RecoveryProgress {
                    step: step.task.name.clone(),
                    agent: job.agent.to_string(),
                    is_waiting: job.started_at == 0,
                    phase: reported.phase.chars().take(NAME_MAX).collect(),
                    files_done: reported.files_done,
                    bytes_done: reported.bytes_done,
                    bytes_total: reported.bytes_total,
                });
            }
        }
        Ok(v1::RecoveryRun {
            id: run.id.to_string(),
            plan: run.plan.name.to_string(),
            kind: run.kind.as_str().into(),
            state: run.state.as_str().into(),
            record: serde_json::to_string(run).map_err(|error| Error::Internal(error.to_string()))?,
            progress,
            revision: run.revision,
        })
    }
}

fn find_plan(view: &CatalogView, name: &Name) -> Result<PlanRecord> {
    view.recovery_plan(name)?
        .ok_or_else(|| Error::not_found(format!("there is no plan {name}; see `holdfastctl get plans`")))
}

/// Finds a run by its ID or by its plan's name. For a name, it prefers the plan's unfinished real run, then its
/// unfinished drill (if `include_drills`), then its newest real run.
fn find_run(view: &CatalogView, text: &str, include_drills: bool) -> Result<Run> {
    if let Ok(id) = text.parse::<RunId>() {
        if let Some(run) = view.recovery_run(id)? {
            return Ok(run);
        }
        // A plan's name can look like a run ID. Fail only if the text cannot be a name.
        if text.parse::<Name>().is_err() {
            return Err(Error::not_found(format!(
                "there is no run {id}; see `holdfastctl plan runs`"
            )));
        }
    }
    let name = find_plan(view, &name_of(text)?)?.name;
    let mut heads = view.recovery_runs(&name)?;
    heads.retain(|head| head.kind == RunKind::Real || (include_drills && head.kind == RunKind::Drill));
    let head = heads
        .iter()
        .min_by_key(|head| (head.state.is_over(), head.kind != RunKind::Real));
    let run = head.map(|head| view.recovery_run(head.id)).transpose()?.flatten();
    run.ok_or_else(|| {
        Error::not_found(format!(
            "plan {name} has not been run; see `holdfastctl plan runs {name}`"
        ))
    })
}

/// Limits the number and length of step names, because they are recorded in the audit log even if the request is
/// refused.
fn check_names(names: &[String]) -> Result<()> {
    if names.len() > NAMES_MAX || names.iter().any(|name| name.len() > NAME_MAX) {
        return Err(invalid(
            "the request has too many step names, or one that is too long",
        ));
    }
    Ok(())
}
