//! A member's tasks for a primary bucket: the leader claims it and confirms each new object there, and followers test
//! that they could take over. See `controller/PRIMARY-BUCKET.md`.

pub(super) mod migration;

use super::{member::LocalMember, mirror::local_copy::LocalCopy};
use crate::{
    blocking::blocking,
    catalog::{
        durable,
        primary::{BUCKET_HOLDER, DIRECTORY_HOLDER, Phase, PrimaryBucket, is_bucket},
        split::Split,
    },
    error::{Error, Result},
    raft::Catalog,
    startup::bucket_file,
    storage::{
        catalog_backup::CatalogBackupWriter,
        gc::Gc,
        objects::{Listing, reads_at_once},
        primary::{Bucket, Rights, copy::Copier, reason_of},
    },
};
use futures::{StreamExt as _, stream};
use holdfast_store::{Area, BucketAddress, ObjectKind, ObjectName, Store};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How often each member tests a bucket that works.
const TEST_INTERVAL: Duration = Duration::from_secs(60);
/// How often a failing bucket is tested, and how often the catalog is checked for a change of the primary store.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The additional pause before a claim that could not be written is tried again.
const UNCLAIMED_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new leader waits for the bucket before it serves clients without it.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A leader whose reads have failed for this long hands over to a member that can use the bucket. By then, every
/// follower has tested the bucket again.
const HANDOVER_DELAY: Duration = TEST_INTERVAL.saturating_mul(2);
/// The file in `data_dir` with the size of a failed upload, in decimal. It exists until such an upload succeeds.
const FAILED_UPLOAD_FILE: &str = "failed-upload";
const FOLLOWER_PROBLEM: &str = "it cannot use the bucket";

/// The outcome of the leader's attempt to claim the bucket.
enum ClaimOutcome {
    /// The cluster uses no bucket.
    NoBucket,
    /// The comparison with the catalog must wait.
    Settling,
    /// The bucket can be read, but the claim cannot be written.
    Unclaimed,
    Claimed,
}

/// The state of the file in the identity directory that names the primary bucket.
enum AddressFile {
    /// This process has not saved the file yet, or its last attempt failed.
    Unknown,
    /// The file has this address, or is absent because the primary store is a directory.
    Saved(Option<BucketAddress>),
}

/// A follower's last test of the bucket.
struct LastTest {
    finished_at: Instant,
    address: BucketAddress,
}

impl LocalMember {
    pub(crate) fn bucket(&self) -> &Bucket {
        &self.copy.bucket
    }

    /// Whether this member's reads from the primary bucket fail.
    pub(super) fn has_bucket_failure(&self) -> bool {
        self.bucket().failing_for().is_some()
    }

    /// Whether this leader should hand over because it cannot read the bucket. A full bucket is full for every member.
    pub(super) fn is_cut_off_from_bucket(&self) -> bool {
        self.bucket()
            .failing_for()
            .is_some_and(|time| time > HANDOVER_DELAY)
            && is_bucket(&self.catalog.view()).unwrap_or(false)
    }

    /// Starts the leader's task for the bucket. Returns once the bucket can be used, or after `START_TIMEOUT`, so that
    /// `status` can explain an outage.
    pub(crate) async fn start_bucket(
        self: &Arc<Self>,
        catalog: &Catalog,
        gc: &Gc,
        backups: &Arc<CatalogBackupWriter>,
    ) -> Result<()> {
        let saved_len = self.load_failed_upload().await;
        tokio::spawn(Arc::clone(self).keep_bucket_claimed(
            catalog.clone(),
            gc.clone(),
            Arc::clone(backups),
            saved_len,
        ));
        let deadline = Instant::now() + START_TIMEOUT;
        while is_bucket(&catalog.view())?
            && self.bucket().require_readable().is_err()
            && Instant::now() < deadline
        {
            sleep(START_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Checks the leader's claim periodically, which also tests the bucket. Nothing is written while it works.
    async fn keep_bucket_claimed(
        self: Arc<Self>,
        catalog: Catalog,
        gc: Gc,
        backups: Arc<CatalogBackupWriter>,
        mut saved_len: usize,
    ) {
        let bucket = self.bucket();
        loop {
            let outcome = self.claim_bucket(&catalog, &gc, &backups).await;
            let is_claimed = matches!(outcome, Ok(ClaimOutcome::Claimed));
            let is_unclaimed = matches!(outcome, Ok(ClaimOutcome::Unclaimed));
            bucket.record_test(outcome.err().map(|error| match error {
                Error::Store(error) => reason_of(&error),
                error => error.to_string(),
            }));
            if is_claimed {
                bucket.test_upload().await;
                bucket.test_direct_transfers().await;
            }
            self.save_failed_upload(&mut saved_len).await;
            sleep(RETRY_INTERVAL).await;
            if is_claimed {
                bucket.wait(TEST_INTERVAL).await;
            } else if is_unclaimed {
                bucket.wait(UNCLAIMED_INTERVAL).await;
            }
        }
    }

    /// Restores the failed upload of an earlier tenure, because a nearly full bucket accepts a new claim. Returns its
    /// size, or 0.
    async fn load_failed_upload(&self) -> usize {
        let path = self.config.data_dir.join(FAILED_UPLOAD_FILE);
        let content = blocking(move || durable::read(&path))
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the size of a failed upload");
                None
            });
        let len: usize = String::from_utf8_lossy(&content.unwrap_or_default())
            .parse()
            .unwrap_or(0);
        if len > 0 {
            self.bucket().restore_failed_upload(len);
        }
        len
    }

    /// Updates `FAILED_UPLOAD_FILE`, unless `saved_len` is still the size of the failed upload.
    async fn save_failed_upload(&self, saved_len: &mut usize) {
        let len = self.bucket().failed_upload_len();
        if len == *saved_len {
            return;
        }
        let path = self.config.data_dir.join(FAILED_UPLOAD_FILE);
        let outcome = blocking(move || match len {
            0 => durable::remove(&path),
            _ => durable::replace(&path, len.to_string().as_bytes()),
        });
        match outcome.await {
            Ok(()) => *saved_len = len,
            Err(error) => tracing::warn!(%error, "cannot record the size of a failed upload"),
        }
    }

    /// Claims the bucket or checks the claim. After each change of its rights, compares the bucket with the catalog.
    async fn claim_bucket(
        &self,
        catalog: &Catalog,
        gc: &Gc,
        backups: &CatalogBackupWriter,
    ) -> Result<ClaimOutcome> {
        let bucket = self.bucket();
        if bucket.address()?.is_none() {
            return Ok(ClaimOutcome::NoBucket);
        }
        bucket.claim(catalog).await?;
        let (is_new, settled_at) = (!bucket.is_reconciled(), bucket.settled_at());
        if is_new && is_bucket(&catalog.view())? {
            // The collection that has freed the space for this claim finishes first.
            if gc.is_running() || settled_at.is_some_and(|at| at > Instant::now()) {
                return Ok(ClaimOutcome::Settling);
            }
            // Clear an earlier failure, so that `status` reports the comparison as the reason for the wait.
            bucket.record_test(None);
            backups.detect_rollback().await?;
            self.copy.update_index().await?;
            gc.reconcile_bucket(bucket.announced_deletions().await?, self.is_alone())
                .await?;
            if settled_at.is_some() {
                gc.find_unannounced_deletions().await?;
            }
            if self.is_alone() && Split::read(&catalog.view())?.is_none() {
                backups.import_newer_keys().await?;
            }
        }
        if is_bucket(&catalog.view())? {
            bucket.check_newest_root(None).await?;
        }
        if is_new && let Err(error) = bucket.remove_older_claims().await {
            tracing::warn!(%error, "cannot remove an older claim from the bucket");
        }
        bucket.set_reconciled();
        Ok(match bucket.rights() {
            Some(Rights::Write) => ClaimOutcome::Claimed,
            _ => ClaimOutcome::Unclaimed,
        })
    }

    /// Updates the address file, unless it already matches the catalog's record.
    async fn save_bucket_address(&self, record: &PrimaryBucket, file: &mut AddressFile) {
        let wanted = record.phase.is_bucket().then(|| record.address.clone());
        if matches!(&*file, AddressFile::Saved(saved) if *saved == wanted) {
            return;
        }
        let (dir, address) = (self.config.identity_dir.clone(), wanted.clone());
        let outcome = blocking(move || bucket_file::save(&dir, address.as_ref())).await;
        *file = match outcome {
            Ok(()) => AddressFile::Saved(wanted),
            Err(_) => AddressFile::Unknown,
        };
        self.set_problem("cannot record the bucket's address", outcome.err());
    }
}

/// Saves the bucket's address in the identity directory, and tests the bucket while this member is a follower. Runs for
/// the life of the process.
pub(super) async fn watch(member: Arc<LocalMember>) -> Result<()> {
    let mut address_file = AddressFile::Unknown;
    let mut last_test: Option<LastTest> = None;
    loop {
        sleep(RETRY_INTERVAL).await;
        let record = PrimaryBucket::read(&member.catalog.view()).ok().flatten();
        let Some(record) = record.filter(|_| !member.is_witness()) else {
            continue;
        };
        member.save_bucket_address(&record, &mut address_file).await;
        let has_recent_test = last_test
            .as_ref()
            .is_some_and(|test| test.finished_at.elapsed() < TEST_INTERVAL && test.address == record.address);
        if !member.copy.is_follower() {
            member.set_problem(FOLLOWER_PROBLEM, None::<Error>);
        } else if record.phase == Phase::Directory {
            member.bucket().record_test(None);
            member.set_problem(FOLLOWER_PROBLEM, None::<Error>);
        } else if !has_recent_test || member.has_bucket_failure() || member.bucket().has_unindexed() {
            // If a failure has left packs unindexed, index them as soon as the bucket works again.
            let must_reindex = member.has_bucket_failure() && member.bucket().has_unindexed();
            let outcome = member.bucket().test_read().await;
            if must_reindex && outcome.is_ok() {
                member.copy.retry_unindexed();
            }
            member.set_problem(FOLLOWER_PROBLEM, outcome.err().as_ref().map(reason_of));
            last_test = Some(LastTest {
                finished_at: Instant::now(),
                address: record.address,
            });
        }
    }
}

impl LocalCopy {
    /// Whether the directory may still have packs, although the primary store is a bucket. One that cannot be listed
    /// counts as empty only if it was removed.
    pub(super) async fn has_former_objects(&self) -> Result<bool> {
        if !self.uses_bucket()? {
            return Ok(false);
        }
        Ok(match Listing::new(&*self.store, Area::Packs).next_page().await {
            Ok(page) => page.is_some(),
            Err(_) => self
                .store
                .directory()
                .is_some_and(|path| !matches!(path.join(Area::Packs.dir()).try_exists(), Ok(false))),
        })
    }

    /// Confirms that the primary store has these objects. Near the end of a migration, also copies them to its target.
    /// Returns the IDs of the stores that have all these objects.
    pub(super) async fn confirm(
        &self,
        record: &PrimaryBucket,
        objects: &[ObjectKind],
    ) -> Result<BTreeSet<u64>> {
        let bucket: (&dyn Store, u64) = (&self.bucket, BUCKET_HOLDER);
        let directory: (&dyn Store, u64) = (&*self.store, DIRECTORY_HOLDER);
        let ((primary, primary_id), (target, target_id)) = if record.phase.is_bucket() {
            (bucket, directory)
        } else {
            (directory, bucket)
        };
        let names: Vec<ObjectName> = objects.iter().copied().map(ObjectName::from).collect();
        let mut lookups = stream::iter(names)
            .map(|name| async move { (primary.head(&name).await, name) })
            .buffered(reads_at_once(primary));
        while let Some((len, name)) = lookups.next().await {
            // An upload that began before a migration finished has written to the former store.
            if len?.is_none() {
                return Err(Error::Unavailable(format!(
                    "{name} is not in the primary store; try again"
                )));
            }
        }
        // A backup is acknowledged only if every leader that claims the bucket later will find its root.
        let root = objects.iter().rfind(|kind| matches!(kind, ObjectKind::Root(..)));
        if record.phase.is_bucket() && root.is_some() {
            tokio::try_join!(
                self.bucket.check_claim(),
                self.bucket.check_newest_root(root.copied())
            )?;
        }
        let mut holders = BTreeSet::from([primary_id]);
        if !self.bucket.progress().of(record).is_caught_up {
            return Ok(holders);
        }
        let copier = Copier {
            view: &self.view,
            source: primary,
            target,
            reserve: self.reserve,
        };
        for kind in objects {
            let _permit = self.new_copies.acquire().await;
            if let Err(error) = copier.copy_new(*kind).await {
                tracing::warn!(%error, "cannot copy a new object to the target of the migration; will retry");
                self.bucket
                    .update_progress(|progress| progress.is_caught_up = false);
                return Ok(holders);
            }
        }
        holders.insert(target_id);
        Ok(holders)
    }
}
