//! The interface through which a follower task appends its source's changes to the journal.
//!
//! A stream is a sequence of *records*. A record may carry a *cursor*: opaque bytes from which the follower task
//! resumes reading its source after a restart.

use super::{
    ArchivedFile, IncomingFile, pages,
    resume::{self, Resume},
    sender::{self, AppendCall},
    session::{Journal, WriterProgress, within},
    shared::{Shared, WriterOptions, WriterStatus},
};
use crate::config::Config;
use holdfast_core::{Fault, Name, Result, StreamPosition, UnixMillis, limits::STREAM_RECORD_MAX};
use std::{convert::Infallible, path::Path, sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

/// Maximum size of a record, in bytes.
pub const APPEND_MAX: usize = STREAM_RECORD_MAX;

/// Timeout for listing the journal and taking over its stream tail.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(300);

/// Appends records to the streams of one source. Cheap to clone.
///
/// Records are buffered during an interruption. Errors, other than those of [`Self::archive`], are final: the follower
/// must open a new writer and resume from the journal.
#[derive(Clone)]
pub struct StreamWriter {
    shared: Arc<Shared>,
    /// Stops the writer's tasks when the last clone is dropped.
    _tasks: Arc<DropGuard>,
}

impl StreamWriter {
    /// Opens a writer, which locks out the previous one and takes over its stream tail. Also returns where the journal
    /// ends.
    pub async fn open(
        journal: Arc<Journal>,
        options: WriterOptions,
        config: Arc<Config>,
        kind: Option<Name>,
    ) -> Result<(Self, Option<Resume>)> {
        let call = AppendCall::open(&journal, options).await?;
        let (generation, connection) = (call.session.generation, call.connection.clone());
        let shared = Arc::new(Shared::new(journal, generation, options, config, kind));
        let writer = Self {
            shared: Arc::clone(&shared),
            _tasks: Arc::new(shared.ended.clone().drop_guard()),
        };
        let sealer_shared = Arc::clone(&shared);
        spawn(&shared, async move { pages::run(&sealer_shared).await });
        let resume = within(ADOPT_TIMEOUT, resume::adopt(&shared, &connection)).await?;
        shared.announce_durable();
        *shared.journal.writer.lock() = Some(WriterProgress {
            durable: writer.durable(),
            ended: shared.ended.clone(),
        });
        let sender_shared = Arc::clone(&shared);
        spawn(&shared, async move { sender::run(&sender_shared, call).await });
        Ok((writer, resume))
    }

    /// Starts a new stream, or skips forward in the current one. The previous cursor is discarded.
    pub async fn switch(&self, position: StreamPosition, cursor: Option<&[u8]>) -> Result<()> {
        self.switch_at(self.now(), position, cursor).await
    }

    /// As [`Self::switch`], for a stream that is complete only up to an earlier time from [`Self::now`].
    pub async fn switch_at(
        &self,
        time: UnixMillis,
        position: StreamPosition,
        cursor: Option<&[u8]>,
    ) -> Result<()> {
        let cursor = cursor.unwrap_or_default();
        let switched = self
            .shared
            .wait_for(|buffer| (!buffer.is_full()).then(|| buffer.switch(position, time, cursor)));
        switched.await??;
        self.wake_sender();
        Ok(())
    }

    /// Appends a record with the current time and returns the new end. A cursor becomes durable together with the record.
    /// It waits while the buffer is full. A call that is cancelled has appended nothing.
    pub async fn append(&self, bytes: &[u8], cursor: Option<&[u8]>) -> Result<StreamPosition> {
        self.append_at(self.now(), bytes, cursor).await
    }

    /// As [`Self::append`], with a time from [`Self::now`]. A time before that of the previous record is raised to it.
    pub async fn append_at(
        &self,
        time: UnixMillis,
        bytes: &[u8],
        cursor: Option<&[u8]>,
    ) -> Result<StreamPosition> {
        let appended = self
            .shared
            .wait_for(|buffer| (!buffer.is_full()).then(|| buffer.append(time, bytes, cursor)));
        let end = appended.await??;
        self.wake_sender();
        Ok(end)
    }

    /// As [`Self::append_at`], for `len` bytes that an [`IncomingFile`] has compressed. They are sent by
    /// [`Self::send_now`], or after a short time.
    pub async fn append_compressed(
        &self,
        time: UnixMillis,
        len: usize,
        mut compressed: Vec<u8>,
        cursor: &[u8],
    ) -> Result<()> {
        let appended = self.shared.wait_for(|buffer| {
            (!buffer.is_full())
                .then(|| buffer.append_compressed(time, len, std::mem::take(&mut compressed), cursor))
        });
        appended.await?
    }

    /// Sends everything appended so far, without waiting for more.
    pub fn send_now(&self) {
        self.shared.buffer.lock().close_frame();
        self.wake_sender();
    }

    /// The bytes of memory that the records occupy until a page or an archived file has them.
    pub fn held_len(&self) -> usize {
        self.shared.buffer.lock().held_len()
    }

    /// Prepares to receive files of `len` bytes for [`Self::archive`]. `dir` receives temporary files.
    pub fn incoming_file(&self, dir: &Path, len: u64) -> Result<IncomingFile> {
        IncomingFile::new(&self.shared.wal_sealing(), dir, len)
    }

    /// Changes the cursor without appending any bytes.
    pub async fn set_cursor(&self, cursor: &[u8]) -> Result<()> {
        self.append(&[], Some(cursor)).await.map(drop)
    }

    /// Records that the stream is complete up to now. It is skipped if the buffer is full or no stream was started.
    pub fn heartbeat(&self) {
        self.heartbeat_at(self.now());
    }

    /// As [`Self::heartbeat`], up to a time from [`Self::now`].
    pub fn heartbeat_at(&self, time: UnixMillis) {
        let mut buffer = self.shared.buffer.lock();
        let is_added = !buffer.is_full() && buffer.end().is_some() && buffer.append(time, &[], None).is_ok();
        drop(buffer);
        if is_added {
            self.wake_sender();
        }
    }

    /// The current time on the controllers' clock.
    pub fn now(&self) -> UnixMillis {
        self.shared.now()
    }

    /// The end of the appended records.
    pub fn position(&self) -> Option<StreamPosition> {
        self.shared.buffer.lock().end()
    }

    /// Subscribes to the end of the records that the controllers have acknowledged.
    pub fn durable(&self) -> watch::Receiver<Option<StreamPosition>> {
        self.shared.durable.subscribe()
    }

    /// Waits until everything appended so far is durable.
    pub async fn flush(&self) -> Result<()> {
        let frame_count = self.shared.buffer.lock().close_frame();
        self.wake_sender();
        self.shared
            .wait_for(|buffer| (buffer.acknowledged() >= frame_count).then_some(()))
            .await
    }

    /// Waits until the writer has failed or was closed.
    pub async fn failed(&self) -> Fault {
        self.shared.ended.cancelled().await;
        self.shared.failure()
    }

    /// Archives finished WAL files in one page, bypassing the spool, and discards the buffered records that they cover.
    ///
    /// # Errors
    /// `Conflict` if the journal has different content under a name, or the reason why the files could not be stored.
    pub async fn archive(&self, files: Vec<ArchivedFile>) -> Result<()> {
        // Flush first, because the controllers refuse frames inside a segment that is already stored.
        self.flush().await?;
        let covered = Vec::from_iter(files.iter().filter_map(|file| file.covers));
        pages::archive(&self.shared, files).await?;
        for range in covered {
            self.shared.buffer.lock().cover(range);
        }
        self.shared.progress.notify_waiters();
        Ok(())
    }

    /// Flushes, seals the remaining records into a page, and disconnects.
    pub async fn close(&self) -> Result<()> {
        self.flush().await?;
        self.shared.buffer.lock().begin_closing();
        self.shared.wake_sealer.notify_one();
        self.shared
            .wait_for(|buffer| buffer.is_sealed().then_some(()))
            .await?;
        self.disconnect();
        Ok(())
    }

    /// Ends the writer at once. Acknowledged records remain in the stream tail.
    pub(crate) fn disconnect(&self) {
        self.shared.ended.cancel();
    }

    pub fn is_open(&self) -> bool {
        !self.shared.ended.is_cancelled()
    }

    pub(crate) fn status(&self) -> WriterStatus {
        self.shared.status()
    }

    fn wake_sender(&self) {
        if self.shared.options.is_synchronous || self.shared.buffer.lock().has_unsent_frame() {
            self.shared.wake_sender.notify_one();
        }
    }
}

/// Runs one of the writer's tasks. The writer and the task end together, even if the task panics.
fn spawn(shared: &Arc<Shared>, task: impl Future<Output = Result<Infallible>> + Send + 'static) {
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        let _end = shared.ended.clone().drop_guard();
        tokio::select! {
            biased;
            () = shared.ended.cancelled() => {}
            ended = task => {
                let Err(error) = ended;
                shared.fail(&error);
            }
        }
    });
}
