//! A private file that collects the WAL segment that is being received.
//!
//! The file is never synced: after a restart, the segment is received again from its start.

use holdfast_core::{Result, UnixMillis, fault};
use holdfast_engine::blocking::blocking;
use holdfast_postgres::{Lsn, Segment, WalSurvey};
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

/// The number of bytes that are buffered before a write, so that a commit never waits for the local disk.
const BUFFER_LEN: usize = 1 << 20;
/// Segments use these names in turn, so that one can be archived while the next is received.
const NAMES: [&str; 2] = ["segment", "segment.odd"];

/// The received prefix of one segment.
pub(super) struct SegmentFile {
    path: PathBuf,
    file: Arc<File>,
    segment: Segment,
    written: u64,
    buffer: Vec<u8>,
    hasher: blake3::Hasher,
}

impl SegmentFile {
    /// Creates an empty file for `segment` in `dir`.
    pub fn create(dir: &Path, segment: Segment) -> Result<Self> {
        let path = dir.join(NAMES[(segment.number() % 2) as usize]);
        let mut options = File::options();
        options
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600);
        let file = options.open(&path).map_err(fault::io_at("create", &path))?;
        Ok(Self {
            path,
            file: Arc::new(file),
            segment,
            written: 0,
            buffer: Vec::new(),
            hasher: blake3::Hasher::new(),
        })
    }

    /// Removes the files that a killed agent has left in `dir`.
    pub fn remove_leftovers(dir: &Path) {
        for name in NAMES {
            let _ = fs::remove_file(dir.join(name));
        }
    }

    /// The open file, for writing a whole segment instead of pushing it.
    pub fn handle(&self) -> Arc<File> {
        Arc::clone(&self.file)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn segment(&self) -> Segment {
        self.segment
    }

    /// The position after the last received byte.
    pub fn end(&self) -> Lsn {
        Lsn(self.segment.start().0 + self.written + self.buffer.len() as u64)
    }

    /// The number of bytes still needed to complete the segment.
    pub fn missing_len(&self) -> u64 {
        u64::from(self.segment.size().bytes()) - self.written - self.buffer.len() as u64
    }

    /// The hash of the received bytes.
    pub fn digest(&self) -> [u8; 32] {
        *self.hasher.finalize().as_bytes()
    }

    pub fn hasher(&self) -> &blake3::Hasher {
        &self.hasher
    }

    /// Reads between one and `len_max` bytes from `start` on, which must have been received.
    pub async fn read(&self, start: Lsn, len_max: usize) -> Result<Vec<u8>> {
        let offset = start.0 - self.segment.start().0;
        if let Some(in_buffer) = offset.checked_sub(self.written) {
            let rest = &self.buffer[in_buffer as usize..];
            return Ok(rest[..rest.len().min(len_max)].to_vec());
        }
        let (file, mut bytes) = (
            self.handle(),
            vec![0; len_max.min((self.written - offset) as usize)],
        );
        let read = blocking(move || Ok(file.read_exact_at(&mut bytes, offset).map(|()| bytes))).await?;
        read.map_err(fault::io_at("read", &self.path))
    }

    /// Adds bytes to the buffer. The caller must not add more than [`Self::missing_len`].
    pub fn push(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.buffer.extend_from_slice(bytes);
    }

    /// Writes the buffer if it is full or the segment is complete.
    pub async fn flush_if_due(&mut self) -> Result<()> {
        if self.buffer.len() < BUFFER_LEN && self.missing_len() > 0 {
            return Ok(());
        }
        let (file, buffer, offset) = (
            Arc::clone(&self.file),
            std::mem::take(&mut self.buffer),
            self.written,
        );
        let written = blocking(move || Ok(file.write_all_at(&buffer, offset).map(|()| buffer))).await?;
        self.buffer = written.map_err(fault::io_at("write", &self.path))?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Copies the modification time from the server's copy of the segment in `wal_dir`. That time is reported as the
    /// latest recoverable time. The time of receipt would be too late while the agent is catching up.
    pub async fn copy_mtime(&self, wal_dir: &Path) -> Result<()> {
        let (file, original) = (Arc::clone(&self.file), wal_dir.join(self.segment.to_string()));
        let path = self.path.clone();
        blocking(
            move || match fs::metadata(original).and_then(|metadata| metadata.modified()) {
                Ok(time) => file
                    .set_modified(time)
                    .map_err(fault::io_at("set the time of", &path)),
                // The server has just recycled its copy.
                Err(_) => Ok(()),
            },
        )
        .await
    }

    /// Sets the modification time to that of the segment's last commit, for a server whose files the agent cannot read.
    /// `complete_at` is a time up to which all commits were received earlier, and applies if it is later.
    pub async fn set_mtime_from_commits(&self, complete_at: Option<UnixMillis>) -> Result<()> {
        let (path, segment) = (self.path.clone(), self.segment);
        let last_commit = blocking(move || {
            let mut survey = WalSurvey::replayed_from(segment.start());
            survey.begin(segment);
            let read = File::open(&path).and_then(|mut file| std::io::copy(&mut file, &mut survey));
            read.map_err(fault::io_at("read", &path))?;
            Ok(survey.commits().map(|(_, last)| last.at))
        });
        let time = last_commit.await?.max(complete_at);
        time.map_or(Ok(()), |time| self.set_mtime(time))
    }

    pub fn set_mtime(&self, time: UnixMillis) -> Result<()> {
        let set = self.file.set_modified(UNIX_EPOCH + Duration::from_millis(time));
        set.map_err(fault::io_at("set the time of", &self.path))
    }

    /// Continues with the following segment in a new file in `dir`, and returns the finished file.
    pub fn advance(&mut self, dir: &Path) -> Result<Self> {
        let segment = self.segment.next();
        let segment = segment.ok_or_else(|| fault::invalid("the WAL has reached its last segment"))?;
        let mut next = Self::create(dir, segment)?;
        next.buffer = std::mem::take(&mut self.buffer);
        Ok(std::mem::replace(self, next))
    }
}

impl Drop for SegmentFile {
    fn drop(&mut self) {
        // Remove the file, because it contains unencrypted WAL.
        let _ = fs::remove_file(&self.path);
    }
}
