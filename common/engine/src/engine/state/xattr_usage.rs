//! Bounds the memory that extended attributes take.

use holdfast_core::limits::{ATTRIBUTES_LEN_MAX, ROOT_ATTRIBUTES_LEN_MAX};
use holdfast_repo::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes of an entry's attribute limit that are reserved for its hard link and flags.
const RESERVED_LEN: usize = 64;

/// The extended attributes of one entry count as large above this size.
const LARGE_XATTRS_THRESHOLD: usize = 4 * 1024;

/// Maximum bytes of large extended attributes held in memory, across all open directories. Attributes that exceed it
/// are reported as problems.
const LARGE_XATTRS_TOTAL_MAX: usize = 16 * 1024 * 1024;

/// The remaining bytes for the attributes of the trees' root entries, which are stored in the root object.
pub(crate) struct RootXattrBudget(pub parking_lot::Mutex<usize>);

impl Default for RootXattrBudget {
    fn default() -> Self {
        Self(parking_lot::Mutex::new(ROOT_ATTRIBUTES_LEN_MAX))
    }
}

/// The bytes of large extended attributes in unfinished directories. Few file systems support large attributes, but on
/// those that do, a directory with many of them could exhaust memory.
#[derive(Default)]
pub(crate) struct LargeXattrUsage(AtomicUsize);

impl LargeXattrUsage {
    /// Returns the size of an entry's extended attributes if they are large, and 0 otherwise.
    pub fn counted_len(entry: &Entry) -> usize {
        let len = entry
            .attributes
            .as_ref()
            .map_or(0, |attributes| attributes.xattrs.encoded_len());
        if len > LARGE_XATTRS_THRESHOLD { len } else { 0 }
    }

    /// Counts an entry that is held until its directory node is built.
    pub fn add(&self, entry: &Entry) {
        self.0.fetch_add(Self::counted_len(entry), Ordering::Relaxed);
    }

    /// Stops counting an entry once it has been added to its directory node.
    pub fn release(&self, entry: &Entry) {
        let len = Self::counted_len(entry);
        if len > 0 {
            let subtract = |total: usize| Some(total.saturating_sub(len));
            let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        }
    }

    /// Returns the number of bytes that the next entry's extended attributes may take.
    pub fn entry_budget(&self) -> usize {
        if self.0.load(Ordering::Relaxed) < LARGE_XATTRS_TOTAL_MAX {
            ATTRIBUTES_LEN_MAX - RESERVED_LEN
        } else {
            LARGE_XATTRS_THRESHOLD
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_repo::{Attributes, EntryKind, Timestamp};

    fn entry(len: usize) -> Entry {
        let attributes = Attributes {
            xattrs: [(b"user.a".to_vec(), vec![1; len])].into(),
            ..Attributes::default()
        };
        Entry {
            name: b"a".to_vec(),
            mode: 0,
            uid: 0,
            gid: 0,
            mtime: Timestamp::default(),
            ctime: Timestamp::default(),
            inode: 1,
            changed_while_read: false,
            is_sparse: false,
            kind: EntryKind::Fifo,
            attributes: attributes.boxed(),
        }
    }

    #[test]
    fn memory_for_large_xattrs_is_bounded() {
        let usage = LargeXattrUsage::default();
        let (small, large) = (entry(200), entry(64_000));
        (0..100_000).for_each(|_| usage.add(&small));
        assert_eq!(usage.entry_budget(), ATTRIBUTES_LEN_MAX - RESERVED_LEN);
        (0..300).for_each(|_| usage.add(&large));
        assert_eq!(usage.entry_budget(), LARGE_XATTRS_THRESHOLD);
        (0..400).for_each(|_| usage.release(&large));
        assert_eq!(usage.entry_budget(), ATTRIBUTES_LEN_MAX - RESERVED_LEN);
    }
}
