//! Remembers the written blocks of a file in bounded memory.

use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// Maximum number of block ranges that are kept of one file. Beyond it, the closest ranges are joined.
const RANGES_MAX: usize = 2048;

/// A superset of the blocks of one file that were written.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Blocks(Vec<RangeInclusive<u32>>);

impl Blocks {
    pub(super) fn add(&mut self, new: RangeInclusive<u32>) {
        // An update advances through the old and the new blocks at the same time.
        let mut recent = self.0.iter_mut().rev().take(2);
        match recent.find(|range| (*range.start()..=range.end().saturating_add(1)).contains(new.start())) {
            Some(range) => *range = *range.start()..=*range.end().max(new.end()),
            None => self.0.push(new),
        }
        if self.0.len() > 2 * RANGES_MAX {
            self.compact();
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|range| self.add(range.clone()));
    }

    /// The ranges in ascending order.
    pub(super) fn into_ranges(mut self) -> Vec<RangeInclusive<u32>> {
        self.compact();
        self.0
    }

    fn compact(&mut self) {
        self.0.sort_by_key(|range| *range.start());
        for shift in 0..=u32::BITS {
            self.0.dedup_by(|next, kept| {
                let is_close = u64::from(*next.start()) <= u64::from(*kept.end()) + (1_u64 << shift);
                if is_close {
                    *kept = *kept.start()..=*kept.end().max(next.end());
                }
                is_close
            });
            if self.0.len() <= RANGES_MAX {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_blocks_are_covered_by_a_bounded_number_of_ranges() {
        let written: Vec<u32> = (0..20_000_u32).map(|n| n.wrapping_mul(2_654_435_761)).collect();
        let mut blocks = Blocks::default();
        for block in written.iter().chain(&[u32::MAX]) {
            blocks.add(*block..=*block);
        }
        blocks.compact();
        assert!(blocks.0.len() <= RANGES_MAX);
        assert!(blocks.0.is_sorted_by(|one, next| one.end() < next.start()));
        for block in written {
            let index = blocks.0.partition_point(|range| *range.end() < block);
            assert!(blocks.0[index].contains(&block));
        }
    }
}
