//! Computes what retention deletes after a change of policies, assignments or groups.
//!
//! The change is executed in a transaction that is never written. The functions that the retention duties call then
//! decide on that state, as if the waiting and undo periods had passed.

use super::{
    deletion_suspension,
    groups::group_retention,
    is_usable, retention,
    streams::unneeded_ranges,
    wal::{JournalExpiry, unneeded_wal},
};
use crate::{
    catalog::{
        Actor, Command, Queries,
        apply::simulate,
        keys,
        kv::{Read, Txn},
        model::{Group, GroupChange, GroupSpec, Now, PolicyChange, Snapshot, SnapshotState, Source},
        paged,
        query::{groups::GroupQueries as _, ranges::RangeQueries as _},
    },
    error::{Error, Result},
    policies::{CompiledPolicy, Policies, default_zone},
};
use holdfast_core::{Generation, Name, SnapshotId, SourceRef, StreamRange, UnixMillis};
use holdfast_policy::Policy;
use std::collections::{BTreeMap, HashSet};

/// Maximum number of evaluations. The duties also evaluate a source again after each deletion, which rarely finds more.
const ROUNDS_MAX: usize = 16;

/// Changes that are applied together.
#[derive(Debug, Default)]
pub struct Changes {
    pub policies: Vec<Policy>,
    pub assignments: Vec<(SourceRef, PolicyChange)>,
    pub groups: Vec<GroupSpec>,
}

/// What retention deletes from one source.
#[derive(Debug, Default)]
pub struct Deletions {
    /// When each snapshot finished, and its ID.
    pub snapshots: Vec<(UnixMillis, SnapshotId)>,
    pub journal_files: u64,
    /// The journal pages that lose all their files.
    pub pages: Vec<SnapshotId>,
    pub before: History,
    pub after: History,
    /// Why deletion is suspended, if it is.
    pub suspension: Option<String>,
}

impl Deletions {
    /// The snapshots and journal pages that garbage collection removes.
    pub fn roots(&self) -> impl Iterator<Item = SnapshotId> {
        let snapshots = self.snapshots.iter().map(|(_, id)| *id);
        snapshots.chain(self.pages.iter().copied())
    }
}

/// How far back a source can be restored.
#[derive(Debug, Clone, Copy, Default)]
pub struct History {
    pub snapshots: u64,
    pub oldest_snapshot: Option<UnixMillis>,
    /// The earliest target of a point-in-time recovery.
    pub recoverable_from: Option<UnixMillis>,
}

/// Returns the deletions of every source whose retention the changes affect.
pub fn preview<R: Read>(view: &R, changes: Changes, now: Now) -> Result<BTreeMap<SourceRef, Deletions>> {
    let mut txn = Txn::new(view);
    execute(&mut txn, changes)?;
    let policies = Policies::read(&txn)?;
    let (mut affected, groups) = find_affected(view, &txn, &policies)?;
    for _ in 0..ROUNDS_MAX {
        let mut expired = Vec::new();
        for group in &groups {
            expired.extend(expired_runs(&txn, &policies, group, now)?);
        }
        for name in affected.keys() {
            if let Some(policy) = policy_of(&txn, &policies, name)? {
                expired.extend(retention(&txn, name, policy, now)?.going().cloned());
            }
        }
        if expired.is_empty() {
            break;
        }
        for mut snapshot in expired {
            snapshot.state = SnapshotState::Deleted;
            txn.put(keys::snapshot(snapshot.id), &snapshot)?;
            let deletions = affected.entry(snapshot.source).or_default();
            deletions.snapshots.push((snapshot.finished_at, snapshot.id));
        }
    }
    for (name, deletions) in &mut affected {
        if let Some(policy) = policy_of(&txn, &policies, name)?
            && policy.policy.keep.is_some()
        {
            let newest = txn.find_snapshot(name, |_| true)?;
            deletions.suspension = deletion_suspension(&txn, newest.as_slice())?;
            expire_journal(&mut txn, name, policy.clone(), now, deletions)?;
        }
        deletions.snapshots.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
        deletions.before = history(view, name)?;
        deletions.after = history(&txn, name)?;
    }
    Ok(affected)
}

/// Executes the commands that apply the changes. Sources that do not exist yet have no data, and are skipped.
fn execute<R: Read>(txn: &mut Txn<'_, R>, changes: Changes) -> Result<()> {
    for policy in changes.policies {
        let document = policy
            .to_json()
            .map_err(|error| Error::invalid(error.to_string()))?;
        let command = Command::PutPolicy {
            name: policy.name,
            document,
            time_zone: policy.time_zone.unwrap_or(default_zone(&*txn)?),
        };
        simulate(txn, Actor::System, command)?;
    }
    for (name, policy) in changes.assignments {
        if let Some(source) = txn.source(&name)? {
            simulate(txn, Actor::System, assignment(source, policy))?;
        }
    }
    for mut spec in changes.groups {
        spec.members
            .retain(|member| !matches!(txn.source(member), Ok(None)));
        simulate(txn, Actor::System, Command::Group(GroupChange::Put(spec)))?;
    }
    Ok(())
}

/// The command that changes only the policy of a source.
fn assignment(mut source: Source, policy: PolicyChange) -> Command {
    // The catalog reads from the document whether a source inherits the policy of its group.
    let mut fields: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(&source.document).unwrap_or_default();
    let name = match &policy {
        PolicyChange::Is(name) => Some(name.as_str()),
        PolicyChange::None => Some("none"),
        PolicyChange::Keep | PolicyChange::Standard => None,
    };
    if let Some(name) = name
        && fields.get("policy").and_then(serde_json::Value::as_str) != Some(name)
    {
        fields.insert("policy".into(), name.into());
        source.document = serde_json::Value::Object(fields).to_string();
    }
    Command::put_source(&source, policy)
}

/// Returns the sources and groups whose retention differs between `before` and `after`. The members of a group affect
/// each other, because its runs expire as a whole.
fn find_affected(
    before: &impl Queries,
    after: &impl Queries,
    new_policies: &Policies,
) -> Result<(BTreeMap<SourceRef, Deletions>, Vec<Group>)> {
    let old_policies = Policies::read(before)?;
    let differs = |old: Option<Name>, new: Option<Name>| {
        let [old_inputs, new_inputs] =
            [(&old_policies, &old), (new_policies, &new)].map(|(policies, name)| {
                let compiled = policies.get(name.as_ref()?)?;
                let zone = compiled.timetable.zone().iana_name().map(str::to_owned);
                Some((
                    compiled.policy.keep.clone(),
                    compiled.policy.paused_from.is_some(),
                    zone,
                ))
            });
        old != new || old_inputs != new_inputs
    };
    let mut affected = BTreeMap::new();
    for source in paged(|cursor, limit| before.sources(cursor, limit)) {
        let name = source?.source;
        let old = before.source_plan(&name)?.map(|plan| plan.policy);
        if differs(old, after.source_plan(&name)?.map(|plan| plan.policy)) {
            affected.insert(name, Deletions::default());
        }
    }
    let mut groups = Vec::new();
    for group in after.groups()? {
        let members = &group.spec.members;
        let is_changed = before.group(&group.spec.name)?.is_none_or(|old| {
            old.spec.members != *members || differs(old.spec.policy, group.spec.policy.clone())
        });
        if is_changed || members.iter().any(|member| affected.contains_key(member)) {
            affected.extend(
                members
                    .iter()
                    .map(|member| (member.clone(), Deletions::default())),
            );
            groups.push(group);
        }
    }
    Ok((affected, groups))
}

fn policy_of<'p>(
    view: &impl Queries,
    policies: &'p Policies,
    source: &SourceRef,
) -> Result<Option<&'p CompiledPolicy>> {
    Ok(view
        .source_plan(source)?
        .and_then(|plan| policies.get(&plan.policy)))
}

/// The snapshots of the runs that no rule retains.
fn expired_runs(view: &impl Queries, policies: &Policies, group: &Group, now: Now) -> Result<Vec<Snapshot>> {
    let mut snapshots = Vec::new();
    for (id, reasons) in group_retention(view, policies, group, now)?.runs {
        if reasons.is_empty()
            && let Some(run) = view.group_run(&id)?
        {
            snapshots.extend(view.inspect_group_run(run)?.snapshots);
        }
    }
    Ok(snapshots)
}

/// Records the journal files that expire, both in `deletions` and in the journal's record.
fn expire_journal<R: Read>(
    txn: &mut Txn<'_, R>,
    name: &SourceRef,
    mut policy: CompiledPolicy,
    now: Now,
    deletions: &mut Deletions,
) -> Result<()> {
    let Some(mut source) = txn.source(name)?.filter(|source| source.journal.is_some()) else {
        return Ok(());
    };
    // A running backup, a recent change of policy and a deleted snapshot only delay the expiry.
    source.open_session = None;
    policy.record.changed_at = 0;
    if let Some(mut plan) = txn.source_plan(name)? {
        plan.assigned_at = 0;
        txn.put(keys::source_plan(name), &plan)?;
    }
    let deleted = paged(|after, limit| txn.snapshots_of(name, after, limit))
        .select(|snapshot| (snapshot.state == SnapshotState::Deleted).then_some(snapshot.id))?;
    for id in deleted {
        txn.delete(keys::snapshot(id));
    }
    let is_stream = source.has_stream_journal();
    // Each round expires one closed journal, or else part of the current one.
    let closed = txn.closed_journals(name)?.len();
    for _ in 0..=closed {
        let expiry = if is_stream {
            unneeded_ranges(&*txn, &source, Some(&policy), now, usize::MAX)?
        } else {
            unneeded_wal(&*txn, &source, &policy, now, usize::MAX)?
        };
        let Some(expiry) = expiry else { break };
        deletions.journal_files += expiry.files.len() as u64;
        deletions.pages.extend(emptied_pages(&*txn, name, &expiry)?);
        if expiry.generation != source.generation() {
            txn.delete(keys::journal_closed(name, expiry.generation));
            continue;
        }
        if let Some(journal) = &mut source.journal {
            for file in &expiry.files {
                match StreamRange::from_entry_name(file) {
                    Some(range) if is_stream => journal.expire(&range),
                    _ => journal.prune(file),
                }
            }
        }
        return txn.put(keys::source(name), &source);
    }
    Ok(())
}

/// The journal pages that hold only expired files.
fn emptied_pages(view: &impl Queries, source: &SourceRef, expiry: &JournalExpiry) -> Result<Vec<SnapshotId>> {
    if expiry.files.is_empty() {
        return Ok(Vec::new());
    }
    let expired: HashSet<&String> = expiry.files.iter().collect();
    let mut emptied = HashSet::new();
    let mut retained = HashSet::new();
    for file in paged(|after, limit| view.journal_files(source, expiry.generation, after, limit)) {
        let file = file?;
        let pages = if expired.contains(&file.name) {
            &mut emptied
        } else {
            &mut retained
        };
        pages.insert(file.page);
        pages.extend(file.divergent.iter().map(|other| other.page));
    }
    Ok(emptied.difference(&retained).copied().collect())
}

fn history(view: &impl Queries, name: &SourceRef) -> Result<History> {
    let visible = paged(|after, limit| view.snapshots_of(name, after, limit))
        .select(|snapshot| (snapshot.state == SnapshotState::Visible).then_some(snapshot))?;
    let recoverable_from = match view.source(name)? {
        Some(source) if source.journal.is_some() => recoverable_from(view, &source, &visible)?,
        _ => None,
    };
    Ok(History {
        snapshots: visible.len() as u64,
        oldest_snapshot: visible.iter().map(|snapshot| snapshot.finished_at).min(),
        recoverable_from,
    })
}

/// The time of the oldest snapshot from which retention has left the journal complete. A journal that needs no snapshot
/// starts with its first record.
fn recoverable_from(
    view: &impl Queries,
    source: &Source,
    newest_first: &[Snapshot],
) -> Result<Option<UnixMillis>> {
    let usable: Vec<&Snapshot> = newest_first
        .iter()
        .filter(|snapshot| is_usable(snapshot))
        .collect();
    if source.has_stream_journal() {
        let spans = view.spans(source)?;
        if source.is_journal_only() {
            return Ok(spans.first().map(|span| span.first_time));
        }
        let base = usable.iter().rfind(|snapshot| {
            (snapshot.position).is_some_and(|position| spans.iter().any(|span| span.contains(position)))
        });
        return Ok(base.map(|base| base.replays_from()));
    }
    let generation = |snapshot: &Snapshot| Generation::of_snapshot(snapshot.sequence);
    for snapshots in usable.chunk_by(|a, b| generation(a) == generation(b)).rev() {
        let journal = view.journal_of(&source.source, generation(snapshots[0]))?;
        let (Some(journal), Some(newest)) = (journal, &snapshots[0].wal) else {
            continue;
        };
        // WAL that is deleted after the newest snapshot belongs to an abandoned timeline.
        let pruned = journal.pruned.iter().map(|range| &range.last);
        let last_pruned = pruned.filter(|last| **last < newest.last).max();
        let base = snapshots.iter().rfind(|snapshot| {
            (snapshot.wal.as_ref()).is_some_and(|wal| last_pruned.is_none_or(|last| *last < wal.last))
        });
        return Ok(base.map(|base| base.finished_at));
    }
    Ok(None)
}
