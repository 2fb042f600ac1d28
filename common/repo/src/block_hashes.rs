//! Verifies a chunk and an edited copy of it, and hashes the blocks that they share only once.
//!
//! The hash of an aligned block is an inner node of the BLAKE3 tree whose root is the content's ID. The ID of the edited
//! content therefore follows from the hashes of the unchanged blocks and those of the changed ones.

use crate::{
    delta::{chaining_value, merge_chaining_values},
    keys::VaultKeys,
};
use holdfast_core::ChunkId;

/// The smallest block that BLAKE3 hashes at full speed on all processors.
const BLOCK_LEN: usize = 16 * 1024;

/// The hashes of the blocks of one buffer. The buffer must be changed only through these methods.
#[derive(Debug, Default)]
pub struct BlockHashes {
    /// `None` for a block that has not been hashed since it last changed.
    blocks: Vec<Option<[u8; 32]>>,
}

impl BlockHashes {
    /// Truncates the content, or extends it with zeros.
    pub fn resize(&mut self, content: &mut Vec<u8>, len: usize) {
        if len != content.len() {
            self.blocks.truncate(len.min(content.len()) / BLOCK_LEN);
            content.resize(len, 0);
        }
    }

    /// Replaces the content at `offset` with `bytes`. Returns false, and changes nothing, if they do not fit.
    pub fn overwrite(&mut self, content: &mut [u8], offset: usize, bytes: &[u8]) -> bool {
        let end = offset.saturating_add(bytes.len());
        let Some(destination) = content.get_mut(offset..end) else {
            return false;
        };
        destination.copy_from_slice(bytes);
        let blocks = self.blocks.iter_mut().take(end.div_ceil(BLOCK_LEN));
        blocks.skip(offset / BLOCK_LEN).for_each(|block| *block = None);
        true
    }

    /// Like [`VaultKeys::is_content`].
    pub fn is_content(&mut self, keys: &VaultKeys, id: &ChunkId, content: &[u8]) -> bool {
        // The second test covers content of a single block, and IDs made with an earlier key.
        self.id(keys, content) == Some(*id) || keys.is_content(id, content)
    }

    /// Returns the content's ID under the current key, or `None` if it has fewer than two blocks.
    fn id(&mut self, keys: &VaultKeys, content: &[u8]) -> Option<ChunkId> {
        self.blocks.resize(content.len().div_ceil(BLOCK_LEN), None);
        let blocks = self.blocks.iter_mut().zip(content.chunks(BLOCK_LEN)).enumerate();
        let values: Vec<_> = blocks
            .map(|(index, (hash, block))| {
                *hash.get_or_insert_with(|| chaining_value(keys, index * BLOCK_LEN, block))
            })
            .collect();
        merge_chaining_values(keys, &values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::VaultId;
    use proptest::prelude::*;

    /// Lengths and offsets on both sides of block boundaries.
    fn position() -> impl Strategy<Value = usize> {
        let offset = prop_oneof![Just(0), Just(1), Just(BLOCK_LEN - 1), 0..BLOCK_LEN];
        (0..7_usize, offset).prop_map(|(block, offset)| block * BLOCK_LEN + offset)
    }

    proptest! {
        #[test]
        fn edited_content_has_the_id_of_a_full_hash(
            old_len in position(),
            new_len in position(),
            edits in proptest::collection::vec((position(), position()), 0..4),
        ) {
            let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
            let mut content: Vec<u8> = (0..old_len).map(|n| (n % 251) as u8).collect();
            let (mut hashes, old_id) = (BlockHashes::default(), keys.data_id(&content));
            prop_assert!(hashes.is_content(&keys, &old_id, &content));
            hashes.resize(&mut content, new_len);
            for (from, to) in edits {
                let is_written = hashes.overwrite(&mut content, from.min(to), &vec![255; from.abs_diff(to)]);
                prop_assert_eq!(is_written, from.max(to) <= new_len);
            }
            let new_id = keys.data_id(&content);
            prop_assert_eq!(hashes.id(&keys, &content), (new_len > BLOCK_LEN).then_some(new_id));
            prop_assert_eq!(hashes.is_content(&keys, &old_id, &content), old_id == new_id);
        }
    }
}
