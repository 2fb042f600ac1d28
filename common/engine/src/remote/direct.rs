//! Uploads a pack directly to the primary bucket, through a URL that the leader signs.

use super::{GrpcRemote, throttled};
use bytes::Bytes;
use holdfast_core::{PackId, Result};
use holdfast_net::status::from_status;
use holdfast_proto::v1::{RegisterUploadRequest, SignUploadRequest, SignUploadResponse};
use holdfast_repo::pack::{FIRST_EPOCH_END, has_id};
use holdfast_store::{DirectClient, SignedUpload, upload_checksum};
use std::sync::Arc;

/// Smaller packs go through the controller, because a direct upload takes several more requests.
const DIRECT_LEN_MIN: usize = 256 * 1024;

impl GrpcRemote {
    /// Returns whether the pack is now durable and registered. If not, it must be sent to the controller.
    pub(super) fn upload_directly(&self, pack: PackId, bytes: &Bytes) -> Result<bool> {
        let (direct, len) = (DirectClient::shared(), bytes.len());
        if !self.has_direct_uploads || len < DIRECT_LEN_MIN || direct.is_paused() {
            return Ok(false);
        }
        // No controller checks the hash on this route. Checking it after the checksum shows that the checksum is that of
        // an intact pack. The controller refuses a damaged one with the proper error.
        let checksum = upload_checksum(bytes);
        if !has_id(bytes, pack) {
            return Ok(false);
        }
        let request = SignUploadRequest {
            session: Some(self.session.clone()),
            pack: pack.as_bytes().to_vec().into(),
            len: len as u64,
            md5: checksum.to_vec().into(),
            head: bytes.slice(..FIRST_EPOCH_END),
        };
        let SignUploadResponse { url, headers, ca } = self
            .retry(async |mut client| client.sign_upload(request.clone()).await.map_err(from_status))?
            .into_inner();
        if url.is_empty() {
            return Ok(false);
        }
        let signed = SignedUpload { url, headers, ca };
        // This never fails, and so is not repeated. `retry` makes it cancellable.
        let is_sent = self.retry(async |_| {
            let content = throttled(bytes.clone(), Arc::clone(&self.limits));
            Ok(direct.upload(&signed, pack, len, content).await)
        })?;
        if !is_sent {
            return Ok(false);
        }
        let request = RegisterUploadRequest {
            session: request.session,
            pack: request.pack,
            len: request.len,
        };
        let response = self
            .retry(async |mut client| client.register_upload(request.clone()).await.map_err(from_status))?
            .into_inner();
        direct.confirm(response.is_stored);
        Ok(response.is_stored)
    }
}
