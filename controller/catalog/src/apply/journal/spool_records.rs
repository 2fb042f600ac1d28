//! Maintains spool records, which list the agents whose spools may hold WAL that is not yet in the journal. They are
//! stored in `Journal::tails`.

use crate::{
    apply::{Context, Outcome, jobs::clusters, refuse, sessions},
    command::Reply,
    keys,
    kv::Read,
    model::{Journal, SpoolRecord},
    query::Queries,
};
use holdfast_core::{ErrorKind, Name, SourceRef, limits};

/// Identifies an agent's spool. The agent generates a new `mark` each time it opens the spool.
pub(crate) struct SpoolMark<'a> {
    pub agent: &'a Name,
    pub incarnation: u32,
    pub mark: [u8; 16],
}

impl SpoolMark<'_> {
    fn has_same_host(&self, spool: &SpoolRecord) -> bool {
        spool.agent == *self.agent && spool.incarnation == self.incarnation
    }
}

/// Adds a spool record. From now on, the journal cannot be reported as complete without asking that agent.
pub(crate) fn open<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    system_id: u64,
    mark: SpoolMark<'_>,
) -> Outcome {
    check_agent(cx, &mark)?;
    let Some(mut source) = cx.txn.source(name)? else {
        return refuse(
            ErrorKind::NotFound,
            format!("there is no source {name}; create it first: holdfastctl apply -f FILE"),
        );
    };
    sessions::check_serves(&source, mark.agent)?;
    if source.postgres.is_none() {
        return refuse(
            ErrorKind::Invalid,
            format!("source {name} has no WAL archive; it is not a PostgreSQL source"),
        );
    }
    clusters::check_same_cluster(cx, &source, system_id, ErrorKind::Conflict)?;
    let mut journal = source.journal.take().unwrap_or_else(|| Journal::new(system_id));
    // The journal may be rebound only if all spool records are this host's. An agent registers a different PostgreSQL
    // cluster only once its own spool is empty, but other agents may still have WAL of the previous cluster.
    let may_rebind = journal.tails.iter().all(|spool| mark.has_same_host(spool));
    super::bind(&mut journal, name, system_id, may_rebind)?;
    // Agents repeat the registration on every connection.
    if journal
        .tails
        .iter()
        .any(|spool| mark.has_same_host(spool) && spool.mark == mark.mark)
    {
        return Ok(Reply::Done);
    }
    // The new record replaces this host's earlier records. It also replaces a record with the same mark from an earlier
    // incarnation of the agent, because the new host then has the old host's disk.
    journal.tails.retain(|spool| {
        !mark.has_same_host(spool) && (spool.agent != *mark.agent || spool.mark != mark.mark)
    });
    if journal.tails.len() >= limits::JOURNAL_TAILS_MAX {
        return refuse(
            ErrorKind::TooLarge,
            format!(
                "more than {} spools of {name} are not drained",
                limits::JOURNAL_TAILS_MAX
            ),
        );
    }
    journal.tails.push(SpoolRecord {
        agent: mark.agent.clone(),
        incarnation: mark.incarnation,
        mark: mark.mark,
        opened_at: cx.now,
    });
    source.journal = Some(journal);
    cx.txn.put(keys::source(name), &source)?;
    Ok(Reply::Done)
}

/// Removes the spool record with exactly this mark. A newer record of the same agent is kept, however late this command
/// arrives. The incarnation need not match: an agent that presents the mark has the spool's disk, even if its host has
/// rejoined.
pub(crate) fn close<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef, mark: SpoolMark<'_>) -> Outcome {
    check_agent(cx, &mark)?;
    let Some(mut source) = cx.txn.source(name)? else {
        return Ok(Reply::Done);
    };
    if let Some(journal) = &mut source.journal {
        let before = journal.tails.len();
        journal
            .tails
            .retain(|spool| spool.agent != *mark.agent || spool.mark != mark.mark);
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
    let Some(mut source) = cx.txn.source(name)? else {
        return refuse(ErrorKind::NotFound, format!("there is no source {name}"));
    };
    let is_lost = |spool: &SpoolRecord| spool.agent == *agent && marks.contains(&spool.mark);
    let journal = source.journal.as_mut();
    let Some(journal) = journal.filter(|journal| journal.tails.iter().any(is_lost)) else {
        return refuse(
            ErrorKind::NotFound,
            format!("agent {agent} has no spool with pending WAL of {name}: there is nothing to give up"),
        );
    };
    journal.tails.retain(|spool| !is_lost(spool));
    cx.txn.put(keys::source(name), &source)?;
    Ok(Reply::Done)
}

fn check_agent<R: Read>(cx: &Context<'_, '_, R>, mark: &SpoolMark<'_>) -> Outcome<()> {
    match cx.txn.agent(mark.agent)? {
        Some(agent) if agent.incarnation == mark.incarnation => Ok(()),
        _ => refuse(
            ErrorKind::Denied,
            format!("agent {} was deleted or replaced by a newer host", mark.agent),
        ),
    }
}
