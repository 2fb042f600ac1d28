//! Claims the bucket for a tenure, and notices the claims of other controllers.
//!
//! Within one catalog's history, tombstones alone make a late deletion harmless. Claims separate different histories:
//! the two sides of a forced failover, a controller and its clone, or a lost cluster and its replacement.
//!
//! A tenure that cannot write its claim can still read. If it *suspends* the greatest claim, nobody acknowledges a backup
//! under that claim any more, and the tenure may also delete. `controller/PRIMARY-BUCKET.md` has the argument.

use super::Bucket;
use crate::{
    catalog::{Queries as _, primary::is_bucket, split},
    error::{Error, Result},
    raft::Catalog,
};
use holdfast_core::{Clock as _, ClusterId, PackId, StoreId, SystemClock};
use holdfast_store::{BucketStore, Claim, Claims, Store as _, StoreError};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long a claim that follows a suspended one waits for an unannounced deletion that may still be under way.
const SETTLING_TIME: Duration = Duration::from_secs(20);
/// An unannounced deletion is sent only if the check of the claims began at most this long ago.
const CHECK_AGE_MAX: Duration = Duration::from_secs(10);
pub(super) const UNCLAIMED_REASON: &str = "this controller has not claimed it yet";

const CLONE_REASON: &str = "another controller with this cluster's identity has claimed the bucket; stop the one that should \
    not run, then restart the other";

/// What a tenure may do in the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rights {
    /// Its claim is not written.
    Read,
    /// Its claim is not written, and the preceding one is suspended.
    Delete,
    /// Its claim is written and active.
    Write,
}

/// A tenure's claim, which may be unwritten.
#[derive(Clone, Copy)]
pub(super) struct Hold {
    store: StoreId,
    claim: Claim,
    pub rights: Rights,
}

impl Hold {
    /// Why the tenure has lost the bucket to another controller, if it has.
    fn loss(self, found: &Claims, replaces: Option<ClusterId>) -> Option<String> {
        let own = self.claim;
        let (replaces, has_rival) = match self.rights {
            // The claim has disappeared, and is made again.
            Rights::Write if found.all.last() < Some(&own) => return None,
            Rights::Write => (
                None,
                found.all.last() > Some(&own) || !found.active.contains(&own),
            ),
            // The claim of a former leader or generation is no rival, even if it arrives late.
            Rights::Read | Rights::Delete => {
                let is_rival = |other: &Claim| {
                    *other != own
                        && (other.cluster, other.generation) == (own.cluster, own.generation)
                        && other.counter >= own.counter
                        && other.tenure >= own.tenure
                };
                (replaces, found.all.iter().any(is_rival))
            }
        };
        obstacle(&found.all, own.cluster, own.generation, replaces)
            .or_else(|| has_rival.then(|| CLONE_REASON.into()))
    }

    /// Whether the listed claims still grant the tenure its rights.
    fn is_valid(self, found: &Claims) -> bool {
        match self.rights {
            Rights::Read => true,
            Rights::Delete => may_delete(found, self.claim),
            Rights::Write => found.all.last() == Some(&self.claim),
        }
    }
}

/// The greatest claim other than `own`.
fn predecessor(found: &Claims, own: Claim) -> Option<Claim> {
    found.all.iter().rfind(|claim| **claim != own).copied()
}

/// Whether a tenure that has not written its claim `own` may delete.
fn may_delete(found: &Claims, own: Claim) -> bool {
    predecessor(found, own).is_some_and(|other| {
        (other.cluster, other.generation) == (own.cluster, own.generation) && !found.active.contains(&other)
    })
}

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
    /// Checks this tenure's claim, or tries to write one. A failed write is no error, and only limits the tenure's rights.
    pub(crate) async fn claim(&self, catalog: &Catalog) -> Result<()> {
        if let Some(reason) = self.0.state.lock().superseded.clone() {
            return Err(self.unavailable(reason).into());
        }
        let store = self.open().await?;
        {
            let _shared = self.0.hold_lock.read().await;
            if let Some(hold) = self.hold(&store)?.filter(|hold| hold.rights == Rights::Write)
                && hold.is_valid(&self.list_claims(&store).await?)
            {
                return Ok(());
            }
        }
        let _exclusive = self.0.hold_lock.write().await;
        let mut found = self.list_claims(&store).await?;
        let hold = self.next_hold(&store, &found, catalog).await?;
        self.set_hold(hold);
        let claim = hold.claim;
        let write = async {
            if !found.active.contains(&claim) {
                store.activate_claim(claim).await?;
            }
            if !found.all.contains(&claim) {
                store.put_claim(claim).await?;
            }
            Ok::<_, StoreError>(())
        };
        let error = write.await.err();
        self.record_upload(0, error.as_ref());
        if let Some(error) = error {
            if let StoreError::NotWritable { .. } = error
                && let Some(other) = predecessor(&found, claim).filter(|other| found.active.contains(other))
            {
                // The holder of that claim may have changed the bucket since the last comparison.
                self.set_hold(Hold {
                    rights: Rights::Read,
                    ..hold
                });
                if store.suspend_claim(other).await.is_ok() {
                    found.active.retain(|active| *active != other);
                }
            }
            let rights = if may_delete(&found, claim) {
                Rights::Delete
            } else {
                Rights::Read
            };
            self.set_hold(Hold { rights, ..hold });
            return Ok(());
        }
        let found = store.list_claims().await?;
        if found.all.last() != Some(&claim) || !found.active.contains(&claim) {
            let reason = "its listing does not end with the claim just written: either another controller is \
                          starting, or the service does not list new objects at once";
            return Err(self.unavailable(reason).into());
        }
        self.set_hold(Hold {
            rights: Rights::Write,
            ..hold
        });
        if found.all.iter().any(|claim| !found.active.contains(claim)) {
            self.0.state.lock().settled_at = Some(Instant::now() + SETTLING_TIME);
        }
        Ok(())
    }

    /// Chooses the claim to write. An unwritten one is kept while it is the greatest, because an attempt may still arrive.
    async fn next_hold(&self, store: &BucketStore, found: &Claims, catalog: &Catalog) -> Result<Hold> {
        // Confirm the leadership after the listing. A successor's listing then comes later, so its claim is greater.
        let view = catalog.read().await?;
        let (held, greatest) = (self.hold(store)?, found.all.last().copied());
        // A suspended claim is never activated again, because it is the only sign of unannounced deletions.
        if let Some(hold) = held.filter(|hold| hold.rights != Rights::Write && greatest <= Some(hold.claim))
            && (!found.all.contains(&hold.claim) || found.active.contains(&hold.claim))
        {
            return Ok(hold);
        }
        let meta = view.meta()?;
        let meta = meta.ok_or_else(|| Error::Unavailable("the cluster is not initialised yet".into()))?;
        let generation = split::generation(&view)?;
        if let Some(reason) = obstacle(&found.all, meta.cluster, generation, self.replaces()) {
            return Err(self.supersede(reason).into());
        }
        let last = greatest.max(held.map(|hold| hold.claim));
        let claim = Claim {
            counter: last.map_or(0, |last| last.counter).saturating_add(1),
            generation,
            tenure: view.roster()?.map_or(0, |roster| roster.tenure),
            at: SystemClock.wall(),
            cluster: meta.cluster,
        };
        Ok(Hold {
            store: store.id(),
            claim,
            rights: Rights::Read,
        })
    }

    /// Records the hold. After any change, the bucket is compared with the catalog again.
    fn set_hold(&self, hold: Hold) {
        let mut state = self.0.state.lock();
        let before = state.hold.replace(hold);
        state.is_reconciled &=
            before.is_some_and(|before| (before.claim, before.rights) == (hold.claim, hold.rights));
    }

    /// Removes the claims that precede this tenure's written one. Call this only after the comparison with the catalog,
    /// because a suspended claim shows a successor that it must wait.
    pub(crate) async fn remove_older_claims(&self) -> Result<(), StoreError> {
        let Ok((store, own)) = self.claimed().await else {
            return Ok(());
        };
        let found = store.list_claims().await?;
        for older in found.all.into_iter().filter(|claim| *claim < own) {
            store.remove_claim(older).await?;
        }
        for older in found.active.into_iter().filter(|claim| *claim < own) {
            store.suspend_claim(older).await?;
        }
        Ok(())
    }

    /// This tenure's hold on the store. Fails if another controller has the bucket.
    fn hold(&self, store: &BucketStore) -> Result<Option<Hold>, StoreError> {
        let (superseded, hold) = {
            let state = self.0.state.lock();
            (state.superseded.clone(), state.hold)
        };
        match superseded {
            Some(reason) => Err(self.unavailable(reason)),
            None => Ok(hold.filter(|hold| hold.store == store.id())),
        }
    }

    /// The cluster whose bucket this one may take over.
    fn replaces(&self) -> Option<ClusterId> {
        self.address().ok().flatten()?.replaces
    }

    /// Lists the claims, and fails if they show that this tenure has lost the bucket. The caller holds `hold_lock`.
    async fn list_claims(&self, store: &BucketStore) -> Result<Claims, StoreError> {
        let hold = self.hold(store)?;
        let found = self.observe(store.list_claims().await)?;
        match hold.and_then(|hold| hold.loss(&found, self.replaces())) {
            Some(reason) => Err(self.supersede(reason)),
            None => Ok(found),
        }
    }

    /// Returns this tenure's hold after checking it against the listed claims. The caller holds `hold_lock`.
    async fn checked_hold(&self, store: &BucketStore) -> Result<Hold, StoreError> {
        let hold = self.hold(store)?.ok_or_else(|| self.unclaimed())?;
        if hold.is_valid(&self.list_claims(store).await?) {
            return Ok(hold);
        }
        self.observe(Err(self.unavailable("this controller's claim has disappeared")))
    }

    /// The error for an operation that the tenure's rights do not allow.
    pub(super) fn unclaimed(&self) -> StoreError {
        self.unavailable(self.obstacle().unwrap_or_else(|| UNCLAIMED_REASON.into()))
    }

    /// Returns the store and this tenure's written claim, without checking the claim again.
    pub(super) async fn claimed(&self) -> Result<(Arc<BucketStore>, Claim), StoreError> {
        let store = self.open().await?;
        match self.hold(&store)? {
            Some(hold) if hold.rights == Rights::Write => Ok((store, hold.claim)),
            _ => Err(self.unclaimed()),
        }
    }

    /// Fails if the primary store is a bucket in which this tenure's claim is unwritten, or was suspended by the tenure.
    pub(crate) async fn require_active_claim(&self) -> Result<()> {
        if is_bucket(&self.0.view)? {
            self.claimed().await?;
        }
        Ok(())
    }

    /// Returns the store if this tenure may delete, without checking the claims again.
    pub(super) async fn deletable(&self) -> Result<Arc<BucketStore>, StoreError> {
        let store = self.open().await?;
        let _shared = self.0.hold_lock.read().await;
        match self.hold(&store)? {
            Some(hold) if hold.rights != Rights::Read => Ok(store),
            _ => Err(self.unclaimed()),
        }
    }

    /// Fails if another controller has claimed the bucket since this tenure listed the claims. Whoever claims it
    /// afterwards sees all earlier writes.
    pub(crate) async fn check_claim(&self) -> Result<Rights, StoreError> {
        let store = self.open().await?;
        let _shared = self.0.hold_lock.read().await;
        Ok(self.checked_hold(&store).await?.rights)
    }

    /// Deletes a pack that has a tombstone, and whose announcement the bucket has refused.
    pub(super) async fn delete_unannounced(
        &self,
        store: &BucketStore,
        pack: PackId,
        refusal: &StoreError,
    ) -> Result<(), StoreError> {
        // The lock also limits these deletions to one at a time.
        let _exclusive = self.0.hold_lock.write().await;
        if self.rights() == Some(Rights::Write) {
            let mut hold = self.checked_hold(store).await?;
            let written = hold.claim;
            self.record_upload(0, Some(refusal));
            // The suspension may take effect even if its request fails. No other controller has had the bucket, so the
            // last comparison with the catalog remains valid.
            (hold.claim.counter, hold.rights) = (written.counter.saturating_add(1), Rights::Read);
            self.0.state.lock().hold = Some(hold);
            self.wake();
            store.suspend_claim(written).await?;
            hold.rights = Rights::Delete;
            self.0.state.lock().hold = Some(hold);
        }
        let started = Instant::now();
        if self.checked_hold(store).await?.rights != Rights::Delete {
            return Err(self.unclaimed());
        }
        if started.elapsed() > CHECK_AGE_MAX {
            return Err(
                self.unavailable("it is full, and responds too slowly for a safe deletion; try again")
            );
        }
        store.delete_once(pack).await
    }

    /// The packs that an earlier holder of the claim may still delete.
    pub(crate) async fn announced_deletions(&self) -> Result<Vec<PackId>, StoreError> {
        self.open().await?.announced_deletions().await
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
    fn a_tenure_keeps_its_rights_only_while_no_other_history_can_acknowledge() {
        let claim = |counter, generation, tenure, at| Claim {
            counter,
            generation,
            tenure,
            at,
            cluster: ClusterId([1; 16]),
        };
        let (former, own, clone) = (claim(4, 2, 7, 0), claim(5, 2, 9, 5), claim(5, 2, 9, 1));
        let (late, old_generation) = (claim(5, 2, 8, 9), claim(5, 1, 9, 9));
        // `None` means that the bucket is lost for the rest of the tenure.
        for (rights, all, active, is_valid) in [
            (Rights::Write, vec![former, own], vec![own], Some(true)),
            (Rights::Write, vec![own], vec![], None),
            (Rights::Write, vec![own, claim(6, 2, 9, 0)], vec![own], None),
            (Rights::Write, vec![], vec![], Some(false)),
            (Rights::Delete, vec![former], vec![], Some(true)),
            (Rights::Delete, vec![former, own], vec![own], Some(true)),
            (Rights::Delete, vec![former], vec![former], Some(false)),
            (Rights::Delete, vec![], vec![], Some(false)),
            (Rights::Delete, vec![former, late], vec![late], Some(false)),
            (Rights::Delete, vec![old_generation], vec![], Some(false)),
            (Rights::Delete, vec![former, clone], vec![clone], None),
            (Rights::Read, vec![former, claim(5, 3, 0, 0)], vec![], None),
        ] {
            let mut found = Claims::default();
            (found.all, found.active) = (all, active);
            let hold = Hold {
                store: StoreId([0; 16]),
                claim: own,
                rights,
            };
            let outcome = hold.loss(&found, None).is_none().then(|| hold.is_valid(&found));
            assert_eq!(outcome, is_valid, "{rights:?} {found:?}");
        }
    }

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
