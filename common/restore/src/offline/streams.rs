//! Reads journals and their streams from a store, including the stream tail if the store is a controller's own or an export.

use super::{LoadedPages, OfflineRepository, search};
use crate::{
    ChunkReader, Journal, JournalFile, RestoreError, Result, StoreSource, StreamReader, StreamTail, TailState,
};
use holdfast_core::Generation;
use holdfast_repo::{
    Root,
    tail::{TAIL_DIR, TailId},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Maximum number of directory entries that are searched for tail files.
const TAILS_LISTED_MAX: usize = 100_000;

impl OfflineRepository {
    /// The journals that have a stream tail file or a page that was read, sorted by vault, source and journal
    /// generation. A `TailId` identifies a journal as well as its stream tail.
    pub fn journals(&self) -> Vec<TailId> {
        let mut ids: BTreeSet<TailId> = self.pages.values().map(journal_of).collect();
        if let Some(Ok(entries)) = self.store.directory().map(|dir| dir.join(TAIL_DIR).read_dir()) {
            let entries = entries.take(TAILS_LISTED_MAX).flatten();
            let tails = entries.filter_map(|entry| TailId::from_file_name(entry.file_name().to_str()?));
            ids.extend(tails.filter(|id| self.vaults.contains_key(&id.vault)));
        }
        let listed = self.listed_tails().into_iter().map(|(id, _)| id);
        ids.extend(listed.filter(|id| self.vaults.contains_key(&id.vault)));
        ids.into_iter().collect()
    }

    /// Opens the streams of a journal, without needing a snapshot. Pages that are missing at its end are reported only
    /// by [`Self::refused`] and [`Self::missing_roots`].
    pub async fn streams(&mut self, id: &TailId) -> Result<StreamReader> {
        let vault = self.vaults.get(&id.vault).map(|vault| Arc::clone(&vault.keys));
        let keys = vault.ok_or(RestoreError::Invalid(
            "the recovery kit does not open the journal's vault",
        ))?;
        self.read_tail(id.clone()).await?;
        self.list_roots().await?;
        self.read_roots(|vault, _| vault == id.vault).await?;
        let packs = StoreSource::list(&*self.store).await?;
        let contents = self
            .inventory
            .as_ref()
            .map_or(&[][..], |inventory| &inventory.contents);
        // Use the rank of the newest root object, so that the newest packs are searched first.
        let packs = search::order(packs, contents, id.vault, search::Rank::NEWEST);
        let source = StoreSource::lazy(Arc::clone(&self.store), id.vault, packs);
        Ok(self
            .journal_with(id, ChunkReader::new(Arc::new(source), keys))
            .streams())
    }

    /// Reads a journal's stream tail, and returns whether a controller may be changing it. If so, the roots must be listed
    /// again, because a running controller may have moved frames into a page since the last listing.
    pub(super) async fn read_tail(&mut self, id: TailId) -> Result<bool> {
        if self.is_export() {
            let tail = self.read_exported_tail(&id).await?;
            self.tail = Some((id, Arc::new(tail)));
            return Ok(self.store.directory().is_some());
        }
        let Some(dir) = self.store.directory().map(std::path::Path::to_path_buf) else {
            return Ok(false);
        };
        let read = tokio::task::spawn_blocking(move || (StreamTail::from_store(&dir, &id), id));
        let (tail, id) = read.await.map_err(|_| RestoreError::Worker)?;
        let has_tails = tail.state != TailState::Absent;
        self.tail = Some((id, Arc::new(tail)));
        Ok(has_tails)
    }

    /// The generations that follow a journal, up to the first one of which no page was read.
    pub(super) fn journals_after(&self, id: &TailId) -> Vec<TailId> {
        let later = (id.generation + 1..).map(|generation| TailId {
            generation,
            ..id.clone()
        });
        later.take_while(|id| !self.pages_in(id).is_empty()).collect()
    }

    /// Reads the stream tails of those generations.
    pub(super) async fn read_later_tails(&mut self, id: &TailId) -> Result<()> {
        let own = self.tail.take();
        self.later_tails.clear();
        for later in self.journals_after(id) {
            self.read_tail(later).await?;
            self.later_tails.extend(self.tail.take());
        }
        self.tail = own;
        Ok(())
    }

    /// Builds a journal from the pages and the tail that were read.
    pub(super) fn journal_with(&self, id: &TailId, reader: ChunkReader) -> Journal {
        let files = files_of(self.pages_in(id));
        let pages = self.pages.values().filter(|page| {
            let owner = journal_of(page);
            (owner.vault, &owner.source) == (id.vault, &id.source) && owner.generation <= id.generation
        });
        let roots = pages.map(|page| (page.clear.snapshot, page.clone()));
        let mut tails = self.tail.iter().chain(&self.later_tails);
        let tail = tails.find(|(owner, _)| owner == id);
        let tail = tail.map(|(_, tail)| Arc::clone(tail)).unwrap_or_default();
        Journal::new(
            id.source.clone(),
            files,
            Arc::new(LoadedPages(roots.collect())),
            reader,
        )
        .with_tail(tail, None)
    }

    /// The pages of a journal, in order.
    pub(super) fn pages_in(&self, id: &TailId) -> Vec<&Root> {
        let mut pages: Vec<&Root> = self
            .pages
            .values()
            .filter(|page| journal_of(page) == *id)
            .collect();
        pages.sort_by_key(|page| page.clear.sequence);
        pages
    }
}

/// The files in a journal's pages, which must be in order. If a name occurs twice, its first content is used.
pub(super) fn files_of<'r>(pages: impl IntoIterator<Item = &'r Root>) -> BTreeMap<String, JournalFile> {
    let mut files = BTreeMap::new();
    for page in pages {
        for tree in &page.sealed.trees {
            let name = tree
                .path
                .strip_prefix(b"/")
                .and_then(|name| std::str::from_utf8(name).ok());
            if let Some(name) = name {
                files.entry(name.to_owned()).or_insert(JournalFile {
                    len: tree.entry.size(),
                    page: page.clear.snapshot,
                    kept_at: page.clear.finished_at,
                });
            }
        }
    }
    files
}

/// The journal to which a page belongs, or through which a snapshot recovers.
pub(super) fn journal_of(root: &Root) -> TailId {
    let clear = &root.clear;
    let generation = if clear.is_journal {
        Generation::of_page(clear.sequence)
    } else {
        Generation::of_snapshot(clear.sequence)
    };
    TailId {
        vault: clear.vault,
        source: clear.source.clone(),
        generation: generation.0,
    }
}
