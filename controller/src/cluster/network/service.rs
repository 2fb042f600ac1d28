//! Implements `PeerService`, which answers the other members.

use super::{
    peers::{STALL_TIMEOUT, within},
    protocol::{FRAME_MAX, PushHeader, Report, Request, TailRequest, decode, encode},
};
use crate::{
    blocking::blocking,
    catalog::{dump::DumpReader, durable},
    cluster::member::LocalMember,
    error::{Error, Result},
    raft::types::Vote,
    storage::objects::{Content, Object},
};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_core::{ErrorKind, Name, PackId, limits};
use holdfast_net::{server::PeerIdentity, status::to_status};
use holdfast_proto::v1::{
    PeerFrame,
    peer_service_server::{PeerService, PeerServiceServer},
};
use holdfast_repo::tail::TAIL_DIR;
use holdfast_store::{ObjectKind, ObjectName};
use serde_bytes::ByteBuf;
use std::{path::Path, sync::Arc, time::Duration};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tonic::{Response, Status, Streaming, service::Routes};

/// Timeout of the test connection to the leader.
const REACH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Service(Arc<LocalMember>);

pub(super) fn routes(member: Arc<LocalMember>) -> Routes {
    Routes::new(PeerServiceServer::new(Service(member)).max_decoding_message_size(FRAME_MAX))
}

#[tonic::async_trait]
impl PeerService for Service {
    type PullStream = BoxStream<'static, Result<PeerFrame, Status>>;

    async fn call(&self, request: tonic::Request<PeerFrame>) -> Result<Response<PeerFrame>, Status> {
        let decoded = decode(request.get_ref()).map_err(to_status)?;
        match (self.require_member(&request), decoded) {
            (Ok(()), decoded) => {
                let sender = PeerIdentity::of(&request)?.name.clone();
                respond(self.answer(&sender, decoded).await)
            }
            // A former member gets only the peer list, from which it learns of its removal. `sees_leader` keeps it from
            // campaigning.
            (Err(_), Request::Report) => respond(encode(&Report {
                directory: self.0.peers.directory(),
                sees_leader: true,
                ..Report::default()
            })),
            (Err(denied), _) => Err(denied),
        }
    }

    async fn push(
        &self,
        request: tonic::Request<Streaming<PeerFrame>>,
    ) -> Result<Response<PeerFrame>, Status> {
        self.require_member(&request)?;
        // Runs in its own task, so that temporary files are removed when the sender disconnects.
        let received = tokio::spawn(self.clone().receive(request.into_inner())).await;
        respond(received.map_err(unavailable).flatten())
    }

    async fn pull(&self, request: tonic::Request<PeerFrame>) -> Result<Response<Self::PullStream>, Status> {
        self.require_member(&request)?;
        respond(self.read(request.get_ref()).await.map(|bytes| {
            let frames: Vec<_> = bytes
                .chunks(limits::FRAME_LEN)
                .map(|part| PeerFrame {
                    payload: bytes.slice_ref(part),
                })
                .collect();
            stream::iter(frames).map(Ok).boxed()
        }))
    }
}

impl Service {
    fn require_member<T>(&self, request: &tonic::Request<T>) -> Result<(), Status> {
        if self.0.peers.is_retired(&PeerIdentity::of(request)?.name) {
            return Err(Status::permission_denied("this controller is no longer a member"));
        }
        Ok(())
    }

    async fn answer(&self, sender: &Name, request: Request) -> Result<PeerFrame> {
        let member = Arc::clone(&self.0);
        match request {
            Request::Report => encode(&member.report()),
            Request::RaiseLevel(level) => encode(&member.raise_level(level).await?),
            Request::Append(append) => encode(&member.append(append).await?),
            Request::Vote(vote) => encode(&member.catalog.raft().vote(vote).await.map_err(unavailable)?),
            Request::StoreRoot(root) => {
                let mut upload = member.copy.begin_write(root.bytes.len() as u64).await?;
                upload.write(root.bytes.into()).await?;
                let kind = ObjectKind::Root(root.vault, root.id);
                encode(&member.copy.finish_mirrored_write(kind, upload).await?)
            }
            Request::PrepareCa | Request::InstallCa(_) if member.is_witness() => Err(Error::conflict(
                "it is a witness and has no CA; add it with --witness",
            )),
            Request::PrepareCa => encode(&ByteBuf::from(
                blocking(move || member.credentials.request_ca()).await?,
            )),
            Request::InstallCa(grant) => encode(
                &blocking(move || {
                    member
                        .credentials
                        .install_ca(&member.name, grant)
                        .and_then(|()| member.refresh())
                })
                .await?,
            ),
            Request::ReachLeader(address) => {
                let connected = tokio::time::timeout(REACH_TIMEOUT, TcpStream::connect(address)).await;
                encode(&connected.map_err(unavailable)?.map(drop).map_err(unavailable)?)
            }
            Request::Verify { read_data } => {
                if !member.copy.state.lock().is_verified {
                    return Err(unavailable("it is still starting"));
                }
                encode(&member.copy.scan(move |_| read_data).await?)
            }
            Request::InstallSettingsKeys(keys) => encode(&member.accept_settings_keys(sender, keys).await?),
            Request::FindUnused(names) => encode(&member.find_unused(names).await?),
            Request::StreamTail(request) => self.answer_for_tail(request).await,
        }
    }

    async fn answer_for_tail(&self, request: TailRequest) -> Result<PeerFrame> {
        let copy = &self.0.copy;
        match request {
            TailRequest::List => encode(&copy.list_tails()),
            TailRequest::Has(wanted) => encode(&copy.has_tail(&wanted)?),
            TailRequest::Append {
                tenure,
                name,
                expected,
                frames,
            } => encode(&copy.append_to_tail(tenure, &name, expected, frames).await?),
            TailRequest::Fill { id, tenure, index } => match self.0.stream_mirror() {
                Ok(mirror) => encode(&mirror.fill(id, tenure, index).await?),
                Err(_) => encode(&false),
            },
        }
    }

    /// Reads the local bytes of a registered object, intact or not, or of an intact stream tail.
    async fn read(&self, request: &PeerFrame) -> Result<bytes::Bytes> {
        let copy = &self.0.copy;
        let name: String = decode(request)?;
        if let Some((TAIL_DIR, tail)) = name.split_once('/') {
            return copy.export_tail(tail).await;
        }
        let name: ObjectName = name.parse()?;
        let Some(object) = name
            .kind()
            .map(|kind| Object::find(&copy.view, kind))
            .transpose()?
            .flatten()
        else {
            return Err(unavailable(format!("{name} is not in this member's catalog")));
        };
        match object.read(&*copy.store).await? {
            Content::Intact(bytes) => Ok(bytes),
            Content::Damaged(bytes) => {
                // On the active member, queue a newly damaged pack for verification.
                if let ObjectKind::Pack(id) = object.kind
                    && self.0.is_active()
                    && !copy.is_known_corrupt(&object)?
                {
                    copy.index.suspect(id);
                }
                Ok(bytes)
            }
        }
    }

    /// Receives a pushed pack, stream tail or catalog snapshot. The first frame is the header.
    async fn receive(self, mut frames: Streaming<PeerFrame>) -> Result<PeerFrame> {
        match decode(&within(STALL_TIMEOUT, frames.message()).await?.unwrap_or_default())? {
            PushHeader::Pack { id, len } => encode(&self.receive_pack(id, len, frames).await?),
            PushHeader::StreamTail { tenure, copy } => {
                encode(&self.0.copy.replace_tail(tenure, copy, frames).await?)
            }
            PushHeader::Snapshot { vote } => {
                let path = self.0.machine.incoming_path();
                let installed = self.receive_snapshot(vote, &path, frames).await;
                if let Err(error) = &installed {
                    tracing::warn!(%error, "cannot install a catalog snapshot");
                }
                durable::remove(&path)?;
                installed
            }
        }
    }

    /// Receives and verifies a mirrored pack. A pack ends with the hash of all preceding bytes, which is also its ID.
    async fn receive_pack(&self, id: PackId, len: u64, mut frames: Streaming<PeerFrame>) -> Result<()> {
        let corrupt = || Error::corrupt(format!("pack {id}"), "the mirrored bytes do not match its hash");
        let mut upload = self.0.copy.begin_write(len).await?;
        let mut body_remaining = (len.min(limits::PACK_MAX as u64) as usize).saturating_sub(id.0.len());
        let (mut hasher, mut trailer) = (blake3::Hasher::new(), Vec::new());
        while let Some(PeerFrame { payload }) = within(STALL_TIMEOUT, frames.message()).await? {
            let (body, rest) = payload.split_at(body_remaining.min(payload.len()));
            if trailer.len() + rest.len() > id.0.len() {
                return Err(corrupt());
            }
            hasher.update(body);
            body_remaining -= body.len();
            trailer.extend_from_slice(rest);
            upload.write(payload).await?;
        }
        if trailer != id.0 || hasher.finalize() != id.0 {
            return Err(corrupt());
        }
        self.0
            .copy
            .finish_mirrored_write(ObjectKind::Pack(id), upload)
            .await
    }

    async fn receive_snapshot(
        &self,
        vote: Vote,
        path: &Path,
        mut frames: Streaming<PeerFrame>,
    ) -> Result<PeerFrame> {
        // A member whose log has forked from the leader's refuses the catalog snapshot before the download. The
        // snapshot's last Raft log entry is checked below.
        self.0.check_snapshot(vote, None).await?;
        let failed = |error| Error::io("write", path, error);
        let mut file = tokio::fs::File::create(path).await.map_err(failed)?;
        while let Some(frame) = within(STALL_TIMEOUT, frames.message()).await? {
            file.write_all(&frame.payload).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        let (machine, path) = (self.0.machine.clone(), path.to_owned());
        // Check the snapshot before accepting it. Otherwise the next start would install it.
        let received = path.clone();
        let last_entry = blocking(move || Ok(DumpReader::open(&received)?.header().applied.last)).await?;
        self.0.check_snapshot(vote, last_entry).await?;
        let snapshot = blocking(move || machine.accept(&path)).await?;
        encode(
            &self
                .0
                .catalog
                .raft()
                .install_full_snapshot(vote, snapshot)
                .await
                .map_err(unavailable)?,
        )
    }
}

fn unavailable(cause: impl ToString) -> Error {
    Error::refused(ErrorKind::Unavailable, cause.to_string())
}

pub(crate) fn respond<T>(outcome: Result<T>) -> Result<Response<T>, Status> {
    outcome.map(Response::new).map_err(to_status)
}
