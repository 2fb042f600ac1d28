//! Restores large files of which an older or incomplete version exists.
//!
//! Normally, a new file is assembled under a temporary name from the old file's matching segments and from the store.
//! Three kinds of file are overwritten in place instead, segment by segment: the incomplete file of an interrupted
//! restore, the files of a database cluster, and files for which the restore plan found no space for a copy.
//!
//! While a file is being overwritten, only its owner can access it, and its modification time is 1970 or that of the
//! last write, never the snapshot's. It therefore never looks finished. Progress is not recorded, because a repeated
//! restore compares each segment with the snapshot.

use super::{
    big_file::BigFile,
    direct::write_all_at,
    existing::{ExistingFile, next_data},
};
use crate::{
    Result,
    bounds::REWRITE_MIN,
    files::{content::big_file::ReusableFiles, dir::Dir, leftovers},
};
use holdfast_repo::{Entry, Segment, VaultKeys};
use rustix::{
    fs::{self, FallocateFlags, Mode},
    io::Errno,
};
use std::{
    os::fd::AsFd as _,
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// A buffer of zeros, for file systems that cannot punch holes.
const ZEROS: &[u8] = &[0; 64 * 1024];

impl BigFile {
    /// Opens a file for writing under its final name. An existing file is overwritten only if other users cannot tamper
    /// with it.
    pub(crate) fn open_in_place(dir: &Arc<Dir>, entry: &Entry) -> Result<Arc<Self>> {
        if let Some(existing) = ExistingFile::open_to_rewrite(dir, &entry.name, &entry.into()) {
            return Self::from_existing(dir, entry, existing, None, None);
        }
        // A new file gets its final name immediately, so that the next restore can resume it.
        match dir.create_new(&entry.name) {
            Ok(file) => Self::with_final_size(Self::new(dir, entry, file, None, ReusableFiles::default())),
            Err(Errno::EXIST) => Self::open_temporary(dir, entry),
            Err(errno) => Err(dir.entry_error("create", &entry.name, errno)),
        }
    }

    /// Opens a file under a temporary name. It gets its final name once it is complete.
    pub(crate) fn open_temporary(dir: &Arc<Dir>, entry: &Entry) -> Result<Arc<Self>> {
        let replaced = dir
            .target
            .reuses_existing
            .then(|| ExistingFile::open(dir.fd(), &entry.name))
            .flatten();
        let mut temporary_name = dir.target.temporary_name();
        if entry.size() > REWRITE_MIN && !dir.target.is_database_cluster {
            temporary_name.extend(leftovers::suffix(&entry.name));
            // Resume the incomplete copy that an interrupted restore left, if there is one.
            if let Some(partial) = leftovers::find_partial(&dir.partials, &entry.name)
                && fs::renameat(dir.fd(), partial, dir.fd(), &temporary_name[..]).is_ok()
            {
                match ExistingFile::open_to_rewrite(dir, &temporary_name, &entry.into()) {
                    Some(resumed) => {
                        return Self::from_existing(dir, entry, resumed, Some(temporary_name), replaced);
                    }
                    None => dir.remove(&temporary_name),
                }
            }
        }
        let file = dir
            .create_new(&temporary_name)
            .map_err(|errno| dir.entry_error("create", &entry.name, errno))?;
        Self::with_final_size(Self::new(
            dir,
            entry,
            file,
            Some(temporary_name),
            ReusableFiles {
                overwritten: None,
                replaced,
            },
        ))
    }

    /// Prepares to write into the existing file `overwritten`, and resizes it if necessary.
    fn from_existing(
        dir: &Arc<Dir>,
        entry: &Entry,
        overwritten: ExistingFile,
        temporary_name: Option<Vec<u8>>,
        replaced: Option<ExistingFile>,
    ) -> Result<Arc<Self>> {
        let failed = |doing, errno| dir.entry_error(doing, &entry.name, errno);
        let file =
            rustix::io::fcntl_dupfd_cloexec(&overwritten.file, 0).map_err(|errno| failed("open", errno))?;
        let needs_resize = overwritten.len() != entry.size();
        let big_file = Self::new(
            dir,
            entry,
            file,
            temporary_name,
            ReusableFiles {
                overwritten: Some(overwritten),
                replaced,
            },
        );
        if needs_resize {
            big_file.begin_overwrite()?;
            fs::ftruncate(&big_file.file, entry.size()).map_err(|errno| failed("resize", errno))?;
        }
        Ok(Arc::new(big_file))
    }

    /// Reuses a segment from the existing files. Returns false if it must be fetched. `buffer` is scratch space.
    pub(crate) fn reuse_segment(
        &self,
        offset: u64,
        segment: &Segment,
        keys: &VaultKeys,
        buffer: &mut Vec<u8>,
    ) -> Result<bool> {
        let mut has_segment = |file: &Option<ExistingFile>| {
            file.as_ref()
                .is_some_and(|file| file.matches_segment(offset, segment, keys, buffer))
        };
        if has_segment(&self.reusable.overwritten) {
            self.count_done(segment.len());
        } else if !has_segment(&self.reusable.replaced) {
            return Ok(false);
        } else if let Segment::Hole(len) = segment {
            self.punch_hole(offset, *len)?;
        } else {
            // The comparison left the content of the replaced file's segment in `buffer`.
            self.overwrite(offset, buffer)?;
        }
        self.dir
            .target
            .counts
            .bytes_kept
            .fetch_add(segment.len(), Relaxed);
        Ok(true)
    }

    /// Overwrites existing content. Blocks of zeros are written too.
    pub fn overwrite(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.begin_overwrite()?;
        self.write(offset, bytes)
    }

    /// Replaces a range of existing content with a hole.
    pub(crate) fn punch_hole(&self, offset: u64, len: u64) -> Result<()> {
        self.begin_overwrite()?;
        let failed = |errno| self.dir.entry_error("punch a hole in", &self.name, errno);
        let end = offset
            .saturating_add(len)
            .min(self.reusable.overwritten.as_ref().map_or(0, ExistingFile::len));
        let mut at = offset;
        while let Some((start, stop)) = next_data(self.file.as_fd(), at, end) {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            match fs::fallocate(&self.file, flags, start, stop - start) {
                Ok(()) => {}
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.write_zeros(start, stop).map_err(failed)?,
                Err(errno) => return Err(failed(errno)),
            }
            at = stop;
        }
        self.count_done(len);
        Ok(())
    }

    fn write_zeros(&self, mut at: u64, end: u64) -> rustix::io::Result<()> {
        while at < end {
            let piece = &ZEROS[..ZEROS.len().min(usize::try_from(end - at).unwrap_or(usize::MAX))];
            write_all_at(self.file.as_fd(), at, piece)?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Must precede the first change to an existing file. Makes the file private and marks it as unfinished, durably.
    fn begin_overwrite(&self) -> Result<()> {
        let mut is_modified = self.is_modified.lock();
        if *is_modified || !self.is_rewritten() || self.has_temporary_name() {
            return Ok(());
        }
        // The mode also prevents a half-written program from being executed.
        fs::fchmod(&self.file, Mode::RUSR | Mode::WUSR)
            .and_then(|()| self.mark_unfinished())
            // Sync before writing content, so that a power cut cannot leave the old time on new content.
            .and_then(|()| fs::fsync(&self.file))
            .map_err(|errno| self.dir.entry_error("start rewriting", &self.name, errno))?;
        *is_modified = true;
        Ok(())
    }

    /// Marks the file as unfinished again after a region was written.
    pub(crate) fn end_region(&self) -> Result<()> {
        // Skip a temporary file, and an existing file that is still unchanged.
        if self.has_temporary_name() || (self.is_rewritten() && !*self.is_modified.lock()) {
            return Ok(());
        }
        self.mark_unfinished()
            .map_err(|errno| self.dir.entry_error("set the time of", &self.name, errno))
    }
}
