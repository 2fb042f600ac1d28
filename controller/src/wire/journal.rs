//! Converts the state of a journal to its wire message.

use super::convert;
use crate::catalog::model::Journal;
use holdfast_proto::v1 as pb;

/// Converts a journal to its wire message.
pub(crate) fn journal_to_wire(journal: &Journal) -> pb::Journal {
    convert!(journal, Journal {
        open_session, more_sessions, tails, next_page: _, last_root: _, pruned: _, refused: _, expired: _, deleted: _,
    } => pb::Journal {
        system_id, files, bytes, last_file, last_at, divergent;
        pages: journal.pages(),
        is_open: open_session.is_some() || !more_sessions.is_empty(),
        // `tails` holds the spool records, so this lists the agents that have a WAL spool.
        spooled_at: tails.iter().map(|tail| tail.agent.to_string()).collect(),
    })
}
