//! Downloads an object in ranges, so that memory is bounded and a lost connection repeats only one range. Every range
//! must belong to the same version of the object.

use super::{ListedObject, ObjectBucket, ObjectError, ObjectInfo, metadata::total_len};
use crate::bucket::answer::ServiceResponse;
use bytes::Bytes;
use reqwest::Method;

/// Maximum number of bytes that one request downloads.
pub const RANGE_LEN: usize = 4 << 20;

/// The start of a download.
pub struct Download {
    /// The version that is being downloaded. It may be newer than the listed one.
    pub info: ObjectInfo,
    /// Its first bytes, up to [`RANGE_LEN`].
    pub first: Bytes,
}

impl ObjectBucket {
    /// Starts to download the current version of a listed object.
    ///
    /// # Errors
    /// [`ObjectError::Failed`] if the bucket is unavailable; any other variant concerns only this object.
    pub async fn download(&self, listed: &ListedObject) -> Result<Download, ObjectError> {
        if listed.is_key_lossy {
            return Err(ObjectError::Refused("its key is not valid UTF-8".into()));
        }
        // A small object is requested without a range, because an empty one has no valid range. Its size may have
        // changed since the listing, so the other form is tried too.
        let is_large = listed.size > RANGE_LEN as u64;
        for is_ranged in [is_large, !is_large] {
            let range = is_ranged.then_some((0, RANGE_LEN));
            let response = self.get(&listed.key, range).await?;
            if response.status == 416 || (!is_ranged && response.body.len() > RANGE_LEN) {
                continue;
            }
            if !response.is_success() {
                return Err(self.explain(&listed.key, &response).await);
            }
            let info = ObjectInfo::of(&response, self.is_azure());
            // Without the total length, the first range would pass for the whole object.
            let lacks_total = response.status == 206 && total_len(&response).is_none();
            if lacks_total || !response.is_range(0, info.size.min(RANGE_LEN as u64) as usize) {
                return Err(wrong_range());
            }
            if info.size != listed.size && (info.etag.is_empty() || info.etag == listed.etag) {
                return Err(ObjectError::Refused(format!(
                    "the service listed {} bytes, but returned {}",
                    listed.size, info.size
                )));
            }
            let first = response.body;
            return Ok(Download { info, first });
        }
        Err(ObjectError::Changed)
    }

    /// Downloads up to [`RANGE_LEN`] bytes of the version `info`, from an offset below its size.
    ///
    /// # Errors
    /// As [`Self::download`]; [`ObjectError::Changed`] if that version is no longer the current one.
    pub async fn download_range(
        &self,
        key: &str,
        info: &ObjectInfo,
        offset: u64,
    ) -> Result<Bytes, ObjectError> {
        let len = info.size.saturating_sub(offset).clamp(1, RANGE_LEN as u64) as usize;
        let response = self.get(key, Some((offset, len))).await?;
        match response.status {
            404 | 416 => Err(ObjectError::Changed),
            _ if !response.is_success() => Err(self.explain(key, &response).await),
            // The versions are compared here, because some services ignore `If-Match`.
            _ if !ObjectInfo::of(&response, self.is_azure()).is_same_version(info) => {
                Err(ObjectError::Changed)
            }
            _ if !response.is_range(offset, len) => Err(wrong_range()),
            _ => Ok(response.body),
        }
    }

    async fn get(&self, key: &str, range: Option<(u64, usize)>) -> Result<ServiceResponse, ObjectError> {
        let mut request = self.request(Method::GET, key)?;
        (request.response_max, request.may_fail_per_object) = (RANGE_LEN, true);
        request.reports_broken_body = true;
        if let Some((offset, len)) = range {
            let last = offset.saturating_add(len as u64 - 1);
            request = request.header("range", format!("bytes={offset}-{last}"));
        }
        Ok(self.client.send(request).await?)
    }

    /// Classifies a failed read by listing the key again. If that fails too, the problem is not limited to this object.
    /// A status 404 alone does not prove a deletion, because a proxy may have rewritten the key.
    async fn explain(&self, key: &str, response: &ServiceResponse) -> ObjectError {
        if response.is_archived() {
            return ObjectError::Archived;
        }
        if response.is_transient() && response.status != 500 {
            return self.failure(response);
        }
        let is_listed = match self.list(key).next_page().await {
            Ok(page) => page.into_iter().flatten().any(|object| object.key == key),
            Err(error) => return error,
        };
        match (response.status, is_listed) {
            (404, false) => ObjectError::Vanished,
            (404, true) => ObjectError::Refused(format!("it is listed, but {}", response.summary())),
            _ => ObjectError::Refused(response.summary()),
        }
    }
}

fn wrong_range() -> ObjectError {
    ObjectError::Refused("the service does not return the requested byte range".into())
}
