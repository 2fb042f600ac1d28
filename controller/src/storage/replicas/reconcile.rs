//! The reconciler of one secondary store. It copies the difference between the catalog and the store's listing, so it
//! needs no queue and can resume from any point after a crash.
//!
//! It works in *rounds*, in which each vault gets one *turn* at copying. The store's *epoch* is a counter that advances
//! when the last listing can no longer be trusted; progress from an earlier epoch is discarded.

mod copies;
mod rounds;

use super::{
    DAY_MS, Placement, StoreSet,
    backlog::Backlog,
    objects::Object,
    replica::Replica,
    scrub::Scrub,
    transfer::{Transfer, key_count},
};
use crate::{
    catalog::{
        Queries as _, keys,
        kv::Read as _,
        losses::LossQueries as _,
        model::{ReplicaChange, Watermark},
    },
    error::{Error, Result},
    storage::catalog_backup::{PartialCatalogBackups, PreparedBackup},
};
use copies::SourcesByVault;
use holdfast_core::{ErrorKind, HasKind as _, UnixMillis, VaultId};
use holdfast_store::Store;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// How often an idle bucket is checked, with one request.
pub(super) const PROBE_INTERVAL_MS: u64 = 10 * 60 * 1000;
/// How often an idle bucket is attached again, which also verifies that its newest object is present.
const ATTACH_INTERVAL_MS: u64 = 3600 * 1000;
/// Initial and maximum backoff after a failed deletion. The store's credentials may lack that permission on purpose.
const PRUNE_BACKOFF_MIN_MS: u64 = 2000;
const PRUNE_BACKOFF_MAX_MS: u64 = DAY_MS;
/// The pause between rounds is at least this multiple of the time spent reading the catalog.
const SCAN_PAUSE_FACTOR: u32 = 10;
/// How long one vault copies before the next one's turn, unless the pause between rounds would be longer.
const TURN_DURATION: Duration = Duration::from_secs(5);

pub(crate) struct Reconciler {
    sites: Arc<StoreSet>,
    replica: Arc<Replica>,
    catalog_backups: PartialCatalogBackups,
    /// The position at the start of the last round that left no work.
    completed: Option<Position>,
    /// When a postponed catalog backup is due.
    backup_due_at: Option<UnixMillis>,
    progress: Progress,
    /// The state at which the catalog's deletions were last applied to the store.
    last_pruned: Option<PruneTarget>,
    /// Set after a failed deletion.
    prune_retry: Option<PruneRetry>,
    scrub: Scrub,
    /// The time that this round spent reading the catalog.
    scan_time: Duration,
    connected: Option<ConnectedBucket>,
}

/// The state of the store and the catalog. While it is unchanged, no new work can have arisen.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Position {
    epoch: u64,
    /// The last Raft log index that the catalog has applied.
    applied_index: u64,
}

/// The state up to which deletions are applied. The store is searched for deleted objects whenever it changes.
#[derive(PartialEq, Eq)]
struct PruneTarget {
    epoch: u64,
    /// See [`Reconciler::last_deletion`].
    last_deletion: u64,
    /// The vaults whose deletions are paused by damage.
    paused_vaults: BTreeSet<VaultId>,
}

#[derive(Clone, Copy)]
struct PruneRetry {
    due_at: UnixMillis,
    backoff_ms: u64,
}

/// A bucket that is kept between rounds, so that its connections stay open.
#[derive(Clone)]
struct ConnectedBucket {
    store: Arc<dyn Store>,
    /// When it was last opened and checked by [`StoreSet::attach`].
    attached_at: UnixMillis,
}

/// A catalog backup that is written once the store has all the data that it refers to.
struct PendingBackup {
    backup: PreparedBackup,
    /// The applied Raft log index after the backup was prepared.
    index: u64,
    /// The vaults that have not yet finished a backlog started at or after `index`.
    waiting_for: BTreeSet<VaultId>,
}

/// The state of copying that spans several rounds of one epoch.
#[derive(Default)]
struct Progress {
    epoch: u64,
    backlogs: HashMap<VaultId, Backlog>,
    catalog_backup: Option<PendingBackup>,
    /// See [`Transfer::throttled`].
    idle_since: Option<Instant>,
}

impl Reconciler {
    async fn round(&mut self) -> Result<()> {
        if self.is_idle_bucket().await? {
            return Ok(());
        }
        // The progress is discarded if the store cannot be attached.
        let mut progress = std::mem::take(&mut self.progress);
        let (sites, replica) = (Arc::clone(&self.sites), Arc::clone(&self.replica));
        let transfer = Transfer::begin(&sites, &replica).await?;
        let transfer = transfer.throttled(progress.idle_since.unwrap_or_else(Instant::now));
        self.connected = (!self.replica.document.is_directory()).then(|| ConnectedBucket {
            store: Arc::clone(&transfer.store),
            attached_at: self.sites.catalog.now(),
        });
        let position = self.position();
        if progress.epoch != position.epoch {
            progress = Progress {
                epoch: position.epoch,
                ..Progress::default()
            };
        }
        self.progress = progress;
        if self.completed != Some(position) || self.is_retry_due() {
            self.completed = None;
            let outcome = self.catch_up(&transfer).await;
            if !matches!(outcome, Ok(true)) {
                self.progress.idle_since = transfer.idle_since();
                return outcome.map(drop);
            }
            self.completed = Some(position);
        }
        self.replica.state.lock().is_caught_up = true;
        self.scrub.step(&self.sites, &self.replica, &transfer).await
    }

    fn position(&self) -> Position {
        let epoch = self.replica.state.lock().epoch;
        Position {
            epoch,
            applied_index: self.sites.catalog.view().applied_index(),
        }
    }

    fn is_retry_due(&self) -> bool {
        let times = [self.backup_due_at, self.prune_retry.map(|retry| retry.due_at)];
        times
            .into_iter()
            .flatten()
            .any(|at| at <= self.sites.catalog.now())
    }

    /// Whether the store is a bucket with no work in this round. If so, the periodic probe is made here.
    async fn is_idle_bucket(&mut self) -> Result<bool> {
        let Some(ConnectedBucket { store, attached_at }) = self.connected.clone() else {
            return Ok(false);
        };
        if self.completed.is_none() {
            return Ok(false);
        }
        let (now, position) = (self.sites.catalog.now(), self.position());
        let (is_current, contact) = {
            let state = self.replica.state.lock();
            (
                state.is_caught_up && !state.needs_listing(now),
                state.last_contact,
            )
        };
        if !is_current
            || now.abs_diff(attached_at) >= ATTACH_INTERVAL_MS
            || self.is_retry_due()
            || self.scrub.is_due(&self.sites, &self.replica)?
            || (self.completed != Some(position) && self.has_work(position.epoch).await?)
        {
            return Ok(false);
        }
        self.completed = Some(position);
        if contact.is_none_or(|(at, _)| now.abs_diff(at) >= PROBE_INTERVAL_MS) {
            let checked = self.sites.check_owner(&self.replica, &*store).await;
            checked.inspect_err(|error| self.replica.note_unavailable(error))?;
        }
        Ok(self.position().epoch == position.epoch)
    }

    /// Whether [`Self::catch_up`] would do anything. Decided without a request to the store.
    async fn has_work(&mut self, epoch: u64) -> Result<bool> {
        let (view, started, site) = (
            self.sites.catalog.view(),
            Instant::now(),
            &self.replica.document.site,
        );
        let vaults = Placement::read(&view)?.vaults(site);
        if vaults.is_empty() {
            return Ok(false);
        }
        let (last_deletion, keys) = (self.last_deletion(&vaults)?, self.replica.state.lock().key_count);
        self.backup_due_at = self
            .catalog_backups
            .due_at(&self.sites.catalog, &vaults, last_deletion)
            .await?;
        let is_degraded = view
            .degraded()?
            .iter()
            .any(|degraded| degraded.site == *site && vaults.contains(&degraded.vault));
        let has_work = is_degraded
            || self.is_retry_due()
            || keys != key_count(&view)?
            || self.prune_target(epoch, last_deletion)?.is_some()
            || !self
                .sites
                .missing_objects(&self.replica, &vaults)
                .await?
                .is_empty();
        self.scan_time = started.elapsed();
        Ok(has_work)
    }

    /// Gives each vault one turn. Returns whether the store now has everything that the catalog had at the start.
    async fn catch_up(&mut self, transfer: &Transfer<'_>) -> Result<bool> {
        let (view, started, epoch) = (self.sites.catalog.view(), Instant::now(), self.progress.epoch);
        let placement = Placement::read(&view)?;
        let vaults = placement.vaults(&self.replica.document.site);
        let is_resumed = !self.progress.backlogs.is_empty();
        self.progress.backlogs.retain(|vault, _| vaults.contains(vault));
        if vaults.is_empty() {
            (self.backup_due_at, self.prune_retry) = (None, None);
            return Ok(true);
        }
        let last_deletion = self.last_deletion(&vaults)?;
        // Prepare the catalog backup before the backlogs, so that the store has everything it references once they are
        // copied.
        if self.progress.catalog_backup.is_none() {
            let (catalog, backups) = (&self.sites.catalog, &mut self.catalog_backups);
            backups.check(&transfer.store, epoch).await?;
            self.backup_due_at = backups.due_at(catalog, &vaults, last_deletion).await?;
            if self.backup_due_at.take_if(|at| *at <= catalog.now()).is_some() {
                let backup = backups.prepare(catalog, &vaults, epoch, last_deletion).await?;
                if backup.is_none() {
                    self.stamp(transfer).await?;
                }
                self.progress.catalog_backup = backup.map(|backup| PendingBackup {
                    backup,
                    index: view.applied_index(),
                    waiting_for: vaults.clone(),
                });
            }
        }
        self.start_backlogs(&vaults).await?;
        self.scan_time = started.elapsed();
        self.take_turns(transfer, &placement).await?;
        let is_ready = |pending: &mut PendingBackup| pending.waiting_for.is_disjoint(&vaults);
        if let Some(PendingBackup { backup, .. }) = self.progress.catalog_backup.take_if(is_ready) {
            self.write_catalog_backup(transfer, backup).await?;
        }
        // Stop tracking the root objects that the catalog has committed since they were written.
        self.replica
            .state
            .lock()
            .uncommitted_roots
            .retain(|kind| !matches!(Object::find(&view, *kind), Ok(Some(_))));
        // A backlog from an earlier round does not include newer data, so another round is needed.
        if is_resumed || !self.progress.backlogs.is_empty() {
            return Ok(false);
        }
        self.prune(transfer, &vaults, last_deletion).await?;
        Ok(true)
    }

    /// Starts a backlog for each vault that has none.
    async fn start_backlogs(&mut self, vaults: &BTreeSet<VaultId>) -> Result<()> {
        let (view, mut needs_backlog) = (self.sites.catalog.view(), BTreeSet::new());
        for vault in vaults {
            // Garbage collection may have replaced the packs of an existing backlog, which must then be computed again.
            let loss = view.vault_use(*vault)?.last_loss_index;
            if self
                .progress
                .backlogs
                .get(vault)
                .is_none_or(|backlog| backlog.as_of < loss)
            {
                needs_backlog.insert(*vault);
            }
        }
        let mark = Watermark {
            time: view.catalog_time()?,
            index: view.applied_index(),
        };
        let missing = self.sites.missing_objects(&self.replica, &needs_backlog).await?;
        let as_of = view.applied_index();
        self.withdraw_watermarks(&missing).await?;
        let mut by_vault: HashMap<VaultId, Vec<Object>> = HashMap::new();
        for object in missing {
            by_vault.entry(object.vault).or_default().push(object);
        }
        for vault in needs_backlog {
            let backlog = Backlog::new(by_vault.remove(&vault).unwrap_or_default(), mark, as_of);
            self.progress.backlogs.insert(vault, backlog);
        }
        Ok(())
    }

    /// Gives each backlog a turn: the most urgent vault first, and among equals the smallest backlog.
    async fn take_turns(&mut self, transfer: &Transfer<'_>, placement: &Placement) -> Result<()> {
        let mut backlogs: Vec<_> = self.progress.backlogs.drain().collect();
        let replica = &self.replica;
        let priority = |vault| placement.priority(&replica.document.site, vault);
        backlogs.sort_by_cached_key(|(vault, backlog)| (priority(*vault), backlog.bytes()));
        // Every vault has a backlog in every round, but most are empty. Only those with data count for the highest
        // priority.
        let highest = backlogs.iter().find(|(_, backlog)| backlog.bytes() > 0);
        let highest = highest.map(|(vault, _)| priority(*vault)).unwrap_or_default();
        let duration = TURN_DURATION.max(self.scan_time * SCAN_PAUSE_FACTOR);
        let mut failure = None;
        let mut sources = SourcesByVault::default();
        for (vault, mut backlog) in backlogs {
            // `Ok(true)` means that the backlog is finished.
            match backlog
                .take_turn(transfer, vault, priority(vault).turn(highest, duration))
                .await
            {
                Ok(false) => {
                    self.progress.backlogs.insert(vault, backlog);
                }
                Ok(true) if self.position().epoch == self.progress.epoch => {
                    if let Some(pending) = &mut self.progress.catalog_backup
                        && backlog.mark.index >= pending.index
                    {
                        pending.waiting_for.remove(&vault);
                    }
                    if backlog.is_complete {
                        self.record_watermark(&mut sources, vault, backlog.mark).await?;
                    }
                }
                // The epoch has changed: the store may have lost objects, so the next round starts again.
                Ok(true) => {}
                // Damage in one vault does not block the others.
                Err(error) if error.kind() == ErrorKind::Corrupt => failure = Some(error),
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Stamps the store, so that an earlier clone of the controller does not delete the packs of newer snapshots.
    async fn stamp(&self, transfer: &Transfer<'_>) -> Result<()> {
        match self.sites.stamp(&self.replica, &*transfer.store).await {
            Err(Error::Store(error)) => {
                tracing::warn!(store = %self.replica.document.name, %error, "cannot write the owner file");
                Ok(())
            }
            outcome => outcome,
        }
    }

    async fn write_catalog_backup(&mut self, transfer: &Transfer<'_>, backup: PreparedBackup) -> Result<()> {
        let (sites, store) = (&self.sites, &transfer.store);
        self.catalog_backups.write(&sites.catalog, store, backup).await?;
        self.stamp(transfer).await?;
        let has_failed = self.replica.state.lock().cleanup_error.is_some();
        if (has_failed || self.catalog_backups.may_have_old()) && !sites.is_contested(&self.replica)? {
            let error = self.catalog_backups.remove_old(&**store).await.err();
            if let Some(error) = &error {
                tracing::warn!(store = %self.replica.document.name, %error, "cannot delete old catalog backups");
            }
            self.replica.state.lock().cleanup_error = error.map(|error| error.to_string());
        }
        Ok(())
    }

    /// The next value of `last_pruned`, if deletions should be applied now.
    fn prune_target(&self, epoch: u64, last_deletion: Option<u64>) -> Result<Option<PruneTarget>> {
        let is_postponed = self
            .prune_retry
            .is_some_and(|retry| retry.due_at > self.sites.catalog.now());
        if is_postponed || self.sites.is_contested(&self.replica)? {
            return Ok(None);
        }
        let mut paused_vaults = self.sites.catalog.view().damaged_vaults()?;
        paused_vaults.extend(
            self.replica
                .state
                .lock()
                .unrepaired
                .values()
                .map(|repair| repair.vault),
        );
        let target = last_deletion.map(|last_deletion| PruneTarget {
            epoch,
            last_deletion,
            paused_vaults,
        });
        Ok(target.filter(|target| self.last_pruned.as_ref() != Some(target)))
    }

    /// Applies the catalog's deletions to the store. A store that refuses them still receives copies.
    async fn prune(
        &mut self,
        transfer: &Transfer<'_>,
        vaults: &BTreeSet<VaultId>,
        last_deletion: Option<u64>,
    ) -> Result<()> {
        let target = self.prune_target(self.progress.epoch, last_deletion)?;
        let now = self.sites.catalog.now();
        let last_retry = self.prune_retry.take_if(|retry| retry.due_at <= now);
        let Some(target) = target.filter(|_| self.position().epoch == self.progress.epoch) else {
            return Ok(());
        };
        match self
            .sites
            .follow_deletions(&self.replica, &*transfer.store, vaults, &target.paused_vaults)
            .await
        {
            Ok(true) => self.last_pruned = Some(target),
            Ok(false) => {}
            Err(Error::Store(error)) => {
                tracing::warn!(store = %self.replica.document.name, %error, "cannot delete expired data; will retry");
                let backoff_ms = last_retry.map_or(PRUNE_BACKOFF_MIN_MS, |retry| {
                    PRUNE_BACKOFF_MAX_MS.min(retry.backoff_ms * 4)
                });
                self.prune_retry = Some(PruneRetry {
                    due_at: self.sites.catalog.now() + backoff_ms,
                    backoff_ms,
                });
                self.replica.state.lock().prune_error = Some(error.to_string());
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// A value that changes whenever garbage collection deletes something; `None` while it is running.
    fn last_deletion(&self, vaults: &BTreeSet<VaultId>) -> Result<Option<u64>> {
        let view = self.sites.catalog.view();
        let mut last: u64 = view.record(&[keys::LAST_FORGOTTEN])?.unwrap_or(0);
        for vault in vaults {
            last = last.max(view.vault_use(*vault)?.last_loss_index);
        }
        Ok(view.gc_run()?.is_none().then_some(last))
    }

    /// Withdraws the watermarks that claim to cover a missing object, because they would understate the lag after a
    /// restart.
    async fn withdraw_watermarks(&self, missing: &[Object]) -> Result<()> {
        let record = self.replica.record(&self.sites.catalog.view())?;
        for (vault, mark) in record.map(|record| record.marks).unwrap_or_default() {
            if missing
                .iter()
                .any(|object| object.vault == vault && object.is_below(&mark))
            {
                self.sites
                    .propose_change(ReplicaChange::Mark {
                        id: self.replica.id,
                        vault,
                        mark: None,
                    })
                    .await?;
            }
        }
        Ok(())
    }

    /// Records that the store has all of a vault's data up to `mark`.
    async fn record_watermark(
        &self,
        sources: &mut SourcesByVault,
        vault: VaultId,
        mark: Watermark,
    ) -> Result<()> {
        let view = self.sites.catalog.view();
        let before = self
            .replica
            .record(&view)?
            .and_then(|record| record.marks.get(&vault).copied());
        // It is `None` only once after a start, which may have followed a crash between a copy and its watermark.
        let written_at = {
            let mut state = self.replica.state.lock();
            let known = state.written_at.get(&vault).copied();
            state.written_at.entry(vault).or_default();
            known
        };
        // Record a watermark only if there is none or data was written since the last one. Each log entry triggers
        // another round, so recording one in every round would never stop.
        let has_advanced = before.is_none_or(|before| written_at.is_some_and(|at| at >= before.time));
        // If the store has just been given another address, `mark` describes the former one.
        if (has_advanced || written_at.is_none())
            && self
                .sites
                .replicas()
                .iter()
                .any(|current| Arc::ptr_eq(current, &self.replica))
        {
            // The audit records come first, so that a crash can repeat one, but not lose it.
            let since = before.map_or(0, |before| before.time);
            if self.record_copies(sources, vault, since, mark.time).await? || has_advanced {
                self.sites
                    .propose_change(ReplicaChange::Mark {
                        id: self.replica.id,
                        vault,
                        mark: Some(mark),
                    })
                    .await?;
            }
        }
        for degraded in view.degraded()? {
            if degraded.site == self.replica.document.site
                && degraded.vault == vault
                && degraded.since <= mark.time
            {
                self.sites
                    .propose_change(ReplicaChange::CaughtUp {
                        site: degraded.site,
                        source: degraded.source,
                    })
                    .await?;
            }
        }
        Ok(())
    }
}
