//! Decides when a series of changes has ended.

use std::time::Duration;
use tokio::time::Instant;

/// Continuous changes postpone a backup by at most this multiple of the delay.
const DELAYS_MAX: u32 = 10;

pub(super) struct Debounce {
    delay: Duration,
    /// The times of the first and the last change.
    changes: Option<(Instant, Instant)>,
}

impl Debounce {
    pub fn new(delay: Duration) -> Self {
        Self { delay, changes: None }
    }

    /// Records whether something has changed since the last call, and returns whether a backup is due.
    pub fn is_due(&mut self, has_changed: bool, now: Instant) -> bool {
        if has_changed {
            self.changes = Some((self.changes.map_or(now, |(first, _)| first), now));
        }
        self.changes.is_some_and(|(first, last)| {
            now - last >= self.delay || now - first >= self.delay.saturating_mul(DELAYS_MAX)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_after_a_quiet_period_or_ten_delays() {
        let start = Instant::now();
        let due_at = |has_changed: fn(u64) -> bool| {
            let mut debounce = Debounce::new(Duration::from_secs(5));
            (0..100)
                .find(|second| debounce.is_due(has_changed(*second), start + Duration::from_secs(*second)))
        };
        assert_eq!(due_at(|_| false), None);
        assert_eq!(due_at(|second| second == 10 || second == 14), Some(19));
        assert_eq!(due_at(|second| second >= 10), Some(60));
    }
}
