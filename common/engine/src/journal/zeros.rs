//! Seals a chunk of zeros to the same blob every time.
//!
//! A WAL segment that is switched early ends in zeros, so some journal page always refers to that chunk. Garbage
//! collection has no keys, and removes a copy of a live chunk only if another copy is identical. Copies with new nonces
//! would therefore accumulate in the store and the index for as long as the source exists.

use holdfast_core::{ChunkId, Result};
use holdfast_repo::{Opener, Sealer, VaultKeys};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// The number of blobs, of about 200 bytes each, at which the cache is emptied.
const CACHED_MAX: usize = 4096;

/// The blobs that this process has sealed. A chunk's ID determines its vault and length.
static CACHE: Mutex<BTreeMap<ChunkId, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Whether `raw` consists of zeros.
pub(super) fn is_zeros(raw: &[u8]) -> bool {
    const BLOCK: [u8; 4096] = [0; 4096];
    raw.chunks(BLOCK.len())
        .all(|block| *block == BLOCK[..block.len()])
}

/// Returns the encoded blob of the chunk `id`, which consists of `len` zeros.
pub(super) fn blob(keys: &Arc<VaultKeys>, sealer: &mut Sealer, id: ChunkId, len: usize) -> Result<Vec<u8>> {
    let mut cache = CACHE.lock();
    if let Some(cached) = cache.get(&id) {
        // The keys may have been rotated or replaced since.
        let opened = Opener::new(Arc::clone(keys))?.open(id, cached, &mut Vec::new());
        if opened.is_ok_and(|header| header.epoch == keys.current_epoch()) {
            return Ok(cached.clone());
        }
    }
    let sealed = sealer.seal_data(id, &vec![0; len])?;
    let blob = [sealed.header_bytes, sealed.sealed].concat();
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(id, blob.clone());
    Ok(blob)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::VaultId;

    const LEN: usize = 10_000;

    #[test]
    fn any_other_byte_is_noticed() {
        assert!(is_zeros(&[0; LEN]));
        for offset in [0, 4095, 4096, LEN - 1] {
            let mut raw = [0; LEN];
            raw[offset] = 1;
            assert!(!is_zeros(&raw), "{offset}");
        }
    }

    #[test]
    fn a_blob_is_reused_until_the_keys_change() {
        let keys = |epoch| Arc::new(VaultKeys::from_secrets(VaultId([7; 16]), [8; 32], [epoch; 32]));
        let (first, replaced) = (keys(1), keys(2));
        let rotated = Arc::new(replaced.rotated().unwrap());
        let id = first.data_id(&[0; LEN]);
        for keys in [first, replaced, rotated] {
            let mut sealer = Sealer::new(Arc::clone(&keys), 1).unwrap();
            let sealed = blob(&keys, &mut sealer, id, LEN).unwrap();
            assert_eq!(blob(&keys, &mut sealer, id, LEN).unwrap(), sealed);
            let (mut opener, mut raw) = (Opener::new(Arc::clone(&keys)).unwrap(), Vec::new());
            let header = opener.open(id, &sealed, &mut raw).unwrap();
            assert_eq!((header.epoch, raw), (keys.current_epoch(), vec![0; LEN]));
        }
    }
}
