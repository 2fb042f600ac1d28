//! The space of a file system, and how much of it Holdfast leaves to other programs.
//!
//! As a disk fills, backups stop first, then the storing of changes, and then restores and temporary files.

use rustix::fs::{StatVfs, fstatvfs, statvfs};
use std::{io, os::fd::AsFd, path::Path};

const RESERVE_DIVISOR: u64 = 5;
const RESERVE_MAX: u64 = 10 << 30;

/// The size of a file system, and the space that is available without privileges, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    pub total: u64,
    pub free: u64,
}

impl Disk {
    pub fn at(path: &Path) -> io::Result<Self> {
        Ok(Self::from_stats(&statvfs(path)?))
    }

    pub fn of(file: impl AsFd) -> io::Result<Self> {
        Ok(Self::from_stats(&fstatvfs(file)?))
    }

    fn from_stats(stats: &StatVfs) -> Self {
        Self {
            total: stats.f_blocks.saturating_mul(stats.f_frsize),
            free: stats.f_bavail.saturating_mul(stats.f_frsize),
        }
    }

    /// The space that backups leave free on a file system of `total` bytes: a fifth, and at most 10 GiB.
    pub fn backup_reserve(total: u64) -> u64 {
        (total / RESERVE_DIVISOR).min(RESERVE_MAX)
    }

    /// The space that stored or retained changes leave free.
    pub fn stream_reserve(self) -> u64 {
        Self::backup_reserve(self.total) / 2
    }

    /// The space that restores and temporary files leave free.
    pub fn work_reserve(self) -> u64 {
        Self::backup_reserve(self.total) / 4
    }

    /// The space that restores and temporary files may use. Some network file systems report no size, and have no limit.
    pub fn usable(self) -> u64 {
        match self.total {
            0 => u64::MAX,
            _ => self.free.saturating_sub(self.work_reserve()),
        }
    }
}
