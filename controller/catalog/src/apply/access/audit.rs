//! Writes the audit trail: a hash chain of every operator action, including refused ones.

use super::setting::{Setting, given_options};
use crate::{
    apply::is_audited,
    audit::{ALL_OUTCOMES, AuditChange, POLICY_SOURCES},
    command::{Command, Proposal, Reply},
    error::Result,
    keys,
    kv::{Read, Txn},
    model::{
        Audit, Job, JobState, JobWork, Purpose, RestoreSpec, Source, SourceRestoreSpec, TokenRole, Verdict,
    },
    query::{Queries as _, groups::GroupQueries as _},
};
use holdfast_core::{ErrorKind, Name, UnixMillis};
use holdfast_job::{masked::is_masked_copy, undo::Undo};
pub(super) use holdfast_net::audit::chain;
use holdfast_net::audit::{OK, REFUSED};
use serde::{Deserialize, Serialize};

/// Maximum number of sources that one record names.
const SOURCES_PER_RECORD: usize = 32;

/// The sequence number and hash of the newest audit record.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    sequence: u64,
    hash: [u8; 32],
}

/// Appends an audit record for this entry, if the entry is audited.
pub(crate) fn record<R: Read>(
    txn: &mut Txn<'_, R>,
    now: UnixMillis,
    proposal: &Proposal,
    reply: &Reply,
) -> Result<()> {
    if !is_audited(proposal, reply) {
        return Ok(());
    }
    let (action, mut object) = describe(&proposal.command);
    if let Command::CreateJob {
        work: JobWork::RestoreSource(spec),
        ..
    } = &proposal.command
        && proposal.audits_outcomes
    {
        object.extend(given_options(&spec.options));
    }
    let outcome = match reply {
        // Omit the text in a replicated cluster: members may run versions that word a refusal differently, and must
        // still store identical records.
        Reply::Refused(refusal) if txn.roster()?.is_some() => format!("{}{REFUSED}", refusal.kind.as_str()),
        Reply::Refused(refusal) => format!("{}: {}", refusal.kind.as_str(), refusal.text),
        _ => match &proposal.command {
            Command::Audit(AuditChange::LocalOutcome {
                error: Some(kind), ..
            }) => kind.as_str().to_owned(),
            _ => OK.to_owned(),
        },
    };
    append(txn, now, proposal.requester(), action, object, outcome)?;
    if matches!(proposal.command, Command::Init { .. }) && proposal.audits_outcomes {
        append(
            txn,
            now,
            proposal.requester(),
            ALL_OUTCOMES,
            String::new(),
            OK.to_owned(),
        )?;
    }
    Ok(())
}

/// Appends the outcome of a backup, a test or a restore, and of any other job that a person requested.
pub(in crate::apply) fn record_outcome<R: Read>(
    txn: &mut Txn<'_, R>,
    now: UnixMillis,
    job: &Job,
) -> Result<()> {
    let is_recorded = job.purpose() == Purpose::Requested
        || matches!(
            job.work.kind(),
            "backup" | "restore" | "test-restore" | "drill-restore"
        );
    let Some(outcome) = job.outcome.as_ref().filter(|_| is_recorded) else {
        return Ok(());
    };

    let has_findings = match job.work {
        JobWork::Check => outcome.findings.iter().any(|finding| !finding.is_note()),
        _ => outcome
            .test
            .as_ref()
            .is_some_and(|test| test.verdict == Verdict::Findings),
    };
    let result = match job.state {
        JobState::Succeeded if has_findings => ErrorKind::Findings.as_str().to_owned(),
        JobState::Succeeded => OK.to_owned(),
        state => format!(
            "{}: {}",
            outcome.error_kind.unwrap_or(ErrorKind::Internal).as_str(),
            state.as_str()
        ),
    };
    let work = match &job.work {
        JobWork::RestoreSource(spec) if !spec.dry_run && is_masked_copy(&spec.options) => "masked-copy",
        work => work.name(),
    };
    let object = format!("{} on {} ({})", job.source, job.agent, job.id);
    append(
        txn,
        now,
        job.requested_by.clone(),
        &format!("{work}.finish"),
        object,
        result,
    )
}

/// Appends the values that an entry has changed in a setting, which was `before`.
pub(crate) fn record_changes<R: Read>(
    txn: &mut Txn<'_, R>,
    now: UnixMillis,
    proposal: &Proposal,
    before: Option<Setting>,
) -> Result<()> {
    let (Some(before), Some(after)) = (before, Setting::read(&*txn, &proposal.command)?) else {
        return Ok(());
    };
    let Some(changes) = before.changes_to(&after) else {
        return Ok(());
    };
    append(
        txn,
        now,
        proposal.requester(),
        after.action,
        changes,
        OK.to_owned(),
    )?;
    if let Command::PutPolicy { name, .. } | Command::DeletePolicy { name } = &proposal.command {
        for sources in sources_with_policy(txn, name)?.chunks(SOURCES_PER_RECORD) {
            let object = format!("{name}: {}", sources.join(" "));
            append(
                txn,
                now,
                proposal.requester(),
                POLICY_SOURCES,
                object,
                OK.to_owned(),
            )?;
        }
    }
    Ok(())
}

/// The sources that use a policy, directly or through their group.
fn sources_with_policy<R: Read>(txn: &Txn<'_, R>, policy: &Name) -> Result<Vec<String>> {
    let mut sources = Vec::new();
    for Source { source, .. } in txn.all(&[keys::SOURCE])? {
        if txn
            .source_plan(&source)?
            .is_some_and(|plan| plan.policy == *policy)
        {
            sources.push(source.to_string());
        }
    }
    for group in txn.groups()? {
        if group.spec.policy.as_ref() == Some(policy) {
            sources.extend(group.spec.members.iter().map(ToString::to_string));
        }
    }
    Ok(sources)
}

fn append<R: Read>(
    txn: &mut Txn<'_, R>,
    now: UnixMillis,
    actor: String,
    action: &str,
    object: String,
    outcome: String,
) -> Result<()> {
    let head: Head = txn.record(&[keys::AUDIT_HEAD])?.unwrap_or_default();
    let mut audit = Audit {
        sequence: head.sequence + 1,
        at: now,
        actor,
        action: action.to_owned(),
        object,
        outcome,
        hash: [0; 32],
    };
    audit.hash = chain(&head.hash, &audit);
    txn.put(
        vec![keys::AUDIT_HEAD],
        &Head {
            sequence: audit.sequence,
            hash: audit.hash,
        },
    )?;
    txn.put(keys::audit(audit.sequence), &audit)
}

/// Returns the action and object of a command's audit record. They never contain a secret.
fn describe(command: &Command) -> (&'static str, String) {
    match command {
        Command::Init { meta } => ("cluster.init", meta.name.clone()),
        Command::AddAdminKey {
            renewed: Some(admin), ..
        } => (
            "admin.renew",
            format!("{} (certificate {})", admin.name, admin.incarnation),
        ),
        Command::AddAdminKey { key, renewed: None } => ("admin.add-key", hex::encode(&key.0)),
        Command::PutVault { vault, name, .. } => ("vault.put", format!("{name} ({vault})")),
        Command::CreateToken {
            role, name, replace, ..
        } => {
            let role = match role {
                TokenRole::Agent => "agent",
                TokenRole::Controller => "controller",
            };
            (
                "token.create",
                format!("{role}/{name}{}", if *replace { " (replaces)" } else { "" }),
            )
        }
        Command::UseToken { name, .. } => ("token.use", name.to_string()),
        Command::Registration(change) => change.describe(),
        Command::ReusableToken(change) => change.describe(),
        Command::AgentHello { agent, .. } => ("agent.hello", agent.to_string()),
        Command::PutAddress { address, remove } => (
            if *remove { "address.remove" } else { "address.add" },
            address.clone(),
        ),
        Command::DeleteAgent { agent, .. } => ("agent.delete", agent.to_string()),
        Command::PutSource { source, .. } | Command::PutSourceSpec { source, .. } => {
            ("source.put", source.to_string())
        }
        Command::PutPolicy { name, .. } => ("policy.put", name.to_string()),
        Command::DeletePolicy { name } => ("policy.delete", name.to_string()),
        Command::RunPlanned { source, job, .. } | Command::RunExtraBackup { source, job, .. } => {
            ("backup.run", format!("{source} ({job})"))
        }
        Command::RecordGaps { source, .. } => ("journal.gap", source.to_string()),
        Command::RecordTiming { source, .. } => ("test-restore.measure", source.to_string()),
        Command::DeleteByPolicy {
            source, snapshots, ..
        } => (
            "retention.apply",
            format!(
                "{source}: {} snapshots: {}",
                snapshots.len(),
                format_snapshot_ids(snapshots)
            ),
        ),
        Command::PruneJournal { source, files, .. } => (
            "journal.prune",
            format!(
                "{source}: {} files, {} to {}",
                files.len(),
                files.first().map_or("", String::as_str),
                files.last().map_or("", String::as_str)
            ),
        ),
        Command::ForgetPages { pages, .. } => ("journal.forget", format!("{} pages", pages.len())),
        Command::RootsRemoved { roots } => ("root.removed", roots.len().to_string()),
        Command::HoldSnapshot { snapshot, reason, .. } => (
            if reason.is_empty() {
                "snapshot.release"
            } else {
                "snapshot.hold"
            },
            snapshot.to_string(),
        ),
        Command::AcceptChange { source } => ("source.accept", source.to_string()),
        Command::PauseRetention => (
            "retention.pause",
            "rollback detected; all users revoked".to_owned(),
        ),
        Command::ResumeRetention => ("retention.resume", String::new()),
        Command::Maintenance(_) => ("catalog.maintain", String::new()),
        Command::NoteScrub { scrub } => ("store.scrub", format!("{} packs", scrub.done)),
        Command::NoteRootDamage { damaged, .. } => ("store.damage", format!("{} roots", damaged.len())),
        Command::TestPlanned { source, snapshot, .. } => ("test-restore.run", format!("{source}@{snapshot}")),
        Command::NoteTold { told } => ("people.tell", told.len().to_string()),
        Command::Tick { .. } => ("clock.tick", String::new()),
        Command::DeleteSource { source } => ("source.delete", source.to_string()),
        Command::CreateJob {
            job,
            source,
            agent,
            work,
            ..
        } => match work {
            JobWork::Backup => ("backup.run", format!("{source} ({job})")),
            JobWork::Action(spec) => ("action.run", format!("{} on {agent} ({job})", spec.action)),
            JobWork::Check => ("check.run", format!("{source} ({job})")),
            JobWork::TestRestore(spec) => (
                "test-restore.run",
                format!("{source}@{} by {agent} ({job})", spec.snapshot),
            ),
            JobWork::DrillRestore(_) | JobWork::DrillCleanup(_) => ("drill.job", format!("{agent} ({job})")),
            JobWork::Restore(RestoreSpec { snapshot, target, .. })
            | JobWork::RestoreSource(SourceRestoreSpec { snapshot, target, .. }) => (
                if work.is_dry_run() {
                    "restore.plan"
                } else {
                    "restore.run"
                },
                format!("{source}@{snapshot} to {agent}:{target} ({job})"),
            ),
            JobWork::Undo(undo) => (
                match undo {
                    Undo::Search(_) => "undo.search",
                    _ if undo.commits() => "undo.run",
                    _ => "undo.preview",
                },
                format!("{source} on {agent}: {} ({job})", undo.options()),
            ),
            JobWork::RestoreCluster(spec) => (
                "restore.run",
                format!(
                    "{source}@{} to {agent}:{}{} ({job})",
                    spec.snapshot,
                    spec.target,
                    if spec.start { ", started there" } else { "" }
                ),
            ),
        },
        Command::MoveJob { job, .. } => ("job.move", job.to_string()),
        Command::FixDeadline { source, .. } => ("source.deadline", source.to_string()),
        Command::OfferJob { job, .. } => ("job.offer", job.to_string()),
        Command::StartJob { job, .. } => ("job.start", job.to_string()),
        Command::FinishJob { job, .. } => ("job.finish", job.to_string()),
        Command::LoseJob { job, .. } => ("job.lose", job.to_string()),
        Command::CancelJob { job } => ("job.cancel", job.to_string()),
        Command::OpenSession { session, .. } => ("session.open", session.to_string()),
        Command::CloseSession { session, .. } => ("session.close", session.to_string()),
        Command::ExpireSession { session, .. } => ("session.expire", session.to_string()),
        Command::RegisterPacks { packs, .. } => ("pack.register", packs.len().to_string()),
        Command::TakeOverSource { source, .. } => ("source.take-over", source.source.to_string()),
        Command::TakeOverPage { page, .. } => ("journal.take-over", page.id.to_string()),
        Command::Merge(change) => change.describe(),
        Command::TakeBackPacks { packs } => ("pack.take-back", packs.len().to_string()),
        Command::TakeBackSnapshot { snapshot, .. } => (
            "snapshot.take-back",
            format!("{} ({})", snapshot.source, snapshot.id),
        ),
        Command::CommitSnapshot { session, .. } => ("snapshot.commit", session.to_string()),
        Command::OpenJournal { source, .. } => ("journal.open", source.to_string()),
        Command::AppendJournal { page, .. } => ("journal.append", page.id.to_string()),
        Command::MarkTail { source, .. } => ("journal.mark-tail", source.to_string()),
        Command::ResetJournal { source } => ("journal.reset", source.to_string()),
        Command::GiveUpTails { source, agent, .. } => {
            ("journal.give-up-tail", format!("{source} at {agent}"))
        }
        Command::DeleteSnapshot { snapshot, .. } => ("snapshot.delete", snapshot.to_string()),
        Command::UndeleteSnapshot { snapshot } => ("snapshot.undelete", snapshot.to_string()),
        Command::MarkSnapshotInUse { snapshot } => ("snapshot.use", snapshot.to_string()),
        Command::GcBegin | Command::GcBeginBeside => ("gc.begin", String::new()),
        Command::GcCondemn { packs, .. } => ("gc.condemn", format!("{} packs", packs.len())),
        Command::GcSpare { packs, .. } => ("gc.spare", format!("{} packs", packs.len())),
        Command::ForgetSnapshots { snapshots, .. } => ("snapshot.forget", format_snapshot_ids(snapshots)),
        Command::GcRegister { packs, .. } => ("gc.register", packs.len().to_string()),
        Command::GcDelete { packs, .. } => ("gc.delete", format!("{} packs", packs.len())),
        Command::GcEnd { .. } => ("gc.end", String::new()),
        Command::Access(change) => super::users::describe(change),
        Command::Roster(change) => crate::apply::members::roster::describe(change),
        Command::Recovery(change) => crate::apply::recovery::describe(change),
        Command::Loss(change) => change.describe(),
        Command::Drill(change) => change.describe(),
        Command::Discovery(change) => change.describe(),
        Command::Audit(change) => change.describe(),
        Command::Split(change) => crate::apply::members::split::describe(change),
        Command::Replica(change) => crate::apply::storage::replicas::describe(change),
        Command::Primary(change) => change.describe(),
        Command::Settings(change) => change.describe(),
        Command::Group(change) => crate::apply::groups::describe(change),
        Command::Keys(change) => crate::apply::storage::rotation::describe(change),
        Command::AddStore { store, site, .. } => ("store.add", format!("{site} ({store})")),
    }
}

fn format_snapshot_ids(snapshots: &[holdfast_core::SnapshotId]) -> String {
    const SHOWN: usize = 16;
    let mut text = snapshots
        .iter()
        .take(SHOWN)
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" ");
    if snapshots.len() > SHOWN {
        text.push_str(&format!(" and {} more", snapshots.len() - SHOWN));
    }
    text
}
