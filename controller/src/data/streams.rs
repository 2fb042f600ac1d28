//! Implements `StreamService`, which appends frames to a journal's stream tail within a session, and reads stream
//! tails.
//!
//! A *frame* is an encrypted piece of a stream, such as WAL. The *stream tail* holds the newest frames on the
//! controllers until they are stored in a journal page. The agent that appends to a tail is its *writer*.

use super::{Data, access, respond, segment_order::FrameCheck, wire};
use crate::{
    catalog::{Queries as _, model::Session},
    cluster::StreamMirror,
    error::{Error, Result},
    storage::{key_epoch, replicas},
    stream_tail::{StreamTails, Version, WriterSlot, encoded_len, trim_now},
    wire::invalid,
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream::BoxStream};
use holdfast_core::{ErrorKind, Name, limits};
use holdfast_net::status::to_status;
use holdfast_proto::v1::{
    self as pb,
    stream_service_server::{StreamService, StreamServiceServer},
};
use holdfast_repo::{stream::Frame, tail::TailId};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Time for a writer to send its first request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A group commit accepts no more requests once it has this many bytes.
const GROUP_BYTES: u64 = 1 << 20;
/// Maximum number of acknowledgements queued for a writer that does not read them.
const RESPONSES_QUEUED: usize = 16;
/// How often an idle writer's session is checked.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an append waits for a full tail to be trimmed, and how often it polls.
const FULL_TAIL_TIMEOUT: Duration = Duration::from_secs(60);
const FULL_TAIL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The call is aborted if the reader accepts nothing for this long, to free its memory.
const READER_TIMEOUT: Duration = Duration::from_secs(60);
/// A response to a reader accepts no more frames once it has this many bytes.
const RESPONSE_BYTES: usize = 1 << 20;

/// The stream service. One instance exists per tenure of the leader.
#[derive(Clone)]
pub(crate) struct Streams {
    data: Data,
    mirror: Arc<StreamMirror>,
    stop: CancellationToken,
}

/// The state of one `AppendStream` call.
struct Appender {
    service: Streams,
    peer: access::Agent,
    session_ref: pb::SessionRef,
    session: Session,
    is_synchronous: bool,
    writer: WriterSlot,
    /// The version of the stream tail after the last append.
    version: Version,
    /// Set only for WAL streams.
    frame_check: Option<FrameCheck>,
    /// The sites of cluster members that the source's policy requires to hold each frame.
    required_sites: Vec<Name>,
    /// The key epoch of the last frame.
    key_epoch: Option<u32>,
    /// The Raft log index at which `session`, `required_sites` and `key_epoch` were checked.
    checked_index: Option<u64>,
    /// The journal's next page at that index, for a synchronous stream.
    next_page: u64,
    /// The number of frames acknowledged in this call.
    acknowledged: u64,
}

impl Streams {
    pub(crate) fn server(
        data: Data,
        mirror: Arc<StreamMirror>,
        stop: CancellationToken,
    ) -> StreamServiceServer<Self> {
        StreamServiceServer::new(Self { data, mirror, stop })
            .max_decoding_message_size(limits::MESSAGE_MAX)
            .max_encoding_message_size(limits::MESSAGE_MAX)
    }

    /// Reads the first request of an `AppendStream` call, and makes the caller the writer of the stream tail.
    async fn open(
        &self,
        peer: access::Agent,
        requests: &mut Streaming<pb::AppendStreamRequest>,
    ) -> Result<Appender> {
        let first = timeout(OPEN_TIMEOUT, requests.message()).await;
        let first =
            first.map_err(|_| Error::refused(ErrorKind::Timeout, "the first request did not arrive"))?;
        let first = first.map_err(interrupted)?.unwrap_or_default();
        let Some(session_ref) = first.session.filter(|_| first.frames.is_empty()) else {
            return Err(invalid(
                "the first request must specify a session and contain no frames",
            ));
        };
        let (catalog, tails) = (&self.data.parts.catalog, self.mirror.tails().await);
        let view = catalog.view();
        let session = self.data.writable_session(&peer, Some(&session_ref)).await?;
        let name = &session.source;
        let source = view.source(name)?;
        let source = source.ok_or_else(|| Error::not_found(format!("there is no source {name}")))?;
        let id = TailId {
            vault: session.vault,
            source: name.clone(),
            generation: source.generation().0,
        };
        // The tail of a source that is no longer followed can still be opened, to move its frames into a page.
        let may_append =
            session.is_journal && (source.is_followed() || tails.get(&id).is_some_and(|tail| tail.exists()));
        if !may_append {
            return Err(invalid(format!(
                "this session cannot append to a stream of {name}"
            )));
        }
        // Check the session again. A journal reset after the first check would have closed it, and `id` would then name
        // a journal generation that the session does not belong to.
        self.data.writable_session(&peer, Some(&session_ref)).await?;
        let sites = replicas::stream_sites(&view, name, first.is_synchronous)?;
        let writer = tails
            .entry(&id)?
            .take_writer(&peer.name, first.keeps_other_writer)?;
        trim_now(tails, &writer.tail, &view).await;
        let version = self.mirror.open(&writer, source.created_at, &sites).await?;
        let frame_check = source
            .postgres
            .is_some()
            .then(|| self.data.segment_order.writer(name, &peer.name));
        Ok(Appender {
            frame_check,
            service: self.clone(),
            peer,
            session_ref,
            session,
            is_synchronous: first.is_synchronous,
            writer,
            version,
            required_sites: sites,
            key_epoch: None,
            checked_index: None,
            next_page: 0,
            acknowledged: 0,
        })
    }

    /// Streams the frames of a source's stream tail to a reader.
    async fn read(
        &self,
        reader: &access::Reader,
        client: Option<&crate::catalog::Actor>,
        request: pb::ReadStreamTailRequest,
    ) -> Result<BoxStream<'static, Result<pb::ReadStreamTailResponse, Status>>> {
        let name = wire::source(request.source)?;
        // This confirms with a quorum that no other leader can have acknowledged anything.
        let (view, source) = self.data.readable_source(reader, &name).await?;
        let agent = view.agent(&name.agent)?.or(view.deleted_agent(&name.agent)?);
        let agent = agent.ok_or_else(|| Error::not_found(format!("there is no source {name}")))?;
        // Restores also ask for the tail of a source that has no journal.
        let object = source.journal.as_ref().map(|_| format!("{name} (journal)"));
        self.data.reads.admit(client, agent.vault, object).await?;
        let id = TailId {
            vault: agent.vault,
            source: name,
            generation: request.generation.unwrap_or(source.generation().0),
        };
        let tails = self.mirror.tails().await;
        // Ignore a tail left by a deleted source of the same name. A tail's `claim` is the creation time of its source.
        let tail = tails
            .get(&id)
            .filter(|tail| tail.state().claim.is_none_or(|claim| claim >= source.created_at));
        // Reserve memory for the frames until they have been sent.
        let memory = tails
            .readers
            .take(tail.as_ref().map_or(0, |tail| tail.bytes()))
            .await?;
        let (frames, problem) = match &tail {
            Some(tail) => self.mirror.read(tail).await?,
            None => (Vec::new(), None),
        };
        let response_template = pb::ReadStreamTailResponse {
            frames: Vec::new(),
            generation: id.generation,
            vault: Bytes::copy_from_slice(id.vault.as_bytes()),
            problem: problem.unwrap_or_default(),
        };
        let (sender, receiver) = mpsc::channel(1);
        let sending = tokio::spawn(async move {
            let (_memory, mut frames) = (memory, frames.into_iter());
            loop {
                let (mut response, mut len) = (response_template.clone(), 0);
                while len < RESPONSE_BYTES
                    && let Some(frame) = frames.next()
                {
                    len += frame.sealed.len();
                    response.frames.push(frame.to_bytes().into());
                }
                let is_sent = sender.send_timeout(Ok(response), READER_TIMEOUT).await.is_ok();
                if !is_sent || frames.as_slice().is_empty() {
                    return is_sent;
                }
            }
        });
        // An interrupted call must end with an error, so that it does not look complete.
        let final_error = sending.into_stream().filter_map(|is_complete| async move {
            let error = Error::refused(
                ErrorKind::Unavailable,
                "the read of the stream tail was interrupted",
            );
            (!matches!(is_complete, Ok(true))).then(|| Err(to_status(error)))
        });
        Ok(ReceiverStream::new(receiver).chain(final_error).boxed())
    }
}

impl Appender {
    /// Appends the writer's frames and acknowledges them, until the writer has sent its last request or has
    /// disconnected.
    async fn run(
        &mut self,
        mut requests: Streaming<pb::AppendStreamRequest>,
        responses: &mpsc::Sender<Result<pb::AppendStreamResponse, Status>>,
    ) -> Result<()> {
        let mut idle = tokio::time::interval(IDLE_CHECK_INTERVAL);
        idle.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while responses.send(Ok(self.response())).await.is_ok() {
            let mut frames = Vec::new();
            while frames.is_empty() {
                tokio::select! {
                    biased;
                    request = requests.message() => match request.map_err(interrupted)? {
                        Some(request) => {
                            decode(&request, &mut frames)?;
                        }
                        None => return Ok(()),
                    },
                    _ = idle.tick() => {
                        self.check_session().await?;
                    }
                }
            }
            // Group commit: all requests that arrived during the last sync share the next one.
            let (mut len, mut ended) = (encoded_len(&frames), None);
            while len < GROUP_BYTES && ended.is_none() {
                match requests.message().now_or_never() {
                    // Even an empty request counts, so that the loop ends.
                    Some(Ok(Some(request))) => len += decode(&request, &mut frames)?.max(1),
                    Some(Ok(None)) => ended = Some(Ok(())),
                    Some(Err(status)) => ended = Some(Err(interrupted(status))),
                    None => break,
                }
            }
            self.append(frames).await?;
            if let Some(ended) = ended {
                let _ = responses.send(Ok(self.response())).await;
                return ended;
            }
        }
        Ok(())
    }

    async fn append(&mut self, frames: Vec<Frame>) -> Result<()> {
        if !self.writer.tail.has_space_for(&frames) {
            self.wait_for_space(self.service.mirror.tails().await, &frames)
                .await?;
        }
        self.check_session().await?;
        for frame in &frames {
            let epoch = frame
                .epoch()
                .ok_or_else(|| invalid("a frame has an invalid header"))?;
            if self.key_epoch != Some(epoch) {
                key_epoch::check(&self.service.data.parts.catalog.view(), &self.session, epoch)?;
                self.key_epoch = Some(epoch);
            }
        }
        let view = self.service.data.parts.catalog.view();
        let _admitted = match &mut self.frame_check {
            Some(check) => check.admit(view, &self.writer.tail.id, &frames).await?,
            None => None,
        };
        let count = frames.len() as u64;
        let appended = self
            .service
            .mirror
            .append(&self.writer, self.version, frames, &self.required_sites);
        self.version = appended.await?;
        self.acknowledged += count;
        Ok(())
    }

    /// Checks the session's lease. If the catalog has changed, also checks the session and refreshes the cached values.
    ///
    /// The local catalog is sufficient: if it is outdated, this leader has been deposed, and the other members refuse
    /// its writes.
    async fn check_session(&mut self) -> Result<()> {
        let data = &self.service.data;
        let view = data.parts.catalog.view();
        let index = view.applied_index();
        if self.checked_index == Some(index) {
            return data.parts.leases.check(self.session.id);
        }
        self.session = data.writable_session(&self.peer, Some(&self.session_ref)).await?;
        self.required_sites = replicas::stream_sites(&view, &self.session.source, self.is_synchronous)?;
        self.key_epoch = None;
        self.checked_index = Some(index);
        if self.is_synchronous {
            // Commits wait while the rest of the tail is rewritten, so trim it before that rest grows.
            let journal = view
                .source(&self.session.source)?
                .and_then(|source| source.journal);
            let next_page = journal.map_or(0, |journal| journal.next_page);
            if std::mem::replace(&mut self.next_page, next_page) != next_page {
                self.service.mirror.tails().await.wake.notify_one();
            }
        }
        Ok(())
    }

    async fn wait_for_space(&self, tails: &StreamTails, frames: &[Frame]) -> Result<()> {
        let (tail, deadline) = (&self.writer.tail, Instant::now() + FULL_TAIL_TIMEOUT);
        while !tail.has_space_for(frames) {
            if Instant::now() >= deadline {
                return Err(Error::no_space(format!(
                    "the stream tail of {} is full ({} MiB), because its frames are not being stored in journal pages; see the \
                     agent's log",
                    tail.id.source,
                    tail.bytes() >> 20
                )));
            }
            tails.wake.notify_one();
            sleep(FULL_TAIL_POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn response(&self) -> pb::AppendStreamResponse {
        pb::AppendStreamResponse {
            acknowledged: self.acknowledged,
            now: self.service.data.parts.catalog.now(),
            generation: self.writer.tail.id.generation,
            tail_bytes: self.writer.tail.bytes(),
            tail_bytes_max: limits::STREAM_TAIL_MAX as u64,
        }
    }
}

#[tonic::async_trait]
impl StreamService for Streams {
    type AppendStreamStream = BoxStream<'static, Result<pb::AppendStreamResponse, Status>>;
    type ReadStreamTailStream = BoxStream<'static, Result<pb::ReadStreamTailResponse, Status>>;

    async fn append_stream(
        &self,
        request: Request<Streaming<pb::AppendStreamRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let (peer, mut requests) = (access::agent(&request)?, request.into_inner());
        let mut appender = respond(self.open(peer, &mut requests).await)?.into_inner();
        let (responses, receiver) = mpsc::channel(RESPONSES_QUEUED);
        let stop = self.stop.clone();
        let inactive_error = || Error::refused(ErrorKind::Unavailable, "this controller is no longer active");
        // Append in a separate task, so that a writer that stops reading responses does not keep a lock held.
        let appending = tokio::spawn(async move {
            // Cancelled when this writer loses its right to the tail.
            let revoked = appender.writer.fenced.clone();
            let outcome = tokio::select! {
                biased;
                outcome = appender.run(requests, &responses) => Some(outcome),
                () = revoked.cancelled() => None,
                () = stop.cancelled() => Some(Err(inactive_error())),
            };
            outcome.unwrap_or_else(|| Err(appender.writer.fenced_error()))
        });
        let final_error = appending.into_stream().filter_map(move |outcome| async move {
            let error = outcome.unwrap_or_else(|_| Err(inactive_error())).err()?;
            tracing::debug!(%error, "ended a stream");
            Some(Err(to_status(error)))
        });
        Ok(Response::new(
            ReceiverStream::new(receiver).chain(final_error).boxed(),
        ))
    }

    async fn read_stream_tail(
        &self,
        request: Request<pb::ReadStreamTailRequest>,
    ) -> Result<Response<Self::ReadStreamTailStream>, Status> {
        let reader = access::reader(&request)?;
        let client = super::reads::client(&request)?;
        respond(self.read(&reader, client.as_ref(), request.into_inner()).await)
    }
}

/// Appends the request's frames to `frames`, and returns their encoded size in a tail file.
fn decode(request: &pb::AppendStreamRequest, frames: &mut Vec<Frame>) -> Result<u64> {
    let first = frames.len();
    for bytes in &request.frames {
        frames.push(Frame::from_bytes(bytes).map_err(|error| invalid(error.to_string()))?);
    }
    Ok(encoded_len(&frames[first..]))
}

fn interrupted(status: Status) -> Error {
    let text = format!("the stream was interrupted: {}", status.message());
    Error::refused(ErrorKind::Unavailable, text)
}
