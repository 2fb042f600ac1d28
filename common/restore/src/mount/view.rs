//! The content of a mount by inode: the list of snapshots, and the entries of each. All methods may block.

use super::{
    ListedSnapshot, SnapshotList, attributes,
    inodes::{Inodes, Target},
    tree::{MountedSnapshot, Position, synthetic_dir},
};
use crate::fuse::ROOT_INODE;
use crate::{
    RestoreError, Result, Snapshot, fuse,
    read::ranges::{ContentCache, StoredFile},
};
use fuser::{FileAttr, FileType};
use holdfast_core::SnapshotId;
use holdfast_repo::{Entry, EntryKind, Segment};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::ControlFlow,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

const LATEST: &[u8] = b"latest";
/// How long the list of snapshots is used before it is read again.
pub(super) const LIST_LIFETIME: Duration = Duration::from_secs(10);
/// Number of snapshots that stay open without open files.
const RECENT_MAX: usize = 8;
/// Maximum number of segments that are examined to find the allocated size of a file. The rest counts as data.
const SEGMENTS_EXAMINED_MAX: usize = 1 << 16;

/// The snapshots by directory name.
type Listing = BTreeMap<Vec<u8>, ListedSnapshot>;

#[derive(Default)]
struct OpenSnapshots {
    all: HashMap<SnapshotId, Weak<MountedSnapshot>>,
    recent: VecDeque<Arc<MountedSnapshot>>,
}

pub(super) struct View {
    snapshots: Box<dyn SnapshotList>,
    /// The list and when it was read.
    listing: Mutex<(Arc<Listing>, Instant)>,
    open: Mutex<OpenSnapshots>,
    pub(super) inodes: Inodes,
    pub(super) cache: Arc<ContentCache>,
}

impl View {
    pub(super) fn new(snapshots: Box<dyn SnapshotList>, only: Option<SnapshotId>) -> Result<Self> {
        let listing = match only {
            Some(_) => Listing::new(),
            None => named(snapshots.list()?),
        };
        let this = Self {
            snapshots,
            listing: Mutex::new((Arc::new(listing), Instant::now())),
            open: Mutex::default(),
            inodes: Inodes::new(only.map_or(Target::Snapshots, |id| Target::Entry(id, Position::TOP))),
            cache: ContentCache::new()?,
        };
        only.map(|id| this.snapshot(id)).transpose()?;
        Ok(this)
    }

    /// The snapshots that have open files or were used last.
    pub(super) fn in_use(&self) -> Vec<Snapshot> {
        let open = self.open.lock();
        let alive = open.all.values().filter_map(Weak::upgrade);
        alive.map(|mounted| mounted.snapshot.clone()).collect()
    }

    fn snapshot(&self, id: SnapshotId) -> Result<Arc<MountedSnapshot>> {
        if let Some(mounted) = self.open.lock().all.get(&id).and_then(Weak::upgrade) {
            return Ok(mounted);
        }
        let mounted = Arc::new(MountedSnapshot::new(self.snapshots.open(id)?, &self.cache)?);
        tokio::spawn(fuse::mark_in_use(mounted.snapshot.clone()));
        let mut open = self.open.lock();
        // Another thread may have opened it in the meantime.
        if let Some(first) = open.all.get(&id).and_then(Weak::upgrade) {
            return Ok(first);
        }
        open.recent.push_front(Arc::clone(&mounted));
        open.recent.truncate(RECENT_MAX);
        open.all.retain(|_, weak| weak.strong_count() > 0);
        open.all.insert(id, Arc::downgrade(&mounted));
        Ok(mounted)
    }

    fn listing(&self) -> Arc<Listing> {
        let mut listing = self.listing.lock();
        if listing.1.elapsed() >= LIST_LIFETIME {
            match self.snapshots.list() {
                Ok(listed) => listing.0 = Arc::new(named(listed)),
                Err(error) => tracing::warn!(%error, "cannot update the list of snapshots"),
            }
            listing.1 = Instant::now();
        }
        Arc::clone(&listing.0)
    }

    /// The entries of the top directory.
    fn top_entries(&self) -> Vec<(Target, Entry)> {
        let (listing, mut entries) = (self.listing(), Vec::new());
        for (name, listed) in listing.iter() {
            let entry = Entry {
                name: name.clone(),
                ..synthetic_dir(0o555, listed.finished_at)
            };
            if listed.is_latest {
                let link = Entry {
                    name: LATEST.to_vec(),
                    mode: 0o777,
                    kind: EntryKind::Symlink { target: name.clone() },
                    ..entry.clone()
                };
                entries.push((Target::Latest, link));
            }
            entries.push((Target::Entry(listed.id, Position::TOP), entry));
        }
        entries
    }

    pub(super) fn target(&self, ino: u64) -> Result<Target> {
        self.inodes
            .get(ino)
            .ok_or(RestoreError::Invalid("the inode is unknown"))
    }

    pub(super) fn entry(&self, ino: u64) -> Result<Entry> {
        let target = self.target(ino)?;
        // Listing the snapshots with their attributes must not open each of them.
        let is_listed =
            ino != ROOT_INODE && matches!(target, Target::Latest | Target::Entry(_, Position::TOP));
        if is_listed
            && let Some((_, entry)) = self.top_entries().into_iter().find(|(other, _)| *other == target)
        {
            return Ok(entry);
        }
        match target {
            Target::Snapshots => Ok(synthetic_dir(
                0o555,
                holdfast_core::unix_millis(holdfast_core::now()),
            )),
            Target::Latest => Err(RestoreError::NoSuchPath(LATEST.to_vec())),
            Target::Entry(id, position) => self.snapshot(id)?.entry(position),
        }
    }

    pub(super) fn attributes(&self, ino: u64) -> Result<FileAttr> {
        self.attributes_of(ino, self.target(ino)?, &self.entry(ino)?)
    }

    fn attributes_of(&self, ino: u64, target: Target, entry: &Entry) -> Result<FileAttr> {
        let mut stored_bytes = entry.size();
        if let (true, Some(file), Target::Entry(id, _)) = (entry.is_sparse, StoredFile::of(entry), target) {
            let (mounted, mut offset) = (self.snapshot(id)?, 0);
            for _ in 0..SEGMENTS_EXAMINED_MAX {
                // The end of the file is an error too. Damage is reported when the file is read.
                let Ok((_, segment)) = mounted.reader.segment_at(&file, offset) else {
                    break;
                };
                offset += segment.len();
                if let Segment::Hole(len) = segment {
                    stored_bytes -= len;
                }
            }
        }
        Ok(attributes::of(ino, entry, stored_bytes))
    }

    /// Looks up a name, and counts the lookup.
    pub(super) fn lookup(&self, parent: u64, name: &[u8]) -> Result<Option<FileAttr>> {
        let found = match self.target(parent)? {
            Target::Snapshots => self
                .top_entries()
                .into_iter()
                .find(|(_, entry)| entry.name == name),
            Target::Latest => None,
            Target::Entry(id, dir) => {
                let mounted = self.snapshot(id)?;
                match mounted.child(dir, name)? {
                    Some(position) => Some((Target::Entry(id, position), mounted.entry(position)?)),
                    None => None,
                }
            }
        };
        let Some((target, entry)) = found else {
            return Ok(None);
        };
        let identity = self.inodes.identify(parent, name, target, &entry);
        let attributes = self.attributes_of(identity.number, target, &entry)?;
        if !self.inodes.remember(identity, target) {
            return Err(RestoreError::Invalid(
                "two files have the same inode number; mount again",
            ));
        }
        Ok(Some(attributes))
    }

    /// Passes the inode, type and name of a directory's entries after the first `skip` to `visit`.
    pub(super) fn list(
        &self,
        ino: u64,
        skip: u64,
        mut visit: impl FnMut(u64, FileType, &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut visit = |target, entry: &Entry| {
            let identity = self.inodes.identify(ino, &entry.name, target, entry);
            visit(identity.number, attributes::file_type(entry), &entry.name)
        };
        let Target::Entry(id, dir) = self.target(ino)? else {
            let mut entries = self.top_entries().into_iter().skip(skip as usize);
            let _ = entries.try_for_each(|(target, entry)| visit(target, &entry));
            return Ok(());
        };
        let mounted = self.snapshot(id)?;
        mounted.list(dir, skip, &mut |position, entry| {
            visit(Target::Entry(id, position), entry)
        })
    }

    pub(super) fn open(&self, ino: u64) -> Result<OpenFile> {
        let not_a_file = || RestoreError::Invalid("only regular files can be opened");
        let Target::Entry(id, position) = self.target(ino)? else {
            return Err(not_a_file());
        };
        let mounted = self.snapshot(id)?;
        let entry = mounted.entry(position)?;
        Ok(OpenFile {
            file: StoredFile::of(&entry).ok_or_else(not_a_file)?,
            name: entry.name,
            mounted,
        })
    }
}

/// An open regular file, which keeps its snapshot in use.
pub(super) struct OpenFile {
    pub(super) mounted: Arc<MountedSnapshot>,
    pub(super) file: Arc<StoredFile>,
    pub(super) name: Vec<u8>,
}

impl OpenFile {
    /// The first offset from `offset` on that is in a hole or, without `wants_hole`, in data. The end of the file counts
    /// as a hole.
    pub(super) fn seek(&self, mut offset: u64, wants_hole: bool) -> Result<Option<u64>> {
        if offset >= self.file.size {
            return Ok(None);
        }
        while offset < self.file.size {
            let (start, segment) = self.mounted.reader.segment_at(&self.file, offset)?;
            if matches!(segment, Segment::Hole(_)) == wants_hole {
                return Ok(Some(offset));
            }
            offset = start + segment.len();
        }
        Ok(wants_hole.then_some(self.file.size))
    }
}

/// Names the snapshots by their time in UTC. Within one second, all but the first also get their ID.
fn named(mut snapshots: Vec<ListedSnapshot>) -> Listing {
    snapshots.sort_by_key(|listed| (listed.finished_at, listed.id));
    let mut listing = Listing::new();
    for listed in snapshots {
        let seconds = i64::try_from(listed.finished_at / 1000).unwrap_or_default();
        let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
        let partial = if listed.is_partial { ".partial" } else { "" };
        let mut name = format!("{time}{partial}");
        if listing.contains_key(name.as_bytes()) {
            name = format!("{time}.{}{partial}", listed.id);
        }
        listing.insert(name.into_bytes(), listed);
    }
    listing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_of_the_same_second_get_different_names() {
        let listed = |id: u8, finished_at, is_partial| ListedSnapshot {
            id: SnapshotId([id; 16]),
            finished_at,
            is_partial,
            is_latest: false,
        };
        let listing = named(vec![
            listed(2, 1900, false),
            listed(1, 1100, false),
            listed(3, 2000, true),
        ]);
        let names: Vec<_> = listing.keys().map(|name| crate::shown(name)).collect();
        let second = format!("1970-01-01T00:00:01Z.{}", SnapshotId([2; 16]));
        assert_eq!(
            names,
            ["1970-01-01T00:00:01Z", &second, "1970-01-01T00:00:02Z.partial"]
        );
    }
}
