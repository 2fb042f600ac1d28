//! Reads the record of a PostgreSQL source's timelines from the catalog.

use crate::{
    catalog::{Queries, keys, model::JournalFile, paged},
    error::Result,
};
use holdfast_core::{Generation, SourceRef};
use holdfast_postgres::{Lineage, RECORD_PREFIX};

/// The record of the timelines in one generation of a journal.
pub(crate) fn lineage_of(view: &impl Queries, source: &SourceRef, generation: Generation) -> Result<Lineage> {
    let prefix = keys::journal_file(source, generation, RECORD_PREFIX);
    let records = paged(|after, limit| view.list::<JournalFile>(&prefix, after, limit)).into_vec()?;
    Ok(Lineage::new(
        records.iter().map(|file| (file.name.as_str(), file.at)),
    ))
}
