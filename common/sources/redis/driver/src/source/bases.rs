//! State that a Redis follower shares with the source's backups, so that they can determine whether a snapshot is a
//! *base*: a starting point for replaying the stream.

use holdfast_core::{StreamId, StreamPosition, UnixMillis};
use holdfast_redis::{
    RedisError, ServerVersion,
    history::{History, Rollback},
    manifest::Position,
};
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// How long a backup waits for the follower to attach, and later for the journal to reach the snapshot.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Bases {
    /// The stream's history. It is updated before any byte is appended under a new replication ID.
    history: Mutex<Option<History>>,
    /// The position up to which the stream is durable on the controllers.
    durable: watch::Receiver<Option<StreamPosition>>,
    is_attached: AtomicBool,
    /// Set if the last snapshot did not become a base. The stream may then have no base, so another backup is needed.
    needs_base: AtomicBool,
}

impl Bases {
    pub fn new(history: Option<History>, durable: watch::Receiver<Option<StreamPosition>>) -> Self {
        Self {
            history: Mutex::new(history),
            durable,
            is_attached: AtomicBool::new(false),
            needs_base: AtomicBool::new(false),
        }
    }

    pub fn mark_attached(&self, history: &History) {
        *self.history.lock() = Some(history.clone());
        self.is_attached.store(true, Ordering::SeqCst);
    }

    pub fn mark_detached(&self) {
        self.is_attached.store(false, Ordering::SeqCst);
    }

    pub fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::SeqCst)
    }

    /// Records the server's current number of keys, which decides whether it still counts as emptied.
    pub fn record_keys(&self, keys: u64, now: UnixMillis) {
        if let Some(history) = self.history.lock().as_mut() {
            history.record_keys(keys, now);
        }
    }

    /// The rollback that removed most keys, unless the server has regained them.
    pub fn emptied(&self) -> Option<Rollback> {
        self.history.lock().as_ref()?.emptied
    }

    /// Whether a snapshot has failed to become a base since the last call.
    pub fn take_backup_request(&self) -> bool {
        self.needs_base.swap(false, Ordering::SeqCst)
    }

    /// Waits until the journal durably contains the snapshot's `position`, and returns the ID of the stream that
    /// contains it. Until then, a failover could still discard commands that the snapshot contains. Returns `None`
    /// after [`WAIT_MAX`], in which case the snapshot is not a base.
    ///
    /// A restore selects its server program by the snapshot's `server` version, so that version must support the
    /// stream's commands.
    pub fn locate(
        &self,
        position: &Position,
        server: ServerVersion,
        cancel: &AtomicBool,
    ) -> Result<Option<StreamId>, RedisError> {
        let stream = wait_for(cancel, || {
            let durable = (*self.durable.borrow())?;
            let history = self.history.lock();
            let is_base = history.as_ref().is_some_and(|history| {
                history.stream == durable.stream
                    && history
                        .server
                        .is_none_or(|followed| server.has_commands_of(followed))
                    && history.contains(&position.id, position.offset)
            });
            (is_base && durable.offset >= position.offset).then_some(durable.stream)
        })?;
        self.needs_base.store(stream.is_none(), Ordering::SeqCst);
        Ok(stream)
    }
}

/// Blocks until `poll` returns a value, for at most [`WAIT_MAX`].
pub(super) fn wait_for<T>(
    cancel: &AtomicBool,
    mut poll: impl FnMut() -> Option<T>,
) -> Result<Option<T>, RedisError> {
    let started = Instant::now();
    loop {
        let found = poll();
        if found.is_some() || started.elapsed() >= WAIT_MAX {
            return Ok(found);
        }
        if cancel.load(Ordering::Relaxed) {
            return Err(RedisError::cancelled());
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}
