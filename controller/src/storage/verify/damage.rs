//! Damage is noted in the catalog: from then on the index does not answer for a damaged pack, and no commit check passes over what
//! lies below an older snapshot. So the next backup sends the content again, which mends older snapshots too.

use super::{Verify, packs::DamagedPack};
use crate::{
    catalog::{Actor, Command, Queries, model::Pack},
    error::Result,
};
use holdfast_core::PackId;
use tokio_util::sync::CancellationToken;

impl Verify {
    /// A second look at what was found damaged: an error of the moment is no damage.
    pub(super) async fn look_again(&self, found: DamagedPack) -> Result<DamagedPack> {
        if !found.is_damaged {
            return Ok(found);
        }
        // Of a disk or server that answers nothing, no pack is damaged.
        self.store.space().await?;
        Ok(match self.read(&found.pack).await? {
            Some(again) if again.is_damaged => again,
            _ => DamagedPack {
                problem: format!(
                    "{}; it was intact on a second read. Check the system log for disk or file server errors",
                    found.problem
                ),
                lost: Some(Vec::new()),
                is_damaged: false,
                ..found
            },
        })
    }

    /// Notes what was found of registered packs.
    pub(super) async fn note(&self, damaged: &[PackId], whole: &[PackId]) -> Result<()> {
        if damaged.is_empty() && whole.is_empty() {
            return Ok(());
        }
        // Before the entry: a commit check that still relied on them is older than it, and refused.
        let packs = damaged.to_vec();
        self.index.blocking(move |index| index.distrust(&packs)).await?;
        let command = Command::RegisterPacks {
            packs: Vec::new(),
            damaged: damaged.to_vec(),
            whole: whole.to_vec(),
        };
        self.catalog.propose(Actor::System, None, command).await?;
        let packs = whole.to_vec();
        self.index.blocking(move |index| index.trust(&packs)).await
    }

    /// Reads a pack, notes what is new about it, and says whether it is damaged.
    pub(crate) async fn examine(&self, pack: &Pack) -> Result<bool> {
        let was_damaged = self.catalog.view().pack_damage(pack.vault, pack.id)?.is_some();
        let is_damaged = match self.read(pack).await? {
            Some(found) => self.look_again(found).await?.is_damaged,
            None => false,
        };
        match (was_damaged, is_damaged) {
            (false, true) => {
                tracing::error!(pack = %pack.id, "a pack is damaged; the next backups will upload its content again");
                self.note(&[pack.id], &[]).await?;
            }
            (true, false) => self.note(&[], &[pack.id]).await?,
            _ => {}
        }
        Ok(is_damaged)
    }

    /// Examines packs at which readers met something odd, one after the other, until told to stop.
    pub async fn examine_suspected(self, stop: CancellationToken) {
        loop {
            let id = tokio::select! {
                () = stop.cancelled() => return,
                id = self.index.suspected() => id,
            };
            let examined = async {
                match self.catalog.view().pack(id)? {
                    Some(pack) => self.examine(&pack).await,
                    None => Ok(false),
                }
            };
            if let Err(error) = examined.await {
                tracing::warn!(pack = %id, %error, "cannot examine a possibly damaged pack; run `holdfastctl verify`");
            }
        }
    }
}
