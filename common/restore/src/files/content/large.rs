//! Records what the survey (the read-only walk before a restore) found about large existing files: which ones need not
//! be read again, and which ones are overwritten in place for lack of space.

use crate::{
    bounds::REWRITE_MIN,
    files::{lookup, metadata::link_key::LinkKey},
    plan::{DiskSpace, Paths},
};
use holdfast_repo::{Entry, EntryKind, Timestamp};
use rustix::fs::{FileType, Stat};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of files remembered in each category (about 50 MiB). Other files are replaced by a copy.
const FILES_MAX: usize = 256 * 1024;

/// Identifies one state of a file: device, inode, size and times.
type Version = (u64, u64, i64, (Timestamp, Timestamp));

fn version(stat: &Stat) -> Version {
    (stat.st_dev, stat.st_ino, stat.st_size, lookup::times(stat))
}

/// A large existing file that the restore replaces.
struct Replaced {
    version: Version,
    path: Vec<u8>,
    size: u64,
    device: u64,
    /// The additional bytes needed while both the old and the new file exist.
    extra: u64,
}

#[derive(Default)]
pub(crate) struct LargeFiles {
    /// The existing files that were found to have this content.
    same: BTreeMap<Version, EntryKind>,
    replaced: Vec<Replaced>,
    overwritten: BTreeSet<Version>,
}

impl LargeFiles {
    /// Records that an existing file was read and has the entry's content.
    pub(crate) fn record_same(&mut self, existing: &Stat, entry: &Entry) {
        if entry.size() > REWRITE_MIN && self.same.len() < FILES_MAX {
            self.same.insert(version(existing), entry.kind.clone());
        }
    }

    /// Records that an entry replaces an existing file on `device`. While both files exist, they need `extra` bytes
    /// more than the new file alone.
    pub(crate) fn record_replaced(
        &mut self,
        existing: &Stat,
        entry: &Entry,
        device: u64,
        extra: u64,
        path: impl FnOnce() -> Vec<u8>,
    ) {
        let has_single_link = lookup::kind(existing) == FileType::RegularFile
            && existing.st_nlink == 1
            && LinkKey::of(entry).is_none();
        if entry.size() > REWRITE_MIN && has_single_link && self.replaced.len() < FILES_MAX {
            self.replaced.push(Replaced {
                version: version(existing),
                path: path(),
                size: entry.size(),
                device,
                extra,
            });
        }
    }

    /// Chooses the files to overwrite in place. With `overwrite_all`, these are all replaced files. Otherwise they are
    /// the files without space for a temporary copy, on file systems where the finished restore is known to fit.
    pub(crate) fn choose_overwrites(
        &mut self,
        spaces: &BTreeMap<u64, DiskSpace>,
        overwrite_all: bool,
    ) -> Paths {
        let mut chosen = Paths::default();
        for file in std::mem::take(&mut self.replaced) {
            if overwrite_all
                || spaces.get(&file.device).is_some_and(|space| {
                    space.is_exact && space.is_enough() && !space.fits_with_copy(file.extra)
                })
            {
                self.overwritten.insert(file.version);
                chosen.add(file.size, || file.path);
            }
        }
        chosen
    }

    pub fn is_same(&self, existing: &Stat, entry: &Entry) -> bool {
        self.same.get(&version(existing)) == Some(&entry.kind)
    }

    pub(crate) fn is_overwritten(&self, existing: &Stat) -> bool {
        self.overwritten.contains(&version(existing))
    }
}
