//! Removes journal pages whose files have all been pruned from the catalog, so that the data only they reference can be
//! collected.

use super::{BATCH, Gc};
use crate::{
    catalog::{Actor, CatalogView, Command, Queries as _, paged},
    error::Result,
};
use holdfast_core::{Generation, SnapshotId, SourceRef};
use std::collections::{HashMap, HashSet};

/// Pages younger than this are kept, because the agent that appended one may still ask for the outcome.
const RECENT_MS: u64 = 24 * 3600 * 1000;

impl Gc {
    /// Forgets the pages that hold no files any more. Only sources whose journals may have lost files are examined.
    pub(super) async fn forget_pages(&self, fence: u64, view: &CatalogView) -> Result<()> {
        let mut kept: HashMap<SourceRef, HashSet<SnapshotId>> = HashMap::new();
        for source in paged(|after, limit| view.sources(after, limit)) {
            let source = source?;
            let current = source.generation();
            let mut journal = source.journal.iter();
            let has_expired = journal.any(|journal| !journal.pruned.is_empty() || journal.expired.is_some());
            // A streaming source is always examined: its range entries are deleted once their segments are archived,
            // and that leaves no record of pruning.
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
        if kept.is_empty() {
            return Ok(());
        }
        let now = self.catalog.now();
        let empty = paged(|after, limit| view.journal_pages(after, limit)).select(|page| {
            let is_old = now.saturating_sub(page.at) > RECENT_MS;
            (is_old && !kept.get(&page.source)?.contains(&page.id)).then_some(page.id)
        })?;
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
    for file in paged(|after, limit| view.journal_files(source, generation, after, limit)) {
        let file = file?;
        pages.insert(file.page);
        pages.extend(file.divergent.iter().map(|other| other.page));
    }
    Ok(pages)
}
