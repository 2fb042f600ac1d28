//! Rules for journals that contain streams, such as Redis commands or log lines.
//!
//! A stream is stored as *range entries*: journal files whose names specify a range of stream offsets. The rules apply
//! from cluster level 2 (`level::STREAMS`), and have no effect at level 1.

use crate::{
    apply::{Context, Outcome, refuse, sessions, snapshots},
    command::{Actor, NewPage, Reply},
    keys,
    kv::Read,
    level,
    model::{Journal, JournalMode, SessionState, Source, SourceSpec},
    query::{Queries, groups::GroupQueries as _, ranges::RangeQueries as _},
};
use holdfast_core::{SessionId, StreamRange, is_range_entry, limits};

/// The kinds of files that a journal holds, which determine how its range entries are recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKinds {
    /// Only WAL files. At cluster level 1, every name is a WAL file.
    Wal,
    /// WAL files and range entries. Only the WAL files indicate the progress of archiving.
    WalAndRanges,
    /// Only range entries.
    Ranges,
}

impl FileKinds {
    /// Returns the kinds of files that the journal of `source` holds.
    pub fn of<R: Read>(cx: &Context<'_, '_, R>, source: &Source) -> Outcome<Self> {
        Ok(if level::in_force(&*cx.txn)? < level::STREAMS {
            Self::Wal
        } else if source.spec.is_some() {
            Self::Ranges
        } else {
            Self::WalAndRanges
        })
    }

    /// Whether a name denotes a range entry. Two versions of one entry differ only in their record times, so they do
    /// not conflict.
    pub fn is_range(self, name: &str) -> bool {
        self != Self::Wal && is_range_entry(name)
    }

    /// Whether a new file becomes the journal's `last_file`.
    pub fn is_progress(self, name: &str) -> bool {
        self == Self::Ranges || !self.is_range(name)
    }

    /// Refuses malformed range entries, and WAL in a journal of another kind.
    pub fn check(self, page: &NewPage) -> Outcome<()> {
        let mut names = page.files.iter().map(|file| file.name.as_str());
        let is_invalid = |name: &&str| {
            (self == Self::Ranges || self.is_range(name)) && StreamRange::from_entry_name(name).is_none()
        };
        match names.find(is_invalid) {
            Some(name) => refuse::invalid(format!("{name} is not a valid range entry")),
            None => Ok(()),
        }
    }
}

/// Whether a source has a journal that contains only streams.
pub(crate) fn has_stream_journal<R: Read>(cx: &Context<'_, '_, R>, source: &Source) -> Outcome<bool> {
    Ok(source.has_stream_journal() && FileKinds::of(cx, source)? == FileKinds::Ranges)
}

/// Refuses new settings that do not fit the source's journal or snapshots. `spec` is the new specification, or `None`
/// for a file or PostgreSQL source.
pub(crate) fn check_change<R: Read>(
    cx: &Context<'_, '_, R>,
    source: &Source,
    spec: Option<&SourceSpec>,
) -> Outcome<()> {
    let name = &source.source;
    let journal_obstacle = if has_stream_journal(cx, source)? {
        let is_same_kind = spec.map(|spec| &spec.kind) == source.spec.as_ref().map(|spec| &spec.kind);
        (!is_same_kind).then_some("has a journal")
    } else {
        // A source with archived WAL must not change to another kind. Its journal would be neither monitored nor
        // pruned, and restores would try to replay it.
        (spec.is_some() && source.journal.is_some()).then_some("has archived WAL")
    };
    let has_backups = || -> Outcome<bool> {
        Ok(source.active_job.is_some()
            || cx.txn.group_of(name)?.is_some()
            || !cx.txn.snapshots_of(name, None, 1)?.items.is_empty())
    };
    let is_journal_only = spec.is_some_and(|spec| spec.journal == Some(JournalMode::Only));
    let obstacle = if journal_obstacle.is_none() && is_journal_only && has_backups()? {
        Some("has backups or belongs to a group")
    } else {
        journal_obstacle
    };
    match obstacle {
        Some(obstacle) => refuse::conflict(format!(
            "source {name} {obstacle}, so its kind cannot change; use another name"
        )),
        None => Ok(()),
    }
}

/// Refuses the backup of a source that takes no snapshots.
pub(crate) fn check_backup(source: &Source) -> Outcome<()> {
    let reason = if source.is_deleted() {
        "was deleted; apply it again to undo that"
    } else if source.is_journal_only() {
        "is recorded continuously and has no snapshots, so it needs no backup"
    } else {
        return Ok(());
    };
    refuse::invalid(format!("source {} {reason}", source.source))
}

/// Deletes a source that has streams and no snapshots. Agents stop following it at once. Its record is removed by a
/// later deletion, after retention and garbage collection have removed its pages. Returns `None` if the record can be
/// removed now.
pub(crate) fn delete<R: Read>(cx: &mut Context<'_, '_, R>, source: &Source) -> Outcome<Option<Reply>> {
    let name = &source.source;
    // The controller only completes an operator's deletion. If the source is not marked as deleted, that deletion was
    // undone.
    if cx.proposal.actor == Actor::System && !source.is_deleted() {
        return refuse::conflict(format!("source {name} was applied again"));
    }
    let sessions: Vec<SessionId> = source.journal.iter().flat_map(Journal::sessions).collect();
    for id in sessions {
        if let Some(session) = cx
            .txn
            .session(id)?
            .filter(|session| session.state == SessionState::Open)
        {
            sessions::end(cx, session, SessionState::Closed, "its source was deleted")?;
        }
    }
    // Ending the sessions has changed the record.
    let Some(mut source) = cx.txn.source(name)? else {
        return Ok(None);
    };
    let now = snapshots::now(cx)?;
    let Some(journal) = &mut source.journal else {
        return Ok(None);
    };
    // Wait for the undo period even if the journal has no page, because the stream tail may still hold data.
    let deleted_at = *journal.deleted.get_or_insert(now);
    if now.since(deleted_at) >= limits::UNDO_PERIOD_MS && journal.files == 0 && !cx.txn.has_pages(name)? {
        return Ok(None);
    }
    source.changed_at = deleted_at.date;
    cx.txn.put(keys::source(name), &source)?;
    Ok(Some(Reply::Deleted {
        undo_until: deleted_at.date.saturating_add(limits::UNDO_PERIOD_MS),
    }))
}
