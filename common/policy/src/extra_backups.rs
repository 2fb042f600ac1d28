//! Extra backups, which bound the WAL that a recovery replays: how much WAL has accumulated, and when the next one may
//! start.
//!
//! Controllers run [`ExtraRun::after`] while they apply a Raft log entry, so a change of its results needs a new cluster
//! level.

use crate::recovery_time::{MEASURABLE_BYTES, Timing};
use holdfast_core::UnixMillis;
use serde::{Deserialize, Serialize};

const MINUTE: u64 = 60_000;
/// A segment that is finished within this time of the previous one is taken to be full. `archive_timeout` is longer.
const BUSY_SEGMENT_MS: u64 = 8000;
/// The factor by which WAL is assumed to compress at most.
const COMPRESSION_MAX: u64 = 16;
/// Minimum time between the starts of two extra backups, each of which forces a checkpoint.
const INTERVAL_MIN_MS: u64 = MINUTE;
/// The pause after an extra backup, as a multiple of its duration. They take at most a quarter of the time.
const PAUSE_FACTOR: u64 = 3;
/// The same factor while they are not increments. They then take at most a twentieth of the time.
const COSTLY_PAUSE_FACTOR: u64 = 19;
/// The number of consecutive full reads from which the next backup is expected to be one too. A restart causes only one.
const COSTLY_RUNS_MIN: u32 = 2;
/// The pauses after consecutive failures. The last one is repeated.
const FAILURE_PAUSES_MS: [u64; 4] = [10 * MINUTE, 30 * MINUTE, 90 * MINUTE, 360 * MINUTE];

/// A server counts as busy for this long after it has finished a segment.
const BUSY_MS: u64 = 20_000;
/// Under load, an extra backup starts only when the replay would take this long. It costs production about five times the
/// CPU time of the replay that it saves.
const REPLAY_BUDGET_MS: u64 = 10 * MINUTE;
/// The rate of replay until a test restore has measured it.
const ASSUMED_REPLAY_BYTES_PER_MS: u64 = 25_000;

/// The WAL from which an extra backup starts under load. `newest_first` has the measurements of test restores.
pub fn max_replay_under_load(max_replay: u64, newest_first: &[Timing]) -> u64 {
    let measured = newest_first
        .iter()
        .find(|test| test.wal_bytes >= MEASURABLE_BYTES);
    let rate = measured.map_or(ASSUMED_REPLAY_BYTES_PER_MS, |test| {
        test.wal_bytes / test.replay_ms.max(1)
    });
    rate.saturating_mul(REPLAY_BUDGET_MS).max(max_replay)
}

/// What a controller knows about the size of some WAL. It cannot read the segments, and one that `archive_timeout` has
/// closed is as long as a full one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalVolume {
    /// The length of all segments, which is an upper bound.
    pub segment_bytes: u64,
    /// The length of the segments that were filled quickly, which is a lower bound.
    pub busy_bytes: u64,
    /// The compressed size; `None` if it is unknown.
    pub stored_bytes: Option<u64>,
    /// The last write to the newest segment.
    pub written_at: UnixMillis,
}

impl WalVolume {
    /// Sums consecutive segments, given the length of each and the time of its last write.
    pub fn of(segments: &[(u64, UnixMillis)]) -> Self {
        let busy = (segments.windows(2)).filter(|pair| pair[0].1.abs_diff(pair[1].1) < BUSY_SEGMENT_MS);
        Self {
            segment_bytes: segments.iter().map(|(len, _)| *len).sum(),
            busy_bytes: busy.map(|pair| pair[1].0).sum(),
            stored_bytes: None,
            written_at: segments.last().map_or(0, |(_, time)| *time),
        }
    }

    /// Whether the server is still writing much WAL.
    pub fn is_growing(&self, now: UnixMillis) -> bool {
        now.abs_diff(self.written_at) < BUSY_MS
    }

    /// The compressed size from which all segments count as full.
    pub fn stored_when_full(&self) -> u64 {
        self.segment_bytes.div_ceil(COMPRESSION_MAX)
    }

    /// Estimates the bytes to replay. In case of doubt, the segments count as full.
    pub fn bytes(&self) -> u64 {
        let expanded = (self.stored_bytes).map_or(u64::MAX, |stored| stored.saturating_mul(COMPRESSION_MAX));
        expanded.max(self.busy_bytes).min(self.segment_bytes)
    }

    /// Like [`Self::bytes`], but `None` if most segments may be empty.
    pub fn known_bytes(&self) -> Option<u64> {
        (self.stored_bytes.is_some() || self.busy_bytes >= self.segment_bytes / 2).then(|| self.bytes())
    }
}

/// How an extra backup ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtraOutcome {
    /// It read only the changed pages.
    Increment,
    /// It read whole files.
    FullRead,
    /// It failed, was cancelled, or left a partial snapshot.
    Failed,
}

/// The last extra backup of a source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtraRun {
    /// When it started.
    pub started_at: UnixMillis,
    /// When it finished.
    pub finished_at: UnixMillis,
    failures: u32,
    full_reads: u32,
}

impl ExtraRun {
    /// Returns the record of the extra backup that followed this one.
    #[must_use]
    pub fn after(self, started_at: UnixMillis, finished_at: UnixMillis, outcome: ExtraOutcome) -> Self {
        let (failures, full_reads) = match outcome {
            ExtraOutcome::Increment => (0, 0),
            ExtraOutcome::FullRead => (0, self.full_reads.saturating_add(1)),
            ExtraOutcome::Failed => (self.failures.saturating_add(1), self.full_reads),
        };
        Self {
            started_at,
            finished_at,
            failures,
            full_reads,
        }
    }

    /// How long it took.
    pub fn duration_ms(&self) -> u64 {
        self.finished_at.saturating_sub(self.started_at)
    }

    /// Whether it failed, and no backup has succeeded since. `good_at` is when the newest good snapshot was started.
    pub fn has_failed(&self, good_at: UnixMillis) -> bool {
        self.failures > 0 && good_at <= self.finished_at
    }

    /// Whether the next extra backup is expected to read whole files.
    pub fn is_costly(&self) -> bool {
        self.full_reads >= COSTLY_RUNS_MIN
    }

    /// Returns the earliest start of the next extra backup. See [`Self::has_failed`] for `good_at`.
    pub fn next_start(&self, good_at: UnixMillis, now: UnixMillis) -> UnixMillis {
        // A time in the future comes from a wrong clock. The margin covers a backup that finished after `now` was read.
        if self.finished_at > now.saturating_add(INTERVAL_MIN_MS) {
            return 0;
        }
        let factor = if self.is_costly() {
            COSTLY_PAUSE_FACTOR
        } else {
            PAUSE_FACTOR
        };
        let mut pause = self.duration_ms().saturating_mul(factor);
        if self.has_failed(good_at) {
            pause = pause.max(FAILURE_PAUSES_MS[FAILURE_PAUSES_MS.len().min(self.failures as usize) - 1]);
        }
        (self.finished_at.saturating_add(pause)).max(self.started_at.saturating_add(INTERVAL_MIN_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::{ExtraOutcome::*, *};

    const MIB: u64 = 1 << 20;
    const DAY: u64 = 24 * 60 * MINUTE;

    /// Forty segments, one every `interval_ms`.
    fn volume(interval_ms: u64, stored_bytes: Option<u64>) -> WalVolume {
        let segments = Vec::from_iter((0..40).map(|number| (16 * MIB, number * interval_ms)));
        WalVolume {
            stored_bytes,
            ..WalVolume::of(&segments)
        }
    }

    #[test]
    fn mostly_empty_segments_count_little() {
        assert_eq!(volume(MINUTE, Some(MIB)).bytes(), 16 * MIB);
        // Slow but full segments, and fast ones that compress extremely well.
        assert_eq!(volume(MINUTE, Some(150 * MIB)).bytes(), 640 * MIB);
        assert_eq!(volume(1000, Some(MIB)).bytes(), 624 * MIB);
        let unknown = volume(MINUTE, None);
        assert_eq!((unknown.bytes(), unknown.known_bytes()), (640 * MIB, None));
        assert_eq!(volume(1000, None).known_bytes(), Some(640 * MIB));
        assert_eq!(WalVolume::of(&[]).known_bytes(), Some(0));
    }

    #[test]
    fn under_load_the_limit_is_what_is_replayed_in_ten_minutes() {
        let test = |wal_bytes, replay_ms| Timing {
            at: 0,
            data_bytes: 0,
            wal_bytes,
            restore_ms: 0,
            replay_ms,
        };
        assert_eq!(max_replay_under_load(MIB, &[test(MIB, MINUTE)]), 15_000_000_000);
        let measured = [test(MIB, 1), test(120_000_000, MINUTE)];
        assert_eq!(max_replay_under_load(MIB, &measured), 1_200_000_000);
        assert_eq!(max_replay_under_load(5000 * MIB, &measured), 5000 * MIB);
        let wal = volume(1000, None);
        assert!(wal.is_growing(45_000) && !wal.is_growing(MINUTE));
    }

    /// The number of backups and their total duration in a day in which another one is always due.
    fn day_of(duration_ms: u64, outcome: ExtraOutcome) -> (u64, u64) {
        let (mut last, mut now, mut count) = (ExtraRun::default(), DAY, 0);
        while now < 2 * DAY {
            last = last.after(now, now + duration_ms, outcome);
            (now, count) = (last.next_start(0, last.finished_at), count + 1);
        }
        (count, count * duration_ms)
    }

    #[test]
    fn the_share_of_time_and_the_number_of_checkpoints_are_bounded() {
        assert_eq!(day_of(100, Increment).0, 1440);
        assert_eq!(day_of(MINUTE, Increment).1, DAY / 4);
        assert_eq!(day_of(MINUTE, FullRead).1, DAY / 20 + MINUTE);
        assert_eq!(day_of(100, Failed).0, 7);
    }

    #[test]
    fn a_pause_ends_with_its_cause() {
        let failed = ExtraRun::default().after(DAY, DAY + 1000, Failed);
        assert_eq!(failed.next_start(0, DAY), DAY + 1000 + 10 * MINUTE);
        assert_eq!(failed.next_start(DAY + 2000, DAY), DAY + MINUTE);
        // The clock was a day ahead.
        assert_eq!(failed.next_start(0, 0), 0);
        let once = failed.after(0, 0, FullRead);
        let twice = once.after(0, 0, FullRead);
        assert!(!once.is_costly() && twice.is_costly() && !twice.after(0, 0, Increment).is_costly());
    }
}
