//! Fuzzes delta signatures. The input is used as a cached signature and as an edit script between two versions of a
//! segment. The parts of a delta must reassemble to the new version, and an arbitrary signature must never produce
//! other content.

#![no_main]

use holdfast_core::ChunkId;
use holdfast_repo::{
    VaultKeys,
    delta::{BLOCK_LEN, Part, Signature, compare_aligned, compare_shifted},
};
use holdfast_repo_fuzz::{forged_signature, keys};
use libfuzzer_sys::fuzz_target;

const SEGMENT: ChunkId = ChunkId([9; 32]);

fuzz_target!(|bytes: &[u8]| {
    let keys = keys();
    assert!(
        Signature::decode(&keys, &SEGMENT, bytes).is_none(),
        "decoded without its key"
    );
    let old: Vec<u8> = (0..40_960_u32).map(|i| (i / 7 ^ i >> 5) as u8).collect();
    let new = apply_script(&old, bytes);
    let signature = Signature::shifted(&keys, &old);
    let parts = compare_shifted(&keys, &[&signature], &new).expect("a comparison");
    assert_eq!(reassemble(&parts, &old, &new), new);
    check_aligned(&keys, &old, &new);
    check_arbitrary_signature(&keys, bytes, &old, &new);
});

/// Builds a new version from `script`. Each byte appends a range of `old` or literal bytes.
fn apply_script(old: &[u8], script: &[u8]) -> Vec<u8> {
    let mut new = Vec::new();
    for step in script.iter().take(24) {
        let from = usize::from(*step) * 131;
        match step % 3 {
            0 => new.extend_from_slice(&old[from..(from + 9000).min(old.len())]),
            1 => new.push(*step),
            _ => new.extend_from_slice(&vec![*step; 500]),
        }
    }
    new
}

fn reassemble(parts: &[Part], old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    for part in parts {
        match *part {
            Part::Old { offset, len, .. } => {
                output.extend_from_slice(&old[offset as usize..(offset + len) as usize])
            }
            Part::New { offset, len } => {
                output.extend_from_slice(&new[offset as usize..(offset + len) as usize])
            }
        }
    }
    output
}

fn check_aligned(keys: &VaultKeys, old: &[u8], new: &[u8]) {
    let (_, before) = Signature::aligned(keys, old);
    let (id, after) = Signature::aligned(keys, new);
    assert_eq!(id, keys.data_id(new), "the blocks merge to the segment's id");
    let (Signature::Aligned(before), Signature::Aligned(after)) = (before, after) else {
        unreachable!("both signatures are aligned")
    };
    let parts = compare_aligned(&before, &after, new.len());
    if old.len() == new.len() {
        assert_eq!(reassemble(&parts, old, new), new);
    } else {
        assert_eq!(reassemble(&parts, old, new).len(), new.len());
    }
}

/// Uses `bytes` as a signature, valid or corrupt, that was stored under the vault's key.
fn check_arbitrary_signature(keys: &VaultKeys, bytes: &[u8], old: &[u8], new: &[u8]) {
    let stored = forged_signature(&SEGMENT, bytes);
    let Some(signature) = Signature::decode(keys, &SEGMENT, &stored) else {
        return;
    };
    assert_eq!(signature.encode(keys, &SEGMENT), stored);
    match &signature {
        Signature::Aligned(values) => {
            let (_, Signature::Aligned(after)) = Signature::aligned(keys, new) else {
                return;
            };
            let parts = compare_aligned(values, &after, new.len());
            assert!(
                parts.iter().all(|part| matches!(part, Part::New { .. })),
                "no block may match"
            );
        }
        Signature::Shifted { .. } => {
            let Ok(parts) = compare_shifted(keys, &[&signature], new) else {
                return;
            };
            // A match requires the block's keyed hash, which the fuzzer cannot compute.
            for part in &parts {
                if let Part::Old { offset, len, .. } = *part {
                    assert!((offset + len) as usize <= old.len().next_multiple_of(BLOCK_LEN));
                }
            }
        }
    }
}
