//! Records what the survey (the read-only walk before a restore) found about large existing files: which ones need not
//! be read again, and which ones are overwritten in place.

use crate::{
    bounds::REWRITE_MIN,
    files::{lookup, metadata::link_key::LinkKey},
    plan::Paths,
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

    /// Records that an entry replaces an existing file.
    pub(crate) fn record_replaced(&mut self, existing: &Stat, entry: &Entry, path: impl FnOnce() -> Vec<u8>) {
        let has_single_link = lookup::kind(existing) == FileType::RegularFile
            && existing.st_nlink == 1
            && LinkKey::of(entry).is_none();
        if entry.size() > REWRITE_MIN && has_single_link && self.replaced.len() < FILES_MAX {
            self.replaced.push(Replaced {
                version: version(existing),
                path: path(),
                size: entry.size(),
            });
        }
    }

    /// The size of the largest file that replaces an existing one.
    pub(crate) fn largest_replacement(&self) -> u64 {
        self.replaced.iter().map(|file| file.size).max().unwrap_or(0)
    }

    /// Has all replaced files overwritten in place, and returns them.
    pub(crate) fn overwrite_all(&mut self) -> Paths {
        let mut chosen = Paths::default();
        for file in std::mem::take(&mut self.replaced) {
            self.overwritten.insert(file.version);
            chosen.add(file.size, || file.path);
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
