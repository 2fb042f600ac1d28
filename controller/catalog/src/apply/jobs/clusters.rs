//! PostgreSQL clusters behind sources: one physical backup at a time of each, and never two clusters in one source.
//!
//! A cluster may be several sources, or one that several servers stand for. Each backup takes I/O of the same servers and a
//! replication slot, so a second one waits. What binds is the system identifier, which the agent asks the server for.

use crate::{
    apply::{Context, Outcome, refuse},
    keys,
    kv::Read,
    model::{JobState, Source},
    query::Queries,
};
use holdfast_core::Generation;
use holdfast_core::{ErrorKind, JobId, SourceRef};

/// The cluster that a source is known to be of.
pub(crate) fn of(source: &Source) -> Option<u64> {
    // Before a journal's first page its cluster is only a try.
    let journal = source
        .journal
        .as_ref()
        .filter(|journal| journal.pages() > 0 && journal.system_id != 0);
    source.system_id.or(journal.map(|journal| journal.system_id))
}

/// Refused while another job backs the cluster up.
pub(super) fn check_free<R: Read>(cx: &Context<'_, '_, R>, system_id: u64, job: JobId) -> Outcome<()> {
    if let Some(other) = cx.txn.cluster_job(system_id)?
        && other != job
        && let Some(other) = cx.txn.job(other)?
        && other.state == JobState::Running
    {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "the PostgreSQL cluster {system_id} is being backed up as {} by job {1}; wait, or run: \
                 holdfastctl job cancel {1}",
                other.source, other.id
            ),
        );
    }
    Ok(())
}

/// Gives the cluster to a job that runs, and notes whose source it is. Refused for another cluster than before, unless nothing
/// is kept of that one.
pub(crate) fn bind<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &mut Source,
    system_id: u64,
    job: JobId,
) -> Outcome<()> {
    check_same(cx, source, system_id, ErrorKind::Invalid)?;
    check_free(cx, system_id, job)?;
    source.system_id = Some(system_id);
    cx.txn.put(keys::cluster_job(system_id), &job)?;
    Ok(())
}

/// Refuses another cluster than the source's, unless nothing was kept of that one since the journal was last reset.
pub(crate) fn check_same<R: Read>(
    cx: &Context<'_, '_, R>,
    source: &Source,
    system_id: u64,
    kind: ErrorKind,
) -> Outcome<()> {
    let Some(before) = of(source).filter(|before| *before != system_id) else {
        return Ok(());
    };
    let name = &source.source;
    let has_journal = source.journal.as_ref().is_some_and(|journal| journal.pages() > 0);
    let newest = cx.txn.snapshots_of(name, None, 1)?.items.pop();
    let has_snapshot =
        newest.is_some_and(|newest| Generation::of_snapshot(newest.sequence) == source.generation());
    if !has_journal && !has_snapshot {
        return Ok(());
    }
    refuse(
        kind,
        format!(
            "source {name} belongs to PostgreSQL cluster {before}, but the server now runs cluster {system_id}; {}",
            remedy(name)
        ),
    )
}

/// What helps when a server is of another cluster than its source.
pub(crate) fn remedy(source: &SourceRef) -> String {
    format!(
        "a second cluster needs its own source; if it replaces the first, run `holdfastctl journal reset {source}`"
    )
}
