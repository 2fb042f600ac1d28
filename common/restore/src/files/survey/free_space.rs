//! Measures the free space of the target's file system.

use super::super::lookup::{self, magic};
use crate::{path::shown, plan::DiskSpace};
use holdfast_fs::Disk;
use rustix::fs;
use std::os::fd::BorrowedFd;

/// Returns the unit in which a directory's file system allocates space, or 1 if it may pack or compress small files.
pub(crate) fn block_size(dir: BorrowedFd<'_>) -> u64 {
    let stats = fs::fstatvfs(dir).ok().filter(|_| has_exact_space(dir));
    stats.map_or(1, |stats| stats.f_frsize.max(1))
}

/// Returns the number of free inodes in a directory's file system, or `None` unless it has a fixed number of inodes.
pub(crate) fn free_inodes(dir: BorrowedFd<'_>) -> Option<u64> {
    let stats = fs::fstatvfs(dir).ok().filter(|stats| stats.f_files > 0)?;
    matches!(lookup::file_system(dir), Some(magic::EXT | magic::TMPFS)).then_some(stats.f_ffree)
}

/// Whether the file system is known to store data uncompressed, so that space estimates are reliable.
pub(super) fn has_exact_space(dir: BorrowedFd<'_>) -> bool {
    matches!(
        lookup::file_system(dir),
        Some(magic::EXT | magic::XFS | magic::TMPFS | magic::FAT | magic::EXFAT)
    )
}

/// Returns the free space of a directory's file system, with no planned writes yet. `display_path` names it in
/// messages.
pub fn disk_space_of(dir: BorrowedFd<'_>, display_path: &[u8]) -> DiskSpace {
    let disk = Disk::of(dir).ok().filter(|disk| disk.total > 0);
    DiskSpace {
        at: shown(display_path),
        free: disk.map_or(u64::MAX, |disk| disk.free),
        reserve: disk.map_or(0, Disk::work_reserve),
        is_exact: has_exact_space(dir),
        ..DiskSpace::default()
    }
}
