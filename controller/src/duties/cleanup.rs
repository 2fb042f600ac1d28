//! Removes the catalog records that nothing needs any more: tombstones, and old jobs and sessions.
//!
//! The duty records a *horizon*, and waits until it is two weeks old. It then removes the earlier tombstones whose
//! objects no store holds, and records the next horizon. It waits for any store or member whose content is unknown.

use crate::{
    catalog::{
        CatalogView, Command, Queries as _, Reply,
        apply::GC_BATCH,
        keys,
        kv::{Read as _, decode},
        maintenance::{Horizon, MaintenanceChange, MaintenanceRecord},
        merges::is_deletion_paused,
        primary::{PrimaryBucket, is_bucket},
    },
    cluster::LocalMember,
    duty::{Deadline, Duty, LeaderTerm, Next},
    error::{Error, Result},
    raft::Catalog,
    storage::{
        replicas::StoreSet,
        tombstones::{self, Tombstones},
    },
};
use holdfast_core::{PackId, SnapshotId, StoreId, count_of};
use std::{collections::HashMap, sync::Arc, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after an outage of the primary store, which has its own alert.
const OUTAGE_PAUSE: Duration = Duration::from_secs(600);
/// The duty is overdue once the horizon has this age. A removable disk may be away for months.
const HORIZON_AGE_MAX_MS: u64 = 180 * 24 * 3600 * 1000;
/// No tombstone is removed for this long after a store has left the cluster, because it may be added again.
const REMOVED_STORE_WAIT_MS: u64 = 365 * 24 * 3600 * 1000;

pub(crate) struct Cleanup {
    catalog: Catalog,
    member: Arc<LocalMember>,
    stores: Arc<StoreSet>,
    /// The tombstones before the horizon that each examined secondary store still needs.
    needed: HashMap<StoreId, Tombstones>,
}

impl Cleanup {
    pub fn new(catalog: Catalog, member: Arc<LocalMember>, stores: Arc<StoreSet>) -> Self {
        Self {
            catalog,
            member,
            stores,
            needed: HashMap::new(),
        }
    }

    /// Examines the secondary stores that were listed since the horizon. Returns what the duty must wait for.
    async fn obstacle(&mut self, leader: &LeaderTerm, horizon: &Horizon) -> Result<Option<String>> {
        let view = leader.view();
        if is_deletion_paused(&view)? {
            return Ok(Some("retention to resume".into()));
        }
        if PrimaryBucket::read(&view)?.is_some_and(|record| record.phase.is_migrating()) {
            return Ok(Some("the migration of the primary store".into()));
        }
        let member = self.member.lagging_in_deletions(horizon.index).await?;
        let mut obstacles = Vec::from_iter(member.map(|name| format!("controller {name}")));
        for store in view.replicas()? {
            if horizon.cleared.contains(&store.id) || self.needed.contains_key(&store.id) {
                continue;
            }
            match self.stores.needed_tombstones(store.id, horizon).await? {
                None => obstacles.push(format!("store {}", store.name)),
                // This is recorded, because disks that take turns may never be available in the same tenure.
                Some(needed) if needed.is_empty() => {
                    let change = MaintenanceChange::ClearStore {
                        horizon: horizon.index,
                        store: store.id,
                    };
                    leader.propose(Command::Maintenance(change)).await?;
                }
                Some(needed) => drop(self.needed.insert(store.id, needed)),
            }
        }
        Ok((!obstacles.is_empty()).then(|| obstacles.join(", ")))
    }

    /// Removes the tombstones before the horizon that no store needs, and returns their number.
    async fn remove_tombstones(&self, leader: &LeaderTerm, horizon: &Horizon) -> Result<u64> {
        let view = leader.view();
        if let Some(removed) = MaintenanceRecord::read(&view)?.store_removed
            && self.catalog.both_clocks()?.since(removed) < REMOVED_STORE_WAIT_MS
        {
            return Ok(0);
        }
        let mut in_primary = tombstones::of_store(&view, horizon, &*self.member.store()).await?;
        // The cluster may migrate back to a directory that was never emptied.
        if is_bucket(&view)? {
            in_primary.extend(tombstones::of_store(&view, horizon, self.member.directory()).await?);
            // Without a tombstone, a pack could be uploaded again while an earlier leader is still deleting it.
            let announced = self.member.bucket().announced_deletions().await?;
            in_primary.extend(announced.into_iter().map(keys::pack_deleted));
        }
        let mut count = 0;
        for table in [keys::PACK_DELETED, keys::ROOT_FORGOTTEN] {
            let mut rows = view.page(&[table], None, GC_BATCH)?;
            while let Some((last, _)) = rows.last() {
                let (mut packs, mut roots) = (Vec::new(), Vec::new());
                for (key, value) in &rows {
                    match table {
                        _ if self
                            .needed
                            .values()
                            .chain([&in_primary])
                            .any(|needed| needed.contains(key)) => {}
                        keys::PACK_DELETED if horizon.covers_pack(decode(value)?) => {
                            packs.extend(PackId::try_from(&key[1..]))
                        }
                        keys::ROOT_FORGOTTEN if horizon.covers_root(decode(value)?) => {
                            roots.extend(SnapshotId::try_from(&key[1..]))
                        }
                        _ => {}
                    }
                }
                if !packs.is_empty() || !roots.is_empty() {
                    count += (packs.len() + roots.len()) as u64;
                    leader
                        .propose(Command::Maintenance(MaintenanceChange::RemoveTombstones {
                            packs,
                            roots,
                        }))
                        .await?;
                }
                rows = view.page(&[table], Some(last), GC_BATCH)?;
            }
        }
        Ok(count)
    }

    async fn advance_horizon(&mut self, leader: &LeaderTerm) -> Result<()> {
        self.needed.clear();
        leader
            .propose(Command::Maintenance(MaintenanceChange::AdvanceHorizon))
            .await
            .map(drop)
    }
}

#[async_trait::async_trait]
impl Duty for Cleanup {
    fn name(&self) -> &'static str {
        "catalog cleanup"
    }

    fn deadline(&self, view: &CatalogView) -> Result<Deadline> {
        let (now, horizon) = (
            self.catalog.both_clocks()?,
            MaintenanceRecord::read(view)?.horizon,
        );
        // Time without a running controller does not count.
        let age = horizon.map_or(0, |horizon| now.since(horizon.time));
        Ok(Deadline::At(now.date - age + HORIZON_AGE_MAX_MS))
    }

    async fn step(&mut self, leader: &LeaderTerm) -> Result<Next> {
        let (view, now) = (leader.view(), leader.catalog().both_clocks()?);
        // A horizon in the future came from a wrong clock.
        let horizon = MaintenanceRecord::read(&view)?.horizon;
        let Some(horizon) = horizon.filter(|horizon| horizon.time.date <= now.date) else {
            self.advance_horizon(leader).await?;
            return Ok(Next::idle(POLL_INTERVAL));
        };
        if !horizon.is_expired(now) {
            return Ok(Next::idle(POLL_INTERVAL));
        }
        if let Some(obstacle) = self.obstacle(leader, &horizon).await? {
            return Ok(Next::did(POLL_INTERVAL, format!("waited for {obstacle}")));
        }
        let mut count = match self.remove_tombstones(leader, &horizon).await {
            Err(Error::Store(error)) if error.is_outage() => {
                return Ok(Next::did(OUTAGE_PAUSE, "waited for the primary store"));
            }
            count => count?,
        };
        // The hourly tick removes only one batch, and nothing for a month after a day without power.
        while let Reply::Count(removed @ 1..) = leader
            .propose(Command::Maintenance(MaintenanceChange::RemoveHistory))
            .await?
        {
            count += removed;
        }
        self.advance_horizon(leader).await?;
        Ok(Next::did(
            POLL_INTERVAL,
            format!("removed {}", count_of(count, "old record")),
        ))
    }
}
