//! Sets of very many ids in little memory.

use crate::ChunkId;

/// Bytes of an id that choose its list.
const PREFIX: usize = 2;
/// A list grows by this part of its length: twice as long would be half empty.
const GROWTH: usize = 8;

/// A set that keeps `REST` bytes of each id besides the first two, in sorted lists. With 30 it is exact.
pub struct IdSet<const REST: usize> {
    lists: Vec<Vec<[u8; REST]>>,
    len: usize,
}

impl<const REST: usize> Default for IdSet<REST> {
    fn default() -> Self {
        Self {
            lists: vec![Vec::new(); 1 << (8 * PREFIX)],
            len: 0,
        }
    }
}

impl<const REST: usize> IdSet<REST> {
    fn split(id: &ChunkId) -> (usize, [u8; REST]) {
        let mut rest = [0; REST];
        rest.copy_from_slice(&id.0[PREFIX..PREFIX + REST]);
        (usize::from(u16::from_be_bytes([id.0[0], id.0[1]])), rest)
    }

    /// Adds an id; false when it was there.
    pub fn insert(&mut self, id: &ChunkId) -> bool {
        let (list, rest) = Self::split(id);
        let list = &mut self.lists[list];
        let Err(at) = list.binary_search(&rest) else {
            return false;
        };
        if list.len() == list.capacity() {
            list.reserve_exact(list.len() / GROWTH + 4);
        }
        list.insert(at, rest);
        self.len += 1;
        true
    }

    /// Whether an id is there.
    #[must_use]
    pub fn has(&self, id: &ChunkId) -> bool {
        let (list, rest) = Self::split(id);
        self.lists[list].binary_search(&rest).is_ok()
    }

    /// How many there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.len
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashSet;

    proptest! {
        #[test]
        fn it_holds_what_a_usual_set_holds(all in prop::collection::vec((0..3_u8, 0..4_u8, 0..4_u8), 0..200)) {
            let (mut ids, mut usual) = (IdSet::<30>::default(), HashSet::new());
            let id = |(first, third, last): (u8, u8, u8)| {
                let mut id = [0; 32];
                (id[1], id[2], id[31]) = (first, third, last);
                ChunkId(id)
            };
            for one in &all {
                prop_assert_eq!(ids.insert(&id(*one)), usual.insert(*one));
            }
            prop_assert_eq!(ids.count(), usual.len());
            for one in (0..3).flat_map(|a| (0..4).flat_map(move |b| (0..4).map(move |c| (a, b, c)))) {
                prop_assert_eq!(ids.has(&id(one)), usual.contains(&one));
            }
        }
    }
}
