//! Stores a fixed-size segment from its previous version and its changed blocks, without the other bytes.
//!
//! The segment's ID follows from the cached signature of the previous version, in which the hashes of the changed blocks
//! are replaced. The caller knows which blocks changed, and may take them from a file or from a stream. Sets of blocks
//! are bit masks, with the segment's first block in the lowest bit.

use super::{
    cutter::Cutter,
    piece::{cached_signature, is_stored, plan_delta},
};
use crate::engine::{
    state::{
        file_assembly::{Draft, DraftPart},
        large_file::OldSegment,
    },
    stats::add,
};
use holdfast_core::{Result, fault, limits::SEGMENT_LEN};
use holdfast_repo::{
    Extent, Segment,
    delta::{self, BLOCK_LEN, Signature, chaining_value, merge_chaining_values},
};

const _: () = assert!(SEGMENT_LEN / BLOCK_LEN == u128::BITS as usize);

/// The next segment of a file, which lacks only its changed blocks.
pub(super) struct PreparedPatch {
    old: OldSegment,
    changed: u128,
    /// The hashes of the old blocks, and the parts of the new segment. Both are empty if no block changed.
    hashes: Vec<[u8; 32]>,
    parts: Vec<DraftPart>,
}

/// Returns the indexes of a set of blocks, in ascending order.
pub(super) fn indexes(blocks: u128) -> impl Iterator<Item = usize> {
    (0..u128::BITS as usize).filter(move |index| (blocks >> index) & 1 == 1)
}

/// Returns the set of the complete blocks in the first `len` bytes of a segment.
pub(super) fn blocks_within(len: usize) -> u128 {
    !u128::MAX.checked_shl((len / BLOCK_LEN) as u32).unwrap_or(0)
}

impl Cutter<'_> {
    /// Returns the segment of the previous version that starts at the current offset.
    pub fn old_segment(&mut self) -> Result<Option<OldSegment>> {
        let offset = self.offset;
        let found = self.old.overlapping(self.shared, self.sink, offset, offset + 1)?;
        Ok(found
            .into_iter()
            .find(|old| old.offset == offset && old.segment.hash().is_some()))
    }

    /// Prepares the next segment, which has `len` bytes. Returns `None` if the caller must instead pass all its bytes to
    /// [`Self::dispatch_piece`]: the previous version has another length, is not stored, has no cached signature, or
    /// would become too fragmented.
    pub fn prepare_patch(&mut self, len: usize, changed: u128) -> Result<Option<PreparedPatch>> {
        let shared = self.shared;
        let is_usable = |old: &OldSegment| {
            old.segment.len() == len as u64
                && len.is_multiple_of(BLOCK_LEN)
                && is_stored(shared, &old.segment)
        };
        let Some(old) = self.old_segment()?.filter(is_usable) else {
            return Ok(None);
        };
        let mut patch = PreparedPatch {
            old,
            changed,
            hashes: Vec::new(),
            parts: Vec::new(),
        };
        if changed == 0 {
            return Ok(Some(patch));
        }
        let Some(Signature::Aligned(hashes)) = cached_signature(shared, &patch.old) else {
            return Ok(None);
        };
        // A wrong hash would make the segment impossible to restore, and nothing would notice before then.
        if merge_chaining_values(&shared.settings.keys, &hashes) != patch.old.segment.hash() {
            return Ok(None);
        }
        let parts = delta::aligned_parts(len, |index| (changed >> index) & 1 == 0);
        let Some(parts) = plan_delta(
            shared,
            std::slice::from_ref(&patch.old),
            &parts,
            len,
            self.is_database,
        ) else {
            return Ok(None);
        };
        (patch.hashes, patch.parts) = (hashes, parts);
        Ok(Some(patch))
    }

    /// Adds a prepared segment to the file. `blocks` holds its changed blocks, in order.
    pub fn apply_patch(&mut self, mut patch: PreparedPatch, blocks: Vec<u8>) -> Result<()> {
        let (shared, len) = (self.shared, patch.old.segment.len());
        let keys = &shared.settings.keys;
        let is_complete = blocks.len() == patch.changed.count_ones() as usize * BLOCK_LEN;
        if !is_complete || patch.changed & !blocks_within(len as usize) != 0 {
            return Err(fault::internal("the changed blocks do not match their segment"));
        }
        add(&shared.stats.bytes_read, blocks.len() as u64);
        self.probe.skip(len - blocks.len() as u64);
        self.probe.feed(self.offset, &blocks);
        for (index, block) in indexes(patch.changed).zip(blocks.chunks(BLOCK_LEN)) {
            patch.hashes[index] = chaining_value(keys, index * BLOCK_LEN, block);
        }
        let old_hash = patch.old.segment.hash();
        let draft = match merge_chaining_values(keys, &patch.hashes) {
            Some(hash) if Some(hash) != old_hash => {
                let signature = Signature::Aligned(patch.hashes).encode(keys, &hash);
                shared.signatures.put(&hash, &[&signature]);
                Draft::Delta {
                    hash,
                    parts: patch.parts,
                    literals: blocks,
                }
            }
            // No block was read, or all were unchanged.
            _ => {
                if let Some(hash) = old_hash {
                    shared.signatures.touch(&hash);
                }
                Draft::Done(Segment::clone(&patch.old.segment))
            }
        };
        self.add_segment(draft, len)
    }

    /// Fetches complete blocks of an old segment from the store, and returns them in order.
    pub fn load_blocks(&mut self, old: &OldSegment, blocks: u128) -> Result<Vec<u8>> {
        let out_of_range = || fault::corrupt("a block is outside its segment or chunk");
        // Each extent, with its offset in the result.
        let (mut extents, mut len) = (Vec::<(usize, Extent)>::new(), 0);
        for index in indexes(blocks) {
            let found = old.segment.slice((index * BLOCK_LEN) as u32, BLOCK_LEN as u32);
            for extent in found.ok_or_else(out_of_range)? {
                extents.push((len, extent));
                len += extent.len as usize;
            }
        }
        extents.sort_by_key(|(_, extent)| extent.chunk.0);
        let mut bytes = vec![0; len];
        for group in extents.chunk_by(|one, next| one.1.chunk == next.1.chunk) {
            let chunk = self.sink.load_chunk(self.shared, group[0].1.chunk)?;
            for (at, extent) in group {
                let (from, len) = (extent.offset as usize, extent.len as usize);
                bytes[*at..][..len].copy_from_slice(chunk.get(from..from + len).ok_or_else(out_of_range)?);
            }
        }
        Ok(bytes)
    }
}
