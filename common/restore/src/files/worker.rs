//! The worker threads of a restore, which fetch, decrypt and write file content.

use super::{
    content::{big_file::BigFile, direct::write_all_at, existing::ExistingFile, sparse::data_ranges},
    dir::Dir,
    metadata::attributes::Attributes,
};
use crate::{
    ChunkReader, Fetched, Result,
    files::content::staging::Staging,
    pool::Pool,
    read::content::{PartsCache, SegmentReader, fetch_len},
};
use holdfast_core::ChunkId;
use holdfast_repo::{ChunkRef, Content, Entry, EntryKind, Segment};
use std::{
    collections::HashMap,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::Arc,
};
use tokio::sync::OwnedSemaphorePermit;

/// The number of small files that a worker writes before it syncs them. The first `fsync` then makes most of them
/// durable, so the others are cheap.
const SYNC_BATCH_FILES: usize = 16;

/// A small file that is complete but may still have a temporary name.
struct WrittenFile {
    dir: Arc<Dir>,
    entry: Entry,
    file: OwnedFd,
    temporary: Option<Vec<u8>>,
}

impl WrittenFile {
    /// Gives the file its final name. If it `replaces` an existing entry, it is synced first.
    fn commit(self, replaces: bool) -> Result<()> {
        let Self {
            dir,
            entry,
            file,
            temporary,
        } = self;
        let synced = if replaces {
            rustix::fs::fsync(&file)
        } else {
            Ok(())
        };
        synced
            .map_err(|errno| dir.entry_error("sync", &entry.name, errno))
            .and_then(|()| {
                dir.commit(
                    file.as_fd(),
                    temporary.as_deref(),
                    &entry.name,
                    &Attributes::from(&entry),
                )
            })
            .map(|()| dir.target.count_file(entry.size()))
            .inspect_err(|_| dir.remove(temporary.as_deref().unwrap_or(&entry.name)))
            .or_else(|error| dir.abandon_entry(&entry, error))
    }

    /// Syncs and commits all files, continuing after an error. Returns the first error.
    fn commit_all(unsynced: &mut Vec<Self>) -> Result<()> {
        let outcomes: Vec<_> = unsynced.drain(..).map(|written| written.commit(true)).collect();
        outcomes.into_iter().collect()
    }
}

/// A unit of work for one worker.
pub(super) enum Task {
    /// A batch of small files.
    Files {
        files: Vec<(Arc<Dir>, Entry)>,
        /// The memory that the task reserves for its content.
        bytes: usize,
        /// The blobs that were read ahead, and the reservation of their memory.
        fetched: HashMap<ChunkId, Fetched>,
        permit: OwnedSemaphorePermit,
    },
    /// A file that may already exist. It is replaced entirely if it differs.
    Replace {
        dir: Arc<Dir>,
        entry: Entry,
        segments: Vec<Segment>,
    },
    /// A region of a large file.
    Region {
        file: Arc<BigFile>,
        offset: u64,
        segments: Vec<Segment>,
    },
}

pub(super) struct Worker {
    reader: SegmentReader,
    /// The decrypted content of the current segment.
    plaintext: Vec<u8>,
    /// A buffer for the content of existing files.
    compare_buffer: Vec<u8>,
    staging: Staging,
}

impl Worker {
    pub(super) fn new(reader: &ChunkReader, cache: &Arc<PartsCache>) -> Result<Self> {
        Ok(Self {
            reader: SegmentReader::new(reader, Arc::clone(cache))?,
            plaintext: Vec::new(),
            compare_buffer: Vec::new(),
            staging: Staging::default(),
        })
    }

    /// Runs one task. Returns only errors that abort the restore; others are recorded as problems.
    pub(super) fn work(&mut self, task: Task, pool: &Pool<'_, Task>) -> Result<()> {
        match task {
            Task::Files {
                mut files,
                bytes,
                fetched,
                permit: _permit,
            } => {
                files.retain(|(dir, entry)| {
                    let is_reused = dir.target.reuses_existing
                        && self.reuse_if_identical(dir, entry, &inline_segments(entry));
                    !is_reused
                });
                let _reservation = pool.reserve(bytes);
                self.write_batch(files, fetched, pool)
            }
            Task::Replace { dir, entry, segments } => {
                if self.reuse_if_identical(&dir, &entry, &segments) {
                    return Ok(());
                }
                let _reservation = pool.reserve(fetch_len(&segments));
                match BigFile::open_temporary(&dir, &entry) {
                    Ok(file) => {
                        let outcome = self.write_region(&file, 0, &segments);
                        outcome.or_else(|error| file.fail(error))
                    }
                    Err(error) => dir.abandon_entry(&entry, error),
                }
            }
            Task::Region { file, .. } if file.has_failed() => Ok(()),
            Task::Region {
                file,
                offset,
                segments,
            } => {
                let _reservation = pool.reserve(fetch_len(&segments));
                let outcome = self.write_region(&file, offset, &segments);
                outcome.or_else(|error| file.fail(error))
            }
        }
    }

    /// Fetches and writes small files. Those that replace an existing entry are synced in groups before their rename.
    fn write_batch(
        &mut self,
        files: Vec<(Arc<Dir>, Entry)>,
        mut fetched: HashMap<ChunkId, Fetched>,
        pool: &Pool<'_, Task>,
    ) -> Result<()> {
        let segments: Vec<Segment> = files
            .iter()
            .flat_map(|(_, entry)| inline_chunks(entry))
            .filter(|chunk| !fetched.contains_key(&chunk.id))
            .map(|chunk| Segment::Whole(*chunk))
            .collect();
        fetched.extend(self.reader.fetch(&segments)?);
        let mut unsynced = Vec::new();
        let outcome = files.into_iter().try_for_each(|(dir, entry)| {
            pool.check()?;
            let (file, temporary) = match self.write_small_file(&dir, &entry, &fetched) {
                Ok(created) => created,
                Err(error) => return dir.abandon_entry(&entry, error),
            };
            let written = WrittenFile {
                dir,
                entry,
                file,
                temporary,
            };
            if !written.dir.replaces(&written.entry.name) {
                return written.commit(false);
            }
            // Starts writeback without waiting for it.
            let _ = rustix::fs::fadvise(&written.file, 0, None, rustix::fs::Advice::DontNeed);
            // Each unsynced file stays open, so use smaller batches if the limit on open files is low.
            let batch_len = SYNC_BATCH_FILES.min(written.dir.target.open_dirs_max / SYNC_BATCH_FILES);
            unsynced.push(written);
            if unsynced.len() < batch_len {
                Ok(())
            } else {
                WrittenFile::commit_all(&mut unsynced)
            }
        });
        outcome.and(WrittenFile::commit_all(&mut unsynced))
    }

    /// Whether an identical file already exists. If so, its attributes are corrected and it counts as restored.
    fn reuse_if_identical(&mut self, dir: &Arc<Dir>, entry: &Entry, segments: &[Segment]) -> bool {
        let Some(existing) =
            ExistingFile::open(dir.fd(), &entry.name).filter(|file| file.len() == entry.size())
        else {
            return false;
        };
        let keys = self.reader.opener().keys();
        let mut offset = 0;
        for segment in segments {
            if !existing.matches_segment(offset, segment, keys, &mut self.compare_buffer) {
                return false;
            }
            offset += segment.len();
        }
        offset == entry.size() && existing.adopt(dir, entry)
    }

    fn write_region(&mut self, file: &BigFile, offset: u64, segments: &[Segment]) -> Result<()> {
        // Discard content that a failed earlier region left behind.
        self.staging.clear();
        self.fill_region(file, offset, segments)?;
        self.staging.flush(file)?;
        file.end_region()
    }

    fn fill_region(&mut self, file: &BigFile, mut offset: u64, segments: &[Segment]) -> Result<()> {
        let mut to_fetch = Vec::with_capacity(segments.len());
        for segment in segments {
            let keys = self.reader.opener().keys();
            if !file.reuse_segment(offset, segment, keys, &mut self.compare_buffer)? {
                to_fetch.push((offset, segment));
            }
            offset = offset.saturating_add(segment.len());
        }
        let fetched = self.reader.fetch(to_fetch.iter().map(|(_, segment)| *segment))?;
        let mut last: Option<&Segment> = None;
        for (offset, segment) in to_fetch {
            if let Segment::Hole(len) = segment {
                if file.is_rewritten() {
                    file.punch_hole(offset, *len)?;
                } else {
                    file.count_done(*len);
                }
                continue;
            }
            // A run of identical segments, as in a zero-filled disk image, is decrypted only once.
            if last != Some(segment) {
                self.reader.read(segment, &fetched, &mut self.plaintext)?;
                last = Some(segment);
            }
            if file.is_rewritten() {
                file.overwrite(offset, &self.plaintext)?;
            } else {
                self.staging.write(file, offset, &self.plaintext)?;
            }
        }
        Ok(())
    }

    /// Writes a file with its attributes, and returns it with its temporary name.
    fn write_small_file(
        &mut self,
        dir: &Arc<Dir>,
        entry: &Entry,
        fetched: &HashMap<ChunkId, Fetched>,
    ) -> Result<(OwnedFd, Option<Vec<u8>>)> {
        let chunks = inline_chunks(entry);
        // Decrypt before creating the file, so that nothing is created if its only chunk is corrupt.
        if let [first, ..] = chunks {
            self.reader
                .opener()
                .open_data(first, fetched.get(&first.id), &mut self.plaintext)?;
        }
        let (file, temporary) = dir.create_file(&entry.name)?;
        let attributes = Attributes::from(entry);
        attributes.prepare(file.as_fd());
        let mut fill = || {
            let mut offset = 0;
            if entry.is_sparse {
                rustix::fs::ftruncate(&file, entry.size())
                    .map_err(|errno| dir.entry_error("resize", &entry.name, errno))?;
            }
            for (n, chunk) in chunks.iter().enumerate() {
                if n > 0 {
                    self.reader
                        .opener()
                        .open_data(chunk, fetched.get(&chunk.id), &mut self.plaintext)?;
                }
                write_all(file.as_fd(), offset, &self.plaintext, entry.is_sparse)
                    .map_err(|errno| dir.entry_error("write", &entry.name, errno))?;
                offset += self.plaintext.len() as u64;
            }
            dir.set_attributes(file.as_fd(), &entry.name, &attributes)
        };
        fill().inspect_err(|_| dir.remove(temporary.as_deref().unwrap_or(&entry.name)))?;
        Ok((file, temporary))
    }
}

/// A file's inline chunks as segments.
fn inline_segments(entry: &Entry) -> Vec<Segment> {
    inline_chunks(entry).iter().copied().map(Segment::Whole).collect()
}

/// The chunks that are listed directly in a file's entry.
pub(super) fn inline_chunks(entry: &Entry) -> &[ChunkRef] {
    match &entry.kind {
        EntryKind::File {
            content: Content::Inline(chunks),
            ..
        } => chunks,
        _ => &[],
    }
}

/// Writes content at `offset`. With `skips_zeros`, the file must have its final size, and blocks of zeros are omitted.
fn write_all(file: BorrowedFd<'_>, offset: u64, content: &[u8], skips_zeros: bool) -> rustix::io::Result<()> {
    if skips_zeros {
        return data_ranges(offset, content)
            .try_for_each(|range| write_all_at(file, offset + range.start as u64, &content[range]));
    }
    write_all_at(file, offset, content)
}
