//! The calls that list a journal's files and recoverable range, and that reset a journal.

use super::{
    Control,
    lists::{after_of, limit_of, next_of},
};
use crate::{
    catalog::{Actor, Command, Queries as _, Reply, model::ClosedJournal, query::ranges::RangeQueries as _},
    data::{journal::file_to_wire, spools},
    error::{Error, Result},
    wire::wire_expired,
};
use holdfast_core::Generation;
use holdfast_proto::v1;

impl Control {
    pub(super) async fn list_journal(
        &self,
        actor: Actor,
        request: v1::ListJournalRequest,
    ) -> Result<v1::ListJournalResponse> {
        let name = self.source_for(&actor, request.source.as_ref())?;
        let (after, limit) = (after_of(&request.after)?, limit_of(request.limit));
        // Spools, closed generations and the recoverable range are reported only with the first page.
        let spools = match after {
            None => spools::query_spools(&self.catalog.read().await?, &*self.fleet, &name, None).await?,
            Some(_) => Vec::new(),
        };
        // Read the catalog after the agents have answered, so that it contains every file that has left their spools.
        let view = self.catalog.read().await?;
        let source = view
            .source(&name)?
            .ok_or_else(|| Error::not_found(format!("there is no source {name}; see `get sources`")))?;
        let current = source.generation();
        let generation = request.generation.map_or(current, Generation);
        let page = view.journal_files(&name, generation, after.as_deref(), limit)?;
        let mut answer = v1::ListJournalResponse {
            next: next_of(&page),
            files: page.items.into_iter().map(file_to_wire).collect(),
            // The wire field `tails` holds the state of the WAL spools, not stream tails.
            tails: if generation == current { spools } else { Vec::new() },
            current_generation: current.0,
            // Read the expired range after the files. Anything that retention removed before the listing is then
            // reported as expired, and not as a gap.
            expired: view
                .journal_of(&name, generation)?
                .and_then(|journal| journal.expired)
                .map(wire_expired),
            ..v1::ListJournalResponse::default()
        };
        if after.is_none() {
            let closed = view.closed_journals(&name)?;
            let all = closed.iter().map(|closed| &closed.journal).chain(&source.journal);
            let pruned = all
                .filter(|journal| journal.generation() == generation)
                .flat_map(|journal| journal.pruned.clone());
            answer.deleted = pruned
                .map(|range| v1::WalRange {
                    first: range.first,
                    last: range.last,
                    stop_lsn: range.stop_lsn,
                })
                .collect();
            answer.closed = closed.iter().map(closed_to_wire).collect();
            answer.recoverable = self.health.recoverable(&source, &mut Vec::new())?;
            if generation == current {
                let until = answer.recoverable.as_ref().map(|found| found.until);
                answer.coverage = self.health.coverage(&source, until)?;
            }
        }
        Ok(answer)
    }

    pub(super) async fn reset_journal(
        &self,
        actor: Actor,
        request: v1::ResetJournalRequest,
    ) -> Result<v1::ResetJournalResponse> {
        let source = self.source_for(&actor, request.source.as_ref())?;
        let command = Command::ResetJournal { source };
        match self.propose(actor, &request.request_id, command).await? {
            Reply::Count(generation) => Ok(v1::ResetJournalResponse { generation }),
            other => Err(Error::Internal(format!(
                "unexpected reply to a journal reset: {other:?}"
            ))),
        }
    }
}

fn closed_to_wire(closed: &ClosedJournal) -> v1::ClosedJournal {
    v1::ClosedJournal {
        generation: closed.journal.generation().0,
        closed_at: closed.closed_at,
        refused_at: closed.journal.refused.as_ref().map_or(0, |refused| refused.at),
    }
}
