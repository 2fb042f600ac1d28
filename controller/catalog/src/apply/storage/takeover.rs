//! Imports the sources, agents and archived WAL of an earlier controller whose store this one has taken over.

use crate::{
    apply::{
        Context, Outcome,
        journal::{is_valid_file_name, reset, streams::Contents},
        policies, refuse,
        snapshots::{self, shortfalls},
        sources,
    },
    command::{NewPage, Reply},
    keys,
    kv::Read,
    model::{
        Agent, ClosedJournal, Deadline, Divergent, Findings, Journal, JournalFile, JournalOutcome,
        JournalPage, NewRoots, PolicyChange, Source, SourcePlan, segment_of,
    },
    query::Queries,
    split::Split,
};
use holdfast_core::Generation;
use holdfast_core::{ErrorKind, Name, SourceRef, UnixMillis, VaultId, limits};

/// Imports a source and its agent. A source that already exists keeps its settings.
pub(crate) fn import_source<R: Read>(
    cx: &mut Context<'_, '_, R>,
    (agent, is_retired): (&Agent, bool),
    old: &Source,
    policy: Option<&Name>,
    findings: &Findings,
) -> Outcome {
    let name = &old.source;
    if cx.txn.vault(agent.vault)?.is_none() {
        return refuse(
            ErrorKind::NotFound,
            format!("the vault of {name} was not taken over"),
        );
    }
    match cx.txn.agent(&agent.name)?.or(cx.txn.deleted_agent(&agent.name)?) {
        Some(known) if known.vault != agent.vault => {
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "host {} has joined this cluster with a different vault from that of its old backups",
                    agent.name
                ),
            );
        }
        Some(_) => {}
        None if is_retired => cx.txn.put(keys::agent_deleted(&agent.name), agent)?,
        None => cx.txn.put(keys::agent(&agent.name), agent)?,
    }
    if let Some(known) = cx.txn.source(name)? {
        if old.next_sequence > known.next_sequence {
            catch_up(cx, known, old, findings)?;
        }
        return Ok(Reply::Done);
    }
    // Snapshots and pages are counted as they are imported. Spool records are kept, because a spool may still hold WAL.
    // Pruned ranges are kept, so that a pruned file is not mistaken for the end of the archive.
    let generation = old.generation();
    let mut journal = Journal::unbound(generation);
    // The catalog backup may predate a journal reset.
    let is_current = old
        .journal
        .as_ref()
        .map_or(Generation::FIRST, Journal::generation)
        == generation;
    if let Some(old) = &old.journal {
        journal.tails.clone_from(&old.tails);
        if is_current {
            (journal.system_id, journal.pruned) = (old.system_id, old.pruned.clone());
            journal.refused.clone_from(&old.refused);
            journal.expired = old.expired;
            // The undo period restarts, as it does for snapshots.
            journal.deleted = old.deleted.and(Some(snapshots::now(cx)?));
        }
    }
    let source = Source {
        latest: None,
        latest_at: 0,
        snapshots: 0,
        active_job: None,
        open_session: None,
        journal: (old.journal.is_some() || !is_current).then_some(journal),
        system_id: old.system_id.filter(|_| is_current),
        ..old.clone()
    };
    cx.txn.put(keys::source(name), &source)?;
    if let Some(policy) = policy {
        policies::assign(cx, name, &PolicyChange::Is(policy.clone()), true)?;
    }
    add_findings(cx, &source, findings)?;
    Ok(Reply::Done)
}

/// Prepares an existing source for newer snapshots from the earlier controller, which will become its latest ones.
fn catch_up<R: Read>(
    cx: &mut Context<'_, '_, R>,
    mut known: Source,
    old: &Source,
    findings: &Findings,
) -> Outcome<()> {
    reset::advance(cx, &mut known, old.generation())?;
    known.next_sequence = old.next_sequence;
    let tested_at = |source: &Source| source.last_test.as_ref().map(|test| test.at);
    if tested_at(old) > tested_at(&known) {
        known.last_test.clone_from(&old.last_test);
    }
    cx.txn.put(keys::source(&known.source), &known)?;
    add_findings(cx, &known, findings)?;
    if sources::may_cover_more(&known, old) {
        let new_roots = NewRoots {
            sequence: known.next_sequence,
            active_job: known.active_job,
        };
        shortfalls::update(cx, &known.source, |shortfall| {
            shortfall.new_roots = Some(new_roots)
        })?;
    }
    Ok(())
}

/// Merges the problems that the earlier controller had recorded. Sequence numbers are capped, so that the next backup
/// can resolve the problems.
fn add_findings<R: Read>(cx: &mut Context<'_, '_, R>, source: &Source, findings: &Findings) -> Outcome<()> {
    let (name, next, old) = (&source.source, source.next_sequence, &findings.shortfall);
    shortfalls::update(cx, name, |shortfall| {
        shortfall.error.clone_from(&old.error);
        let deadline = old.deadline.map(|deadline| Deadline {
            sequence: deadline.sequence.min(next.saturating_sub(1)),
            ..deadline
        });
        let deadlines = shortfall.deadline.into_iter().chain(deadline);
        shortfall.deadline = deadlines.max_by_key(|deadline| deadline.sequence);
        let new_roots = old.new_roots.map(|roots| NewRoots {
            sequence: roots.sequence.min(next),
            ..roots
        });
        let changes = shortfall.new_roots.into_iter().chain(new_roots);
        shortfall.new_roots = changes.max_by_key(|roots| roots.sequence);
        for loss in old.losses.iter().take(limits::FILE_COUNTS_MAX) {
            if shortfall.losses.iter().all(|known| known.path != loss.path) {
                shortfall.losses.push(loss.clone());
            }
        }
        shortfall.losses.truncate(limits::FILE_COUNTS_MAX);
        // The imported snapshots become the newest ones, so their history replaces a history without incidents.
        if shortfall
            .anomalies
            .as_ref()
            .is_none_or(|own| own.incidents.is_empty())
            && old.anomalies.is_some()
        {
            shortfall.anomalies.clone_from(&old.anomalies);
        }
    })?;
    if let (Some(plan), Some(old)) = (cx.txn.source_plan(name)?, &findings.plan) {
        let plan = SourcePlan {
            files: old.files,
            lost_since: old.lost_since,
            meant: old.meant,
            usual: old.usual,
            saved_at: old.saved_at,
            whole_at: old.whole_at,
            ..plan
        };
        cx.txn.put(keys::source_plan(name), &plan)?;
    }
    Ok(())
}

/// Imports a journal page. Pages arrive in order, but with gaps where retention has deleted some.
pub(crate) fn import_page<R: Read>(
    cx: &mut Context<'_, '_, R>,
    name: &SourceRef,
    vault: VaultId,
    at: UnixMillis,
    new: &NewPage,
) -> Outcome {
    if cx.txn.journal_page(new.id)?.is_some() {
        return Ok(Reply::Done);
    }
    let Some(mut source) = cx.txn.source(name)? else {
        return refuse(ErrorKind::NotFound, format!("there is no source {name}"));
    };
    if new.files.len() > limits::JOURNAL_PAGE_FILES
        || !new.files.iter().all(|file| is_valid_file_name(&file.name))
    {
        return refuse(
            ErrorKind::Invalid,
            format!("page {} of {name} contains data other than WAL", new.id),
        );
    }
    let contents = Contents::of(cx, &source)?;
    let generation = Generation::of_page(new.number);
    reset::advance(cx, &mut source, generation)?;
    let closed_key = keys::journal_closed(name, generation);
    let mut closed: Option<ClosedJournal> = cx.txn.record(&closed_key)?;
    let system_id = source.system_id.unwrap_or(0);
    let journal = if generation < source.generation() {
        let closed = closed.get_or_insert_with(|| ClosedJournal {
            journal: Journal::unbound(generation),
            closed_at: at,
        });
        closed.closed_at = closed.closed_at.max(at);
        &mut closed.journal
    } else {
        source.journal.get_or_insert_with(|| Journal::new(system_id))
    };
    let is_newest = new.number >= journal.next_page;
    // After a forced failover both sides use the same page numbers, so only the file names show which WAL is newer.
    let is_split = Split::read(&*cx.txn)?.is_some();
    let mut outcomes = Vec::with_capacity(new.files.len());
    for file in &new.files {
        let (record, outcome) = match cx.txn.journal_file(name, generation, &file.name)? {
            Some(known) if known.content == file.content => (known, JournalOutcome::There),
            Some(mut known) => {
                journal.divergent += u64::from(!contents.is_range(&file.name));
                known.divergent.push(Divergent {
                    content: file.content,
                    page: new.id,
                });
                known.divergent.truncate(limits::JOURNAL_DIVERGENT_LISTED);
                (known, JournalOutcome::Divergent)
            }
            None => {
                journal.files += 1;
                journal.bytes = journal.bytes.saturating_add(file.len);
                if contents.is_range(&file.name) {
                    if contents.is_progress(&file.name) && at >= journal.last_at {
                        (journal.last_file, journal.last_at) = (file.name.clone(), at);
                    }
                } else if is_split {
                    if segment_of(&file.name) > segment_of(&journal.last_file) {
                        (journal.last_file, journal.last_at) = (file.name.clone(), at.max(journal.last_at));
                    }
                } else if is_newest {
                    (journal.last_file, journal.last_at) = (file.name.clone(), at);
                }
                (
                    JournalFile {
                        name: file.name.clone(),
                        len: file.len,
                        written_at: file.written_at,
                        content: file.content,
                        page: new.id,
                        at,
                        divergent: Vec::new(),
                    },
                    JournalOutcome::Kept,
                )
            }
        };
        cx.txn
            .put(keys::journal_file(name, generation, &file.name), &record)?;
        outcomes.push(outcome);
    }
    if is_newest {
        (journal.next_page, journal.last_root) = (new.number.saturating_add(1), new.root_hash);
    }
    let page = JournalPage {
        id: new.id,
        source: name.clone(),
        vault,
        number: new.number,
        root_hash: new.root_hash,
        root_len: new.root_len,
        at,
        outcomes,
    };
    cx.txn.put(keys::source(name), &source)?;
    if let Some(closed) = closed.filter(|closed| closed.journal.files > 0) {
        cx.txn.put(closed_key, &closed)?;
    }
    cx.txn.put(keys::journal_page(page.id), &page)?;
    Ok(Reply::Done)
}
