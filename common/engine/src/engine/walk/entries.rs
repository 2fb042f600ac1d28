//! Builds snapshot entries from the results of `stat`.

use holdfast_repo::{Content, Entry, EntryKind, Timestamp};
use rustix::fs::{FileType, Stat};

/// Returns the kind of a regular file whose content is not known yet. It carries the content of the previous version
/// for comparison, and that version's chunking strategy.
pub(super) fn file_kind(stat: &Stat, previous: Option<EntryKind>) -> EntryKind {
    let (strategy, content) = match previous {
        Some(EntryKind::File {
            strategy, content, ..
        }) => (strategy, content),
        _ => (
            holdfast_repo::Strategy::ContentDefined,
            Content::Inline(Vec::new()),
        ),
    };
    EntryKind::File {
        size: stat.st_size as u64,
        strategy,
        content,
    }
}

pub(crate) fn mtime(stat: &Stat) -> Timestamp {
    Timestamp {
        secs: stat.st_mtime,
        nanos: stat.st_mtime_nsec as u32,
    }
}

pub(super) fn ctime(stat: &Stat) -> Timestamp {
    Timestamp {
        secs: stat.st_ctime,
        nanos: stat.st_ctime_nsec as u32,
    }
}

/// Builds the entry of a file that was read. A file that changed during the read is marked. A file that may change
/// without a new timestamp only has its ctime cleared, so that the next run reads it again.
pub(crate) fn entry_after_read(
    name: Vec<u8>,
    stat: &Stat,
    kind: EntryKind,
    changed_while_read: bool,
    may_change_undetected: bool,
) -> Entry {
    let entry = entry_from_stat(name, stat, kind);
    Entry {
        changed_while_read,
        ctime: if may_change_undetected {
            Timestamp::default()
        } else {
            entry.ctime
        },
        ..entry
    }
}

/// Builds an entry from the result of `stat`.
pub(crate) fn entry_from_stat(name: Vec<u8>, stat: &Stat, kind: EntryKind) -> Entry {
    Entry {
        name,
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime: mtime(stat),
        ctime: ctime(stat),
        inode: stat.st_ino,
        changed_while_read: false,
        is_sparse: FileType::from_raw_mode(stat.st_mode).is_file() && is_sparse(stat),
        kind,
        attributes: None,
    }
}

/// Whether the file occupies less space than its length.
pub(crate) fn is_sparse(stat: &Stat) -> bool {
    (stat.st_blocks as u64).saturating_mul(512) < stat.st_size as u64
}
