//! The inodes that the kernel currently knows.
//!
//! An inode's number is a hash of its identity, so it is stable for the life of the mount without being stored. The
//! links of one file have the same identity. A second hash detects collisions, which would return another file's data.

use super::tree::Position;
use crate::fuse::ROOT_INODE;
use holdfast_core::SnapshotId;
use holdfast_repo::{Content, Entry, EntryKind};
use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash as _, Hasher as _, RandomState},
};

/// What an inode refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// The directory that lists the snapshots.
    Snapshots,
    /// The link `latest` in it.
    Latest,
    Entry(SnapshotId, Position),
}

/// The number of an inode, and the hash that detects a collision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) number: u64,
    check: u64,
}

struct Inode {
    target: Target,
    check: u64,
    /// The number of lookups that the kernel has not yet forgotten.
    lookups: u64,
}

pub(super) struct Inodes {
    hashers: [RandomState; 2],
    root: Target,
    known: parking_lot::Mutex<HashMap<u64, Inode>>,
}

impl Inodes {
    pub(super) fn new(root: Target) -> Self {
        Self {
            hashers: <_>::default(),
            root,
            known: <_>::default(),
        }
    }

    /// The identity of the entry `name` in the directory with the inode `parent`.
    pub(super) fn identify(&self, parent: u64, name: &[u8], target: Target, entry: &Entry) -> Identity {
        let link = entry.attributes.as_ref().and_then(|all| all.hard_link);
        let [number, check] = self.hashers.each_ref().map(|state| {
            let mut hasher = state.build_hasher();
            match (target, link) {
                // The names differ in times or content if the file changed while the backup visited them.
                (Target::Entry(snapshot, _), Some(link)) => {
                    let times = [entry.mtime, entry.ctime].map(|time| (time.secs, time.nanos));
                    (0_u8, snapshot, link, entry.inode, times).hash(&mut hasher);
                    std::mem::discriminant(&entry.kind).hash(&mut hasher);
                    match &entry.kind {
                        EntryKind::File { content, .. } => match content {
                            Content::Node(node) => node.hash(&mut hasher),
                            Content::Inline(chunks) => {
                                chunks.iter().for_each(|chunk| chunk.id.hash(&mut hasher))
                            }
                        },
                        EntryKind::Symlink { target } => target.hash(&mut hasher),
                        _ => {}
                    }
                }
                (Target::Entry(snapshot, _), None) => (1_u8, snapshot, parent, name).hash(&mut hasher),
                (Target::Snapshots | Target::Latest, _) => (2_u8, name).hash(&mut hasher),
            }
            hasher.finish()
        });
        Identity {
            number: number.max(ROOT_INODE + 1),
            check,
        }
    }

    /// Counts a lookup. Returns false if another file has the same number.
    pub(super) fn remember(&self, identity: Identity, target: Target) -> bool {
        let mut known = self.known.lock();
        let inode = known.entry(identity.number).or_insert(Inode {
            target,
            check: identity.check,
            lookups: 0,
        });
        let is_same = inode.check == identity.check;
        inode.lookups += u64::from(is_same);
        is_same
    }

    pub(super) fn forget(&self, number: u64, lookups: u64) {
        let mut known = self.known.lock();
        if let Some(inode) = known.get_mut(&number) {
            inode.lookups = inode.lookups.saturating_sub(lookups);
            if inode.lookups == 0 {
                known.remove(&number);
            }
        }
    }

    pub(super) fn get(&self, number: u64) -> Option<Target> {
        match number {
            ROOT_INODE => Some(self.root),
            _ => self.known.lock().get(&number).map(|inode| inode.target),
        }
    }
}
