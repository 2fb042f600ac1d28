//! Deletes the agents of decommissioned hosts. Their backups are retained, but their identities become invalid and
//! their sessions are ended.

use super::{Context, Outcome, identity, refuse, snapshots};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    level,
    model::{Agent, Retirement, Source},
    paged,
    query::Queries,
};
use holdfast_core::{Name, SourceRef, UnixMillis, VaultId};

/// Deletes an agent, and retains its backups until `keep_until`. Refused while the agent has an unfinished job, may
/// hold spooled WAL, or is a member of another host's source.
///
/// If an operator specified `keep_until`, it also applies to an agent that is already deleted.
pub(super) fn delete<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &Name,
    keep_until: UnixMillis,
    is_explicit: bool,
) -> Outcome {
    let Some(agent) = cx.txn.agent(name)? else {
        if is_explicit && cx.txn.deleted_agent(name)?.is_some() {
            return retain_backups_until(cx, name, keep_until);
        }
        return refuse::not_found(format!("there is no agent {name}"));
    };
    if let Some(job) = cx.txn.active_jobs(Some(name))?.first() {
        return refuse::conflict(format!(
            "agent {name} has an unfinished job {0}; wait, or run: holdfastctl job cancel {0}",
            job.id
        ));
    }
    for source in paged(|after, limit| cx.txn.sources(after, limit)) {
        let source = source?;
        let source_name = &source.source;
        let mut spool_records = source.journal.iter().flat_map(|journal| &journal.tails);
        if spool_records.any(|record| record.agent == *name) {
            return refuse::conflict(format!(
                "agent {name} may have WAL of {source_name} in its spool; if the spool was lost with the \
                     host, run: holdfastctl journal give-up {source_name} --agent {name}"
            ));
        }
        if source_name.agent != *name && source.is_served_by(name) {
            return refuse::conflict(format!(
                "agent {name} is a member of {source_name}; remove it from `members` in that source's \
                     file, then run: holdfastctl apply -f FILE. For a database, you can instead run: \
                     holdfastctl agent remove-member {source_name} {name}"
            ));
        }
    }
    super::discovery::remove_agent(cx, name)?;
    identity::end_sessions_of(cx, name, "its host was deleted")?;
    cx.txn.delete(keys::agent(name));
    cx.txn.put(keys::agent_deleted(name), &agent)?;
    retain_backups_until(cx, name, keep_until)
}

/// Records until when the deleted agent's backups are retained; 0 means forever.
fn retain_backups_until<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name, until: UnixMillis) -> Outcome {
    if until != 0 && until <= cx.now {
        return refuse::invalid("--keep-until is in the past; choose a later time");
    }
    let at = snapshots::now(cx)?;
    cx.txn.put(keys::retirement(name), &Retirement { at, until })?;
    Ok(Reply::Done)
}

/// Returns the agent that a source is named after. A deleted agent is returned while another member still serves the
/// source.
pub(super) fn owner_of<R: Read>(cx: &Context<'_, '_, R>, name: &SourceRef) -> Outcome<Option<Agent>> {
    Ok(match (cx.txn.agent(&name.agent)?, cx.txn.source(name)?) {
        (None, Some(source)) if !cx.txn.is_retired(&source)? => cx.txn.deleted_agent(&name.agent)?,
        (agent, _) => agent,
    })
}

/// Restarts the period for which a deleted host's backups are retained, with the same length. Called when its source
/// loses the last member, because the original period may have expired by then.
pub(super) fn restart_retirement<R: Read>(cx: &mut Context<'_, '_, R>, source: &Source) -> Outcome<()> {
    if let Some(retirement) = cx.txn.retirement(&source.source)? {
        let until = cx
            .now
            .saturating_add(retirement.until.saturating_sub(retirement.at.date));
        retain_backups_until(cx, &source.source.agent, until)?;
    }
    Ok(())
}

/// Returns the deleted agent that last had `name`, which no current agent has. The next host with that name continues
/// its vault and its incarnation count.
///
/// Refuses if the deleted agent has backups in another vault, or if `replace` is set and there is no agent to replace.
pub(super) fn predecessor<R: Read>(
    cx: &Context<'_, '_, R>,
    name: &Name,
    vault: VaultId,
    replace: bool,
) -> Outcome<Option<Agent>> {
    match cx.txn.deleted_agent(name)? {
        Some(deleted) if deleted.vault != vault && !may_change_vault(cx, name)? => {
            let vault_name = cx.txn.vault(deleted.vault)?.map(|vault| vault.name);
            let vault_name = vault_name.map_or_else(|| deleted.vault.to_string(), |name| name.to_string());
            refuse::conflict(format!(
                "a deleted agent named {name} has backups in vault {vault_name}; choose another name, or run: \
                 holdfastctl token create {name} --vault {vault_name}"
            ))
        }
        None if replace => refuse::not_found(format!("there is no agent {name} to replace; omit --replace")),
        deleted => Ok(deleted),
    }
}

/// Whether the next agent with this name may use another vault, because nothing was ever stored under the name.
pub(super) fn may_change_vault<R: Read>(cx: &Context<'_, '_, R>, name: &Name) -> Outcome<bool> {
    let is_unused = |source: &Source| {
        source.next_sequence <= 1 && source.journal.is_none() && source.agents().count() == 1
    };
    Ok(level::in_force(&*cx.txn)? >= level::KNOWN_DAMAGE && cx.txn.sources_of(name)?.iter().all(is_unused))
}
