//! Adapts the size of journal pages to the link's speed. On a slow link, a full page would never be stored within the
//! timeout.

use super::BATCH_TIMEOUT;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The initial budget of a page, in bytes of segments. A larger segment gets a page of its own.
const INITIAL_PAGE_BYTES: u64 = 64 << 20;
/// The size to which pages grow on a fast link. Larger pages are more efficient, because compression is idle during
/// each commit.
const PAGE_BYTES_MAX: u64 = 256 << 20;
/// The budget grows to twice a page's size if that page took less than a quarter of the timeout.
const FAST_PAGE_DIVISOR: u32 = 4;

/// The number of bytes that the next page may contain.
pub(super) struct PageBudget(AtomicU64);

impl PageBudget {
    pub fn new() -> Self {
        Self(AtomicU64::new(INITIAL_PAGE_BYTES))
    }

    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Records that a page of several files timed out. Files are sent one at a time until the budget grows again.
    pub fn record_timeout(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// Records the size of a stored page, and how long storing it took.
    pub fn record_success(&self, bytes: u64, elapsed: Duration) {
        if elapsed < BATCH_TIMEOUT / FAST_PAGE_DIVISOR {
            let doubled = bytes.saturating_mul(2).min(PAGE_BYTES_MAX);
            self.0.fetch_max(doubled, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    #[test]
    fn slow_link_causes_at_most_one_timeout() {
        // Each case has the seconds that one segment takes, and the final budget.
        for (secs, expected) in [(30, 0), (12, 0), (9, INITIAL_PAGE_BYTES), (0, PAGE_BYTES_MAX)] {
            let budget = PageBudget::new();
            let mut timeouts = 0;
            for _ in 0..20 {
                let segments = (budget.bytes() / SEGMENT).max(1);
                let elapsed = Duration::from_secs(secs * segments);
                if segments > 1 && elapsed > BATCH_TIMEOUT {
                    timeouts += 1;
                    budget.record_timeout();
                } else {
                    budget.record_success(segments * SEGMENT, elapsed);
                }
            }
            assert_eq!((budget.bytes(), timeouts <= 1), (expected, true), "{secs} s each");
        }
    }

    #[test]
    fn pages_grow_again_when_the_link_is_faster() {
        let budget = PageBudget::new();
        budget.record_timeout();
        // Each step has a page's segments, its duration, and the next budget in segments.
        for (segments, secs, expected) in [(1, 9, 2), (2, 18, 2), (2, 4, 4), (4, 1, 8), (1, 1, 8)] {
            budget.record_success(segments * SEGMENT, Duration::from_secs(secs));
            assert_eq!(budget.bytes(), expected * SEGMENT);
        }
    }
}
