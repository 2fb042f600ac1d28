//! The inodes of an overlay that the kernel currently knows, with their paths. Performs no I/O.

use super::DeferredFile;
use crate::fuse::ROOT_INODE;
use std::{collections::HashMap, fs::File, sync::Arc};

pub(super) struct Node {
    /// The path below the mounted directory; `None` once it has been removed.
    pub(super) path: Option<Vec<u8>>,
    pub(super) deferred: Option<Arc<DeferredFile>>,
    /// The file below the mount and the number of its users, who share it to save descriptors.
    pub(super) open: Option<(Arc<File>, usize)>,
    /// Whether the file has been changed through this inode.
    is_changed: bool,
    /// The number of lookups that the kernel has not yet forgotten.
    lookups: u64,
}

pub(super) struct Nodes {
    by_number: HashMap<u64, Node>,
    by_path: HashMap<Vec<u8>, u64>,
    /// The deferred files that still have their name.
    deferred: HashMap<Vec<u8>, Arc<DeferredFile>>,
    last_number: u64,
    /// Whether a file may have been changed although its inode does not record that.
    has_untracked_changes: bool,
}

impl Nodes {
    pub(super) fn new(deferred: &[Arc<DeferredFile>]) -> Self {
        // A file that was removed before this mount may be created again, and is then an ordinary file.
        let incomplete = deferred.iter().filter(|file| !file.is_complete());
        let mut this = Self {
            by_number: HashMap::new(),
            by_path: HashMap::new(),
            deferred: incomplete
                .map(|file| (file.path.clone(), Arc::clone(file)))
                .collect(),
            last_number: ROOT_INODE - 1,
            has_untracked_changes: false,
        };
        this.remember(Vec::new());
        this
    }

    pub(super) fn get(&mut self, number: u64) -> Option<&mut Node> {
        self.by_number.get_mut(&number)
    }

    /// Counts a lookup of a path, and returns its inode number.
    pub(super) fn remember(&mut self, path: Vec<u8>) -> u64 {
        let number = *self.by_path.entry(path.clone()).or_insert_with(|| {
            self.last_number += 1;
            self.last_number
        });
        let node = self.by_number.entry(number).or_insert_with(|| Node {
            deferred: self.deferred.get(&path).cloned(),
            path: Some(path),
            open: None,
            is_changed: false,
            lookups: 0,
        });
        node.lookups += 1;
        number
    }

    pub(super) fn forget(&mut self, number: u64, lookups: u64) {
        let Some(node) = self.get(number).filter(|_| number != ROOT_INODE) else {
            return;
        };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups == 0
            && let Some(node) = self.by_number.remove(&number)
            && let Some(path) = node.path
        {
            self.has_untracked_changes |= node.is_changed;
            self.by_path.remove(&path);
        }
    }

    /// Records that the file of an inode is about to change.
    pub(super) fn mark_changed(&mut self, number: u64) {
        if let Some(node) = self.get(number) {
            node.is_changed = true;
        }
    }

    /// Records that a file has got a second name, through which it can change unnoticed.
    pub(super) fn mark_linked(&mut self) {
        self.has_untracked_changes = true;
    }

    /// Whether the file of an inode is certain to be as it was when it was mounted.
    pub(super) fn is_unchanged(&mut self, number: u64) -> bool {
        !self.has_untracked_changes && self.get(number).is_some_and(|node| !node.is_changed)
    }

    pub(super) fn deferred(&self, path: &[u8]) -> Option<Arc<DeferredFile>> {
        self.deferred.get(path).cloned()
    }

    /// Whether a deferred file is below the directory `path`.
    pub(super) fn has_deferred_below(&self, path: &[u8]) -> bool {
        self.deferred.keys().any(|file| below(file, path).is_some())
    }

    /// Records that a name no longer exists.
    pub(super) fn remove(&mut self, path: &[u8]) {
        self.deferred.remove(path);
        if let Some(node) = self.by_path.remove(path).and_then(|number| self.get(number)) {
            node.path = None;
        }
    }

    /// Records a rename, which replaces `to`.
    pub(super) fn rename(&mut self, from: &[u8], to: &[u8], is_dir: bool) {
        self.remove(to);
        let mut moved = vec![from.to_vec()];
        if is_dir {
            moved.extend(
                self.by_path
                    .keys()
                    .filter(|path| below(path, from).is_some())
                    .cloned(),
            );
        }
        for old in moved {
            let new = [to, &old[from.len()..]].concat();
            if let Some(number) = self.by_path.remove(&old)
                && let Some(node) = self.get(number)
            {
                (node.path, node.is_changed) = (Some(new.clone()), true);
                self.by_path.insert(new, number);
            }
        }
    }
}

/// The part of `path` below the directory `dir`.
fn below<'p>(path: &'p [u8], dir: &[u8]) -> Option<&'p [u8]> {
    path.strip_prefix(dir)?.strip_prefix(b"/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_not_lost_when_the_kernel_forgets_its_inode() {
        let mut nodes = Nodes::new(&[]);
        let [written, other] = ["a", "b"].map(|path| nodes.remember(path.into()));
        nodes.mark_changed(written);
        assert_eq!(
            [written, other].map(|number| nodes.is_unchanged(number)),
            [false, true]
        );
        nodes.forget(written, 1);
        let again = nodes.remember("a".into());
        assert!(!nodes.is_unchanged(again));
    }

    #[test]
    fn inodes_follow_renames_and_are_not_reused() {
        let mut nodes = Nodes::new(&[]);
        let [dir, inner, sibling, replaced] = ["a", "a/b", "ab", "c"].map(|path| nodes.remember(path.into()));
        nodes.rename(b"a", b"c", true);
        let paths = [dir, inner, sibling, replaced].map(|number| nodes.get(number).unwrap().path.clone());
        assert_eq!(
            paths,
            [
                Some(b"c".to_vec()),
                Some(b"c/b".to_vec()),
                Some(b"ab".to_vec()),
                None
            ]
        );
        nodes.forget(replaced, 1);
        assert_eq!(nodes.remember("c".into()), dir);
        assert!(nodes.remember("a".into()) > replaced);
    }
}
