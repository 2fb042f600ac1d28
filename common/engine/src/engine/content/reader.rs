//! Reads large files and splits them into *pieces*: runs of chunks that any idle worker can store. A file is read
//! through a *window*, a buffer of bounded size, and is identified by its index in a *section*, which is a range of a
//! directory's entries.

use super::{
    changed_pages::{self, ChangedPageReader},
    cutter::{Cutter, read_into},
    database,
    density::{Method, Probe},
    hard_links::{LinkAction, LinkKey, fill_from_link},
    large_file::LargeFile,
    old_file::OldFile,
    store_chunk::Sink,
};
use crate::{
    engine::{
        Shared,
        inspect::{
            attributes::{FileAttributes, Handle},
            holes,
            leased_files::schedule_retry,
        },
        live,
        stats::add,
        walk::{
            directory::Directory,
            entries::{entry_after_read, entry_from_stat, mtime},
            section::Section,
        },
    },
    selection::{
        open_beneath,
        paged::{ChecksumResult, PagedFile},
    },
    settled_stat::{SettledStat, is_changed},
};
use holdfast_core::{Result, fault, limits::SEGMENT_LEN};
use holdfast_repo::{Content, Entry, EntryKind, Strategy};
use holdfast_restore::sqlite;
use rustix::{
    fs::{FileType, OFlags, SeekFrom, Stat},
    io::Errno,
};
use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

/// How many times a file is read again if it changes during the read.
pub(crate) const REREADS_MAX: usize = 2;
/// Minimum file size at which a file's magic number can select fixed-size segments.
const FIXED_SEGMENTS_MIN_SIZE: u64 = 64 << 20;
/// Minimum file size for keeping signatures. A smaller file is stored again about as fast as a delta is computed.
const SIGNATURES_MIN_SIZE: u64 = 1 << 20;
/// The problem that is reported for a file whose kernel file lease is never released.
const LEASE_NOT_RELEASED: &str = "a file server (Samba, NFS) did not release a client's lease on it; check whether that client is still connected";

/// Reads the file at `index` of a section and dispatches its pieces.
///
/// If another process holds a kernel lease on the file, the read may be deferred. On such a retry, `leased_since` is
/// the time of the first attempt.
pub(crate) fn read_large(
    shared: &Shared,
    sink: &mut Sink,
    section: &Arc<Section>,
    index: u32,
    leased_since: Option<Instant>,
) -> Result<()> {
    let Some(listed) = section.entry(index) else {
        return Err(fault::internal("a file has no entry"));
    };
    let (root_index, path_in_root) = section.locate(index, &listed.name);
    let root = &shared.settings.selection.roots[root_index];
    let path = match &root.file {
        // The backup root is itself a file, and `root.dir` is its parent directory.
        Some(name) if section.directory.is_top() => PathBuf::from(OsStr::from_bytes(name)),
        _ => path_in_root,
    };
    if section.directory.is_top() && live::is_side_file_root(shared, root_index) {
        section.fill(index, None);
        return section.part_done(shared, sink);
    }
    if section.directory.is_top()
        && shared.live.is_second_pass
        && root.first_pass.has(&path)
        && let Some(tree) = shared.settings.parent.iter().find(|tree| tree.path == root.path)
    {
        add(&shared.stats.files, 1);
        add(&shared.stats.bytes, tree.entry.size());
        section.fill(index, Some(tree.entry.clone()));
        return section.part_done(shared, sink);
    }
    let flags = OFlags::RDONLY | OFlags::NONBLOCK;
    let open = |flags| open_beneath(&root.dir, &path, flags);
    let opened = shared.access_times.open(listed.uid, flags, open);
    let opened = opened.and_then(|fd| Ok((rustix::fs::fstat(&fd)?, fd)));
    let (stat, fd) = match opened {
        Ok((stat, fd)) if FileType::from_raw_mode(stat.st_mode).is_file() => (stat, fd),
        // The file was deleted, or replaced by another file type, after it was listed.
        Ok(_) | Err(rustix::io::Errno::NOENT) => {
            add(&shared.stats.files_vanished, 1);
            section.fill(index, None);
            return section.part_done(shared, sink);
        }
        Err(Errno::AGAIN) if schedule_retry(shared, section, index, leased_since) => return Ok(()),
        Err(error) => {
            let reason = if error == Errno::AGAIN {
                LEASE_NOT_RELEASED.into()
            } else {
                error.to_string()
            };
            section.directory.report_omitted(shared, &path, &reason);
            section.fill(index, None);
            return section.part_done(shared, sink);
        }
    };
    let kind = EntryKind::File {
        size: stat.st_size as u64,
        strategy: Strategy::default(),
        content: Content::Inline(Vec::new()),
    };
    let observed = entry_from_stat(listed.name.clone(), &stat, kind);
    let is_database = live::merges_databases(shared, &root.rules) && sqlite::starts_with(&fd, sqlite::HEADER);
    let action = match is_database {
        // Each name of a database has its own side files.
        true => LinkAction::Read(None),
        false => shared
            .hard_links
            .action_for(shared, &stat, section, index, observed),
    };
    let link = match action {
        LinkAction::Read(link) => link,
        LinkAction::Wait => return Ok(()),
        LinkAction::Reuse(entry) => return fill_from_link(shared, sink, section, index, entry),
    };
    let relation = root.rules.relation(&path);
    let strategy = match &relation {
        Some(_) => Strategy::Fixed,
        // WAL never repeats, so chunking it by content and compressing it harder would only take CPU time.
        None if root.rules.is_wal_segment(&listed.name) => Strategy::Fixed,
        None => choose_strategy(&listed, &fd, &stat),
    };
    let options = ReadOptions {
        strategy,
        is_live: root.rules.is_live(),
        method: Method::of_file(&root.rules, &listed.name),
        relation,
    };
    let reader = FileReader {
        shared,
        section,
        index,
        link,
        listed: &listed,
        fd: &fd,
        options: &options,
    };
    let result = match is_database {
        true => database::read(&reader, sink, root, &path),
        false => reader.read_until_stable(sink),
    };
    match result {
        Ok(()) => Ok(()),
        Err(error) => {
            let Some(source) = error.io_error() else {
                return Err(error);
            };
            if let Some(key) = link {
                shared.hard_links.finish_file(shared, sink, key, None)?;
            }
            section
                .directory
                .report_omitted(shared, &path, &source.to_string());
            section.fill(index, None);
            section.part_done(shared, sink)
        }
    }
}

/// An open file, and the slot for its finished entry.
pub(super) struct FileReader<'r> {
    pub shared: &'r Shared,
    section: &'r Arc<Section>,
    index: u32,
    /// Set if other hard links to the file reuse this entry.
    link: Option<LinkKey>,
    /// Until the file is read, its entry holds the content from the parent snapshot. With a read plan, it also holds the
    /// inode number and the modification time from there.
    listed: &'r Entry,
    pub fd: &'r OwnedFd,
    options: &'r ReadOptions<'r>,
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
struct ReadOptions<'r> {
    strategy: Strategy,
    /// The file is expected to change, as in a running PostgreSQL cluster or a Git repository, so it is read only once.
    is_live: bool,
    method: Method,
    /// Set for relation files, which consist of pages.
    relation: Option<Box<dyn PagedFile + 'r>>,
}

impl FileReader<'_> {
    /// Reads the file, and repeats that a bounded number of times if it changed during the read.
    fn read_until_stable(&self, sink: &mut Sink) -> Result<()> {
        let (is_live, mut attempt) = (self.options.is_live, 0);
        loop {
            let before = if is_live {
                SettledStat::without_waiting(self.fd)?
            } else {
                SettledStat::wait_for(self.fd)?
            };
            let reading = self.read_once(sink, self.fd, &before)?;
            if !reading.has_changed || is_live || attempt == REREADS_MAX {
                return self.finish(sink, reading);
            }
            attempt += 1;
        }
    }

    /// Reads `content`, which is the file or a copy of it, and whose status is `before`.
    pub fn read_once(&self, sink: &mut Sink, content: &OwnedFd, before: &SettledStat) -> Result<Reading> {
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
            // Stop at a live file's initial size. PostgreSQL restores any data that is appended during the backup from
            // its WAL.
            limit: if options.is_live { size } else { u64::MAX },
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

/// Whether the file occupies less space than its length.
pub(crate) fn is_sparse(stat: &Stat) -> bool {
    (stat.st_blocks as u64).saturating_mul(512) < stat.st_size as u64
}

/// Chooses the chunking strategy. A file that had fixed-size segments keeps them; any other is judged by its size and
/// first bytes.
fn choose_strategy(listed: &Entry, fd: &OwnedFd, stat: &Stat) -> Strategy {
    if let EntryKind::File {
        strategy: Strategy::Fixed,
        ..
    } = listed.kind
    {
        return Strategy::Fixed;
    }
    if (stat.st_size as u64) < FIXED_SEGMENTS_MIN_SIZE {
        return Strategy::ContentDefined;
    }
    let mut head = [0; 1024];
    match rustix::io::pread(fd, &mut head, 0) {
        Ok(len) if is_rewritten_in_place(&head[..len]) => Strategy::Fixed,
        Ok(len) if is_image_like(stat.st_size as u64, &head[..len]) => Strategy::Fixed,
        _ => Strategy::ContentDefined,
    }
}

/// Whether the first bytes identify a format whose blocks are rewritten in place: a disk image or an embedded database.
fn is_rewritten_in_place(head: &[u8]) -> bool {
    let has_magic =
        |offset: usize, magic: &[u8]| head.get(offset..).is_some_and(|rest| rest.starts_with(magic));
    has_magic(0, sqlite::HEADER)
        || has_magic(0, b"QFI\xfb") // qcow2
        || has_magic(0, b"KDMV") // VMDK
        || has_magic(0x40, b"\x7f\x10\xda\xbe") // VDI
        || has_magic(0, b"vhdxfile")
        || has_magic(512, b"EFI PART") // raw disk, GPT
        || (has_magic(510, b"\x55\xaa") && head.len() == 1024) // raw disk, MBR
}

/// Whether a file looks like a raw image or a tablespace. These have no magic number, but they start with binary data
/// and their length is a multiple of 1 MiB, which is rare for files that grow by appending.
fn is_image_like(len: u64, head: &[u8]) -> bool {
    // These control characters do not occur in text.
    len.is_multiple_of(1 << 20) && head.iter().any(|byte| matches!(byte, 0..9 | 14..27))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_images_and_databases_use_fixed_segments() {
        let mut disk = vec![0; 1024];
        disk[510] = 0x55;
        disk[511] = 0xaa;
        assert!(is_rewritten_in_place(&disk));
        assert!(is_rewritten_in_place(b"SQLite format 3\0 and so on"));
        assert!(!is_rewritten_in_place(b"just text"));
        assert!(!is_rewritten_in_place(b""));
        assert!(is_image_like(64 << 20, &[0; 1024]));
        assert!(!is_image_like((64 << 20) + 512, &[0; 1024]));
        assert!(!is_image_like(
            64 << 20,
            "one line of text\n\tand another\r\n".as_bytes()
        ));
    }
}
