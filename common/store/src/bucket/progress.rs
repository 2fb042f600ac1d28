//! Detects a request that makes no progress, however large its body is.

use bytes::Bytes;
use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use std::{
    convert::Infallible,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    sync::{self, Notify},
    time::{Instant, timeout_at},
};

/// Progress is recorded each time the connection accepts this many bytes.
const FRAME_LEN: usize = 64 * 1024;
/// Bytes that may still be in socket buffers after the connection has accepted them.
const BUFFERED_MAX: usize = 4 << 20;
/// The slowest supported upload, in bytes per second.
const UPLOAD_RATE_MIN: usize = 16 * 1024;

/// Watches one attempt at a request.
pub(super) struct Watchdog {
    started: Instant,
    progressed: Arc<Mutex<Instant>>,
    /// The time that the slowest link needs to empty the buffers.
    drain_max: Duration,
}

impl Watchdog {
    /// Returns a watchdog, and the body to send in place of `bytes`, which reports its progress to the watchdog.
    pub fn new(bytes: Bytes) -> (Self, reqwest::Body) {
        if bytes.len() <= FRAME_LEN {
            return (Self::start(bytes.len()), bytes.into());
        }
        Self::of_stream(bytes.len(), stream::iter([bytes]))
    }

    /// Like [`Self::new`], for a body of `len` bytes that becomes available in pieces.
    pub fn of_stream(
        len: usize,
        pieces: impl Stream<Item = Bytes> + Send + 'static,
    ) -> (Self, reqwest::Body) {
        let watchdog = Self::start(len);
        let body = WatchedBody {
            piece: Bytes::new(),
            pieces: Mutex::new(pieces.boxed()),
            remaining: len,
            progressed: Arc::clone(&watchdog.progressed),
        };
        (watchdog, reqwest::Body::wrap(body))
    }

    fn start(len: usize) -> Self {
        let started = Instant::now();
        Self {
            started,
            progressed: Arc::new(Mutex::new(started)),
            drain_max: Duration::from_secs((len.min(BUFFERED_MAX) / UPLOAD_RATE_MIN) as u64),
        }
    }

    /// Waits for the response, or returns `None` after `idle` without progress. The draining of socket buffers cannot
    /// be observed, so extra time is allowed if the link has been slow or earlier attempts timed out. `timeouts` is the
    /// number of such attempts.
    pub async fn wait<T>(
        &self,
        idle: Duration,
        timeouts: u32,
        response: impl Future<Output = T>,
    ) -> Option<T> {
        let deadline = || {
            let progressed = *self.progressed.lock();
            let extra = (progressed - self.started).max(idle * timeouts);
            progressed + idle + extra.min(self.drain_max)
        };
        let mut response = pin!(response);
        loop {
            match timeout_at(deadline(), &mut response).await {
                Ok(response) => return Some(response),
                Err(_) if deadline() <= Instant::now() => return None,
                // Progress has moved the deadline.
                Err(_) => {}
            }
        }
    }
}

/// Lets the uploads that have timed out continue one at a time. A [`Watchdog`] allows the time that one upload needs,
/// so uploads that share a slow link would otherwise all time out again.
#[derive(Default)]
pub(super) struct RetryQueue {
    turn: sync::Mutex<()>,
    released: Notify,
}

impl RetryQueue {
    /// Waits for the turn, or returns `None` after [`Self::release_all`].
    pub async fn wait(&self) -> Option<sync::MutexGuard<'_, ()>> {
        tokio::select! {
            biased;
            () = self.released.notified() => None,
            turn = self.turn.lock() => Some(turn),
        }
    }

    /// Ends all waits, so that the uploads do not sit out an outage one after the other.
    pub fn release_all(&self) {
        self.released.notify_waiters();
    }
}

struct WatchedBody {
    /// The unsent part of the current piece.
    piece: Bytes,
    /// The mutex only makes the body `Sync`, which `reqwest` requires.
    pieces: Mutex<BoxStream<'static, Bytes>>,
    remaining: usize,
    progressed: Arc<Mutex<Instant>>,
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        *self.progressed.lock() = Instant::now();
        while self.piece.is_empty() && self.remaining > 0 {
            match ready!(self.pieces.get_mut().poll_next_unpin(context)) {
                Some(piece) => self.piece = piece,
                None => self.remaining = 0,
            }
        }
        let len = self.piece.len().min(self.remaining).min(FRAME_LEN);
        self.remaining -= len;
        Poll::Ready((len > 0).then(|| Ok(Frame::data(self.piece.split_to(len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::future::{pending, poll_fn};

    #[test]
    fn timed_out_uploads_take_turns_until_one_gives_up() {
        let queue = RetryQueue::default();
        let first = queue.wait().now_or_never().unwrap();
        let (mut second, mut third) = (pin!(queue.wait()), pin!(queue.wait()));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        drop(first);
        let turn = second.now_or_never().unwrap();
        assert!(turn.is_some() && third.as_mut().now_or_never().is_none());
        queue.release_all();
        assert!(third.now_or_never().unwrap().is_none());
    }

    #[tokio::test]
    async fn a_large_upload_times_out_once_it_stops_progressing() {
        let (watchdog, mut body) = Watchdog::new(vec![0; 16 << 20].into());
        let mut sent = 0;
        while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
            sent += frame.unwrap().into_data().unwrap().len();
        }
        assert_eq!(sent, 16 << 20);
        assert!(*watchdog.progressed.lock() > watchdog.started);
        let idle = Duration::from_millis(10);
        assert_eq!(watchdog.wait(idle, 0, pending::<()>()).await, None);
        assert_eq!(watchdog.wait(idle, 0, async { 1 }).await, Some(1));
    }
}
