//! Creates the run of a drill, and chooses the time that it recovers to.

use crate::{
    catalog::{Queries as _, query::groups::GroupQueries as _},
    error::Result,
    recovery::readiness::Surroundings,
};
use holdfast_core::UnixMillis;
use holdfast_recovery::{DrillBackup, Operation, RecoveryPlan, Run, RunId, RunKind};

/// The most times that are tried before a random drill uses the newest backups.
const ATTEMPTS_MAX: usize = 32;

/// The state that a drill recovers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target {
    /// As the plan's `backup` specifies.
    Planned,
    /// As this setting would specify.
    Backup(DrillBackup),
    /// The state at this time.
    Time(UnixMillis),
}

/// A run that consists of the plan's drill tasks.
pub(crate) fn new_run(
    surroundings: &Surroundings<'_>,
    id: RunId,
    plan: RecoveryPlan,
    target: Target,
) -> Result<Run> {
    let planned = plan.drill.as_ref().and_then(|settings| settings.backup);
    let at = match (target, planned) {
        (Target::Time(at), _) => Some(at),
        (Target::Backup(DrillBackup::Random), _) | (Target::Planned, Some(DrillBackup::Random)) => {
            random_time(surroundings, id, &plan)?
        }
        _ => None,
    };
    let tasks = plan.drill_tasks();
    Ok(Run::new(id, plan, RunKind::Drill, at, tasks))
}

/// The end of a random backup, other than the newest, at which every restore has data. `None` if none is found.
fn random_time(
    surroundings: &Surroundings<'_>,
    id: RunId,
    plan: &RecoveryPlan,
) -> Result<Option<UnixMillis>> {
    let (view, mut tasks) = (surroundings.view, plan.drill_tasks());
    tasks.retain(|task| task.operation.recovers_data());
    let (mut times, mut earliest) = (Vec::<UnixMillis>::new(), 0_u64);
    for task in &tasks {
        let Operation::Restore(step) = &task.operation else {
            continue;
        };
        let mut own = Vec::<UnixMillis>::new();
        if let Some(group) = &step.group {
            let runs = view.group_runs(group)?.into_iter();
            own.extend(
                runs.filter(|run| !run.is_expired && run.finished_at > 0)
                    .map(|run| run.finished_at),
            );
        } else if let Some(source) = &step.source {
            view.find_snapshot(source, |snapshot| {
                own.push(snapshot.finished_at);
                false
            })?;
        }
        own.sort_unstable();
        earliest = earliest.max(own.first().copied().unwrap_or_default());
        times.extend(own);
    }
    let newest = times.iter().copied().max().unwrap_or_default();
    times.retain(|time| (earliest..newest).contains(time));
    // The run's ID is random, and a repeated request gets the same order.
    times.sort_by_cached_key(|time| {
        *blake3::hash(&[&id.as_bytes()[..], &time.to_le_bytes()].concat()).as_bytes()
    });
    for time in times.into_iter().take(ATTEMPTS_MAX) {
        let resolves =
            |kind| surroundings.can_resolve(Run::new(id, plan.clone(), kind, Some(time), tasks.clone()));
        // Only a drill considers its store, and only a dry run rejects a time whose WAL has expired.
        if resolves(RunKind::Drill)? && resolves(RunKind::DryRun)? {
            return Ok(Some(time));
        }
    }
    Ok(None)
}
