//! Garbage collection: marks the chunks that snapshots reach, deletes packs without live chunks, and rewrites mostly
//! dead packs.
//!
//! An exclusive run, during which nothing writes, deletes packs immediately. A concurrent run (`beside`) lets backups
//! continue, and first *condemns* the packs, that is, announces their deletion in the catalog (`gc/condemn.rs`).
//!
//! Each run has a *fence*, a token that its catalog commands carry, so that the catalog can reject those of a run that
//! has ended. To *forget* a snapshot or journal page is to remove its record permanently.
//!
//! **Architecture invariants.** Every destructive action is first described by a [`Plan`]. A pack file is deleted only
//! after the catalog has recorded its permanent deletion. A rewritten pack is registered and indexed before its
//! original is deleted. After a crash at any step, [`Gc::resume`] can end the run, and the next run does the remaining
//! work.

mod accounting;
mod bucket;
mod condemn;
mod damage;
mod directory;
mod duplicates;
mod execute;
mod forced;
mod import;
mod mark;
mod orphans;
mod pages;
mod plan;
mod reimport;
mod returned;
mod takeover;
mod unknown;
mod usage;

pub use accounting::SourceUsage;
pub(crate) use mark::LIVE_MAX;
pub use plan::{PackPlan, Plan};
pub use reimport::UnknownRoots;
pub use takeover::{GenuineRoot, OldVault, TAKEOVER_HINT, Takeover};

use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries, Reply, keys,
        losses::LossQueries as _,
        maintenance::MaintenanceChange,
        model::{JournalMode, Now, SnapshotState, Source, Streaming, Vault},
        split::Split,
    },
    error::{Error, Result},
    index::{ChunkIndex, sync},
    raft::Catalog,
    storage::{
        objects::{Object, Presence},
        primary::Bucket,
        replicas::StoreSet,
        verify::Verify,
    },
};
use holdfast_core::{ErrorKind, HasKind as _, Name, PackId, SnapshotId, UnixMillis, VaultId};
use holdfast_net::retry::Backoff;
use holdfast_store::{Area, Store};
use mark::LiveSet;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{Mutex, OwnedMutexGuard};
use unknown::RootId;

/// Maximum number of packs or snapshots per catalog command.
const BATCH: usize = 512;
/// Initial and maximum backoff between attempts to end a run.
const END_RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// How long a run waits for a primary bucket to be compared with the catalog.
const COMPARISON_WAIT_MAX: Duration = Duration::from_secs(60);
/// The catalog records the end of a longer run, because secondary stores count the age of its deletions from then.
const LONG_RUN_MS: u64 = 3600 * 1000;

/// What a run did, or what a dry run would do.
#[derive(Debug, Default, Clone)]
pub struct GcReport {
    /// Deleted snapshots that were removed permanently.
    pub snapshots_forgotten: u64,
    /// Packs that were left unchanged.
    pub packs_kept: u64,
    /// Packs that were deleted without rewriting.
    pub packs_deleted: u64,
    /// Packs that were deleted after their live blobs were copied.
    pub packs_rewritten: u64,
    /// Bytes of deleted packs minus bytes of new packs.
    pub bytes_freed: u64,
    /// Reachable blobs.
    pub chunks_live: u64,
    /// Unreachable blobs.
    pub chunks_dead: u64,
    /// Snapshots and journal pages that are in the store but not in the catalog. They are retained with all their data.
    pub unknown_roots: u64,
    /// Snapshots that were deleted within the last day. They are retained regardless of the options.
    pub snapshots_too_new: u64,
    /// When the last of those snapshots can be removed.
    pub too_new_until: UnixMillis,
    /// The vaults that were skipped, because they have a loss that no operator has accepted.
    pub paused: Vec<Name>,
    /// The plan for each vault.
    pub plans: Vec<Plan>,
}

/// Options of a garbage collection run.
#[derive(Debug, Default, Clone, Copy)]
pub struct GcOptions {
    /// Only report what would be done.
    pub dry_run: bool,
    /// Free space urgently: remove deleted snapshots before their undo period ends, except those deleted within the
    /// last day. Also remove the packs that interrupted backups left for reuse.
    pub ignore_undo: bool,
    /// Also remove snapshots and journal pages that are in the store but not in the catalog. Requires an exclusive run.
    pub discard_unknown: bool,
    /// Run concurrently with backups, even if none is running yet. Packs left by interrupted uploads are retained.
    pub beside: bool,
}

/// The garbage collector of one store.
#[derive(Clone)]
pub struct Gc {
    catalog: Catalog,
    store: Arc<dyn Store>,
    index: Arc<ChunkIndex>,
    bucket: Option<Bucket>,
    secondaries: Option<Arc<StoreSet>>,
    /// Held while this process runs a collection or a repair. If the catalog records a run while this is free, that run was
    /// interrupted.
    running: Arc<Mutex<()>>,
    /// The damaged packs, not yet traced, for which a reader has started a repair.
    repaired_for_readers: Arc<parking_lot::Mutex<HashSet<PackId>>>,
    /// For each vault, lost objects that the primary store lacked when its last repair began.
    absent_at_repair: Arc<parking_lot::Mutex<HashMap<VaultId, Vec<Object>>>>,
    /// Held by a manual run, including while it waits for the automatic run to finish.
    manual: Arc<Mutex<()>>,
    /// Held while a vault is measured, which bounds the memory of concurrent requests.
    measuring: Arc<Mutex<()>>,
    /// The snapshots and pages that were in the store but not in the catalog at the last check.
    unknown: Arc<parking_lot::Mutex<UnknownRoots>>,
    /// The live chunks of the largest vault in the last run.
    live_chunks_max: Arc<AtomicU64>,
    /// The number of collections that have succeeded in this process.
    completed_runs: Arc<AtomicU64>,
    /// Packs below this size are merged.
    small_pack_bytes: u64,
    /// Set while a takeover runs.
    progress: Arc<parking_lot::Mutex<Option<String>>>,
}

impl Gc {
    /// Creates a collector.
    pub fn new(catalog: Catalog, store: Arc<dyn Store>, index: Arc<ChunkIndex>) -> Self {
        Self {
            catalog,
            store,
            index,
            bucket: None,
            secondaries: None,
            running: Arc::default(),
            repaired_for_readers: Arc::default(),
            absent_at_repair: Arc::default(),
            manual: Arc::default(),
            measuring: Arc::default(),
            unknown: Arc::default(),
            live_chunks_max: Arc::default(),
            completed_runs: Arc::default(),
            small_pack_bytes: plan::SMALL_PACK_BYTES,
            progress: Arc::default(),
        }
    }

    /// For simulations in which tiny packs represent full ones.
    #[cfg(test)]
    pub(crate) fn without_merging(self) -> Self {
        Self {
            small_pack_bytes: 0,
            ..self
        }
    }

    /// Runs a collection in its own task, so that it completes even if the caller is cancelled.
    ///
    /// # Errors
    /// `Conflict` while sessions are open or another run is in progress, except that a manual run waits for the
    /// automatic one. The first error of any vault, after the others were collected.
    pub async fn run(&self, actor: Actor, options: GcOptions) -> Result<GcReport> {
        let this = self.clone();
        tokio::spawn(async move {
            if options.dry_run {
                this.dry_run(options).await
            } else {
                this.collect(actor, options).await
            }
        })
        .await
        .map_err(|_| Error::Internal("garbage collection terminated abnormally".into()))?
    }

    /// Whether a run now would permanently remove any deleted snapshots.
    pub fn has_forgettable(&self) -> Result<bool> {
        let deleted = classify_deleted(&self.catalog.view(), self.catalog.both_clocks()?, false)?;
        Ok(!deleted.forgettable.is_empty())
    }

    /// Whether a collection, a repair or a takeover is running in this process.
    pub(crate) fn is_running(&self) -> bool {
        self.running.try_lock().is_err()
    }

    pub(crate) fn completed_runs(&self) -> u64 {
        self.completed_runs.load(Ordering::Relaxed)
    }

    pub(crate) fn live_chunks_max(&self) -> u64 {
        self.live_chunks_max.load(Ordering::Relaxed)
    }

    pub(crate) fn takeover_progress(&self) -> Option<String> {
        self.progress.lock().clone()
    }

    /// Replaces the progress, if a takeover is running.
    fn report_progress(&self, text: String) {
        if let Some(progress) = &mut *self.progress.lock() {
            *progress = text;
        }
    }

    /// Ends a run that an earlier process started. Called at startup, after the index is synchronised.
    pub async fn resume(&self) -> Result<()> {
        let running = self.running.clone().lock_owned().await;
        if let Some(run) = self.catalog.view().gc_run()? {
            tracing::info!(fence = run.fence, "finishing an interrupted garbage collection");
            self.end(run.fence).await?;
        }
        drop(running);
        Ok(())
    }

    pub(crate) fn verifier(&self) -> Verify {
        Verify {
            catalog: self.catalog.clone(),
            store: Arc::clone(&self.store),
            index: Arc::clone(&self.index),
        }
    }

    async fn collect(&self, actor: Actor, options: GcOptions) -> Result<GcReport> {
        Split::refuse_while_open(&self.catalog.view(), "garbage collection")?;
        if let Some(bucket) = self.primary_bucket()? {
            bucket.wait_for_comparison(COMPARISON_WAIT_MAX).await;
        }
        self.require_deletable()?;
        let busy = |_| Error::conflict("a garbage collection is already running; wait for it to finish");
        // The automatic run (`beside`) gives up if another run is in progress. A manual run waits for the automatic
        // one, but not for another manual run.
        let (running, _manual) = if options.beside {
            (self.running.clone().try_lock_owned().map_err(busy)?, None)
        } else {
            let manual = self.manual.try_lock().map_err(busy)?;
            (self.running.clone().lock_owned().await, Some(manual))
        };
        if let Some(run) = self.catalog.read().await?.gc_run()? {
            self.end(run.fence).await?;
        }
        let (fence, options) = self.begin_run(actor, options).await?;
        let collected = self.collect_with_fence(fence, options).await;
        let ended = self.end(fence).await;
        if let Err(error) = &ended {
            tracing::error!(%error, "cannot finish garbage collection; backups are blocked until it finishes");
            tokio::spawn(self.clone().retry_end(fence, running));
        }
        let report = collected?;
        ended?;
        self.completed_runs.fetch_add(1, Ordering::Relaxed);
        Ok(report)
    }

    /// Begins an exclusive run, or falls back to a concurrent one if sessions are writing. Returns the run's fence and
    /// the effective options.
    async fn begin_run(&self, actor: Actor, options: GcOptions) -> Result<(u64, GcOptions)> {
        // An exclusive run stops all streams, which blocks synchronous commits and can force Redis to resynchronise.
        let sources: Vec<Source> = self.catalog.view().all(&[keys::SOURCE])?;
        let must_not_pause = sources
            .iter()
            .filter(|source| source.is_followed())
            .any(|source| {
                source.streaming() == Some(Streaming::Sync)
                    || source.journal_mode() == Some(JournalMode::Continuous)
            });
        let mut beside = options.beside || (must_not_pause && !options.discard_unknown);
        loop {
            let command = if beside {
                Command::GcBeginBeside
            } else {
                Command::GcBegin
            };
            match self.catalog.propose(actor.clone(), None, command).await {
                Ok(Reply::Gc { fence }) => return Ok((fence, GcOptions { beside, ..options })),
                Ok(other) => {
                    return Err(Error::Internal(format!(
                        "unexpected reply when starting garbage collection: {other:?}"
                    )));
                }
                Err(Error::Refused(refusal))
                    if refusal.kind == ErrorKind::Conflict && !beside && !options.discard_unknown =>
                {
                    beside = true;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Retries ending a run for as long as the catalog records it. Until it ends, every session is refused.
    async fn retry_end(self, fence: u64, running: OwnedMutexGuard<()>) {
        let mut backoff = Backoff::between(END_RETRY_BACKOFF);
        loop {
            tokio::time::sleep(backoff.advance()).await;
            let is_ours = async {
                let run = self.catalog.read().await?.gc_run()?;
                Ok::<_, Error>(run.is_some_and(|run| run.fence == fence))
            };
            match is_ours.await {
                Ok(false) => break,
                Ok(true) => match self.end(fence).await {
                    Ok(()) => {
                        tracing::info!("garbage collection has finished");
                        break;
                    }
                    Err(error) => tracing::warn!(%error, "cannot finish garbage collection; will retry"),
                },
                Err(error) => {
                    tracing::warn!(%error, "cannot read the state of garbage collection; will retry")
                }
            }
        }
        drop(running);
    }

    /// Does the work of a run that has begun: forgets expired snapshots and journal pages, collects each vault, and
    /// removes the root objects and packs that the catalog no longer lists.
    async fn collect_with_fence(&self, fence: u64, options: GcOptions) -> Result<GcReport> {
        let view = self.catalog.read().await?;
        let deleted = classify_deleted(&view, self.catalog.both_clocks()?, options.ignore_undo)?;
        let mut report = GcReport::from_deleted(&deleted);
        for snapshots in deleted.forgettable.chunks(BATCH) {
            let command = Command::ForgetSnapshots {
                fence,
                snapshots: snapshots.to_vec(),
                ignore_undo: options.ignore_undo,
            };
            // Some may have been undeleted in the meantime.
            if let Reply::Count(count) = self.catalog.propose(Actor::System, None, command).await? {
                report.snapshots_forgotten += count;
            }
        }
        self.forget_pages(fence, &view).await?;
        // Read after the snapshots and pages were forgotten, so that their roots are included.
        let forgotten_roots = view.roots_gone()?;
        let unknown = self.unknown_roots(&view, options).await?;
        let listed = self.verifier().check_unlisted_packs().await?;
        let to_repair = self.vaults_to_repair()?;
        let mut first_error = None;
        let mut damaged_vaults = BTreeSet::new();
        for vault in view.vaults()? {
            if to_repair.contains(&vault.id) {
                self.try_repair(vault.id).await;
                if self.has_open_loss(vault.id)? {
                    report.paused.push(vault.name);
                    continue;
                }
            }
            let collected = self.collect_vault(fence, &vault, &unknown.kept, &listed, options, &mut report);
            // A damaged vault must not prevent the collection of the others.
            let Err(error) = collected.await else { continue };
            tracing::error!(vault = %vault.name, %error, "garbage collection failed for a vault");
            damaged_vaults.insert(vault.id);
            if error.kind() == ErrorKind::Corrupt {
                self.try_repair(vault.id).await;
            }
            if self.has_open_loss(vault.id)? {
                report.paused.push(vault.name);
            } else {
                first_error.get_or_insert(error);
            }
        }
        damaged_vaults.extend(view.damaged_vaults()?);
        self.remove_roots(fence, &unknown.dead).await?;
        for roots in forgotten_roots.chunks(BATCH) {
            let roots = roots.to_vec();
            let command = Command::RootsRemoved { roots };
            self.catalog.propose(Actor::System, None, command).await?;
        }
        // Without a claim, an unregistered pack may be one to which a clone has moved live data.
        let keeps_unregistered = options.beside || self.lacks_claim()?;
        self.remove_orphan_packs(fence, &view, damaged_vaults, keeps_unregistered)
            .await?;
        report.unknown_roots = self.count_unknown(&view, &unknown.kept).await?;
        if report.unknown_roots == 0 {
            *self.unknown.lock() = UnknownRoots::default();
        }
        let largest = report.plans.iter().map(|plan| plan.chunks_live).max();
        self.live_chunks_max
            .store(largest.unwrap_or(0), Ordering::Relaxed);
        let sweep = move |index: &ChunkIndex| {
            index
                .sweep()
                .and_then(|_| index.evict(|root| unknown::has_record(&view, root)))
        };
        let swept = self.index.blocking(sweep).await;
        match first_error {
            Some(error) => Err(error),
            None => swept.map(|()| report),
        }
    }

    /// Marks, plans and deletes in one vault. `unknown_roots` are in the store but not in the catalog; their data is
    /// retained.
    async fn collect_vault(
        &self,
        fence: u64,
        vault: &Vault,
        unknown_roots: &[RootId],
        listed: &Presence,
        options: GcOptions,
        report: &mut GcReport,
    ) -> Result<()> {
        let view = self.catalog.view();
        tracing::debug!(target: "holdfast::phase", phase = "gc-mark");
        // Read the Raft log index before marking. Packs that are registered later are kept, because roots that were not
        // marked may reference them.
        let as_of = view.applied_index();
        let mut live = LiveSet::default();
        self.mark(&view, vault.id, &HashSet::new(), &mut live).await?;
        self.mark_unknown(vault, unknown_roots, &mut live).await?;
        let plan = self
            .plan(&view, vault.id, &live, as_of, listed, options.ignore_undo)
            .await?;
        tracing::info!(%plan, "garbage collection");
        report.add(&plan);
        let freed = if options.beside {
            self.execute_concurrently(fence, &plan, &mut live).await?
        } else {
            self.execute(fence, &plan, &live).await?
        };
        report.bytes_freed += freed;
        let kept = self.count_unrewritten(&plan)?;
        report.packs_rewritten -= kept;
        report.packs_kept += kept;
        report.plans.push(plan);
        Ok(())
    }

    async fn dry_run(&self, options: GcOptions) -> Result<GcReport> {
        let view = self.catalog.read().await?;
        let deleted = classify_deleted(&view, self.catalog.both_clocks()?, options.ignore_undo)?;
        let mut report = GcReport {
            snapshots_forgotten: deleted.forgettable.len() as u64,
            ..GcReport::from_deleted(&deleted)
        };
        let forget: HashSet<SnapshotId> = deleted.forgettable.into_iter().collect();
        let unknown = self.unknown_roots(&view, options).await?;
        let listed = Presence::list(&*self.store, &[Area::Packs]).await?;
        let to_repair = self.vaults_to_repair()?;
        for vault in view.vaults()? {
            if to_repair.contains(&vault.id) && self.has_open_loss(vault.id)? {
                report.paused.push(vault.name);
                continue;
            }
            let as_of = view.applied_index();
            let mut live = LiveSet::default();
            self.mark(&view, vault.id, &forget, &mut live).await?;
            self.mark_unknown(&vault, &unknown.kept, &mut live).await?;
            let plan = self
                .plan(&view, vault.id, &live, as_of, &listed, options.ignore_undo)
                .await?;
            report.add(&plan);
            report.bytes_freed += plan.bytes_to_free();
            report.plans.push(plan);
        }
        report.unknown_roots = self.count_unknown(&view, &unknown.kept).await?;
        Ok(report)
    }

    /// Ends a run. Deleted packs must leave the index before sessions may open again, or a commit check would rely on
    /// them.
    async fn end(&self, fence: u64) -> Result<()> {
        sync::drop_gone(&self.index, &self.catalog.view()).await?;
        // An interrupted run may have left packs condemned.
        let condemned = self.catalog.view().condemned_packs()?;
        self.spare(fence, &condemned).await?;
        let (view, now) = (self.catalog.view(), self.catalog.now());
        if view
            .gc_run()?
            .is_some_and(|run| now.saturating_sub(run.started_at) > LONG_RUN_MS)
        {
            let command = Command::Maintenance(MaintenanceChange::EndLongCollection);
            self.catalog.propose(Actor::System, None, command).await?;
        }
        self.catalog
            .propose(Actor::System, None, Command::GcEnd { fence })
            .await?;
        Ok(())
    }
}

impl GcReport {
    fn from_deleted(deleted: &DeletedSnapshots) -> Self {
        Self {
            snapshots_too_new: deleted.too_new,
            too_new_until: deleted.too_new_until,
            ..Self::default()
        }
    }

    fn add(&mut self, plan: &Plan) {
        self.packs_kept += plan.kept;
        self.packs_deleted += plan.delete.len() as u64;
        self.packs_rewritten += plan.rewrite.len() as u64;
        self.chunks_live += plan.chunks_live;
        self.chunks_dead += plan.chunks_dead;
    }
}

/// Deleted snapshots, classified by whether a run may remove them.
#[derive(Default)]
struct DeletedSnapshots {
    /// Snapshots that can no longer be undeleted.
    forgettable: Vec<SnapshotId>,
    /// The number of snapshots that are retained even though the undo period is ignored.
    too_new: u64,
    /// When the last of those can be removed.
    too_new_until: UnixMillis,
}

/// Classifies deleted snapshots by whether their undo period has ended or, with `ignore_undo`, whether they were
/// deleted more than a day ago. Snapshots that are held or in use, and the parents of open sessions, are retained.
fn classify_deleted(view: &CatalogView, now: Now, ignore_undo: bool) -> Result<DeletedSnapshots> {
    let pinned: HashSet<SnapshotId> = view
        .open_sessions()?
        .into_iter()
        .filter_map(|s| s.parent)
        .collect();
    let mut deleted = DeletedSnapshots::default();
    let mut ids = Vec::new();
    for vault in view.vaults_with_roots()? {
        ids.extend(
            view.roots_of(vault)?
                .iter()
                .filter(|root| root.deleted_at > 0)
                .map(|root| root.id),
        );
    }
    for id in ids {
        let Some(snapshot) = view.snapshot(id)? else {
            continue;
        };
        let is_needed = snapshot.is_held(now) || snapshot.is_in_use(now) || pinned.contains(&snapshot.id);
        if snapshot.state != SnapshotState::Deleted || is_needed {
            continue;
        }
        let remaining_ms = snapshot.undo_left(now, ignore_undo);
        if remaining_ms == 0 {
            deleted.forgettable.push(snapshot.id);
        } else if ignore_undo {
            deleted.too_new += 1;
            deleted.too_new_until = deleted.too_new_until.max(now.date.saturating_add(remaining_ms));
        }
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests;
