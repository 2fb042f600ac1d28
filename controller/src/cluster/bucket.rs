//! A member's tasks for a primary bucket: the leader claims it and confirms each new object there, and followers test
//! that they could take over. See `docs/design/bucket.md`.

pub(super) mod migration;

use super::{member::LocalMember, mirror::local_copy::LocalCopy};
use crate::{
    blocking::blocking,
    catalog::{
        primary::{BUCKET_HOLDER, DIRECTORY_HOLDER, Phase, PrimaryBucket, is_bucket},
        split::Split,
    },
    error::{Error, Result},
    raft::Catalog,
    startup::bucket_file,
    storage::{
        catalog_backup::CatalogBackupWriter,
        gc::Gc,
        primary::{Bucket, copy::Copier, reason_of},
    },
};
use holdfast_store::{ObjectKind, ObjectName, Store};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How often each member tests a bucket that works.
const TEST_INTERVAL: Duration = Duration::from_secs(60);
/// How often a failing bucket is tested, and how often the catalog is checked for a change of the primary store.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a tenure waits for the bucket before it serves clients without it.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A leader whose requests have failed for this long hands over to a member whose own succeed. By then, every follower
/// has tested the bucket again.
const HANDOVER_DELAY: Duration = TEST_INTERVAL.saturating_mul(2);
const FOLLOWER_PROBLEM: &str = "it cannot use the bucket";

impl LocalMember {
    pub(crate) fn bucket(&self) -> &Bucket {
        &self.copy.bucket
    }

    /// Whether this member's requests to the primary bucket fail.
    pub(super) fn has_bucket_failure(&self) -> bool {
        self.bucket().failing_for().is_some()
    }

    /// Whether this leader should hand over because it cannot use the bucket.
    pub(super) fn is_cut_off_from_bucket(&self) -> bool {
        self.bucket()
            .failing_for()
            .is_some_and(|time| time > HANDOVER_DELAY)
            && is_bucket(&self.catalog.view()).unwrap_or(false)
    }

    /// Starts the leader's task for the bucket. Returns once backups are accepted, or after `START_TIMEOUT`, so that
    /// `status` can explain an outage.
    pub(crate) async fn start_bucket(
        self: &Arc<Self>,
        catalog: &Catalog,
        gc: &Gc,
        backups: &Arc<CatalogBackupWriter>,
    ) -> Result<()> {
        let (member, leader_catalog, gc, backups) =
            (Arc::clone(self), catalog.clone(), gc.clone(), Arc::clone(backups));
        tokio::spawn(async move {
            let bucket = member.bucket();
            loop {
                let outcome = member.hold_bucket(&leader_catalog, &gc, &backups).await;
                let is_working = matches!(outcome, Ok(true));
                bucket.record_test(outcome.err().map(|error| match error {
                    Error::Store(error) => reason_of(&error),
                    error => error.to_string(),
                }));
                if is_working {
                    bucket.test_direct_transfers().await;
                }
                sleep(RETRY_INTERVAL).await;
                if is_working {
                    bucket.wait(TEST_INTERVAL).await;
                }
            }
        });
        let deadline = Instant::now() + START_TIMEOUT;
        while is_bucket(&catalog.view())? && self.bucket().obstacle().is_some() && Instant::now() < deadline {
            sleep(START_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Claims the bucket or renews the claim, and compares the bucket with the catalog after a new claim. Returns
    /// whether the cluster uses a bucket.
    async fn hold_bucket(&self, catalog: &Catalog, gc: &Gc, backups: &CatalogBackupWriter) -> Result<bool> {
        let bucket = self.bucket();
        if bucket.address()?.is_none() {
            return Ok(false);
        }
        bucket.claim(catalog).await?;
        if !bucket.is_reconciled() && is_bucket(&catalog.view())? {
            // The comparison can take long, and an earlier failure no longer explains the wait.
            bucket.record_test(None);
            backups.detect_rollback().await?;
            self.copy.update_index().await?;
            gc.reconcile_bucket(bucket.announced_deletions().await?, self.is_alone())
                .await?;
            if self.is_alone() && Split::read(&catalog.view())?.is_none() {
                backups.import_newer_keys().await?;
            }
        }
        if is_bucket(&catalog.view())? {
            bucket.check_newest_root(None).await?;
        }
        bucket.set_reconciled();
        Ok(true)
    }
}

/// Keeps the bucket's address in the identity directory, and tests the bucket while this member is a follower. Runs for
/// the life of the process.
pub(super) async fn watch(member: Arc<LocalMember>) -> Result<()> {
    let (mut saved, mut tested) = (None, None::<(Instant, _)>);
    loop {
        sleep(RETRY_INTERVAL).await;
        let record = PrimaryBucket::read(&member.catalog.view()).ok().flatten();
        let Some(record) = record.filter(|_| !member.is_witness()) else {
            continue;
        };
        let wanted = record.phase.is_bucket().then(|| record.address.clone());
        if saved.as_ref() != Some(&wanted) {
            let (dir, address) = (member.config.identity_dir.clone(), wanted.clone());
            let outcome = blocking(move || bucket_file::save(&dir, address.as_ref())).await;
            saved = outcome.is_ok().then_some(wanted);
            member.set_problem("cannot record the bucket's address", outcome.err());
        }
        let is_tested = tested
            .as_ref()
            .is_some_and(|(at, address)| at.elapsed() < TEST_INTERVAL && *address == record.address);
        if !member.copy.is_follower() {
            member.set_problem(FOLLOWER_PROBLEM, None::<Error>);
        } else if record.phase == Phase::Directory {
            member.bucket().record_test(None);
            member.set_problem(FOLLOWER_PROBLEM, None::<Error>);
        } else if !is_tested || member.has_bucket_failure() || member.bucket().has_unindexed() {
            let lacked_pack = member.has_bucket_failure() && member.bucket().has_unindexed();
            let outcome = member.bucket().test_read().await;
            if lacked_pack && outcome.is_ok() {
                member.copy.retry_unindexed();
            }
            member.set_problem(FOLLOWER_PROBLEM, outcome.err().as_ref().map(reason_of));
            tested = Some((Instant::now(), record.address));
        }
    }
}

impl LocalCopy {
    /// Confirms that the primary store has these objects. Near the end of a migration, also copies them to its target.
    /// Returns the holders that stand for the two stores.
    pub(super) async fn confirm(
        &self,
        record: &PrimaryBucket,
        objects: &[ObjectKind],
    ) -> Result<BTreeSet<u64>> {
        let bucket: (&dyn Store, u64) = (&self.bucket, BUCKET_HOLDER);
        let directory: (&dyn Store, u64) = (&*self.store, DIRECTORY_HOLDER);
        let (source, target) = if record.phase.is_bucket() {
            (bucket, directory)
        } else {
            (directory, bucket)
        };
        for kind in objects {
            // An upload that began before a migration finished has written to the former store.
            let name = ObjectName::from(*kind);
            if source.0.head(&name).await?.is_none() {
                return Err(Error::Unavailable(format!(
                    "{name} is not in the primary store; try again"
                )));
            }
        }
        // A backup is acknowledged only if every later holder of the claim will find its root.
        let root = objects.iter().rfind(|kind| matches!(kind, ObjectKind::Root(..)));
        if record.phase.is_bucket() && root.is_some() {
            tokio::try_join!(
                self.bucket.check_claim(),
                self.bucket.check_newest_root(root.copied())
            )?;
        }
        let (mut holders, progress) = (BTreeSet::from([source.1]), self.bucket.progress());
        if !(record.phase.is_migrating() && progress.is_caught_up && progress.began == record.began) {
            return Ok(holders);
        }
        let copier = Copier {
            view: &self.view,
            source: source.0,
            target: target.0,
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
        holders.insert(target.1);
        Ok(holders)
    }
}
