//! Files that programs change through shared memory mappings: some databases, key-value stores, the journal of systemd.
//!
//! The kernel stamps such a file when a page of it is written to that was clean, and not again before that page has gone to the
//! disk, half a minute later. What is written in between changes the file after it was read, and no time tells. So all pages
//! go to the disk before the walk begins; a file that was changed after that is read again by the next run.

#![expect(
    clippy::disallowed_methods,
    reason = "the kernel stamps files with this very clock"
)]

use crate::selection::Selection;
use rustix::{
    fs::{Stat, syncfs},
    thread::nanosleep,
    time::{ClockId, Timespec, clock_gettime},
};
use std::collections::BTreeSet;

/// Looks at the clock that stamps files, a millisecond apart; it moves each 10 ms at the latest.
const LOOKS: usize = 20;
const LOOK_PAUSE: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 1_000_000,
};

/// A moment after all changes until now, and before the stamps of all that follow once it returns: files are stamped by a clock
/// that lags behind.
fn moment() -> Timespec {
    let moment = clock_gettime(ClockId::Realtime);
    for _ in 0..LOOKS {
        if clock_gettime(ClockId::RealtimeCoarse) > moment {
            break;
        }
        let _ = nanosleep(&LOOK_PAUSE);
    }
    moment
}

/// Since when changes may be hidden.
pub(crate) struct Flushed(Option<Timespec>);

impl Flushed {
    /// Writes down what the roots' file systems hold in memory.
    pub fn begin(selection: &Selection) -> Self {
        let since = moment();
        let mut done = BTreeSet::new();
        let roots = selection.roots.iter().filter(|root| !root.rules.is_live());
        for root in roots {
            if !done.insert(root.stat.st_dev) {
                continue;
            }
            if let Err(error) = syncfs(&root.dir) {
                tracing::debug!(%error, "cannot flush the cached writes of a file system");
                return Self(None);
            }
        }
        Self((!done.is_empty()).then_some(since))
    }

    /// Whether a file may change without another ctime.
    pub fn may_hide_changes(&self, of: &Stat) -> bool {
        self.0
            .is_some_and(|since| (of.st_ctime, of.st_ctime_nsec as i64) >= (since.tv_sec, since.tv_nsec))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_after_the_moment_is_told_from_what_was_before() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            std::fs::write(dir.path().join(name), name).unwrap();
            rustix::fs::stat(dir.path().join(name)).unwrap()
        };
        for _ in 0..30 {
            let before = file("before");
            let flushed = Flushed(Some(moment()));
            assert!(!flushed.may_hide_changes(&before));
            assert!(flushed.may_hide_changes(&file("after")));
        }
    }
}
