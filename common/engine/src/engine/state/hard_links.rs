//! The large files with several hard links, and the links that wait for them.

use crate::engine::state::tree::Section;
use holdfast_repo::{Entry, HardLink};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};

/// Identifies a file on this host: its device and link count, and its inode number.
pub(crate) type LinkKey = (HardLink, u64);

/// The large files with several hard links that the run has found.
#[derive(Default)]
pub(crate) struct HardLinkTracker(pub Mutex<HashMap<LinkKey, TrackedFile>>);

pub(crate) struct TrackedFile {
    /// The number of links that have not been found yet.
    pub remaining_links: u64,
    pub state: LinkState,
}

pub(crate) enum LinkState {
    /// The file is being read, and these links wait for it. Their number is bounded by the slots of the open sections,
    /// which stay open until the slots are filled.
    Reading(Vec<WaitingLink>),
    Read(Entry),
}

pub(crate) struct WaitingLink {
    pub section: Arc<Section>,
    pub index: u32,
    pub name: Vec<u8>,
    pub observed: Entry,
}
