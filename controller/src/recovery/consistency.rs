//! Compares the databases of a run with its files, and finds the run's [consistent point](holdfast_policy::consistency).
//!
//! The point is fixed once for the whole run, so that a backup between two steps cannot make them disagree.

use super::{launch, prediction, restore};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{RecoveryPoint, RestoreStep},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    selection::complete_until,
};
use holdfast_core::{UnixMillis, exact_time};
use holdfast_policy::consistency::{Mismatch, Restored, Role, newest_database, oldest_files};
use holdfast_recovery::{ConsistentPoint, Finding, Operation, Phase, Run, StepRun, StepState};

/// The subject of the findings of this module.
pub(super) const SUBJECT: &str = "rows and files";

/// The cluster state in which a run's sources are compared.
pub(super) struct Comparison<'a> {
    pub view: &'a CatalogView,
    pub tails: &'a TailSpans,
    pub fleet: &'a dyn Fleet,
    pub now: UnixMillis,
}

/// What the steps of a run would restore now.
#[derive(Default)]
struct Forecast {
    sources: Vec<Restored>,
    /// The settings and the selected snapshot of each file source.
    files: Vec<(RestoreStep, RecoveryPoint)>,
    /// Whether a step is missing, or the end of a replay is unknown.
    is_incomplete: bool,
}

impl Comparison<'_> {
    /// Fixes the consistent point of a run that needs one, and returns findings that state the loss.
    pub fn fix_point(&self, run: &mut Run) -> Result<Vec<Finding>> {
        if !run.plan.consistent || run.consistent_point.is_some() {
            return Ok(Vec::new());
        }
        let newest = self.forecast(run)?;
        let Some(at) = oldest_files(&newest.sources).map(|files| files.until) else {
            return Ok(Vec::new());
        };
        let mut point = ConsistentPoint {
            at,
            files: Vec::new(),
        };
        let mut findings = Vec::from_iter(Mismatch::find(&newest.sources).map(|mismatch| {
            let remedy = format!(
                "if the files are intact, back up {} first; --consistent=false restores every row, but not every \
                 row's files",
                mismatch.files.name
            );
            Finding::new(SUBJECT, &mismatch.describe_loss(), &remedy, false)
        }));

        // A database without a stream may end well before that point. Files that were deleted since then are missing
        // from later snapshots, so each file source gets its first snapshot that is complete until the databases end.
        run.consistent_point = Some(point.clone());
        let stopped = self.forecast(run)?;
        let needed = newest_database(&stopped.sources).map(|database| database.until.min(at));
        let needed = needed.map(|needed| if stopped.is_incomplete { at } else { needed });
        for (settings, latest) in &newest.files {
            let covering = needed.map(|time| {
                restore::first_covering(
                    self.view,
                    |found| complete_until(self.view, self.fleet, found),
                    settings,
                    latest,
                    time,
                )
            });
            let chosen = covering.transpose()?.flatten().unwrap_or_else(|| latest.clone());
            if chosen.snapshot != latest.snapshot {
                let problem = format!(
                    "{} is restored as of {}, because its later snapshots may lack files that the restored rows refer \
                     to; newer files are in snapshot {}",
                    chosen.source,
                    exact_time(chosen.at),
                    latest.snapshot
                );
                findings.push(Finding::new(SUBJECT, &problem, "", false));
            }
            point.at = point.at.min(chosen.at);
            point.files.push(chosen);
        }
        run.consistent_point = Some(point);
        Ok(findings)
    }

    /// States how much newer the databases would be than the files, if the run started now.
    pub fn predict(&self, run: &Run) -> Result<Option<Finding>> {
        if run.plan.consistent {
            return Ok(None);
        }
        Ok(mismatch_finding(&self.forecast(run)?.sources))
    }

    /// States how much newer the recovered databases are than the files, once no such step is outstanding.
    pub fn measure(&self, run: &Run) -> Result<Option<Finding>> {
        let is_outstanding = |step: &StepRun| matches!(step.state, StepState::Pending | StepState::Running);
        if run.plan.consistent || data_steps(run).any(is_outstanding) {
            return Ok(None);
        }
        let mut sources = Vec::new();
        for step in data_steps(run).filter(|step| step.state == StepState::Succeeded) {
            if matches!(step.task.operation, Operation::Promote(_)) {
                sources.push(promoted(step, step.recovery_point.unwrap_or(step.finished_at)));
            }
            for point in &step.points {
                sources.extend(self.restored(point, point.at)?);
            }
        }
        Ok(mismatch_finding(&sources))
    }

    /// Resolves the steps as a launch would. A step that is refused is omitted, because it is reported elsewhere.
    fn forecast(&self, run: &Run) -> Result<Forecast> {
        let (mut forecast, target) = (Forecast::default(), run.at.unwrap_or(UnixMillis::MAX));
        for step in data_steps(run) {
            let jobs = match launch::task_jobs(self.view, self.tails, self.fleet, run, &step.task, self.now) {
                Err(Error::Refused(_)) => {
                    forecast.is_incomplete = true;
                    continue;
                }
                other => other?,
            };
            let Operation::Restore(restore) = &step.task.operation else {
                forecast.sources.push(promoted(step, self.now));
                continue;
            };
            for ((order, point), settings) in jobs.orders.iter().zip(jobs.points).zip(restore.targets()) {
                let limit = prediction::limit_of(self.view, self.tails, &order.work, &point)?;
                forecast.is_incomplete |= limit.as_ref().is_some_and(|limit| limit.gap.is_some());
                let Some(mut restored) = self.restored(&point, limit.map_or(0, |limit| limit.until))? else {
                    continue;
                };
                restored.until = restored.until.min(target);
                if restored.role == Role::Files {
                    let at = restored.until;
                    forecast.files.push((settings, RecoveryPoint { at, ..point }));
                }
                forecast.sources.push(restored);
            }
        }
        Ok(forecast)
    }

    /// The age of a restored source; `None` if the source or the snapshot no longer exists.
    fn restored(&self, point: &RecoveryPoint, replayed_until: UnixMillis) -> Result<Option<Restored>> {
        let found = self
            .view
            .source(&point.source)?
            .zip(self.view.snapshot(point.snapshot)?);
        let Some((source, snapshot)) = found else {
            return Ok(None);
        };
        let role = restore::role_of(&source);
        Ok(Some(Restored {
            name: point.source.to_string(),
            role,
            until: match role {
                Role::Files => complete_until(self.view, self.fleet, &snapshot)?,
                Role::Database | Role::Other => replayed_until.max(snapshot.replays_from()),
            },
        }))
    }
}

/// The restores and promotions that the run has not skipped.
fn data_steps(run: &Run) -> impl Iterator<Item = &StepRun> {
    run.steps.iter().filter(|step| {
        step.phase == Phase::Main && step.state != StepState::Skipped && step.task.operation.recovers_data()
    })
}

fn promoted(step: &StepRun, until: UnixMillis) -> Restored {
    Restored {
        name: format!("the standby of step {}", step.task.name),
        role: Role::Database,
        until,
    }
}

fn mismatch_finding(sources: &[Restored]) -> Option<Finding> {
    let remedy =
        "`consistent: true` in the plan, or --consistent, restores the databases to that time instead";
    Mismatch::find(sources).map(|mismatch| Finding::new(SUBJECT, &mismatch.to_string(), remedy, false))
}
