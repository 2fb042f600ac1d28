//! Turns the tree walk into tasks for the workers. Directories, symlinks and devices are created immediately, small
//! files are batched, and large files are split into regions.
//!
//! A *segment* is a range of a file: a whole chunk, a hole, or parts of chunks. A *region* is a run of segments.

use super::{
    content::{big_file::BigFile, existing::ExistingFile},
    dir::Dir,
    metadata::privileges,
    target::Target,
    worker::Task,
};
use crate::{
    BlobOpener, ChunkReader, Fetched, RestoreError, Result,
    bounds::{BATCH_BYTES, BATCH_DIRS, BATCH_FILES, DISPATCHED_BYTES, REGION_BYTES, REWRITE_MIN},
    files::metadata::{link_groups::HardLinks, link_key::LinkKey},
    pool::Pool,
    read::{content::SegmentReader, file_segments, tree::memory_len, walk::Visitor},
};
use holdfast_core::{ChunkId, limits::IDS_PER_QUERY};
use holdfast_repo::{ChunkRef, Content, Entry, EntryKind, Segment};
use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::sync::Semaphore;

/// The chunks of a file that is written as part of a batch; `None` for any other entry.
pub(super) fn batched_chunks(entry: &Entry) -> Option<&[ChunkRef]> {
    match &entry.kind {
        EntryKind::File {
            size,
            content: Content::Inline(chunks),
            ..
        } if *size <= BATCH_BYTES as u64 => Some(chunks),
        _ => None,
    }
}

/// The tree visitor that creates entries and queues file content for the workers.
pub(super) struct Dispatcher<'p> {
    pool: &'p Pool<'p, Task>,
    target: Arc<Target>,
    links: Arc<HardLinks<Dir>>,
    batch: Batch,
    /// Maximum number of directories in one batch.
    dirs_max: usize,
    reader: &'p ChunkReader,
    /// Limits the blobs that tasks carry with them to `DISPATCHED_BYTES`.
    dispatched: Arc<Semaphore>,
}

/// Small files that will be queued as one task, and their totals.
#[derive(Default)]
struct Batch {
    files: Vec<(Arc<Dir>, Entry)>,
    /// The blobs that were read ahead.
    fetched: HashMap<ChunkId, Fetched>,
    bytes: usize,
    chunks: usize,
    dirs: usize,
}

impl<'p> Dispatcher<'p> {
    /// `tasks` is the number of tasks that can be in flight. Each keeps the directories of its files open.
    pub(super) fn new(
        pool: &'p Pool<'p, Task>,
        target: &Arc<Target>,
        links: &Arc<HardLinks<Dir>>,
        reader: &'p ChunkReader,
        tasks: usize,
    ) -> Self {
        let dirs_max = (target.open_dirs_max / tasks.max(1)).clamp(1, BATCH_DIRS);
        Self {
            pool,
            target: Arc::clone(target),
            links: Arc::clone(links),
            batch: Batch::default(),
            dirs_max,
            reader,
            dispatched: Arc::new(Semaphore::new(DISPATCHED_BYTES)),
        }
    }

    /// Queues the current batch.
    pub(super) fn flush(&mut self) -> Result<()> {
        let Batch {
            files,
            fetched,
            bytes,
            ..
        } = std::mem::take(&mut self.batch);
        if files.is_empty() {
            return Ok(());
        }
        let fetched_len: usize = fetched.values().map(|(blob, _)| blob.len()).sum();
        let permit =
            Arc::clone(&self.dispatched).acquire_many_owned(fetched_len.min(DISPATCHED_BYTES) as u32);
        let permit = self.reader.wait(permit).map_err(|_| RestoreError::Worker)?;
        self.pool.push(Task::Files {
            files,
            bytes,
            fetched,
            permit,
        })
    }

    /// Creates an entry that is not a directory, or queues its content. `fetched` has the blobs that were read ahead.
    pub(super) fn dispatch(
        &mut self,
        opener: &mut BlobOpener,
        dir: &Arc<Dir>,
        entry: Entry,
        fetched: Vec<(ChunkId, Fetched)>,
    ) -> Result<()> {
        if !dir.should_restore(&entry) {
            return Ok(());
        }
        let Some(entry) = privileges::strip_if_untrusted(dir, entry) else {
            return Ok(());
        };
        if LinkKey::of(&entry).is_some() && !self.links.has_capacity() {
            self.flush()?;
            self.links.wait_for_capacity(|| self.pool.check())?;
        }
        let Some(entry) = self.links.link_or_queue(dir, entry) else {
            return Ok(());
        };
        if let Some(chunks) = batched_chunks(&entry).map(<[_]>::len) {
            self.add_to_batch(dir, entry, chunks)?;
            self.batch.fetched.extend(fetched);
            return Ok(());
        }
        match &entry.kind {
            EntryKind::File { content, .. } => {
                let content = content.clone();
                self.queue_regions(opener, dir, &entry, &content)
            }
            _ => match dir.create_special(&entry) {
                Ok(()) => Ok(()),
                Err(error) => dir.abandon_entry(&entry, error),
            },
        }
    }

    /// Adds a small file to the current batch.
    fn add_to_batch(&mut self, dir: &Arc<Dir>, entry: Entry, chunks: usize) -> Result<()> {
        let size = entry.size() as usize;
        let is_other_dir = self
            .batch
            .files
            .last()
            .is_none_or(|(last, _)| !Arc::ptr_eq(last, dir));
        let batch = &self.batch;
        if batch.bytes + size > BATCH_BYTES
            || batch.files.len() >= BATCH_FILES
            || batch.chunks + chunks > IDS_PER_QUERY
            || (is_other_dir && batch.dirs >= self.dirs_max)
        {
            self.flush()?;
        }
        let batch = &mut self.batch;
        batch.dirs += usize::from(is_other_dir || batch.files.is_empty());
        batch.bytes += size;
        batch.chunks += chunks;
        batch.files.push((Arc::clone(dir), entry));
        Ok(())
    }

    /// Queues a file as one task, which compares it with the existing file before creating anything. Returns false, and
    /// does nothing, if existing files are not compared or the file is large or has too many segments.
    fn queue_for_comparison(
        &mut self,
        opener: &mut BlobOpener,
        dir: &Arc<Dir>,
        entry: &Entry,
        content: &Content,
    ) -> Result<bool> {
        if !self.target.reuses_existing || entry.size() > REWRITE_MIN {
            return Ok(false);
        }
        let mut segments: Vec<Segment> = Vec::new();
        let mut segment_count = 0;
        let outcome = file_segments::visit(opener, content, entry.size(), &mut |_, segment: Segment| {
            segment_count += 1;
            if segment_count <= IDS_PER_QUERY {
                segments.push(segment);
            }
            Ok(())
        });
        match outcome {
            Ok(()) if segment_count > IDS_PER_QUERY => return Ok(false),
            Ok(()) => self.pool.push(Task::Replace {
                dir: Arc::clone(dir),
                entry: entry.clone(),
                segments,
            })?,
            Err(error) => dir.abandon_entry(entry, error)?,
        }
        Ok(true)
    }

    /// Opens a file that is written in regions. Returns `None` if an identical file already exists.
    fn open_big_file(
        &self,
        opener: &mut BlobOpener,
        dir: &Arc<Dir>,
        entry: &Entry,
        content: &Content,
    ) -> Result<Option<Arc<BigFile>>> {
        let target = &self.target;

        if target.reuses_existing && entry.size() > REWRITE_MIN {
            if target.is_database_cluster && LinkKey::of(entry).is_none() {
                return BigFile::open_in_place(dir, entry).map(Some);
            }
            match ExistingFile::open(dir.fd(), &entry.name) {
                Some(existing)
                    if target.large.is_same(existing.stat(), entry) && existing.adopt(dir, entry) =>
                {
                    return Ok(None);
                }
                // Overwriting destroys the old content, so first make sure that the data and the space are available.
                Some(existing) if target.large.is_overwritten(existing.stat()) => {
                    if let Some(existing) = ExistingFile::open_to_rewrite(dir, &entry.name, &entry.into()) {
                        let missing_ranges =
                            self.verify_missing_content(opener, &existing, content, entry.size())?;
                        existing
                            .reserve(&missing_ranges)
                            .map_err(|errno| dir.entry_error("allocate space for", &entry.name, errno))?;
                        return BigFile::open_in_place(dir, entry).map(Some);
                    }
                }
                _ => {}
            }
        }
        BigFile::open_temporary(dir, entry).map(Some)
    }

    /// Fetches, verifies and discards all content that the existing file lacks, so that corruption is detected before
    /// the file is overwritten. Returns the ranges that will be written.
    fn verify_missing_content(
        &self,
        opener: &mut BlobOpener,
        existing: &ExistingFile,
        content: &Content,
        size: u64,
    ) -> Result<Vec<(u64, u64)>> {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        let keys = Arc::clone(opener.reader().keys());
        let mut reader = SegmentReader::new(opener.reader(), Arc::default())?;
        let (mut region, mut buffer) = (Region::default(), Vec::new());
        let mut verify_region = |region: Region, buffer: &mut Vec<u8>| {
            let fetched = reader.fetch(&region.segments)?;
            region
                .segments
                .iter()
                .try_for_each(|segment| reader.read(segment, &fetched, buffer))
        };
        file_segments::visit(opener, content, size, &mut |offset, segment: Segment| {
            if !matches!(segment, Segment::Hole(_))
                && !existing.matches_segment(offset, &segment, &keys, &mut buffer)
            {
                match ranges.last_mut() {
                    Some((_, end)) if *end == offset => *end += segment.len(),
                    _ => ranges.push((offset, offset + segment.len())),
                }
                if !region.can_add(&segment) {
                    verify_region(std::mem::take(&mut region), &mut buffer)?;
                }
                region.add(offset, segment);
            }
            self.pool.check()
        })?;
        verify_region(region, &mut buffer).map(|()| ranges)
    }

    /// Queues the last batch, and restores the hard links whose first link could not be created.
    pub(super) fn finish(&mut self, opener: &mut BlobOpener) -> Result<()> {
        loop {
            self.flush()?;
            let retries = self.links.wait_for_pending(|| self.pool.check())?;
            if retries.is_empty() {
                return Ok(());
            }
            for (dir, entry) in retries {
                self.entry(opener, &dir, entry)?;
            }
        }
    }

    /// Splits a large file into regions and queues them.
    fn queue_regions(
        &mut self,
        opener: &mut BlobOpener,
        dir: &Arc<Dir>,
        entry: &Entry,
        content: &Content,
    ) -> Result<()> {
        if self.queue_for_comparison(opener, dir, entry, content)? {
            return Ok(());
        }
        let file = match self.open_big_file(opener, dir, entry, content) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(()),
            Err(error) => return dir.abandon_entry(entry, error),
        };
        let mut region = Region::default();
        let pool = self.pool;
        let push = |region: &mut Region| {
            let Region { segments, start, .. } = std::mem::take(region);
            pool.push(Task::Region {
                file: Arc::clone(&file),
                offset: start,
                segments,
            })
        };
        let outcome = file_segments::visit(opener, content, entry.size(), &mut |offset, segment: Segment| {
            if !region.can_add(&segment) {
                push(&mut region)?;
            }
            region.add(offset, segment);
            Ok(())
        });
        match outcome {
            Ok(()) if region.segments.is_empty() => Ok(()),
            Ok(()) => push(&mut region),
            Err(error) => file.fail(error),
        }
    }
}

/// Consecutive segments that one worker fetches and writes.
#[derive(Default)]
struct Region {
    segments: Vec<Segment>,
    start: u64,
    bytes: usize,
}

impl Region {
    fn can_add(&self, segment: &Segment) -> bool {
        self.segments.is_empty()
            || (self.bytes + memory_len(segment) <= REGION_BYTES && self.segments.len() < IDS_PER_QUERY)
    }

    fn add(&mut self, offset: u64, segment: Segment) {
        if self.segments.is_empty() {
            self.start = offset;
        }
        self.bytes += memory_len(&segment);
        self.segments.push(segment);
    }
}

impl Visitor for Dispatcher<'_> {
    type Dir = Arc<Dir>;

    // The chunks of a batch are then adjacent in the store, and take few reads.
    const FOLLOWS_PACK_ORDER: bool = true;

    fn wants(&mut self, parent: &Arc<Dir>, entry: &Entry) -> Result<bool> {
        // The snapshot has no content for an excluded directory, so an existing entry with its name is kept.
        Ok(!(entry.left_out().is_some() && parent.has(&entry.name)) && parent.should_restore(entry))
    }

    fn enter(&mut self, parent: &Arc<Dir>, entry: &Entry, is_whole: bool) -> Result<Option<Arc<Dir>>> {
        match parent.enter(entry, parent.path.below(&entry.name), is_whole) {
            Ok(dir) => Ok(Some(dir)),
            Err(error) => parent.report_or_abort(&entry.name, error).map(|()| None),
        }
    }

    fn entry(&mut self, opener: &mut BlobOpener, dir: &Arc<Dir>, entry: Entry) -> Result<()> {
        self.dispatch(opener, dir, entry, Vec::new())
    }

    fn damaged(&mut self, dir: &Arc<Dir>, _node: ChunkId, error: RestoreError) -> Result<()> {
        self.target.problems.add(dir.path.path(), &error);
        Ok(())
    }

    fn is_crowded(&self) -> bool {
        self.target.open_dirs.load(Relaxed) > self.target.open_dirs_max
    }

    fn check(&self) -> Result<()> {
        self.pool.check()
    }
}
