//! Opens journals and appends to them. A journal stores files by name, and each log entry appends one page of files.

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
use streams::Contents;

pub(super) struct OpenJournalRequest<'a> {
    pub session: SessionId,
    pub source: &'a SourceRef,
    pub agent: &'a Name,
    pub incarnation: u32,
    pub system_id: u64,
}

pub(super) fn open<R: Read>(cx: &mut Context<'_, '_, R>, new: OpenJournalRequest<'_>) -> Outcome {
    let vault = sessions::check_may_open(cx, new.agent, new.incarnation)?;
    let Some(mut source) = cx.txn.source(new.source)? else {
        return refuse(
            ErrorKind::NotFound,
            format!(
                "there is no source {}; create it first: holdfastctl apply -f FILE",
                new.source
            ),
        );
    };
    sessions::check_serves(&source, new.agent)?;
    if source.is_deleted() {
        return refuse(ErrorKind::NotFound, format!("source {} was deleted", new.source));
    }
    // An agent still seals its last records after streaming of the source has been turned off.
    let is_stream = new.system_id == 0 && (source.has_journal() || streams::has_stream_journal(cx, &source)?);
    if source.postgres.is_none() && !is_stream {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "source {} has no journal; only PostgreSQL, continuous Redis and log sources have one",
                new.source
            ),
        );
    }
    // An agent whose server is down can still seal the stream tail.
    let system_id = match &source.journal {
        Some(journal) if new.system_id == 0 && source.streaming().is_some() => {
            clusters::system_id_of(&source).unwrap_or(journal.system_id)
        }
        _ => new.system_id,
    };
    clusters::check_same_cluster(cx, &source, system_id, ErrorKind::Conflict)?;
    let mut journal = source.journal.take().unwrap_or_else(|| Journal::new(system_id));
    let may_rebind = journal.tails.is_empty();
    bind(&mut journal, new.source, system_id, may_rebind)?;
    // Several members may append concurrently. This is safe because a page that does not follow the last one is
    // refused, whichever member submits it.
    let others: Vec<SessionId> = journal.sessions().collect();
    for other in others {
        let existing = cx.txn.session(other)?;
        let existing = existing.filter(|existing| existing.state == SessionState::Open);
        if let Some(existing) = &existing
            && existing.agent != *new.agent
        {
            continue;
        }
        journal.remove_session(other);
        let Some(existing) = existing else { continue };
        // This is a retry of the same call, whose reply may have been lost.
        if existing.id == new.session {
            return Ok(opened_reply(existing, &journal));
        }
        sessions::end(
            cx,
            existing,
            SessionState::Closed,
            "its agent opened the journal anew",
        )?;
    }
    let session = Session {
        id: new.session,
        source: new.source.clone(),
        vault,
        agent: new.agent.clone(),
        incarnation: new.incarnation,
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
    cx.txn.put(keys::source(new.source), &source)?;
    sessions::put_open(cx, &session)?;
    Ok(reply)
}

/// Binds the journal to a cluster, and refuses a different one. An empty journal can be rebound if `may_rebind` is set,
/// meaning that no spool may hold WAL for it, so that a mistaken first attempt is not permanent.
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
        return refuse(
            ErrorKind::Conflict,
            format!(
                "the journal of {source} contains WAL of cluster {}, not of {system_id}; {}",
                journal.system_id,
                clusters::remedy(source)
            ),
        );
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

pub(super) fn append<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: SessionId,
    fence: u64,
    as_of_index: u64,
    new: &NewPage,
) -> Outcome {
    // A retry after a lost reply: a page with the same root hash is the same page.
    if let Some(page) = cx.txn.journal_page(new.id)? {
        if page.root_hash != new.root_hash {
            return refuse(
                ErrorKind::Conflict,
                format!("page {} already exists with a different root", new.id),
            );
        }
        let Some(journal) = cx.txn.source(&page.source)?.and_then(|source| source.journal) else {
            return refuse(
                ErrorKind::NotFound,
                format!("there is no journal of {}", page.source),
            );
        };
        return Ok(appended_reply(page.outcomes, &journal));
    }
    let session = sessions::find_open(cx, id, fence)?;
    if !session.is_journal {
        return refuse(
            ErrorKind::Invalid,
            format!("session {id} is a backup session, not a journal session"),
        );
    }
    check_page(cx, &session, as_of_index, new)?;
    let Some(mut source) = cx.txn.source(&session.source)? else {
        return refuse(
            ErrorKind::NotFound,
            format!("source {} no longer exists", session.source),
        );
    };
    let contents = Contents::of(cx, &source)?;
    contents.check(new)?;
    let Some(mut journal) = source.journal.take() else {
        return refuse(
            ErrorKind::NotFound,
            format!("there is no journal of {}", session.source),
        );
    };
    if new.number != journal.next_page || new.previous != journal.last_root {
        return refuse(
            ErrorKind::Fenced,
            format!(
                "page {} does not follow the last page in the journal of {}; reopen the journal",
                new.number, session.source
            ),
        );
    }
    let mut outcomes = Vec::with_capacity(new.files.len());
    for file in &new.files {
        outcomes.push(add_file(
            cx,
            &session.source,
            &mut journal,
            new.id,
            file,
            contents,
        )?);
    }
    journal.next_page += 1;
    journal.last_root = new.root_hash;
    let reply = appended_reply(outcomes.clone(), &journal);
    let page = JournalPage {
        id: new.id,
        source: session.source.clone(),
        vault: session.vault,
        number: new.number,
        root_hash: new.root_hash,
        root_len: new.root_len,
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

/// Validates a new page, and that no pack was lost since it was checked at `as_of_index`.
fn check_page<R: Read>(
    cx: &Context<'_, '_, R>,
    session: &Session,
    as_of_index: u64,
    new: &NewPage,
) -> Outcome<()> {
    if as_of_index > cx.index {
        return refuse(
            ErrorKind::Invalid,
            "the index of a page check must not be later than that of the page",
        );
    }
    if cx.txn.vault_use(session.vault)?.last_loss_index > as_of_index {
        return refuse(
            ErrorKind::Conflict,
            "packs of this vault were deleted or found damaged since the page was checked; check again",
        );
    }
    if new.root_len == 0 || new.root_len > limits::ROOT_MAX as u64 {
        return refuse(
            ErrorKind::Invalid,
            format!("a root object must not exceed {} bytes", limits::ROOT_MAX),
        );
    }
    if new.files.is_empty() || new.files.len() > limits::JOURNAL_PAGE_FILES {
        return refuse(
            ErrorKind::Invalid,
            format!("a page must contain 1 to {} files", limits::JOURNAL_PAGE_FILES),
        );
    }
    let names: BTreeSet<&str> = new.files.iter().map(|file| file.name.as_str()).collect();
    if names.len() < new.files.len() || !names.iter().all(|name| is_valid_file_name(name)) {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "file names in a page must be unique and consist of 1 to {} characters from 0-9, A-Z, a-z and '.'",
                limits::JOURNAL_NAME_MAX
            ),
        );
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
    new: &NewFile,
    contents: Contents,
) -> Outcome<JournalOutcome> {
    let key = keys::journal_file(source, journal.generation(), &new.name);
    let Some(mut file) = cx.txn.journal_file(source, journal.generation(), &new.name)? else {
        // This includes names that retention has deleted, because a host that was rolled back writes different WAL
        // under the same name.
        journal.files += 1;
        journal.bytes = journal.bytes.saturating_add(new.len);
        if contents.is_progress(&new.name) {
            journal.last_file.clone_from(&new.name);
            journal.last_at = cx.now;
        }
        let file = JournalFile {
            name: new.name.clone(),
            len: new.len,
            written_at: new.written_at,
            content: new.content,
            page,
            at: cx.now,
            divergent: Vec::new(),
        };
        cx.txn.put(key, &file)?;
        return Ok(JournalOutcome::Kept);
    };
    if file.len == new.len && file.content == new.content {
        return Ok(JournalOutcome::There);
    }
    let is_conflict = !contents.is_range(&new.name);
    journal.divergent += u64::from(is_conflict);
    if is_conflict
        && journal
            .refused
            .as_ref()
            .is_none_or(|refused| refused.at < journal.last_at)
    {
        journal.refused = Some(RefusedFile {
            name: new.name.clone(),
            at: cx.now,
        });
    }
    if file.divergent.len() < limits::JOURNAL_DIVERGENT_LISTED {
        file.divergent.push(Divergent {
            content: new.content,
            page,
        });
        cx.txn.put(key, &file)?;
    }
    Ok(JournalOutcome::Divergent)
}
