//! The data that real runs have recovered, and whether it is backed up at its new location. `status` and `plan protect` use this.

pub(crate) mod inheritance;
mod location;

use super::omissions::promoted_source;
use crate::{
    catalog::{
        CatalogView, Queries as _, keys,
        model::{MovedFiles, Origin, RestoreStep, Source},
        recovery::RecoveryQueries as _,
    },
    error::Result,
    fleet::Fleet,
};
use holdfast_core::{Name, SourceRef, UnixMillis};
use holdfast_policy::host_recovery::PROTECT;
use holdfast_recovery::{Finding, Operation, Phase, Run, RunId, RunKind, RunState, StepRun, StepState};
use location::Location;
use std::path::PathBuf;

/// The subject of the finding that records `plan protect --dismiss` in a run.
const DISMISSAL_SUBJECT: &str = "recovered data";

/// The data of one source after a recovery.
pub(crate) struct RecoveredData {
    /// The plan's newest finished run.
    pub run: RunId,
    pub step: String,
    /// The settings with which the step restored this data.
    pub target: RestoreStep,
    /// The agent that now holds the data.
    pub agent: Name,
    /// The source that was recovered; `None` for the promotion of a standby whose source is unknown.
    pub original: Option<SourceRef>,
    /// When the step finished.
    pub since: UnixMillis,
    /// An existing source that includes the data.
    pub source: Option<SourceRef>,
    /// If there is no such source, a proposed document for one, as JSON.
    pub proposal: Option<String>,
    /// Whether `source` has a complete snapshot that started after the step.
    pub is_backed_up: bool,
    /// Whether the step restored only a part of `original`.
    pub is_partial: bool,
    /// The roots of a file source that the step did not restore completely.
    pub omitted_roots: Vec<PathBuf>,
    /// Where the files are, if `source` is a file source.
    pub files: Option<MovedFiles>,
}

impl RecoveredData {
    /// Identifies the data, if its original is known.
    pub fn origin(&self) -> Option<Origin> {
        Some(Origin {
            original: self.original.clone()?,
            step: self.step.clone(),
            since: self.since,
        })
    }
}

/// Returns the data that the newest finished real run of a plan recovered. That run may have continued the work of
/// earlier, abandoned runs, whose steps then count too.
pub(crate) fn find(view: &CatalogView, fleet: &dyn Fleet, plan: &Name) -> Result<Vec<RecoveredData>> {
    let (mut found, mut sources) = (Vec::<RecoveredData>::new(), None::<Vec<Source>>);
    let heads = view.recovery_runs(plan)?.into_iter();
    let mut newest = None;
    for head in heads.filter(|head| head.kind == RunKind::Real) {
        let run = view.recovery_run(head.id)?;
        if !head.state.is_over() && !run.as_ref().is_some_and(is_protecting) {
            continue;
        }
        let newest = *newest.get_or_insert(head.id);
        let Some(run) = run.filter(|run| !is_revoked(run)) else {
            break;
        };
        let sources: &[Source] = match &mut sources {
            Some(sources) => sources,
            unread => unread.insert(view.all::<Source>(&[keys::SOURCE])?),
        };
        for step in &run.steps {
            if found.iter().any(|newer| newer.step == step.task.name) {
                continue;
            }
            for target in targets(fleet, &run, step) {
                // A host that returns under its name continues each source, even if another one covers the same data.
                let continued = sources.iter().find(|source| {
                    Some(&source.source) == target.source.as_ref()
                        && Some(&source.source.agent) == target.agent.as_ref()
                });
                let sources = continued
                    .filter(|_| run.plan.recovers_host())
                    .map_or(sources, std::slice::from_ref);
                found.extend(examine(view, sources, newest, step, &target)?);
            }
        }
        // This run executed every step, so older runs add nothing.
        let is_complete = run.state == RunState::Succeeded || is_protecting(&run);
        if is_complete && run.steps.iter().all(|step| step.state != StepState::Skipped) {
            break;
        }
    }
    Ok(found)
}

/// Whether the recovery of a host has reached the step that protects its data. That step needs the run's results.
fn is_protecting(run: &Run) -> bool {
    run.steps.iter().any(|step| {
        step.attempts > 0
            && matches!(&step.task.operation, Operation::Command(command) if command.name.as_str() == PROTECT)
    })
}

/// Records that the data of a run needs no backup. Returns whether that changed the run.
pub(crate) fn dismiss(run: &mut Run, user: &str) -> bool {
    let is_new = !is_dismissed(run);
    if is_new {
        // `add_finding` would drop this warning if the run already has the maximum number of findings.
        let text = format!("{user} declared that it needs no backup");
        run.findings
            .push(Finding::new(DISMISSAL_SUBJECT, &text, "", false));
    }
    is_new
}

/// Whether the data of a run is no longer in use.
pub(crate) fn is_revoked(run: &Run) -> bool {
    run.state == RunState::Undone || is_dismissed(run)
}

fn is_dismissed(run: &Run) -> bool {
    run.findings
        .iter()
        .any(|finding| finding.subject == DISMISSAL_SUBJECT)
}

/// The targets to which a step has restored data.
fn targets(fleet: &dyn Fleet, run: &Run, step: &StepRun) -> Vec<RestoreStep> {
    // An operator skips a step that has started after completing it by hand.
    let is_done = step.state == StepState::Succeeded || (step.state == StepState::Skipped && step.has_run);
    match &step.task.operation {
        _ if step.phase != Phase::Main || !is_done => Vec::new(),
        Operation::Restore(restore) if !restore.masked => restore.targets(),
        Operation::Promote(promote) => vec![RestoreStep {
            source: promoted_source(fleet, &run.plan, &step.task.name, promote),
            agent: Some(promote.agent.clone()),
            ..RestoreStep::default()
        }],
        _ => Vec::new(),
    }
}

/// Determines whether the data at one target is backed up. Returns `None` if the agent was deleted, because its host is
/// then no longer in use.
fn examine(
    view: &CatalogView,
    sources: &[Source],
    run: RunId,
    step: &StepRun,
    target: &RestoreStep,
) -> Result<Option<RecoveredData>> {
    let Some(agent) = target
        .agent
        .as_ref()
        .map(|name| view.agent(name))
        .transpose()?
        .flatten()
    else {
        return Ok(None);
    };
    let location = Location {
        original: sources
            .iter()
            .find(|source| Some(&source.source) == target.source.as_ref()),
        target,
        agent: &agent.name,
        since: step.finished_at,
    };
    let mut recovered = RecoveredData {
        run,
        step: step.task.name.clone(),
        target: target.clone(),
        agent: agent.name.clone(),
        original: target.source.clone(),
        since: step.finished_at,
        source: None,
        proposal: None,
        is_backed_up: false,
        is_partial: location.is_partial(),
        omitted_roots: location.omitted_roots(),
        files: None,
    };
    // A source that the host registered for this data takes precedence over those that only resemble it.
    let origin = recovered.origin();
    let is_registered =
        |source: &&Source| origin.is_some() && source.origin == origin && source.source.agent == agent.name;
    let mut candidates: Vec<&Source> = sources.iter().filter(is_registered).collect();
    if candidates.is_empty() {
        candidates.extend(sources.iter().filter(|source| location.is_included_in(source)));
    }
    for source in candidates {
        let newest = view.find_snapshot(&source.source, |snapshot| !snapshot.partial)?;
        if newest
            .as_ref()
            .is_some_and(|snapshot| location.is_left_out_of(snapshot))
        {
            continue;
        }
        let fresh = newest.filter(|snapshot| snapshot.started_at >= step.finished_at);
        // A source can have several agents, and another of them may have backed up the old server. The snapshot counts
        // only if the agent at the new location took it, or if its job record has expired.
        recovered.is_backed_up = match fresh {
            Some(snapshot) => view.job(snapshot.job)?.is_none_or(|job| job.agent == agent.name),
            None => false,
        };
        if recovered.is_backed_up || recovered.source.is_none() {
            recovered.source = Some(source.source.clone());
            recovered.files = location.moved_files(source);
        }
        if recovered.is_backed_up {
            break;
        }
    }
    if recovered.source.is_none() {
        recovered.proposal = location.proposal(sources);
    }
    Ok(Some(recovered))
}
