//! Remembers the latest journal position that this agent has seen. Controllers that report an older one have lost
//! archived WAL.

use holdfast_core::SourceRef;
use holdfast_net::durable;
use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

/// Number of appended pages between two saves of the position. Each save is synced, and costs as much as storing a
/// page.
const PAGES_PER_SAVE: u64 = 64;
/// Maximum size of the file.
const FILE_MAX: usize = 64;

/// The highest next-page number that the controllers have reported for a journal.
pub(super) struct JournalHead {
    source: SourceRef,
    file: PathBuf,
    highest_seen: AtomicU64,
    last_saved: AtomicU64,
}

impl JournalHead {
    /// Loads the position that an earlier process saved, or starts at 0.
    pub fn new(source: SourceRef, file: PathBuf) -> Self {
        let seen = read(&file).unwrap_or(0);
        Self {
            source,
            file,
            highest_seen: AtomicU64::new(seen),
            last_saved: AtomicU64::new(seen),
        }
    }

    /// Records the position of a newly opened journal. Logs an alarm and returns `false` if it is older than the last
    /// one seen.
    pub async fn record_open(&self, next_page: u64) -> bool {
        let seen = self.highest_seen.fetch_max(next_page, Ordering::Relaxed);
        if next_page < seen {
            tracing::error!(
                seen,
                offered = next_page,
                "ALARM: the controllers report an older journal of {} than this agent has seen; their catalog \
                 may be missing archived WAL, which `holdfastctl recover` can still find in the store",
                self.source
            );
            return false;
        }
        self.write(next_page, 1).await;
        true
    }

    /// Records that a page was appended.
    pub async fn record_append(&self, next_page: u64) {
        self.highest_seen.fetch_max(next_page, Ordering::Relaxed);
        self.write(next_page, PAGES_PER_SAVE).await;
    }

    /// Saves `next_page` if it is at least `min_advance` ahead of the saved number.
    async fn write(&self, next_page: u64, min_advance: u64) {
        if next_page
            < self
                .last_saved
                .load(Ordering::Relaxed)
                .saturating_add(min_advance)
        {
            return;
        }
        let file = self.file.clone();
        let write = move || durable::write(&file, next_page.to_string().as_bytes(), durable::PRIVATE_FILE);
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(())) => self.last_saved.store(next_page, Ordering::Relaxed),
            Ok(Err(error)) => tracing::warn!(%error, "cannot save the journal position"),
            Err(error) => tracing::warn!(%error, "cannot save the journal position"),
        }
    }
}

fn read(file: &Path) -> Option<u64> {
    let bytes = durable::read(file, FILE_MAX).ok()?;
    std::str::from_utf8(&bytes).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn journal_rollback_is_detected_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let start = || JournalHead::new("db1/main".parse().unwrap(), dir.path().join("main.journal"));
        let head = start();
        assert!(head.record_open(1).await);
        head.record_append(2).await;
        assert!(!head.record_open(1).await);
        assert!(head.record_open(2).await);
        for next_page in 3..=2 + PAGES_PER_SAVE {
            head.record_append(next_page).await;
        }
        let head = start();
        assert!(!head.record_open(1 + PAGES_PER_SAVE).await);
        // The journal may be further ahead, because another agent of the source may have appended to it.
        assert!(head.record_open(3 * PAGES_PER_SAVE).await);
        assert!(!start().record_open(2 + PAGES_PER_SAVE).await);
    }
}
