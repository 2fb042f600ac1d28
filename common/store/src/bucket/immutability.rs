//! Azure's version-level immutability, which corresponds to S3 Object Lock. A policy in `locked` mode corresponds to
//! compliance mode.

use super::{answer::ServiceResponse, azure, client::Client, request::Request};
use crate::StoreError;
use bytes::Bytes;
use jiff::Timestamp;
use reqwest::Method;

/// Duration of the removable policy of a placeholder, in seconds. It exceeds the tolerated clock skew, because Azure
/// rejects a date in the past.
const PLACEHOLDER_POLICY_SECS: i64 = 900;

/// The request that locks the current or chosen version of a blob until `until`.
pub(super) fn lock_request(name: &str, until: Timestamp) -> Request {
    azure::with_policy(policy_request(Method::PUT, name), "Locked", until)
}

fn policy_request(method: Method, name: &str) -> Request {
    let mut request = Request::object(method, name);
    request.query.insert("comp", "immutabilityPolicies".into());
    request
}

/// Fails unless the container supports version-level immutability.
pub(super) async fn check_enabled(client: &Client) -> Result<(), StoreError> {
    let mut request = Request::bucket(Method::GET);
    request.query.insert("restype", "container".into());
    let response = client.send(request).await?;
    if response.status == 403 {
        return Err(client.error(format!(
            "the container's properties cannot be read: {}; `object_lock` needs an account key, an account SAS or a \
             managed identity",
            response.summary()
        )));
    }
    if response.is_missing_bucket() || !client.require_success(response)?.has_version_immutability {
        return Err(client.error(
            "`object_lock` needs an existing container with version-level immutability; create one with: az storage \
             container-rm create --enable-vlw",
        ));
    }
    Ok(())
}

/// Sends the deletion of a blob.
///
/// Azure refuses to delete a current version that has an active policy, where S3 would add a delete marker. To get the
/// same effect, the blob is overwritten with an empty placeholder, which is then deleted. The locked content remains
/// as a previous version. A placeholder that is left by an interruption is deleted by the next attempt.
pub(super) async fn delete(client: &Client, name: &str) -> Result<ServiceResponse, StoreError> {
    let deletion = Request::object(Method::DELETE, name);
    let refusal = client.send(deletion.clone()).await?;
    if refusal.code != "BlobImmutableDueToPolicy" {
        return Ok(refusal);
    }
    // The placeholder's own policy overrides the container's default, which could not be removed.
    let until = Timestamp::from_second((client.now() / 1000).cast_signed() + PLACEHOLDER_POLICY_SECS)
        .map_err(|error| client.error(error.to_string()))?;
    let placeholder = azure::with_policy(Request::put(name, Bytes::new()), "Unlocked", until);
    // A container-level policy also refuses the placeholder.
    if !client.send(placeholder).await?.is_success() {
        return Ok(refusal);
    }
    client.require_success(client.send(policy_request(Method::DELETE, name)).await?)?;
    client.send(deletion).await
}
