//! Converts the restore steps of a drill into jobs that can only restore into scratch space.

use crate::{
    catalog::{
        Queries,
        model::{DrillRestoreSpec, JobWork, RecoverySpec, RestoreStep, StoreContents},
    },
    cluster::mirror::tail_spans::TailSpans,
    error::{Error, Result},
    fleet::Fleet,
    recovery::{
        restore::{self, Goal, ResolvedRestore, drill_options, stream},
        succession::current::written_members,
    },
};
use holdfast_core::{Name, UnixMillis, timestamp};
use holdfast_recovery::{Operation, RecoveryPlan, Run, drill_directory};

/// Selects the backups in the drill's store as a real recovery would, and builds jobs that restore them into scratch
/// space.
pub(super) fn resolve(
    view: &impl Queries,
    tails: &TailSpans,
    fleet: &dyn Fleet,
    run: &Run,
    (name, step): (&str, &RestoreStep),
    now: UnixMillis,
) -> Result<ResolvedRestore> {
    let plan = &run.plan;
    let store = plan.drill.as_ref().and_then(|settings| settings.store.as_ref());
    let store = store.map(|store| store_contents(view, store, step)).transpose()?;
    // Only backups that the secondary store already holds can be selected. `before` is an exclusive bound.
    let known_until = store
        .as_ref()
        .map_or(UnixMillis::MAX, |store| store.before.saturating_sub(1));
    // A secondary store has no stream tails.
    let no_tails = TailSpans::default();
    let tails = if store.is_some() { &no_tails } else { tails };
    let mut resolved = restore::resolve(view, tails, fleet, step, Goal::of(run, name), now, known_until)?;
    // The agent's section ensures that such a job replaces nothing but an earlier masked copy.
    if step.masked {
        return match store {
            Some(_) => Err(Error::invalid(
                "`drill.store` cannot be used with a masked copy".to_owned(),
            )),
            None => Ok(resolved),
        };
    }
    let real_step = real_step(plan, name);
    let mut members = written_members(view, &plan.name, name)?.into_iter();
    for order in &mut resolved.jobs {
        let member = members.next().unwrap_or_else(|| order.source.clone());
        let (snapshot, replay, paths, strip_prefix) = match order.work.clone() {
            JobWork::Restore(spec) => {
                let prefix = spec.options.map(|options| options.strip_prefix);
                (spec.snapshot, None, spec.paths, prefix.unwrap_or_default())
            }
            JobWork::RestoreCluster(spec) => (spec.snapshot, spec.recovery, Vec::new(), String::new()),
            JobWork::RestoreSource(spec) => {
                let time = stream::target_of(&order.work).and_then(timestamp);
                let replay = stream::replays(&order.work).then(|| RecoverySpec {
                    target: if time.is_some() { "time" } else { "latest" }.into(),
                    value: time.map(|time| time.to_string()).unwrap_or_default(),
                    timeline: "latest".into(),
                });
                (spec.snapshot, replay, Vec::new(), String::new())
            }
            _ => {
                return Err(Error::Internal(
                    "a restore step produced a job that is not a restore".into(),
                ));
            }
        };
        let options = real_step
            .as_ref()
            .zip(view.source(&order.source)?)
            .and_then(|(real, source)| drill_options(&source, real));
        order.work = JobWork::DrillRestore(DrillRestoreSpec {
            plan: plan.name.clone(),
            directory: drill_directory(name, step.group.as_ref().map(|_| &member)),
            snapshot,
            recovery: replay,
            accept_suspect: restore::accepts_suspect(&order.work),
            paths,
            strip_prefix,
            options: options.unwrap_or_default(),
            store: store.clone(),
        });
    }
    Ok(resolved)
}

/// The restore that a real recovery performs in place of the drill's step.
fn real_step(plan: &RecoveryPlan, step: &str) -> Option<RestoreStep> {
    match plan.tasks().into_iter().find(|task| task.name == step)?.operation {
        Operation::Restore(real) => Some(RestoreStep::clone(&real)),
        _ => None,
    }
}

/// Returns the time before which the secondary store `name` holds every backup of the vaults that the step reads.
fn store_contents(view: &impl Queries, name: &Name, step: &RestoreStep) -> Result<StoreContents> {
    let missing = |text: String| Error::not_found(text);
    let store = view.replicas()?.into_iter().find(|store| store.name == *name);
    let store = store.ok_or_else(|| {
        missing(format!(
            "there is no secondary store {name}; see `holdfastctl get stores`"
        ))
    })?;
    let mut before = UnixMillis::MAX;
    for target in step.targets() {
        let Some(agent) = target
            .agent
            .map(|agent| view.agent(&agent))
            .transpose()?
            .flatten()
        else {
            continue;
        };
        let vault = target
            .source
            .as_ref()
            .map_or(agent.vault, |source| agent.vault_for(source));
        let watermark = store.marks.get(&vault).ok_or_else(|| {
            missing(format!(
                "store {name} has no complete copy of the vault of agent {}; check `sites` in the policy, and see \
                 `holdfastctl get stores`",
                agent.name
            ))
        })?;
        before = before.min(watermark.time);
    }
    Ok(StoreContents {
        name: name.clone(),
        before,
    })
}
