//! Compresses a data chunk in parts, as its content arrives. Each part is a complete zstd frame, so a stream frame and
//! the chunk's blob can share it.

use crate::{error::RepoError, keys::VaultKeys, seal::compressor};
use holdfast_core::ChunkId;
use zstd::{bulk::Compressor, zstd_safe::compress_bound};

/// Compresses and identifies one chunk after another.
pub struct ChunkParts {
    compressor: Compressor<'static>,
    hasher: blake3::Hasher,
    compressed: Vec<u8>,
}

impl ChunkParts {
    pub fn new(keys: &VaultKeys, level: i32) -> Result<Self, RepoError> {
        Ok(Self {
            compressor: compressor(level)?,
            hasher: blake3::Hasher::new_keyed(keys.data_key()),
            compressed: Vec::new(),
        })
    }

    /// Adds the next part, and returns it compressed.
    pub fn add(&mut self, raw: &[u8]) -> Result<&[u8], RepoError> {
        self.hasher.update(raw);
        self.compressed.clear();
        self.compressed.reserve(compress_bound(raw.len()));
        let result = self.compressor.compress_to_buffer(raw, &mut self.compressed);
        result.map_err(|_| RepoError::Primitive("the compressor"))?;
        Ok(&self.compressed)
    }

    /// Returns the ID of the chunk, and begins the next one.
    pub fn finish(&mut self) -> ChunkId {
        let id = ChunkId(*self.hasher.finalize().as_bytes());
        self.hasher.reset();
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Codec, Opener, Sealer};
    use holdfast_core::{VaultId, limits::CHUNK_MAX};
    use std::sync::Arc;

    #[test]
    fn a_chunk_in_parts_opens_like_any_other() {
        let keys = Arc::new(VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]));
        let mut random = vec![0; CHUNK_MAX];
        blake3::Hasher::new().finalize_xof().fill(&mut random);
        let mut chunk = ChunkParts::new(&keys, 1).unwrap();
        for (raw, codec) in [(b"text ".repeat(100_000), Codec::Zstd), (random, Codec::Raw)] {
            let mut parts = Vec::new();
            for part in raw.chunks(130_001) {
                parts.extend_from_slice(chunk.add(part).unwrap());
            }
            let id = chunk.finish();
            assert_eq!(id, keys.data_id(&raw));
            let mut sealer = Sealer::new(Arc::clone(&keys), 1).unwrap();
            let blob = sealer.seal_parts(id, raw.len(), &parts).unwrap();
            let blob = [blob.header_bytes, blob.sealed].concat();
            let mut opened = Vec::new();
            let header = Opener::new(Arc::clone(&keys))
                .unwrap()
                .open(id, &blob, &mut opened);
            assert!(header.unwrap().codec == codec && opened == raw);
        }
    }
}
