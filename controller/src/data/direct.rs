//! The RPCs of direct uploads, in which an agent sends a pack to the primary bucket through a signed URL.

use super::{Data, access, uploads::UploadSlot, wire};
use crate::{
    catalog::primary::is_bucket,
    error::{Error, Result},
    storage::{ingest::Announced, primary::Bucket},
};
use holdfast_proto::v1 as pb;
use tracing::Instrument as _;

impl Data {
    /// Lets clients transfer packs directly while `bucket` is the primary store and offers that.
    pub(crate) fn with_bucket(self, bucket: Bucket) -> Self {
        Self {
            bucket: Some(bucket),
            ..self
        }
    }

    /// Whether an agent should ask for signed uploads.
    pub(super) fn offers_direct_uploads(&self) -> bool {
        self.bucket.as_ref().is_some_and(Bucket::has_direct_transfers)
    }

    /// The bucket, if it is the primary store.
    pub(super) fn primary_bucket(&self) -> Result<Option<&Bucket>> {
        let is_bucket = is_bucket(&self.parts.catalog.view())?;
        Ok(self.bucket.as_ref().filter(|_| is_bucket))
    }

    pub(super) async fn sign_direct_upload(
        &self,
        peer: &access::Agent,
        request: pb::SignUploadRequest,
    ) -> Result<pb::SignUploadResponse> {
        let session = self.writable_session(peer, request.session.as_ref()).await?;
        let (pack, len) = (wire::id(&request.pack)?, request.len);
        let checksum = <[u8; 16]>::try_from(&request.md5[..])
            .map_err(|_| Error::invalid("an MD5 checksum must have 16 bytes"))?;
        let (ingest, announced) = (&self.parts.ingest, Announced { pack, len });
        let signed = match self.primary_bucket()? {
            Some(bucket) if ingest.admits_direct(&session, announced, &request.head).await? => {
                bucket.sign_upload(pack, len, checksum).await?
            }
            _ => None,
        };
        let response = signed.map(|signed| pb::SignUploadResponse {
            url: signed.url,
            headers: signed.headers,
            ca: signed.ca,
        });
        Ok(response.unwrap_or_default())
    }

    pub(super) async fn register_direct_upload(
        &self,
        peer: &access::Agent,
        request: pb::RegisterUploadRequest,
    ) -> Result<pb::RegisterUploadResponse> {
        let session = self.writable_session(peer, request.session.as_ref()).await?;
        let (pack, len) = (wire::id(&request.pack)?, request.len);
        let Some(bucket) = self.primary_bucket()?.cloned() else {
            return Ok(pb::RegisterUploadResponse { is_stored: false });
        };
        let (slot, this) = (UploadSlot::take(&self.uploads, session.id)?, self.clone());
        // Runs in its own task, so that a registered pack is indexed even if the caller disconnects.
        let task = async move {
            let (_slot, ingest) = (slot, &this.parts.ingest);
            let is_stored = ingest
                .register_direct(&session, Announced { pack, len }, &bucket)
                .await?;
            if is_stored {
                bucket.count_uploads(|totals| totals.direct_bytes += len);
            }
            Ok(pb::RegisterUploadResponse { is_stored })
        };
        tokio::spawn(task.in_current_span())
            .await
            .map_err(|_| Error::Internal("an upload task failed".into()))?
    }
}
