//! Claims the bucket for a tenure, and notices the claims of other controllers.
//!
//! Within one catalog's history, tombstones alone make a late deletion harmless. Claims separate different histories:
//! the two sides of a forced failover, a controller and its clone, or a lost cluster and its replacement.

use super::Bucket;
use crate::{
    catalog::{Queries as _, split},
    error::{Error, Result},
    raft::Catalog,
};
use holdfast_core::{Clock as _, ClusterId, PackId, SystemClock};
use holdfast_store::{BucketStore, Claim, Store as _, StoreError};
use std::sync::Arc;

const CLONE_REASON: &str = "another controller with this cluster's identity has claimed the bucket; stop the one that should \
    not run, then restart the other";

/// Why a controller of `cluster` in `generation` must not claim a bucket that has these sorted claims.
fn obstacle(
    claims: &[Claim],
    cluster: ClusterId,
    generation: u64,
    replaces: Option<ClusterId>,
) -> Option<String> {
    let owner = claims.last()?.cluster;
    if owner != cluster && Some(owner) != replaces {
        return Some(format!(
            "the bucket belongs to cluster {owner}. If that cluster is no longer used, stop it, delete the objects below \
             primary/claims/ in the store, and restart this controller"
        ));
    }
    let newer = claims
        .iter()
        .find(|claim| claim.cluster == cluster && claim.generation > generation)?;
    Some(format!(
        "a forced failover has given the bucket to generation {} of this cluster. If all its controllers are lost, \
         delete the objects below primary/claims/ in the store, and restart this controller",
        newer.generation
    ))
}

impl Bucket {
    /// Claims the bucket, or writes this tenure's claim again, which tests that the bucket accepts writes.
    pub(crate) async fn claim(&self, catalog: &Catalog) -> Result<()> {
        if let Some(reason) = self.0.state.lock().superseded.clone() {
            return Err(self.unavailable(reason).into());
        }
        let store = self.open().await?;
        let known = self.0.state.lock().claim.filter(|(id, _)| *id == store.id());
        if let Some((_, claim)) = known {
            store.put_claim(claim).await?;
            return Ok(self.check_claim().await?);
        }
        let found = store.claims().await?;
        // Confirm the leadership after the listing. A successor's listing then comes later, so its claim is greater.
        let view = catalog.read().await?;
        let meta = view.meta()?;
        let meta = meta.ok_or_else(|| Error::Unavailable("the cluster is not initialised yet".into()))?;
        let generation = split::generation(&view)?;
        let replaces = self.address()?.and_then(|address| address.replaces);
        if let Some(reason) = obstacle(&found, meta.cluster, generation, replaces) {
            return Err(self.supersede(reason).into());
        }
        let claim = Claim {
            counter: found.last().map_or(0, |last| last.counter).saturating_add(1),
            generation,
            tenure: view.roster()?.map_or(0, |roster| roster.tenure),
            at: SystemClock.wall(),
            cluster: meta.cluster,
        };
        store.put_claim(claim).await?;
        if store.claims().await?.last() != Some(&claim) {
            let reason = "its listing does not end with the claim just written: either another controller is \
                          starting, or the service does not list new objects at once";
            return Err(self.unavailable(reason).into());
        }
        {
            let mut state = self.0.state.lock();
            (state.claim, state.is_reconciled) = (Some((store.id(), claim)), false);
        }
        for older in found {
            if let Err(error) = store.remove_claim(older).await {
                tracing::warn!(%error, "cannot remove an older claim from the bucket");
                break;
            }
        }
        Ok(())
    }

    /// Returns the store and this tenure's claim, without checking the claim again.
    pub(super) async fn claimed(&self) -> Result<(Arc<BucketStore>, Claim), StoreError> {
        let store = self.open().await?;
        let (superseded, claim) = {
            let state = self.0.state.lock();
            (state.superseded.clone(), state.claim)
        };
        match (superseded, claim) {
            (Some(reason), _) => Err(self.unavailable(reason)),
            (None, Some((id, claim))) if id == store.id() => Ok((store, claim)),
            (None, _) => Err(self.unavailable("this controller has not claimed it yet")),
        }
    }

    /// Fails unless this tenure's claim is the greatest. Whoever claims the bucket afterwards sees all earlier writes.
    pub(crate) async fn check_claim(&self) -> Result<(), StoreError> {
        let (store, own) = self.claimed().await?;
        let claims = self.observe(store.claims().await)?;
        if let Some(reason) = obstacle(&claims, own.cluster, own.generation, None)
            && claims.last() >= Some(&own)
        {
            return Err(self.supersede(reason));
        }
        match claims.last() {
            Some(greatest) if *greatest == own => Ok(()),
            Some(greatest) if *greatest > own => Err(self.supersede(CLONE_REASON.into())),
            _ => self.observe(Err(self.unavailable("this controller's claim has disappeared"))),
        }
    }

    /// The packs that an earlier holder of the claim may still delete.
    pub(crate) async fn announced_deletions(&self) -> Result<Vec<PackId>, StoreError> {
        self.claimed().await?.0.announced_deletions().await
    }

    fn supersede(&self, reason: String) -> StoreError {
        if self.0.state.lock().superseded.replace(reason.clone()).is_none() {
            tracing::warn!(reason, "no longer writing to the bucket");
        }
        self.unavailable(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_generation_of_the_owner_or_its_replacement_may_claim() {
        let (own, other) = (ClusterId([1; 16]), ClusterId([2; 16]));
        let claim = |counter, generation, cluster| Claim {
            counter,
            generation,
            tenure: 0,
            at: 0,
            cluster,
        };
        for (claims, replaces, may_claim) in [
            (vec![], None, true),
            (vec![claim(1, 1, own), claim(2, 3, own)], None, true),
            (vec![claim(1, 4, own), claim(2, 3, own)], None, false),
            (vec![claim(1, 1, own), claim(2, 1, other)], None, false),
            (vec![claim(1, 9, other)], Some(other), true),
            (vec![claim(1, 9, other), claim(2, 1, own)], None, true),
        ] {
            assert_eq!(
                obstacle(&claims, own, 3, replaces).is_none(),
                may_claim,
                "{claims:?}"
            );
        }
    }
}
