//! Decides whether the holes that a file system reports can be trusted. A range that is skipped as a hole is not stored
//! in the snapshot.
//!
//! OpenZFS has reported holes for data that it had not yet written to disk (issue 15526, fixed in 2.1.14 and 2.2.2, and
//! issue 15933, which remained after that fix). The same happens through an NFS server or a container's overlay. A
//! recently changed file is therefore read in full, unless its file system is known to take cached writes into account.

#![expect(
    clippy::disallowed_methods,
    reason = "the kernel takes file timestamps from this clock"
)]

use rustix::{
    fd::AsFd,
    fs::{Stat, fstatfs},
    time::{ClockId, clock_gettime},
};

/// Every file system has written a change to disk after this many seconds. ZFS does so every 5 seconds, or later under
/// load.
const WRITEBACK_SECS_MAX: i64 = 10 * 60;

/// Magic numbers (linux/magic.h) of the file systems that always report holes correctly.
const RELIABLE_FILE_SYSTEMS: &[u64] = &[
    0xef53,      // ext2, ext3, ext4
    0x5846_5342, // XFS
    0x9123_683e, // Btrfs
    0x0102_1994, // tmpfs
    0xf2f5_2010, // F2FS
];

/// Whether the holes that the file system reports for an open file are certain to contain only zeros.
pub(crate) fn are_reliable(file: impl AsFd, stat: &Stat) -> bool {
    let now = clock_gettime(ClockId::RealtimeCoarse).tv_sec;
    is_written_back(stat, now)
        || fstatfs(file).is_ok_and(|fs| RELIABLE_FILE_SYSTEMS.contains(&(fs.f_type as u64)))
}

fn is_written_back(stat: &Stat, now: i64) -> bool {
    now.saturating_sub(stat.st_ctime) > WRITEBACK_SECS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_file_systems_are_trusted_only_for_old_files() {
        let file = std::fs::File::open("/proc/self/status").unwrap();
        let mut stat = rustix::fs::fstat(&file).unwrap();
        let now = clock_gettime(ClockId::RealtimeCoarse).tv_sec;
        for (ctime, expected) in [
            (now, false),
            (now + 99, false),
            (now - 60, false),
            (now - 3600, true),
        ] {
            stat.st_ctime = ctime;
            assert_eq!(are_reliable(&file, &stat), expected, "{}", now - ctime);
        }
        let on_tmpfs = tempfile::tempfile_in("/dev/shm").unwrap();
        assert!(are_reliable(&on_tmpfs, &rustix::fs::fstat(&on_tmpfs).unwrap()));
    }
}
