//! Handles directories that are skipped on purpose. They are stored without content and marked with the reason, and
//! skipped mount points are reported.

use crate::engine::{shared::Shared, state::tree::Directory, stats::add};
use holdfast_repo::{Attributes, Entry, EntryKind, LeftOut, Timestamp};
use rustix::{
    fs::{AtFlags, FileType, StatxFlags, StatxTimestamp, makedev, statx},
    io::Errno,
};
use std::{os::fd::OwnedFd, path::Path};

/// Turns the entry of a skipped directory into an empty directory that is marked with the reason.
pub(super) fn skipped_dir_entry(
    shared: &Shared,
    directory: &Directory,
    path: &Path,
    entry: Entry,
    reason: LeftOut,
) -> Entry {
    add(&shared.stats.skipped, 1);
    if reason == LeftOut::Mount {
        shared.skipped_mounts.add(directory.full_path(shared, path));
        if shared.settings.selection.may_hold_data(directory.root, path) {
            shared.live.remote_mounts.add(directory.full_path(shared, path));
        }
    }
    let attributes = Attributes {
        left_out: Some(reason),
        ..Attributes::default()
    };
    Entry {
        kind: shared.empty_dir.clone(),
        attributes: attributes.boxed(),
        ..entry
    }
}

/// Builds the entry of a mount point without contacting the mounted file system, whose server may be offline. Also
/// returns the error if its metadata is unavailable.
///
/// Returns `None` if the directory is on the same file system as its parent, or if that cannot be determined this way.
pub(super) fn mount_point_entry(
    parent: &OwnedFd,
    parent_dev: u64,
    name: &[u8],
) -> Option<(Entry, Option<Errno>)> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    let stat = match statx(parent, name, flags, StatxFlags::BASIC_STATS) {
        // The kernel lacks `statx`, a container forbids it, or the directory no longer exists.
        Err(Errno::NOSYS | Errno::PERM | Errno::NOENT) => return None,
        // The mount's server is unreachable, or it is another user's FUSE mount, which even root cannot access.
        Err(error) => return Some((placeholder_entry(name), Some(error))),
        Ok(metadata) => metadata,
    };
    let is_dir = FileType::from_raw_mode(stat.stx_mode.into()).is_dir();
    if !is_dir || makedev(stat.stx_dev_major, stat.stx_dev_minor) == parent_dev {
        return None;
    }
    let time = |time: StatxTimestamp| Timestamp {
        secs: time.tv_sec,
        nanos: time.tv_nsec,
    };
    let entry = Entry {
        mode: u32::from(stat.stx_mode) & 0o7777,
        uid: stat.stx_uid,
        gid: stat.stx_gid,
        mtime: time(stat.stx_mtime),
        ctime: time(stat.stx_ctime),
        inode: stat.stx_ino,
        ..placeholder_entry(name)
    };
    Some((entry, None))
}

/// Returns a placeholder entry for a directory of which only the name is known. Its kind is arbitrary, because
/// `skipped_dir_entry` replaces it.
fn placeholder_entry(name: &[u8]) -> Entry {
    Entry {
        name: name.to_vec(),
        mode: 0o755,
        uid: 0,
        gid: 0,
        mtime: Timestamp::default(),
        ctime: Timestamp::default(),
        inode: 0,
        changed_while_read: false,
        is_sparse: false,
        kind: EntryKind::Fifo,
        attributes: None,
    }
}
