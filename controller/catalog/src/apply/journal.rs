//! Opens journals and appends to them.
//!
//! A journal is a source's archived change log, such as PostgreSQL's WAL, and stores files by name. An agent opens a
//! journal session, and then appends *journal pages*: batches of files, one batch per Raft log entry.

pub(super) mod prune;
pub(super) mod reset;
pub(super) mod spool_records;
pub(super) mod streams;

use super::{Context, Outcome, jobs::clusters, refuse, sessions};
use crate::{
    command::{NewFile, NewPage, Reply},
    keys,
    kv::Read,
    model::{
        Divergent, Journal, JournalFile, JournalOutcome, JournalPage, RefusedFile, Session, SessionState,
    },
    query::Queries,
};
use holdfast_core::{ErrorKind, JobId, Name, SessionId, SnapshotId, SourceRef, limits};
use std::collections::BTreeSet;
use streams::FileKinds;

/// The parameters of `Command::OpenJournal`.
pub(super) struct OpenJournalRequest<'a> {
    pub session: SessionId,
    pub source: &'a SourceRef,
    pub agent: &'a Name,
    pub incarnation: u32,
    pub system_id: u64,
}

/// Opens a session for appending to a source's journal, and creates the journal if necessary. Any earlier session of
/// the same agent is closed.
pub(super) fn open<R: Read>(cx: &mut Context<'_, '_, R>, request: OpenJournalRequest<'_>) -> Outcome {
    let vault = sessions::check_may_open(cx, request.agent, request.incarnation, request.source)?;
    let Some(mut source) = cx.txn.source(request.source)? else {
        return refuse::not_found(format!(
            "there is no source {}; create it first: holdfastctl apply -f FILE",
            request.source
        ));
    };
    sessions::check_serves(&source, request.agent)?;
    sessions::check_vault(cx, request.source, request.agent, vault)?;
    if source.is_deleted() {
        return refuse::not_found(format!("source {} was deleted", request.source));
    }
    // A system identifier of 0 means that the agent names no PostgreSQL cluster, as for other kinds of stream. An
    // existing stream journal can be opened even after streaming was turned off, so that the agent can store its last
    // records.
    let is_stream =
        request.system_id == 0 && (source.has_journal() || streams::has_stream_journal(cx, &source)?);
    if source.postgres.is_none() && !is_stream {
        return refuse::invalid(format!(
            "source {} has no journal; only PostgreSQL, continuous Redis and log sources have one",
            request.source
        ));
    }
    // An agent whose PostgreSQL server is down cannot read the system identifier. Use the recorded one, so that the
    // agent can still store the stream tail in a page.
    let system_id = match &source.journal {
        Some(journal) if request.system_id == 0 && source.streaming().is_some() => {
            clusters::system_id_of(&source).unwrap_or(journal.system_id)
        }
        _ => request.system_id,
    };
    clusters::check_same_cluster(cx, &source, system_id, ErrorKind::Conflict)?;
    let mut journal = source.journal.take().unwrap_or_else(|| Journal::new(system_id));
    // `tails` holds the spool records, one for each spool that may still contain WAL.
    let may_rebind = journal.tails.is_empty();
    bind(&mut journal, request.source, system_id, may_rebind)?;
    // Keep the open sessions of other agents, because several members of a source may append concurrently. This is safe
    // because a page that does not follow the last one is refused, whichever member submits it.
    let session_ids: Vec<SessionId> = journal.sessions().collect();
    for session_id in session_ids {
        let existing = cx.txn.session(session_id)?;
        let existing = existing.filter(|existing| existing.state == SessionState::Open);
        if let Some(existing) = &existing
            && existing.agent != *request.agent
        {
            continue;
        }
        journal.remove_session(session_id);
        let Some(existing) = existing else { continue };
        // This is a retry of the same call, whose reply may have been lost.
        if existing.id == request.session {
            return Ok(opened_reply(existing, &journal));
        }
        sessions::end(
            cx,
            existing,
            SessionState::Closed,
            "its agent opened the journal anew",
        )?;
    }
    // A journal session has no job or snapshot, so those fields are zero.
    let session = Session {
        id: request.session,
        source: request.source.clone(),
        vault,
        agent: request.agent.clone(),
        incarnation: request.incarnation,
        job: JobId([0; 16]),
        attempt: 0,
        fence: cx.index,
        parent: None,
        snapshot: SnapshotId([0; 16]),
        sequence: 0,
        opened_at: cx.now,
        state: SessionState::Open,
        ended_at: 0,
        reason: String::new(),
        packs: 0,
        is_journal: true,
        given_up: false,
    };
    journal.add_session(session.id);
    let reply = opened_reply(session.clone(), &journal);
    source.journal = Some(journal);
    cx.txn.put(keys::source(request.source), &source)?;
    sessions::put_open(cx, &session)?;
    Ok(reply)
}

/// Binds the journal to a PostgreSQL cluster, and refuses if it is bound to another.
///
/// An empty journal can be rebound, so that a mistaken first attempt is not permanent. The caller allows that with
/// `may_rebind` if no spool can hold WAL of the previous cluster.
pub(super) fn bind(
    journal: &mut Journal,
    source: &SourceRef,
    system_id: u64,
    may_rebind: bool,
) -> Outcome<()> {
    // A system identifier of 0 means that the journal was reset, or imported without a catalog backup.
    if (journal.pages() == 0 && may_rebind) || journal.system_id == 0 {
        journal.system_id = system_id;
    }
    if journal.system_id != system_id {
        return refuse::conflict(format!(
            "the journal of {source} contains WAL of cluster {}, not of {system_id}; {}",
            journal.system_id,
            clusters::remedy(source)
        ));
    }
    Ok(())
}

fn opened_reply(session: Session, journal: &Journal) -> Reply {
    Reply::Journal {
        session: Box::new(session),
        next_page: journal.next_page,
        last_root: journal.last_root,
    }
}

/// Appends a page to the journal of session `id`. `fence` must be the Raft log index at which that session was opened.
/// `as_of_index` is the Raft log index at which the controller checked that the page's content is stored.
pub(super) fn append<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: SessionId,
    fence: u64,
    as_of_index: u64,
    new_page: &NewPage,
) -> Outcome {
    // A retry after a lost reply: a page with the same root hash is the same page.
    if let Some(page) = cx.txn.journal_page(new_page.id)? {
        if page.root_hash != new_page.root_hash {
            return refuse::conflict(format!(
                "page {} already exists with a different root",
                new_page.id
            ));
        }
        let Some(journal) = cx.txn.source(&page.source)?.and_then(|source| source.journal) else {
            return refuse::not_found(format!("there is no journal of {}", page.source));
        };
        return Ok(appended_reply(page.outcomes, &journal));
    }
    let session = sessions::find_open(cx, id, fence)?;
    if !session.is_journal {
        return refuse::invalid(format!("session {id} is a backup session, not a journal session"));
    }
    check_page(cx, &session, as_of_index, new_page)?;
    let Some(mut source) = cx.txn.source(&session.source)? else {
        return refuse::not_found(format!("source {} no longer exists", session.source));
    };
    let file_kinds = FileKinds::of(cx, &source)?;
    file_kinds.check(new_page)?;
    let Some(mut journal) = source.journal.take() else {
        return refuse::not_found(format!("there is no journal of {}", session.source));
    };
    if new_page.number != journal.next_page || new_page.previous != journal.last_root {
        return refuse::fenced(format!(
            "page {} does not follow the last page in the journal of {}; reopen the journal",
            new_page.number, session.source
        ));
    }
    let mut outcomes = Vec::with_capacity(new_page.files.len());
    for file in &new_page.files {
        outcomes.push(add_file(
            cx,
            &session.source,
            &mut journal,
            new_page.id,
            file,
            file_kinds,
        )?);
    }
    journal.next_page += 1;
    journal.last_root = new_page.root_hash;
    let reply = appended_reply(outcomes.clone(), &journal);
    let page = JournalPage {
        id: new_page.id,
        source: session.source.clone(),
        vault: session.vault,
        number: new_page.number,
        root_hash: new_page.root_hash,
        root_len: new_page.root_len,
        at: cx.now,
        outcomes,
    };
    source.journal = Some(journal);
    cx.txn.put(keys::source(&session.source), &source)?;
    cx.txn.put(keys::journal_page(page.id), &page)?;
    Ok(reply)
}

fn appended_reply(outcomes: Vec<JournalOutcome>, journal: &Journal) -> Reply {
    Reply::Appended {
        outcomes,
        next_page: journal.next_page,
        last_root: journal.last_root,
    }
}

/// Validates a new page. Refuses it if a pack of the vault was lost after the page's content was checked at
/// `as_of_index`.
fn check_page<R: Read>(
    cx: &Context<'_, '_, R>,
    session: &Session,
    as_of_index: u64,
    page: &NewPage,
) -> Outcome<()> {
    if as_of_index > cx.index {
        return refuse::invalid("the index of a page check must not be later than that of the page");
    }
    if cx.txn.vault_use(session.vault)?.last_loss_index > as_of_index {
        return refuse::conflict(
            "packs of this vault were deleted or found damaged since the page was checked; check again",
        );
    }
    if page.root_len == 0 || page.root_len > limits::ROOT_MAX as u64 {
        return refuse::invalid(format!(
            "a root object must not exceed {} bytes",
            limits::ROOT_MAX
        ));
    }
    if page.files.is_empty() || page.files.len() > limits::JOURNAL_PAGE_FILES {
        return refuse::invalid(format!(
            "a page must contain 1 to {} files",
            limits::JOURNAL_PAGE_FILES
        ));
    }
    let names: BTreeSet<&str> = page.files.iter().map(|file| file.name.as_str()).collect();
    if names.len() < page.files.len() || !names.iter().all(|name| is_valid_file_name(name)) {
        return refuse::invalid(format!(
            "file names in a page must be unique and consist of 1 to {} characters from 0-9, A-Z, a-z and '.'",
            limits::JOURNAL_NAME_MAX
        ));
    }
    Ok(())
}

/// Whether `name` has the form of a WAL file name. Nothing that could be a path is accepted.
pub(super) fn is_valid_file_name(name: &str) -> bool {
    (1..=limits::JOURNAL_NAME_MAX).contains(&name.len())
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
}

/// Adds a file to the journal. Readers always get the first content stored under a name. Different content is kept
/// alongside it for operators to inspect.
fn add_file<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &SourceRef,
    journal: &mut Journal,
    page: SnapshotId,
    new_file: &NewFile,
    file_kinds: FileKinds,
) -> Outcome<JournalOutcome> {
    let key = keys::journal_file(source, journal.generation(), &new_file.name);
    let Some(mut stored) = cx
        .txn
        .journal_file(source, journal.generation(), &new_file.name)?
    else {
        // A name that retention has deleted is stored again like a new one, because a host that was rolled back writes
        // different WAL under the same name.
        journal.files += 1;
        journal.bytes = journal.bytes.saturating_add(new_file.len);
        if file_kinds.is_progress(&new_file.name) {
            journal.last_file.clone_from(&new_file.name);
            journal.last_at = cx.now;
        }
        let stored = JournalFile {
            name: new_file.name.clone(),
            len: new_file.len,
            written_at: new_file.written_at,
            content: new_file.content,
            page,
            at: cx.now,
            divergent: Vec::new(),
        };
        cx.txn.put(key, &stored)?;
        return Ok(JournalOutcome::Kept);
    };
    if stored.len == new_file.len && stored.content == new_file.content {
        return Ok(JournalOutcome::There);
    }
    // The name is already stored with different content. That is a conflict, unless the file is a range entry.
    let is_conflict = !file_kinds.is_range(&new_file.name);
    journal.divergent += u64::from(is_conflict);
    // Record only the first conflict since archiving last made progress.
    let is_first_conflict = journal
        .refused
        .as_ref()
        .is_none_or(|refused| refused.at < journal.last_at);
    if is_conflict && is_first_conflict {
        journal.refused = Some(RefusedFile {
            name: new_file.name.clone(),
            at: cx.now,
        });
    }
    if stored.divergent.len() < limits::JOURNAL_DIVERGENT_LISTED {
        stored.divergent.push(Divergent {
            content: new_file.content,
            page,
        });
        cx.txn.put(key, &stored)?;
    }
    Ok(JournalOutcome::Divergent)
}
