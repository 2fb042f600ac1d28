//! The identity that the hard links of a file share.

use holdfast_repo::Entry;

/// Identifies a file in a snapshot by its original device and inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LinkKey {
    device: u64,
    inode: u64,
}

impl LinkKey {
    pub fn of(entry: &Entry) -> Option<Self> {
        let link = entry.attributes.as_ref()?.hard_link?;
        Some(Self {
            device: link.device,
            inode: entry.inode,
        })
    }
}
