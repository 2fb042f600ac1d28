//! The frame of a copy of the catalog in a store: `"HFCAT\0\0\x01"` · an age file, sealed to the recovery kit · BLAKE3 of both.
//!
//! Nobody signs it: whoever can write to the store can make one. It says what to look for, never what to believe.

use crate::{
    credentials::sealed::{age_open, age_seal},
    error::{NetError, Result},
    keys::{SealingKey, SealingRecipient},
};
use holdfast_core::{PackId, limits};
use zeroize::Zeroizing;

/// First bytes of a copy.
pub const MAGIC: [u8; 8] = *b"HFCAT\0\0\x01";
/// Longest copy: what is sealed, and what sealing adds.
pub const COPY_MAX: usize = limits::SEALED_BLOB_MAX + (1 << 20);

/// Seals and frames the records of a copy.
///
/// # Errors
/// `TooLarge`.
pub fn seal(records: &[u8], kit: SealingRecipient) -> Result<Vec<u8>> {
    let mut copy = MAGIC.to_vec();
    copy.extend(age_seal(records, &[kit])?);
    let hash = blake3::hash(&copy);
    copy.extend_from_slice(hash.as_bytes());
    Ok(copy)
}

/// The records of a copy.
///
/// # Errors
/// `Corrupt`; `Denied` when it is sealed to another kit.
pub fn open(copy: &[u8], kit: &SealingKey) -> Result<Zeroizing<Vec<u8>>> {
    let sealed = unframed(copy).ok_or_else(|| NetError::Corrupt("its hash is wrong".into()))?;
    age_open(sealed, kit, limits::SEALED_BLOB_MAX)
}

/// Checks a copy's frame. Needs no key.
#[must_use]
pub fn is_whole(copy: &[u8]) -> bool {
    unframed(copy).is_some()
}

/// How a copy names a pack of that length: enough to see in a listing whether it is there and was copied to its end.
#[must_use]
pub fn pack_mark(id: &PackId, len: u64) -> u64 {
    id.0.first_chunk().map_or(0, |head| u64::from_le_bytes(*head)) ^ len
}

fn unframed(copy: &[u8]) -> Option<&[u8]> {
    let (body, hash) = copy.split_last_chunk::<32>()?;
    body.strip_prefix(&MAGIC)
        .filter(|_| blake3::hash(body).as_bytes() == hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copys_frame_shows_every_flip_and_cut() {
        let key = SealingKey::generate();
        let copy = seal(b"records", key.recipient()).unwrap();
        assert_eq!(*open(&copy, &key).unwrap(), b"records");
        for at in 0..copy.len() {
            assert!(!is_whole(&copy[..at]));
            let mut flipped = copy.clone();
            flipped[at] ^= 1;
            assert!(!is_whole(&flipped));
        }
    }
}
