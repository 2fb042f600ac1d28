//! Converts the actions of recovery plans to wire messages.

use super::{wire_cluster_restore, wire_restore, wire_source_restore};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{Action, ActionSpec, HostRecovery, JobWork, Requirement},
    },
    error::Result,
};
use holdfast_proto::v1::{self, action_work, step_requirement::Work};

/// Converts an action to the work of a job offer.
pub fn wire_action(view: &CatalogView, spec: &ActionSpec) -> Result<v1::ActionWork> {
    let action = match &spec.action {
        Action::Command { name, .. } => action_work::Action::Command(name.to_string()),
        Action::Check { name } => action_work::Action::Check(name.to_string()),
        Action::BuildStandby {
            name,
            snapshot,
            timeline,
        } => action_work::Action::BuildStandby(v1::BuildStandbyAction {
            name: name.to_string(),
            snapshot: snapshot.as_bytes().to_vec().into(),
            timeline: timeline.map_or(0, u32::from),
        }),
        Action::Promote { name, force } => action_work::Action::Promote(v1::PromoteAction {
            name: name.to_string(),
            force: *force,
        }),
        Action::Preflight { steps } => {
            let steps = steps
                .iter()
                .filter_map(|step| requirement(view, step).transpose());
            action_work::Action::Preflight(v1::PreflightAction {
                steps: steps.collect::<Result<_>>()?,
            })
        }
    };
    let recovery = match &spec.action {
        Action::Command { recovery, .. } => recovery.as_ref().map(wire_recovery),
        _ => None,
    };
    Ok(v1::ActionWork {
        action: Some(action),
        recovery,
        drill: spec.drill.as_ref().map(ToString::to_string),
        timeout_ms: spec.timeout_ms,
    })
}

fn wire_recovery(HostRecovery { snapshots, decisions }: &HostRecovery) -> v1::HostRecovery {
    v1::HostRecovery {
        snapshots: snapshots.iter().map(|id| id.as_bytes().to_vec().into()).collect(),
        accept: decisions.accept.iter().map(ToString::to_string).collect(),
        hold: decisions.hold.iter().cloned().collect(),
    }
}

/// Converts a step that a preflight action checks, adding the size of its snapshot. Returns `None` for work that a
/// preflight does not check.
fn requirement(view: &CatalogView, step: &Requirement) -> Result<Option<v1::StepRequirement>> {
    let (work, snapshot) = match &step.work {
        JobWork::Action(spec) if !matches!(spec.action, Action::Preflight { .. }) => {
            (Work::Action(wire_action(view, spec)?), spec.action.snapshot())
        }
        JobWork::Restore(spec) => (Work::Restore(wire_restore(spec)), Some(spec.snapshot)),
        JobWork::RestoreCluster(spec) => (
            Work::ClusterRestore(v1::ClusterRestoreSpec {
                production: true,
                ..wire_cluster_restore(spec)
            }),
            Some(spec.snapshot),
        ),
        JobWork::RestoreSource(spec) => (
            Work::SourceRestore(wire_source_restore(spec)),
            Some(spec.snapshot),
        ),
        _ => return Ok(None),
    };
    let snapshot = snapshot.map(|id| view.snapshot(id)).transpose()?.flatten();
    Ok(Some(v1::StepRequirement {
        step: step.step.clone(),
        work: Some(work),
        bytes: snapshot.map_or(0, |snapshot| snapshot.stats.bytes),
    }))
}
