//! Removes the journal data that no policy retains from the catalog.
//!
//! A *journal file* is an archived WAL file, or a *range entry*, which holds part of a stream. A *journal page* is a
//! batch of journal files that were uploaded together. One *root object* in the store lists the files of each page.
//!
//! Removal takes three commands:
//! 1. Retention removes journal files by name (`prune_files`).
//! 2. Garbage collection removes the records of journal pages that have no files left (`remove_pages`).
//! 3. The controller deletes their root objects from the store, and reports that (`confirm_root_deletions`).

use super::streams::FileKinds;
use crate::{
    apply::{
        Context, Outcome, refuse,
        storage::{gc, replicas},
    },
    command::Reply,
    keys,
    kv::Read,
    model::ClosedJournal,
    query::Queries,
};
use holdfast_core::{Generation, SnapshotId, SourceRef, StreamRange, VaultId};

/// Removes files from one generation of a source's journal, and replies with the number removed.
///
/// `expected_history_hash` is the hash of the source's snapshot history when retention selected the files. The command
/// is refused if the snapshots have changed since then.
pub(crate) fn prune_files<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    generation: Generation,
    file_names: &[String],
    expected_history_hash: &[u8; 32],
) -> Outcome {
    gc::check_batch(file_names.len())?;
    let mut source = cx.existing_source(name)?;
    // Also refuse during a backup, which needs all WAL that was archived since it began.
    if source.open_session.is_some() || cx.txn.history_hash(name)? != *expected_history_hash {
        return refuse::conflict(format!(
            "the snapshots of {name} changed after the retention decision was made; it will be recomputed"
        ));
    }
    let file_kinds = FileKinds::of(cx, &source)?;
    // The current generation's journal is part of the source's record. Each generation that a journal reset has closed
    // has a record of its own.
    let closed_key = keys::journal_closed(name, generation);
    let mut closed_record: Option<ClosedJournal> = cx.txn.record(&closed_key)?;
    let current_journal = source
        .journal
        .as_mut()
        .filter(|journal| journal.generation() == generation);
    let closed_journal = closed_record.as_mut().map(|record| &mut record.journal);
    let Some(journal) = current_journal.or(closed_journal) else {
        return refuse::not_found(format!("source {name} has no journal"));
    };
    let mut removed = 0;
    for file_name in file_names {
        let Some(file) = cx.txn.journal_file(name, generation, file_name)? else {
            continue;
        };
        // Record what was removed, so that it is not mistaken for data that never arrived. `expire` records a range of
        // a stream, and `prune` a WAL segment.
        match StreamRange::from_entry_name(file_name) {
            Some(range) if file_kinds == FileKinds::Ranges => journal.expire(&range),
            _ => journal.prune(file_name),
        }
        journal.files = journal.files.saturating_sub(1);
        journal.bytes = journal.bytes.saturating_sub(file.len);
        cx.txn.delete(keys::journal_file(name, generation, file_name));
        removed += 1;
    }
    // Store the changed journal. A closed journal is deleted with its last file.
    match closed_record {
        Some(record) if record.journal.files == 0 => cx.txn.delete(closed_key),
        Some(record) => cx.txn.put(closed_key, &record)?,
        None => cx.txn.put(keys::source(name), &source)?,
    }
    Ok(Reply::Count(removed))
}

/// Removes the records of journal pages, and replies with the number removed. `gc_fence` must identify the running
/// garbage collection.
pub(crate) fn remove_pages<R: Read>(
    cx: &mut Context<'_, '_, R>,
    gc_fence: u64,
    page_ids: &[SnapshotId],
) -> Outcome {
    gc::check_batch_and_fence(cx, gc_fence, page_ids.len())?;
    let mut removed = 0;
    for id in page_ids {
        let Some(page) = cx.txn.journal_page(*id)? else {
            continue;
        };
        cx.txn.delete(keys::journal_page(*id));
        cx.txn.delete(keys::root_damage(&page.source, *id));
        // The tombstone allows the root object's copies to be deleted. The queue entry does so for the primary store.
        replicas::record_tombstone(cx, *id)?;
        gc::queue_root_deletion(cx, page.vault, *id)?;
        removed += 1;
    }
    Ok(Reply::Count(removed))
}

/// Removes root objects from the queue of `gc::queue_root_deletion`, once they are deleted from the primary store.
pub(crate) fn confirm_root_deletions<R: Read>(
    cx: &mut Context<'_, '_, R>,
    roots: &[(VaultId, SnapshotId)],
) -> Outcome {
    gc::check_batch(roots.len())?;
    for (vault, id) in roots {
        cx.txn.delete(keys::root_gone(*vault, *id));
    }
    Ok(Reply::Done)
}
