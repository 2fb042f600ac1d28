//! Queries about journals that contain streams.

use super::{
    keys,
    kv::Read,
    model::{ClosedJournal, Journal},
    query::Queries,
};
use crate::error::Result;
use holdfast_core::SourceRef;
use holdfast_postgres::Generation;

/// Typed queries about streams.
pub trait RangeQueries: Read + Sized {
    /// A source's current or closed journal of that generation.
    fn journal_of(&self, source: &SourceRef, generation: Generation) -> Result<Option<Journal>> {
        let current = self.source(source)?.and_then(|source| source.journal);
        if let Some(journal) = current.filter(|journal| journal.generation() == generation) {
            return Ok(Some(journal));
        }
        let closed: Option<ClosedJournal> = self.record(&keys::journal_closed(source, generation))?;
        Ok(closed.map(|closed| closed.journal))
    }
}

impl<R: Read> RangeQueries for R {}
