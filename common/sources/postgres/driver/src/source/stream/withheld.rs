//! WAL that an asynchronous stream has received but not appended, because its segment is about to be finished.
//!
//! If the server finishes the segment in time, only the file is stored, which saves compressing and sending it twice.
//! Otherwise the WAL is appended from the segment file. It is not confirmed before either has happened.

use super::{pacing::FAST_SEGMENT_MS, segment_file::SegmentFile};
use holdfast_core::{Clock as _, Result, SystemClock, UnixMillis};
use holdfast_engine::journal::{APPEND_MAX, StreamWriter};
use holdfast_postgres::Lsn;
use std::time::Duration;
use tokio::time::Instant;

/// The WAL from `start` to the end of the segment file.
pub(super) struct Withheld {
    start: Lsn,
    /// Has hashed the segment up to `start`.
    hasher: Box<blake3::Hasher>,
    /// The time of the stream's last record.
    appended_at: UnixMillis,
    /// When the WAL must be appended.
    pub deadline: Instant,
    /// When the server sent the newest part.
    pub sent_at: UnixMillis,
}

impl Withheld {
    /// Starts after the present content of `file`, whose end the server sent at `sent_at`.
    pub fn after(file: &SegmentFile, sent_at: UnixMillis, appended_at: UnixMillis) -> Self {
        let age = SystemClock.wall().saturating_sub(sent_at);
        Self {
            start: file.end(),
            hasher: Box::new(file.hasher().clone()),
            appended_at,
            deadline: Instant::now() + Duration::from_millis(FAST_SEGMENT_MS.saturating_sub(age)),
            sent_at,
        }
    }

    /// Appends the WAL. Only its last record shows that the stream is complete up to `complete_at`.
    pub async fn append(
        mut self,
        file: &SegmentFile,
        writer: &StreamWriter,
        complete_at: UnixMillis,
    ) -> Result<()> {
        while self.start < file.end() {
            let piece = file.read(self.start, APPEND_MAX).await?;
            self.start.0 += piece.len() as u64;
            let cursor = self.hasher.update(&piece).finalize();
            let time = if self.start == file.end() {
                complete_at
            } else {
                self.appended_at
            };
            writer.append_at(time, &piece, Some(cursor.as_bytes())).await?;
        }
        Ok(())
    }
}
