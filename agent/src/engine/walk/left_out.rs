//! What is left out on purpose: directories that are kept without what is in them, marked, and named by the run.

use super::directory::Directory;
use crate::engine::{Shared, stats::add};
use holdfast_core::limits::LISTED_LEFT_OUT_MAX;
use holdfast_proto::v1::Problem;
use holdfast_repo::{Attributes, Entry, EntryKind, LeftOut, Timestamp};
use parking_lot::Mutex;
use rustix::{
    fs::{AtFlags, FileType, StatxFlags, StatxTimestamp, makedev, statx},
    io::Errno,
};
use std::{collections::BTreeSet, os::fd::OwnedFd, path::Path};

/// Where other file systems are mounted that are not in the snapshot: the first ones by their paths, and how many more.
#[derive(Default)]
pub(crate) struct MountsLeftOut(Mutex<(BTreeSet<Vec<u8>>, u64)>);

impl MountsLeftOut {
    fn add(&self, path: Vec<u8>) {
        let mut listed = self.0.lock();
        let (paths, more) = &mut *listed;
        paths.insert(path);
        // The last one may say how many more there are.
        if paths.len() >= LISTED_LEFT_OUT_MAX {
            paths.pop_last();
            *more += 1;
        }
    }

    /// The list for people.
    pub fn take(&self) -> Vec<Problem> {
        let (paths, more) = std::mem::take(&mut *self.0.lock());
        let more = (more > 0).then(|| format!("and {more} more").into_bytes());
        let paths = paths.into_iter().chain(more);
        paths
            .map(|path| Problem {
                path: path.into(),
                reason: "another file system is mounted there, and cross_mounts is off".into(),
            })
            .collect()
    }
}

/// The entry of a directory that is left out.
pub(super) fn emptied(
    shared: &Shared,
    directory: &Directory,
    path: &Path,
    entry: Entry,
    why: LeftOut,
) -> Entry {
    add(&shared.stats.skipped, 1);
    if why == LeftOut::Mount {
        shared.mounts_left_out.add(directory.full_path(shared, path));
    }
    let attributes = Attributes {
        left_out: Some(why),
        ..Attributes::default()
    };
    Entry {
        kind: shared.empty_dir.clone(),
        attributes: attributes.boxed(),
        ..entry
    }
}

/// The entry of a directory that another file system is mounted on, without asking that one for anything: its server may be
/// away. None for a directory of the same file system, and where it cannot be told this way. With the entry comes what is wrong with it.
pub(super) fn entry_of_mount(above: &OwnedFd, above_dev: u64, name: &[u8]) -> Option<(Entry, Option<Errno>)> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    let stat = match statx(above, name, flags, StatxFlags::BASIC_STATS) {
        // Not in this kernel, forbidden by a container, or gone.
        Err(Errno::NOSYS | Errno::PERM | Errno::NOENT) => return None,
        // Its server is gone, or it is another user's FUSE mount, which not even root may look at.
        Err(error) => return Some((unseen(name), Some(error))),
        Ok(found) => found,
    };
    let is_dir = FileType::from_raw_mode(stat.stx_mode.into()).is_dir();
    if !is_dir || makedev(stat.stx_dev_major, stat.stx_dev_minor) == above_dev {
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
        ..unseen(name)
    };
    Some((entry, None))
}

/// A directory of which nothing is known but its name.
fn unseen(name: &[u8]) -> Entry {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_mounts_are_counted() {
        let mounts = MountsLeftOut::default();
        let last = LISTED_LEFT_OUT_MAX + 4;
        (0..=last)
            .rev()
            .for_each(|n| mounts.add(format!("/{n:03}").into()));
        let listed = mounts.take();
        assert_eq!(listed.len(), LISTED_LEFT_OUT_MAX);
        assert_eq!(listed[0].path, &b"/000"[..]);
        assert_eq!(listed[LISTED_LEFT_OUT_MAX - 1].path, &b"and 6 more"[..]);
    }
}
