//! Pages of journals of which no file is left: they are forgotten, and with them goes what they alone hold.

use super::{BATCH, Gc};
use crate::{
    catalog::{Actor, CatalogView, Command, Queries as _},
    error::Result,
};
use holdfast_core::{SnapshotId, SourceRef, limits};
use holdfast_postgres::Generation;
use std::collections::{HashMap, HashSet};

/// Whoever appended a page may still ask what became of it.
const RECENT_MS: u64 = 24 * 3600 * 1000;

impl Gc {
    /// Forgets such pages of sources whose WAL goes by a policy.
    pub(super) async fn forget_pages(&self, fence: u64, view: &CatalogView) -> Result<()> {
        let mut kept: HashMap<SourceRef, HashSet<SnapshotId>> = HashMap::new();
        let mut after = None;
        loop {
            let page = view.sources(after.as_deref(), limits::LIST_PAGE)?;
            for source in page.items {
                let current = source.generation();
                let mut journal = source.journal.iter();
                let has_expired =
                    journal.any(|journal| !journal.pruned.is_empty() || journal.expired.is_some());
                // Streamed WAL loses its range entries to finished segments, which leaves no record.
                if !current.is_first() || has_expired || source.streaming().is_some() {
                    let mut pages = pages_with_files(view, &source.source, current)?;
                    for closed in view.closed_journals(&source.source)? {
                        pages.extend(pages_with_files(
                            view,
                            &source.source,
                            closed.journal.generation(),
                        )?);
                    }
                    kept.insert(source.source, pages);
                }
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        if kept.is_empty() {
            return Ok(());
        }
        let (now, mut empty) = (self.catalog.now(), Vec::new());
        loop {
            let pages = view.journal_pages(after.as_deref(), limits::LIST_PAGE)?;
            let is_empty = pages.items.iter().filter(|page| {
                let is_old = now.saturating_sub(page.at) > RECENT_MS;
                is_old
                    && kept
                        .get(&page.source)
                        .is_some_and(|kept| !kept.contains(&page.id))
            });
            empty.extend(is_empty.map(|page| page.id));
            after = pages.next;
            if after.is_none() {
                break;
            }
        }
        for pages in empty.chunks(BATCH) {
            let pages = pages.to_vec();
            let command = Command::ForgetPages { fence, pages };
            self.catalog.propose(Actor::System, None, command).await?;
        }
        Ok(())
    }
}

/// Pages that hold a file which the source's journal has.
fn pages_with_files(
    view: &CatalogView,
    source: &SourceRef,
    generation: Generation,
) -> Result<HashSet<SnapshotId>> {
    let mut pages = HashSet::new();
    let mut after = None;
    loop {
        let files = view.journal_files(source, generation, after.as_deref(), limits::LIST_PAGE)?;
        for file in files.items {
            pages.insert(file.page);
            pages.extend(file.divergent.iter().map(|other| other.page));
        }
        after = files.next;
        if after.is_none() {
            return Ok(pages);
        }
    }
}
