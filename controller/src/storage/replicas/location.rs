//! Opens or creates the store that a store document describes. A store is created only when its document is first
//! applied. After that, an empty location is treated as an unmounted disk.

use super::{StoreSet, blocking, placement::primary_sites};
use crate::{
    catalog::Queries as _,
    error::{Error, Result},
    storage::catalog_backup::key_objects_in,
    wire::invalid,
};
use holdfast_core::{ClusterId, ErrorKind, StoreId};
use holdfast_policy::StoreDocument;
use holdfast_store::{Area, BucketStore, DirStore, MARKER, Store, StoreError, marker_hint};
use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Opens the store with this ID. A different store at the location is not touched, and a directory that another cluster
/// owns is not locked.
pub(super) async fn open(
    document: &StoreDocument,
    id: StoreId,
    cluster: ClusterId,
) -> Result<Arc<dyn Store>> {
    let store = open_unlocked(document, id).await?;
    if document.is_directory() && store.owner().await?.admits(cluster) {
        return Ok(Arc::new(lock_directory(document, id).await?));
    }
    Ok(store)
}

/// Writes the owner file of the store with this ID.
pub(super) async fn claim(document: &StoreDocument, id: StoreId, cluster: ClusterId) -> Result<()> {
    // Only a bucket has credentials.
    match &document.credentials {
        Some(file) => Ok(open_bucket(document, file, id).await?.set_owner(cluster).await?),
        None => Ok(lock_directory(document, id).await?.set_owner(cluster).await?),
    }
}

/// Opens the store with this ID. A directory is opened read-only.
async fn open_unlocked(document: &StoreDocument, id: StoreId) -> Result<Arc<dyn Store>> {
    if let Some(file) = &document.credentials {
        return Ok(Arc::new(open_bucket(document, file, id).await?));
    }
    let path = PathBuf::from(&document.location);
    let found = blocking(move || match DirStore::open_read_only(&path) {
        Err(error) if path.join(Area::Packs.dir()).is_dir() => Err(unusable_error(&error, id)),
        store => require_id(store?, id, &path),
    });
    Ok(Arc::new(found.await?))
}

/// The error for a store that is present but unusable. It is `Corrupt`, so that the store is not mistaken for an
/// unplugged one.
fn unusable_error(error: &StoreError, id: StoreId) -> Error {
    let hint = if error.is_outage() {
        format!("; {}", marker_hint(id))
    } else {
        String::new()
    };
    Error::refused(ErrorKind::Corrupt, format!("{error}{hint}"))
}

async fn open_bucket(document: &StoreDocument, credentials: &str, id: StoreId) -> Result<BucketStore> {
    let store =
        BucketStore::open_locking(&document.location, Path::new(credentials), document.lock_period()).await;
    match store {
        Err(error @ StoreError::Unmarked { .. }) => Err(unusable_error(&error, id)),
        store => require_id(store?, id, Path::new(&document.location)),
    }
}

async fn lock_directory(document: &StoreDocument, id: StoreId) -> Result<DirStore> {
    let path = PathBuf::from(&document.location);
    blocking(move || require_id(DirStore::open(&path)?, id, &path)).await
}

fn require_id<S: Store>(store: S, id: StoreId, path: &Path) -> Result<S> {
    if store.id() == id {
        return Ok(store);
    }
    let reason = format!("a different store ({}) is at this location", store.id());
    Err(StoreError::Offline {
        path: path.to_owned(),
        reason,
    }
    .into())
}

/// The device ID of the file system that holds `path`.
pub(super) fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

impl StoreSet {
    /// Returns the ID of the store that a document describes, and creates the store if it is new.
    pub(crate) async fn prepare(&self, document: &StoreDocument) -> Result<StoreId> {
        let (view, name) = (self.catalog.view(), &document.name);
        if primary_sites(&view)?.contains(&document.site) {
            return Err(invalid(format!(
                "store {name}: site {} belongs to the primary store; choose another name, such as offsite",
                document.site
            )));
        }
        // For a known store, validate only the settings that have changed.
        if let Some(existing) = self
            .replicas()
            .iter()
            .find(|replica| replica.document.name == *name)
        {
            let old = &existing.document;
            let has_moved = old.location != document.location;
            if has_moved || old.credentials != document.credentials {
                open_unlocked(document, existing.id).await.map_err(|error| {
                    invalid(format!(
                        "{error}. To create a new store there, first run: holdfastctl delete store {name}"
                    ))
                })?;
                probe(document, existing.id, existing.cluster).await?;
            }
            let needs_lock_check = document.object_lock && (!old.object_lock || has_moved);
            if needs_lock_check && let Some(file) = &document.credentials {
                let checked = async {
                    Ok::<_, Error>(
                        open_bucket(document, file, existing.id)
                            .await?
                            .check_locks()
                            .await?,
                    )
                };
                checked.await.map_err(|error| invalid(error.to_string()))?;
            }
            return Ok(existing.id);
        }
        // For a new store, make sure that its location is not already in use.
        let store = create_or_open(document).await?;
        let conflict = |reason: &str| {
            Error::refused(
                ErrorKind::Conflict,
                format!("{} {reason}; choose an empty location", document.location),
            )
        };
        if store.id() == self.primary.id() {
            return Err(conflict("is the primary store, or has its marker"));
        }
        for vault in key_objects_in(&*store).await?.keys() {
            if view.vault(*vault)?.is_none() {
                return Err(conflict("holds backups of another cluster"));
            }
        }
        if let Some(meta) = view.meta()? {
            probe(document, store.id(), meta.cluster).await?;
        }
        Ok(store.id())
    }
}

/// Checks that an offline restore could read a bucket. The check writes to the bucket, so it is skipped for a bucket of
/// another cluster.
async fn probe(document: &StoreDocument, id: StoreId, cluster: ClusterId) -> Result<()> {
    let Some(file) = &document.credentials else {
        return Ok(());
    };
    let probed = async {
        let store = open_bucket(document, file, id).await?;
        if store.owner().await?.admits(cluster) {
            store.probe().await?;
        }
        Ok::<_, Error>(())
    };
    probed.await.map_err(|error| invalid(error.to_string()))
}

async fn create_or_open(document: &StoreDocument) -> Result<Arc<dyn Store>> {
    if let Some(file) = &document.credentials {
        let store = BucketStore::open_or_create(
            &document.location,
            Path::new(file),
            StoreId::generate(),
            document.object_lock,
        )
        .await;
        // Report the error as invalid input, so that the client that applies the document shows it at once and does not
        // retry.
        return Ok(Arc::new(store.map_err(|error| invalid(error.to_string()))?));
    }
    let (path, is_removable) = (PathBuf::from(&document.location), document.removable);
    Ok(Arc::new(
        blocking(move || create_or_open_directory(&path, is_removable)).await?,
    ))
}

fn create_or_open_directory(path: &Path, is_removable: bool) -> Result<DirStore> {
    let refused = |reason: &str| invalid(format!("{}: {reason}", path.display()));
    let canonical = path.canonicalize().map_err(|error| {
        refused(&format!("{error}; mount the disk on the controller's host, and create this directory with the controller's user as its owner"))
    })?;
    if canonical
        .ancestors()
        .skip(1)
        .any(|ancestor| ancestor.join(MARKER).exists())
    {
        return Err(refused("it is inside another store"));
    }
    if canonical.join(MARKER).exists() {
        return Ok(DirStore::open_read_only(path)?);
    }
    if is_removable && device(path) == device(Path::new("/")) {
        return Err(refused(
            "it is on the root file system; mount the removable disk first",
        ));
    }
    DirStore::create(path, StoreId::generate()).map_err(|error| match error {
        StoreError::Io { .. } => invalid(format!(
            "{error}; the controller's user must own the directory, and its systemd unit needs it in ReadWritePaths="
        )),
        error => error.into(),
    })
}
