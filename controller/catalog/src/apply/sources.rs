//! Creates, changes and deletes sources.

use super::{
    Context, Outcome, deleted_agents, journal::streams, policies, refuse, sessions, snapshots::shortfalls,
};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    level,
    model::{FilesSpec, Journal, NewRoots, PolicyChange, PostgresSpec, SessionState, Source, SourceSpec},
    query::{Queries, groups::GroupQueries as _},
    split,
};
use holdfast_core::{HostLimits, Name, SessionId, SourceRef, VaultId, limits};
use holdfast_kind::document::MEMBERS;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Maximum size of a source's document, in bytes.
const DOCUMENT_MAX: usize = 64 * 1024;

/// The settings from a source's document that take effect. `spec` describes every kind of source other than files
/// and PostgreSQL.
#[derive(serde::Serialize)]
pub(super) struct Settings<'c> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) files: &'c Option<FilesSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) postgres: &'c Option<PostgresSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) spec: Option<&'c SourceSpec>,
    pub(super) limits: &'c HostLimits,
}

/// Creates or updates a source, and applies its policy setting.
pub(super) fn put<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    document: &str,
    settings: Settings<'_>,
    policy: &PolicyChange,
) -> Outcome {
    let Settings {
        files,
        postgres,
        spec,
        limits,
    } = settings;
    if document.len() > DOCUMENT_MAX {
        return refuse::too_large(format!("a source document must not exceed {DOCUMENT_MAX} bytes"));
    }
    if let Some(problem) = content_problem(files.as_ref(), postgres.as_ref(), spec.is_some()) {
        return refuse::invalid(format!("source {name} {problem}"));
    }
    if let Err(problem) = limits.check() {
        return refuse::invalid(format!("source {name}: {problem}"));
    }
    let Some(owner) = deleted_agents::owner_of(cx, name)? else {
        return refuse::not_found(format!(
            "there is no agent {}; join it first: holdfastctl token create {}",
            name.agent, name.agent
        ));
    };
    let vault = owner.vault;
    if let Some(postgres) = postgres {
        check_members(cx, name, vault, &postgres.members)?;
    }
    if let Some(spec) = spec {
        check_members(cx, name, vault, &spec.members)?;
    }

    // The settings are valid. Create or update the record.
    let existing = cx.txn.source(name)?;
    let created = existing.is_none();
    let mut source = existing.unwrap_or_else(|| Source::new(name.clone(), cx.now));
    // After a forced failover, a former controller may have created a source with the same name. Skip the sequence
    // numbers that are reserved for its snapshots.
    if created {
        source.next_sequence += split::numbers_skipped(&*cx.txn)?;
    }
    streams::check_change(cx, &source, spec)?;
    // Applying a deleted source again undoes its deletion.
    let deleted_at = source.journal.as_mut().and_then(|journal| journal.deleted.take());
    let changed = created
        || deleted_at.is_some()
        || source.document != document
        || source.files != *files
        || source.postgres != *postgres
        || source.spec.as_ref() != spec
        || source.limits != *limits;
    if changed {
        let before = source.clone();
        document.clone_into(&mut source.document);
        source.files.clone_from(files);
        source.postgres.clone_from(postgres);
        source.spec = spec.cloned();
        source.limits = *limits;
        source.changed_at = cx.now;
        // Existing snapshots may lack data that the source now covers. Record the first sequence number that can
        // include it.
        if !created && may_cover_more(&source, &before) {
            let new_roots = NewRoots {
                sequence: source.next_sequence,
                active_job: source.active_job,
            };
            shortfalls::update(cx, name, |shortfall| shortfall.new_roots = Some(new_roots))?;
        }
        cx.txn.put(keys::source(name), &source)?;
        end_sessions_of_former_members(cx, &source)?;
        for former in before.agents().filter(|agent| !source.is_served_by(agent)) {
            revoke_shared_keys(cx, name, former)?;
        }
        deleted_agents::restart_retirement(cx, &source)?;
    }
    let policy_changed = policies::assign(cx, name, policy, created)?;
    // An administrator who applies a withdrawn source with a policy wants it to be backed up again, unless that policy
    // pauses it.
    let is_paused = level::in_force(&*cx.txn)? >= level::OUTCOMES && cx.txn.is_paused(name)?;
    if cx.txn.source_plan(name)?.is_some() && !is_paused {
        super::registration::set_withdrawn(cx, name, false)?;
    }
    Ok(Reply::Put {
        created,
        changed: changed || policy_changed,
    })
}

/// Returns why the settings do not specify exactly one kind of data to back up, or `None` if they do.
fn content_problem(
    files: Option<&FilesSpec>,
    postgres: Option<&PostgresSpec>,
    has_spec: bool,
) -> Option<&'static str> {
    match (files, postgres) {
        (Some(files), None) if files.roots.is_empty() => Some("has no path; specify at least one"),
        (Some(_), None) | (None, Some(_)) => None,
        (None, None) if has_spec => None,
        (None, None) => Some("has nothing to back up; specify files or postgres"),
        (Some(_), Some(_)) => Some("specifies both files and PostgreSQL; split it into two sources"),
    }
}

/// Whether a backup with the settings of `new` may contain data that one with those of `old` lacks.
pub(super) fn may_cover_more(new: &Source, old: &Source) -> bool {
    if let (Some(new), Some(old)) = (&new.files, &old.files) {
        // An exclude pattern that starts with `!` includes files again.
        let is_negation = |pattern: &String| pattern.starts_with('!');
        let adds_root = new.roots.iter().any(|root| !old.roots.contains(root));
        let drops_exclusion = old
            .exclude
            .iter()
            .any(|pattern| !is_negation(pattern) && !new.exclude.contains(pattern));
        let adds_negation = new
            .exclude
            .iter()
            .any(|pattern| is_negation(pattern) && !old.exclude.contains(pattern));
        return adds_root || drops_exclusion || adds_negation || (new.cross_mounts && !old.cross_mounts);
    }
    if let (Some(new), Some(old)) = (&new.postgres, &old.postgres) {
        return new.cluster != old.cluster;
    }
    match (&new.spec, &old.spec) {
        // Controllers do not interpret the settings of other source kinds, so any change but of the members may add data.
        (Some(new), Some(old)) if !new.members.is_empty() || !old.members.is_empty() => {
            new.kind != old.kind || without_members(new) != without_members(old)
        }
        (Some(new), Some(old)) => new.kind != old.kind || new.settings != old.settings,
        _ => true,
    }
}

/// The settings of a source, other than its members.
pub(super) fn without_members(spec: &SourceSpec) -> Map<String, Value> {
    let mut settings: Map<String, Value> = serde_json::from_str(&spec.settings).unwrap_or_default();
    settings.remove(MEMBERS);
    settings
}

/// Validates the members of a source: the other agents that may back it up. They write to the source's vault, so they
/// must already hold its keys. A host receives them with its join token, or from `agent add-member`.
fn check_members<R: Read>(
    cx: &Context<'_, '_, R>,
    name: &SourceRef,
    vault: VaultId,
    members: &[Name],
) -> Outcome<()> {
    if members.len() > limits::SOURCE_MEMBERS_MAX {
        return refuse::too_large(format!(
            "source {name} has {} members; at most {} are allowed",
            members.len(),
            limits::SOURCE_MEMBERS_MAX
        ));
    }
    let distinct: BTreeSet<&Name> = members.iter().chain([&name.agent]).collect();
    // Without duplicates, the set has one more element than `members`: the source's own agent.
    if distinct.len() <= members.len() {
        return refuse::invalid(format!(
            "source {name}: list each member once, and omit the source's own agent, which is always a member"
        ));
    }
    // A listed member may have lost its keys or its record, which must not block changes to the others.
    let existing = cx.txn.source(name)?;
    let exempts_listed = level::in_force(&*cx.txn)? >= level::SOURCE_MEMBERS;
    for member in members {
        if exempts_listed
            && existing
                .as_ref()
                .is_some_and(|source| source.is_served_by(member))
        {
            continue;
        }
        let Some(agent) = cx.txn.agent(member)? else {
            return refuse::not_found(format!(
                "source {name}: there is no agent {member} to add as a member; first join it to the vault of \
                 {}: holdfastctl token create {member} --vault VAULT (`get agents` shows the vault)",
                name.agent
            ));
        };
        if agent.vault_for(name) != vault {
            return refuse::invalid(format!(
                "source {name}: agent {member} is in a different vault from {}, so neither could read the \
                 other's backups; join a new agent on that host: holdfastctl token create NAME --vault VAULT \
                 (`get agents` shows the vault of {}). For an existing PostgreSQL source, you can instead run: \
                 holdfastctl agent add-member {name} {member}",
                name.agent, name.agent
            ));
        }
    }
    Ok(())
}

/// Ends a former member's access to the source's vault, unless that is its own.
fn revoke_shared_keys<R: Read>(cx: &mut Context<'_, '_, R>, source: &SourceRef, name: &Name) -> Outcome<()> {
    if let Some(mut agent) = cx.txn.agent(name)?.filter(|agent| !agent.shared_keys.is_empty()) {
        agent.shared_keys.retain(|keys| keys.source != *source);
        cx.txn.put(keys::agent(name), &agent)?;
    }
    Ok(())
}

/// Ends the sessions of agents that are no longer members. Their spool records are kept, because the WAL in those
/// spools was already reported as archived.
fn end_sessions_of_former_members<R: Read>(cx: &mut Context<'_, '_, R>, source: &Source) -> Outcome<()> {
    let journal_sessions = source.journal.iter().flat_map(Journal::sessions);
    let open: Vec<SessionId> = journal_sessions.chain(source.open_session).collect();
    for id in open {
        if let Some(session) = cx.txn.session(id)?
            && session.state == SessionState::Open
            && !source.is_served_by(&session.agent)
        {
            let reason = format!("its agent is no member of {} any more", source.source);
            sessions::end(cx, session, SessionState::Closed, &reason)?;
        }
    }
    Ok(())
}

/// Deletes a source. Refused while it has data or active work, because its snapshots would become unaddressable.
pub(super) fn delete<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef) -> Outcome {
    let source = cx.existing_source(name)?;
    if let Some(group) = cx.txn.group_of(name)? {
        return refuse::conflict(format!(
            "source {name} is a member of group {}; remove it from the group first",
            group.spec.name
        ));
    }
    if let Some(job) = source.active_job {
        return refuse::conflict(format!(
            "source {name} is being backed up; wait, or run: holdfastctl job cancel {job}"
        ));
    }
    if source.open_session.is_some() {
        return refuse::conflict(format!(
            "source {name} is being backed up; wait until its session ends"
        ));
    }
    // `tails` holds the records of spools that may still contain WAL.
    let spool = source.journal.as_ref().and_then(|journal| journal.tails.first());
    if let Some(spool) = spool {
        return refuse::conflict(format!(
            "agent {0} may have WAL of {name} in its spool; remove `spool` from its agent.toml, restart it, \
             and try again when the spool is empty. If the spool is lost, run: holdfastctl journal give-up \
             {name} --agent {0}",
            spool.agent
        ));
    }
    let has_streams = streams::has_stream_journal(cx, &source)?;
    let has_used_journal = source
        .journal
        .as_ref()
        .is_some_and(|journal| journal.next_page > 1);
    if has_used_journal && !has_streams {
        return refuse::conflict(format!(
            "source {name} cannot be deleted, because its journal would become inaccessible; to stop its \
             backups, apply it with `policy: none` and without `streaming`, and change archive_command"
        ));
    }
    let snapshots_prefix = keys::snapshot_by_source_prefix(name);
    let has_snapshots = !cx.txn.page(&snapshots_prefix, None, 1)?.is_empty();
    if has_snapshots {
        return refuse::conflict(format!(
            "source {name} still has snapshots (deleted ones count until gc removes them); delete them first \
             (see `holdfastctl get snapshots {name}`)"
        ));
    }
    if has_streams && let Some(reply) = streams::delete(cx, &source)? {
        return Ok(reply);
    }
    for agent in source.agents() {
        revoke_shared_keys(cx, name, agent)?;
    }
    cx.txn.delete(keys::registration(name));
    cx.txn.delete(keys::shortfall(name));
    cx.txn.delete(keys::stream_gaps(name));
    cx.txn.delete(keys::source_plan(name));
    cx.txn.delete(keys::source(name));
    Ok(Reply::Done)
}
