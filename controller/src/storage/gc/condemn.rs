//! Carrying out a plan beside backups. Packs are condemned: from then on no commit and no page that is checked relies on them, and one that
//! was checked before is checked again. Then it is looked once at what became visible since the marking; what that reaches is spared,
//! and the rest is deleted.
//!
//! **Architecture invariants.** Snapshots are forgotten before the marking alone. Index and catalog learn of a verdict in this order, under
//! [`crate::index::ChunkIndex::verdict`]. The order of steps was searched exhaustively in a model for one that loses a chunk.

use super::{BATCH, Gc, PackPlan, Plan, execute::GROUP_BYTES, mark::Live};
use crate::{
    catalog::{Actor, Command},
    error::Result,
};
use holdfast_core::{PackId, VaultId};
use std::collections::HashSet;

/// Bytes of copies after which their originals are deleted: so much room the copying takes at most.
const ROUND_BYTES: u64 = 1 << 30;

impl Gc {
    /// Does what the plan says and returns the bytes that were freed.
    pub(super) async fn execute_beside(&self, fence: u64, plan: &Plan, live: &mut Live) -> Result<u64> {
        let Some(vault) = plan.vault else { return Ok(0) };
        let mut freed = self.retire(fence, vault, plan.delete.clone(), live).await?;
        let (mut group, mut retired, mut written) = (Vec::new(), Vec::new(), 0);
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
            retired.extend(copied.originals);
            written += copied.written;
            if is_last || written >= ROUND_BYTES {
                let gone = self
                    .retire(fence, vault, std::mem::take(&mut retired), live)
                    .await?;
                freed += gone.saturating_sub(std::mem::take(&mut written));
            }
        }
        Ok(freed)
    }

    /// Condemns packs, spares those that something reaches by now, and deletes the others.
    async fn retire(
        &self,
        fence: u64,
        vault: VaultId,
        mut packs: Vec<PackPlan>,
        live: &mut Live,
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

    /// Takes condemned packs off.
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
