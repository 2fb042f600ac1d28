//! Detects surges: backups with far more new data than usual, which suggests that files were encrypted or replaced.

use holdfast_core::UnixMillis;
use serde::{Deserialize, Serialize};

/// A surge has more than this many times the usual amount of new data.
const SURGE_FACTOR: u64 = 10;
/// Minimum number of runs before surges are detected.
const RUNS_MIN: u32 = 5;
/// Less new data than this is never a surge.
const BYTES_MIN: u64 = 64 << 20;
/// After this time, a surge is treated as intentional and is cleared.
const CLEAR_AFTER_MS: u64 = 7 * 24 * 3600 * 1000;

/// Tracks how much new data a source's backups usually have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeBaseline {
    /// Moving average of the new bytes per run.
    pub bytes: u64,
    /// The number of runs that have been recorded.
    pub runs: u32,
    /// The time of a recent surge, or 0 if there was none.
    pub surged_at: UnixMillis,
}

impl ChangeBaseline {
    /// Records a run that found `new_bytes` new bytes in a source of `total` bytes. A surge needs far more new data
    /// than the average, and more than a third of `total`. The run that starts a surge is not added to the average.
    pub fn note(&mut self, at: UnixMillis, new_bytes: u64, total: u64) {
        // The lower bound makes the threshold about `BYTES_MIN` for a source that hardly changes.
        let usual_bytes = self.bytes.max(BYTES_MIN / SURGE_FACTOR);
        let is_surge = new_bytes > usual_bytes.saturating_mul(SURGE_FACTOR) && new_bytes > total / 3;
        if self.runs >= RUNS_MIN && is_surge && self.surged_at == 0 {
            self.surged_at = at;
            return;
        }
        if at.saturating_sub(self.surged_at) > CLEAR_AFTER_MS {
            self.surged_at = 0;
        }
        // Skip the first run, in which everything is new. The second run sets the average, and each later run has a
        // weight of 1/8.
        if self.runs > 0 {
            self.bytes = if self.runs == 1 {
                new_bytes
            } else {
                (self.bytes / 8 * 7).saturating_add(new_bytes / 8)
            };
        }
        self.runs = self.runs.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_surge_is_reported_for_a_week() {
        const GIB: u64 = 1 << 30;
        const DAY: u64 = 24 * 3600 * 1000;
        let mut baseline = ChangeBaseline::default();
        baseline.note(DAY, 100 * GIB, 100 * GIB);
        for day in 2..20 {
            baseline.note(day * DAY, GIB, 100 * GIB);
            assert_eq!(baseline.surged_at, 0);
        }
        baseline.note(20 * DAY, 90 * GIB, 100 * GIB);
        for day in 21..28 {
            assert_eq!(baseline.surged_at, 20 * DAY);
            baseline.note(day * DAY, GIB, 100 * GIB);
        }
        baseline.note(28 * DAY, GIB, 100 * GIB);
        assert_eq!(baseline.surged_at, 0);
        // Adding many files to a large source is not a surge.
        baseline.note(29 * DAY, 20 * GIB, 120 * GIB);
        assert_eq!(baseline.surged_at, 0);
    }
}
