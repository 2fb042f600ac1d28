//! Limits how often new and expired snapshots cause a catalog backup in a bucket. Each backup has the whole history.

use holdfast_core::UnixMillis;

/// One backup is written per interval, after an initial burst.
const INTERVAL_MS: u64 = 15 * 60 * 1000;
const BURST: u64 = 4;

#[derive(Default, Clone, Copy)]
pub(super) struct RateLimit {
    /// The time at which the burst is fully available again.
    limited_until: UnixMillis,
}

impl RateLimit {
    /// The earliest time of the next backup.
    pub fn next_at(self) -> UnixMillis {
        self.limited_until.saturating_sub((BURST - 1) * INTERVAL_MS)
    }

    /// Counts a backup.
    pub fn count(&mut self, now: UnixMillis) {
        self.limited_until = (self.limited_until.max(now) + INTERVAL_MS).min(now + BURST * INTERVAL_MS);
    }
}
