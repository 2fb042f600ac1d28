//! Finds the problems that would prevent a recovery plan from running, and prepares runs.
//!
//! Agents, keys and backups are looked up in the catalog on every request. Problems with an agent's configuration,
//! programs or free space are known only to that agent, so they are taken from the newest check of the plan.

use super::{
    consistency::Comparison,
    launch, notify, omissions,
    prediction::{self, PlannedRestore},
    repetition, step_order,
    succession::current,
};
use crate::{
    catalog::{CatalogView, Queries as _, recovery::RecoveryQueries as _},
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    secrets::ChannelSource,
};
use holdfast_core::{Name, UnixMillis};
use holdfast_recovery::{
    Finding, Operation, Phase, RecoveryPlan, ReplacedAgents, Run, RunId, RunKind, RunState, StepRun,
    StepState, Task,
};
use std::collections::BTreeMap;

/// The cluster state against which a plan is checked.
pub(crate) struct PlanCheckContext<'a> {
    pub view: &'a CatalogView,
    pub tails: TailSpans,
    pub fleet: &'a dyn Fleet,
    pub channels: &'a ChannelSource,
    pub now: UnixMillis,
}

/// Whether a plan could run now.
pub(crate) struct Readiness {
    /// The reasons why the plan could not run; empty if it is ready.
    pub problems: Vec<String>,
    /// The newest completed check of the plan's current document, unless a real run followed it.
    pub check: Option<Run>,
}

impl PlanCheckContext<'_> {
    /// Examines a new run and adds the findings to it. A check or a dry run does not execute the plan's steps; it gets
    /// one preflight step for each connected agent that those steps use.
    ///
    /// # Errors
    /// `Refused` for a real run with a required step that cannot start. An offline agent is not an error, because it
    /// may still connect in time.
    pub fn prepare(&self, run: &mut Run) -> Result<()> {
        for finding in current::findings(self.view, run)?
            .into_iter()
            .chain(self.running_original(run))
        {
            if finding.is_blocking && run.kind == RunKind::Real {
                let text = format!("plan {} was not started: {finding}", run.plan.name);
                return Err(Error::conflict(text));
            }
            run.add_finding(finding);
        }
        let findings = self.examine_steps(run)?;
        for finding in omissions::findings(self.view, self.fleet, run)? {
            run.add_finding(finding);
        }
        if run.kind == RunKind::Real {
            return match findings.iter().find(|finding| finding.is_blocking) {
                None => Ok(()),
                Some(finding) => Err(Error::conflict(format!(
                    "plan {} was not started, because it cannot complete: {finding}. To run it without that \
                         step, add --skip STEP",
                    run.plan.name
                ))),
            };
        }
        for finding in findings
            .into_iter()
            .chain(self.comparison().predict(run)?)
            .chain(self.offline_agents(run)?)
        {
            run.add_finding(finding);
        }
        let agents = agents_used_by(run);
        for step in run
            .steps
            .iter_mut()
            .filter(|step| step.state == StepState::Pending)
        {
            step.state = StepState::Planned;
        }
        // No host consents in advance.
        if run.kind == RunKind::Check && run.plan.recovers_host() {
            let remedy = "a dry run does that, once the host has allowed the recovery";
            run.add_finding(Finding::new("new host", "it was not checked", remedy, false));
            return Ok(());
        }
        for (agent, is_required) in agents {
            if self.fleet.is_connected(&agent) && self.view.agent(&agent)?.is_some() {
                let task = Task::new(format!("preflight/{agent}"), 0, Operation::Preflight { agent });
                run.steps.push(StepRun::new(
                    Task {
                        optional: !is_required,
                        ..task
                    },
                    Phase::Main,
                ));
            }
        }
        Ok(())
    }

    /// Builds the run for `plan check`.
    pub fn new_check(&self, id: RunId, plan: &RecoveryPlan, agents: ReplacedAgents) -> Result<Run> {
        let plan = current::plan(self.view, plan.clone(), None, &agents)?.plan;
        let mut run = Run::new(id, plan.clone(), RunKind::Check, None, plan.tasks());
        run.replaced_agents = agents;
        // In a check, repeating an earlier recovery is only a warning.
        let allows_repetition = true;
        if let Some(finding) = repetition::finding(self.view, &run, allows_repetition)? {
            run.add_finding(finding);
        }
        self.prepare(&mut run)?;
        Ok(run)
    }

    /// Whether the catalog has everything that the required steps of a run need.
    pub fn can_resolve(&self, mut run: Run) -> Result<bool> {
        Ok(self
            .examine_steps(&mut run)?
            .iter()
            .all(|finding| !finding.is_blocking))
    }

    /// Rewrites a plan as a run without options would.
    pub fn current(&self, plan: &RecoveryPlan) -> Result<current::CurrentPlan> {
        current::plan(self.view, plan.clone(), None, &ReplacedAgents::default())
    }

    /// Whether a plan could run now.
    pub fn readiness(&self, plan: &RecoveryPlan) -> Result<Readiness> {
        let plan = &self.current(plan)?.plan;
        let (check, mut problems) = (self.last_check(plan)?, Vec::new());
        let agent_findings = check.iter().flat_map(|check| &check.findings);
        let agent_findings =
            agent_findings.filter(|finding| finding.reported_by.is_some() && finding.is_blocking);
        problems.extend(
            self.catalog_problems(plan)?
                .iter()
                .chain(agent_findings)
                .map(ToString::to_string),
        );
        let failed_steps = check
            .iter()
            .flat_map(|check| &check.steps)
            .filter(|step| step.is_blocking());
        problems.extend(failed_steps.map(|step| format!("the last check failed: {}", step.message)));
        Ok(Readiness { problems, check })
    }

    /// The blocking findings that the controller can make without asking an agent.
    pub(super) fn catalog_problems(&self, plan: &RecoveryPlan) -> Result<Vec<Finding>> {
        let mut run = Run::new(
            RunId::generate(),
            plan.clone(),
            RunKind::Check,
            None,
            plan.tasks(),
        );
        let mut findings = current::findings(self.view, &run)?;
        findings.extend(self.offline_agents(&run)?);
        findings.extend(self.examine_steps(&mut run)?);
        findings.extend(omissions::findings(self.view, self.fleet, &run)?);
        findings.retain(|finding| finding.is_blocking);
        Ok(findings)
    }

    /// Returns the newest completed check, or `None` if the plan was changed or run for real after that check.
    pub(super) fn last_check(&self, plan: &RecoveryPlan) -> Result<Option<Run>> {
        let summaries = self.view.recovery_runs(&plan.name)?;
        let is_complete = |state| matches!(state, RunState::Succeeded | RunState::Failed);
        let Some(check) = summaries
            .iter()
            .find(|summary| summary.kind == RunKind::Check && is_complete(summary.state))
        else {
            return Ok(None);
        };
        // A real run changes the targets, so a check is valid only if it started after that run finished. A finish time
        // in the future is ignored.
        if let Some(real_run) = summaries.iter().find(|summary| summary.kind == RunKind::Real) {
            let finished_at = self
                .view
                .recovery_run(real_run.id)?
                .map_or(0, |run| run.finished_at);
            if real_run.number > check.number || (check.started_at < finished_at && finished_at <= self.now) {
                return Ok(None);
            }
        }
        Ok(self.view.recovery_run(check.id)?.filter(|run| run.plan == *plan))
    }

    /// Resolves every step and returns the findings. Unless the run is real, the selected snapshots are recorded in its
    /// steps.
    fn examine_steps(&self, run: &mut Run) -> Result<Vec<Finding>> {
        let (mut findings, mut points) = (self.comparison().fix_point(run)?, BTreeMap::new());
        for (task, is_required) in launch::examined_tasks(run) {
            let subject = format!("step {}", task.name);
            let mut warnings = match &task.operation {
                Operation::Notify(step) => {
                    let (_, channel_problems) = notify::channels(&self.channels.current()?, step);
                    channel_problems
                }
                _ => Vec::new(),
            };
            match launch::task_jobs(self.view, &self.tails, self.fleet, run, task, self.now) {
                Ok(jobs) => {
                    warnings.extend(jobs.warnings);
                    for (order, point) in jobs.orders.iter().zip(&jobs.points) {
                        let job = PlannedRestore {
                            task,
                            work: &order.work,
                            point,
                            may_block: is_required,
                        };
                        findings.extend(prediction::findings(self.view, &self.tails, run, &job, self.now)?);
                    }
                    points.insert(task.name.clone(), jobs.points);
                }
                Err(Error::Refused(refusal)) => {
                    findings.push(Finding::new(&subject, &refusal.text, "", is_required))
                }
                Err(error) => return Err(error),
            }
            findings.extend(
                warnings
                    .iter()
                    .map(|warning| Finding::new(&subject, warning, "", false)),
            );
        }
        if run.kind == RunKind::Real {
            // Its first restore fixes the point, so that backups count until then.
            run.consistent_point = None;
        } else {
            findings.extend(step_order::concurrent_overlaps(run));
            for step in &mut run.steps {
                step.points = points.remove(&step.task.name).unwrap_or_default();
            }
        }
        Ok(findings)
    }

    fn comparison(&self) -> Comparison<'_> {
        Comparison {
            view: self.view,
            tails: &self.tails,
            fleet: self.fleet,
            now: self.now,
        }
    }

    /// The recovery of a host starts its databases and services, which must not run twice.
    fn running_original(&self, run: &Run) -> Option<Finding> {
        let restores = run.steps.iter().filter_map(|step| match &step.task.operation {
            Operation::Restore(restore) if run.plan.recovers_host() => Some(restore.targets()),
            _ => None,
        });
        let old = restores.flatten().find_map(|target| {
            let old = target.source?.agent;
            (target.agent? != old && self.fleet.is_connected(&old)).then_some(old)
        })?;
        Some(Finding::new(
            &format!("agent {old}"),
            "its host is still running",
            "it must be shut down before the recovery",
            run.kind == RunKind::Real,
        ))
    }

    fn offline_agents(&self, run: &Run) -> Result<Vec<Finding>> {
        let mut findings = Vec::new();
        for (agent, is_required) in agents_used_by(run) {
            if !self.fleet.is_connected(&agent) && self.view.agent(&agent)?.is_some() {
                let subject = format!("agent {agent}");
                findings.push(Finding::new(
                    &subject,
                    "it is offline",
                    "start the agent",
                    is_required,
                ));
            }
        }
        Ok(findings)
    }
}

/// Maps each agent that the run's steps use to whether a required step uses it.
fn agents_used_by(run: &Run) -> BTreeMap<Name, bool> {
    let mut agents: BTreeMap<Name, bool> = BTreeMap::new();
    for (task, is_required) in launch::examined_tasks(run) {
        for agent in task.operation.agents() {
            *agents.entry(agent).or_default() |= is_required;
        }
    }
    agents
}
