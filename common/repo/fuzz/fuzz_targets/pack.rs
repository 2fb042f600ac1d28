//! Fuzzes the decoding of packs, trailers and pack directories. Every blob found must lie within the input, and a pack
//! rebuilt from the salvaged blobs must verify.

#![no_main]

use holdfast_core::{PackId, limits};
use holdfast_repo::{
    PackDirectory, PackWriter,
    pack::{TRAILER_LEN, Trailer, pack_vault},
};
use holdfast_repo_fuzz::VAULT;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let total = bytes.len() as u64;
    let _ = Trailer::decode(bytes, total);
    let _ = PackDirectory::decode(bytes, 32);
    assert!(PackDirectory::verify(bytes, PackId([7; 32]), VAULT).is_err());
    if let Some((id, repaired)) = with_valid_trailer(bytes)
        && let Ok(vault) = pack_vault(&repaired)
        && let Ok(directory) = PackDirectory::verify(&repaired, id, vault)
    {
        let found = PackDirectory::salvage(&repaired);
        assert_eq!(
            found.entries, directory.entries,
            "a valid pack is salvaged completely"
        );
    }
    let salvaged = PackDirectory::salvage(bytes);
    assert!(salvaged.entries.len() <= limits::PACK_BLOBS_MAX);
    let mut writer = PackWriter::new(VAULT, Vec::new());
    for entry in &salvaged.entries {
        let (from, to) = (entry.offset as usize, entry.offset as usize + entry.len as usize);
        writer
            .push_verbatim(&bytes[from..to])
            .expect("a salvaged blob is accepted");
    }
    let (id, pack) = writer.finish();
    let again = PackDirectory::verify(&pack, id, VAULT).expect("the rebuilt pack verifies");
    assert_eq!(again.entries.len(), salvaged.entries.len());
});

/// Returns `bytes` with the correct length and hash in the trailer.
fn with_valid_trailer(bytes: &[u8]) -> Option<(PackId, Vec<u8>)> {
    let len_offset = bytes.len().checked_sub(TRAILER_LEN)? + 8;
    let mut patched = bytes.to_vec();
    patched
        .get_mut(len_offset..len_offset + 8)?
        .copy_from_slice(&(bytes.len() as u64).to_le_bytes());
    let id = PackId(*blake3::hash(patched.get(..len_offset + 8)?).as_bytes());
    patched.get_mut(len_offset + 8..)?.copy_from_slice(&id.0);
    Some((id, patched))
}
