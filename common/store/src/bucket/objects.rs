//! The objects of a bucket that belongs to an application, for backing them up and restoring them. Unlike those of a
//! store, they have arbitrary keys and sizes, carry metadata, and can change at any time.

mod download;
mod list;
mod metadata;
mod upload;

pub use download::{Download, RANGE_LEN};
pub use list::{ListedObject, ObjectListing};
pub use metadata::{ObjectInfo, ObjectMetadata};
pub use upload::{MultipartUpload, PART_LEN, Written};

use super::{
    access::{CredentialSource, Service},
    answer::ServiceResponse,
    client::{ACCEPT_ENCODING, Client},
    http::encode,
    request::Request,
};
use crate::StoreError;
use holdfast_core::{ErrorKind, HasKind, fault::Origin};
use parking_lot::Mutex;
use reqwest::Method;
use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
};

/// An error from an [`ObjectBucket`].
#[derive(Debug, thiserror::Error)]
pub enum ObjectError {
    /// The object was deleted after it was listed.
    #[error("it no longer exists")]
    Vanished,
    /// The object was replaced or deleted during its download.
    #[error("it changed while it was read")]
    Changed,
    /// The object is in an archive tier.
    #[error("it is in an archive tier; restore it at the provider, or set `skip_archived` in the source")]
    Archived,
    /// This object cannot be transferred, but others may be.
    #[error("{0}")]
    Refused(String),
    /// The failure affects all objects.
    #[error("{message}")]
    Failed {
        /// The kind of failure.
        kind: ErrorKind,
        /// What failed, and why.
        message: String,
    },
}

impl ObjectError {
    /// Creates an error that affects all objects.
    pub fn failed(kind: ErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self::Failed { kind, message }
    }
}

impl HasKind for ObjectError {
    fn origin(&self) -> Origin {
        Origin::External
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::Vanished => ErrorKind::NotFound,
            Self::Changed => ErrorKind::Conflict,
            Self::Archived | Self::Refused(_) => ErrorKind::Io,
            Self::Failed { kind, .. } => *kind,
        }
    }
}

impl From<StoreError> for ObjectError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Remote { location, reason } => {
                Self::failed(ErrorKind::Unavailable, format!("{location}: {reason}"))
            }
            StoreError::Conflict { path, reason } => {
                Self::failed(ErrorKind::Invalid, format!("{}: {reason}", path.display()))
            }
            other => Self::failed(other.kind(), other.to_string()),
        }
    }
}

/// The objects below one prefix of a bucket. All keys are relative to that prefix.
#[derive(Clone)]
pub struct ObjectBucket {
    client: Arc<Client>,
}

impl ObjectBucket {
    /// Prepares access to `s3://BUCKET/PREFIX` or `azure://CONTAINER/PREFIX`. No request is sent.
    pub async fn new(location: &str, credentials: impl Into<CredentialSource>) -> Result<Self, ObjectError> {
        let mut client = Client::new(location, credentials.into()).await?;
        client.holds_any_content = true;
        client.separate_small_responses().await?;
        let client = Arc::new(client);
        Ok(Self { client })
    }

    /// The location that was passed to [`Self::new`].
    pub fn location(&self) -> &str {
        &self.client.location
    }

    /// Makes further requests wait several minutes for an unavailable service.
    pub fn wait_out_outages(&self) {
        self.client.retries_during_outages.store(true, Ordering::Relaxed);
    }

    /// Checks that a request for `key` would address that object and no other.
    ///
    /// # Errors
    /// [`ObjectError::Refused`] if it would not.
    pub fn check_key(&self, key: &str) -> Result<(), ObjectError> {
        self.request(Method::GET, key).map(drop)
    }

    /// Returns the size and metadata of an object, or `None` if it does not exist.
    pub async fn head(&self, key: &str) -> Result<Option<ObjectInfo>, ObjectError> {
        let info = self.head_as(key, false).await?;
        if info.as_ref().is_some_and(|info| info.is_weak) {
            // The service may have described the decompressed content.
            let encoded = self.head_as(key, true).await?;
            return Ok(encoded.filter(|encoded| !encoded.is_weak).or(info));
        }
        Ok(info)
    }

    async fn head_as(&self, key: &str, accepts_encodings: bool) -> Result<Option<ObjectInfo>, ObjectError> {
        let request = self.read_request(Method::HEAD, key, accepts_encodings)?;
        let response = self.client.send(request).await?;
        if response.is_missing_object() {
            return Ok(None);
        }
        let response = self.require_object(response)?;
        Ok(Some(ObjectInfo::of(&response, self.is_azure())))
    }

    /// Whether the service is Azure Blob Storage.
    pub fn is_azure(&self) -> bool {
        matches!(self.client.access.service, Service::Azure)
    }

    /// Returns an existing key that is `key` followed by a slash and more, or that is a folder in `key`. Services that
    /// keep objects as files hide or rename one of two such objects. `folders` holds those that were already looked up.
    pub async fn colliding_key(
        &self,
        key: &str,
        folders: &Mutex<HashSet<String>>,
    ) -> Result<Option<String>, ObjectError> {
        let host = self.client.access.url.host_str().unwrap_or_default();
        if self.is_azure() || host.ends_with(".amazonaws.com") {
            return Ok(None);
        }
        for (end, _) in key.match_indices('/').filter(|(end, _)| *end > 0) {
            let folder = &key[..end];
            let is_new = !folder.ends_with('/') && folders.lock().insert(folder.to_owned());
            // Some services answer for a folder as for an empty object.
            if is_new && self.head(folder).await?.is_some_and(|info| info.size > 0) {
                return Ok(Some(folder.to_owned()));
            }
        }
        if key.is_empty() || key.ends_with('/') {
            return Ok(None);
        }
        let below = self.list(&format!("{key}/")).next_page().await?;
        Ok(below.into_iter().flatten().next().map(|object| object.key))
    }

    /// With `accepts_encodings`, a service does not decompress a stored object, but it may compress any other.
    fn read_request(
        &self,
        method: Method,
        key: &str,
        accepts_encodings: bool,
    ) -> Result<Request, ObjectError> {
        let mut request = self.request(method, key)?;
        (request.headers).extend(accepts_encodings.then(|| (ACCEPT_ENCODING, "gzip, br, zstd".into())));
        Ok(request)
    }

    fn request(&self, method: Method, key: &str) -> Result<Request, ObjectError> {
        let access = &self.client.access;
        let name = key.split('/').map(encode).collect::<Vec<_>>().join("/");
        let request = Request::object(method, &name);
        // URL parsing removes the segments `.` and `..`, even if they are encoded. The request would then address
        // another object, possibly outside the prefix.
        let bucket = access.url.path().trim_end_matches('/');
        let expected = format!("{bucket}/{}{name}", access.prefix);
        let reason = if request.url(&access.url, &access.prefix, []).path() != expected {
            "its key has the segment `.` or `..`, which a URL cannot express"
        } else if key.is_empty() && access.prefix.is_empty() {
            "its key is empty"
        } else if self.is_azure() && key.contains('\\') {
            "its key contains a backslash, which Azure treats as a slash"
        } else {
            return Ok(request);
        };
        Err(ObjectError::Refused(reason.into()))
    }

    /// Turns an unsuccessful response into an error that concerns one object, unless it indicates an outage.
    fn require_object(&self, response: ServiceResponse) -> Result<ServiceResponse, ObjectError> {
        if response.is_success() {
            Ok(response)
        } else if response.is_missing_bucket() || response.is_transient() {
            Err(self.failure(&response))
        } else {
            Err(ObjectError::Refused(response.summary()))
        }
    }

    /// The error for an unsuccessful response that affects all objects.
    fn failure(&self, response: &ServiceResponse) -> ObjectError {
        let (kind, reason) = match response.status {
            401 | 403 => (
                ErrorKind::Denied,
                response.summary() + "; check the keys, and their permissions",
            ),
            404 => (ErrorKind::NotFound, response.explanation()),
            _ if response.is_transient() => (ErrorKind::Unavailable, response.explanation()),
            _ => (ErrorKind::Invalid, response.explanation()),
        };
        ObjectError::failed(kind, format!("{}: {reason}", self.location()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keys_that_would_address_another_object_are_refused() {
        let keys = "endpoint = 'http://127.0.0.1:1'\naccess_key_id = 'a'\nsecret_access_key = 'b'\n";
        for (location, style) in [
            ("s3://b", ""),
            ("s3://b/p", ""),
            ("s3://b", "virtual_hosted = true"),
        ] {
            let credentials = CredentialSource::Text(format!("{keys}{style}").into());
            let bucket = ObjectBucket::new(location, credentials).await.unwrap();
            for key in ["..", "../x", "a/./b", "a/../b", "a/."] {
                assert!(bucket.check_key(key).is_err(), "{location} {key}");
            }
            for key in [
                "a//b", "/a", "a/", "...", "%2e%2e/x", "a\\..\\b", "a?b#c", " \t\n",
            ] {
                assert!(bucket.check_key(key).is_ok(), "{location} {key}");
            }
            assert_eq!(bucket.check_key("").is_ok(), location.ends_with('p'));
        }
    }
}
