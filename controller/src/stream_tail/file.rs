//! One stream tail's file in the store, and its claim file in the data directory. All operations here block on the
//! disk.
//!
//! A *stream tail* holds the newest part of a source's stream, as a sequence of *frames*, until a journal page stores
//! it. Frames are appended in place; every other change replaces the whole file.
//!
//! The claim file records that the tail belongs to this catalog, and contains the creation time of the tail's source.
//! Without it, a lost file could not be told from one that never existed, and a file whose source is gone could not be
//! deleted safely.

use super::{
    sections::{Place, Sections},
    state::{TailState, Version, encoded_len},
};
use crate::{
    catalog::durable,
    error::{Error, Result},
    storage::ingest::reserve_of,
};
use holdfast_core::{ErrorKind, StreamRange, UnixMillis, limits};
use holdfast_fs::Disk;
use holdfast_repo::{
    RepoError,
    stream::Frame,
    tail::{TAIL_DIR, TailEnd, TailFile, TailId, decode_tail_frame, encode_stamped_tail, encode_tail_frame},
};
use holdfast_store::MARKER;
use rustix::{
    fs::{AtFlags, CWD, StatxFlags, statx},
    io::Errno,
};
use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

/// Minimum and maximum number of zero bytes by which a file is extended. Syncing blocks that were already written needs
/// no metadata update.
const PREALLOCATION_MIN: u64 = 64 << 10;
const PREALLOCATION_MAX: u64 = 1 << 20;
/// For a write of at least this size, preallocation would cost more than it saves.
const LARGE_WRITE: u64 = 256 << 10;
const TEMPORARY_SUFFIX: &str = ".tmp";
/// A damaged file is kept under this suffix until its tail is deleted.
const DAMAGED_SUFFIX: &str = ".damaged";
/// The same mode as the store's objects.
const FILE_MODE: u32 = 0o640;

/// The four numbers in a file's header: the tenure (period of leadership), the writer number, the count of trimmed
/// frames, and 1 if frames were lost.
type Stamp = [u64; 4];

/// The space that a tail must leave free: the store's space reserve, divided by `divisor`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reserve {
    pub configured: Option<u64>,
    pub divisor: u64,
}

/// The append-only file of one stream tail, with its cached state.
pub(crate) struct TailLog {
    id: TailId,
    store: PathBuf,
    path: PathBuf,
    claim_path: PathBuf,
    state: TailState,
    /// The header of the file, as last read or written.
    stamp: Stamp,
    sections: Sections,
    /// The file and its inode number, once frames have been appended to it.
    open_file: Option<(File, u64)>,
    /// The length of the file, including preallocated space.
    allocated: u64,
    /// Whether the file may have unsynced data, or the remains of a write after its last frame.
    must_rewrite: bool,
    /// The lowest version that the file must have. A file below this version has lost frames.
    required_version: Version,
}

impl TailLog {
    /// Creates a tail that has no file yet.
    pub(super) fn new(id: TailId, store: &Path, claims: &Path) -> Self {
        let name = id.file_name();
        Self {
            id,
            store: store.to_owned(),
            path: store.join(TAIL_DIR).join(&name),
            claim_path: claims.join(name),
            state: TailState::default(),
            stamp: Stamp::default(),
            sections: Sections::of(&[]),
            open_file: None,
            allocated: 0,
            must_rewrite: true,
            required_version: Version::default(),
        }
    }

    pub(crate) fn state(&self) -> &TailState {
        &self.state
    }

    /// Loads the state from disk, and returns the frames before any damage.
    pub(crate) fn load(&mut self) -> Result<Vec<Frame>> {
        let claim = durable::read(&self.claim_path)?;
        let claim = claim.and_then(|bytes| String::from_utf8(bytes).ok()?.trim().parse().ok());
        let (file, was_damaged) = (self.decode()?, self.state.is_damaged);
        let is_intact = file.as_ref().is_some_and(|file| file.end != TailEnd::Corrupt);
        let (stamp, frames, bytes) =
            file.map_or_else(Default::default, |file| (file.stamp, file.frames, file.len));
        let mut version = version_of(stamp, frames.len());
        if claim.is_none() {
            // The tenures of another catalog are not comparable with this catalog's.
            (version.tenure, version.writer) = (0, 0);
            self.required_version = Version::default();
        }
        self.state = TailState {
            exists: true,
            claim,
            version,
            is_damaged: !is_intact || version < self.required_version,
            is_incomplete: is_marked_incomplete(stamp),
            bytes,
            ranges: Vec::new(),
        };
        self.state.add_ranges(&frames);
        (self.stamp, self.sections) = (stamp, Sections::of(&frames));
        self.must_rewrite = true;
        if self.state.is_damaged && !was_damaged {
            tracing::error!(source = %self.id.source, path = %self.path.display(), "a stream tail is missing or damaged");
        }
        Ok(frames)
    }

    /// Syncs data that a killed process may have left in the page cache, because its frames now count as stored.
    pub(super) fn sync_loaded(&self) {
        // The file and its directory.
        for path in self.path.ancestors().take(2) {
            if let Err(error) = File::open(path).and_then(|file| file.sync_all()) {
                tracing::debug!(path = %path.display(), %error, "cannot sync a stream tail");
            }
        }
    }

    /// Reads and checks the file. If it is damaged, the state records that, and only the frames before the damage are
    /// returned.
    pub(crate) fn read(&mut self) -> Result<Vec<Frame>> {
        if !self.state.exists {
            return Ok(Vec::new());
        }
        if !self.state.is_damaged
            && let Some(mut file) = self.decode()?
            && file.stamp == self.stamp
            && file.frames.len() >= self.sections.frame_count()
        {
            file.frames.truncate(self.sections.frame_count());
            return Ok(file.frames);
        }
        // The file is not as it was left. Load it again, which marks it as damaged if it has lost frames.
        self.required_version = self.required_version.max(self.state.version);
        self.load()
    }

    /// Appends frames with one write and one sync. Returns false, and appends nothing, unless the tail is intact at the
    /// expected version and has space for them.
    pub(crate) fn append(&mut self, expected: Version, frames: &[Frame], reserve: Reserve) -> Result<bool> {
        let accepts = |state: &TailState| {
            state.has(expected) && state.version == expected && state.has_space_for(frames)
        };
        if !accepts(&self.state) {
            return Ok(false);
        }
        let (file, inode) = match self.take_unchanged() {
            Some(opened) => opened,
            None => {
                let stored = self.read()?;
                if !accepts(&self.state) {
                    return Ok(false);
                }
                // Rewrite the file, and clear its incomplete mark: after a loss, a writer either supplies the data
                // again or reports a gap.
                self.write(&stored, expected, false)?;
                self.open()
                    .map_err(|error| Error::io("open", &self.path, error))?
            }
        };
        let (start, len) = (self.state.bytes, encoded_len(frames));
        let (end, mut padded_end) = (start + len, start + len);
        if end > self.allocated {
            if len < LARGE_WRITE {
                padded_end = (end + end.clamp(PREALLOCATION_MIN, PREALLOCATION_MAX))
                    .min(limits::STREAM_TAIL_MAX as u64);
            }
            self.check_space(padded_end - self.allocated, reserve)?;
        }
        let mut bytes = Vec::with_capacity((padded_end - start) as usize);
        for frame in frames {
            encode_tail_frame(&mut bytes, &frame.range, &frame.sealed, start);
        }
        bytes.resize((padded_end - start) as usize, 0);
        // Set before the write, so that it stays set if the write fails. A sync that has failed must not be repeated on
        // the same file.
        self.must_rewrite = true;
        file.write_all_at(&bytes, start)
            .and_then(|()| file.sync_data())
            .map_err(|error| Error::io("write", &self.path, error))?;
        self.must_rewrite = false;
        self.allocated = self.allocated.max(padded_end);
        self.sections.add(frames);
        self.open_file = Some((file, inode));
        self.state.bytes = end;
        self.state.version.frames += frames.len() as u64;
        self.state.add_ranges(frames);
        Ok(true)
    }

    /// Creates or rewrites the file for a new writer. `claim` is the creation time of the source. A tail left by an
    /// earlier source of the same name is deleted first.
    pub(crate) fn begin(&mut self, tenure: u64, writer: u64, claim: UnixMillis) -> Result<()> {
        if self.state.claim.is_some_and(|current| current < claim) {
            self.delete()?;
        }
        let frames = self.read_intact()?;
        let version = Version {
            tenure,
            writer,
            ..self.state.version
        };
        self.write(&frames, version, self.state.is_incomplete)?;
        self.set_claim(claim)
    }

    /// Claims a file that was found in the store, now that the catalog has its source.
    pub(super) fn adopt(&mut self, claim: UnixMillis) -> Result<()> {
        if !self.state.exists || self.state.claim.is_some() {
            return Ok(());
        }
        let frames = self.read_intact()?;
        self.write(&frames, self.state.version, self.state.is_incomplete)?;
        self.set_claim(claim)
    }

    /// Clears the incomplete mark, for a source whose stream no writer will continue.
    pub(super) fn clear_incomplete(&mut self) -> Result<()> {
        if !self.state.is_incomplete {
            return Ok(());
        }
        let frames = self.read_intact()?;
        self.write(&frames, self.state.version, false)
    }

    /// Removes the frames that are no longer needed, and checks the others.
    pub(super) fn trim(&mut self, is_covered: impl Fn(&StreamRange) -> bool) -> Result<()> {
        let mut frames = match self.read_from(self.sections.covered_until(&is_covered)) {
            Some(frames) => frames,
            None => self.read_intact()?,
        };
        frames.retain(|frame| !is_covered(&frame.range));
        if self.state.exists && frames.len() < self.sections.frame_count() {
            self.write(&frames, self.state.version, self.state.is_incomplete)?;
        }
        Ok(())
    }

    /// Accepts that a damaged file has lost frames. Keeps the frames before the damage, or those of another member's
    /// outdated copy, and marks the tail as incomplete. Changes nothing if the file turns out to be intact.
    pub(crate) fn salvage(&mut self, tenure: u64, writer: u64, copy: Option<&[u8]>) -> Result<()> {
        let mut frames = self.read()?;
        if !self.state.is_damaged {
            return Ok(());
        }
        let mut found_version = self.state.version;
        if let Some(bytes) = copy {
            let file = self.decode_copy(bytes)?;
            (found_version, frames) = (version_of(file.stamp, file.frames.len()), file.frames);
        }
        let damaged_path = with_suffix(&self.path, DAMAGED_SUFFIX);
        durable::remove(&damaged_path)?;
        if let Err(error) = fs::hard_link(&self.path, &damaged_path) {
            tracing::debug!(%error, "cannot keep a damaged stream tail");
        }
        self.write(
            &frames,
            Version {
                tenure,
                writer,
                ..found_version
            },
            true,
        )?;
        tracing::error!(source = %self.id.source, "no controller has a complete stream tail; acknowledged data may be lost");
        Ok(())
    }

    /// The content for [`Self::install`] on another member.
    pub(crate) fn export(&mut self) -> Result<Vec<u8>> {
        let frames = self.read_intact()?;
        if !self.state.exists {
            return Err(Error::refused(
                ErrorKind::Unavailable,
                "the stream tail was deleted",
            ));
        }
        let stamp = stamp_of(self.state.version, frames.len(), self.state.is_incomplete);
        Ok(encode_stamped_tail(&self.id, stamp, &frames))
    }

    /// Replaces the file with another member's, unless that is older. A delayed copy thus cannot remove frames.
    pub(crate) fn install(
        &mut self,
        bytes: &[u8],
        claim: Option<UnixMillis>,
        reserve: Reserve,
    ) -> Result<()> {
        let file = self.decode_copy(bytes)?;
        let version = version_of(file.stamp, file.frames.len());
        if self.state.has(version) && self.state.claim >= claim {
            return Ok(());
        }
        self.check_space(bytes.len() as u64, reserve)?;
        self.write(&file.frames, version, is_marked_incomplete(file.stamp))?;
        claim.map_or(Ok(()), |claim| self.set_claim(claim))
    }

    /// Deletes the file before the claim, so that an interrupted deletion is repeated.
    pub(super) fn delete(&mut self) -> Result<()> {
        self.check_mounted()?;
        for path in [&self.path, &self.claim_path] {
            for suffix in [TEMPORARY_SUFFIX, DAMAGED_SUFFIX, ""] {
                durable::remove(&with_suffix(path, suffix))?;
            }
            if let Some(dir) = path.parent().filter(|dir| dir.exists()) {
                durable::sync_dir(dir)?;
            }
        }
        (self.state, self.stamp, self.open_file, self.required_version) = Default::default();
        self.sections = Sections::of(&[]);
        Ok(())
    }

    fn read_intact(&mut self) -> Result<Vec<Frame>> {
        let frames = self.read()?;
        if self.state.is_damaged {
            let text = format!(
                "the stream tail of {} is damaged and awaits repair",
                self.id.source
            );
            return Err(Error::refused(ErrorKind::Unavailable, text));
        }
        Ok(frames)
    }

    fn decode_copy(&self, bytes: &[u8]) -> Result<TailFile> {
        let file = TailFile::decode(bytes)?;
        if file.id != self.id || file.end != TailEnd::Clean {
            return Err(Error::corrupt("the copy of a stream tail", "it is incomplete"));
        }
        Ok(file)
    }

    /// Reads and decodes the file. Returns `None` if it is missing, unreadable, or belongs to another tail.
    fn decode(&self) -> Result<Option<TailFile>> {
        let read = File::open(&self.path).and_then(|file| {
            let limit = limits::STREAM_TAIL_MAX as u64 + 1;
            let mut bytes = Vec::with_capacity(file.metadata()?.len().min(limit) as usize);
            file.take(limit).read_to_end(&mut bytes)?;
            Ok(bytes)
        });
        match read {
            Ok(bytes) => match TailFile::decode(&bytes) {
                Err(error @ RepoError::TooNew { .. }) => Err(error.into()),
                decoded => Ok(decoded.ok().filter(|file| file.id == self.id)),
            },
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::IO)) => {
                self.check_mounted().map(|()| None)
            }
            Err(error) => Err(Error::io("read", &self.path, error)),
        }
    }

    /// Reads the frames from `start` on. Returns `None` unless they are as they were left.
    fn read_from(&mut self, start: Place) -> Option<Vec<Frame>> {
        let (file, _) = self.take_unchanged()?;
        let mut bytes = vec![0; self.state.bytes.checked_sub(start.offset)? as usize];
        file.read_exact_at(&mut bytes, start.offset).ok()?;
        let (mut frames, mut rest) = (Vec::new(), &bytes[..]);
        while let Some((frame, after)) = decode_tail_frame(rest) {
            frames.push(frame);
            rest = after;
        }
        (start.frames + frames.len() == self.sections.frame_count()).then_some(frames)
    }

    /// Returns the open file if frames can be appended to it. Its path is checked each time, which detects deletion,
    /// replacement and truncation.
    fn take_unchanged(&mut self) -> Option<(File, u64)> {
        let opened = self.open_file.take();
        if self.must_rewrite || self.state.is_incomplete || self.state.is_damaged {
            return None;
        }
        let (file, inode) = opened.or_else(|| self.open().ok())?;
        // Asking for the file's times would make the kernel update them with the next write.
        let found = statx(
            CWD,
            &self.path,
            AtFlags::empty(),
            StatxFlags::INO | StatxFlags::SIZE,
        )
        .ok()?;
        ((found.stx_ino, found.stx_size) == (inode, self.allocated)).then_some((file, inode))
    }

    fn open(&self) -> io::Result<(File, u64)> {
        let file = File::options().read(true).write(true).open(&self.path)?;
        let inode = file.metadata()?.ino();
        Ok((file, inode))
    }

    /// Replaces the file atomically.
    fn write(&mut self, frames: &[Frame], version: Version, is_incomplete: bool) -> Result<()> {
        self.check_mounted()?;
        let dir = self.store.join(TAIL_DIR);
        match fs::create_dir(&dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(Error::io("create the directory", &dir, error));
            }
            // If this tail already has a file, the directory is durable. Otherwise, another tail may have created the
            // directory without having synced it yet.
            Err(_) if self.state.exists => {}
            _ => durable::sync_dir(&self.store)?,
        }
        let stamp = stamp_of(version, frames.len(), is_incomplete);
        let bytes = encode_stamped_tail(&self.id, stamp, frames);
        self.must_rewrite = true;
        self.open_file = None;
        replace(&self.path, &bytes)?;
        self.state = TailState {
            exists: true,
            claim: self.state.claim,
            version,
            is_damaged: false,
            is_incomplete,
            bytes: bytes.len() as u64,
            ranges: Vec::new(),
        };
        self.state.add_ranges(frames);
        (self.stamp, self.sections) = (stamp, Sections::of(frames));
        self.allocated = self.state.bytes;
        (self.must_rewrite, self.required_version) = (false, version);
        Ok(())
    }

    fn set_claim(&mut self, claim: UnixMillis) -> Result<()> {
        if self.state.claim != Some(claim) {
            self.claim_path.parent().map_or(Ok(()), durable::create_dir)?;
            replace(&self.claim_path, format!("{claim}\n").as_bytes())?;
            self.state.claim = Some(claim);
        }
        Ok(())
    }

    /// Checks that the store is mounted, so that an empty mount point is not mistaken for a store that has lost its
    /// files.
    fn check_mounted(&self) -> Result<()> {
        if self.store.join(MARKER).exists() {
            return Ok(());
        }
        let text = format!("the store at {} is offline; mount its disk", self.store.display());
        Err(Error::refused(ErrorKind::Unavailable, text))
    }

    fn check_space(&self, len: u64, reserve: Reserve) -> Result<()> {
        let Disk { total, free } = Disk::at(&self.store)
            .map_err(|error| Error::io("check the free space of", &self.store, error))?;
        if free >= (reserve_of(reserve.configured, total) / reserve.divisor).saturating_add(len) {
            return Ok(());
        }
        Err(Error::no_space(format!(
            "the store is full ({} MiB free); add space, or delete snapshots and run `holdfastctl gc`",
            free >> 20
        )))
    }
}

/// The header of a file that holds `count` frames at this version.
fn stamp_of(version: Version, count: usize, is_incomplete: bool) -> Stamp {
    let trimmed = version.frames.saturating_sub(count as u64);
    [version.tenure, version.writer, trimmed, u64::from(is_incomplete)]
}

/// The version of a file that has this header and holds `count` frames.
fn version_of([tenure, writer, trimmed, _]: Stamp, count: usize) -> Version {
    Version {
        tenure,
        writer,
        frames: trimmed.saturating_add(count as u64),
    }
}

/// Whether this header records that frames were lost.
fn is_marked_incomplete([.., incomplete]: Stamp) -> bool {
    incomplete != 0
}

/// Appends a suffix to a path. Names can contain dots, so the suffix cannot be set as an extension.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Replaces a file durably. Leaves no temporary file on a full disk.
fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let temp_path = with_suffix(path, TEMPORARY_SUFFIX);
    durable::remove(&temp_path)?;
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(FILE_MODE)
        .open(&temp_path);
    if let Err(error) = created.and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_data())) {
        let _ = durable::remove(&temp_path);
        return Err(Error::io("write", &temp_path, error));
    }
    durable::rename_durably(&temp_path, path)
}

#[cfg(test)]
mod tests;
