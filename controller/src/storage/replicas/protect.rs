//! Protects a snapshot by locking every object that its vault currently has. Locked versions outlive the deletion of
//! their names. The snapshot therefore stays restorable even if garbage collection later rewrites packs, and no lock
//! needs renewal.

use super::{
    DAY_MS, Placement, StoreSet, blocking,
    locks::Locker,
    objects::{self, Object},
    replica::Replica,
    transfer::Transfer,
};
use crate::{
    catalog::{
        Actor, Command, Queries as _,
        model::{ReplicaChange, Snapshot, SnapshotState},
    },
    error::{Error, Result},
    wire::invalid,
};
use holdfast_core::{SnapshotId, UnixMillis, VaultId};
use holdfast_proto::v1;
use std::sync::Arc;

/// Maximum lock period. A longer one is probably a mistyped year, and a lock can never be lifted.
const LOCK_YEARS_MAX: u64 = 30;

impl StoreSet {
    /// Reports what would be locked, and locks it if `confirmed_by` is set.
    pub(crate) async fn protect(
        &self,
        id: SnapshotId,
        until: UnixMillis,
        confirmed_by: Option<Actor>,
    ) -> Result<v1::ProtectSnapshotResponse> {
        let (view, now) = (self.catalog.read().await?, self.catalog.now());
        if until <= now || until - now > LOCK_YEARS_MAX * 366 * DAY_MS {
            return Err(invalid(format!(
                "--until must be within the next {LOCK_YEARS_MAX} years"
            )));
        }
        let Snapshot { vault, source, .. } = self.visible_snapshot(id)?;
        let (placement, mut replicas) = (Placement::read(&view)?, self.replicas());
        replicas.retain(|replica| {
            replica.document.object_lock && placement.vaults(&replica.document.site).contains(&vault)
        });
        if replicas.is_empty() {
            return Err(invalid(format!(
                "no store with `object_lock: true` holds {source}; apply one and add its site to the source's policy"
            )));
        }
        let objects = blocking(move || objects::all(&view, |object| object.vault == vault)).await?;
        let response = v1::ProtectSnapshotResponse {
            stores: replicas
                .iter()
                .map(|replica| replica.document.name.to_string())
                .collect(),
            bytes: objects.iter().map(|object| object.len).sum(),
        };
        let Some(actor) = confirmed_by else {
            return Ok(response);
        };
        for replica in &replicas {
            self.lock_vault(replica, vault, objects.clone(), until).await?;
        }
        let protected = Command::Replica(ReplicaChange::Protected { snapshot: id, until });
        self.catalog.propose(actor.clone(), None, protected).await?;
        // Trigger a new check of the locks, which clears any warning about them.
        self.reloaded.notify_one();
        let Snapshot { hold, hold_until, .. } = self.visible_snapshot(id)?;
        // Place a hold, or extend one that ends before `until`. A `hold_until` of 0 means that the hold never ends.
        if hold.is_empty() || (1..until).contains(&hold_until) {
            let reason = if hold.is_empty() {
                format!("locked in store {}", replicas[0].document.name)
            } else {
                hold
            };
            self.catalog
                .propose(
                    actor,
                    None,
                    Command::HoldSnapshot {
                        snapshot: id,
                        reason,
                        until,
                    },
                )
                .await?;
        }
        Ok(response)
    }

    fn visible_snapshot(&self, id: SnapshotId) -> Result<Snapshot> {
        let snapshot = self
            .catalog
            .view()
            .snapshot(id)?
            .filter(|snapshot| snapshot.state == SnapshotState::Visible);
        snapshot.ok_or_else(|| Error::not_found(format!("snapshot {id} does not exist or is deleted")))
    }

    async fn lock_vault(
        &self,
        replica: &Arc<Replica>,
        vault: VaultId,
        objects: Vec<Object>,
        until: UnixMillis,
    ) -> Result<()> {
        let transfer = Transfer::begin(self, replica).await?;
        // Copy whatever the store still lacks, so that it can be locked.
        let roots = objects
            .iter()
            .filter(|object| !object.is_pack())
            .copied()
            .collect();
        transfer.copy_vault(vault, roots, u64::MAX).await?;
        Locker::open(self, replica, &*transfer.store)
            .await?
            .lock(objects, until)
            .await
    }
}
