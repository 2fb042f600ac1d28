//! Opens a large file, and decides how it is read.

use crate::{
    engine::{
        content::{
            database,
            density::Method,
            hard_links::{LinkAction, fill_from_link},
            reader::{FileReader, ReadOptions},
            store_chunk::Sink,
        },
        live,
        shared::Shared,
        state::{leased_files::LeasedFile, queue::Task, tree::Section},
        stats::add,
        walk::entries::entry_from_stat,
    },
    selection::open_beneath,
};
use holdfast_core::{Result, fault};
use holdfast_repo::{Content, Entry, EntryKind, Strategy};
use holdfast_restore::sqlite;
use rustix::{
    fs::{FileType, OFlags, Stat},
    io::Errno,
};
use std::{
    ffi::OsStr,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

/// Schedules a retry of a leased file. `since` is when it was first found leased. Returns false, and schedules nothing,
/// if that was too long ago.
fn schedule_retry(shared: &Shared, section: &Arc<Section>, index: u32, since: Option<Instant>) -> bool {
    let Some(file) = LeasedFile::new(section, index, since) else {
        return false;
    };
    // If the queue cannot hold another waiting file, this worker waits for the retry itself.
    if let Some(file) = shared.queue.defer_leased(file) {
        std::thread::park_timeout(file.retry_at.saturating_duration_since(Instant::now()));
        shared.queue.push_tasks(vec![Task::Leased(file)]);
    }
    true
}

/// Minimum file size at which a file's magic number can select fixed-size segments.
const FIXED_SEGMENTS_MIN_SIZE: u64 = 64 << 20;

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
