//! Reads parts of an archive in a snapshot, and checks the free space for copies of them.

use holdfast_core::ErrorKind;
use holdfast_dump::{DumpError, database::Stored};
use holdfast_restore::{
    RestoreError, Result,
    error::check_cancelled,
    files::disk_space_of,
    read::ranges::{ContentCache, RangeReader, StoredFile},
    restorer::RestoreJob,
};
use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    os::{fd::AsFd as _, unix::ffi::OsStrExt as _},
    sync::Arc,
};

/// Each part is read only once, so the reader's cache is discarded after this many bytes.
const CACHED_LEN_MAX: usize = 32 << 20;

/// An archive whose chunks are fetched and verified when they are read.
pub(super) struct StoredArchive<'s, 'j> {
    job: &'s RestoreJob<'j>,
    file: Arc<StoredFile>,
    reader: RangeReader,
    cached_len: usize,
    position: u64,
    /// The number of reserved bytes that have not been reported as progress.
    unreported: u64,
    failure: Option<RestoreError>,
}

impl<'s, 'j> StoredArchive<'s, 'j> {
    pub fn open(job: &'s mut RestoreJob<'j>, path: &str) -> Result<Self> {
        let found = job.snapshot.lookup_blocking(job.opener, path.as_bytes())?;
        let file = StoredFile::of(&found.entry).ok_or(RestoreError::WrongKind {
            path: found.path,
            wanted: "a regular file",
        })?;
        Ok(Self {
            file,
            reader: new_reader(job)?,
            cached_len: 0,
            position: 0,
            unreported: 0,
            failure: None,
            job,
        })
    }

    /// Why a read has failed, if one has. Its I/O error does not have the cause.
    pub fn into_failure(self) -> Option<RestoreError> {
        self.failure
    }

    /// Reads up to the end of a chunk, so that no further one is fetched only to fill the buffer.
    fn read_chunk(&mut self, buffer: &mut [u8]) -> Result<usize> {
        check_cancelled(&self.job.options.cancel)?;
        if self.position >= self.file.size {
            return Ok(0);
        }
        if self.cached_len >= CACHED_LEN_MAX {
            self.reader = new_reader(self.job)?;
            self.cached_len = 0;
        }
        let (start, segment) = self.reader.segment_at(&self.file, self.position)?;
        let end = (start + segment.len()).min(self.position + buffer.len() as u64);
        let bytes = self.reader.read(&self.file, self.position..end)?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        self.position += bytes.len() as u64;
        self.cached_len += bytes.len();
        let progress = self.unreported.min(bytes.len() as u64);
        self.unreported -= progress;
        self.job.options.progress.add_bytes(progress);
        Ok(bytes.len())
    }
}

impl Read for StoredArchive<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_chunk(buffer).map_err(|error| {
            self.failure = Some(error);
            io::Error::other("the archive cannot be read")
        })
    }
}

impl Seek for StoredArchive<'_, '_> {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let position = match target {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
            SeekFrom::End(distance) => self.file.size.checked_add_signed(distance),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl Stored for StoredArchive<'_, '_> {
    fn reserve(&mut self, len: u64) -> holdfast_dump::Result<()> {
        self.job.options.progress.add_totals(0, len);
        self.unreported += len;
        check_space(self.job, len)
    }
}

fn new_reader(job: &RestoreJob<'_>) -> Result<RangeReader> {
    Ok(RangeReader::new(job.snapshot.reader(), &ContentCache::new()?))
}

/// Fails unless the job's directory has space for `len` more bytes.
pub(super) fn check_space(job: &RestoreJob<'_>, len: u64) -> holdfast_dump::Result<()> {
    let dir = job.dir.canonicalize()?;
    let mut space = disk_space_of(File::open(&dir)?.as_fd(), dir.as_os_str().as_bytes());
    space.written = len;
    if space.is_exact && !space.is_enough() && !job.options.no_space_check {
        let message = format!(
            "{space}; free some space, change TMPDIR or scratch in agent.toml, or use --no-space-check"
        );
        return Err(DumpError::new(ErrorKind::NoSpace, message));
    }
    Ok(())
}
