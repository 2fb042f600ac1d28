//! Binds sources to PostgreSQL clusters. Each PostgreSQL cluster has at most one physical backup running, and each
//! source belongs to only one such cluster.
//!
//! Several sources may refer to one cluster, and one source may be served by several servers. Every backup uses the I/O
//! capacity of the same servers and a replication slot, so a second backup has to wait. A cluster is identified by its
//! system identifier, which the agent reads from the server.

use crate::{
    apply::{Context, Outcome, refuse},
    keys,
    kv::Read,
    model::{JobState, Source},
    query::Queries,
};
use holdfast_core::{ErrorKind, Generation, JobId, SourceRef};

/// Returns the system identifier of the source's cluster, if it is known.
pub(crate) fn system_id_of(source: &Source) -> Option<u64> {
    // A journal's system identifier is provisional until the journal has a page.
    let journal = source
        .journal
        .as_ref()
        .filter(|journal| journal.pages() > 0 && journal.system_id != 0);
    source.system_id.or(journal.map(|journal| journal.system_id))
}

/// Refuses if another job is backing up the cluster.
pub(super) fn check_no_other_backup<R: Read>(
    cx: &Context<'_, '_, R>,
    system_id: u64,
    job: JobId,
) -> Outcome<()> {
    if let Some(other) = cx.txn.cluster_job(system_id)?
        && other != job
        && let Some(other) = cx.txn.job(other)?
        && other.state == JobState::Running
    {
        return refuse::conflict(format!(
            "the PostgreSQL cluster {system_id} is being backed up as {} by job {1}; wait, or run: \
             holdfastctl job cancel {1}",
            other.source, other.id
        ));
    }
    Ok(())
}

/// Reserves the cluster for a running job, and records it as the source's cluster. Refuses a different cluster than
/// before, unless no data of the previous one is stored.
pub(crate) fn bind<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &mut Source,
    system_id: u64,
    job: JobId,
) -> Outcome<()> {
    check_same_cluster(cx, source, system_id, ErrorKind::Invalid)?;
    check_no_other_backup(cx, system_id, job)?;
    source.system_id = Some(system_id);
    cx.txn.put(keys::cluster_job(system_id), &job)?;
    Ok(())
}

/// Refuses, with the error `kind`, a PostgreSQL cluster other than the source's. Another cluster is allowed if the
/// source has stored no WAL and no snapshot since its journal was last reset.
pub(crate) fn check_same_cluster<R: Read>(
    cx: &Context<'_, '_, R>,
    source: &Source,
    system_id: u64,
    kind: ErrorKind,
) -> Outcome<()> {
    let Some(previous_id) = system_id_of(source).filter(|previous_id| *previous_id != system_id) else {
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
    let text = if source.postgres.is_some() {
        format!(
            "source {name} belongs to PostgreSQL cluster {previous_id}, but the server now runs cluster {system_id}; {}",
            remedy(name)
        )
    } else {
        format!(
            "source {name} has backups of PostgreSQL cluster {previous_id}, so it cannot record a stream of another \
             kind; give the new source another name"
        )
    };
    refuse::with_kind(kind, text)
}

/// Returns the advice for a server that runs a different cluster than its source.
pub(crate) fn remedy(source: &SourceRef) -> String {
    format!(
        "a second cluster needs its own source; if it replaces the first, run `holdfastctl journal reset {source}`"
    )
}
