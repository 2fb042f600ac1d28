//! Resets a journal. The old journal generation is closed with all its files, and the source may then be bound to
//! another PostgreSQL cluster.

use crate::{
    apply::{Context, Outcome, refuse, sessions},
    command::Reply,
    keys,
    kv::Read,
    model::{ClosedJournal, Journal, SessionState, Source},
    query::Queries,
};
use holdfast_core::Generation;
use holdfast_core::SourceRef;

/// Starts the next journal generation of a PostgreSQL source, and replies with its number.
pub(crate) fn reset<R: Read>(cx: &mut Context<'_, '_, R>, name: &SourceRef) -> Outcome {
    let mut source = cx.existing_source(name)?;
    if source.journal_mode().is_some() {
        return refuse::invalid(format!(
            "only the journal of a PostgreSQL source can be reset; {name} starts a new stream when it needs one"
        ));
    }
    if !source.has_journal() {
        return refuse::invalid(format!(
            "source {name} has no journal to reset; it is not a PostgreSQL source"
        ));
    }
    if source.open_session.is_some() {
        let cancel = source
            .active_job
            .map(|job| format!(", or run: holdfastctl job cancel {job}"));
        return refuse::conflict(format!(
            "source {name} is being backed up; wait{}",
            cancel.unwrap_or_default()
        ));
    }
    let Some(next) = source.generation().next() else {
        return refuse::too_large(format!(
            "the journal of {name} has been reset too many times; create a new source"
        ));
    };
    advance(cx, &mut source, next)?;
    cx.txn.put(keys::source(name), &source)?;
    Ok(Reply::Count(next.0))
}

/// Advances the source to `generation`, unless it has already reached it. The caller must store the source.
pub(crate) fn advance<R: Read>(
    cx: &mut Context<'_, '_, R>,
    source: &mut Source,
    generation: Generation,
) -> Outcome<()> {
    if generation <= source.generation() {
        return Ok(());
    }
    let mut new_journal = Journal::unbound(generation);
    if let Some(mut journal) = source.journal.take() {
        for id in journal.sessions().collect::<Vec<_>>() {
            journal.remove_session(id);
            if let Some(session) = cx
                .txn
                .session(id)?
                .filter(|session| session.state == SessionState::Open)
            {
                sessions::end(cx, session, SessionState::Closed, "the journal was reset")?;
            }
        }
        // The spool records (`tails`) carry over to the new journal.
        new_journal.tails = std::mem::take(&mut journal.tails);
        // A streamed source needs a `ClosedJournal` record even without files, because its stream tail is retained only
        // while that record exists.
        if journal.files > 0 || source.streaming().is_some() {
            let key = keys::journal_closed(&source.source, journal.generation());
            cx.txn.put(
                key,
                &ClosedJournal {
                    journal,
                    closed_at: cx.now,
                },
            )?;
        }
    }
    source.journal = Some(new_journal);
    source.system_id = None;
    source.next_sequence = generation.first_snapshot();
    Ok(())
}
