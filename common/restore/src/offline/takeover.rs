//! Collects the facts about a store's backups that a new controller needs to take it over, but cannot read without the
//! keys.

use super::{OfflineRepository, RecoveredVault, search};
use crate::{ChunkReader, POSTGRES_DATA_TREE, Result, StoreSource, journal_content, read::file_segments};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use holdfast_core::{ChunkId, Name, VaultId};
use holdfast_proto::v1;
use holdfast_repo::{Content, EntryKind, Root, Segment, VaultKeys};
use std::{collections::BTreeSet, sync::Arc};
use tokio::sync::OnceCell;

/// Number of journal pages whose lists of chunks are read concurrently.
const ROOTS_AT_ONCE: usize = 32;

impl OfflineRepository {
    /// The vaults that the kit opened.
    pub fn vaults(&self) -> impl Iterator<Item = &RecoveredVault> {
        self.vaults.values()
    }

    /// The agents whose sources have backups in a vault.
    pub fn agents(&self, vault: VaultId) -> BTreeSet<&Name> {
        let roots = self.roots.values().chain(self.pages.values());
        roots
            .filter(|root| root.clear.vault == vault)
            .map(|root| &root.clear.source.agent)
            .collect()
    }

    /// Describes the authenticated roots of a vault.
    pub async fn found_roots(&self, keys: &Arc<VaultKeys>) -> Result<Vec<v1::FoundRoot>> {
        let reader = OnceCell::new();
        let roots = self.roots.values().chain(self.pages.values());
        let roots: Vec<&Root> = roots.filter(|root| root.clear.vault == keys.vault()).collect();
        let descriptions = (0..roots.len()).map(|index| self.found_root(roots[index], keys, &reader).boxed());
        stream::iter(descriptions)
            .buffered(ROOTS_AT_ONCE)
            .try_collect()
            .await
    }

    async fn found_root(
        &self,
        root: &Root,
        keys: &Arc<VaultKeys>,
        reader: &OnceCell<ChunkReader>,
    ) -> Result<v1::FoundRoot> {
        let (clear, trees) = (&root.clear, &root.sealed.trees);
        let mut found = v1::FoundRoot {
            vault: clear.vault.as_bytes().to_vec().into(),
            id: clear.snapshot.as_bytes().to_vec().into(),
            hash: self
                .root_hashes
                .get(&clear.snapshot)
                .map(|hash| hash.to_vec().into())
                .unwrap_or_default(),
            is_postgres: clear.is_journal
                || trees
                    .iter()
                    .any(|tree| tree.path == POSTGRES_DATA_TREE.as_bytes()),
            kind: root.sealed.source_kind().map(Name::to_string).unwrap_or_default(),
            ..v1::FoundRoot::default()
        };
        for tree in trees {
            let path = String::from_utf8_lossy(&tree.path);
            match &tree.entry.kind {
                EntryKind::File { size, content, .. } if clear.is_journal => {
                    let ids = match self.chunks(keys, content, *size, reader).await {
                        // The controller will report this page as incomplete.
                        Err(error) if error.is_local() => Vec::new(),
                        ids => ids?,
                    };
                    found.files.push(v1::FoundFile {
                        name: path.trim_start_matches('/').into(),
                        len: *size,
                        written_at: tree.entry.mtime.unix_millis(),
                        content: journal_content(keys, *size, &ids).to_vec().into(),
                    });
                }
                // The paths of a snapshot that has a source kind are not paths on the host.
                _ if !found.kind.is_empty() => {}
                _ => found.paths.push(path.into_owned()),
            }
        }
        Ok(found)
    }

    /// A reader that searches the vault's newest packs first, because journals are retained for less time than snapshots.
    async fn journal_reader(&self, keys: &Arc<VaultKeys>) -> Result<ChunkReader> {
        let packs = self
            .packs
            .get_or_try_init(|| StoreSource::list(&*self.store))
            .await?;
        let contents = self
            .inventory
            .as_ref()
            .map_or(&[][..], |inventory| &inventory.contents);
        let packs = search::order(packs.clone(), contents, keys.vault(), search::Rank::NEWEST);
        let source = StoreSource::lazy(Arc::clone(&self.store), keys.vault(), packs);
        Ok(ChunkReader::new(Arc::new(source), Arc::clone(keys)))
    }

    /// The chunk IDs of a file. Only a file with more than a few chunks needs `reader`, which is created on first use.
    async fn chunks(
        &self,
        keys: &Arc<VaultKeys>,
        content: &Content,
        size: u64,
        reader: &OnceCell<ChunkReader>,
    ) -> Result<Vec<ChunkId>> {
        if let Content::Inline(chunks) = content {
            return Ok(chunks.iter().map(|chunk| chunk.id).collect());
        }
        let reader = reader.get_or_try_init(|| self.journal_reader(keys)).await?;
        let content = content.clone();
        reader
            .blocking(move |opener| {
                let mut ids = Vec::new();
                file_segments::visit(opener, &content, size, &mut |_, segment: Segment| {
                    ids.extend(segment.hash());
                    Ok(())
                })?;
                Ok(ids)
            })
            .await
    }
}
