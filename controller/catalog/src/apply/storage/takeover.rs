//! Imports the sources, agents and archived WAL of an earlier controller whose store this one has taken over.
//!
//! Throughout this file, `imported` values come from the earlier controller, and `existing` ones from this catalog.

use crate::{
    apply::{
        Context, Outcome,
        journal::{is_valid_file_name, reset, streams::FileKinds},
        policies, refuse,
        snapshots::{self, shortfalls},
        sources,
    },
    command::{NewPage, Reply},
    keys,
    kv::Read,
    model::{
        Agent, ClosedJournal, Deadline, Divergent, Findings, Journal, JournalFile, JournalOutcome,
        JournalPage, Loss, NewRoots, PolicyChange, Source, SourcePlan, segment_of,
    },
    query::Queries,
    split::Split,
};
use holdfast_core::{Generation, Name, SourceRef, UnixMillis, VaultId, limits};

/// Imports a source and its agent. A source that already exists keeps its settings.
///
/// `imported` is the source's record in the earlier controller's catalog, and `findings` are the problems recorded
/// there.
pub(crate) fn import_source<R: Read>(
    cx: &mut Context<'_, '_, R>,
    agent: &Agent,
    is_agent_deleted: bool,
    imported: &Source,
    policy: Option<&Name>,
    findings: &Findings,
) -> Outcome {
    let name = &imported.source;
    if cx.txn.vault(agent.vault)?.is_none() {
        return refuse::not_found(format!("the vault of {name} was not taken over"));
    }
    match cx.txn.agent(&agent.name)?.or(cx.txn.deleted_agent(&agent.name)?) {
        Some(existing) if existing.vault != agent.vault => {
            return refuse::conflict(format!(
                "host {} has joined this cluster with a different vault from that of its old backups",
                agent.name
            ));
        }
        Some(_) => {}
        None if is_agent_deleted => cx.txn.put(keys::agent_deleted(&agent.name), agent)?,
        None => cx.txn.put(keys::agent(&agent.name), agent)?,
    }
    if let Some(existing) = cx.txn.source(name)? {
        if imported.next_sequence > existing.next_sequence {
            update_existing_source(cx, existing, imported, findings)?;
        }
        return Ok(Reply::Done);
    }
    // Start with an empty journal, because snapshots and pages are counted as they are imported. Keep the spool records
    // (`tails`), because a spool may still hold WAL. Keep the pruned ranges, so that a pruned file is not mistaken for
    // the end of the archive.
    let generation = imported.generation();
    let mut journal = Journal::unbound(generation);
    // The catalog backup may predate a journal reset, in which case its journal belongs to an older generation.
    let is_journal_current = imported
        .journal
        .as_ref()
        .map_or(Generation::FIRST, Journal::generation)
        == generation;
    if let Some(imported_journal) = &imported.journal {
        journal.tails.clone_from(&imported_journal.tails);
        if is_journal_current {
            journal.system_id = imported_journal.system_id;
            journal.pruned.clone_from(&imported_journal.pruned);
            journal.refused.clone_from(&imported_journal.refused);
            journal.expired = imported_journal.expired;
            // If the source was deleted, its undo period restarts now, as it does for snapshots.
            let now = snapshots::now(cx)?;
            journal.deleted = imported_journal.deleted.is_some().then_some(now);
        }
    }
    let source = Source {
        latest: None,
        latest_at: 0,
        snapshots: 0,
        active_job: None,
        open_session: None,
        journal: (imported.journal.is_some() || !is_journal_current).then_some(journal),
        system_id: if is_journal_current {
            imported.system_id
        } else {
            None
        },
        // They were measured with the earlier controller, and an older member would drop them.
        timings: Vec::new(),
        nodes: Default::default(),
        ..imported.clone()
    };
    cx.txn.put(keys::source(name), &source)?;
    if let Some(policy) = policy {
        policies::assign(cx, name, &PolicyChange::Is(policy.clone()), true)?;
    }
    add_findings(cx, &source, findings)?;
    Ok(Reply::Done)
}

/// Prepares an existing source for newer snapshots from the earlier controller, which will become its latest ones.
fn update_existing_source<R: Read>(
    cx: &mut Context<'_, '_, R>,
    mut existing: Source,
    imported: &Source,
    findings: &Findings,
) -> Outcome<()> {
    reset::advance(cx, &mut existing, imported.generation())?;
    existing.next_sequence = imported.next_sequence;
    if existing.successions.is_empty() {
        existing.successions.clone_from(&imported.successions);
    }
    let tested_at = |source: &Source| source.last_test.as_ref().map(|test| test.at);
    if tested_at(imported) > tested_at(&existing) {
        existing.last_test.clone_from(&imported.last_test);
        existing.newer_failed_test.clone_from(&imported.newer_failed_test);
    }
    cx.txn.put(keys::source(&existing.source), &existing)?;
    add_findings(cx, &existing, findings)?;
    if sources::may_cover_more(&existing, imported) {
        let new_roots = NewRoots {
            sequence: existing.next_sequence,
            active_job: existing.active_job,
        };
        shortfalls::update(cx, &existing.source, |shortfall| {
            shortfall.new_roots = Some(new_roots)
        })?;
    }
    Ok(())
}

/// Merges the problems that the earlier controller had recorded into the source's `Shortfall` and schedule records.
/// Sequence numbers are capped, so that the next backup can resolve the problems.
fn add_findings<R: Read>(cx: &mut Context<'_, '_, R>, source: &Source, findings: &Findings) -> Outcome<()> {
    let name = &source.source;
    let next_sequence = source.next_sequence;
    let imported = &findings.shortfall;
    shortfalls::update(cx, name, |shortfall| {
        shortfall.error.clone_from(&imported.error);
        // Of two missed deadlines, and of two changes to what the source covers (`new_roots`), keep the later one.
        let deadline = imported.deadline.map(|deadline| Deadline {
            sequence: deadline.sequence.min(next_sequence.saturating_sub(1)),
            ..deadline
        });
        let deadlines = shortfall.deadline.into_iter().chain(deadline);
        shortfall.deadline = deadlines.max_by_key(|deadline| deadline.sequence);
        let new_roots = imported.new_roots.map(|roots| NewRoots {
            sequence: roots.sequence.min(next_sequence),
            ..roots
        });
        let changes = shortfall.new_roots.into_iter().chain(new_roots);
        shortfall.new_roots = changes.max_by_key(|roots| roots.sequence);
        for loss in imported.losses.iter().take(limits::FILE_COUNTS_MAX) {
            // An item can have several losses.
            let is_other = |known: &Loss| {
                known.path != loss.path || (loss.damage.is_some() && known.since != loss.since)
            };
            if shortfall.losses.iter().all(is_other) {
                shortfall.losses.push(loss.clone());
            }
        }
        shortfall.losses.truncate(limits::FILE_COUNTS_MAX);
        if !imported.items.is_empty() {
            shortfall.items.clone_from(&imported.items);
        }
        // The imported snapshots become the newest ones, so their anomaly history replaces the local one, unless that
        // has open incidents.
        let has_open_incidents = shortfall
            .anomalies
            .as_ref()
            .is_some_and(|existing| !existing.incidents.is_empty());
        if imported.anomalies.is_some() && !has_open_incidents {
            shortfall.anomalies.clone_from(&imported.anomalies);
        }
    })?;
    // Keep the local schedule, but import the anomaly baselines and the times of the last good backups.
    if let (Some(schedule), Some(imported_schedule)) = (cx.txn.source_plan(name)?, &findings.plan) {
        let schedule = SourcePlan {
            files: imported_schedule.files,
            lost_since: imported_schedule.lost_since,
            meant: imported_schedule.meant,
            usual: imported_schedule.usual,
            saved_at: imported_schedule.saved_at,
            whole_at: imported_schedule.whole_at,
            ..schedule
        };
        cx.txn.put(keys::source_plan(name), &schedule)?;
    }
    Ok(())
}

/// Imports a journal page that was appended at `appended_at`. Pages arrive in order, but with gaps where retention has
/// deleted some.
pub(crate) fn import_page<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    vault: VaultId,
    appended_at: UnixMillis,
    new_page: &NewPage,
) -> Outcome {
    if cx.txn.journal_page(new_page.id)?.is_some() {
        return Ok(Reply::Done);
    }
    let mut source = cx.existing_source(name)?;
    if new_page.files.len() > limits::JOURNAL_PAGE_FILES
        || !new_page.files.iter().all(|file| is_valid_file_name(&file.name))
    {
        return refuse::invalid(format!(
            "page {} of {name} contains data other than WAL",
            new_page.id
        ));
    }
    let file_kinds = FileKinds::of(cx, &source)?;
    let generation = Generation::of_page(new_page.number);
    reset::advance(cx, &mut source, generation)?;

    // Find or create the journal of the page's generation. The current one is part of the source's record, and each
    // generation that a journal reset has closed has a record of its own.
    let closed_key = keys::journal_closed(name, generation);
    let mut closed_record: Option<ClosedJournal> = cx.txn.record(&closed_key)?;
    let system_id = source.system_id.unwrap_or(0);
    let journal = if generation < source.generation() {
        let record = closed_record.get_or_insert_with(|| ClosedJournal {
            journal: Journal::unbound(generation),
            closed_at: appended_at,
        });
        record.closed_at = record.closed_at.max(appended_at);
        &mut record.journal
    } else {
        source.journal.get_or_insert_with(|| Journal::new(system_id))
    };

    // Add the page's files to the journal.
    let is_newest_page = new_page.number >= journal.next_page;
    let has_former_members = Split::read(&*cx.txn)?.is_some();
    let mut outcomes = Vec::with_capacity(new_page.files.len());
    for file in &new_page.files {
        let (record, outcome) = match cx.txn.journal_file(name, generation, &file.name)? {
            Some(existing) if existing.content == file.content => (existing, JournalOutcome::There),
            Some(mut existing) => {
                journal.divergent += u64::from(!file_kinds.is_range(&file.name));
                existing.divergent.push(Divergent {
                    content: file.content,
                    page: new_page.id,
                });
                existing.divergent.truncate(limits::JOURNAL_DIVERGENT_LISTED);
                (existing, JournalOutcome::Divergent)
            }
            None => {
                journal.files += 1;
                journal.bytes = journal.bytes.saturating_add(file.len);
                update_last_file(
                    journal,
                    &file.name,
                    appended_at,
                    file_kinds,
                    is_newest_page,
                    has_former_members,
                );
                let record = JournalFile {
                    name: file.name.clone(),
                    len: file.len,
                    written_at: file.written_at,
                    content: file.content,
                    page: new_page.id,
                    at: appended_at,
                    divergent: Vec::new(),
                };
                (record, JournalOutcome::Kept)
            }
        };
        cx.txn
            .put(keys::journal_file(name, generation, &file.name), &record)?;
        outcomes.push(outcome);
    }

    // Store the journal and the page.
    if is_newest_page {
        (journal.next_page, journal.last_root) = (new_page.number.saturating_add(1), new_page.root_hash);
    }
    let page = JournalPage {
        id: new_page.id,
        source: name.clone(),
        vault,
        number: new_page.number,
        root_hash: new_page.root_hash,
        root_len: new_page.root_len,
        at: appended_at,
        outcomes,
    };
    cx.txn.put(keys::source(name), &source)?;
    if let Some(record) = closed_record.filter(|record| record.journal.files > 0) {
        cx.txn.put(closed_key, &record)?;
    }
    cx.txn.put(keys::journal_page(page.id), &page)?;
    Ok(Reply::Done)
}

/// Makes an imported file the journal's `last_file` if it is newer than the current one.
fn update_last_file(
    journal: &mut Journal,
    file_name: &str,
    appended_at: UnixMillis,
    file_kinds: FileKinds,
    is_newest_page: bool,
    has_former_members: bool,
) {
    if file_kinds.is_range(file_name) {
        // Range entries, which hold parts of a stream, are compared by time.
        if file_kinds.is_progress(file_name) && appended_at >= journal.last_at {
            (journal.last_file, journal.last_at) = (file_name.to_owned(), appended_at);
        }
    } else if has_former_members {
        // After a forced failover, the surviving and the former controllers use the same page numbers. Only the file
        // names then show which WAL is newer.
        if segment_of(file_name) > segment_of(&journal.last_file) {
            (journal.last_file, journal.last_at) = (file_name.to_owned(), appended_at.max(journal.last_at));
        }
    } else if is_newest_page {
        (journal.last_file, journal.last_at) = (file_name.to_owned(), appended_at);
    }
}
