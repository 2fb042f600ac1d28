//! Reads the record of a PostgreSQL source's timelines from the catalog, and describes a second primary.

use crate::{
    catalog::{
        Queries, keys,
        model::{JournalFile, NodeTimeline, Source},
        paged,
    },
    error::Result,
};
use holdfast_core::{Generation, Name, SourceRef};
use holdfast_postgres::{Inheritance, Lineage, RECORD_PREFIX};

/// The record of the timelines in one generation of a journal.
pub(crate) fn lineage_of(view: &impl Queries, source: &SourceRef, generation: Generation) -> Result<Lineage> {
    let prefix = keys::journal_file(source, generation, RECORD_PREFIX);
    let records = paged(|after, limit| view.list::<JournalFile>(&prefix, after, limit)).into_vec()?;
    Ok(Lineage::new(
        records.iter().map(|file| (file.name.as_str(), file.at)),
    ))
}

/// The later generations that continue the history of `first`, oldest first.
pub(crate) fn continuations(
    view: &impl Queries,
    source: &Source,
    first: Generation,
) -> Result<Vec<(Generation, Inheritance)>> {
    let mut found = Vec::new();
    for generation in (first.0 + 1..=source.generation().0).map(Generation) {
        let Some((inheritance, _)) = lineage_of(view, &source.source, generation)?.inheritance() else {
            break;
        };
        found.push((generation, inheritance));
    }
    Ok(found)
}

/// Returns how a second primary limits the recovery of a source, and the remedy.
pub(crate) fn describe_second_primary(
    name: &SourceRef,
    agent: &Name,
    copy: &NodeTimeline,
) -> (String, String) {
    let text = format!(
        "recoverable only without the commits on {agent}, which is a second primary on timeline {}",
        copy.timeline
    );
    let remedy = format!(
        "if it is the real primary, run `holdfastctl agent set-primary {name} {agent}`; if it is a test, run \
         `holdfastctl agent set-test {name} {agent}`; otherwise, stop it or make it a standby"
    );
    (text, remedy)
}
