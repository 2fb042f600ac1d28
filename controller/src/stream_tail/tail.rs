//! A stream tail as shared between tasks: its locks, its last known state, and its writer.

use super::{
    file::{Reserve, TailLog},
    state::{TailState, TailSummary, Version},
};
use crate::{
    blocking::blocking,
    error::{Error, Result},
};
use holdfast_core::{ErrorKind, Name};
use holdfast_net::server::has_own_thread;
use holdfast_repo::{stream::Frame, tail::TailId};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(crate) struct Tail {
    pub id: TailId,
    /// Held while an append or a replacement is in progress on any member, so that all apply them in the same order.
    pub order: tokio::sync::Mutex<()>,
    /// Held during disk I/O.
    log: Mutex<TailLog>,
    /// A copy of the log's state that is available during disk I/O.
    state: Mutex<TailState>,
    /// The agent that opened the tail last. The token is cancelled once it may no longer append.
    writer: Mutex<Option<(Name, CancellationToken)>>,
}

/// The right to append, until another writer takes it.
pub(crate) struct WriterSlot {
    pub tail: Arc<Tail>,
    pub fenced: CancellationToken,
}

impl Tail {
    pub(super) fn new(id: TailId, log: TailLog) -> Arc<Self> {
        Arc::new(Self {
            id,
            order: tokio::sync::Mutex::default(),
            state: Mutex::new(log.state().clone()),
            log: Mutex::new(log),
            writer: Mutex::default(),
        })
    }

    /// Runs an operation on the file. It completes even if the caller is cancelled.
    pub(crate) async fn with_log<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut TailLog) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let this = Arc::clone(self);
        blocking(move || this.run(work)).await
    }

    /// Appends frames as [`TailLog::append`] does. A synchronous stream does so on its own thread, which saves two
    /// switches between threads for each commit.
    pub(crate) async fn append(
        self: &Arc<Self>,
        expected: Version,
        frames: Vec<Frame>,
        reserve: Reserve,
    ) -> Result<bool> {
        let append = move |log: &mut TailLog| log.append(expected, &frames, reserve);
        if has_own_thread() {
            self.run(append)
        } else {
            self.with_log(append).await
        }
    }

    fn run<T>(&self, work: impl FnOnce(&mut TailLog) -> Result<T>) -> Result<T> {
        let mut log = self.log.lock();
        let outcome = work(&mut log);
        self.state.lock().clone_from(log.state());
        outcome
    }

    pub(crate) fn state(&self) -> TailState {
        self.state.lock().clone()
    }

    pub(crate) fn version(&self) -> Version {
        self.state.lock().version
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.state.lock().bytes
    }

    pub(crate) fn exists(&self) -> bool {
        self.state.lock().exists
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.state.lock().is_damaged
    }

    pub(crate) fn has_space_for(&self, frames: &[Frame]) -> bool {
        self.state.lock().has_space_for(frames)
    }

    pub(super) fn summary(&self) -> Option<TailSummary> {
        let state = Some(self.state()).filter(|state| state.exists)?;
        let writer = self.writer.lock();
        Some(TailSummary {
            bytes: state.bytes,
            last_time: state
                .ranges
                .iter()
                .map(|range| range.last_time)
                .max()
                .unwrap_or(0),
            has_writer: writer.as_ref().is_some_and(|(_, fenced)| !fenced.is_cancelled()),
            problem: state.problem(),
            ranges: state.ranges,
        })
    }

    /// Makes `agent` the writer, and fences the previous one. With `fail_if_busy`, it fails instead if another agent is
    /// still writing.
    pub(crate) fn take_writer(self: &Arc<Self>, agent: &Name, fail_if_busy: bool) -> Result<WriterSlot> {
        let mut writer = self.writer.lock();
        if let Some((other, fenced)) = writer.as_ref() {
            if fail_if_busy && other != agent && !fenced.is_cancelled() {
                let text = format!("agent {other} is already streaming {}", self.id.source);
                return Err(Error::conflict(text));
            }
            fenced.cancel();
        }
        let fenced = CancellationToken::new();
        *writer = Some((agent.clone(), fenced.clone()));
        Ok(WriterSlot {
            tail: Arc::clone(self),
            fenced,
        })
    }
}

impl WriterSlot {
    pub(crate) fn check(&self) -> Result<()> {
        if self.fenced.is_cancelled() {
            return Err(self.fenced_error());
        }
        Ok(())
    }

    pub(crate) fn fenced_error(&self) -> Error {
        let text = format!("another writer has opened the stream of {}", self.tail.id.source);
        Error::refused(ErrorKind::Fenced, text)
    }
}

impl Drop for WriterSlot {
    fn drop(&mut self) {
        self.fenced.cancel();
    }
}
