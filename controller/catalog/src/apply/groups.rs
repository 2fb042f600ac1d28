//! The settings of groups, and the policies that their members inherit.

mod runs;
pub(super) mod turns;

use super::{Context, Outcome, journal::streams, policies, refuse};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    model::{Group, GroupChange, GroupSpec, PolicyChange},
    query::{Queries, groups::GroupQueries as _},
};
use holdfast_core::{Name, SourceRef};
use holdfast_policy::STANDARD;

/// Maximum number of groups in a cluster, because all of them are read at once.
const GROUPS_MAX: usize = 1000;

pub(super) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &GroupChange) -> Outcome {
    match change {
        GroupChange::Import(spec) if cx.txn.group(&spec.name)?.is_some() => Ok(Reply::Done),
        GroupChange::Put(spec) | GroupChange::Import(spec) => put(cx, spec),
        GroupChange::Delete { name } => delete(cx, name),
        GroupChange::Start { name, planned } => runs::start(cx, name, *planned),
        GroupChange::Queue {
            run,
            source,
            job,
            agent,
        } => runs::queue(cx, run, source, *job, agent),
        GroupChange::GiveUp { run, source, reason } => runs::give_up(cx, run, source, reason),
        GroupChange::Expire {
            name,
            runs,
            settings,
            histories,
            undo_ms,
        } => runs::expire(cx, name, runs, *settings, histories, *undo_ms),
        GroupChange::ImportRun(run) => runs::import(cx, run),
    }
}

/// Action and object for the audit trail.
pub(super) fn describe(change: &GroupChange) -> (&'static str, String) {
    match change {
        GroupChange::Put(spec) => ("group.put", spec.name.to_string()),
        GroupChange::Delete { name } => ("group.delete", name.to_string()),
        GroupChange::Start { name, .. } => ("group.run", name.to_string()),
        GroupChange::Queue { source, job, .. } => ("backup.run", format!("{source} ({job})")),
        GroupChange::GiveUp { source, .. } => ("group.give-up", source.to_string()),
        GroupChange::Expire { name, runs, .. } => {
            let numbers: Vec<String> = runs.iter().map(|run| run.number.to_string()).collect();
            (
                "retention.apply",
                format!("group {name}: runs {}", numbers.join(" ")),
            )
        }
        GroupChange::Import(spec) => ("group.take-over", spec.name.to_string()),
        GroupChange::ImportRun(run) => ("group.take-over", format!("{} (run {})", run.group, run.number)),
    }
}

/// Creates or updates a group, and assigns its policy to the members that have none of their own.
fn put<R: Read>(cx: &mut Context<'_, '_, R>, spec: &GroupSpec) -> Outcome {
    let name = &spec.name;
    let before = cx.txn.group(name)?;
    let created = before.is_none();
    if before.as_ref().is_some_and(|before| before.spec == *spec) {
        return Ok(Reply::Put {
            created,
            changed: false,
        });
    }
    if created && cx.txn.groups()?.len() >= GROUPS_MAX {
        return refuse::too_large(format!(
            "the limit of {GROUPS_MAX} groups has been reached; delete unused ones"
        ));
    }
    if let Some(policy) = &spec.policy
        && policy.as_str() != STANDARD
        && cx.txn.policy(policy)?.is_none()
    {
        return refuse::not_found(format!(
            "group {name}: there is no policy {policy}; apply the policy first"
        ));
    }
    for member in &spec.members {
        let Some(source) = cx.txn.source(member)? else {
            return refuse::not_found(format!(
                "group {name}: there is no source {member}; apply it first or in the same file"
            ));
        };
        streams::check_backup(&source)?;
        if let Some(other) = cx.txn.group_of(member)?.filter(|other| other.spec.name != *name) {
            return refuse::conflict(format!(
                "group {name}: source {member} is already a member of group {}; remove it there first",
                other.spec.name
            ));
        }
    }
    let mut group = before.unwrap_or_else(|| Group {
        spec: spec.clone(),
        created_at: cx.now,
        changed_at: cx.now,
        assigned_at: cx.now,
        planned: cx.now,
        failures: 0,
        failed_at: 0,
        last_number: 0,
        active_run: None,
    });
    let old = std::mem::replace(&mut group.spec, spec.clone());
    group.changed_at = cx.now;
    if old.policy != spec.policy {
        (group.assigned_at, group.planned) = (cx.now, cx.now);
        (group.failures, group.failed_at) = (0, 0);
    }
    cx.txn.put(keys::group(name), &group)?;
    for former in old.members.iter().filter(|member| !spec.members.contains(member)) {
        remove_member(cx, former)?;
    }
    for member in &spec.members {
        cx.txn.put(keys::group_member(member), name)?;
        if inherits_policy(&*cx.txn, member)? {
            // For a member, `PolicyChange::None` resolves to the group's policy.
            policies::assign(cx, member, &PolicyChange::None, false)?;
        }
    }
    Ok(Reply::Put {
        created,
        changed: true,
    })
}

fn delete<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name) -> Outcome {
    let group = runs::find_idle_group(cx, name)?;
    for member in &group.spec.members {
        remove_member(cx, member)?;
    }
    cx.txn.delete(keys::group(name));
    Ok(Reply::Done)
}

/// Removes a source from its group, together with the policy that it inherited.
fn remove_member<R: Read>(cx: &mut Context<'_, '_, R>, member: &SourceRef) -> Outcome<()> {
    cx.txn.delete(keys::group_member(member));
    if inherits_policy(&*cx.txn, member)? {
        policies::assign(cx, member, &PolicyChange::None, false)?;
    }
    Ok(())
}

/// Whether a source has no policy of its own, and so takes that of its group.
pub fn inherits_policy(view: &impl Queries, name: &SourceRef) -> crate::error::Result<bool> {
    let document = view.source(name)?.map(|source| source.document);
    // Parse without a schema, so that every version gets the same result.
    let document: serde_json::Value = serde_json::from_str(&document.unwrap_or_default()).unwrap_or_default();
    Ok(document["policy"] == "none" || view.source_plan(name)?.is_none())
}
