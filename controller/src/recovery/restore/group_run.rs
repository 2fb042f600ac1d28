//! Selects the run from which a restore step takes the members of a group.

use super::{Bounds, choice::lacks_only_lost_files, not_found};
use crate::{
    catalog::{
        Queries,
        model::{RestoreStep, Snapshot},
        query::groups::{Condition, GroupQueries as _, InspectedRun},
    },
    error::Result,
};
use holdfast_core::Name;
use holdfast_job::stored::SUSPICION;
use holdfast_policy::IfSuspect;

/// Returns the snapshots of the group's newest good run within the bounds. Warns if a newer run was skipped, or if the
/// selected run may be damaged.
pub(super) fn snapshots(
    view: &impl Queries,
    group: &Name,
    members: &[RestoreStep],
    bounds: Bounds,
    warnings: &mut Vec<String>,
) -> Result<Vec<Snapshot>> {
    let has_ended = |found: &InspectedRun| {
        !matches!(found.condition, Condition::Running | Condition::Expired)
            && found.run.finished_at <= bounds.finished_by()
    };
    let selected = view.find_group_run(group, |found| {
        has_ended(found)
            && (found.condition.is_restorable()
                || has_only_accepted_losses(view, found, members).unwrap_or(false))
    })?;
    let Some(selected) = selected else {
        return Err(not_found(format!(
            "group {group} has no complete run{}; see `holdfastctl get group-runs {group}`",
            bounds.describe()
        )));
    };
    let newest = view.find_group_run(group, has_ended)?;
    if let Some(newer) = newest.filter(|newest| newest.run != selected.run) {
        warnings.push(format!(
            "{}skipping newer run {} of group {group} ({}: {}), so run {} is restored",
            SUSPICION,
            newer.run.number,
            newer.condition.as_str(),
            newer.reason,
            selected.run.number
        ));
    }
    if !selected.reason.is_empty() {
        warnings.push(format!(
            "the selected run of group {group} may be damaged: {}",
            selected.reason
        ));
    }
    Ok(selected.snapshots)
}

/// Whether a run is not good only because members with `if_suspect: newest` have lost files.
fn has_only_accepted_losses(
    view: &impl Queries,
    found: &InspectedRun,
    members: &[RestoreStep],
) -> Result<bool> {
    let mut has_loss = false;
    for snapshot in &found.snapshots {
        let source = &snapshot.source;
        let lost_since = view.source_plan(source)?.and_then(|plan| plan.lost_since);
        let is_lossy = snapshot.partial || lost_since.is_some_and(|since| since <= snapshot.finished_at);
        let is_accepted = (!snapshot.partial || lacks_only_lost_files(snapshot))
            && (members.iter()).any(|member| {
                member.source.as_ref() == Some(source) && member.if_suspect == Some(IfSuspect::Newest)
            });
        if (is_lossy && !is_accepted) || view.root_damage(source, snapshot.id)?.is_some() {
            return Ok(false);
        }
        has_loss |= is_lossy;
    }
    Ok(has_loss && found.snapshots.len() == found.run.members.len())
}
