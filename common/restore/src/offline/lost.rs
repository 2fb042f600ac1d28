//! Finds the snapshots and journal pages that follow a snapshot, but that the store lacks or cannot serve.
//!
//! The IDs of root objects sort by creation time, which orders even those that cannot be read.

use super::{OfflineRepository, streams::journal_of};
use crate::Snapshot;
use holdfast_core::{Generation, SnapshotId, UnixMillis, VaultId};
use holdfast_store::ObjectName;

/// A snapshot whose root object is missing or refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostSnapshot {
    pub id: SnapshotId,
    /// Whether the catalog backup lists it. Otherwise it may also be a page, or belong to another source of the vault.
    pub is_listed: bool,
    /// Whether the journal was reset before it, so that no replay from the older snapshot reaches its state.
    pub follows_reset: bool,
}

impl LostSnapshot {
    /// Describes the loss in a sentence.
    pub fn describe(&self) -> String {
        match self.is_listed {
            true => format!(
                "the newer snapshot {} is missing from this store, or unreadable",
                self.id
            ),
            false => format!(
                "the root object {} is unreadable, and may be a newer snapshot",
                self.id
            ),
        }
    }
}

impl OfflineRepository {
    /// The newest lost snapshot of the same source that follows the snapshot `id`, and had finished by `time`.
    pub fn lost_snapshot_after(&self, id: SnapshotId, time: UnixMillis) -> Option<LostSnapshot> {
        let clear = &self.roots.get(&id)?.clear;
        let records = self.inventory.iter().flat_map(|inventory| &inventory.snapshots);
        let newest = records
            .filter(|record| record.source == clear.source && record.deleted_at == 0)
            .filter(|record| record.sequence > clear.sequence && record.finished_at <= time)
            .filter(|record| self.is_lost(record.id))
            .max_by_key(|record| record.sequence);
        if let Some(record) = newest {
            return Some(LostSnapshot {
                id: record.id,
                is_listed: true,
                follows_reset: Generation::of_snapshot(record.sequence)
                    != Generation::of_snapshot(clear.sequence),
            });
        }
        let unlisted = self.unlisted_refused_roots(clear.vault).into_iter();
        let newest = unlisted
            .filter(|other| *other > id && created_at(*other) <= time)
            .max()?;
        Some(LostSnapshot {
            id: newest,
            is_listed: false,
            follows_reset: false,
        })
    }

    /// The lost root objects that are, or may be, later pages of this snapshot's journal, or of the `continuations`
    /// generations that continue it. Call [`Self::read_journal`] first.
    pub fn lost_pages_after(&self, snapshot: &Snapshot, continuations: usize) -> Vec<SnapshotId> {
        let clear = &snapshot.root().clear;
        let generation = journal_of(snapshot.root()).generation + continuations as u64;
        // The pages after any other reset belong to another history.
        let next_journal = (self.pages.values())
            .filter(|page| page.clear.source == clear.source && journal_of(page).generation > generation)
            .map(|page| page.clear.snapshot)
            .min();
        let mut lost = self.unlisted_refused_roots(clear.vault);
        for (source, pages) in self.inventory.iter().flat_map(|inventory| &inventory.pages) {
            if *source == clear.source {
                lost.extend(pages.iter().copied().filter(|id| self.is_lost(*id)));
            }
        }
        lost.retain(|id| *id > clear.snapshot && next_journal.is_none_or(|next| *id < next));
        lost
    }

    fn is_lost(&self, id: SnapshotId) -> bool {
        let is_unread = |vault: &VaultId| self.unread_roots.contains_key(&(*vault, id));
        !self.roots.contains_key(&id) && !self.pages.contains_key(&id) && !self.vaults.keys().any(is_unread)
    }

    /// The refused root objects of a vault whose source is unknown.
    fn unlisted_refused_roots(&self, vault: VaultId) -> Vec<SnapshotId> {
        let is_listed = |id: &SnapshotId| {
            self.inventory.as_ref().is_some_and(|inventory| {
                inventory.root_len(*id).is_some()
                    || inventory.pages.iter().any(|(_, pages)| pages.contains(id))
            })
        };
        let ids = self.refused.iter().filter_map(|refused| {
            let id: SnapshotId = refused.object.rsplit('/').next()?.parse().ok()?;
            (ObjectName::root(&vault, &id).as_str() == refused.object).then_some(id)
        });
        ids.filter(|id| !is_listed(id)).collect()
    }
}

/// The time in the first 48 bits of an ID.
fn created_at(id: SnapshotId) -> UnixMillis {
    (u128::from_be_bytes(*id.as_bytes()) >> 80) as UnixMillis
}
