//! The RPCs through which an agent sends a pack to the controller, and the limit on each session's concurrent uploads.

use super::{Data, access, wire};
use crate::{
    error::{Error, Result},
    storage::ingest::Announced,
};
use futures::StreamExt as _;
use holdfast_core::{PackId, SessionId, limits};
use holdfast_net::status::from_status;
use holdfast_proto::v1 as pb;
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};
use tonic::{Status, Streaming};
use tracing::Instrument as _;

/// Maximum number of concurrent uploads per session: as many as an agent sends, plus as many abandoned ones that are
/// still running here.
const UPLOADS_PER_SESSION: usize = 2 * limits::UPLOADS_IN_FLIGHT;

impl Data {
    pub(super) async fn upload(
        &self,
        peer: access::Agent,
        mut frames: Streaming<pb::UploadFrame>,
    ) -> Result<pb::UploadResponse> {
        let missing_header = || Error::invalid("the first frame of an upload must be its header");
        let first = frames
            .message()
            .await
            .map_err(broken_stream)?
            .ok_or_else(missing_header)?;
        let Some(pb::upload_frame::Body::Header(header)) = first.body else {
            return Err(missing_header());
        };
        let session = self.writable_session(&peer, header.session.as_ref()).await?;
        let announced = Announced {
            pack: wire::id::<PackId>(&header.pack)?,
            len: header.len,
        };
        let slot = UploadSlot::take(&self.uploads, session.id)?;
        let ingest = Arc::clone(&self.parts.ingest);
        let frames = frames.map(|frame| match frame.map_err(broken_stream)?.body {
            Some(pb::upload_frame::Body::Data(data)) => Ok(data),
            _ => Err(Error::invalid("an upload frame contains no data")),
        });
        // Runs in its own task, so that a caller that disconnects after its last byte does not leave an unregistered
        // pack on disk.
        let task = tokio::spawn(
            async move {
                let _slot = slot;
                ingest.receive(&session, announced, header.offset, frames).await
            }
            .in_current_span(),
        );
        let already_there = task
            .await
            .map_err(|_| Error::Internal("an upload task failed".into()))??;
        if let Some(bucket) = self.primary_bucket()?.filter(|_| !already_there) {
            bucket.count_uploads(|totals| totals.relayed_bytes += announced.len);
        }
        Ok(pb::UploadResponse { already_there })
    }

    /// Returns how many bytes of a pack have arrived, so that an interrupted upload can resume.
    pub(super) async fn upload_state(
        &self,
        peer: &access::Agent,
        request: pb::GetUploadStateRequest,
    ) -> Result<pb::GetUploadStateResponse> {
        let session = self.writable_session(peer, request.session.as_ref()).await?;
        let announced = Announced {
            pack: wire::id::<PackId>(&request.pack)?,
            len: request.len,
        };
        let arrived = self.parts.ingest.arrived(&session, announced).await?;
        Ok(pb::GetUploadStateResponse { arrived })
    }
}

/// Converts the error of a client stream that failed or was closed.
pub(super) fn broken_stream(status: Status) -> Error {
    let fault = from_status(&status);
    Error::refused(fault.kind, format!("the upload was interrupted: {fault}"))
}

/// Counts one upload against its session's limit until it is dropped.
pub(super) struct UploadSlot {
    uploads: Arc<Mutex<HashMap<SessionId, usize>>>,
    session: SessionId,
}

impl UploadSlot {
    pub(super) fn take(uploads: &Arc<Mutex<HashMap<SessionId, usize>>>, session: SessionId) -> Result<Self> {
        let mut counts = uploads.lock();
        let count = counts.entry(session).or_insert(0);
        if *count >= UPLOADS_PER_SESSION {
            return Err(Error::Unavailable(format!(
                "this session is already uploading {UPLOADS_PER_SESSION} packs"
            )));
        }
        *count += 1;
        Ok(Self {
            uploads: Arc::clone(uploads),
            session,
        })
    }
}

impl Drop for UploadSlot {
    fn drop(&mut self) {
        let mut counts = self.uploads.lock();
        if let Some(count) = counts.get_mut(&self.session) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.session);
            }
        }
    }
}
