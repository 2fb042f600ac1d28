//! Which holes can be believed: what is passed over as one is in no snapshot.
//!
//! OpenZFS has told of holes where data was that it had not written to disk yet (issues 15526, fixed in 2.1.14 and 2.2.2,
//! and 15933, which outlived that). Seen through an NFS server or a container's overlay it is no other. So what changed
//! lately is read whole, unless its file system is known to look at what is in memory too.

#![expect(
    clippy::disallowed_methods,
    reason = "the kernel stamps files with this very clock"
)]

use rustix::{
    fd::AsFd,
    fs::{Stat, fstatfs},
    time::{ClockId, clock_gettime},
};

/// In so many seconds every file system has written down what it was given: ZFS does it each 5, later under load.
const WRITTEN_AFTER: i64 = 10 * 60;

/// Magic numbers of file systems whose holes are true at any time (linux/magic.h).
const TRUE_AT_ONCE: &[u64] = &[
    0xef53,      // ext2, ext3, ext4
    0x5846_5342, // XFS
    0x9123_683e, // Btrfs
    0x0102_1994, // tmpfs
    0xf2f5_2010, // F2FS
];

/// Whether nothing but zeros is where the file system says that an open file has holes.
pub(crate) fn are_true(file: impl AsFd, stat: &Stat) -> bool {
    let now = clock_gettime(ClockId::RealtimeCoarse).tv_sec;
    is_written(stat, now) || fstatfs(file).is_ok_and(|fs| TRUE_AT_ONCE.contains(&(fs.f_type as u64)))
}

fn is_written(stat: &Stat, now: i64) -> bool {
    now.saturating_sub(stat.st_ctime) > WRITTEN_AFTER
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_other_file_systems_only_old_files_have_holes() {
        let file = std::fs::File::open("/proc/self/status").unwrap();
        let mut stat = rustix::fs::fstat(&file).unwrap();
        let now = clock_gettime(ClockId::RealtimeCoarse).tv_sec;
        for (changed, is_true) in [
            (now, false),
            (now + 99, false),
            (now - 60, false),
            (now - 3600, true),
        ] {
            stat.st_ctime = changed;
            assert_eq!(are_true(&file, &stat), is_true, "{}", now - changed);
        }
        let here = tempfile::tempfile_in("/dev/shm").unwrap();
        assert!(are_true(&here, &rustix::fs::fstat(&here).unwrap()));
    }
}
