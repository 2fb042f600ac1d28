//! Checks that a service supports the operations that restoring from a bucket needs.

use super::{BucketStore, listing, request::Request};
use crate::StoreError;
use bytes::Bytes;
use holdfast_core::StoreId;
use reqwest::Method;

/// Probe objects are stored with the temporary files, which are not part of a store's contents.
pub(super) const PREFIX: &str = "tmp/";
/// The offset and length of the range that is read back. It does not start at 0, because a service that ignores ranges
/// could satisfy such a request.
const RANGE: (usize, usize) = (7, 13);

impl BucketStore {
    /// Uploads a small object with a checksum, reads a range of it, finds it in a listing and deletes it.
    ///
    /// # Errors
    /// [`StoreError::Conflict`], naming the step that failed.
    pub async fn probe(&self) -> Result<(), StoreError> {
        let name = format!("{PREFIX}probe-{}", StoreId::generate());
        let body = Bytes::from(name.clone());
        let client = &self.client;
        let failed = |step: &str, error| StoreError::Conflict {
            path: client.location.clone().into(),
            reason: match error {
                StoreError::Remote { reason, .. } => format!("the test {step} failed: {reason}"),
                error => format!("the test {step} failed: {error}"),
            },
        };
        let upload = client.with_storage_class(Request::put(&name, body.clone()));
        let uploaded = client
            .send(upload)
            .await
            .and_then(|response| client.require_success(response));
        uploaded.map_err(|error| failed("upload", error))?;
        let outcome = match self.probe_range(&name, &body).await {
            Ok(()) => self
                .probe_listing(&name, &body)
                .await
                .map_err(|error| failed("listing", error)),
            Err(error) => Err(failed("download", error)),
        };
        // A failed deletion is only a warning: restores do not need deletion, and immutable buckets refuse it.
        let deleted = client.send(Request::object(Method::DELETE, &name)).await;
        if let Err(error) = deleted.and_then(|response| client.require_success(response)) {
            tracing::warn!(object = name, %error, "the test object could not be deleted");
        }
        outcome
    }

    async fn probe_range(&self, name: &str, body: &[u8]) -> Result<(), StoreError> {
        let (client, (offset, len)) = (&self.client, RANGE);
        let response =
            client.require_success(client.send(Request::range(name, offset as u64, len)).await?)?;
        if response.is_range(offset as u64, len) && body.get(offset..offset + len) == Some(&response.body[..])
        {
            return Ok(());
        }
        Err(client.error("the service does not return the requested byte range, which recovery needs"))
    }

    async fn probe_listing(&self, name: &str, body: &[u8]) -> Result<(), StoreError> {
        let objects = listing::list_all(&self.client, PREFIX).await?;
        let reason = match objects.iter().find(|object| object.name == name) {
            Some(object) if object.is_archived => "new objects are stored in an archive tier",
            Some(object) if object.len == body.len() as u64 => return Ok(()),
            _ => "a new object is not listed with its size, which recovery needs",
        };
        Err(self.client.error(reason))
    }
}
