//! The worker loop, which runs tasks until none remain and stops the run at the first failure. Also reads batches of
//! small files into the *arena*, a buffer that each worker reuses and that holds the contents of a whole batch.

use super::{
    content::{density::Method, reader::REREADS_MAX, store_chunk::Sink, stream::StreamWriter},
    inspect::{
        attributes::{FileAttributes, Handle},
        prefetch::Prefetch,
    },
    live,
    stats::add,
    walk::entries::entry_after_read,
};
use crate::{
    engine::{
        content::{open_file::read_large, stream::StreamProducer},
        shared::Shared,
        state::{
            packer,
            queue::Task,
            tree::{Directory, Section},
        },
    },
    selection::{Rules, paged::ChecksumResult},
    settled_stat::{SettledStat, is_changed},
};
use holdfast_core::{Result, limits};
use holdfast_net::kit::RecoveryKit;
use holdfast_repo::{ChunkRef, Content, Entry, EntryKind};
use holdfast_restore::sqlite;
use parking_lot::Mutex;
use rustix::{
    fs::{FileType, Mode, OFlags, Stat},
    io::Errno,
};
use std::{
    ffi::OsStr,
    ops::Range,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
    sync::Arc,
};

/// Sends packs until the packer is closed, and stops the run at the first failure.
pub(super) fn upload(shared: &Shared) {
    let _worker_guard = shared.settings.limits.enter();
    shared.packer.send_all(|pack| {
        let sent = shared
            .check_cancelled()
            .and_then(|()| packer::send(pack, shared.remote.as_ref(), &shared.stats));
        sent.map_err(|error| shared.fail(error)).ok()
    });
}

/// Runs tasks until the queue is empty or stopped.
pub(super) fn run(shared: &Shared, producer: &Mutex<Option<StreamProducer>>) {
    let _worker_guard = shared.settings.limits.enter();
    let mut sink = match Sink::new(shared) {
        Ok(sink) => sink,
        Err(error) => return shared.fail(error),
    };
    while let Some(task) = shared.queue.take() {
        let result = shared.check_cancelled().and_then(|()| match task {
            Task::List(section, index, dev) => Directory::list(shared, &mut sink, &section, index, dev),
            Task::NextSection(directory) => directory.start_next_section(shared, &mut sink),
            Task::ReadSmall(section, indexes) => read_small(shared, &mut sink, &section, &indexes),
            Task::ReadLarge(section, index) => read_large(shared, &mut sink, &section, index, None),
            Task::Leased(file) => read_large(shared, &mut sink, &file.section, file.index, Some(file.since)),
            Task::Piece(piece) => piece.store(shared, &mut sink),
            Task::Streams(top) => {
                let producer = producer.lock().take();
                producer.map_or(Ok(()), |producer| {
                    producer(&mut StreamWriter {
                        shared,
                        sink: &mut sink,
                        top,
                    })
                })
            }
        });
        if let Err(error) = result {
            shared.fail(error);
        }
        shared.queue.done();
    }
}

/// A small file that was read: its entry without content, and the range of its bytes in the arena.
struct SmallFile {
    index: u32,
    entry: Entry,
    bytes: Range<usize>,
}

/// The result of the final attempt to read a small file.
struct ReadAttempt {
    entry: Entry,
    bytes: Range<usize>,
    stat: Stat,
    attributes: FileAttributes,
    /// The problems found in the file's content.
    problems: Vec<String>,
}

/// Reads a batch of small files of one section, then stores those whose content is new.
fn read_small(shared: &Shared, sink: &mut Sink, section: &Arc<Section>, indexes: &[u32]) -> Result<()> {
    let mut arena = std::mem::take(&mut sink.arena);
    arena.clear();
    let mut files = Vec::with_capacity(indexes.len());
    match section.directory.open(shared) {
        Ok(dir) => {
            let path = section.directory.path();
            let mut prefetch = Prefetch::new(!shared.settings.limits.restricts_reads());
            for (position, index) in indexes.iter().enumerate() {
                let Some(listed) = section.entry(*index) else {
                    continue;
                };
                let opened = open_listed(shared, &dir, &listed);
                if let Ok(file) = &opened {
                    let following = indexes[position + 1..]
                        .iter()
                        .map(|index| open_listed(shared, &dir, &section.entry(*index).ok_or(Errno::NOENT)?));
                    prefetch.check(file, following);
                }
                files.extend(read_one(
                    shared,
                    section,
                    &path,
                    (*index, &listed),
                    opened,
                    &mut arena,
                ));
            }
        }
        Err(error) => {
            for index in indexes {
                if error == Errno::NOENT {
                    add(&shared.stats.files_vanished, 1);
                } else if let Some(listed) = section.entry(*index) {
                    let path = section.directory.path().join(OsStr::from_bytes(&listed.name));
                    section
                        .directory
                        .report_omitted(shared, &path, &error.to_string());
                }
                section.fill(*index, None);
            }
        }
    }
    // Store each non-empty file as a single chunk.
    let keys = &shared.settings.keys;
    let chunks: Vec<_> = files
        .iter()
        .filter(|file| !file.bytes.is_empty())
        .map(|file| {
            let bytes = &arena[file.bytes.clone()];
            (keys.data_id(bytes), bytes)
        })
        .collect();
    sink.store_chunks(shared, &chunks)?;
    // `chunks` has one element for each non-empty file, in order.
    let mut stored_chunks = chunks.into_iter();
    for mut file in files {
        let size = file.bytes.len() as u64;
        let chunk = if file.bytes.is_empty() {
            None
        } else {
            stored_chunks.next()
        };
        let chunk_ref = chunk.map(|(id, bytes)| ChunkRef {
            id,
            len: bytes.len() as u32,
        });
        if let EntryKind::File {
            size: entry_size,
            content,
            ..
        } = &mut file.entry.kind
        {
            *entry_size = size;
            *content = Content::Inline(chunk_ref.into_iter().collect());
        }
        add(&shared.stats.files, 1);
        add(&shared.stats.bytes, size);
        add(&shared.stats.bytes_read, size);
        section.fill(file.index, Some(file.entry));
    }
    sink.arena = arena;
    section.part_done(shared, sink)
}

/// Opens a listed file without following a symlink or waiting for a lease.
fn open_listed(shared: &Shared, dir: &OwnedFd, listed: &Entry) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let open = |flags| rustix::fs::openat(dir, listed.name.as_slice(), flags, Mode::empty());
    shared.access_times.open(listed.uid, flags, open)
}

/// Appends one file's content to the arena. Returns `None` if the file was omitted, which is counted, or was queued
/// again.
fn read_one(
    shared: &Shared,
    section: &Arc<Section>,
    dir_path: &Path,
    (index, listed): (u32, &Entry),
    opened: rustix::io::Result<OwnedFd>,
    arena: &mut Vec<u8>,
) -> Option<SmallFile> {
    let directory = &section.directory;
    let path = dir_path.join(OsStr::from_bytes(&listed.name));
    let rules = &shared.settings.selection.roots[directory.root].rules;
    let read = match opened {
        Ok(fd) => read_until_stable(shared, fd, listed, arena, rules, &path),
        Err(Errno::NOENT | Errno::LOOP) => Ok(None),
        Err(error) => Err(error),
    };
    match read {
        Ok(Some(attempt))
            if arena[attempt.bytes.clone()].starts_with(sqlite::HEADER)
                && live::merges_databases(shared, rules) =>
        {
            arena.truncate(attempt.bytes.start);
            section.requeue_file(shared, index);
            None
        }
        // Whoever can restore this host's files must not obtain the key to every other host's.
        Ok(Some(attempt)) if RecoveryKit::is_in(&arena[attempt.bytes.clone()]) => {
            arena.truncate(attempt.bytes.start);
            add(&shared.stats.skipped, 1);
            shared.live.kits.add(directory.full_path(shared, &path));
            section.fill(index, None);
            None
        }
        Ok(Some(attempt)) => {
            let ReadAttempt {
                entry,
                bytes,
                stat,
                attributes,
                problems,
            } = attempt;
            if entry.changed_while_read {
                directory.report_changed(shared, &path);
            }
            shared
                .density
                .examine(Method::of_file(rules, &listed.name), &arena[bytes.clone()]);
            for problem in problems {
                directory.report_problem(shared, &path, &problem);
            }
            let entry = directory.add_attributes(shared, &path, entry, &stat, attributes);
            Some(SmallFile { index, entry, bytes })
        }
        Ok(None) => {
            add(&shared.stats.files_vanished, 1);
            section.fill(index, None);
            None
        }
        // The file is leased to a client of a file server.
        Err(Errno::AGAIN) => {
            section.requeue_file(shared, index);
            None
        }
        Err(error) => {
            directory.report_omitted(shared, &path, &error.to_string());
            section.fill(index, None);
            None
        }
    }
}

/// Reads a file, and repeats the read a bounded number of times while the file changes. Files that are expected to
/// change (`Rules::is_live`) are read only once. Returns `None` if it is no longer a regular file.
fn read_until_stable(
    shared: &Shared,
    fd: OwnedFd,
    listed: &Entry,
    arena: &mut Vec<u8>,
    rules: &Rules,
    path: &Path,
) -> rustix::io::Result<Option<ReadAttempt>> {
    let (start, is_live) = (arena.len(), rules.is_live());
    for attempt in 0..=REREADS_MAX {
        let previous_read = arena[start..].to_vec();
        arena.truncate(start);
        let SettledStat {
            stat: before,
            is_settled,
        } = if is_live {
            SettledStat::without_waiting(&fd)?
        } else {
            SettledStat::wait_for(&fd)?
        };
        if !FileType::from_raw_mode(before.st_mode).is_file() {
            return Ok(None);
        }
        let bytes_read = read_contents(&fd, before.st_size as usize, arena)?;
        shared.throttle_read(bytes_read);
        let mut checksums = ChecksumResult::default();
        if is_live {
            // Data that was appended during the read may be a partial page.
            arena.truncate(arena.len().min(start + before.st_size as usize));
            if let Some(relation) = rules.relation(path) {
                relation.check(&fd, 0, &mut arena[start..], &mut checksums)?;
            }
        }
        let attributes = FileAttributes::read(shared, Handle::Open(fd.as_fd()), false);
        let after = rustix::fs::fstat(&fd)?;
        let changed = !is_settled
            || is_changed(&before, &after)
            || bytes_read as i64 != before.st_size
            || checksums.is_torn;
        if !changed || is_live || attempt == REREADS_MAX {
            let kind = listed.kind.clone();
            // Bytes that two reads have in common are a state of the file. It has only grown since.
            let has_only_grown =
                changed && !previous_read.is_empty() && arena[start..].starts_with(&previous_read);
            if has_only_grown {
                arena.truncate(start + previous_read.len());
            }
            let changed_unexpectedly = changed && !is_live && !has_only_grown;
            let may_change_undetected =
                (changed && !changed_unexpectedly) || shared.sync_point.may_hide_changes(&before);
            return Ok(Some(ReadAttempt {
                entry: entry_after_read(
                    listed.name.clone(),
                    &before,
                    kind,
                    changed_unexpectedly,
                    may_change_undetected,
                ),
                bytes: start..arena.len(),
                stat: before,
                attributes,
                problems: checksums.problems,
            }));
        }
    }
    Ok(None)
}

/// Appends a file's content to the arena, up to the maximum chunk size, and returns the number of bytes read. A file
/// that has grown beyond that size is stored truncated and marked as changed.
fn read_contents(fd: &OwnedFd, size: usize, arena: &mut Vec<u8>) -> rustix::io::Result<usize> {
    let start = arena.len();
    arena.reserve(size.min(limits::CHUNK_MAX) + 1);
    loop {
        let filled = arena.len() - start;
        let remaining = limits::CHUNK_MAX - filled;
        if remaining == 0 {
            return Ok(filled);
        }
        if arena.capacity() == arena.len() {
            arena.reserve(remaining.min(64 * 1024));
        }
        let read = rustix::io::pread(fd, rustix::buffer::spare_capacity(arena), filled as u64)?;
        if arena.len() - start > limits::CHUNK_MAX {
            arena.truncate(start + limits::CHUNK_MAX);
        }
        // Stop at the expected size: the caller's second `fstat` detects any data appended since.
        if read == 0 || arena.len() - start == size {
            return Ok(arena.len() - start);
        }
    }
}
