//! Writes large files with direct I/O, bypassing the page cache.
//!
//! There are three reasons. A restore writes far more than will soon be read again. Copying into the cache takes as
//! much time as all decompression. And the data that other programs have cached should not be evicted.
//!
//! Direct I/O is used only for large aligned writes, on file systems where it is known to perform as well as buffered
//! I/O. All other writes, and those that the file system rejects, are buffered. The kernel keeps both kinds coherent.

use crate::files::lookup::{file_system, magic};
use parking_lot::RwLock;
use rustix::{
    fs::{self, OFlags},
    io::Errno,
};
use std::{
    os::fd::BorrowedFd,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// An alignment of addresses, offsets and lengths that every disk accepts.
pub(super) const ALIGNMENT: usize = 4096;
/// For smaller files, waiting for the disk costs more than direct I/O saves.
pub(super) const DIRECT_MIN: u64 = 8 * 1024 * 1024;

/// Writes to a file, switching its descriptor between direct and buffered I/O.
pub(super) struct FileWriter {
    use_direct: AtomicBool,
    /// Whether `O_DIRECT` is currently set. Changing it requires the write lock.
    direct_flag: RwLock<bool>,
}

impl FileWriter {
    /// Creates a writer for an open file. `is_dense` means that every byte will be written exactly once.
    pub(super) fn new(file: BorrowedFd<'_>, is_dense: bool, size: u64) -> Self {
        let is_suitable_fs = || matches!(file_system(file), Some(magic::EXT | magic::XFS));
        Self {
            use_direct: AtomicBool::new(is_dense && size >= DIRECT_MIN && is_suitable_fs()),
            direct_flag: RwLock::new(false),
        }
    }

    pub(super) fn is_direct(&self) -> bool {
        self.use_direct.load(Relaxed)
    }

    /// Writes through the page cache, one thread at a time. The kernel admits only one buffered writer per file, and
    /// the others would spin.
    pub(super) fn write(&self, file: BorrowedFd<'_>, offset: u64, bytes: &[u8]) -> rustix::io::Result<()> {
        let mut direct = self.direct_flag.write();
        if *direct {
            set_direct(file, false)?;
            *direct = false;
        }
        write_all_at(file, offset, bytes)
    }

    /// Writes the complete aligned blocks directly, and the rest through the page cache.
    pub(super) fn write_aligned(
        &self,
        file: BorrowedFd<'_>,
        offset: u64,
        bytes: &[u8],
    ) -> rustix::io::Result<()> {
        let aligned = if offset.is_multiple_of(ALIGNMENT as u64) {
            bytes.len() - bytes.len() % ALIGNMENT
        } else {
            0
        };
        let written = self.write_direct(file, offset, &bytes[..aligned])?;
        if written == bytes.len() {
            return Ok(());
        }
        self.write(file, offset + written as u64, &bytes[written..])
    }

    /// Returns the number of bytes written, which is short if the file system rejects direct I/O.
    fn write_direct(&self, file: BorrowedFd<'_>, offset: u64, bytes: &[u8]) -> rustix::io::Result<usize> {
        if bytes.is_empty() || !self.is_direct() {
            return Ok(0);
        }
        let mut direct = self.direct_flag.read();
        if !*direct {
            drop(direct);
            let mut exclusive = self.direct_flag.write();
            match set_direct(file, true) {
                Ok(()) => *exclusive = true,
                Err(Errno::INVAL) => {
                    self.use_direct.store(false, Relaxed);
                    return Ok(0);
                }
                Err(errno) => return Err(errno),
            }
            direct = parking_lot::RwLockWriteGuard::downgrade(exclusive);
        }
        let mut written = 0;
        while written < bytes.len() {
            match rustix::io::pwrite(file, &bytes[written..], offset + written as u64) {
                Err(Errno::INTR) => {}
                Err(Errno::INVAL) => {
                    self.use_direct.store(false, Relaxed);
                    break;
                }
                Ok(0) => return Err(Errno::NOSPC),
                outcome => written += outcome?,
            }
        }
        drop(direct);
        Ok(written)
    }
}

fn set_direct(file: BorrowedFd<'_>, on: bool) -> rustix::io::Result<()> {
    let mut flags = fs::fcntl_getfl(file)?;
    flags.set(OFlags::DIRECT, on);
    fs::fcntl_setfl(file, flags)
}

/// Writes all of `bytes` at `offset`, resuming after signals and short writes.
pub(crate) fn write_all_at(
    file: BorrowedFd<'_>,
    mut offset: u64,
    mut bytes: &[u8],
) -> rustix::io::Result<()> {
    while !bytes.is_empty() {
        let len = match rustix::io::pwrite(file, bytes, offset) {
            Err(Errno::INTR) => continue,
            Ok(0) => return Err(Errno::NOSPC),
            outcome => outcome?,
        };
        offset += len as u64;
        bytes = &bytes[len..];
    }
    Ok(())
}
