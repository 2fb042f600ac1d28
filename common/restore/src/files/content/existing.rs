//! Compares an existing file in the target with the snapshot by hashing, so that identical content is neither fetched
//! nor written.

use crate::files::{
    dir::Dir,
    metadata::{attributes::Attributes, unlocked::Unlocked},
    target::Target,
};
use holdfast_fs::open_below;
use holdfast_repo::{Entry, Segment, VaultKeys};
use rustix::{
    fs::{self, AtFlags, FileType, Mode, OFlags, SeekFrom, Stat},
    io::Errno,
};
use std::{
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// The size of each read when checking that a range contains only zeros.
const ZERO_CHECK_LEN: usize = 1024 * 1024;

/// An open regular file that existed before the restore.
pub(crate) struct ExistingFile {
    pub(super) file: OwnedFd,
    stat: Stat,
}

impl ExistingFile {
    /// Opens the file for reading. Returns `None` if it is not a regular file or cannot be opened.
    pub fn open(dir: BorrowedFd<'_>, name: &[u8]) -> Option<Self> {
        Self::open_for(dir, name, OFlags::RDONLY)
    }

    /// Opens the file for overwriting, but only if it has no other hard link and grants no access that the restored
    /// file would deny.
    pub(crate) fn open_to_rewrite(dir: &Dir, name: &[u8], attributes: &Attributes) -> Option<Self> {
        let found = Self::open_for(dir.fd(), name, OFlags::RDWR)?;
        found.is_reusable(attributes, &dir.target).then_some(found)
    }

    fn open_for(dir: BorrowedFd<'_>, name: &[u8], flags: OFlags) -> Option<Self> {
        // Check the type first, because opening a device or a FIFO has side effects. `NONBLOCK` prevents a hang if the
        // file is replaced by a FIFO after this check.
        let before = fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        if !is_regular(&before) {
            return None;
        }
        let file = open_below(dir, name, flags | OFlags::NONBLOCK, Mode::empty()).ok()?;
        let stat = fs::fstat(&file).ok()?;
        let is_same_inode = (stat.st_dev, stat.st_ino) == (before.st_dev, before.st_ino);
        (is_same_inode && is_regular(&stat)).then_some(Self { file, stat })
    }

    /// The file's status when it was opened.
    pub fn stat(&self) -> &Stat {
        &self.stat
    }

    /// Preallocates these `(start, end)` ranges, so that writing them cannot run out of space halfway. The content is
    /// unchanged.
    pub fn reserve(&self, ranges: &[(u64, u64)]) -> rustix::io::Result<()> {
        let file = self.file.as_fd();
        let allocated_len = |(start, end): (u64, u64)| -> u64 {
            let data = std::iter::successors(next_data(file, start, end), |(_, stop)| {
                next_data(file, *stop, end)
            });
            data.map(|(start, stop)| stop - start).sum()
        };
        let needed: u64 = ranges
            .iter()
            .map(|&(start, end)| end - start - allocated_len((start, end)))
            .sum();
        if needed == 0 {
            return Ok(());
        }
        // Check first, because a failed `fallocate` keeps the space that it has already allocated.
        if needed > crate::files::survey::disk_space_of(file, b"").free {
            return Err(Errno::NOSPC);
        }
        for (start, end) in ranges {
            match fs::fallocate(file, fs::FallocateFlags::KEEP_SIZE, *start, end - start) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => break,
                // On failure, truncating releases the blocks that were allocated beyond the end of the file.
                outcome => outcome.inspect_err(|_| _ = fs::ftruncate(file, self.len()))?,
            }
        }
        Ok(())
    }

    /// The file's length when it was opened.
    pub fn len(&self) -> u64 {
        u64::try_from(self.stat.st_size).unwrap_or(0)
    }

    /// Whether the inode may become the restored file. It must have no other hard link and grant no additional access,
    /// because the restored content could otherwise be changed through that link or through an open descriptor.
    fn is_reusable(&self, attributes: &Attributes, target: &Target) -> bool {
        self.stat.st_nlink == 1 && attributes.permit_current_access(&self.stat, target)
    }

    /// Applies the attributes if they differ and the inode may be reused. Returns whether the file now has them.
    fn ensure_attributes(&self, attributes: &Attributes, target: &Target) -> bool {
        if self.has_attributes(attributes, target) {
            return true;
        }
        if !self.is_reusable(attributes, target) {
            return false;
        }
        let file = self.file.as_fd();
        Unlocked::flags(file, target.trusted_flags(attributes.flags));
        let is_set = matches!(attributes.set(file, target), Ok(None));
        if attributes.link.is_none() {
            attributes.set_flags(file, target);
        }
        is_set
    }

    /// Accepts a file with identical content as the restored file. Returns false if the inode cannot be reused.
    pub fn adopt(&self, dir: &Arc<Dir>, entry: &Entry) -> bool {
        let (attributes, target) = (entry.into(), &dir.target);
        let is_adopted = self.ensure_attributes(&attributes, target);
        if is_adopted {
            dir.remove_side_files(&entry.name);
            dir.links
                .record_created(dir, &entry.name, &attributes, Ok(self.stat));
            target.count_file(entry.size());
            target.counts.bytes_kept.fetch_add(entry.size(), Relaxed);
        }
        is_adopted
    }

    /// Whether the file's attributes were correct when it was opened.
    pub(super) fn has_attributes(&self, attributes: &Attributes, target: &Target) -> bool {
        attributes.are_set(self.file.as_fd(), &self.stat, target)
    }

    /// Whether the file contains the segment's content at `offset`. If so, `buffer` holds that content, unless the
    /// segment is a hole. A read error counts as a difference.
    pub(crate) fn matches_segment(
        &self,
        offset: u64,
        segment: &Segment,
        keys: &VaultKeys,
        buffer: &mut Vec<u8>,
    ) -> bool {
        match segment.hash() {
            // A whole chunk's ID is the hash of its content, and a delta segment records the same kind of hash.
            Some(id) => self.read(offset, segment.len(), buffer) && keys.is_content(&id, buffer),
            None => self.is_zero(offset, segment.len(), buffer),
        }
    }

    /// Reads exactly `len` bytes at `offset` into `buffer`. Returns false if that fails.
    fn read(&self, offset: u64, len: u64, buffer: &mut Vec<u8>) -> bool {
        // Reject a range beyond the end of the file before allocating a buffer for it.
        if offset.checked_add(len).is_none_or(|end| end > self.len()) {
            return false;
        }
        let buffer_len = usize::try_from(len).unwrap_or(0);
        if buffer.capacity() < buffer_len {
            // In an unoptimised build, `resize` writes each byte separately.
            *buffer = vec![0; buffer_len];
        }
        buffer.resize(buffer_len, 0);
        let mut done = 0;
        while done < buffer.len() {
            match rustix::io::pread(&self.file, &mut buffer[done..], offset + done as u64) {
                Err(Errno::INTR) => {}
                Ok(0) | Err(_) => return false,
                Ok(read) => done += read,
            }
        }
        buffer.len() as u64 == len
    }

    /// Whether a range contains only zeros. Only allocated extents are read, so a hole of any length is cheap.
    fn is_zero(&self, offset: u64, len: u64, buffer: &mut Vec<u8>) -> bool {
        let end = offset.saturating_add(len).min(self.len());
        let mut at = offset;
        while let Some((start, stop)) = next_data(self.file.as_fd(), at, end) {
            let mut from = start;
            while from < stop {
                let piece = (stop - from).min(ZERO_CHECK_LEN as u64);
                if !self.read(from, piece, buffer) || buffer.iter().any(|byte| *byte != 0) {
                    return false;
                }
                from += piece;
            }
            at = stop;
        }
        true
    }
}

fn is_regular(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
}

/// The next allocated range between `at` and `end`. If the file system cannot report holes, it is the entire range.
pub(super) fn next_data(file: BorrowedFd<'_>, at: u64, end: u64) -> Option<(u64, u64)> {
    if at >= end {
        return None;
    }
    let start = match fs::seek(file, SeekFrom::Data(at)) {
        Ok(start) => start,
        Err(Errno::NXIO) => return None,
        Err(_) => return Some((at, end)),
    };
    if start >= end {
        return None;
    }
    let stop = fs::seek(file, SeekFrom::Hole(start)).unwrap_or(end);
    Some((start.max(at), stop.clamp(start.max(at) + 1, end)))
}
