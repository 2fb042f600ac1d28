//! Removes journal pages whose files have all been pruned from the catalog, so that the data only they reference can be
//! collected.

use super::{BATCH, Gc};
use crate::{
    catalog::{Actor, CatalogView, Command, Queries as _},
    error::Result,
};
use holdfast_core::{SnapshotId, SourceRef, limits};
use holdfast_postgres::Generation;
use std::collections::{HashMap, HashSet};

/// Newer pages are kept, because the agent that appended one may still ask for the outcome.
const RECENT_MS: u64 = 24 * 3600 * 1000;

impl Gc {
    /// Forgets the pages without files, for sources whose journals are subject to retention.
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
                // Finished segments replace the range entries of streamed WAL without leaving a record of pruning.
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
            let unused = pages.items.iter().filter(|page| {
                let is_old = now.saturating_sub(page.at) > RECENT_MS;
                is_old
                    && kept
                        .get(&page.source)
                        .is_some_and(|kept| !kept.contains(&page.id))
            });
            empty.extend(unused.map(|page| page.id));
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

/// The pages that hold a file which is still in the source's journal.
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
