//! Checks of directory entries that decide whether they may be deleted.

use crate::{
    BlobOpener, RestoreError,
    files::{lookup, side_files::may_be_database, target::Target},
    read::tree::child,
    server_files::ServerFiles,
    shown,
    sqlite::{self, Usage},
};
use holdfast_core::{ChunkId, PathLink};
use holdfast_fs::open_dir_of_same_mount;
use rustix::fs::{self, AtFlags, FileType, StatxAttributes, StatxFlags};
use std::os::fd::{AsFd as _, BorrowedFd};

/// Whether a file system is mounted at this name. The preview and the actual deletion must both detect this.
pub fn is_mount(dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    fs::statx(dir, name, flags, StatxFlags::TYPE)
        .is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Whether the entry is an empty directory. A mount is not opened, because it may hang.
pub(super) fn is_empty_dir(parent: BorrowedFd<'_>, name: &[u8]) -> bool {
    let entries = open_dir_of_same_mount(parent, name).and_then(fs::Dir::new);
    entries.is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| matches!(entry.file_name().to_bytes(), b"." | b"..")))
    })
}

/// Whether the entry is a side file of a SQLite database that the snapshot's directory `node` has, or may have. It is
/// removed when the database is replaced, and must stay if the database is kept.
pub(super) fn is_side_file(opener: &mut BlobOpener, node: ChunkId, dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    sqlite::database_of(name).is_some_and(|database| {
        sqlite::stat_file(dir, name).is_some()
            && (sqlite::is_database(dir, database) || sqlite::has_pending(dir, database))
            && child(opener, node, database).map_or(true, |entry| entry.as_ref().is_some_and(may_be_database))
    })
}

/// The reason to keep a file that was modified after the restore began, or that belongs to an open SQLite database.
pub(super) fn in_use(
    target: &Target,
    dir: BorrowedFd<'_>,
    name: &[u8],
    path: &PathLink,
) -> Option<RestoreError> {
    if target.is_database_cluster {
        return None;
    }
    let stat = lookup::stat(dir, name)?;
    if target.start_time.precedes_modification_of(&stat) {
        return Some(RestoreError::Changed(shown(&path.path())));
    }
    let database =
        sqlite::database_of(name).or(sqlite::is_database_size(stat.st_size as u64).then_some(name))?;
    (sqlite::usage(dir, database) != Usage::Unlocked).then(|| RestoreError::Target {
        target: shown(&path.path()),
        reason: "it belongs to a SQLite database that is in use, and was not deleted; stop its application",
    })
}

/// Whether the entry is a directory or file in which a running database server stores its data.
pub(super) fn has_server_data(files: &ServerFiles, dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    let is_data_dir = || match name {
        b"." => lookup::has_running_server(dir),
        _ => open_dir_of_same_mount(dir, name).is_ok_and(|subdir| lookup::has_running_server(subdir.as_fd())),
    };
    lookup::stat(dir, name)
        .is_some_and(|stat| files.contains(&stat) || (lookup::kind(&stat).is_dir() && is_data_dir()))
}

pub(super) fn is_socket(dir: BorrowedFd<'_>, name: &[u8]) -> bool {
    fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Socket)
}
