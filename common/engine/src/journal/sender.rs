//! Sends a stream's frames to the stream tail at the controllers, and reconnects after a change of leader or session.
//!
//! A *frame* is an encrypted batch of stream records. The controllers acknowledge frames in order, and keep them in the
//! *stream tail* until they are stored in a journal page.

use super::{
    buffer::FRAMES_IN_FLIGHT,
    resume,
    session::{Journal, Session, timed_out, within},
    shared::{Shared, WriterOptions},
};
use holdfast_core::{ErrorKind, Fault, Result, StreamRange, fault, limits::INTERRUPTION_MAX};
use holdfast_net::{
    client::{ConnectOptions, Connection, connect},
    retry::Backoff,
    status::from_status,
};
use holdfast_proto::v1::{AppendStreamRequest, AppendStreamResponse};
use holdfast_repo::stream::FrameCodec;
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// How long an asynchronous writer collects records for one frame.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// A request accepts no more frames once it has this many bytes.
const REQUEST_TARGET: usize = 2 << 20;
/// Timeout for a response. A controller whose stream tail is full waits 60 seconds before it reports that.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum pause between attempts to reconnect. It is short because synchronous commits are waiting.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// An `AppendStream` call whose first response has arrived, so the controllers now refuse the previous writer.
pub(super) struct AppendCall {
    pub session: Arc<Session>,
    /// A dedicated connection, because frames would queue behind packs on the session's connections.
    pub connection: Connection,
    requests: mpsc::Sender<AppendStreamRequest>,
    responses: Streaming<AppendStreamResponse>,
}

impl AppendCall {
    pub async fn open(journal: &Journal, options: WriterOptions) -> Result<Self> {
        match Self::open_once(journal, options).await {
            // The shared session had ended and is now abandoned, so the retry opens a new one.
            Err(error) if error.kind == ErrorKind::Fenced => Self::open_once(journal, options).await,
            opened => opened,
        }
    }

    async fn open_once(journal: &Journal, options: WriterOptions) -> Result<Self> {
        let session = journal.session(options.system_id).await?;
        let opened = within(
            RESPONSE_TIMEOUT,
            Self::open_in_session(journal, Arc::clone(&session), options),
        )
        .await;
        opened.inspect_err(|error| {
            if error.kind == ErrorKind::Fenced {
                session.abandon();
            }
        })
    }

    async fn open_in_session(
        journal: &Journal,
        session: Arc<Session>,
        options: WriterOptions,
    ) -> Result<Self> {
        let connect_options = ConnectOptions {
            delays_commits: options.is_synchronous,
            ..ConnectOptions::default()
        };
        let connection = connect(&journal.state.addresses, &journal.tls, &connect_options).await?;
        let (requests, queued) = mpsc::channel(FRAMES_IN_FLIGHT + 1);
        let first = AppendStreamRequest {
            session: Some(session.reference.clone()),
            is_synchronous: options.is_synchronous,
            keeps_other_writer: !options.take_over,
            frames: Vec::new(),
        };
        requests.try_send(first).map_err(fault::internal)?;
        let mut client = resume::stream_client(connection.clone());
        let call = client.append_stream(ReceiverStream::new(queued)).await;
        let mut responses = call.map_err(from_status)?.into_inner();
        let opened = responses
            .message()
            .await
            .map_err(from_status)?
            .ok_or_else(ended_early)?;
        journal.state.clock.observe(opened.now);
        Ok(Self {
            session,
            connection,
            requests,
            responses,
        })
    }
}

/// Sends frames until an error occurs that reconnecting does not resolve.
pub(super) async fn run(shared: &Shared, mut call: AppendCall) -> Result<Infallible> {
    let mut codec = shared.codec()?;
    let new_backoff = || Backoff::within(INTERRUPTION_MAX).at_most(PAUSE_MAX);
    let mut backoff = new_backoff();
    // Reconnect without `take_over`: a writer that another member of the source has replaced must not take the stream
    // back.
    let options = WriterOptions {
        take_over: false,
        ..shared.options
    };
    loop {
        let acknowledged_before = shared.buffer.lock().acknowledged();
        let opened_at = Instant::now();
        let Err(error) = send(shared, &mut call, &mut codec).await;
        drop(call);
        if error.kind == ErrorKind::Conflict {
            // Another writer has archived the segment that these frames belong to. Report a transient error, so that a
            // new writer is opened, which checks whether the archived WAL is the same.
            return Err(fault::unavailable(error.to_string()));
        }
        // A call that made progress or lasted long starts a new series of retries.
        let may_retry_immediately = shared.buffer.lock().acknowledged() > acknowledged_before
            || opened_at.elapsed() > RESPONSE_TIMEOUT;
        if may_retry_immediately {
            backoff = new_backoff();
        }
        let journal_end;
        (call, journal_end) = reconnect(shared, options, error, &mut backoff, may_retry_immediately).await?;
        shared.check_generation(call.session.generation)?;
        let last_time = shared.buffer.lock().last_time();
        if shared.journal.state.clock.is_wrong(last_time) {
            let text = "the controllers' date was corrected; resuming from the end of the journal";
            return Err(Fault::new(ErrorKind::Fenced, text));
        }
        let end_position = journal_end.map(|range| range.end_position());
        let can_resend = shared.buffer.lock().resend(end_position);
        if !can_resend {
            let text = "the journal changed while the stream was disconnected; resuming from its end";
            return Err(Fault::new(ErrorKind::Fenced, text));
        }
    }
}

/// Opens a new call after `error` has ended the previous one. Also returns the last range in the journal.
async fn reconnect(
    shared: &Shared,
    options: WriterOptions,
    mut error: Fault,
    backoff: &mut Backoff,
    mut may_retry_immediately: bool,
) -> Result<(AppendCall, Option<StreamRange>)> {
    loop {
        let can_retry = error.kind.is_transient() || error.kind == ErrorKind::Fenced;
        if !can_retry {
            return Err(error);
        }
        if may_retry_immediately {
            may_retry_immediately = false;
        } else if !backoff.pause().await {
            return Err(error);
        }
        let is_first_failure = shared
            .send_failures
            .failed(format!("cannot send the stream to the controllers: {error}"));
        if is_first_failure {
            tracing::info!(%error, source = %shared.journal.source, "the stream was interrupted; reconnecting");
        }
        let attempt = async {
            let call = AppendCall::open(&shared.journal, options).await?;
            let (connection, last_entry) = (call.connection.clone(), *shared.last_entry.lock());
            let journal_end = resume::end_after(&shared.journal, &connection, last_entry);
            Ok::<_, Fault>((call, within(RESPONSE_TIMEOUT, journal_end).await?))
        };
        match attempt.await {
            Ok(reopened) => return Ok(reopened),
            Err(next) => error = next,
        }
    }
}

/// Sends frames and records acknowledgements until the call ends.
async fn send(shared: &Shared, call: &mut AppendCall, codec: &mut FrameCodec) -> Result<Infallible> {
    let mut tick = tokio::time::interval(FLUSH_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut acknowledged, mut answered_at) = (0, Instant::now());
    // Whether to send a frame that is not full yet: always for a synchronous writer, and otherwise once per tick.
    let mut flush = true;
    loop {
        while let Some(request) = next_request(shared, codec, flush)? {
            // This never waits, because the channel holds more than `FRAMES_IN_FLIGHT` frames. If the channel is
            // closed, the response stream reports why.
            let _ = call.requests.send(request).await;
        }
        flush = shared.options.is_synchronous;
        tokio::select! {
            response = call.responses.message() => {
                let response = response.map_err(from_status)?.ok_or_else(ended_early)?;
                shared.journal.state.clock.observe(response.now);
                let (count, now) = (response.acknowledged.saturating_sub(acknowledged), shared.now());
                shared.buffer.lock().acknowledge(count, now)?;
                (acknowledged, answered_at) = (acknowledged + count, Instant::now());
                shared.announce_durable();
                shared.send_failures.succeeded();
            }
            () = shared.wake_sender.notified() => {}
            _ = tick.tick() => {
                flush = true;
                if !shared.buffer.lock().is_awaiting_acknowledgement() {
                    answered_at = Instant::now();
                    shared.send_failures.succeeded();
                } else if answered_at.elapsed() >= RESPONSE_TIMEOUT {
                    return Err(timed_out());
                }
            }
        }
    }
}

/// Seals the frames that are ready. Those in one request share one sync at the controllers.
fn next_request(shared: &Shared, codec: &mut FrameCodec, flush: bool) -> Result<Option<AppendStreamRequest>> {
    let mut request = AppendStreamRequest::default();
    let mut len = 0;
    while len < REQUEST_TARGET {
        let next = shared.buffer.lock().next_frame(flush);
        let Some(records) = next else { break };
        let frame = records.seal(codec)?.to_bytes();
        len += frame.len();
        request.frames.push(frame.into());
    }
    Ok((len > 0).then_some(request))
}

fn ended_early() -> Fault {
    Fault::new(ErrorKind::Unavailable, "the controller ended the stream")
}
