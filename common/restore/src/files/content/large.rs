//! What the plan found of large files that are there, for the run: which need not be read again, and which have no room for a copy.

use crate::{
    bounds::REWRITE_MIN,
    files::{lookup, metadata::hard_links::LinkKey},
    plan::{Paths, Room},
};
use holdfast_repo::{Entry, EntryKind, Timestamp};
use rustix::fs::{FileType, Stat};
use std::collections::{BTreeMap, BTreeSet};

/// Files of each kind that are remembered: some 50 MiB. Others are replaced by a copy.
const FILES_MAX: usize = 256 * 1024;

/// A file in one state: device, inode, size and times.
type Version = (u64, u64, i64, (Timestamp, Timestamp));

fn version(stat: &Stat) -> Version {
    (stat.st_dev, stat.st_ino, stat.st_size, lookup::times(stat))
}

struct Replaced {
    version: Version,
    path: Vec<u8>,
    size: u64,
    device: u64,
    /// What it takes more while old and new are both there.
    extra: u64,
}

#[derive(Default)]
pub(crate) struct LargeFiles {
    same: BTreeMap<Version, EntryKind>,
    replaced: Vec<Replaced>,
    overwritten: BTreeSet<Version>,
}

impl LargeFiles {
    /// A file was read, and has the entry's content.
    pub(crate) fn same(&mut self, there: &Stat, entry: &Entry) {
        if entry.size() > REWRITE_MIN && self.same.len() < FILES_MAX {
            self.same.insert(version(there), entry.kind.clone());
        }
    }

    /// Something gives way to an entry, on a device where both together take so many bytes more than the result.
    pub(crate) fn replaced(
        &mut self,
        there: &Stat,
        entry: &Entry,
        (device, extra): (u64, u64),
        path: impl FnOnce() -> Vec<u8>,
    ) {
        let is_single = lookup::kind(there) == FileType::RegularFile
            && there.st_nlink == 1
            && LinkKey::of(entry).is_none();
        if entry.size() > REWRITE_MIN && is_single && self.replaced.len() < FILES_MAX {
            self.replaced.push(Replaced {
                version: version(there),
                path: path(),
                size: entry.size(),
                device,
                extra,
            });
        }
    }

    /// Chooses those that are written over: `all`, or those without room for a copy, as long as the result surely fits.
    pub(crate) fn choose(&mut self, rooms: &BTreeMap<u64, Room>, all: bool) -> Paths {
        let mut chosen = Paths::default();
        for file in std::mem::take(&mut self.replaced) {
            if all
                || rooms
                    .get(&file.device)
                    .is_some_and(|room| room.is_exact && room.is_enough() && !room.holds_both(file.extra))
            {
                self.overwritten.insert(file.version);
                chosen.add(file.size, || file.path);
            }
        }
        chosen
    }

    pub(crate) fn is_same(&self, there: &Stat, entry: &Entry) -> bool {
        self.same.get(&version(there)) == Some(&entry.kind)
    }

    pub(crate) fn is_overwritten(&self, there: &Stat) -> bool {
        self.overwritten.contains(&version(there))
    }
}
