//! Converts the state of a journal to its wire message.

use crate::catalog::model::Journal;
use holdfast_proto::v1 as pb;

/// Converts a journal to its wire message.
pub(crate) fn journal_to_wire(journal: &Journal) -> pb::Journal {
    let Journal {
        system_id,
        next_page: _,
        last_root: _,
        files,
        bytes,
        last_file,
        last_at,
        divergent,
        open_session,
        tails,
        more_sessions,
        pruned: _,
        refused: _,
        expired: _,
        deleted: _,
    } = journal.clone();
    pb::Journal {
        system_id,
        pages: journal.pages(),
        files,
        bytes,
        last_file,
        last_at,
        divergent,
        is_open: open_session.is_some() || !more_sessions.is_empty(),
        // `tails` holds the spool records, so this lists the agents that have a WAL spool.
        spooled_at: tails.into_iter().map(|tail| tail.agent.to_string()).collect(),
    }
}
