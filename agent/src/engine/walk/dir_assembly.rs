//! Assembles a directory's nodes from its sections. Sections finish in any order, and are added to the nodes in name
//! order.

use super::{directory::Slot, listing::Listing};
use crate::{engine::Shared, error::Result};
use holdfast_repo::{DirBuilder, EntryKind, NodeDraft, VaultKeys};
use std::{collections::BTreeMap, ops::Range, sync::Arc};

/// Maximum number of sections of one directory that are started but not yet added to its nodes. It keeps all workers
/// busy while one section waits for a large file or a deep subdirectory.
const SECTIONS_OPEN: usize = 4;

/// The progress of one directory.
#[derive(Default)]
pub(super) struct Build {
    /// The names that have been listed but not yet assigned to a section.
    ahead: Option<Ahead>,
    /// Whether at least one more section will start.
    has_more: bool,
    begun: usize,
    /// The number of sections that were added to the builder.
    built: usize,
    /// Sections that finished before an earlier one, by section number.
    waiting: BTreeMap<usize, Vec<Slot>>,
    builder: Option<DirBuilder<Arc<VaultKeys>>>,
    /// Whether the next section must wait until an earlier one has been added to the nodes.
    is_paused: bool,
}

/// A listing, and the position in it at which the next section starts.
struct Ahead {
    listing: Arc<Listing>,
    at: usize,
}

/// A section that has just been started.
pub(super) struct Begun {
    pub number: usize,
    pub listing: Arc<Listing>,
    pub range: Range<usize>,
    /// Whether another section may start immediately.
    pub has_next: bool,
}

/// The result of finishing a section.
pub(super) struct Ended {
    /// The nodes that are ready to be stored.
    pub nodes: Vec<NodeDraft>,
    /// The finished directory, if this section completed it.
    pub kind: Option<EntryKind>,
    /// Whether the next section, which was waiting, may start now.
    pub resumes: bool,
}

impl Ahead {
    fn is_used_up(&self) -> bool {
        self.at >= self.listing.names.len()
    }
}

impl Build {
    /// Starts a directory that has a single section.
    pub fn begin_only(&mut self) {
        self.begun = 1;
    }

    /// Starts a directory that has several sections, or continues it with its next listing.
    pub fn begin(&mut self, listing: Arc<Listing>) {
        self.ahead = Some(Ahead { listing, at: 0 });
        self.has_more = true;
    }

    /// Drops the current listing if all its names are assigned to sections and more must be listed. Returns its last
    /// name, after which the next listing starts.
    pub fn read_up_to(&mut self) -> Option<Vec<u8>> {
        let cursor = self.ahead.take_if(|cursor| cursor.is_used_up())?;
        Some(cursor.listing.names.last().unwrap_or_default().to_vec())
    }

    /// Starts the next section, with at most `len` names. It may be empty.
    pub fn next(&mut self, len: usize) -> Option<Begun> {
        let cursor = self.ahead.as_mut()?;
        let listing = Arc::clone(&cursor.listing);
        let range = cursor.at..listing.names.len().min(cursor.at + len.max(1));
        cursor.at = range.end;
        let number = self.begun;
        self.begun += 1;
        self.has_more = !cursor.is_used_up() || listing.names.is_cut();
        if !self.has_more {
            self.ahead = None;
        }
        let has_capacity = self.begun - self.built < SECTIONS_OPEN;
        self.is_paused = self.has_more && !has_capacity;
        Some(Begun {
            number,
            listing,
            range,
            has_next: self.has_more && has_capacity,
        })
    }

    /// Records a finished section, and adds all consecutive finished sections to the nodes.
    pub fn end(&mut self, shared: &Shared, number: usize, slots: Vec<Slot>) -> Result<Ended> {
        let mut nodes = Vec::new();
        if number != self.built {
            self.waiting.insert(number, slots);
            return Ok(Ended {
                nodes,
                kind: None,
                resumes: false,
            });
        }
        let keys = &shared.settings.keys;
        let builder = self
            .builder
            .get_or_insert_with(|| DirBuilder::new(Arc::clone(keys)));
        let mut next = Some(slots);
        while let Some(slots) = next {
            for entry in slots.iter().flatten() {
                builder.push(entry)?;
                shared.long_held.release(entry);
            }
            nodes.append(&mut builder.take_nodes());
            self.built += 1;
            next = self.waiting.remove(&self.built);
        }
        let mut kind = None;
        if !self.has_more
            && self.built == self.begun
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
        let can_resume = self.is_paused && self.begun - self.built < SECTIONS_OPEN;
        self.is_paused &= !can_resume;
        Ok(Ended {
            nodes,
            kind,
            resumes: can_resume,
        })
    }
}
