//! Decides what the document of a secondary store changes, and submits a new location or access to the admission test.

use super::{Admitted, Candidate, Place, Role, StoreSet, blocking, placement::primary_sites};
use crate::{error::Result, wire::invalid};
use holdfast_policy::StoreDocument;
use holdfast_store::{BucketStore, CredentialSource, StoreKind};
use zeroize::Zeroizing;

impl StoreSet {
    /// Completes the `entered` credentials with the store's current settings, unless it moves to another kind of service.
    pub(crate) async fn complete_credentials(
        &self,
        document: &StoreDocument,
        entered: &str,
    ) -> Result<Zeroizing<String>> {
        let kind = StoreKind::of(&document.location);
        let existing = self.replica(&document.name).ok();
        let existing = existing.filter(|existing| StoreKind::of(&existing.document.location) == kind);
        let current = existing.and_then(|existing| existing.credentials().ok()?);
        let entered = Zeroizing::new(entered.to_owned());
        let completed = blocking(move || Ok(CredentialSource::complete(&entered, current.as_ref()))).await?;
        completed.map_err(|reason| invalid(format!("store {}: {reason}", document.name)))
    }

    /// Tests the store that a document describes, and creates it if it is new. `entered` replaces its stored
    /// credentials. A dry run writes nothing.
    pub(crate) async fn prepare(
        &self,
        document: &StoreDocument,
        entered: Option<CredentialSource>,
        is_dry_run: bool,
    ) -> Result<Admitted> {
        let (view, name) = (self.catalog.view(), &document.name);
        if primary_sites(&view)?.contains(&document.site) {
            return Err(invalid(format!(
                "store {name}: site {} belongs to the primary store; choose another name, such as offsite",
                document.site
            )));
        }
        let existing = self.replica(name).ok();
        let old = existing.as_ref().map(|existing| &existing.document);
        let has_moved = old.is_some_and(|old| old.location != document.location);
        let has_new_access =
            has_moved || entered.is_some() || old.is_none_or(|old| old.credentials != document.credentials);
        let needs_lock_check =
            document.object_lock && old.is_some_and(|old| !old.object_lock || has_new_access);
        if !has_new_access && !needs_lock_check {
            return Ok(Admitted {
                id: existing.map(|existing| existing.id),
                ..Admitted::default()
            });
        }
        let credentials = match (entered, &existing) {
            (None, None) if document.has_stored_credentials() => {
                return Err(invalid(format!(
                    "store {name} has no stored credentials; create it with `holdfastctl store add`"
                )));
            }
            (None, _) if has_moved && document.has_stored_credentials() => {
                return Err(invalid(format!(
                    "stored credentials are valid only for their location; to move the store, enter them again with \
                     `holdfastctl store credentials {name} --location LOCATION`"
                )));
            }
            (None, _) => {
                let secret = existing.as_ref().and_then(|existing| existing.secret.as_ref());
                self.settings_keys.credentials(document, secret)?
            }
            (entered, _) => entered,
        };
        let candidate = Candidate {
            place: Place {
                location: document.location.clone(),
                credentials,
            },
            role: Role::Secondary(document),
            current: existing.map(|existing| (existing.id, existing.place())),
            is_dry_run,
        };
        let admitted = self.admit(&candidate).await?;
        if needs_lock_check && let Some(credentials) = candidate.place.credentials {
            let bucket = BucketStore::open(&document.location, credentials).await;
            bucket.map_err(invalid)?.check_locks().await.map_err(invalid)?;
        }
        Ok(admitted)
    }
}
