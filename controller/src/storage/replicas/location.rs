//! Opens the store that a store document describes. An empty location is treated as an unmounted disk.

use super::blocking;
use crate::error::{Error, Result};
use holdfast_core::{ClusterId, ErrorKind, StoreId};
use holdfast_policy::StoreDocument;
use holdfast_store::{
    Area, BucketStore, CredentialSource, DirStore, SftpStore, Store, StoreError, marker_hint,
};
use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Opens the store with this ID. A different store at the location is not touched, and a directory that another cluster
/// owns is not locked.
pub(super) async fn open(
    document: &StoreDocument,
    credentials: Option<&CredentialSource>,
    id: StoreId,
    cluster: ClusterId,
) -> Result<Arc<dyn Store>> {
    let store = open_unlocked(document, credentials, id).await?;
    if document.is_directory() && store.owner().await?.admits(cluster) {
        return Ok(Arc::new(lock_directory(document, id).await?));
    }
    Ok(store)
}

/// Writes the owner file of the store with this ID.
pub(super) async fn claim(
    document: &StoreDocument,
    credentials: Option<&CredentialSource>,
    id: StoreId,
    cluster: ClusterId,
) -> Result<()> {
    // A directory has no credentials.
    match credentials {
        Some(source) if document.is_sftp() => {
            Ok(open_sftp(document, source, id).await?.set_owner(cluster).await?)
        }
        Some(source) => Ok(open_bucket(document, source, id)
            .await?
            .set_owner(cluster)
            .await?),
        None => Ok(lock_directory(document, id).await?.set_owner(cluster).await?),
    }
}

/// Opens the store with this ID. A directory is opened read-only.
pub(super) async fn open_unlocked(
    document: &StoreDocument,
    credentials: Option<&CredentialSource>,
    id: StoreId,
) -> Result<Arc<dyn Store>> {
    match credentials {
        Some(source) if document.is_sftp() => return Ok(Arc::new(open_sftp(document, source, id).await?)),
        Some(source) => return Ok(Arc::new(open_bucket(document, source, id).await?)),
        None => {}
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

pub(super) async fn open_bucket(
    document: &StoreDocument,
    credentials: &CredentialSource,
    id: StoreId,
) -> Result<BucketStore> {
    let store =
        BucketStore::open_locking(&document.location, credentials.clone(), document.lock_period()).await;
    match store {
        Err(error @ StoreError::Unmarked { .. }) => Err(unusable_error(&error, id)),
        store => require_id(store?, id, Path::new(&document.location)),
    }
}

pub(super) async fn open_sftp(
    document: &StoreDocument,
    credentials: &CredentialSource,
    id: StoreId,
) -> Result<SftpStore> {
    let store = SftpStore::open(&document.location, credentials.clone()).await?;
    require_id(store, id, Path::new(&document.location))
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
