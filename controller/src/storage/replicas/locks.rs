//! Object locks (S3 Object Lock) in buckets that serve as secondary stores. A lock prevents the deletion of one version
//! of an object until a given date.
//!
//! With a store's `lock_for` setting, each object is locked when it is uploaded, and all locks are renewed when half of
//! the period has passed. The catalog records a lock date only after every lock has been read back.
//!
//! An object may have several versions. The *genuine* one is the version with the expected content.
//! `BucketStore::choose` selects it for the calls that follow, and returns whether there is one.

use super::{
    Sites, TRANSFERS_MAX, blocking,
    objects::{self, Object},
    replica::Replica,
};
use crate::{
    catalog::{Queries as _, keys, model::ReplicaChange},
    error::{Error, Result},
    storage::catalog_backup::list_backups,
};
use futures::{StreamExt as _, stream};
use holdfast_core::{ErrorKind, SnapshotId, UnixMillis, VaultId, limits};
use holdfast_net::{catalog_copy, retry::Backoff};
use holdfast_store::{Area, BucketStore, ObjectKind, ObjectName, Store};
use std::{
    collections::{HashMap, HashSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

/// Interval between checks whether a renewal is due; also the initial backoff.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Longest backoff after a failed renewal.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// Renews the locks of one store. It runs separately from the reconciler, so that locks do not expire when copying is
/// stuck.
pub(super) async fn keep_renewed(sites: Arc<Sites>, replica: Arc<Replica>) {
    if !replica.document.object_lock {
        return;
    }
    let (mut backoff, mut sampled_listing) = (Backoff::between((POLL_INTERVAL, BACKOFF_MAX)), None);
    loop {
        tokio::time::sleep(backoff.advance()).await;
        let listed_at = replica.state.lock().listed_at;
        let mut outcome = Ok(());
        // Sample the locks once after each listing of the store.
        if listed_at.is_some() && listed_at != sampled_listing {
            outcome = sites.sample_locks(&replica).await;
            sampled_listing = if outcome.is_ok() { listed_at } else { None };
        }
        let error = sites.renew_if_due(&replica).await.and(outcome).err();
        match &error {
            Some(error) => {
                tracing::warn!(store = %replica.document.name, %error, "locks could not be confirmed");
            }
            None => backoff.reset(),
        }
        replica.state.lock().lock_error = error.map(|error| error.to_string());
    }
}

impl Sites {
    /// Spot-checks the locks of the oldest root and of protected roots, because a bucket that was copied to another
    /// service has lost all its locks. If the oldest root is unlocked, resets the recorded lock date, which makes a
    /// renewal due.
    async fn sample_locks(&self, replica: &Arc<Replica>) -> Result<()> {
        let (view, listed) = (self.catalog.view(), Arc::clone(replica));
        let roots = blocking(move || objects::roots(&view, |root| listed.has(root))).await?;
        let locker = Locker::open(self, replica, &*replica.open().await?).await?;
        let (view, now) = (self.catalog.view(), locker.bucket.now());
        if let Some(record) = replica.record(&view)?.filter(|record| record.locked_until > 0)
            && let Some(oldest) = roots.iter().min_by_key(|root| root.at)
            && !locker.is_locked(oldest, now).await?
        {
            self.propose_change(ReplicaChange::Locked {
                id: replica.id,
                document: record.document,
                until: 0,
            })
            .await?;
        }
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
    sites: &'a Sites,
    replica: &'a Replica,
    bucket: BucketStore,
    catalog_backups: Vec<ObjectName>,
    /// Whether every object was locked at upload, so that none can have been replaced.
    is_renewal: bool,
}

impl<'a> Locker<'a> {
    pub async fn open(sites: &'a Sites, replica: &'a Replica, store: &dyn Store) -> Result<Self> {
        // A bucket that refuses deletions accumulates catalog backups, so only the newest ones are locked.
        let newest = list_backups(store)
            .await?
            .into_iter()
            .rev()
            .take(limits::LIST_PAGE);
        let document = &replica.document;
        let credentials = Path::new(document.credentials.as_deref().unwrap_or_default());
        Ok(Self {
            sites,
            replica,
            is_renewal: replica
                .record(&sites.catalog.view())?
                .is_some_and(|record| record.locked_until > sites.catalog.now()),
            bucket: BucketStore::open_versions(&document.location, credentials).await?,
            catalog_backups: newest.map(|(_, name)| name).collect(),
        })
    }

    /// Locks these objects, their vaults' keys, the store marker and the catalog backups. A damaged object causes an
    /// error, but only after all others are locked.
    pub async fn lock(&self, objects: Vec<Object>, until: UnixMillis) -> Result<()> {
        // `None` stands for the store marker.
        self.bucket.lock(None, until).await?;
        let without_key = self.lock_keys(&objects, until).await?;
        let mut damaged = without_key.map(|vault| format!("a key object of vault {vault}"));
        // No restore depends on catalog backups, so a damaged one is ignored.
        for name in &self.catalog_backups {
            self.lock_genuine(name, catalog_copy::COPY_MAX, catalog_copy::is_whole, until)
                .await?;
        }
        let mut locks = stream::iter(objects)
            .map(|object| async move {
                let (name, is_intact) = (object.name(), |bytes: &[u8]| object.is_intact(bytes));
                (
                    object,
                    self.lock_genuine(&name, limits::PACK_MAX, is_intact, until).await,
                )
            })
            .buffer_unordered(TRANSFERS_MAX);
        while let Some((object, is_intact)) = locks.next().await {
            if !is_intact? {
                self.replica.state.lock().note_damage(object.kind);
                damaged = Some(object.name().to_string());
            }
        }
        if damaged.is_none() {
            self.replica.state.lock().read_and_locked = HashSet::new();
        }
        damaged.map_or(Ok(()), |object_name| {
            Err(Error::corrupt(
                format!("{object_name} in store {}", self.replica.document.name),
                "it was not locked; `holdfastctl verify --read-data` copies it again",
            ))
        })
    }

    async fn is_locked(&self, root: &Object, until: UnixMillis) -> Result<bool> {
        let name = root.name();
        Ok(self
            .bucket
            .choose(&name, limits::ROOT_MAX, |bytes| root.is_intact(bytes))
            .await?
            && self.bucket.lock_end(&name).await? >= Some(until))
    }

    /// Locks the keys of these objects' vaults. Returns a vault for which a key is missing, if there is one.
    async fn lock_keys(&self, objects: &[Object], until: UnixMillis) -> Result<Option<VaultId>> {
        // For each vault, the key objects that have not been locked yet.
        let mut unlocked: HashMap<_, _> = objects.iter().map(|object| (object.vault, Vec::new())).collect();
        for (vault, keys) in &mut unlocked {
            *keys = self.sites.catalog.view().key_objects(*vault)?;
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

    /// Locks the genuine version of an object; returns `false` if there is none. A renewal does not reread an object
    /// that has only one version, because downloads cost money.
    async fn lock_genuine(
        &self,
        name: &ObjectName,
        max_len: usize,
        is_genuine: impl Fn(&[u8]) -> bool,
        until: UnixMillis,
    ) -> Result<bool> {
        let was_read = name
            .kind()
            .is_some_and(|kind| self.replica.state.lock().read_and_locked.contains(&kind));
        let is_trusted = (self.is_renewal || was_read)
            && self.bucket.version_count(name) == 1
            && self.bucket.lock_end(name).await?.is_some();
        if !is_trusted && !self.bucket.choose(name, max_len, is_genuine).await? {
            return Ok(false);
        }
        self.bucket.lock(Some(name), until).await?;
        if !is_trusted {
            self.replica.state.lock().read_and_locked.extend(name.kind());
        }
        Ok(true)
    }
}
