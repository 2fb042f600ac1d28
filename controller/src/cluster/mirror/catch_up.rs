//! Keeps a member's store complete: compares it with the catalog, and copies what is missing.
//!
//! A *scan* is one such comparison. After a scan, a follower reports the Raft log index up to which its store is
//! complete (`filled`). It is *in sync* once that index has reached the last entry whose data it did not receive
//! (`missed`). A *tombstone* is the catalog's record that garbage collection has deleted an object.
//!
//! An *asynchronous* member misses every write, so it scans repeatedly and is never in sync.

use super::{local_copy::LocalCopy, refill::read_seed};
use crate::{
    blocking::blocking,
    catalog::{Queries as _, split::Split},
    cluster::{
        member::{CATCH_UP_FAILED, LocalMember},
        network::protocol::ScanOutcome,
    },
    error::Result,
    index::ChunkIndex,
    storage::{
        catalog_backup::CatalogBackupWriter,
        objects::{self, Content, Object},
    },
};
use futures::{StreamExt as _, stream};
use holdfast_core::UnixMillis;
use holdfast_store::ObjectKind;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a failed pass.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Initial delay before lost objects are searched for again. It doubles each time, and is bounded by the hourly scan.
const LOST_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of objects that are fetched, and held in memory, at once.
const CONCURRENT_TRANSFERS: usize = 2;
/// The shortest pause between the scans of an asynchronous member.
const ASYNC_PAUSE_MIN: Duration = Duration::from_secs(2);
/// That pause is at least this many times as long as the listing of the store took.
const ASYNC_PAUSE_FACTOR: u32 = 4;
const SEED_PROBLEM: &str = "cannot read `node.seed`; remove that setting if the disk is no longer needed";
/// How far a catalog that has reached the leader's reported index may be behind it.
const CATALOG_DELAY_MAX_MS: u64 = 30_000;
const HOUR_MS: u64 = 3600 * 1000;

impl LocalCopy {
    /// Compares the store with the catalog, and fetches missing or corrupt objects from other members. Objects selected
    /// by `should_read` are also read and hashed.
    ///
    /// An object is *lost* if the other members have no intact copy either. Each scan tries to fetch lost objects
    /// again, but they do not count as missing and do not keep this member out of sync.
    pub(crate) async fn scan(
        &self,
        should_read: impl Fn(&Object) -> bool + Copy + Send + Sync + 'static,
    ) -> Result<ScanOutcome> {
        let mut unrepaired = self.unrepaired.lock().await;
        let previously_lost = self.lost.lock().clone();
        let is_follower = self.is_follower();

        // Step 1: find and count the missing objects. Read the Raft log index before listing the store, so that an
        // object registered during the scan does not count as checked.
        let (catalog_time, started) = (self.view.catalog_time()?, Instant::now());
        let applied_index = self.view.applied_index();
        let is_async = self.is_async(self.peers.id)?;
        let uses_bucket = self.uses_bucket()?;
        let missing = if uses_bucket {
            Vec::new()
        } else {
            self.find_missing(&unrepaired, should_read).await?
        };
        unrepaired.clone_from(&missing);
        *self.listing_time.lock() = started.elapsed();
        let was_in_sync = self.is_in_sync()?;
        let was_lost: std::collections::HashSet<_> =
            previously_lost.iter().map(|object| object.kind).collect();
        let newly_missing = || missing.iter().filter(|object| !was_lost.contains(&object.kind));
        {
            let mut state = self.state.lock();
            state.missing = newly_missing().count() as u64;
            state.missing_bytes = newly_missing().map(|object| object.len).sum();
            state.is_verified = true;
            if state.missing > 0 {
                state.filled = 0;
                tracing::info!(
                    objects = state.missing,
                    bytes = state.missing_bytes,
                    "copying data from other members"
                );
            }
        }

        // Step 2: fetch them in catalog order, packs before root objects, so that the store stays usable for an offline
        // restore.
        let (mut repaired, mut still_lost, mut is_overtaken) = (0, Vec::new(), false);
        // `run_pass` reports a seed that cannot be opened.
        let seed = self.refill.open_seed().ok().flatten();
        let seed = seed.as_ref();
        let mut fetches = stream::iter(missing)
            .map(|object| async move {
                match read_seed(seed, object).await {
                    Some(bytes) => (object, Ok(Some(bytes))),
                    None => (object, self.fetch_with(object, is_follower).await),
                }
            })
            .buffered(CONCURRENT_TRANSFERS);
        while let Some((object, fetched)) = fetches.next().await {
            let is_newly_missing = !was_lost.contains(&object.kind);
            let is_repaired = match fetched {
                Ok(Some(bytes)) => {
                    self.restore(object.kind, bytes).await?;
                    true
                }
                // A failed fetch fails the scan, unless the object was already lost or has been deleted since.
                Err(error) if is_newly_missing && Object::find(&self.view, object.kind)?.is_some() => {
                    return Err(error);
                }
                _ => false,
            };
            repaired += u64::from(is_repaired);
            if !is_repaired && Object::find(&self.view, object.kind)?.is_some() {
                still_lost.push(object);
            } else if !is_repaired {
                // Garbage collection may have moved its live data to a pack that this scan does not know.
                is_overtaken = true;
            }
            // The catalog is out of date if a pack recorded as corrupt was repaired, or one recorded as intact was not.
            // Queue the pack for verification, so that the active member updates the record.
            if let ObjectKind::Pack(id) = object.kind
                && is_repaired == self.is_known_corrupt(&object)?
            {
                self.index.suspect(id);
            }
            if is_newly_missing {
                let mut state = self.state.lock();
                state.missing_bytes -= object.len;
                state.repaired += u64::from(is_repaired && was_in_sync);
            }
        }

        // Step 3: record the result.
        self.lost.lock().clone_from(&still_lost);
        unrepaired.clone_from(&still_lost);
        let lost = still_lost.len() as u64;
        {
            let mut state = self.state.lock();
            (state.missing, state.lost) = (0, lost);
        }
        // With a bucket, a member is in sync once it has indexed the packs and has the stream tails.
        if uses_bucket
            && !was_in_sync
            && let Ok(_follower_guard) = self.gate.try_read()
        {
            self.update_index().await?;
        }
        // Stream tails are copied after the packs, because the active member's tails omit frames that are already in
        // journal pages. `filled` then tells the leader up to which Raft log index this store is complete.
        if is_async {
            let mut state = self.state.lock();
            state.filled = applied_index;
            if !is_overtaken {
                state.complete_at = catalog_time.max(state.complete_at);
            }
        } else if is_follower && (was_in_sync || self.fill_tails(applied_index).await?) {
            self.state.lock().filled = applied_index;
        }
        Ok(ScanOutcome { repaired, lost })
    }

    /// Records that an asynchronous member is still complete, if nothing was registered since its last scan. The
    /// caller has just found the catalog current.
    fn advance_complete_at(&self, now: UnixMillis) -> Result<()> {
        // Read the time first, so that the roster covers every entry up to it. An idle catalog's time stands still.
        let time = self
            .view
            .catalog_time()?
            .max(now.saturating_sub(CATALOG_DELAY_MAX_MS));
        let missed = self
            .view
            .roster()?
            .and_then(|roster| Some(roster.member(self.peers.id)?.missed));
        let mut state = self.state.lock();
        if state.missing == 0 && missed.is_some_and(|missed| state.filled >= missed) {
            state.complete_at = time;
        }
        Ok(())
    }

    /// Whether no tenure of this member is running or still stopping. A tenure holds the `gate` lock exclusively.
    pub(crate) fn is_follower(&self) -> bool {
        self.gate.try_read().is_ok()
    }

    /// Returns the registered objects that are absent from the store or corrupt.
    async fn find_missing(
        &self,
        unrepaired: &[Object],
        should_read: impl Fn(&Object) -> bool + Copy + Send + Sync + 'static,
    ) -> Result<Vec<Object>> {
        let (mut inventory, view) = (objects::list(&*self.store).await?, self.view.clone());
        for object in unrepaired {
            inventory.remove(&object.kind);
        }
        let leftovers = Arc::clone(&self.leftovers);
        let to_read = blocking(move || {
            leftovers.note_listed(&view, inventory.keys().copied())?;
            objects::all(&view, |object| !object.is_in(&inventory) || should_read(object))
        })
        .await?;
        let mut missing = Vec::new();
        for object in to_read {
            // The object may have arrived, or been deleted, since the listing.
            if self.pending_root(object.kind)?.is_none()
                && matches!(object.read(&*self.store).await?, Content::Damaged(_))
                && Object::find(&self.view, object.kind)?.is_some()
            {
                missing.push(object);
            }
        }
        Ok(missing)
    }
}

/// The state that `keep_complete` carries from one pass to the next.
struct Progress {
    /// The hour, counted from 1970, of the last hourly scan.
    scanned_hour: u64,
    scanned_at: Instant,
    lost_retry_delay: Duration,
}

/// Keeps this member's store complete. Runs for the life of the process.
pub(crate) async fn keep_complete(member: Arc<LocalMember>) {
    let mut progress = Progress {
        scanned_hour: member.catalog.now() / HOUR_MS,
        scanned_at: Instant::now(),
        lost_retry_delay: LOST_RETRY_INTERVAL,
    };
    loop {
        // Write the root objects that are only in the catalog even without a quorum, so that an offline restore finds
        // every committed snapshot. A failure does not skip the pass, because a full store must still apply tombstones.
        let roots_written = member.copy.restore_pending_roots().await;
        let outcome = run_pass(&member, &mut progress).await.and(roots_written);
        let pause = if outcome.is_ok() {
            POLL_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        member.set_problem(CATCH_UP_FAILED, outcome.err());
        sleep(pause).await;
    }
}

/// Scans the store if a scan is due. If this member is in sync, also updates the chunk index and applies tombstones.
async fn run_pass(member: &LocalMember, progress: &mut Progress) -> Result<()> {
    let copy = &member.copy;
    let Some(roster) = member.roster() else {
        return Ok(());
    };
    let Some(roster_entry) = roster.member(member.id()) else {
        return Ok(());
    };

    // Wait until the catalog has caught up with the leader's. After a disk rollback, the store would otherwise look
    // complete, because the local catalog is equally old.
    if member
        .confirmed_index()
        .is_none_or(|index| copy.view.applied_index() < index)
    {
        return Ok(());
    }
    if roster_entry.is_async {
        copy.advance_complete_at(member.catalog.now())?;
    }
    let (state, hour) = (copy.state.lock().clone(), member.catalog.now() / HOUR_MS);
    let has_missed_writes = !roster_entry.is_in_sync() && state.filled < roster_entry.missed;
    let is_new_hour = hour != progress.scanned_hour;
    let is_scan_due = if roster_entry.is_async && state.complete_at > 0 && state.missing == 0 {
        let pause = ASYNC_PAUSE_MIN.max(*copy.listing_time.lock() * ASYNC_PAUSE_FACTOR);
        // The hourly scan copies the missing objects too, and constant writes must not postpone it.
        has_missed_writes && !is_new_hour && progress.scanned_at.elapsed() > pause
    } else {
        !state.is_verified || state.missing > 0 || has_missed_writes
    };
    if is_scan_due {
        member.set_problem(SEED_PROBLEM, copy.refill.open_seed().err());
        // Compare only the store's listing with the catalog, without hashing the listed objects.
        copy.scan(|_| false).await?;
        progress.scanned_at = Instant::now();
        progress.lost_retry_delay = LOST_RETRY_INTERVAL;
    } else if state.lost > 0 && progress.scanned_at.elapsed() > progress.lost_retry_delay {
        // Search for the lost objects again, with exponential backoff.
        progress.scanned_at = Instant::now();
        progress.lost_retry_delay = progress.lost_retry_delay.saturating_mul(2);
        copy.scan(|_| false).await?;
    } else if is_new_hour {
        copy.scan(|_| false).await?;
        progress.scanned_hour = hour;
    }
    if !copy.has_objects_before_tombstones()? {
        return Ok(());
    }
    if let Ok(_follower_guard) = copy.gate.try_read() {
        copy.update_index().await?;
    }
    // Apply tombstones only once per garbage collection, because that lists the whole store. Wait until the collection
    // has finished, and until any forced failover (`Split`) is resolved. `deleted_at` is the Raft log index of the
    // newest tombstone.
    if state.tombstones_applied < roster.deleted_at
        && Split::read(&copy.view)?.is_none()
        && copy.view.gc_run()?.is_none()
        && (copy.uses_bucket()? || copy.apply_tombstones().await?)
    {
        let has_former_objects = copy.has_former_objects().await?;
        copy.state.lock().has_former_objects = has_former_objects;
        copy.state.lock().tombstones_applied = roster.deleted_at;
        if copy.index.blocking(ChunkIndex::needs_sweep).await? {
            copy.index.blocking(ChunkIndex::sweep).await?;
        }
    }
    Ok(())
}

/// Compares an in-sync follower's stream tails with the active member's: once in each tenure, and while one is damaged.
pub(crate) async fn keep_tails_current(member: Arc<LocalMember>) {
    const PROBLEM: &str = "cannot update its copy of the stream tails";
    let (copy, mut compared_tenure) = (&member.copy, None);
    loop {
        sleep(RETRY_INTERVAL).await;
        let roster = member
            .roster()
            .filter(|roster| roster.active != member.id() && roster.is_in_sync(member.id()));
        let tenure = roster.map(|roster| roster.tenure);
        let is_verified = copy.state.lock().is_verified;
        let mut outcome = Ok(false);
        if is_verified && tenure.is_some() && (tenure != compared_tenure || copy.tails.has_damage()) {
            // Pass index 0, because this comparison is not a scan and must not advance the member's `filled` index.
            outcome = copy.fill_tails(0).await;
        }
        if matches!(outcome, Ok(true)) {
            compared_tenure = tenure;
        }
        member.set_problem(PROBLEM, outcome.err());
    }
}

/// Writes key objects and catalog backups to this member's store while it is a follower. During a tenure, the services
/// do that.
pub(crate) async fn keep_recoverable(member: Arc<LocalMember>) {
    const PROBLEM: &str = "cannot write keys and catalog backups to its store";
    const AUDIT_PROBLEM: &str = "cannot copy the audit log and the users to its store";
    // Only the leader writes to a bucket.
    let is_follower = || member.copy.is_follower() && !member.copy.uses_bucket().unwrap_or(true);
    loop {
        if is_follower() && member.roster().is_some() {
            let writer = CatalogBackupWriter::for_follower(
                member.catalog.clone(),
                Arc::clone(&member.copy.store),
                member.identity_source(),
            );
            let report_errors = async {
                while is_follower() {
                    member.set_problem(PROBLEM, writer.error());
                    member.set_problem(AUDIT_PROBLEM, writer.audit_error());
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = Arc::clone(&writer).keep(CancellationToken::new()) => {}
                () = report_errors => {
                    member.set_problem(PROBLEM, None::<String>);
                    member.set_problem(AUDIT_PROBLEM, None::<String>);
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
