//! Maintains spool records, which list the agents whose spools may hold WAL that is not yet in the journal.
//!
//! A *spool* is a queue on an agent's disk for WAL that was acknowledged to PostgreSQL but is not uploaded yet. Its
//! *mark* is an ID that the agent generates each time it opens the spool. The records are stored in `Journal::tails`.

use crate::{
    apply::{Context, Outcome, jobs::clusters, refuse, sessions},
    command::Reply,
    keys,
    kv::Read,
    model::{Journal, SpoolRecord},
    query::Queries,
};
use holdfast_core::{ErrorKind, Name, SourceRef, limits};

/// Identifies an agent's spool.
pub(crate) struct SpoolId<'a> {
    pub agent: &'a Name,
    pub incarnation: u32,
    pub mark: [u8; 16],
}

impl SpoolId<'_> {
    /// Whether `record` belongs to this incarnation of the agent. A host that rejoins gets a new incarnation.
    fn has_same_host(&self, record: &SpoolRecord) -> bool {
        record.agent == *self.agent && record.incarnation == self.incarnation
    }

    /// Whether `record` has this agent and mark, whatever its incarnation.
    fn has_same_mark(&self, record: &SpoolRecord) -> bool {
        record.agent == *self.agent && record.mark == self.mark
    }
}

/// Adds a spool record. From now on, the journal cannot be reported as complete without asking that agent.
pub(crate) fn open<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    system_id: u64,
    spool: SpoolId<'_>,
) -> Outcome {
    check_agent(cx, &spool)?;
    let Some(mut source) = cx.txn.source(name)? else {
        return refuse::not_found(format!(
            "there is no source {name}; create it first: holdfastctl apply -f FILE"
        ));
    };
    sessions::check_serves(&source, spool.agent)?;
    // An agent opens its spools with the keys of its own vault.
    if cx.txn.vault_of_source(name)? != Some(cx.existing_agent(spool.agent)?.vault) {
        return refuse::invalid(format!(
            "agent {} belongs to another vault than {name}, so it cannot spool its WAL; remove `spool` from agent.toml",
            spool.agent
        ));
    }
    if source.postgres.is_none() {
        return refuse::invalid(format!(
            "source {name} has no WAL archive; it is not a PostgreSQL source"
        ));
    }
    clusters::check_same_cluster(cx, &source, system_id, ErrorKind::Conflict)?;
    let mut journal = source.journal.take().unwrap_or_else(|| Journal::new(system_id));
    // The journal may be rebound only if all spool records are this host's. An agent registers a different PostgreSQL
    // cluster only once its own spool is empty, but other agents may still have WAL of the previous cluster.
    let may_rebind = journal.tails.iter().all(|record| spool.has_same_host(record));
    super::bind(&mut journal, name, system_id, may_rebind)?;
    // Agents repeat the registration on every connection.
    if journal
        .tails
        .iter()
        .any(|record| spool.has_same_host(record) && spool.has_same_mark(record))
    {
        return Ok(Reply::Done);
    }
    // The new record replaces this host's earlier records. It also replaces a record with the same mark from an earlier
    // incarnation of the agent, because the new host then has the old host's disk.
    journal
        .tails
        .retain(|record| !spool.has_same_host(record) && !spool.has_same_mark(record));
    if journal.tails.len() >= limits::JOURNAL_TAILS_MAX {
        return refuse::too_large(format!(
            "more than {} spools of {name} are not drained",
            limits::JOURNAL_TAILS_MAX
        ));
    }
    journal.tails.push(SpoolRecord {
        agent: spool.agent.clone(),
        incarnation: spool.incarnation,
        mark: spool.mark,
        opened_at: cx.now,
    });
    source.journal = Some(journal);
    cx.txn.put(keys::source(name), &source)?;
    Ok(Reply::Done)
}

/// Removes the spool record with exactly this mark. A newer record of the same agent is kept, however late this command
/// arrives. The incarnation need not match: an agent that presents the mark has the spool's disk, even if its host has
/// rejoined.
pub(crate) fn close<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef, spool: SpoolId<'_>) -> Outcome {
    check_agent(cx, &spool)?;
    let Some(mut source) = cx.txn.source(name)? else {
        return Ok(Reply::Done);
    };
    if let Some(journal) = &mut source.journal {
        let before = journal.tails.len();
        journal.tails.retain(|record| !spool.has_same_mark(record));
        if journal.tails.len() < before {
            cx.txn.put(keys::source(name), &source)?;
        }
    }
    Ok(Reply::Done)
}

/// Removes the records of lost spools, so that nothing waits for them. An agent that still has such a spool registers
/// it again when it connects.
pub(crate) fn give_up<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    agent: &Name,
    marks: &[[u8; 16]],
) -> Outcome {
    let mut source = cx.existing_source(name)?;
    let is_lost = |record: &SpoolRecord| record.agent == *agent && marks.contains(&record.mark);
    let journal = source.journal.as_mut();
    let Some(journal) = journal.filter(|journal| journal.tails.iter().any(is_lost)) else {
        return refuse::not_found(format!(
            "agent {agent} has no spool with pending WAL of {name}: there is nothing to give up"
        ));
    };
    journal.tails.retain(|record| !is_lost(record));
    cx.txn.put(keys::source(name), &source)?;
    Ok(Reply::Done)
}

/// Refuses an agent that was deleted, or replaced by a newer incarnation.
fn check_agent<R: Read>(cx: &Context<'_, '_, R>, spool: &SpoolId<'_>) -> Outcome<()> {
    match cx.txn.agent(spool.agent)? {
        Some(agent) if agent.incarnation == spool.incarnation => Ok(()),
        _ => refuse::denied(format!(
            "agent {} was deleted or replaced by a newer host",
            spool.agent
        )),
    }
}
