//! Assembles a directory's nodes from its sections. Sections finish in any order, and are added to the nodes in name
//! order.

use crate::engine::state::{listing::Listing, xattr_usage::LargeXattrUsage};
use holdfast_core::Result;
use holdfast_repo::{DirBuilder, Entry, EntryKind, NodeDraft, VaultKeys};
use std::{collections::BTreeMap, ops::Range, sync::Arc};

/// Maximum number of sections of one directory that are started but not yet added to its nodes. It keeps all workers
/// busy while one section waits for a large file or a deep subdirectory.
const OPEN_SECTIONS_MAX: usize = 4;

/// The progress of one directory.
#[derive(Default)]
pub(crate) struct DirAssembly {
    /// The names that have been listed but not yet assigned to a section.
    cursor: Option<ListingCursor>,
    /// Whether at least one more section will start.
    has_more: bool,
    /// The number of sections that have started.
    started: usize,
    /// The number of sections that were added to the builder.
    built: usize,
    /// Sections that finished before an earlier one, by section number.
    waiting: BTreeMap<usize, Vec<Slot>>,
    builder: Option<DirBuilder<Arc<VaultKeys>>>,
    /// Whether the next section must wait until an earlier one has been added to the nodes.
    is_paused: bool,
}

/// A listing, and the position in it at which the next section starts.
struct ListingCursor {
    listing: Arc<Listing>,
    position: usize,
}

/// A section that has just been started.
pub(crate) struct StartedSection {
    pub number: usize,
    pub listing: Arc<Listing>,
    pub range: Range<usize>,
    /// Whether another section may start immediately.
    pub has_next: bool,
}

/// The result of finishing a section.
pub(crate) struct SectionOutcome {
    /// The nodes that are ready to be stored.
    pub nodes: Vec<NodeDraft>,
    /// The finished directory, if this section completed it.
    pub kind: Option<EntryKind>,
    /// Whether the next section, which was waiting, may start now.
    pub can_resume: bool,
}

impl ListingCursor {
    fn is_exhausted(&self) -> bool {
        self.position >= self.listing.names.len()
    }
}

impl DirAssembly {
    /// Starts a directory that has a single section.
    pub fn start_single_section(&mut self) {
        self.started = 1;
    }

    /// Starts a directory that has several sections, or continues it with its next listing.
    pub fn start_listing(&mut self, listing: Arc<Listing>) {
        self.cursor = Some(ListingCursor { listing, position: 0 });
        self.has_more = true;
    }

    /// Drops the current listing if all its names are assigned to sections and more must be listed. Returns its last
    /// name, after which the next listing starts.
    pub fn take_resume_name(&mut self) -> Option<Vec<u8>> {
        let cursor = self.cursor.take_if(|cursor| cursor.is_exhausted())?;
        Some(cursor.listing.names.last().unwrap_or_default().to_vec())
    }

    /// Starts the next section, with at most `len` names. It may be empty.
    pub fn next_section(&mut self, len: usize) -> Option<StartedSection> {
        let cursor = self.cursor.as_mut()?;
        let listing = Arc::clone(&cursor.listing);
        let range = cursor.position..listing.names.len().min(cursor.position + len.max(1));
        cursor.position = range.end;
        let number = self.started;
        self.started += 1;
        self.has_more = !cursor.is_exhausted() || listing.names.is_cut();
        if !self.has_more {
            self.cursor = None;
        }
        let has_capacity = self.started - self.built < OPEN_SECTIONS_MAX;
        self.is_paused = self.has_more && !has_capacity;
        Some(StartedSection {
            number,
            listing,
            range,
            has_next: self.has_more && has_capacity,
        })
    }

    /// Records a finished section, and adds all consecutive finished sections to the nodes.
    pub fn finish_section(
        &mut self,
        keys: &Arc<VaultKeys>,
        large_xattrs: &LargeXattrUsage,
        number: usize,
        slots: Vec<Slot>,
    ) -> Result<SectionOutcome> {
        let mut nodes = Vec::new();
        if number != self.built {
            self.waiting.insert(number, slots);
            return Ok(SectionOutcome {
                nodes,
                kind: None,
                can_resume: false,
            });
        }

        let builder = self
            .builder
            .get_or_insert_with(|| DirBuilder::new(Arc::clone(keys)));
        let mut next = Some(slots);
        while let Some(slots) = next {
            for entry in slots.iter().flatten() {
                builder.push(entry)?;
                large_xattrs.release(entry);
            }
            nodes.append(&mut builder.take_nodes());
            self.built += 1;
            next = self.waiting.remove(&self.built);
        }
        let mut kind = None;
        if !self.has_more
            && self.built == self.started
            && let Some(builder) = self.builder.take()
        {
            let built = builder.finish()?;
            nodes.extend(built.nodes);
            kind = Some(EntryKind::Dir {
                node: built.id,
                files: built.files,
                bytes: built.bytes,
            });
        }
        let can_resume = self.is_paused && self.started - self.built < OPEN_SECTIONS_MAX;
        self.is_paused &= !can_resume;
        Ok(SectionOutcome {
            nodes,
            kind,
            can_resume,
        })
    }
}

/// One position in a directory. It holds the entry for the snapshot, possibly still without its content, or `None` if
/// the entry is omitted.
pub(crate) type Slot = Option<Entry>;
