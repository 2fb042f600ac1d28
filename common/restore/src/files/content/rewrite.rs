//! Large files of which something is there already. As a rule a new file is put together beside the old one, from its equal segments and
//! the store's. Written over, segment by segment, are the part that an interrupted restore left, the files of a cluster, and what the plan
//! says has no room for a copy.
//!
//! While that goes on the file is private and its time is that of 1970 or of the last write, never that of
//! the snapshot: it does not look finished. Nothing else keeps track of how far it came, because a restore
//! that is run again finds that out by comparing.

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

/// Zeros that are written at once where a file system cannot make holes.
const ZEROS: &[u8] = &[0; 64 * 1024];

/// What of an earlier version can be kept.
#[derive(Default)]
pub(super) struct Earlier {
    /// The file that is written, where that is not new.
    pub(super) itself: Option<Existing>,
    /// Another file, which will be replaced; its content is copied where it is right.
    pub(super) other: Option<Existing>,
}

impl BigFile {
    /// A file that is written under its own name, over what is there if that is safe from others.
    pub(crate) fn over(dir: &Arc<Dir>, entry: &Entry) -> Result<Arc<Self>> {
        if let Some(existing) = Existing::open_to_rewrite(dir, &entry.name, &entry.into()) {
            return Self::rewrite(dir, entry, existing, None, None);
        }
        // Where there is nothing yet it gets its name at once, so that the next restore goes on with it.
        match dir.create_new(&entry.name) {
            Ok(file) => Self::sized(Self::new(dir, entry, file, None, Earlier::default())),
            Err(Errno::EXIST) => Self::beside(dir, entry),
            Err(errno) => Err(dir.failed("create", &entry.name, errno)),
        }
    }

    /// A file that gets its name once it is whole.
    pub(crate) fn beside(dir: &Arc<Dir>, entry: &Entry) -> Result<Arc<Self>> {
        let other = dir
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
                    Some(begun) => return Self::rewrite(dir, entry, begun, Some(temporary), other),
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
            Earlier { itself: None, other },
        ))
    }

    fn rewrite(
        dir: &Arc<Dir>,
        entry: &Entry,
        itself: Existing,
        temporary: Option<Vec<u8>>,
        other: Option<Existing>,
    ) -> Result<Arc<Self>> {
        let failed = |doing, errno| dir.failed(doing, &entry.name, errno);
        let file = rustix::io::fcntl_dupfd_cloexec(&itself.file, 0).map_err(|errno| failed("open", errno))?;
        let resized = itself.len() != entry.size();
        let rewritten = Self::new(
            dir,
            entry,
            file,
            temporary,
            Earlier {
                itself: Some(itself),
                other,
            },
        );
        if resized {
            rewritten.begin()?;
            fs::ftruncate(&rewritten.file, entry.size()).map_err(|errno| failed("resize", errno))?;
        }
        Ok(Arc::new(rewritten))
    }

    /// Whether the content of that segment needed nothing but what was there. `raw` is a buffer.
    pub(crate) fn keep(
        &self,
        offset: u64,
        segment: &Segment,
        keys: &VaultKeys,
        raw: &mut Vec<u8>,
    ) -> Result<bool> {
        let mut holds = |file: &Option<Existing>| {
            file.as_ref()
                .is_some_and(|file| file.holds(offset, segment, keys, raw))
        };
        if holds(&self.earlier.itself) {
            self.skip(segment.len());
        } else if !holds(&self.earlier.other) {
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

    /// Writes over what is there, zeros too.
    pub(crate) fn overwrite(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.begin()?;
        self.write(offset, bytes)
    }

    /// Makes a hole where something else is.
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

    /// Before the first change: from here on, whatever happens, the file does not look finished and is
    /// nobody else's to read.
    fn begin(&self) -> Result<()> {
        let mut begun = self.begun.lock();
        if *begun || !self.is_rewritten() || self.is_beside() {
            return Ok(());
        }
        // The mode also keeps a half-written program from being run.
        fs::fchmod(&self.file, Mode::RUSR | Mode::WUSR)
            .and_then(|()| self.unfinished())
            // On disk before any of the content is: a power cut leaves no old time on new content either.
            .and_then(|()| fs::fsync(&self.file))
            .map_err(|errno| self.dir.failed("start rewriting", &self.name, errno))?;
        *begun = true;
        Ok(())
    }

    /// Sets the time of what is not finished. Writing moves it again, to a time that is not the
    /// snapshot's either.
    pub(super) fn unfinished(&self) -> rustix::io::Result<()> {
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let times = Timestamps {
            last_access: time(UTIME_OMIT),
            last_modification: time(0),
        };
        fs::futimens(&self.file, &times)
    }

    /// After a piece of it was written.
    pub(crate) fn end_region(&self) -> Result<()> {
        if self.is_beside() || (self.is_rewritten() && !*self.begun.lock()) {
            return Ok(());
        }
        self.unfinished()
            .map_err(|errno| self.dir.failed("set the time of", &self.name, errno))
    }

    /// Whether the file was there before and is written over.
    pub(crate) fn is_rewritten(&self) -> bool {
        self.earlier.itself.is_some()
    }
}
