//! Object locks (S3 Object Lock and Azure immutability) in buckets that serve as secondary stores. A lock prevents the
//! deletion of one version of an object until a given date.
//!
//! With a store's `lock_for` setting, each object is locked when it is uploaded, and all locks are renewed when half of
//! the period has passed. The catalog records a lock date only after every lock has been read back.
//!
//! An object may have several versions. The *genuine* one is the version with the expected content.
//! `BucketStore::choose` selects it for the calls that follow, and returns whether there is one.

use super::{
    StoreSet, TRANSFERS_MIN, blocking,
    objects::{self, Object},
    replica::Replica,
};
use crate::{
    catalog::{Queries as _, keys, model::ReplicaChange},
    error::{Error, Result},
    storage::{
        audit_copy,
        catalog_backup::{backup_name, list_backups},
    },
};
use futures::{StreamExt as _, stream};
use holdfast_core::{ErrorKind, SnapshotId, UnixMillis, VaultId, limits};
use holdfast_net::{catalog_copy, retry::Backoff};
use holdfast_store::{Area, BucketStore, ObjectKind, ObjectName, Store};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

/// Interval between checks whether a renewal is due; also the initial backoff.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Longest backoff after a failed renewal.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// The recorded lock date of a store whose objects are not known to be locked.
const NOT_LOCKED: UnixMillis = 0;

/// Renews the locks of one store. It runs separately from the reconciler, so that locks do not expire when copying is
/// stuck.
pub(super) async fn keep_renewed(stores: Arc<StoreSet>, replica: Arc<Replica>) {
    if !replica.document.object_lock {
        return;
    }
    let mut backoff = Backoff::between((POLL_INTERVAL, BACKOFF_MAX));
    let mut sampled_listed_at = None;
    loop {
        tokio::time::sleep(backoff.advance()).await;
        let listed_at = replica.state.lock().listed_at;
        let mut sample_error = None;
        // Sample the locks once after each listing of the store, and again until a sample succeeds.
        if listed_at.is_some() && listed_at != sampled_listed_at {
            sample_error = stores.sample_locks(&replica).await.err();
            sampled_listed_at = if sample_error.is_none() { listed_at } else { None };
        }
        let renewal_error = stores.renew_if_due(&replica).await.err();
        let error = renewal_error.or(sample_error);
        match &error {
            Some(error) => {
                tracing::warn!(store = %replica.document.name, %error, "locks could not be confirmed");
            }
            None => backoff.reset(),
        }
        replica.state.lock().lock_error = error.map(|error| error.to_string());
    }
}

impl StoreSet {
    /// Spot-checks the locks of the oldest root and of protected roots, because a bucket that was copied to another
    /// service has lost all its locks. If the oldest root is unlocked, resets the recorded lock date, which makes a
    /// renewal due.
    async fn sample_locks(&self, replica: &Arc<Replica>) -> Result<()> {
        let roots = {
            let view = self.catalog.view();
            let replica = Arc::clone(replica);
            blocking(move || objects::roots(&view, |root| replica.has(root))).await?
        };
        let locker = Locker::open(self, replica, &*replica.open().await?).await?;
        let view = self.catalog.view();
        let now = locker.bucket.now();
        if let Some(record) = replica.record(&view)?
            && record.locked_until != NOT_LOCKED
            && let Some(oldest) = roots.iter().min_by_key(|root| root.at)
            && !locker.is_locked(oldest, now).await?
        {
            self.propose_change(ReplicaChange::Locked {
                id: replica.id,
                document: record.document,
                until: NOT_LOCKED,
            })
            .await?;
        }
        if let Some(period) = replica
            .document
            .lock_period()
            .filter(|_| locker.bucket.locks_in_two_steps())
        {
            let (view, own) = (view.clone(), Arc::clone(replica));
            let mut unlocked = Vec::new();
            for object in blocking(move || objects::all(&view, |object| own.has(object))).await? {
                if locker.bucket.lock_end(&object.name()).await?.is_none() {
                    unlocked.push(object);
                }
            }
            if !unlocked.is_empty() {
                locker.lock(unlocked, now + period).await?;
            }
        }
        // A protected snapshot must be locked until its protection ends.
        let protected: HashMap<SnapshotId, UnixMillis> = view.all(&[keys::PROTECTION])?.into_iter().collect();
        for root in &roots {
            if let ObjectKind::Root(_, id) = root.kind
                && let Some(until) = protected.get(&id).filter(|until| **until > now)
                && !locker.is_locked(root, *until).await?
            {
                let text = format!(
                    "snapshot {id} is not locked until its protection date; run `holdfastctl snapshot protect` again"
                );
                return Err(Error::refused(ErrorKind::Findings, text));
            }
        }
        Ok(())
    }

    async fn renew_if_due(&self, replica: &Arc<Replica>) -> Result<()> {
        let Some(period) = replica.document.lock_period() else {
            return Ok(());
        };
        let (view, started_at) = (self.catalog.view(), self.catalog.now());
        // A renewal is due once half of the period has passed. A date more than one period ahead is not trusted either.
        let is_fresh = |until| (started_at + period / 2..=started_at + period).contains(&until);
        let Some(record) = replica
            .record(&view)?
            .filter(|record| !is_fresh(record.locked_until))
        else {
            return Ok(());
        };
        let locker = Locker::open(self, replica, &*self.attach(replica).await?).await?;
        let mut objects = blocking(move || objects::all(&view, |_| true)).await?;
        // Keep the objects that the bucket has in any version, including those that a delete marker hides.
        objects.retain(|object| locker.bucket.version_count(&object.name()) > 0);
        // Use the service's clock: a controller whose clock is years ahead would set locks that cannot be lifted.
        locker.lock(objects, locker.bucket.now() + period).await?;
        // The record uses the catalog's clock, because it decides when the next renewal is due.
        self.propose_change(ReplicaChange::Locked {
            id: replica.id,
            document: record.document,
            until: started_at + period,
        })
        .await
    }
}

/// Locks object versions in a bucket, based on one listing of its versions.
pub(super) struct Locker<'a> {
    stores: &'a StoreSet,
    replica: &'a Replica,
    bucket: BucketStore,
    /// Includes the audit objects, which have the same framing.
    catalog_backups: Vec<ObjectName>,
    /// Whether the recorded lock date is in the future. Every object has then been locked since it was uploaded or last
    /// read, so none can have been replaced.
    has_unexpired_locks: bool,
}

impl<'a> Locker<'a> {
    pub async fn open(stores: &'a StoreSet, replica: &'a Replica, store: &dyn Store) -> Result<Self> {
        let (audit, _) = audit_copy::list(store, replica.cluster, false).await?;
        let audit: Vec<_> = audit.into_iter().map(|id| ObjectName::audit(id.0)).collect();
        // A bucket that refuses deletions accumulates catalog backups, so only the newest ones are locked.
        let newest = list_backups(store)
            .await?
            .into_iter()
            .rev()
            .take(limits::LIST_PAGE);
        let document = &replica.document;
        let credentials = replica
            .credentials()?
            .ok_or_else(|| Error::Internal("only a bucket has object locks".into()))?;
        Ok(Self {
            stores,
            replica,
            has_unexpired_locks: replica
                .record(&stores.catalog.view())?
                .is_some_and(|record| record.locked_until > stores.catalog.now()),
            bucket: BucketStore::open_versions(&document.location, credentials).await?,
            catalog_backups: newest.map(backup_name).chain(audit).collect(),
        })
    }

    /// Locks these objects, their vaults' keys, the store marker and the catalog backups. A damaged object causes an
    /// error, but only after all others are locked.
    pub async fn lock(&self, objects: Vec<Object>, until: UnixMillis) -> Result<()> {
        // `None` stands for the store marker.
        self.bucket.lock(None, until).await?;
        let vault_missing_key = self.lock_keys(&objects, until).await?;
        let mut damaged_name = vault_missing_key.map(|vault| format!("a key object of vault {vault}"));
        // No restore depends on catalog backups, so a damaged one is ignored.
        for name in &self.catalog_backups {
            self.lock_genuine(name, catalog_copy::COPY_MAX, catalog_copy::is_whole, until)
                .await?;
        }
        let mut locks = stream::iter(objects)
            .map(|object| async move {
                let name = object.name();
                let is_intact = |bytes: &[u8]| object.is_intact(bytes);
                let was_locked = self.lock_genuine(&name, limits::PACK_MAX, is_intact, until).await;
                (object, was_locked)
            })
            .buffer_unordered(TRANSFERS_MIN);
        while let Some((object, was_locked)) = locks.next().await {
            if !was_locked? {
                self.replica.state.lock().note_damage(object.kind);
                damaged_name = Some(object.name().to_string());
            }
        }
        if let Some(name) = damaged_name {
            return Err(Error::corrupt(
                format!("{name} in store {}", self.replica.document.name),
                "it was not locked; `holdfastctl verify --read-data` copies it again",
            ));
        }
        // The set only saves downloads when a failed attempt is repeated.
        self.replica.state.lock().read_and_locked = HashSet::new();
        Ok(())
    }

    /// Selects the genuine version of a root, and returns whether it is locked at least until `until`.
    async fn is_locked(&self, root: &Object, until: UnixMillis) -> Result<bool> {
        let name = root.name();
        let is_intact = |bytes: &[u8]| root.is_intact(bytes);
        if !self.bucket.choose(&name, limits::ROOT_MAX, is_intact).await? {
            return Ok(false);
        }
        let lock_end = self.bucket.lock_end(&name).await?;
        Ok(lock_end.is_some_and(|end| end >= until))
    }

    /// Locks the keys of these objects' vaults. Returns a vault for which a key is missing, if there is one.
    async fn lock_keys(&self, objects: &[Object], until: UnixMillis) -> Result<Option<VaultId>> {
        // For each vault, the key objects that have not been locked yet.
        let mut unlocked: HashMap<_, _> = objects.iter().map(|object| (object.vault, Vec::new())).collect();
        for (vault, keys) in &mut unlocked {
            *keys = self.stores.catalog.view().key_objects(*vault)?;
        }
        for listed in self.bucket.list(Area::Keys, None, usize::MAX).await? {
            if let Some(ObjectKind::Key(vault, _)) = listed.name.kind()
                && let Some(keys) = unlocked.get_mut(&vault)
                && self
                    .bucket
                    .choose(&listed.name, limits::KEY_OBJECT_MAX, |bytes| {
                        keys.iter().any(|key| key == bytes)
                    })
                    .await?
            {
                self.bucket.lock(Some(&listed.name), until).await?;
                let locked = self.bucket.get(&listed.name, limits::KEY_OBJECT_MAX).await?;
                keys.retain(|key| *key != locked);
            }
        }
        Ok(unlocked
            .into_iter()
            .find_map(|(vault, keys)| (!keys.is_empty()).then_some(vault)))
    }

    /// Locks the genuine version of an object; returns `false` if there is none.
    async fn lock_genuine(
        &self,
        name: &ObjectName,
        max_len: usize,
        is_genuine: impl Fn(&[u8]) -> bool,
        until: UnixMillis,
    ) -> Result<bool> {
        let is_trusted = self.can_skip_download(name).await?;
        if !is_trusted && !self.bucket.choose(name, max_len, is_genuine).await? {
            return Ok(false);
        }
        self.bucket.lock(Some(name), until).await?;
        if !is_trusted {
            self.replica.state.lock().read_and_locked.extend(name.kind());
        }
        Ok(true)
    }

    /// Whether an object is known to be genuine without a download, which costs money: it was locked while its content
    /// was known, it has no other version, and the bucket confirms that this version has a lock.
    async fn can_skip_download(&self, name: &ObjectName) -> Result<bool> {
        let was_read = name
            .kind()
            .is_some_and(|kind| self.replica.state.lock().read_and_locked.contains(&kind));
        Ok((self.has_unexpired_locks || was_read)
            && self.bucket.version_count(name) == 1
            && self.bucket.lock_end(name).await?.is_some())
    }
}
