//! Downloads an object in ranges, so that memory is bounded and a lost connection repeats only one range. Every range
//! must belong to the same version of the object, and the length must be that of a listing.

use super::{ListedObject, ObjectBucket, ObjectError, ObjectInfo, metadata::total_len};
use crate::bucket::{answer::ServiceResponse, http::SMALL_RESPONSE_MAX};
use bytes::Bytes;
use reqwest::Method;

/// Maximum number of bytes that one request downloads.
pub const RANGE_LEN: usize = 4 << 20;
/// A download that is not small counts as at least this many bytes, which limits the connections with large buffers.
const LARGE_WEIGHT_MIN: u64 = 384 << 10;
const WRONG_RANGE: &str = "the service does not return the requested byte range";

/// A download that matches its listing, or the description of the mismatch.
type Matched = Result<Download, String>;

/// The start of a download.
pub struct Download {
    /// The version that is being downloaded. It may be newer than the listed one.
    pub info: ObjectInfo,
    /// Its first bytes, up to [`RANGE_LEN`].
    pub first: Bytes,
}

impl ListedObject {
    /// The number of bytes that [`ObjectBucket::download`] counts as in a [`crate::TransferLimit`].
    pub fn download_weight(&self) -> u64 {
        if self.size <= SMALL_RESPONSE_MAX as u64 {
            return self.size;
        }
        self.size.clamp(LARGE_WEIGHT_MIN, RANGE_LEN as u64)
    }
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
        if let Ok(download) = self.start_stored(listed).await? {
            return Ok(download);
        }
        // The object may have been replaced since it was listed.
        let current = self.find(&listed.key).await?.ok_or(ObjectError::Vanished)?;
        if current != *listed {
            return self
                .start_stored(&current)
                .await?
                .map_err(|_| ObjectError::Changed);
        }
        self.start_stored(listed).await?.map_err(ObjectError::Refused)
    }

    /// Starts to download the stored bytes. Some services decompress an object unless the request accepts its encoding,
    /// and some compress plain objects if it does, so encodings are accepted only after a doubtful response.
    async fn start_stored(&self, listed: &ListedObject) -> Result<Matched, ObjectError> {
        let plain = self.start(listed, false).await?;
        if plain.as_ref().is_ok_and(|download| !download.info.is_weak) {
            return Ok(plain);
        }
        Ok(match (plain, self.start(listed, true).await?) {
            // Compression can leave the length unchanged.
            (Ok(plain), Ok(encoded)) if encoded.info.is_weak && plain.first != encoded.first => {
                Err("the service returns it in two encodings, and does not show which one is stored".into())
            }
            (plain, encoded) => encoded.or(plain),
        })
    }

    async fn start(&self, listed: &ListedObject, accepts_encodings: bool) -> Result<Matched, ObjectError> {
        // A small object is requested without a range, because an empty one has no valid range.
        let range = (listed.size > RANGE_LEN as u64).then_some((0, RANGE_LEN));
        let len_max = listed.size.min(RANGE_LEN as u64) as usize;
        let response = self.get(&listed.key, range, len_max, accepts_encodings).await?;
        let mut info = ObjectInfo::of(&response, self.is_azure());
        info.accepts_encodings = accepts_encodings;
        // A proxy breaks off if it tries to decompress a range.
        if response.status == 416 || (response.status == 500 && info.is_weak) {
            return Ok(Err(response.summary()));
        }
        if !response.is_success() {
            return Err(self.explain(&listed.key, &response).await);
        }
        // Without the total length, the first range would pass for the whole object.
        let lacks_total = response.status == 206 && total_len(&response).is_none();
        if info.size != listed.size && !lacks_total {
            return Ok(Err(format!(
                "the service listed {} bytes, but returned {}; it may have changed the encoding",
                listed.size, info.size
            )));
        }
        if lacks_total || !response.is_range(0, info.size.min(RANGE_LEN as u64) as usize) {
            return Ok(Err(WRONG_RANGE.into()));
        }
        let first = response.body;
        Ok(Ok(Download { info, first }))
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
        let response = self
            .get(key, Some((offset, len)), len, info.accepts_encodings)
            .await?;
        match response.status {
            404 | 416 => Err(ObjectError::Changed),
            _ if !response.is_success() => Err(self.explain(key, &response).await),
            // The versions are compared here, because some services ignore `If-Match`.
            _ if !ObjectInfo::of(&response, self.is_azure()).is_same_version(info) => {
                Err(ObjectError::Changed)
            }
            _ if !response.is_range(offset, len) => Err(ObjectError::Refused(WRONG_RANGE.into())),
            _ => Ok(response.body),
        }
    }

    async fn get(
        &self,
        key: &str,
        range: Option<(u64, usize)>,
        len_max: usize,
        accepts_encodings: bool,
    ) -> Result<ServiceResponse, ObjectError> {
        let mut request = self.read_request(Method::GET, key, accepts_encodings)?;
        (request.response_max, request.may_fail_per_object) = (len_max, true);
        request.reports_broken_body = true;
        if let Some((offset, len)) = range {
            let last = offset.saturating_add(len as u64 - 1);
            request = request.header("range", format!("bytes={offset}-{last}"));
        }
        let response = self.client.send(request.clone()).await?;
        if !may_concern_one_object(&response) {
            return Ok(response);
        }
        // The listing waits for an outage to end. Only a failure after that is the object's own.
        self.find(key).await?;
        Ok(self.client.send(request).await?)
    }

    /// Lists one key again.
    async fn find(&self, key: &str) -> Result<Option<ListedObject>, ObjectError> {
        let page = self.list(key).next_page().await?;
        Ok(page.into_iter().flatten().find(|object| object.key == key))
    }

    /// Classifies a failed read by listing the key again. If that fails too, the problem is not limited to this object.
    /// A status 404 alone does not prove a deletion, because a proxy may have rewritten the key.
    async fn explain(&self, key: &str, response: &ServiceResponse) -> ObjectError {
        if response.is_archived() {
            return ObjectError::Archived;
        }
        if response.is_transient() && !may_concern_one_object(response) {
            return self.failure(response);
        }
        let is_listed = match self.find(key).await {
            Ok(found) => found.is_some(),
            Err(error) => return error,
        };
        match (response.status == 404 || response.is_bare_not_found(), is_listed) {
            (true, false) => ObjectError::Vanished,
            (true, true) => ObjectError::Refused(format!("it is listed, but {}", response.summary())),
            _ => ObjectError::Refused(response.summary()),
        }
    }
}

/// Whether a transient failure may persist for one object, because it is damaged or a proxy does not forward its key.
fn may_concern_one_object(response: &ServiceResponse) -> bool {
    response.status == 500 || response.is_foreign()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket::access::CredentialSource;
    use std::{
        io::{BufRead as _, BufReader, Write as _},
        net::{TcpListener, TcpStream},
        thread,
    };

    fn object(size: usize) -> ListedObject {
        ListedObject {
            key: size.to_string(),
            size: size as u64,
            ..ListedObject::default()
        }
    }

    /// Serves objects whose keys are their sizes. The entity tag is the number of the connection.
    fn serve(connection: usize, mut stream: &TcpStream) {
        let mut size: usize = 0;
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if let Some(rest) = line.strip_prefix("GET /b/") {
                size = rest.split_once(' ').unwrap().0.parse().unwrap();
            } else if line.is_empty() {
                let head = format!("HTTP/1.1 200 OK\r\netag: {connection}\r\ncontent-length: {size}\r\n\r\n");
                stream.write_all((head + &"x".repeat(size)).as_bytes()).unwrap();
            }
        }
    }

    #[tokio::test]
    async fn small_and_large_downloads_share_no_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            for (connection, stream) in listener.incoming().enumerate() {
                thread::spawn(move || serve(connection, &stream.unwrap()));
            }
        });
        let keys = format!("endpoint = 'http://{address}'\naccess_key_id = 'a'\nsecret_access_key = 'b'\n");
        let credentials = CredentialSource::Text(keys.into());
        let bucket = ObjectBucket::new("s3://b", credentials).await.unwrap();
        let connection_for = async |size: usize| bucket.download(&object(size)).await.unwrap().info.etag;

        let large = connection_for(SMALL_RESPONSE_MAX + 1).await;
        for size in [0, 1, SMALL_RESPONSE_MAX] {
            assert_ne!(connection_for(size).await, large);
        }
    }
}
