//! Detects files that may be changed through shared memory mappings, as some databases, key-value stores and the
//! systemd journal do.
//!
//! The kernel updates such a file's timestamps when a clean page is written to, but not again until that page has been
//! written back, about half a minute later. A write in between can change the file after it was read without changing
//! any timestamp. The file systems are therefore synced before the walk starts, and the next run reads every file again
//! that changed after the sync.

#![expect(
    clippy::disallowed_methods,
    reason = "the kernel takes file timestamps from this clock"
)]

use crate::selection::Selection;
use rustix::{
    fs::{Stat, syncfs},
    thread::nanosleep,
    time::{ClockId, Timespec, clock_gettime},
};
use std::collections::BTreeSet;

/// Maximum number of polls of the file timestamp clock, 1 ms apart. That clock advances at least every 10 ms.
const CLOCK_POLLS_MAX: usize = 20;
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 1_000_000,
};

/// Returns a time that is later than all changes so far, and earlier than the timestamp of any change after the call.
/// It waits, because file timestamps come from a coarse clock that lags behind.
fn timestamp_boundary() -> Timespec {
    let boundary = clock_gettime(ClockId::Realtime);
    for _ in 0..CLOCK_POLLS_MAX {
        if clock_gettime(ClockId::RealtimeCoarse) > boundary {
            break;
        }
        let _ = nanosleep(&POLL_INTERVAL);
    }
    boundary
}

/// The time at which the file systems were synced, or `None` if there was nothing to sync or a sync failed. A file that
/// changed after that time may change again undetected.
pub(crate) struct SyncPoint(Option<Timespec>);

impl SyncPoint {
    /// Writes the cached changes of the roots' file systems to disk.
    pub fn sync_roots(selection: &Selection) -> Self {
        let since = timestamp_boundary();
        let mut synced_devices = BTreeSet::new();
        let roots = selection.roots.iter().filter(|root| !root.rules.is_live());
        for root in roots {
            if !synced_devices.insert(root.stat.st_dev) {
                continue;
            }
            if let Err(error) = syncfs(&root.dir) {
                tracing::debug!(%error, "cannot flush the cached writes of a file system");
            }
        }
        Self((!synced_devices.is_empty()).then_some(since))
    }

    /// Whether a file may change without getting a new ctime, because it was changed after the sync. Always `false`
    /// without a sync time.
    pub fn may_hide_changes(&self, stat: &Stat) -> bool {
        self.0
            .is_some_and(|since| (stat.st_ctime, stat.st_ctime_nsec as i64) >= (since.tv_sec, since.tv_nsec))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundary_separates_earlier_from_later_writes() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            std::fs::write(dir.path().join(name), name).unwrap();
            rustix::fs::stat(dir.path().join(name)).unwrap()
        };
        for _ in 0..30 {
            let before = file("before");
            let sync_point = SyncPoint(Some(timestamp_boundary()));
            assert!(!sync_point.may_hide_changes(&before));
            assert!(sync_point.may_hide_changes(&file("after")));
        }
    }
}
