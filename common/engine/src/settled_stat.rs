//! Takes a file's `stat` only after the clock has passed the tick of the file's last change. The file is then called
//! *settled*.
//!
//! The kernel timestamps changes with a clock that advances in ticks of a few milliseconds, and file systems round the
//! result down: FAT to two seconds, HFS+ and old ext3 to one second, exFAT to 10 ms. A file server reports the
//! precision of its own disk. If a file were changed, read and changed again within one tick, the next run would
//! consider it unchanged. Any change to a settled file gets a later ctime.

#![expect(
    clippy::disallowed_methods,
    reason = "the kernel takes file timestamps from this clock"
)]

use rustix::{
    fd::AsFd,
    fs::Stat,
    time::{ClockId, Timespec, clock_gettime},
};
use std::time::{Duration, Instant};

/// How often the clock is polled while waiting for its next tick.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum wait in addition to the file system's granularity. The kernel's next tick is at most 10 ms away, but a file
/// that is written continuously never settles.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(25);
/// A timestamp that is further in the future than this was taken before the clock was set back.
const FUTURE_SKEW_MAX: Duration = Duration::from_secs(1);

/// Minimum age of the last change for a file to count as settled without waiting. It is longer than a tick, because the
/// kernel sets the timestamp before it copies the data: a writer that stalls in between changes the file without a new
/// timestamp.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// The result of `fstat`, and whether the file was settled at that time.
#[derive(Debug)]
pub(crate) struct SettledStat {
    pub stat: Stat,
    /// Whether any later change will update the ctime.
    pub is_settled: bool,
}

impl SettledStat {
    /// Calls `fstat` without waiting. For files that change continuously, which the next run simply reads again.
    pub fn without_waiting(fd: impl AsFd) -> rustix::io::Result<Self> {
        let now = clock_gettime(ClockId::RealtimeCoarse);
        let stat = rustix::fs::fstat(&fd)?;
        Ok(Self {
            is_settled: is_quiet(&stat, now),
            stat,
        })
    }

    /// Calls `fstat` until the tick of the last change has passed, or the wait times out.
    pub fn wait_for(fd: impl AsFd) -> rustix::io::Result<Self> {
        let started = Instant::now();
        loop {
            // The order matters. Reading the elapsed time before `fstat` keeps a stalled thread from giving up on an
            // outdated result. Reading the clock before `fstat` ensures that any later change gets this tick or a later
            // one.
            let waited = started.elapsed();
            let now = clock_gettime(ClockId::RealtimeCoarse);
            let stat = rustix::fs::fstat(&fd)?;
            let is_settled = has_tick_passed(&stat, now);
            if is_settled || waited >= granularity(&stat) + SETTLE_TIMEOUT {
                return Ok(Self { stat, is_settled });
            }
            // Workers are dedicated threads that are never unparked, so this acts as a sleep.
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
}

/// A reading of the clock from which the kernel takes file timestamps.
#[derive(Clone, Copy, Default)]
pub(crate) struct FileTime(Timespec);

impl FileTime {
    pub fn now() -> Self {
        Self(clock_gettime(ClockId::RealtimeCoarse))
    }

    /// Whether the file may have changed at or after this time.
    pub fn precedes_change(self, stat: &Stat) -> bool {
        ctime_nanos(stat) + granularity(stat).as_nanos() as i128 > nanos(self.0)
    }
}

/// Whether a file changed between two `stat` calls.
pub(crate) fn is_changed(before: &Stat, after: &Stat) -> bool {
    before.st_size != after.st_size
        || (before.st_mtime, before.st_mtime_nsec) != (after.st_mtime, after.st_mtime_nsec)
        || (before.st_ctime, before.st_ctime_nsec) != (after.st_ctime, after.st_ctime_nsec)
}

/// Infers the file system's timestamp granularity from the ctime: two seconds for an even second, one second for an odd
/// one, and otherwise from the trailing zeros of the fraction. If the value is round by chance, the only cost is a
/// short wait for a file that has just changed.
fn granularity(stat: &Stat) -> Duration {
    match stat.st_ctime_nsec as u32 {
        0 if stat.st_ctime % 2 == 0 => Duration::from_secs(2),
        0 => Duration::from_secs(1),
        fraction => {
            let mut tick = 1;
            while fraction.is_multiple_of(tick * 10) {
                tick *= 10;
            }
            Duration::from_nanos(tick.into())
        }
    }
}

/// Whether the last change is older than the quiet period.
fn is_quiet(stat: &Stat, now: Timespec) -> bool {
    nanos(now) - ctime_nanos(stat) > QUIET_PERIOD.as_nanos() as i128
}

/// Whether the tick of the file's last change has passed. A ctime far in the future also counts as passed: the clock
/// was set back after that change, and will not reach its tick soon enough to hide another change.
fn has_tick_passed(stat: &Stat, now: Timespec) -> bool {
    let (changed, now) = (ctime_nanos(stat), nanos(now));
    let tick = granularity(stat).as_nanos() as i128;
    now >= changed + tick || changed - now > tick + FUTURE_SKEW_MAX.as_nanos() as i128
}

/// Returns the ctime in nanoseconds since 1970.
fn ctime_nanos(stat: &Stat) -> i128 {
    i128::from(stat.st_ctime) * NANOS_PER_SECOND + i128::from(stat.st_ctime_nsec)
}

fn nanos(time: Timespec) -> i128 {
    i128::from(time.tv_sec) * NANOS_PER_SECOND + i128::from(time.tv_nsec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs::File,
        io::Write as _,
        os::unix::fs::MetadataExt as _,
        path::Path,
        sync::atomic::{AtomicBool, Ordering},
    };

    fn write(path: &Path, bytes: &[u8]) {
        let mut file = File::options().write(true).open(path).unwrap();
        file.write_all(bytes).unwrap();
    }

    #[test]
    fn write_after_a_settled_stat_changes_the_ctime() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for _ in 0..50 {
            write(file.path(), b"one");
            let before = SettledStat::wait_for(file.as_file()).unwrap();
            write(file.path(), b"two");
            let after = file.as_file().metadata().unwrap();
            assert!(before.is_settled);
            assert_ne!(
                (before.stat.st_ctime, before.stat.st_ctime_nsec as i64),
                (after.ctime(), after.ctime_nsec())
            );
        }
    }

    #[test]
    fn without_waiting_only_quiet_files_are_settled() {
        let file = tempfile::NamedTempFile::new().unwrap();
        write(file.path(), b"one");
        let mut stat = SettledStat::without_waiting(file.as_file()).unwrap().stat;
        (stat.st_ctime, stat.st_ctime_nsec) = (100, 500);
        let at = |tv_sec| Timespec { tv_sec, tv_nsec: 500 };
        assert!(!is_quiet(&stat, at(100)) && !is_quiet(&stat, at(102)) && !is_quiet(&stat, at(90)));
        assert!(is_quiet(&stat, at(103)));
    }

    #[test]
    fn wait_for_a_continuously_written_file_times_out() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    write(file.path(), b"again");
                }
            });
            SettledStat::wait_for(file.as_file()).unwrap();
            done.store(true, Ordering::Relaxed);
        });
    }

    #[test]
    fn coarse_timestamps_are_awaited_but_future_ones_are_not() {
        let file = tempfile::tempfile().unwrap();
        let mut stat = rustix::fs::fstat(&file).unwrap();
        for (last_change, tick_end, next_tick) in [
            ((100, 501), (100, 501), (100, 502)),
            // exFAT
            ((100, 120_000_000), (100, 129_999_999), (100, 130_000_000)),
            // HFS+, and FAT
            ((101, 0), (101, 999_999_999), (102, 0)),
            ((100, 0), (101, 999_999_999), (102, 0)),
        ] {
            (stat.st_ctime, stat.st_ctime_nsec) = (last_change.0, last_change.1 as _);
            let has_passed_at = |(tv_sec, tv_nsec)| has_tick_passed(&stat, Timespec { tv_sec, tv_nsec });
            assert!(
                !has_passed_at(last_change) && !has_passed_at(tick_end),
                "{last_change:?}"
            );
            assert!(
                has_passed_at(next_tick) && has_passed_at((90, 0)),
                "{last_change:?}"
            );
        }
    }

    #[test]
    fn a_change_long_after_a_time_follows_it() {
        let stat = rustix::fs::stat("/").unwrap();
        let precedes = |offset| {
            FileTime(Timespec {
                tv_sec: stat.st_ctime + offset,
                tv_nsec: 0,
            })
            .precedes_change(&stat)
        };
        assert_eq!([-3600, 0, 3].map(precedes), [true, true, false]);
    }
}
