//! Tests a store's location before its document is stored. A store is created only when its document is first applied.

use super::{
    StoreSet, blocking, directory,
    location::{open_remote, open_unlocked},
    placement::primary_sites,
    replica::Replica,
};
use crate::{
    catalog::primary::PrimaryBucket,
    catalog::{Queries as _, level},
    error::{Error, Result},
    storage::catalog_backup::key_objects_in,
    storage::primary::shares_bucket,
    wire::invalid,
};
use holdfast_core::{ClusterId, StoreId};
use holdfast_policy::StoreDocument;
use holdfast_store::{BucketStore, CredentialSource, Store, StoreKind};
use std::{path::PathBuf, sync::Arc};

impl StoreSet {
    /// Returns the ID of the store that a document describes, and creates the store if it is new. `entered` replaces its
    /// stored credentials. A dry run writes nothing, and returns `None` if it would have to create the store.
    pub(crate) async fn prepare(
        &self,
        document: &StoreDocument,
        entered: Option<CredentialSource>,
        is_dry_run: bool,
    ) -> Result<Option<StoreId>> {
        let (view, name) = (self.catalog.view(), &document.name);
        if let Some(refusal) = level::check(&view, level::of_store(document))? {
            return Err(Error::refused(refusal.kind, refusal.text));
        }
        if primary_sites(&view)?.contains(&document.site) {
            return Err(invalid(format!(
                "store {name}: site {} belongs to the primary store; choose another name, such as offsite",
                document.site
            )));
        }
        if let Ok(existing) = self.replica(name) {
            self.check_change(&existing, document, entered, is_dry_run)
                .await?;
            return Ok(Some(existing.id));
        }
        if document.has_stored_credentials() && entered.is_none() {
            return Err(invalid(format!(
                "store {name} has no stored credentials; create it with `holdfastctl store add`"
            )));
        }
        // For a new store, make sure that its location is not already in use.
        let credentials = entered.or_else(|| document.credentials.as_ref().map(CredentialSource::from));
        if let (Some(primary), Some(credentials)) = (PrimaryBucket::in_force(&view)?, credentials.clone())
            && shares_bucket(
                &document.location,
                credentials,
                (&primary.address.location, primary.address.id),
            )
            .await
        {
            return Err(invalid(format!(
                "store {name}: a copy in the primary store's own bucket would be lost with it; choose another bucket"
            )));
        }
        let Some(store) = create_or_open(document, credentials.clone(), is_dry_run).await? else {
            return Ok(None);
        };
        let conflict = |reason: &str| {
            Error::conflict(format!(
                "{} {reason}; choose an empty location",
                document.location
            ))
        };
        if store.id() == self.primary.id() {
            return Err(conflict("is the primary store, or has its marker"));
        }
        if let Some(other) = self
            .replicas()
            .iter()
            .find(|other| other.id == store.id() && other.document.name != *name)
        {
            return Err(conflict(&format!(
                "already contains store {}",
                other.document.name
            )));
        }
        for vault in key_objects_in(&*store).await?.keys() {
            if view.vault(*vault)?.is_none() {
                return Err(conflict("holds backups of another cluster"));
            }
        }
        if !is_dry_run && let (Some(meta), Some(credentials)) = (view.meta()?, &credentials) {
            probe(document, credentials, store.id(), meta.cluster).await?;
        }
        Ok(Some(store.id()))
    }

    /// Validates only the settings of a known store that have changed.
    async fn check_change(
        &self,
        existing: &Replica,
        document: &StoreDocument,
        entered: Option<CredentialSource>,
        is_dry_run: bool,
    ) -> Result<()> {
        let (old, name) = (&existing.document, &document.name);
        let has_moved = old.location != document.location;
        let has_new_access = has_moved || entered.is_some() || old.credentials != document.credentials;
        let needs_lock_check = document.object_lock && (!old.object_lock || has_new_access);
        if !has_new_access && !needs_lock_check {
            return Ok(());
        }
        let credentials = match entered {
            None if has_moved && document.has_stored_credentials() => {
                return Err(invalid(format!(
                    "stored credentials are valid only for their location; to move the store, enter them again with \
                     `holdfastctl store credentials {name} --location LOCATION`"
                )));
            }
            None => self
                .settings_keys
                .credentials(document, existing.secret.as_ref())?,
            entered => entered,
        };
        if let Err(error) = open_unlocked(document, credentials.as_ref(), existing.id).await {
            return Err(invalid(if has_moved {
                format!("{error}. To create a new store there, first run: holdfastctl delete store {name}")
            } else {
                format!("store {name} was not changed: {error}")
            }));
        }
        let Some(credentials) = &credentials else {
            return Ok(());
        };
        if has_new_access && !is_dry_run {
            probe(document, credentials, existing.id, existing.cluster).await?;
        }
        if needs_lock_check {
            let bucket = BucketStore::open(&document.location, credentials.clone()).await;
            bucket.map_err(rejected)?.check_locks().await.map_err(rejected)?;
        }
        Ok(())
    }
}

/// Reports an error as invalid input, so that the client shows it at once and does not retry.
fn rejected(error: impl ToString) -> Error {
    invalid(error.to_string())
}

/// Checks that an offline restore could read a remote store. The check writes to the store, so it is skipped for a
/// store of another cluster.
async fn probe(
    document: &StoreDocument,
    credentials: &CredentialSource,
    id: StoreId,
    cluster: ClusterId,
) -> Result<()> {
    let store = open_remote(document, credentials, id).await.map_err(rejected)?;
    if store.owner().await.map_err(rejected)?.admits(cluster) {
        store.check_access().await.map_err(rejected)?;
    }
    Ok(())
}

async fn create_or_open(
    document: &StoreDocument,
    credentials: Option<CredentialSource>,
    is_dry_run: bool,
) -> Result<Option<Arc<dyn Store>>> {
    let (location, object_lock) = (&document.location, document.object_lock);
    let Some(credentials) = credentials else {
        let (path, is_removable) = (PathBuf::from(location), document.removable);
        let store = blocking(move || directory::create_or_open(&path, is_removable, is_dry_run)).await?;
        return Ok(store.map(|store| Arc::new(store) as Arc<dyn Store>));
    };
    let store = StoreKind::open_or_create(location, credentials, object_lock, is_dry_run).await;
    Ok(store.map_err(rejected)?.map(|store| store as Arc<dyn Store>))
}
