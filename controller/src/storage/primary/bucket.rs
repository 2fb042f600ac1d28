//! This member's connection to the bucket that the catalog names, with the rules for writing and deleting there.

use super::{
    Progress, catalog_failure,
    claims::{Hold, Rights, UNCLAIMED_REASON},
    direct::UploadTotals,
    history::History,
    spool::Spool,
};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        primary::{Phase, PrimaryBucket},
    },
    error::Result,
    storage::objects::Object,
};
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_core::{StoreId, limits};
use holdfast_net::retry::Backoff;
use holdfast_store::{
    Area, BucketAddress, BucketStore, Listed, ObjectKind, ObjectName, Space, Store, StoreError, Upload,
    marker_hint,
};
use parking_lot::Mutex;
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, RwLock, Semaphore},
    time::Instant,
};

/// Total size of the objects that are in memory while they are sent to the bucket.
const UPLOAD_BYTES: usize = limits::PACK_MAX + 2 * limits::PACK_TARGET;

/// A failed upload that nothing has repeated for this long is replaced by a test upload.
const UPLOAD_TEST_DELAY: Duration = Duration::from_secs(45);
/// The longest pause while a caller waits for the comparison with the catalog.
const COMPARISON_PAUSE_MAX: Duration = Duration::from_millis(500);
const COMPARING_REASON: &str = "it is being compared with the catalog";

/// A handle to the connection. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Bucket(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub view: CatalogView,
    /// The directory for packs that are being received.
    pub spool_dir: PathBuf,
    /// One permit for each byte of `UPLOAD_BYTES`.
    pub upload_budget: Semaphore,
    pub state: Mutex<State>,
    /// Held shared while `State::hold` is compared with a listing, and exclusively while it changes.
    pub hold_lock: RwLock<()>,
    /// Wakes the task that tests the bucket.
    wake: Notify,
}

#[derive(Default)]
pub(super) struct State {
    pub opened: Option<(BucketAddress, Arc<BucketStore>)>,
    /// Since when reads have been failing, and the last reason.
    failure: Option<(Instant, String)>,
    /// The failed writes, until one of at least their size succeeds: when a test is due, the largest size and the last
    /// reason.
    failed_upload: Option<(Instant, usize, String)>,
    pub hold: Option<Hold>,
    /// When an unannounced deletion that preceded this tenure's claim should have ended. Cleared by the comparison.
    pub settled_at: Option<Instant>,
    /// Why another controller has the bucket. It is not claimed again in this tenure.
    pub superseded: Option<String>,
    /// Whether this tenure has compared the bucket with the catalog.
    pub is_reconciled: bool,
    pub progress: Progress,
    pub upload_totals: UploadTotals,
    /// When direct transfers were last tested, and how many bytes had been relayed by then.
    pub direct_test: Option<(Instant, u64)>,
    pub history: History,
}

impl State {
    /// Why the bucket cannot be used at all.
    fn outage(&self) -> Option<String> {
        let failure = self.failure.as_ref().map(|(_, reason)| reason);
        self.superseded.as_ref().or(failure).cloned()
    }
}

impl Bucket {
    pub(crate) fn new(view: CatalogView, spool_dir: PathBuf) -> Self {
        Self(Arc::new(Shared {
            view,
            spool_dir,
            upload_budget: Semaphore::new(UPLOAD_BYTES),
            state: Mutex::default(),
            hold_lock: RwLock::new(()),
            wake: Notify::new(),
        }))
    }

    /// Forgets the claim and all other state of a tenure.
    pub(crate) fn reset(&self) {
        *self.0.state.lock() = State::default();
    }

    /// The bucket's address, unless the cluster does not use one.
    pub(crate) fn address(&self) -> Result<Option<BucketAddress>> {
        let record = PrimaryBucket::read(&self.0.view)?.filter(|record| record.phase != Phase::Directory);
        Ok(record.map(|record| record.address))
    }

    pub(super) fn unavailable(&self, reason: impl Into<String>) -> StoreError {
        let address = self.address().ok().flatten();
        StoreError::Remote {
            location: address.map_or_else(|| "the former bucket".into(), |address| address.location),
            reason: reason.into(),
        }
    }

    /// Opens the bucket unless it is open. Every failure is an outage, because it implies nothing about any object.
    pub(super) async fn open(&self) -> Result<Arc<BucketStore>, StoreError> {
        let address = self.address().map_err(catalog_failure)?;
        let address = address.ok_or_else(|| self.unavailable("the primary store has changed; try again"))?;
        if let Some((opened, store)) = &self.0.state.lock().opened
            && *opened == address
        {
            return Ok(Arc::clone(store));
        }
        let store = match BucketStore::open(&address.location, &address.credentials).await {
            Ok(store) if store.id() == address.id => Ok(Arc::new(store)),
            Ok(store) => Err(self.unavailable(format!(
                "the location holds a different store ({}); this cluster's has the ID {}",
                store.id(),
                address.id
            ))),
            Err(error @ StoreError::Unmarked { .. }) => {
                Err(self.unavailable(format!("{error}; {}", marker_hint(address.id))))
            }
            Err(error) => Err(self.unavailable(reason_of(&error))),
        };
        let store = self.observe(store)?;
        self.0.state.lock().opened = Some((address, Arc::clone(&store)));
        Ok(store)
    }

    /// Records an outage, which lasts until the next successful test.
    pub(super) fn observe<T>(&self, outcome: Result<T, StoreError>) -> Result<T, StoreError> {
        if let Err(error) = &outcome
            && error.is_outage()
            && self.failing_for().is_none()
        {
            self.record_test(Some(reason_of(error)));
            self.wake();
        }
        outcome
    }

    /// Records the result of a test. After a failure the credentials file is read again, because it may have changed.
    pub(crate) fn record_test(&self, failure: Option<String>) {
        let mut state = self.0.state.lock();
        let since = state.failure.take().map(|(since, _)| since);
        match (failure, since) {
            (Some(reason), since) => {
                if since.is_none() {
                    tracing::warn!(reason, "the bucket is not available");
                }
                state.failure = Some((since.unwrap_or_else(Instant::now), reason));
                state.opened = None;
            }
            (None, Some(_)) => tracing::info!("the bucket is available again"),
            (None, None) => {}
        }
    }

    /// Records the outcome of a write of `len` bytes. A failure is no outage, because a full bucket can still be read.
    /// The credentials file is then read again.
    pub(super) fn record_upload(&self, len: usize, error: Option<&StoreError>) {
        let mut state = self.0.state.lock();
        if let Some(reason) = error.map(reason_of) {
            if state.failed_upload.is_none() {
                tracing::warn!(reason, "cannot write to the bucket");
            }
            // After a refused claim, the test follows as soon as the claim is written.
            let delay = if len == 0 {
                Duration::ZERO
            } else {
                UPLOAD_TEST_DELAY
            };
            let largest = state
                .failed_upload
                .as_ref()
                .map_or(len, |(_, earlier, _)| len.max(*earlier));
            (state.failed_upload, state.opened) = (Some((Instant::now() + delay, largest, reason)), None);
        } else if state
            .failed_upload
            .take_if(|(_, failed_len, _)| *failed_len <= len)
            .is_some()
        {
            tracing::info!("the bucket accepts writes again");
            self.wake();
        }
    }

    /// The size of the upload that must succeed to clear a failure; 0 if there is none, or any write clears it.
    pub(crate) fn failed_upload_len(&self) -> usize {
        self.0
            .state
            .lock()
            .failed_upload
            .as_ref()
            .map_or(0, |(_, len, _)| *len)
    }

    /// Records that an upload of `len` bytes failed in an earlier tenure. Its test is due immediately.
    pub(crate) fn restore_failed_upload(&self, len: usize) {
        let reason = format!("an earlier upload of {len} bytes failed, and has not been tested again yet");
        self.0.state.lock().failed_upload = Some((Instant::now(), len, reason));
    }

    /// Why writes fail, although the bucket can be read.
    pub(crate) fn upload_failure(&self) -> Option<String> {
        let state = self.0.state.lock();
        let failed = state.failed_upload.as_ref().filter(|_| state.outage().is_none());
        failed.map(|(_, _, reason)| reason.clone())
    }

    /// Tests whether a failed upload would now succeed, if its sender has given up.
    pub(crate) async fn test_upload(&self) {
        let failed = self.0.state.lock().failed_upload.clone();
        if let Some((due_at, len, _)) = failed
            && due_at <= Instant::now()
            && let Ok((store, _)) = self.claimed().await
        {
            let outcome = store.test_upload(len.min(limits::PACK_MAX)).await;
            self.record_upload(len, outcome.as_ref().err());
        }
    }

    /// The service's announcement that a lifecycle rule will delete the packs.
    pub(crate) fn expiration(&self) -> Option<String> {
        self.0.state.lock().opened.as_ref()?.1.expiration()
    }

    /// Tests the bucket with one read.
    pub(crate) async fn test_read(&self) -> Result<(), StoreError> {
        let outcome = async {
            self.open().await?.space().await?;
            self.check_unindexed().await
        };
        let outcome = outcome.await;
        self.record_test(outcome.as_ref().err().map(reason_of));
        outcome
    }

    /// How long reads have been failing. Another controller's claim is not a failure of this member.
    pub(crate) fn failing_for(&self) -> Option<Duration> {
        let state = self.0.state.lock();
        let failure = state.failure.as_ref().filter(|_| state.superseded.is_none());
        failure.map(|(since, _)| since.elapsed())
    }

    /// Why new backups are not accepted.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let state = self.0.state.lock();
        let is_claimed = state.hold.is_some_and(|hold| hold.rights == Rights::Write);
        state.outage().or_else(|| match &state.failed_upload {
            Some((_, _, reason)) if !is_claimed => Some(format!("it does not accept writes: {reason}")),
            _ if !state.is_reconciled => Some(COMPARING_REASON.into()),
            _ => (!is_claimed).then(|| UNCLAIMED_REASON.into()),
        })
    }

    /// What this tenure may do; `None` until it has listed the claims.
    pub(crate) fn rights(&self) -> Option<Rights> {
        self.0.state.lock().hold.map(|hold| hold.rights)
    }

    /// Fails unless the bucket can be read, and has been compared with the catalog.
    pub(crate) fn require_readable(&self) -> Result<(), StoreError> {
        let outage = self.0.state.lock().outage();
        let reason = outage.or_else(|| (!self.is_reconciled()).then(|| COMPARING_REASON.into()));
        reason.map_or(Ok(()), |reason| Err(self.unavailable(reason)))
    }

    /// Fails unless garbage collection may run.
    pub(crate) fn require_deletable(&self) -> Result<(), StoreError> {
        self.require_readable()?;
        match self.rights() {
            Some(Rights::Delete | Rights::Write) => Ok(()),
            Some(Rights::Read) | None => Err(self.unavailable(format!(
                "{}. Nothing can be deleted either, because the bucket refuses deletions or this cluster has not \
                 claimed it since a forced failover or a takeover",
                reason_of(&self.unclaimed())
            ))),
        }
    }

    /// Waits while the bucket is being compared with the catalog, as it is after space has been freed.
    pub(crate) async fn wait_for_comparison(&self, limit: Duration) {
        let mut backoff = Backoff::within(limit).at_most(COMPARISON_PAUSE_MAX);
        let is_comparing = || {
            let state = self.0.state.lock();
            !state.is_reconciled && state.outage().is_none()
        };
        while is_comparing() && backoff.pause().await {}
    }

    /// If the claim follows a suspended one, the earliest time for the comparison with the catalog.
    pub(crate) fn settled_at(&self) -> Option<Instant> {
        self.0.state.lock().settled_at
    }

    pub(crate) fn is_reconciled(&self) -> bool {
        self.0.state.lock().is_reconciled
    }

    pub(crate) fn set_reconciled(&self) {
        let mut state = self.0.state.lock();
        (state.is_reconciled, state.settled_at) = (true, None);
    }

    /// The progress of this member's part of a migration.
    pub(crate) fn progress(&self) -> Progress {
        self.0.state.lock().progress.clone()
    }

    pub(crate) fn update_progress(&self, update: impl FnOnce(&mut Progress)) {
        update(&mut self.0.state.lock().progress);
    }

    /// Requests a test now.
    pub(crate) fn wake(&self) {
        self.0.wake.notify_one();
    }

    /// Waits until a test is requested, for at most `limit`.
    pub(crate) async fn wait(&self, limit: Duration) {
        let _ = tokio::time::timeout(limit, self.0.wake.notified()).await;
    }

    /// Whether the catalog has deleted the object permanently, so that no catalog that descends from it can need it.
    fn has_tombstone(&self, kind: ObjectKind) -> Result<bool> {
        let view = &self.0.view;
        let is_deleted = match kind {
            ObjectKind::Pack(id) => view.pack_deleted_at(id)?.is_some(),
            ObjectKind::Root(_, id) => view.root_forgotten_at(id)?.is_some(),
            // The names of these are not reused, and their writers delete only what they have superseded.
            ObjectKind::Catalog(_) | ObjectKind::Audit(_) => true,
            ObjectKind::Key(..) => false,
        };
        Ok(is_deleted && Object::find(view, kind)?.is_none())
    }
}

/// An error's text without the store's location.
pub(crate) fn reason_of(error: &StoreError) -> String {
    match error {
        StoreError::Remote { reason, .. }
        | StoreError::Conflict { reason, .. }
        | StoreError::NotWritable { reason, .. } => reason.clone(),
        error => error.to_string(),
    }
}

#[async_trait]
impl Store for Bucket {
    fn id(&self) -> StoreId {
        let record = PrimaryBucket::read(&self.0.view).ok().flatten();
        record.map_or(StoreId([0; 16]), |record| record.address.id)
    }

    async fn begin_upload(&self) -> Result<Box<dyn Upload>, StoreError> {
        Ok(Box::new(Spool::new(self.clone())))
    }

    async fn get_range(&self, name: &ObjectName, offset: u64, len: usize) -> Result<Bytes, StoreError> {
        self.observe(self.open().await?.get_range(name, offset, len).await)
    }

    async fn get(&self, name: &ObjectName, max: usize) -> Result<Bytes, StoreError> {
        self.observe(self.open().await?.get(name, max).await)
    }

    async fn head(&self, name: &ObjectName) -> Result<Option<u64>, StoreError> {
        self.observe(self.open().await?.head_readable(name).await)
    }

    async fn list(
        &self,
        area: Area,
        after: Option<&ObjectName>,
        limit: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        self.observe(self.open().await?.list(area, after, limit).await)
    }

    async fn strays(&self, limit: usize) -> Result<Vec<String>, StoreError> {
        self.observe(self.open().await?.strays(limit).await)
    }

    /// Keeps an object that has no tombstone, because another leader may register it. Garbage collection records the
    /// tombstone later.
    async fn delete(&self, name: &ObjectName) -> Result<(), StoreError> {
        let Some(kind) = name.kind() else { return Ok(()) };
        if !self.has_tombstone(kind).map_err(catalog_failure)? {
            tracing::debug!(%name, "keeping an object that has no tombstone");
            return Ok(());
        }
        let store = self.deletable().await?;
        // A deletion that is refused is no outage: a bucket that only refuses deletions still takes backups.
        if let ObjectKind::Pack(id) = kind {
            match store.announce_deletion(id).await {
                Err(refusal @ StoreError::NotWritable { .. }) => {
                    return self.delete_unannounced(&store, id, &refusal).await;
                }
                outcome => outcome?,
            }
        }
        if self.check_claim().await? == Rights::Read {
            return Err(self.unclaimed());
        }
        store.delete(name).await?;
        match kind {
            ObjectKind::Pack(id) => store.finish_deletion(id).await,
            _ => Ok(()),
        }
    }

    /// Sends no request, and fails while new backups are not accepted. A bucket's capacity is unknown.
    async fn space(&self) -> Result<Space, StoreError> {
        match self.obstacle() {
            Some(reason) => Err(self.unavailable(reason)),
            None => Ok(Space {
                total: u64::MAX,
                free: u64::MAX,
            }),
        }
    }
}
