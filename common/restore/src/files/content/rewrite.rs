//! Restores large files of which an older or incomplete version exists.
//!
//! Normally, a new file is assembled under a temporary name from the old file's matching segments and from the store.
//! Three kinds of file are overwritten in place instead, segment by segment: the incomplete file of an interrupted
//! restore, the files of a database cluster, and files for which the plan found no space for a copy.
//!
//! While a file is being overwritten, it is private, and its modification time is 1970 or that of the last write, never
//! the snapshot's. It therefore never looks finished. Progress is not recorded, because a repeated restore finds it by
//! comparing.

use super::{
    big_file::BigFile,
    existing::{Existing, next_data},
};
use crate::{
    Result,
    bounds::REWRITE_MIN,
    files::{dir::Dir, leftovers},
};
use holdfast_repo::{Entry, Segment, VaultKeys};
use rustix::{
    fs::{self, FallocateFlags, Mode, Timespec, Timestamps, UTIME_OMIT},
    io::Errno,
};
use std::{
    os::fd::AsFd as _,
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// A buffer of zeros, for file systems that cannot punch holes.
const ZEROS: &[u8] = &[0; 64 * 1024];

/// The existing files whose content can be reused.
#[derive(Default)]
pub(super) struct Earlier {
    /// The file that is being written, if it already existed.
    pub(super) itself: Option<Existing>,
    /// Another file that will be replaced. Its matching segments are copied.
    pub(super) other: Option<Existing>,
}

impl BigFile {
    /// Opens a file for writing under its final name. An existing file is overwritten only if other users cannot tamper
    /// with it.
    pub(crate) fn over(dir: &Arc<Dir>, entry: &Entry) -> Result<Arc<Self>> {
        if let Some(existing) = Existing::open_to_rewrite(dir, &entry.name, &entry.into()) {
            return Self::rewrite(dir, entry, existing, None, None);
        }
        // A new file gets its final name immediately, so that the next restore can resume it.
        match dir.create_new(&entry.name) {
            Ok(file) => Self::sized(Self::new(dir, entry, file, None, Earlier::default())),
            Err(Errno::EXIST) => Self::beside(dir, entry),
            Err(errno) => Err(dir.failed("create", &entry.name, errno)),
        }
    }

    /// Opens a file under a temporary name. It gets its final name once it is complete.
    pub(crate) fn beside(dir: &Arc<Dir>, entry: &Entry) -> Result<Arc<Self>> {
        let replaced = dir
            .target
            .rewrite
            .then(|| Existing::open(dir.fd(), &entry.name))
            .flatten();
        let mut temporary = dir.target.temporary_name();
        if entry.size() > REWRITE_MIN && !dir.target.is_cluster {
            temporary.extend(leftovers::suffix(&entry.name));
            if let Some(partial) = leftovers::partial_of(&dir.partials, &entry.name)
                && fs::renameat(dir.fd(), partial, dir.fd(), &temporary[..]).is_ok()
            {
                match Existing::open_to_rewrite(dir, &temporary, &entry.into()) {
                    Some(resumed) => return Self::rewrite(dir, entry, resumed, Some(temporary), replaced),
                    None => dir.remove(&temporary),
                }
            }
        }
        let file = dir
            .create_new(&temporary)
            .map_err(|errno| dir.failed("create", &entry.name, errno))?;
        Self::sized(Self::new(
            dir,
            entry,
            file,
            Some(temporary),
            Earlier {
                itself: None,
                other: replaced,
            },
        ))
    }

    fn rewrite(
        dir: &Arc<Dir>,
        entry: &Entry,
        overwritten: Existing,
        temporary: Option<Vec<u8>>,
        replaced: Option<Existing>,
    ) -> Result<Arc<Self>> {
        let failed = |doing, errno| dir.failed(doing, &entry.name, errno);
        let file =
            rustix::io::fcntl_dupfd_cloexec(&overwritten.file, 0).map_err(|errno| failed("open", errno))?;
        let resized = overwritten.len() != entry.size();
        let rewritten = Self::new(
            dir,
            entry,
            file,
            temporary,
            Earlier {
                itself: Some(overwritten),
                other: replaced,
            },
        );
        if resized {
            rewritten.begin()?;
            fs::ftruncate(&rewritten.file, entry.size()).map_err(|errno| failed("resize", errno))?;
        }
        Ok(Arc::new(rewritten))
    }

    /// Reuses a segment from the existing files. Returns false if it must be fetched. `raw` is a scratch buffer.
    pub(crate) fn keep(
        &self,
        offset: u64,
        segment: &Segment,
        keys: &VaultKeys,
        raw: &mut Vec<u8>,
    ) -> Result<bool> {
        let mut has_segment = |file: &Option<Existing>| {
            file.as_ref()
                .is_some_and(|file| file.holds(offset, segment, keys, raw))
        };
        if has_segment(&self.earlier.itself) {
            self.skip(segment.len());
        } else if !has_segment(&self.earlier.other) {
            return Ok(false);
        } else if let Segment::Hole(len) = segment {
            self.clear(offset, *len)?;
        } else {
            self.overwrite(offset, raw)?;
        }
        self.dir
            .target
            .counts
            .bytes_kept
            .fetch_add(segment.len(), Relaxed);
        Ok(true)
    }

    /// Overwrites existing content. Blocks of zeros are written too.
    pub(crate) fn overwrite(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.begin()?;
        self.write(offset, bytes)
    }

    /// Replaces a range of existing content with a hole.
    pub(crate) fn clear(&self, offset: u64, len: u64) -> Result<()> {
        self.begin()?;
        let failed = |errno| self.dir.failed("punch a hole in", &self.name, errno);
        let end = offset
            .saturating_add(len)
            .min(self.earlier.itself.as_ref().map_or(0, Existing::len));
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
        self.skip(len);
        Ok(())
    }

    fn write_zeros(&self, mut at: u64, end: u64) -> rustix::io::Result<()> {
        while at < end {
            let piece = &ZEROS[..ZEROS.len().min(usize::try_from(end - at).unwrap_or(usize::MAX))];
            match rustix::io::pwrite(&self.file, piece, at) {
                Err(Errno::INTR) => {}
                Ok(0) => return Err(Errno::NOSPC),
                outcome => at += outcome? as u64,
            }
        }
        Ok(())
    }

    /// Must precede the first change to an existing file. Makes the file private and marks it as unfinished, durably.
    fn begin(&self) -> Result<()> {
        let mut is_modified = self.begun.lock();
        if *is_modified || !self.is_rewritten() || self.is_beside() {
            return Ok(());
        }
        // The mode also prevents a half-written program from being executed.
        fs::fchmod(&self.file, Mode::RUSR | Mode::WUSR)
            .and_then(|()| self.unfinished())
            // Sync before writing content, so that a power cut cannot leave the old time on new content.
            .and_then(|()| fs::fsync(&self.file))
            .map_err(|errno| self.dir.failed("start rewriting", &self.name, errno))?;
        *is_modified = true;
        Ok(())
    }

    /// Sets the modification time to 1970. A later write advances it again, but never to the snapshot's time.
    pub(super) fn unfinished(&self) -> rustix::io::Result<()> {
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let times = Timestamps {
            last_access: time(UTIME_OMIT),
            last_modification: time(0),
        };
        fs::futimens(&self.file, &times)
    }

    /// Marks the file as unfinished again after a region was written.
    pub(crate) fn end_region(&self) -> Result<()> {
        if self.is_beside() || (self.is_rewritten() && !*self.begun.lock()) {
            return Ok(());
        }
        self.unfinished()
            .map_err(|errno| self.dir.failed("set the time of", &self.name, errno))
    }

    /// Whether the file already existed and is being overwritten.
    pub(crate) fn is_rewritten(&self) -> bool {
        self.earlier.itself.is_some()
    }
}
