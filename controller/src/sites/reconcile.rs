//! The reconciler of one store: the difference between the catalog and the store's listing is its work, so that it needs no queue and
//! goes on anywhere after a crash.

use super::{
    DAY_MS, Placement, Sites, TRANSFERS, blocking,
    object::{self, Object},
    replica::Replica,
    transfer::Transfer,
};
use crate::{
    catalog::{
        Queries as _, keys,
        kv::Read as _,
        model::{ReplicaChange, Watermark},
    },
    copies::PartialCopies,
    error::{Error, Result},
    verify::Verify,
};
use holdfast_core::{ErrorKind, HasKind as _, VaultId};
use holdfast_store::Store;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// How often a directory is looked at while nothing happens, and a store whose requests cost money.
const POLL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
/// First and longest backoff after a failure.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Shortest pause between rounds, and how much longer it is than reading the catalog took.
const REST: (Duration, u32) = (Duration::from_millis(200), 10);
/// Days within which everything is read again.
const SCRUB_DAYS: u64 = 30;
/// The shares of several days are taken together while they have no more objects than this.
const SCRUB_AT_ONCE: usize = 64;

struct Reconciler<'a> {
    sites: &'a Sites,
    replica: &'a Arc<Replica>,
    catalog_copies: PartialCopies,
    /// Epoch and applied index of the last round that left nothing to do.
    done: Option<(u64, u64)>,
    /// Epoch and last deletion for which surplus objects were looked for.
    pruned: Option<(u64, u64)>,
    /// The day whose share is read again, and what is left of it.
    scrub: Option<(u64, Vec<Object>)>,
    scan_time: Duration,
    /// Keeps the connections of a store that is no directory.
    connected: Option<Arc<dyn Store>>,
}

pub(super) async fn run(sites: Arc<Sites>, replica: Arc<Replica>, verify: Verify) {
    let mut reconciler = Reconciler {
        sites: &sites,
        replica: &replica,
        catalog_copies: PartialCopies::default(),
        done: None,
        pruned: None,
        scrub: None,
        scan_time: Duration::ZERO,
        connected: None,
    };
    let poll = if replica.document.is_directory() {
        POLL.0
    } else {
        POLL.1
    };
    let (mut applied, mut backoff) = (sites.catalog.subscribe(), BACKOFF.0);
    loop {
        applied.borrow_and_update();
        let outcome = reconciler.round().await;
        let outcome = outcome.and(sites.record_damage(&replica).await);
        let suspects = std::mem::take(&mut *sites.suspects.lock());
        suspects.into_iter().for_each(|pack| verify.index.suspect(pack));
        let is_away = replica.state.lock().away.is_some();
        let error = outcome
            .as_ref()
            .err()
            .filter(|error| !is_away && error.kind() != ErrorKind::Interrupted);
        if !is_away {
            replica.state.lock().error = error.map(ToString::to_string);
        }
        if let Some(error) = error {
            tracing::warn!(store = %replica.document.name, %error, "copying failed; trying again");
        }
        tokio::time::sleep(REST.0.max(std::mem::take(&mut reconciler.scan_time) * REST.1)).await;
        if outcome.is_err() {
            reconciler.connected = None;
            tokio::time::sleep(if is_away { backoff.min(poll) } else { backoff }).await;
            backoff = BACKOFF.1.min(backoff * 2);
            continue;
        }
        backoff = BACKOFF.0;
        if reconciler.scrub.is_none()
            && matches!(tokio::time::timeout(poll, applied.changed()).await, Ok(Err(_)))
        {
            return;
        }
    }
}

impl Reconciler<'_> {
    async fn round(&mut self) -> Result<()> {
        let transfer = Transfer::begin(self.sites, self.replica).await?.throttled();
        self.connected = (!self.replica.document.is_directory()).then(|| Arc::clone(&transfer.store));
        let epoch = self.replica.state.lock().epoch;
        let now = (epoch, self.sites.catalog.view().applied_index());
        if self.done != Some(now) {
            self.catch_up(&transfer, epoch).await?;
            self.done = Some(now);
        }
        self.replica.state.lock().is_settled = true;
        self.scrub(&transfer).await
    }

    async fn catch_up(&mut self, transfer: &Transfer<'_>, epoch: u64) -> Result<()> {
        let (view, began) = (self.sites.catalog.view(), Instant::now());
        let mark = Watermark {
            time: view.catalog_time()?,
            index: view.applied_index(),
        };
        let vaults = Placement::read(&view)?.vaults(&self.replica.document.site);
        if vaults.is_empty() {
            return Ok(());
        }
        let last_deletion = self.last_deletion(&vaults)?;
        // Before the copying, so that it names nothing that the store lacks afterwards.
        let catalog_copy = self
            .catalog_copies
            .prepare(&self.sites.catalog, &vaults, (epoch, last_deletion))
            .await?;
        let missing = self.sites.missing(self.replica, &vaults).await?;
        self.scan_time = began.elapsed();
        self.withdraw_marks(&missing).await?;

        // The vault with the youngest data first.
        let mut order: Vec<VaultId> = vaults.iter().copied().collect();
        let of = |vault: VaultId| missing.iter().filter(move |object| object.vault == vault);
        order.sort_by_cached_key(|vault| of(*vault).map(|object| object.at).max());
        let (mut lost, mut damage) = (0, None);
        while let Some(vault) = order.pop() {
            let roots = of(vault)
                .filter(|object| object.index.is_none())
                .copied()
                .collect();
            match transfer.vault(vault, roots, u64::MAX).await {
                Ok(0) if self.replica.state.lock().epoch == epoch => self.record(vault, mark).await?,
                Ok(count) => lost += count,
                // One vault's damage holds no other back.
                Err(error) if error.kind() == ErrorKind::Corrupt => damage = Some(error),
                Err(error) => return Err(error),
            }
        }
        damage.map_or(Ok(()), Err)?;
        if let Some(copy) = catalog_copy {
            self.catalog_copies
                .write(&self.sites.catalog, &transfer.store, copy)
                .await?;
        }
        self.replica
            .state
            .lock()
            .early
            .retain(|kind| !matches!(Object::find(&view, *kind), Ok(Some(_))));
        if lost > 0 {
            let text = format!(
                "{lost} objects are whole in no store and cannot be copied; see `holdfastctl verify`"
            );
            return Err(Error::refused(ErrorKind::Corrupt, text));
        }
        if let Some(last) = last_deletion
            && self.pruned != Some((epoch, last))
            && self
                .sites
                .follow_deletions(self.replica, &*transfer.store, &vaults)
                .await?
        {
            self.pruned = Some((epoch, last));
        }
        Ok(())
    }

    /// Differs after a collection deleted something; none while one runs.
    fn last_deletion(&self, vaults: &BTreeSet<VaultId>) -> Result<Option<u64>> {
        let view = self.sites.catalog.view();
        let mut last: u64 = view.record(&[keys::LAST_FORGOTTEN])?.unwrap_or(0);
        for vault in vaults {
            last = last.max(view.vault_use(*vault)?.last_loss_index);
        }
        Ok(view.gc_run()?.is_none().then_some(last))
    }

    /// A watermark above something that is missing would understate the lag after a restart.
    async fn withdraw_marks(&self, missing: &[Object]) -> Result<()> {
        let record = self.replica.record(&self.sites.catalog.view())?;
        for (vault, mark) in record.map(|record| record.marks).unwrap_or_default() {
            if missing
                .iter()
                .any(|object| object.vault == vault && object.is_below(&mark))
            {
                self.sites
                    .note(ReplicaChange::Mark {
                        id: self.replica.id,
                        vault,
                        mark: None,
                    })
                    .await?;
            }
        }
        Ok(())
    }

    /// Records that the store has all of a vault up to a moment.
    async fn record(&self, vault: VaultId, mark: Watermark) -> Result<()> {
        let view = self.sites.catalog.view();
        let before = self
            .replica
            .record(&view)?
            .and_then(|record| record.marks.get(&vault).copied());
        let written_at = self.replica.state.lock().written_at.get(&vault).copied();
        // Not in every round: the entry itself begins the next one.
        if before.is_none_or(|before| written_at.is_some_and(|at| at >= before.time)) {
            self.sites
                .note(ReplicaChange::Mark {
                    id: self.replica.id,
                    vault,
                    mark: Some(mark),
                })
                .await?;
        }
        for degraded in view.degraded()? {
            if degraded.site == self.replica.document.site
                && degraded.vault == vault
                && degraded.since <= mark.time
            {
                self.sites
                    .note(ReplicaChange::CaughtUp {
                        site: degraded.site,
                        source: degraded.source,
                    })
                    .await?;
            }
        }
        Ok(())
    }

    /// Reads a few objects of the days' shares that are due.
    async fn scrub(&mut self, transfer: &Transfer<'_>) -> Result<()> {
        let (view, today) = (self.sites.catalog.view(), self.sites.catalog.now() / DAY_MS);
        let last = self
            .replica
            .record(&view)?
            .map_or(today, |record| record.scrubbed_day);
        if self.scrub.is_none() && last != today && self.replica.document.is_scrubbed() {
            let day = (last + 1).clamp((today + 1).saturating_sub(SCRUB_DAYS), today);
            let replica = Arc::clone(self.replica);
            // The first day from `day` on whose share has the object.
            let day_of = move |object: &Object| {
                day + (u64::from(object.hash[1]) + SCRUB_DAYS - day % SCRUB_DAYS) % SCRUB_DAYS
            };
            let mut due =
                blocking(move || object::all(&view, |object| day_of(object) <= today && replica.has(object)))
                    .await?;
            let through = if due.len() <= SCRUB_AT_ONCE { today } else { day };
            due.retain(|object| day_of(object) <= through);
            self.scrub = Some((through, due));
        }
        let Some((day, left)) = &mut self.scrub else {
            return Ok(());
        };
        for _ in 0..TRANSFERS {
            let Some(object) = left.last().copied() else { break };
            transfer.pace(object.len).await?;
            self.replica.examine(&*transfer.store, object).await?;
            left.pop();
        }
        if left.is_empty() {
            self.sites
                .note(ReplicaChange::Scrubbed {
                    id: self.replica.id,
                    day: *day,
                })
                .await?;
            self.scrub = None;
        }
        Ok(())
    }
}
