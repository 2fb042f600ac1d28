//! Decides which commands need two-person approval, and describes them for the approver.

use crate::{
    access::{AccessChange, Operation, UserSpec},
    apply::{groups::inherits_policy, sources::Settings},
    audit::{AuditChange, AuditQueries as _, read_operation},
    command::Command,
    error::{Error, Result},
    losses::LossChange,
    model::{
        GroupChange, GroupSpec, JobWork, MemberAction, MemberChange, PolicyChange, ReplicaChange, Snapshot,
    },
    primary::PrimaryChange,
    query::{Queries, groups::GroupQueries as _},
    registration::RegistrationChange,
    reusable_tokens::TokenChange,
    split::SplitChange,
};
use holdfast_core::{Name, SnapshotId, SourceRef, UnixMillis, timestamp};
use holdfast_policy::{Policy, STANDARD, keeps_schedule, retains_as_much};
use serde::Serialize;
use serde_json::{Value, json};

const DELETE_SNAPSHOT: &str = "snapshot.delete";
const ONLY_SNAPSHOT: &str = "this is the only snapshot of its source";
const NEWEST_SNAPSHOT: &str = "this is the newest snapshot of its source";

/// Whether the approval of `approved` also covers `requested`.
///
/// Normally both must be identical. The approval of a snapshot deletion also holds if the deletion has become less
/// risky, for example because a new backup means that the snapshot is no longer the newest.
pub(super) fn covers(approved: &Operation, requested: &Operation) -> bool {
    // In ascending order: no warning, the newest snapshot, the only snapshot.
    let risk = |operation: &Operation| {
        [NEWEST_SNAPSHOT, ONLY_SNAPSHOT]
            .iter()
            .position(|warning| operation.details.contains(warning))
    };
    approved.action == requested.action
        && approved.object == requested.object
        && (approved.details == requested.details
            || (approved.action == DELETE_SNAPSHOT && risk(approved) > risk(requested)))
}

/// The operation to approve, or `None` if the command needs no approval. Reads the state before the command.
///
/// The match is exhaustive, so that each new command gets a decision.
pub(crate) fn operation(view: &impl Queries, command: &Command) -> Result<Option<Operation>> {
    Ok(match command {
        Command::DeleteSnapshot { snapshot, .. } => snapshot_deletion_operation(view, *snapshot)?,
        Command::HoldSnapshot {
            snapshot,
            reason,
            until,
        } => view.snapshot(*snapshot)?.and_then(|record| hold_change_operation(&record, reason, *until)),
        Command::DeleteSource { source } => operation_for("source.delete", source, json!({})),
        Command::DeleteAgent {
            agent,
            keep_until,
            is_chosen,
        } => {
            let kept = match (*is_chosen, format_time(*keep_until)) {
                (false, _) => "default".to_owned(),
                (true, until) => until.unwrap_or_else(|| "forever".to_owned()),
            };
            operation_for("agent.delete", agent, json!({"keep_until": kept}))
        }
        Command::CreateToken {
            name, replace: true, ..
        } => operation_for("agent.replace", name, json!({})),
        // Agents and controllers read without approval, so a token would otherwise bypass the rule for reads.
        Command::CreateToken { name, role, vault, .. } if view.reads_need_approval()? => {
            let vault = vault.map(|id| view.vault(id)).transpose()?.flatten();
            operation_for("token.create", name, json!({"role": role, "vault": vault.map(|vault| vault.name)}))
        }
        Command::ReusableToken(TokenChange::Create { name, uses, ttl_ms, .. }) if view.reads_need_approval()? => {
            operation_for("token.create", name, json!({"role": "agent", "uses": uses, "lifetime_seconds": ttl_ms / 1000}))
        }
        Command::Audit(AuditChange::RequestRead { vault }) if view.reads_need_approval()? => Some(read_operation(vault)),
        Command::Audit(AuditChange::SetReadRule { required: false }) if view.reads_need_approval()? => {
            operation_for("approval.disable-reads", "", json!({}))
        }
        Command::Recovery(change) => crate::apply::recovery::operation_to_approve(view, change)?,
        Command::Registration(RegistrationChange::Member(change)) => member_change_operation(view, change)?,
        Command::ResetJournal { source } => operation_for("journal.reset", source, json!({})),
        Command::GiveUpTails { source, agent, .. } => {
            operation_for("journal.give-up-tail", source, json!({"agent": agent}))
        }
        Command::AcceptChange { source } => operation_for("source.accept", source, json!({})),
        Command::Loss(LossChange::Accept { scope, noted_until }) => {
            operation_for("loss.accept", scope, json!({"recorded_until": format_time(*noted_until)}))
        }
        Command::Split(SplitChange::Lost { name }) => operation_for("member.declare-lost", name, json!({})),
        Command::Primary(PrimaryChange::MoveToBucket { address, accepts_damage }) => {
            let details = json!({"credentials": address.credentials, "accept_damage": accepts_damage});
            operation_for("store.migrate", &address.location, details)
        }
        Command::Primary(PrimaryChange::MoveToDirectory { accepts_damage }) => {
            operation_for("store.migrate", "directory", json!({"accept_damage": accepts_damage}))
        }
        Command::ResumeRetention => operation_for("retention.resume", "", json!({})),
        Command::PutPolicy {
            name,
            document,
            time_zone,
        } => match stored_policy(view, name)? {
            Some(before) => policy_change_operation("policy.put", name, Some(&before), &EffectivePolicy::of(document, time_zone)),
            None => None,
        },
        // Any other policy can be deleted only while no source uses it.
        Command::DeletePolicy { name } if name.as_str() == STANDARD => policy_change_operation(
            "policy.delete",
            name,
            stored_policy(view, name)?.as_ref(),
            &EffectivePolicy::built_in(name),
        ),
        Command::PutSource { source, document, files, postgres, limits, policy } => {
            let settings = Settings { files, postgres, spec: None, limits };
            source_change_operation(view, source, document, &settings, policy)?
        }
        Command::PutSourceSpec { source, document, spec, limits, policy } => {
            let settings = Settings { files: &None, postgres: &None, spec: Some(spec), limits };
            source_change_operation(view, source, document, &settings, policy)?
        }
        Command::Group(GroupChange::Put(spec)) => group_change_operation(view, spec)?,
        Command::Group(GroupChange::Delete { name }) => operation_for("group.delete", name, json!({})),
        Command::Settings(change) => crate::apply::settings::operation_to_approve(view, change)?,
        Command::Replica(ReplicaChange::Delete { name }) => operation_for("store.delete", name, json!({})),
        Command::Replica(ReplicaChange::Put { name, document, .. }) => {
            let before = view.replicas()?.into_iter().find(|store| store.name == *name);
            before.filter(|before| before.document != *document).and_then(|before| {
                let details = json!({"before": parse_document(&before.document), "after": parse_document(document)});
                operation_for("store.put", name, details)
            })
        }
        Command::CreateJob {
            work, source, agent, ..
        } => restore_operation(work, source, agent)?,
        Command::Access(AccessChange::CreateUser { spec, .. }) => user_creation_operation(view, spec)?,
        Command::Access(AccessChange::SetRule { required: false }) => operation_for("approval.disable", "", json!({})),
        Command::Access(AccessChange::Authorize(operation)) => Some(operation.clone()),

        // These commands destroy nothing. Revocation must not wait for a second person.
        Command::Access(_)
        | Command::Drill(_)
        | Command::Discovery(_)
        | Command::AddAdminKey { .. }
        | Command::Audit(_)
        | Command::CancelJob { .. }
        | Command::CreateToken { .. }
        | Command::DeletePolicy { .. }
        | Command::Group(_)
        | Command::Keys(_)
        | Command::Merge(_)
        | Command::MoveJob { .. }
        | Command::PutAddress { .. }
        | Command::PutVault { .. }
        | Command::Registration(_)
        | Command::ReusableToken(_)
        | Command::Split(_)
        | Command::TakeBackPacks { .. }
        | Command::TakeBackSnapshot { .. }
        | Command::TakeOverPage { .. }
        | Command::TakeOverSource { .. }
        | Command::UndeleteSnapshot { .. }
        | Command::MarkSnapshotInUse { .. }
        // Steps of operations that begin with `Authorize` if they are destructive.
        | Command::GcBegin
        | Command::GcBeginBeside
        | Command::Replica(_)
        | Command::Roster(_)
        // Only controllers and agents propose these.
        | Command::AddStore { .. }
        | Command::AgentHello { .. }
        | Command::AppendJournal { .. }
        | Command::CloseSession { .. }
        | Command::CommitSnapshot { .. }
        | Command::DeleteByPolicy { .. }
        | Command::ExpireSession { .. }
        | Command::FinishJob { .. }
        | Command::FixDeadline { .. }
        | Command::ForgetPages { .. }
        | Command::ForgetSnapshots { .. }
        | Command::GcCondemn { .. }
        | Command::GcDelete { .. }
        | Command::GcEnd { .. }
        | Command::GcRegister { .. }
        | Command::GcSpare { .. }
        | Command::Init { .. }
        | Command::LoseJob { .. }
        | Command::Loss(LossChange::Roots { .. } | LossChange::Chunks { .. })
        | Command::MarkTail { .. }
        | Command::NoteRootDamage { .. }
        | Command::Maintenance(_)
        | Command::NoteScrub { .. }
        | Command::NoteTold { .. }
        | Command::OfferJob { .. }
        | Command::OpenJournal { .. }
        | Command::OpenSession { .. }
        | Command::PauseRetention
        | Command::Primary(_)
        | Command::PruneJournal { .. }
        | Command::RecordGaps { .. }
        | Command::RecordTiming { .. }
        | Command::RegisterPacks { .. }
        | Command::RootsRemoved { .. }
        | Command::RunExtraBackup { .. }
        | Command::RunPlanned { .. }
        | Command::StartJob { .. }
        | Command::TestPlanned { .. }
        | Command::Tick { .. }
        | Command::UseToken { .. } => None,
    })
}

/// Builds an operation. The result is always `Some`, for the convenience of the callers.
fn operation_for(action: &str, object: impl ToString, details: Value) -> Option<Operation> {
    Some(Operation {
        action: action.to_owned(),
        object: object.to_string(),
        details: details.to_string(),
    })
}

fn snapshot_operation(action: &str, snapshot: &Snapshot, mut details: Value) -> Option<Operation> {
    details["finished_at"] = json!(format_time(snapshot.finished_at));
    operation_for(action, format!("{}@{}", snapshot.source, snapshot.id), details)
}

/// Describes the deletion of a snapshot, with a warning if it is the newest or the only one of its source.
fn snapshot_deletion_operation(view: &impl Queries, id: SnapshotId) -> Result<Option<Operation>> {
    let Some(snapshot) = view.snapshot(id)? else {
        return Ok(None);
    };
    let mut details = json!({});
    if let Some(source) = view.source(&snapshot.source)?
        && source.latest == Some(snapshot.id)
    {
        let is_only = source.snapshots == 1;
        details["warning"] = json!(if is_only { ONLY_SNAPSHOT } else { NEWEST_SNAPSHOT });
    }
    Ok(snapshot_operation(DELETE_SNAPSHOT, &snapshot, details))
}

/// Returns the operation to approve if an existing hold is released or shortened. An empty `reason` releases the hold,
/// and a time of 0 means no expiry.
fn hold_change_operation(snapshot: &Snapshot, reason: &str, until: UnixMillis) -> Option<Operation> {
    let is_shortened = until != 0 && (snapshot.hold_until == 0 || until < snapshot.hold_until);
    let is_weakened = reason.is_empty() || is_shortened;
    if snapshot.hold.is_empty() || !is_weakened {
        return None;
    }
    let before = json!({"reason": snapshot.hold, "until": format_time(snapshot.hold_until)});
    let after = (!reason.is_empty()).then(|| json!({"reason": reason, "until": format_time(until)}));
    let details = json!({"hold": {"before": before, "after": after}});
    snapshot_operation("snapshot.release", snapshot, details)
}

/// Returns the operation to approve if the job is a restore, other than a dry run, test restore or drill.
fn restore_operation(work: &JobWork, source: &SourceRef, agent: &Name) -> Result<Option<Operation>> {
    let (snapshot, target, parameters) = match work {
        JobWork::Backup
        | JobWork::Check
        | JobWork::TestRestore(_)
        | JobWork::DrillRestore(_)
        | JobWork::DrillCleanup(_) => return Ok(None),
        _ if work.is_dry_run() => return Ok(None),
        JobWork::Undo(undo) => {
            return Ok(operation_for(
                "undo.run",
                format!("{source} on {agent}"),
                undo.options(),
            ));
        }
        // Only recovery plans create actions, and they are approved as a whole.
        JobWork::Action(_) => return Ok(None),

        JobWork::Restore(spec) => (spec.snapshot, &spec.target, json_value(spec)?),
        JobWork::RestoreSource(spec) => (spec.snapshot, &spec.target, json_value(spec)?),
        JobWork::RestoreCluster(spec) => (spec.snapshot, &spec.target, json_value(spec)?),
    };
    let object = format!("{source}@{snapshot} to {agent}:{target}");
    Ok(operation_for("restore.run", object, parameters))
}

fn user_creation_operation(view: &impl Queries, spec: &UserSpec) -> Result<Option<Operation>> {
    let mut vaults = Vec::new();
    for id in &spec.vaults {
        vaults.push(
            view.vault(*id)?
                .map_or_else(|| id.to_string(), |vault| vault.name.to_string()),
        );
    }
    let details = json!({
        "role": spec.role,
        "vaults": if vaults.is_empty() { json!("all") } else { json!(vaults) },
        "lifetime_seconds": spec.lifetime_ms / 1000,
        "keys": spec.has_keys,
    });
    Ok(operation_for("user.create", &spec.name, details))
}

/// A policy document and the time zone in which retention evaluates it.
struct EffectivePolicy {
    document: String,
    /// `None` for the built-in policy, which follows the controller's zone.
    time_zone: Option<String>,
}

impl EffectivePolicy {
    fn of(document: &str, time_zone: &str) -> Self {
        Self {
            document: document.to_owned(),
            time_zone: Some(time_zone.to_owned()),
        }
    }

    fn built_in(name: &Name) -> Self {
        Self {
            document: Policy::standard(name.clone()).to_json().unwrap_or_default(),
            time_zone: None,
        }
    }

    /// Parses the policy for a comparison with `other`. Returns `None` if the document is invalid.
    ///
    /// If the document sets no time zone, the recorded zone is filled in. That is skipped if `other` is the built-in
    /// policy, which has no recorded zone. A zone set in the document then counts as a change.
    fn parse_for_comparison(&self, other: Option<&Self>) -> Option<Policy> {
        let mut policy = Policy::from_json(&self.document).ok()?;
        if other.is_some_and(|other| other.time_zone.is_some()) {
            policy.time_zone = policy.time_zone.or(self.time_zone.clone());
        }
        Some(policy)
    }

    fn to_json(&self) -> Value {
        parse_document(&self.document)
    }
}

fn stored_policy(view: &impl Queries, name: &Name) -> Result<Option<EffectivePolicy>> {
    let stored = view.policy(name)?;
    let stored = stored.map(|record| EffectivePolicy::of(&record.document, &record.time_zone));
    Ok(stored.or_else(|| (name.as_str() == STANDARD).then(|| EffectivePolicy::built_in(name))))
}

/// A member that has a source's keys receives their next epoch without approval.
fn member_change_operation(view: &impl Queries, change: &MemberChange) -> Result<Option<Operation>> {
    if let (MemberAction::Add(Some(keys)), Some(agent)) = (&change.action, view.agent(&change.agent)?)
        && agent.vault != keys.vault
        && agent.vault_for(&change.source) == keys.vault
    {
        return Ok(None);
    }
    let (action, _) = change.describe();
    Ok(operation_for(
        action,
        &change.source,
        json!({"agent": change.agent}),
    ))
}

/// Returns the operation to approve if an existing source gets a weaker policy, or if the data it backs up changes.
fn source_change_operation(
    view: &impl Queries,
    name: &SourceRef,
    document: &str,
    new: &Settings<'_>,
    change: &PolicyChange,
) -> Result<Option<Operation>> {
    let Some(source) = view.source(name)? else {
        return Ok(None);
    };
    let old = Settings {
        files: &source.files,
        postgres: &source.postgres,
        spec: source.spec.as_ref(),
        limits: &source.limits,
    };
    let old_policy = view.source_plan(name)?.map(|schedule| schedule.policy);
    let inherited = view.group_of(name)?.and_then(|group| group.spec.policy);
    let new_policy = match change {
        PolicyChange::Keep | PolicyChange::Standard => old_policy.as_ref(),
        PolicyChange::None => inherited.as_ref(),
        PolicyChange::Is(name) => Some(name),
    };
    let load_policy = |name: Option<&Name>| name.map_or(Ok(None), |name| stored_policy(view, name));
    let (before, after) = (load_policy(old_policy.as_ref())?, load_policy(new_policy)?);
    let keeps_policy = old_policy.as_ref() == new_policy
        || after
            .as_ref()
            .is_some_and(|after| protects_as_much(after, before.as_ref()));
    if keeps_policy && (old.files, old.postgres, old.spec) == (new.files, new.postgres, new.spec) {
        return Ok(None);
    }
    // Show the approver the settings as well as the document. Backups use the settings, and an API client can send
    // settings that differ from the document.
    let describe = |settings: &Settings<'_>, policy: Option<EffectivePolicy>| -> Result<Value> {
        let mut description = json_value(settings)?;
        description["policy"] = policy.map_or_else(|| "none".into(), |policy| policy.to_json());
        Ok(description)
    };
    let details = json!({"before": describe(&old, before)?, "after": describe(new, after)?, "document": parse_document(document)});
    Ok(operation_for("source.put", name, details))
}

/// Returns the operation to approve if an existing group changes, or if a new one could cause existing snapshots to
/// expire.
fn group_change_operation(view: &impl Queries, spec: &GroupSpec) -> Result<Option<Operation>> {
    let before = view.group(&spec.name)?.map(|group| group.spec);
    let mut is_sensitive = before.as_ref().is_some_and(|before| before != spec);
    if before.is_none() && spec.policy.is_some() {
        // The new group's policy would apply to the runs of a deleted group with the same name.
        is_sensitive = view.find_group_run(&spec.name, |_| true)?.is_some();
        for member in &spec.members {
            let has_snapshots = view.source(member)?.is_some_and(|source| source.snapshots > 0);
            is_sensitive |= has_snapshots && inherits_policy(view, member)?;
        }
    }
    if !is_sensitive {
        return Ok(None);
    }
    let old_document = before.map(|before| parse_document(&before.document));
    let details = json!({"before": old_document, "after": parse_document(&spec.document)});
    Ok(operation_for("group.put", &spec.name, details))
}

/// Returns the operation to approve if `after` could protect less than `before`.
fn policy_change_operation(
    action: &str,
    name: &Name,
    before: Option<&EffectivePolicy>,
    after: &EffectivePolicy,
) -> Option<Operation> {
    if protects_as_much(after, before) {
        return None;
    }
    operation_for(
        action,
        name,
        json!({"before": before.map(EffectivePolicy::to_json), "after": after.to_json()}),
    )
}

/// Whether `after` backs up and retains at least what `before` does. Without a policy, nothing expires.
fn protects_as_much(after: &EffectivePolicy, before: Option<&EffectivePolicy>) -> bool {
    // A policy that cannot be parsed cannot be compared, and counts as less protection.
    let Some(new) = after.parse_for_comparison(before) else {
        return false;
    };
    let Some(before) = before else {
        return retains_as_much(Some(&new), None);
    };
    let Some(old) = before.parse_for_comparison(Some(after)) else {
        return false;
    };
    retains_as_much(Some(&new), Some(&old)) && keeps_schedule(&new, &old)
}

fn parse_document(document: &str) -> Value {
    serde_json::from_str(document).unwrap_or_else(|_| document.into())
}

fn json_value(parameters: &impl Serialize) -> Result<Value> {
    serde_json::to_value(parameters)
        .map_err(|error| Error::Internal(format!("cannot describe a request: {error}")))
}

/// Formats a time as RFC 3339. Returns `None` for 0, which means no limit.
fn format_time(at: UnixMillis) -> Option<String> {
    (at != 0).then(|| timestamp(at).map_or_else(|| at.to_string(), |time| time.to_string()))
}
