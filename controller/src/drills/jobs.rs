//! The run of a drill, and the jobs of its restore steps.

use crate::{
    catalog::{
        Queries,
        model::{DrillRestoreSpec, JobWork, RecoverySpec, RestoreStep, StoreContents},
    },
    error::{Error, Result},
    recovery_restore::{ResolvedRestore, redis, resolve_with_tails},
    tail_spans::TailSpans,
};
use holdfast_core::{ErrorKind, Name, UnixMillis};
use holdfast_recovery::{RecoveryPlan, Run, RunId, RunKind, drill_directory};

/// A run that consists of the plan's drill tasks.
pub(crate) fn new_run(id: RunId, plan: RecoveryPlan) -> Run {
    let tasks = plan.drill_tasks();
    Run::new(id, plan, RunKind::Drill, None, tasks)
}

/// Selects the backups as a recovery would, from what the drill's store holds, and builds jobs that restore them into scratch
/// space.
pub(crate) fn resolve(
    view: &impl Queries,
    tails: &TailSpans,
    plan: &RecoveryPlan,
    (name, step): (&str, &RestoreStep),
    now: UnixMillis,
) -> Result<ResolvedRestore> {
    let store = plan.drill.as_ref().and_then(|settings| settings.store.as_ref());
    let store = store.map(|store| contents(view, store, step)).transpose()?;
    let known_until = store
        .as_ref()
        .map_or(UnixMillis::MAX, |store| store.before.saturating_sub(1));
    // A secondary store has no tails.
    let none = TailSpans::default();
    let tails = if store.is_some() { &none } else { tails };
    let mut resolved = resolve_with_tails(view, tails, step, None, now, known_until)?;
    for order in &mut resolved.jobs {
        let (snapshot, recovery, paths, strip_prefix) = match order.work.clone() {
            JobWork::Restore(spec) => {
                let prefix = spec.options.map(|options| options.strip_prefix);
                (spec.snapshot, None, spec.paths, prefix.unwrap_or_default())
            }
            JobWork::RestoreCluster(spec) => (spec.snapshot, spec.recovery, Vec::new(), String::new()),
            JobWork::RestoreSource(spec) => {
                let recovery = redis::replays(&order.work).then(|| RecoverySpec {
                    target: "latest".into(),
                    value: String::new(),
                    timeline: "latest".into(),
                });
                (spec.snapshot, recovery, Vec::new(), String::new())
            }
            _ => {
                return Err(Error::Internal(
                    "a restore step produced a job that is not a restore".into(),
                ));
            }
        };
        order.work = JobWork::DrillRestore(DrillRestoreSpec {
            plan: plan.name.clone(),
            directory: drill_directory(name, step.group.as_ref().map(|_| &order.source)),
            snapshot,
            recovery,
            paths,
            strip_prefix,
            store: store.clone(),
        });
    }
    Ok(resolved)
}

/// The time up to which the store has all backups of the step's vaults.
fn contents(view: &impl Queries, name: &Name, step: &RestoreStep) -> Result<StoreContents> {
    let missing = |text: String| Error::refused(ErrorKind::NotFound, text);
    let store = view.replicas()?.into_iter().find(|store| store.name == *name);
    let store = store.ok_or_else(|| {
        missing(format!(
            "there is no secondary store {name}; see `holdfastctl get stores`"
        ))
    })?;
    let mut before = UnixMillis::MAX;
    for agent in step.targets().into_iter().filter_map(|target| target.agent) {
        // An agent can restore only from its own vault.
        let Some(agent) = view.agent(&agent)? else {
            continue;
        };
        let mark = store.marks.get(&agent.vault).ok_or_else(|| {
            missing(format!(
                "store {name} has no complete copy of the vault of agent {}; check `sites` in the policy, and see \
                 `holdfastctl get stores`",
                agent.name
            ))
        })?;
        before = before.min(mark.time);
    }
    Ok(StoreContents {
        name: name.clone(),
        before,
    })
}
