//! Hosts that are gone for good: their backups stay, everything else of them ends.

use super::{Context, Outcome, identity, refuse, snapshots};
use crate::{
    command::Reply,
    keys,
    kv::Read,
    model::{Agent, Retirement, Source},
    query::Queries,
};
use holdfast_core::{ErrorKind, Name, SourceRef, UnixMillis, VaultId, limits};

/// Refused while a job, a spool or another host's source still counts on it.
pub(super) fn delete<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &Name,
    keep_until: UnixMillis,
    is_chosen: bool,
) -> Outcome {
    let Some(agent) = cx.txn.agent(name)? else {
        if is_chosen && cx.txn.deleted_agent(name)?.is_some() {
            return keep(cx, name, keep_until);
        }
        return refuse(ErrorKind::NotFound, format!("there is no agent {name}"));
    };
    if let Some(job) = cx.txn.active_jobs(Some(name))?.first() {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "agent {name} has an unfinished job {0}; wait, or run: holdfastctl job cancel {0}",
                job.id
            ),
        );
    }
    let mut after = None;
    loop {
        let page = cx.txn.sources(after.as_deref(), limits::LIST_PAGE)?;
        for source in &page.items {
            let source_name = &source.source;
            let mut tails = source.journal.iter().flat_map(|journal| &journal.tails);
            if tails.any(|tail| tail.agent == *name) {
                return refuse(
                    ErrorKind::Conflict,
                    format!(
                        "agent {name} may have WAL of {source_name} in its spool; if the spool was lost with the \
                         host, run: holdfastctl journal give-up {source_name} --agent {name}"
                    ),
                );
            }
            if source_name.agent != *name && source.is_served_by(name) {
                return refuse(
                    ErrorKind::Conflict,
                    format!(
                        "agent {name} is a member of {source_name}; remove it from `members` in that source's \
                         file, then run: holdfastctl apply -f FILE"
                    ),
                );
            }
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    identity::end_sessions_of(cx, name, "its host was deleted")?;
    cx.txn.delete(keys::agent(name));
    cx.txn.put(keys::agent_deleted(name), &agent)?;
    keep(cx, name, keep_until)
}

fn keep<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name, until: UnixMillis) -> Outcome {
    if until != 0 && until <= cx.now {
        return refuse(
            ErrorKind::Invalid,
            "--keep-until is in the past; choose a later time",
        );
    }
    let at = snapshots::now(cx)?;
    cx.txn.put(keys::retirement(name), &Retirement { at, until })?;
    Ok(Reply::Done)
}

/// The agent that a source is named after. A deleted one counts while another member still serves the source.
pub(super) fn owner_of<R: Read>(cx: &Context<'_, '_, R>, name: &SourceRef) -> Outcome<Option<Agent>> {
    Ok(match (cx.txn.agent(&name.agent)?, cx.txn.source(name)?) {
        (None, Some(source)) if !cx.txn.is_retired(&source)? => cx.txn.deleted_agent(&name.agent)?,
        (agent, _) => agent,
    })
}

/// Restarts the retention period of a deleted host when its source loses the last member. The original period may have expired already.
pub(super) fn restart_retirement<R: Read>(cx: &mut Context<'_, '_, R>, source: &Source) -> Outcome<()> {
    if let Some(kept) = cx.txn.retirement(&source.source)? {
        let until = cx.now.saturating_add(kept.until.saturating_sub(kept.at.date));
        keep(cx, &source.source.agent, until)?;
    }
    Ok(())
}

/// Who had a name that no agent has now; the next host of that name goes on with its vault and its count of incarnations.
pub(super) fn before<R: Read>(
    cx: &Context<'_, '_, R>,
    name: &Name,
    vault: VaultId,
    replace: bool,
) -> Outcome<Option<Agent>> {
    match cx.txn.deleted_agent(name)? {
        Some(deleted) if deleted.vault != vault => {
            let known = cx.txn.vault(deleted.vault)?.map(|vault| vault.name);
            let known = known.map_or_else(|| deleted.vault.to_string(), |name| name.to_string());
            refuse(
                ErrorKind::Conflict,
                format!(
                    "a deleted agent named {name} has backups in vault {known}; choose another name, or run: \
                     holdfastctl token create {name} --vault {known}"
                ),
            )
        }
        None if replace => refuse(
            ErrorKind::NotFound,
            format!("there is no agent {name} to replace; omit --replace"),
        ),
        deleted => Ok(deleted),
    }
}
