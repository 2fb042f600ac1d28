//! An *increment* describes the records of a catalog backup by their difference from those of the previous one, so its
//! size depends on the change and not on the catalog. It is sealed like a complete backup.
//!
//! The difference is computed on the encoded bytes, so it covers every field. `FORMAT.md` specifies the encoding.

use holdfast_core::limits::SEALED_BLOB_MAX;
use std::{collections::HashMap, ops::Range};
use zeroize::Zeroizing;

/// Maximum number of increments after one complete backup. A reader applies them all.
pub const INCREMENTS_MAX: usize = 400;

const MAGIC: &[u8] = b"HFINC\0\0\x01";
/// The bounds of a block's length. A change costs about one block.
const BLOCK_MIN: usize = 32;
const BLOCK_MAX: usize = 2048;
/// A block ends where this many high bits of the rolling hash are zero.
const BOUNDARY_BITS: u32 = 7;
/// Spreads a byte over the rolling hash.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// What the writer remembers of a backup in order to compute the next increment.
pub struct Summary {
    /// The hash of the backup's content as it was stored: the records, or an increment.
    id: blake3::Hash,
    blocks: Vec<Block>,
}

/// A part of the records whose boundaries depend only on the nearby bytes.
struct Block {
    hash: [u8; 16],
    range: Range<usize>,
}

/// A range of the previous records, followed by a range of the new ones.
#[derive(Default)]
struct Piece {
    copied: Range<usize>,
    added: Range<usize>,
}

impl Summary {
    /// Summarises a complete backup.
    pub fn of(records: &[u8]) -> Self {
        Self {
            id: blake3::hash(records),
            blocks: split(records),
        }
    }

    /// Returns the increment that leads to `records`, and its summary. `records` must not exceed `SEALED_BLOB_MAX`.
    pub fn increment_to(&self, records: &[u8]) -> (Vec<u8>, Self) {
        let blocks = split(records);
        let mut increment = [MAGIC, self.id.as_bytes()].concat();
        for Piece { copied, added } in self.pieces(&blocks) {
            for number in [copied.start, copied.len(), added.len()] {
                increment.extend((number as u32).to_le_bytes());
            }
            increment.extend(&records[added]);
        }
        let id = blake3::hash(&increment);
        (increment, Self { id, blocks })
    }

    fn pieces(&self, blocks: &[Block]) -> Vec<Piece> {
        let numbered = self.blocks.iter().enumerate();
        let positions: HashMap<_, _> = numbered.map(|(at, block)| (&block.hash, at)).collect();
        let mut pieces = Vec::new();
        let mut piece = Piece::default();
        let mut next = 0;
        for block in blocks {
            // Similar records contain identical blocks, so the one that continues the copied range is preferred.
            let continues = self.blocks.get(next).is_some_and(|old| old.hash == block.hash);
            let found = if continues {
                Some(next)
            } else {
                positions.get(&block.hash).copied()
            };
            let Some(at) = found else {
                piece.added = block.range.start - piece.added.len()..block.range.end;
                continue;
            };
            let old = &self.blocks[at].range;
            if piece.added.is_empty() && piece.copied.end == old.start {
                piece.copied.end = old.end;
            } else {
                pieces.push(std::mem::take(&mut piece));
                piece.copied = old.clone();
            }
            next = at + 1;
        }
        pieces.push(piece);
        pieces
    }
}

fn split(records: &[u8]) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut start = 0;
    let mut rolling = 0_u64;
    for (end, byte) in (1..).zip(records) {
        rolling = (rolling << 1).wrapping_add(MULTIPLIER.wrapping_mul(u64::from(*byte) + 1));
        let is_boundary = end - start >= BLOCK_MIN && rolling.leading_zeros() >= BOUNDARY_BITS;
        if is_boundary || end - start == BLOCK_MAX || end == records.len() {
            let mut hash = [0; 16];
            hash.copy_from_slice(&blake3::hash(&records[start..end]).as_bytes()[..16]);
            blocks.push(Block {
                hash,
                range: start..end,
            });
            start = end;
        }
    }
    blocks
}

/// The records of a complete backup, with the increments that were applied so far.
pub struct Records {
    id: blake3::Hash,
    pub bytes: Zeroizing<Vec<u8>>,
}

impl Records {
    pub fn new(bytes: Zeroizing<Vec<u8>>) -> Self {
        Self {
            id: blake3::hash(&bytes),
            bytes,
        }
    }

    /// Applies an increment, unless it is malformed or is not the next one.
    pub fn apply(&mut self, increment: &[u8]) {
        if let Some(bytes) = self.patched(increment) {
            self.id = blake3::hash(increment);
            self.bytes = bytes;
        }
    }

    /// Whether this increment is the last one that was applied.
    pub fn ends_with(&self, increment: &[u8]) -> bool {
        self.id == blake3::hash(increment)
    }

    fn patched(&self, increment: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut rest = increment.strip_prefix(MAGIC)?.strip_prefix(self.id.as_bytes())?;
        let mut parts = Vec::new();
        let mut len = 0;
        while !rest.is_empty() {
            let start = take_number(&mut rest)?;
            let copied = self.bytes.get(start..)?.get(..take_number(&mut rest)?)?;
            let added_len = take_number(&mut rest)?;
            let added = rest.split_off(..added_len)?;
            len += copied.len() + added.len();
            if len > SEALED_BLOB_MAX {
                return None;
            }
            parts.extend([copied, added].into_iter().filter(|part| !part.is_empty()));
        }
        Some(parts.concat().into())
    }
}

fn take_number(rest: &mut &[u8]) -> Option<usize> {
    let bytes = rest.split_off(..4)?.try_into().ok()?;
    usize::try_from(u32::from_le_bytes(bytes)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records that share most of their bytes, as those of snapshots do.
    fn records(numbers: impl Iterator<Item = u32>) -> Vec<u8> {
        let shared: String = (0..100).map(|field| format!("field{field}")).collect();
        let record = |number: u32| format!("{}{shared}", blake3::hash(&number.to_le_bytes()));
        numbers.map(record).collect::<String>().into_bytes()
    }

    #[test]
    fn the_size_of_an_increment_does_not_depend_on_the_other_records() {
        for count in [10, 3000] {
            let old = records(0..count);
            let new = records((1..count / 2).chain([count]).chain(count / 2..count));
            let (increment, _) = Summary::of(&old).increment_to(&new);
            assert!(increment.len() < 3000, "{} bytes", increment.len());
            let mut read = Records::new(old.into());
            read.apply(&increment);
            assert_eq!(*read.bytes, new);
        }
    }

    #[test]
    fn only_the_next_increment_is_applied() {
        let versions = [records(0..9), records(3..12), Vec::new(), records((0..5).rev())];
        let mut summary = Summary::of(&versions[0]);
        let mut increments = Vec::new();
        for version in &versions[1..] {
            let (increment, next) = summary.increment_to(version);
            increments.push(increment);
            summary = next;
        }
        let mut read = Records::new(versions[0].clone().into());
        for (increment, version) in [(1, 0), (0, 1), (0, 1), (2, 1), (1, 2), (2, 3), (0, 3)] {
            read.apply(&increments[increment]);
            assert_eq!(*read.bytes, versions[version]);
        }
    }

    #[test]
    fn a_malformed_increment_changes_nothing() {
        let old = vec![7; 1 << 20];
        let header = [MAGIC, blake3::hash(&old).as_bytes()].concat();
        let piece = |numbers: [u32; 3]| numbers.map(u32::to_le_bytes).concat();
        let too_long = piece([0, 1 << 20, 0]).repeat((SEALED_BLOB_MAX >> 20) + 1);
        for pieces in [
            piece([1, 1 << 20, 0]),
            piece([u32::MAX, 1, 0]),
            piece([0, 1, 1]),
            vec![0; 5],
            too_long,
        ] {
            let mut read = Records::new(old.clone().into());
            read.apply(&[&header[..], &pieces].concat());
            assert_eq!(*read.bytes, old);
        }
    }
}
