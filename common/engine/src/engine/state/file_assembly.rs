//! Puts the segments of a large file into file order, and collects their new bytes in patches.
//!
//! A *patch* is a chunk that collects the new bytes of several partly changed segments. Its ID is known only once it is
//! sealed, so those segments wait until then.

use holdfast_core::{ChunkId, Result, limits::CHUNK_MAX};
use holdfast_repo::{Extent, FileBuilder, Parts, Segment, VaultKeys};
use std::collections::BTreeMap;

/// A patch is stored once it reaches this size. Patches are then few and compress well. They also stay small enough for
/// a restore to cache the patches of several neighbouring segments, each of which may use 64 chunks.
const PATCH_TARGET: usize = 128 * 1024;

/// Maximum number of pieces that wait for a patch to fill up. Beyond that, the patch is stored as it is.
const WAITING_PIECES_MAX: usize = 256;

/// A segment as a worker has processed it, before its new bytes are assigned to a patch.
pub(crate) enum Draft {
    /// The segment was stored, or is known to be stored already.
    Done(Segment),
    /// The segment consists of parts of old chunks and of new bytes.
    Delta {
        /// The ID that the segment would have as a single chunk.
        hash: ChunkId,
        /// The parts, in order.
        parts: Vec<DraftPart>,
        /// The new bytes, concatenated.
        literals: Vec<u8>,
    },
}

/// A part of a changed segment.
pub(crate) enum DraftPart {
    /// A range of an old chunk.
    Old(Extent),
    /// This many of the new bytes.
    New(u32),
}

pub(crate) type Patch = (ChunkId, Vec<u8>);

/// Puts segments into file order, and passes them to the builder as they become complete.
#[derive(Default)]
pub(crate) struct Assembly {
    /// The number of the piece that the builder needs next.
    next_piece: u32,
    /// The pieces that cannot be passed to the builder yet, by piece number.
    pub waiting: BTreeMap<u32, Vec<PendingSegment>>,
    pub builder: FileBuilder,
    /// The bytes of the open patch.
    open_patch: Vec<u8>,
    /// The IDs of the sealed patches, indexed by patch number.
    sealed_patch_ids: Vec<ChunkId>,
}

/// A segment that waits for earlier pieces, or for the ID of its patch.
pub(crate) enum PendingSegment {
    Done(Segment),
    Delta { hash: ChunkId, parts: Vec<PendingPart> },
}

pub(crate) enum PendingPart {
    Old(Extent),
    Patch { number: usize, offset: u32, len: u32 },
}

impl Assembly {
    /// Adds a piece. Returns the patches that are now full.
    pub fn add(&mut self, keys: &VaultKeys, number: u32, drafts: Vec<Draft>) -> Result<Vec<Patch>> {
        let mut full_patches = Vec::new();
        let mut pending = Vec::with_capacity(drafts.len());
        for draft in drafts {
            pending.push(match draft {
                Draft::Done(segment) => PendingSegment::Done(segment),
                Draft::Delta {
                    hash,
                    parts,
                    literals,
                } => {
                    if self.open_patch.len() + literals.len() > CHUNK_MAX {
                        full_patches.extend(self.seal_patch(keys));
                    }
                    let parts = self.assign_offsets(parts);
                    self.open_patch.extend_from_slice(&literals);
                    PendingSegment::Delta { hash, parts }
                }
            });
        }
        self.waiting.insert(number, pending);
        // Sealing releases nothing while an earlier piece is missing, and would give each segment a tiny patch.
        let has_backlog =
            self.waiting.len() > WAITING_PIECES_MAX && self.waiting.contains_key(&self.next_piece);
        if self.open_patch.len() >= PATCH_TARGET || has_backlog {
            full_patches.extend(self.seal_patch(keys));
        }
        self.drain(keys)?;
        Ok(full_patches)
    }

    /// Assigns offsets to the new bytes of `parts`, starting at the end of the open patch.
    fn assign_offsets(&self, parts: Vec<DraftPart>) -> Vec<PendingPart> {
        let mut offset = self.open_patch.len() as u32;
        let pending_parts = parts.into_iter().map(|part| match part {
            DraftPart::Old(extent) => PendingPart::Old(extent),
            DraftPart::New(len) => {
                offset += len;
                PendingPart::Patch {
                    number: self.sealed_patch_ids.len(),
                    offset: offset - len,
                    len,
                }
            }
        });
        pending_parts.collect()
    }

    /// Closes the open patch and returns it, unless it is empty.
    pub fn seal_patch(&mut self, keys: &VaultKeys) -> Option<Patch> {
        if self.open_patch.is_empty() {
            return None;
        }
        let bytes = std::mem::take(&mut self.open_patch);
        let id = keys.data_id(&bytes);
        self.sealed_patch_ids.push(id);
        Some((id, bytes))
    }

    /// Passes the consecutive complete pieces to the builder.
    pub fn drain(&mut self, keys: &VaultKeys) -> Result<()> {
        while let Some(first) = self.waiting.first_entry() {
            let is_complete = |pending: &PendingSegment| match pending {
                PendingSegment::Done(_) => true,
                PendingSegment::Delta { parts, .. } => parts.iter().all(|part| match part {
                    PendingPart::Old(_) => true,
                    PendingPart::Patch { number, .. } => *number < self.sealed_patch_ids.len(),
                }),
            };
            if *first.key() != self.next_piece || !first.get().iter().all(is_complete) {
                return Ok(());
            }
            self.next_piece += 1;
            for pending in first.remove() {
                let segment = match pending {
                    PendingSegment::Done(segment) => segment,
                    PendingSegment::Delta { hash, parts } => Segment::Parts(Parts {
                        hash,
                        extents: parts.into_iter().filter_map(|part| self.extent(part)).collect(),
                    }),
                };
                self.builder.push(keys, segment)?;
            }
        }
        Ok(())
    }

    /// Converts a part to a range of a chunk. Returns `None` if its patch is not sealed yet.
    fn extent(&self, part: PendingPart) -> Option<Extent> {
        match part {
            PendingPart::Old(extent) => Some(extent),
            PendingPart::Patch { number, offset, len } => Some(Extent {
                chunk: *self.sealed_patch_ids.get(number)?,
                offset,
                len,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::VaultId;
    use holdfast_repo::{ChunkRef, Content, FileNode, Node};

    fn whole(n: u8) -> Draft {
        Draft::Done(Segment::Whole(ChunkRef {
            id: ChunkId([n; 32]),
            len: 10,
        }))
    }

    fn delta(n: u8, literals: usize) -> Draft {
        let old = Extent {
            chunk: ChunkId([n; 32]),
            offset: 0,
            len: 100,
        };
        Draft::Delta {
            hash: ChunkId([n + 100; 32]),
            parts: vec![DraftPart::Old(old), DraftPart::New(literals as u32)],
            literals: vec![n; literals],
        }
    }

    #[test]
    fn unordered_pieces_yield_ordered_segments() {
        let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
        let mut assembly = Assembly::default();
        let mut patches = Vec::new();
        for (number, drafts) in [
            (2, vec![delta(2, 200_000)]),
            (0, vec![whole(0), delta(1, 300_000)]),
            (3, vec![whole(3)]),
            (1, vec![delta(4, 5)]),
        ] {
            patches.extend(assembly.add(&keys, number, drafts).unwrap());
        }
        patches.extend(assembly.seal_patch(&keys));
        assembly.drain(&keys).unwrap();
        assert!(assembly.waiting.is_empty());
        let (content, nodes) = assembly.builder.finish(&keys).unwrap();
        assert_eq!(content, Content::Node(nodes[0].id));
        let node = Node::decode(nodes[0].kind, &nodes[0].links, &nodes[0].payload).unwrap();
        let Node::File(FileNode::Leaf(segments)) = node else {
            panic!("{node:?}")
        };
        let hashes: Vec<u8> = segments.iter().map(|s| s.hash().unwrap().0[0]).collect();
        assert_eq!(hashes, [0, 101, 104, 102, 3]);
        for segment in segments {
            let Segment::Parts(parts) = segment else { continue };
            let [old, new] = parts.extents[..] else {
                panic!("{parts:?}")
            };
            let patch = patches.iter().find(|(id, _)| *id == new.chunk);
            let bytes = &patch.unwrap().1[new.offset as usize..(new.offset + new.len) as usize];
            assert!(bytes.iter().all(|byte| *byte == old.chunk.0[0]));
        }
    }

    #[test]
    fn small_patch_is_sealed_when_too_many_pieces_wait() {
        let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
        let mut assembly = Assembly::default();
        let mut patches = assembly.add(&keys, 0, vec![delta(1, 9)]).unwrap();
        for number in 1..=WAITING_PIECES_MAX as u32 {
            patches.extend(assembly.add(&keys, number, vec![whole(1)]).unwrap());
        }
        assert_eq!((patches.len(), assembly.waiting.len()), (1, 0));
    }

    #[test]
    fn pieces_that_wait_for_an_earlier_one_share_a_patch() {
        let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
        let mut assembly = Assembly::default();
        let mut patches = Vec::new();
        for number in (1..2 * WAITING_PIECES_MAX as u32).chain([0]) {
            patches.extend(assembly.add(&keys, number, vec![delta(1, 9)]).unwrap());
        }
        assert_eq!((patches.len(), assembly.waiting.len()), (1, 0));
    }
}
