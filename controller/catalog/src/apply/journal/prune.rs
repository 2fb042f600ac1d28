//! Deletes archived WAL that no policy retains. Files are removed by name first, and then the pages that have no files
//! left.

use super::streams::Contents;
use crate::{
    apply::{Context, Outcome, refuse, storage::gc},
    command::Reply,
    keys,
    kv::Read,
    model::ClosedJournal,
    query::Queries,
};
use holdfast_core::Generation;
use holdfast_core::{ErrorKind, SnapshotId, SourceRef, StreamRange, VaultId};

/// Removes files from one generation of a source's journal, and replies with their count. `history` is the hash of the
/// snapshot history on which the retention decision was based.
pub(crate) fn prune_files<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    generation: Generation,
    files: &[String],
    history: &[u8; 32],
) -> Outcome {
    gc::check_batch(files.len())?;
    let Some(mut source) = cx.txn.source(name)? else {
        return refuse(ErrorKind::NotFound, format!("there is no source {name}"));
    };
    // Also refuse during a backup, which needs all WAL that was archived since it began.
    if source.open_session.is_some() || cx.txn.history_hash(name)? != *history {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "the snapshots of {name} changed after the retention decision was made; it will be recomputed"
            ),
        );
    }
    let contents = Contents::of(cx, &source)?;
    let closed_key = keys::journal_closed(name, generation);
    let mut closed: Option<ClosedJournal> = cx.txn.record(&closed_key)?;
    let current = source
        .journal
        .as_mut()
        .filter(|journal| journal.generation() == generation);
    let Some(journal) = current.or(closed.as_mut().map(|closed| &mut closed.journal)) else {
        return refuse(ErrorKind::NotFound, format!("source {name} has no journal"));
    };
    let mut count = 0;
    for file in files {
        let Some(record) = cx.txn.journal_file(name, generation, file)? else {
            continue;
        };
        match StreamRange::from_entry_name(file) {
            Some(range) if contents == Contents::Ranges => journal.expire(&range),
            _ => journal.prune(file),
        }
        journal.files = journal.files.saturating_sub(1);
        journal.bytes = journal.bytes.saturating_sub(record.len);
        cx.txn.delete(keys::journal_file(name, generation, file));
        count += 1;
    }
    match closed {
        Some(closed) if closed.journal.files == 0 => cx.txn.delete(closed_key),
        Some(closed) => cx.txn.put(closed_key, &closed)?,
        None => cx.txn.put(keys::source(name), &source)?,
    }
    Ok(Reply::Count(count))
}

/// Removes page records. A tombstone remains until the root object is deleted, because the root would otherwise count
/// as unknown to the catalog.
pub(crate) fn forget_pages<R: Read>(cx: &mut Context<'_, '_, R>, fence: u64, ids: &[SnapshotId]) -> Outcome {
    gc::check(cx, fence, ids.len())?;
    let mut count = 0;
    for id in ids {
        let Some(page) = cx.txn.journal_page(*id)? else {
            continue;
        };
        cx.txn.delete(keys::journal_page(*id));
        cx.txn.delete(keys::root_damage(&page.source, *id));
        crate::apply::storage::replicas::record_tombstone(cx, *id)?;
        cx.txn.put(keys::root_gone(page.vault, *id), &(page.vault, *id))?;
        count += 1;
    }
    Ok(Reply::Count(count))
}

/// Removes the tombstones that `forget_pages` leaves, once their root objects have been deleted from the store.
pub(crate) fn roots_removed<R: Read>(
    cx: &mut Context<'_, '_, R>,
    roots: &[(VaultId, SnapshotId)],
) -> Outcome {
    gc::check_batch(roots.len())?;
    for (vault, id) in roots {
        cx.txn.delete(keys::root_gone(*vault, *id));
    }
    Ok(Reply::Done)
}
