//! Measures the free space of the target's file system.

use super::super::lookup::{self, magic};
use crate::{path::shown, plan::DiskSpace};
use rustix::fs;
use std::os::fd::BorrowedFd;

/// The unit in which a directory's file system allocates space. It is 1 for those that pack or compress small files.
pub(crate) fn block_size(dir: BorrowedFd<'_>) -> u64 {
    let found = fs::fstatvfs(dir).ok().filter(|_| has_exact_space(dir));
    found.map_or(1, |found| found.f_frsize.max(1))
}

/// The number of files that can be created in a directory's file system, if that is fixed.
pub(crate) fn free_inodes(dir: BorrowedFd<'_>) -> Option<u64> {
    let found = fs::fstatvfs(dir).ok().filter(|found| found.f_files > 0)?;
    matches!(lookup::file_system(dir), Some(magic::EXT | magic::TMPFS)).then_some(found.f_ffree)
}

/// Whether the file system is known to store data uncompressed, so that space estimates are reliable.
pub(super) fn has_exact_space(dir: BorrowedFd<'_>) -> bool {
    matches!(
        lookup::file_system(dir),
        Some(magic::EXT | magic::XFS | magic::TMPFS | magic::FAT | magic::EXFAT)
    )
}

/// The free space of a directory's file system, with no planned writes yet.
pub(crate) fn disk_space_of(dir: BorrowedFd<'_>, at: &[u8]) -> DiskSpace {
    // Some file systems have no size, or do not report it.
    let free = fs::fstatvfs(dir)
        .ok()
        .filter(|found| found.f_blocks > 0)
        .map(|found| {
            let blocks = if rustix::process::geteuid().is_root() {
                found.f_bfree
            } else {
                found.f_bavail
            };
            blocks.saturating_mul(found.f_frsize)
        });
    DiskSpace {
        at: shown(at),
        free: free.unwrap_or(u64::MAX),
        is_exact: has_exact_space(dir),
        ..DiskSpace::default()
    }
}
