//! Abandons a connection to a controller that has stopped responding while another one responds.
//!
//! Silence alone proves nothing, because the link may be slow. It only starts a probe, which decides.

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

/// Silence before the first probe. Cluster members send keepalive pings more often than this.
const SILENCE: Duration = Duration::from_secs(3);

/// Resolves to true if the connection should be abandoned.
pub(super) type Probe = Pin<Box<dyn Future<Output = bool> + Send>>;

/// A stream whose blocked reads and writes fail once a probe has decided against it. Reads also fail once the
/// client has seen a newer generation.
pub(super) struct Watched<S> {
    stream: S,
    is_superseded: Box<dyn Fn() -> bool + Send>,
    start_probe: Box<dyn Fn() -> Probe + Send>,
    probe: Option<Probe>,
    read_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl<S> Watched<S> {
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
            read_at: Instant::now(),
            timer: Box::pin(tokio::time::sleep(SILENCE)),
        }
    }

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

    fn poll_abandoned(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let silent_for = self.read_at.elapsed();
            if silent_for >= SILENCE {
                let is_abandoned = ready!(self.probe.get_or_insert_with(&self.start_probe).as_mut().poll(cx));
                self.probe = None;
                if is_abandoned {
                    return Poll::Ready(());
                }
                // Probes become rarer while the silence lasts.
                self.timer.as_mut().reset(Instant::now() + silent_for);
            } else {
                self.timer.as_mut().reset(self.read_at + SILENCE);
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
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
            (self.read_at, self.probe) = (Instant::now(), None);
        }
        self.or_abandoned(cx, read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.or_abandoned(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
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
