//! Abandons a connection to a controller that has stopped responding while another one responds.
//!
//! Silence alone proves nothing, because the link may be slow. It only starts a *probe*, which opens new connections
//! to find out whether this one is dead (see `probe.rs`).

use super::MEMBER_PING_INTERVAL;
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep},
};

/// Duration of silence before the first probe. Cluster members send keepalive pings more often than this.
const SILENCE_BEFORE_PROBE: Duration = Duration::from_secs(3);
/// Writing more bytes than this without a reply counts as an upload. A server that is receiving one sends no pings.
const SMALL_WRITE_MAX: usize = 4096;
/// How long an upload may take to leave the buffers of a slow link.
const DRAIN_TIME: Duration = Duration::from_secs(30);

/// The result of a probe.
pub(super) enum Verdict {
    Keep,
    Abandon,
    /// Abandon the connection unless the client has been sending data. The server is running, and would have sent a
    /// ping over an idle connection.
    AbandonIfIdle,
}

pub(super) type Probe = Pin<Box<dyn Future<Output = Verdict> + Send>>;

/// A stream whose blocked reads and writes fail once a probe has decided against it. Reads also fail once the
/// client has seen a newer cluster generation, which means that a forced failover has replaced the controller.
pub(super) struct WatchedStream<S> {
    stream: S,
    is_superseded: Box<dyn Fn() -> bool + Send>,
    start_probe: Box<dyn Fn() -> Probe + Send>,
    /// The running probe, and when it started.
    probe: Option<(Probe, Instant)>,
    written_at: Instant,
    read_at: Instant,
    /// Bytes written since the last read.
    unanswered_bytes: usize,
    /// When `unanswered_bytes` last exceeded [`SMALL_WRITE_MAX`].
    uploaded_at: Option<Instant>,
    /// Fires when the connection is next checked for silence.
    timer: Pin<Box<Sleep>>,
}

impl<S> WatchedStream<S> {
    pub(super) fn new(
        stream: S,
        is_superseded: impl Fn() -> bool + Send + 'static,
        start_probe: impl Fn() -> Probe + Send + 'static,
    ) -> Self {
        Self {
            stream,
            is_superseded: Box::new(is_superseded),
            start_probe: Box::new(start_probe),
            probe: None,
            written_at: Instant::now(),
            read_at: Instant::now(),
            unanswered_bytes: 0,
            uploaded_at: None,
            timer: Box::pin(tokio::time::sleep(SILENCE_BEFORE_PROBE)),
        }
    }

    /// Records a write. One that blocks counts as an upload, because the send buffer is full.
    fn note_write(&mut self, written: &Poll<io::Result<usize>>) {
        self.written_at = Instant::now();
        if let Poll::Ready(Ok(len)) = written {
            self.unanswered_bytes = self.unanswered_bytes.saturating_add(*len);
        }
        if written.is_pending() || self.unanswered_bytes > SMALL_WRITE_MAX {
            self.uploaded_at = Some(Instant::now());
        }
    }

    /// Returns `io` if it is ready, and otherwise an error as soon as a probe abandons the connection.
    fn or_abandoned<T>(&mut self, cx: &mut Context<'_>, io: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if io.is_ready() {
            return io;
        }
        self.poll_abandoned(cx).map(|()| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the controller stopped responding",
            ))
        })
    }

    /// Runs probes while the connection is silent. Becomes ready when the connection should be abandoned.
    fn poll_abandoned(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let silent_for = self.read_at.elapsed();
            if silent_for >= SILENCE_BEFORE_PROBE {
                let (probe, started_at) = self
                    .probe
                    .get_or_insert_with(|| ((self.start_probe)(), Instant::now()));
                let is_abandoned = match ready!(probe.as_mut().poll(cx)) {
                    Verdict::Keep => false,
                    Verdict::Abandon => true,
                    Verdict::AbandonIfIdle => {
                        // Idle means that a ping was due before the probe started, and that no upload can still be in
                        // transit.
                        self.written_at + MEMBER_PING_INTERVAL <= *started_at
                            && self.uploaded_at.is_none_or(|at| at.elapsed() > DRAIN_TIME)
                    }
                };
                self.probe = None;
                if is_abandoned {
                    return Poll::Ready(());
                }
                // Probes become rarer while the silence lasts.
                self.timer.as_mut().reset(Instant::now() + silent_for);
            } else {
                self.timer.as_mut().reset(self.read_at + SILENCE_BEFORE_PROBE);
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if (self.is_superseded)() {
            let text = "a forced failover has replaced this controller";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, text)));
        }
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if read.is_ready() {
            // The silence has ended, so cancel any running probe.
            self.read_at = Instant::now();
            self.probe = None;
            self.unanswered_bytes = 0;
        }
        self.or_abandoned(cx, read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WatchedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.note_write(&written);
        self.or_abandoned(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.note_write(&written);
        self.or_abandoned(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.or_abandoned(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
