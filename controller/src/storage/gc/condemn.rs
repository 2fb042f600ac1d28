//! Executes a garbage collection plan concurrently with backups.
//!
//! Packs are first *condemned*, that is, announced for deletion. From then on, the check of a new snapshot or journal
//! page does not count them as stored, and a check that began earlier is repeated. The roots that became visible since
//! marking are then marked once. Condemned packs that hold a newly marked chunk are *spared*, and the rest are deleted.
//!
//! **Architecture invariants.** Snapshots are forgotten only before marking. A pack is condemned in the index first and
//! then in the catalog, while holding the lock [`crate::index::ChunkIndex::verdict`]. An exhaustive search of a model
//! checked these steps for an ordering that loses a chunk.

use super::{BATCH, Gc, PackPlan, Plan, execute::GROUP_BYTES, mark::LiveSet};
use crate::{
    catalog::{Actor, Command},
    error::Result,
};
use holdfast_core::{PackId, VaultId};
use std::collections::HashSet;

/// Originals are deleted after this many bytes have been rewritten, which bounds the extra space that rewriting needs.
const ROUND_BYTES: u64 = 1 << 30;

impl Gc {
    /// Executes the plan and returns the number of bytes freed.
    pub(super) async fn execute_concurrently(
        &self,
        fence: u64,
        plan: &Plan,
        live: &mut LiveSet,
    ) -> Result<u64> {
        let Some(vault) = plan.vault else { return Ok(0) };
        let mut freed = self
            .condemn_and_delete(fence, vault, plan.delete.clone(), live)
            .await?;
        let (mut group, mut originals, mut written) = (Vec::new(), Vec::new(), 0);
        let mut packs = plan.rewrite.iter().peekable();
        while let Some(pack) = packs.next() {
            group.push(pack.clone());
            let is_last = packs.peek().is_none();
            if !is_last
                && group.len() < BATCH
                && group.iter().map(|pack: &PackPlan| pack.live).sum::<u64>() < GROUP_BYTES
            {
                continue;
            }
            let copied = self
                .rewrite_or_keep(fence, vault, &std::mem::take(&mut group), plan, live)
                .await?;
            originals.extend(copied.originals);
            written += copied.written;
            if is_last || written >= ROUND_BYTES {
                let deleted_bytes = self
                    .condemn_and_delete(fence, vault, std::mem::take(&mut originals), live)
                    .await?;
                freed += deleted_bytes.saturating_sub(std::mem::take(&mut written));
            }
        }
        Ok(freed)
    }

    /// Condemns packs, spares those that have become reachable, and deletes the others. Returns the number of bytes
    /// deleted.
    async fn condemn_and_delete(
        &self,
        fence: u64,
        vault: VaultId,
        mut packs: Vec<PackPlan>,
        live: &mut LiveSet,
    ) -> Result<u64> {
        if packs.is_empty() {
            return Ok(0);
        }
        let ids: Vec<PackId> = packs.iter().map(|pack| pack.id).collect();
        {
            let _verdict = self.index.verdict().await;
            let condemned = ids.clone();
            self.index
                .blocking(move |index| index.condemn(&condemned))
                .await?;
            for packs in ids.chunks(BATCH) {
                let packs = packs.to_vec();
                let command = Command::GcCondemn { fence, packs };
                self.catalog.propose(Actor::System, None, command).await?;
            }
        }
        // Mark the new roots. This fills `live.needed` with the condemned packs that they depend on.
        live.condemned = ids.into_iter().collect();
        let view = self.catalog.read().await?;
        self.mark(&view, vault, &HashSet::new(), live).await?;
        live.condemned.clear();
        let needed: Vec<PackId> = std::mem::take(&mut live.needed).into_iter().collect();
        if !needed.is_empty() {
            tracing::info!(packs = needed.len(), "keeping packs that new snapshots use");
            self.spare(fence, &needed).await?;
            packs.retain(|pack| !needed.contains(&pack.id));
        }
        self.delete(fence, &packs).await
    }

    /// Lifts the condemnation of these packs, in the catalog and then in the index.
    pub(super) async fn spare(&self, fence: u64, packs: &[PackId]) -> Result<()> {
        for packs in packs.chunks(BATCH) {
            let _verdict = self.index.verdict().await;
            let spared = packs.to_vec();
            let command = Command::GcSpare {
                fence,
                packs: spared.clone(),
            };
            self.catalog.propose(Actor::System, None, command).await?;
            self.index.blocking(move |index| index.spare(&spared)).await?;
        }
        Ok(())
    }
}
