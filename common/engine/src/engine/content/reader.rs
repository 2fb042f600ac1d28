//! Reads large files and splits them into *pieces*: runs of chunks that any idle worker can store. A file is read
//! through a *window*, a buffer of bounded size, and is identified by its index in a *section*, which is a range of a
//! directory's entries.

use super::{
    changed_pages::{self, ChangedPageReader},
    cutter::{Cutter, read_into},
    density::{Method, Probe},
    old_file::OldFile,
    store_chunk::Sink,
};
use crate::{
    engine::{
        inspect::{
            attributes::{FileAttributes, Handle},
            holes,
        },
        shared::Shared,
        state::{
            hard_links::LinkKey,
            large_file::LargeFile,
            tree::{Directory, Section},
        },
        walk::entries::{entry_after_read, is_sparse, mtime},
    },
    selection::paged::{ChecksumResult, PagedFile},
    settled_stat::{SettledStat, is_changed},
};
use holdfast_core::{Result, limits::SEGMENT_LEN};
use holdfast_repo::{Content, Entry, EntryKind, Strategy};
use rustix::{
    fs::{SeekFrom, Stat},
    io::Errno,
};
use std::{
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
};

/// How many times a file is read again if it changes during the read.
pub(crate) const REREADS_MAX: usize = 2;
/// Minimum file size for keeping signatures. A smaller file is stored again about as fast as a delta is computed.
const SIGNATURES_MIN_SIZE: u64 = 1 << 20;

/// An open file, and the slot for its finished entry.
pub(super) struct FileReader<'r> {
    pub shared: &'r Shared,
    pub section: &'r Arc<Section>,
    pub index: u32,
    /// Set if other hard links to the file reuse this entry.
    pub link: Option<LinkKey>,
    /// Until the file is read, its entry holds the content from the parent snapshot. With a read plan, it also holds the
    /// inode number and the modification time from there.
    pub listed: &'r Entry,
    pub fd: &'r OwnedFd,
    pub options: &'r ReadOptions<'r>,
}

/// The result of one pass over a file. Its pieces may still be in flight, but they complete the file only if the
/// reading is passed to [`FileReader::finish`].
pub(super) struct Reading {
    file: Arc<LargeFile>,
    /// The metadata to record.
    pub stat: Stat,
    attributes: FileAttributes,
    bytes_read: u64,
    probe: Probe,
    /// The problems found in the file's content.
    pub problems: Vec<String>,
    pub has_changed: bool,
    /// Whether the file's content may change without a new ctime.
    pub may_change_undetected: bool,
}

/// How a file is read.
pub(super) struct ReadOptions<'r> {
    pub strategy: Strategy,
    /// The file is expected to change, as in a running PostgreSQL cluster or a Git repository, so it is read only once.
    pub is_live: bool,
    pub method: Method,
    /// Set for relation files, which consist of pages.
    pub relation: Option<Box<dyn PagedFile + 'r>>,
}

impl FileReader<'_> {
    /// Reads the file, and repeats that a bounded number of times if it changed during the read.
    pub fn read_until_stable(&self, sink: &mut Sink) -> Result<()> {
        let is_live = self.options.is_live;
        let mut attempt = 0;
        let mut previous_size = i64::MAX;
        loop {
            let before = if is_live {
                SettledStat::without_waiting(self.fd)?
            } else {
                SettledStat::wait_for(self.fd)?
            };
            // A disk image or an embedded database grows too, but is not only appended to.
            let is_growing = before.stat.st_size > previous_size && self.options.strategy != Strategy::Fixed;
            let reading = match is_growing {
                true => self.read_growing(sink, &before)?,
                false => self.read_once(sink, self.fd, &before)?,
            };
            if !reading.has_changed || is_live || attempt == REREADS_MAX {
                return self.finish(sink, reading);
            }
            attempt += 1;
            previous_size = before.stat.st_size;
        }
    }

    /// Reads a file up to its size in `before`. It counts as unchanged if those bytes are the same before and after.
    fn read_growing(&self, sink: &mut Sink, before: &SettledStat) -> Result<Reading> {
        let size = before.stat.st_size as u64;
        let hash = self.hash_up_to(size)?;
        let mut reading = self.read_up_to(sink, self.fd, before, size)?;
        if reading.has_changed && reading.bytes_read == size && self.hash_up_to(size)? == hash {
            reading.has_changed = false;
            reading.may_change_undetected = true;
        }
        Ok(reading)
    }

    fn hash_up_to(&self, size: u64) -> Result<blake3::Hash> {
        let mut hasher = blake3::Hasher::new();
        let mut bytes = Vec::new();
        for offset in (0..size).step_by(SEGMENT_LEN) {
            self.shared.check_cancelled()?;
            bytes.clear();
            let wanted = (size - offset).min(SEGMENT_LEN as u64) as usize;
            read_into(self.shared, self.fd, offset, &mut bytes, wanted)?;
            hasher.update(&bytes);
        }
        Ok(hasher.finalize())
    }

    /// Reads `content`, which is the file or a copy of it, and whose status is `before`.
    pub fn read_once(&self, sink: &mut Sink, content: &OwnedFd, before: &SettledStat) -> Result<Reading> {
        // Stop at a live file's initial size. PostgreSQL restores any data that is appended during the backup from its WAL.
        let limit = match self.options.is_live {
            true => before.stat.st_size as u64,
            false => u64::MAX,
        };
        self.read_up_to(sink, content, before, limit)
    }

    fn read_up_to(
        &self,
        sink: &mut Sink,
        content: &OwnedFd,
        before: &SettledStat,
        limit: u64,
    ) -> Result<Reading> {
        let (shared, options) = (self.shared, self.options);
        let no_content = Content::Inline(Vec::new());
        let previous_content = match &self.listed.kind {
            EntryKind::File { content, .. } => content,
            _ => &no_content,
        };
        let size = before.stat.st_size as u64;
        let file = LargeFile::new(self.section, self.index, self.link);
        let mut window = std::mem::take(&mut sink.window);
        let relation = (options.relation.as_deref()).filter(|_| *previous_content != no_content);
        // A file with another inode was replaced, and need not have anything in common with its previous version.
        let relation = relation.filter(|_| self.listed.inode == before.stat.st_ino);
        let is_modified = self.listed.mtime != mtime(&before.stat);
        let mut pass = FilePass {
            changed_pages: relation
                .and_then(|relation| ChangedPageReader::new(relation, content, is_modified)),
            continued: relation,
            cutter: Cutter {
                shared,
                sink: &mut *sink,
                file: &file,
                strategy: options.strategy,
                keeps_signatures: options.relation.is_some() || size >= SIGNATURES_MIN_SIZE,
                is_database: options.relation.is_some(),
                old: OldFile::new(previous_content),
                probe: Probe::new(options.method),
                next_piece: 0,
                offset: 0,
            },
            fd: content,
            options,
            limit,
            checksums: ChecksumResult::default(),
        };
        let outcome = pass.read_all(&before.stat, &mut window);
        let (bytes_read, probe, checksums) = (pass.cutter.offset, pass.cutter.probe, pass.checksums);
        window.clear();
        sink.window = window;
        outcome?;
        let is_root = self.section.directory.is_top();
        let attributes = FileAttributes::read(shared, Handle::Open(self.fd.as_fd()), is_root);
        let after = rustix::fs::fstat(content)?;
        let has_changed =
            !before.is_settled || is_changed(&before.stat, &after) || bytes_read != size || checksums.is_torn;
        // The next backup that is not an increment must read the skipped pages, even if the file has not changed again.
        let has_skipped = probe.has_skipped();
        Ok(Reading {
            file,
            stat: before.stat,
            attributes,
            bytes_read,
            probe,
            problems: checksums.problems,
            has_changed,
            may_change_undetected: (has_changed && options.is_live)
                || has_skipped
                || shared.sync_point.may_hide_changes(&before.stat),
        })
    }

    /// Builds the file's entry from the final reading.
    pub fn finish(&self, sink: &mut Sink, reading: Reading) -> Result<()> {
        let (shared, listed) = (self.shared, self.listed);
        shared.density.add(&reading.probe, reading.bytes_read);
        let kind = EntryKind::File {
            size: reading.bytes_read,
            strategy: self.options.strategy,
            content: Content::Inline(Vec::new()),
        };
        let entry = entry_after_read(
            listed.name.clone(),
            &reading.stat,
            kind,
            reading.has_changed && !self.options.is_live,
            reading.may_change_undetected,
        );
        let (_, path) = self.section.locate(self.index, &listed.name);
        // The virtual top directory would report every file as the first root.
        let directory = match self.section.directory.is_top() {
            true => Directory::for_entry(self.section, self.index, reading.stat.st_dev, listed),
            false => Arc::clone(&self.section.directory),
        };
        if entry.changed_while_read {
            directory.report_changed(shared, &path);
        }
        for problem in reading.problems {
            directory.report_problem(shared, &path, &problem);
        }
        let entry = directory.add_attributes(shared, &path, entry, &reading.stat, reading.attributes);
        reading.file.finish_reading(shared, sink, entry)
    }
}

/// One pass over a file.
struct FilePass<'r> {
    cutter: Cutter<'r>,
    fd: &'r OwnedFd,
    options: &'r ReadOptions<'r>,
    /// Set for a relation file that is the same file as in the parent snapshot.
    continued: Option<&'r dyn PagedFile>,
    /// Set if only the changed pages need to be read.
    changed_pages: Option<ChangedPageReader<'r>>,
    /// The offset at which reading stops.
    limit: u64,
    /// The result of verifying the file's page checksums.
    checksums: ChecksumResult,
}

impl FilePass<'_> {
    /// Reads the whole file. Holes are skipped, except in live files.
    fn read_all(&mut self, stat: &Stat, window: &mut Vec<u8>) -> Result<()> {
        let is_sparse = is_sparse(stat) && !self.options.is_live && holes::are_reliable(self.fd, stat);
        loop {
            let end = if is_sparse {
                let Some((start, end)) = self.next_data_range() else {
                    let size = rustix::fs::fstat(self.fd)?.st_size as u64;
                    return self.cutter.skip_hole(size.min(self.limit));
                };
                self.cutter.skip_hole(start.min(self.limit))?;
                end.min(self.limit)
            } else {
                self.limit
            };
            let is_eof = match self.options.strategy {
                Strategy::Fixed => self.read_fixed(end)?,
                Strategy::ContentDefined => {
                    let (shared, fd) = (self.cutter.shared, self.fd);
                    self.cutter
                        .read_content_defined(end, window, |offset, bytes, wanted| {
                            read_into(shared, fd, offset, bytes, wanted)
                        })?
                }
            };
            if is_eof || self.cutter.offset >= self.limit {
                return Ok(());
            }
        }
    }

    /// Returns the next range that is not a hole. With fixed-size segments, it is extended to segment boundaries.
    fn next_data_range(&self) -> Option<(u64, u64)> {
        let start = match rustix::fs::seek(self.fd, SeekFrom::Data(self.cutter.offset)) {
            Ok(start) => start,
            Err(Errno::NXIO) => return None,
            // The file server does not support `SEEK_DATA`, so treat the rest as data.
            Err(_) => return Some((self.cutter.offset, self.limit)),
        };
        let end = match rustix::fs::seek(self.fd, SeekFrom::Hole(start)) {
            Ok(end) => end,
            Err(Errno::NXIO) => return None,
            Err(_) => self.limit,
        };
        Some(match self.options.strategy {
            Strategy::ContentDefined => (start, end),
            Strategy::Fixed => {
                let len = SEGMENT_LEN as u64;
                (start / len * len, end.div_ceil(len).saturating_mul(len))
            }
        })
    }

    /// Reads fixed-size segments up to `end`. Returns whether the file ended.
    fn read_fixed(&mut self, end: u64) -> Result<bool> {
        while self.cutter.offset < end {
            self.cutter.shared.check_cancelled()?;
            if let Some(reader) = &mut self.changed_pages
                && reader.patch_segment(&mut self.cutter, self.limit, &mut self.checksums)?
            {
                continue;
            }
            let mut bytes = self.cutter.shared.buffers.take(SEGMENT_LEN);
            let wanted = usize::try_from(self.limit - self.cutter.offset).unwrap_or(SEGMENT_LEN);
            let is_eof = read_into(
                self.cutter.shared,
                self.fd,
                self.cutter.offset,
                &mut bytes,
                wanted.min(SEGMENT_LEN),
            )?;
            if let Some(relation) = &self.options.relation {
                relation.check(self.fd, self.cutter.offset, &mut bytes, &mut self.checksums)?;
            }
            if let Some(relation) = self.continued {
                changed_pages::audit_segment(&mut self.cutter, relation, &bytes)?;
            }
            if !bytes.is_empty() {
                let lens = vec![bytes.len() as u32];
                self.cutter.dispatch_piece(bytes, lens)?;
            }
            if is_eof {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
