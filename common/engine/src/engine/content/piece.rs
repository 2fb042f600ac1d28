//! Stores one piece of a large file. Data that the previous version already contains is referenced, and the rest is
//! written to packs.
//!
//! A *piece* is a run of consecutive *segments*, the units of deduplication. A partly changed segment is stored as a
//! *delta*: ranges of old chunks plus new bytes. The changes are located with the old segment's cached *signature*, a
//! list of block hashes, so the old bytes are not needed.

use super::store_chunk::Sink;
use crate::engine::{
    shared::Shared,
    state::{
        file_assembly::{Draft, DraftPart},
        large_file::{OldSegment, Piece},
    },
};
use holdfast_core::{ChunkId, Result, limits::SEGMENT_EXTENTS_MAX};
use holdfast_repo::{
    ChunkRef, Segment, Strategy,
    delta::{self, Part, Signature},
};
use std::{collections::HashMap, sync::atomic::Ordering};

/// Maximum number of chunks in a segment of a database. Databases are backed up often, and each backup can add a chunk
/// that every restore must fetch. A lower limit makes restores faster, but stores whole segments again more often.
const DATABASE_CHUNKS_MAX: usize = 12;

/// The result of comparing a segment with the previous version.
enum Comparison {
    /// The segment is already stored, or can be assembled from stored chunks.
    Draft(Draft),
    /// The segment must be stored in full, under this ID.
    New(ChunkId),
}

impl Piece {
    /// Deduplicates or stores the segments. The last piece finishes the file.
    pub fn store(mut self, shared: &Shared, sink: &mut Sink) -> Result<()> {
        let bytes = std::mem::take(&mut self.bytes);
        let drafts = self.process_segments(shared, sink, &bytes)?;
        shared.buffers.recycle(bytes);
        self.file.end_piece(shared, sink, self.number, drafts)
    }

    /// Compares each segment with the previous version, and stores those that are new.
    fn process_segments(&self, shared: &Shared, sink: &mut Sink, bytes: &[u8]) -> Result<Vec<Draft>> {
        let mut rest = bytes;
        let mut offset = self.offset;
        let (mut drafts, mut new_segments) = (Vec::with_capacity(self.lens.len()), Vec::new());
        for len in &self.lens {
            let (segment, tail) = rest.split_at(*len as usize);
            rest = tail;
            let comparison = match self.strategy {
                Strategy::Fixed => self.compare_in_place(shared, offset, segment)?,
                Strategy::ContentDefined => self.search_nearby(shared, offset, segment)?,
            };
            drafts.push(match comparison {
                Comparison::Draft(draft) => draft,
                Comparison::New(id) => {
                    new_segments.push((id, segment));
                    Draft::Done(Segment::Whole(ChunkRef { id, len: *len }))
                }
            });
            offset += u64::from(*len);
        }
        match self.strategy {
            Strategy::Fixed => sink.store_segments(shared, &new_segments)?,
            Strategy::ContentDefined => sink.store_chunks(shared, &new_segments)?,
        }
        Ok(drafts)
    }

    /// Compares a segment of a file that is rewritten in place with the old segment at the same offset.
    fn compare_in_place(&self, shared: &Shared, offset: u64, bytes: &[u8]) -> Result<Comparison> {
        let keys = &shared.settings.keys;
        let (id, signature) = Signature::aligned(keys, bytes);
        let is_same_range = |old_segment: &&OldSegment| {
            old_segment.offset == offset && old_segment.segment.len() == bytes.len() as u64
        };
        let old = self.old.iter().find(is_same_range);
        if let Some(old) = old
            && old.segment.hash() == Some(id)
            && is_stored(shared, &old.segment)
        {
            if !shared.signatures.touch(&id) && self.is_database {
                shared.signatures.put(&id, &[&signature.encode(keys, &id)]);
            }
            return Ok(Comparison::Draft(Draft::Done(Segment::clone(&old.segment))));
        }
        if !self.keeps_signatures {
            return Ok(Comparison::New(id));
        }
        let mut draft = None;
        if let Some(old) = old
            && let Some(Signature::Aligned(old_signature)) = cached_signature(shared, old)
            && let Signature::Aligned(new_signature) = &signature
        {
            let parts = delta::compare_aligned(&old_signature, new_signature, bytes.len());
            draft = self.build_delta(shared, id, std::slice::from_ref(old), &parts, bytes);
        }
        let record = signature.encode(keys, &id);
        shared.signatures.put(&id, &[&record]);
        Ok(draft.map_or(Comparison::New(id), Comparison::Draft))
    }

    /// Searches the nearby old segments for a segment of a file whose content can move.
    fn search_nearby(&self, shared: &Shared, offset: u64, bytes: &[u8]) -> Result<Comparison> {
        let keys = &shared.settings.keys;
        let id = keys.data_id(bytes);
        let is_same = |old_segment: &&OldSegment| old_segment.segment.hash() == Some(id);
        if let Some(old) = self.old.iter().find(is_same)
            && is_stored(shared, &old.segment)
        {
            let shift = (offset as i64).wrapping_sub(old.offset as i64);
            self.file.shift.store(shift, Ordering::Relaxed);
            shared.signatures.touch(&id);
            return Ok(Comparison::Draft(Draft::Done(Segment::clone(&old.segment))));
        }
        if !self.keeps_signatures {
            return Ok(Comparison::New(id));
        }
        if !shared.signatures.touch(&id) {
            let record = Signature::shifted(keys, bytes).encode(keys, &id);
            shared.signatures.put(&id, &[&record]);
        }
        let candidates: Vec<_> = self
            .old
            .iter()
            .filter_map(|old_segment| Some((cached_signature(shared, old_segment)?, old_segment.clone())))
            .collect();
        if candidates.is_empty() {
            return Ok(Comparison::New(id));
        }
        let signatures: Vec<&Signature> = candidates.iter().map(|(signature, _)| signature).collect();
        let parts = delta::compare_shifted(keys, &signatures, bytes)?;
        let old: Vec<OldSegment> = candidates
            .iter()
            .map(|(_, old_segment)| old_segment.clone())
            .collect();
        let draft = self.build_delta(shared, id, &old, &parts, bytes);
        // In a file where every segment changes, such as an RDB, only partial matches show how far content has moved.
        if draft.is_some()
            && let Some(shift) = shift_of_longest_match(offset, &old, &parts)
        {
            self.file.shift.store(shift, Ordering::Relaxed);
        }
        Ok(draft.map_or(Comparison::New(id), Comparison::Draft))
    }

    /// Builds a delta from `parts`, unless [`plan_delta`] rejects them.
    fn build_delta(
        &self,
        shared: &Shared,
        hash: ChunkId,
        old: &[OldSegment],
        parts: &[Part],
        bytes: &[u8],
    ) -> Option<Draft> {
        let draft_parts = plan_delta(shared, old, parts, bytes.len(), self.is_database)?;
        let mut literals = Vec::new();
        for part in parts {
            if let Part::New { offset, len } = *part {
                literals.extend_from_slice(bytes.get(offset as usize..(offset + len) as usize)?);
            }
        }
        Some(Draft::Delta {
            hash,
            parts: draft_parts,
            literals,
        })
    }
}

/// Returns the cached signature of an old segment.
pub(super) fn cached_signature(shared: &Shared, old: &OldSegment) -> Option<Signature> {
    let hash = old.segment.hash()?;
    let record = shared.signatures.get(&hash)?;
    Signature::decode(&shared.settings.keys, &hash, &record)
}

/// Locates the old `parts` of a segment in stored chunks. Returns `None` if more than half of the bytes are new, if the
/// delta would refer to a missing chunk, or if a restore would have to read too many extents or chunks.
pub(super) fn plan_delta(
    shared: &Shared,
    old: &[OldSegment],
    parts: &[Part],
    segment_len: usize,
    is_database: bool,
) -> Option<Vec<DraftPart>> {
    let (mut draft_parts, mut new_len) = (Vec::new(), 0);
    // The number of bytes that each chunk supplies.
    let mut chunks = HashMap::<ChunkId, usize>::new();
    for part in parts {
        match *part {
            Part::New { len, .. } => {
                new_len += len as usize;
                draft_parts.push(DraftPart::New(len));
            }
            Part::Old { segment, offset, len } => {
                for extent in old.get(segment)?.segment.slice(offset, len)? {
                    if shared.settings.missing.contains(&extent.chunk) {
                        return None;
                    }
                    *chunks.entry(extent.chunk).or_default() += extent.len as usize;
                    draft_parts.push(DraftPart::Old(extent));
                }
            }
        }
        if new_len > segment_len / 2 || draft_parts.len() > SEGMENT_EXTENTS_MAX {
            return None;
        }
    }
    // A restore is fastest if it can edit one chunk that has most of the bytes.
    let has_base = chunks.values().any(|len| *len >= segment_len / 2);
    // `<` rather than `<=`, because the patch with the new bytes is one more chunk.
    let is_compact = !is_database || (has_base && chunks.len() < DATABASE_CHUNKS_MAX);
    (is_compact && chunks.len() < shared.settings.segment_chunks).then_some(draft_parts)
}

/// How far the longest reused part of the segment at `position` is from its previous offset.
fn shift_of_longest_match(mut position: u64, old: &[OldSegment], parts: &[Part]) -> Option<i64> {
    let mut longest = None;
    for part in parts {
        let (Part::New { len, .. } | Part::Old { len, .. }) = *part;
        if let Part::Old { segment, offset, .. } = *part {
            let previous = old.get(segment)?.offset.saturating_add(offset.into());
            longest = longest.max(Some((len, position.wrapping_sub(previous).cast_signed())));
        }
        position += u64::from(len);
    }
    longest.map(|(_, shift)| shift)
}

/// Whether a segment can be assumed to be stored, because the controllers have reported none of its chunks as missing.
pub(super) fn is_stored(shared: &Shared, segment: &Segment) -> bool {
    let missing = &shared.settings.missing;
    missing.is_empty()
        || match segment {
            Segment::Whole(chunk) => !missing.contains(&chunk.id),
            Segment::Parts(parts) => parts
                .extents
                .iter()
                .all(|extent| !missing.contains(&extent.chunk)),
            Segment::Hole(_) => true,
        }
}
