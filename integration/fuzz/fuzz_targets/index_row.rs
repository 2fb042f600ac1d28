//! Fuzzes the rows and keys of the chunk index. Arbitrary bytes must fail to decode or re-encode to the same bytes.
//! Keys must separate vaults and sort in the order of the IDs.

#![no_main]

use holdfast_controller::index::rows::{self, Row};
use holdfast_core::ChunkId;
use libfuzzer_sys::fuzz_target;

/// Encoded length of one chunk location, unchanged since the first version of the layout.
const ROW_LEN: usize = 12;
/// Length of a vault number plus a chunk ID.
const VAULT_AND_ID_LEN: usize = 4 + 32;

fuzz_target!(|bytes: &[u8]| {
    match rows::decode(bytes) {
        Ok(places) => {
            assert_eq!(places.len() * ROW_LEN, bytes.len());
            assert_eq!(rows::encode(&places), bytes, "the encoding is canonical");
        }
        Err(_) => assert_ne!(bytes.len() % ROW_LEN, 0),
    }
    check_round_trip(bytes);
    check_key_order(bytes);
});

/// Builds rows from the bytes, and checks that they round-trip and that a new row is simply appended.
fn check_round_trip(bytes: &[u8]) {
    let (numbers, _) = bytes.as_chunks::<4>();
    let number = |bytes: &[u8; 4]| u32::from_le_bytes(*bytes);
    let (triples, _) = numbers.as_chunks::<3>();
    let locations: Vec<Row> = triples
        .iter()
        .map(|[pack, offset, len]| Row {
            pack: number(pack),
            offset: number(offset),
            len: number(len),
        })
        .collect();
    let value = rows::encode(&locations);
    assert_eq!(rows::decode(&value).expect("encoded rows decode"), locations);
    if let Some((last, before)) = locations.split_last() {
        let parts = [rows::encode(before), rows::encode(&[*last])].concat();
        assert_eq!(parts, value, "a row is appended after the others");
        assert!(rows::decode(&value[1..]).is_err(), "a partial row is rejected");
    }
}

/// Reads the bytes as two chunk IDs with their vault numbers, and checks the order of their keys.
fn check_key_order(bytes: &[u8]) {
    let (chunks, _) = bytes.as_chunks::<VAULT_AND_ID_LEN>();
    let [one, other, ..] = chunks else { return };
    let chunk =
        |[a, b, c, d, id @ ..]: &[u8; VAULT_AND_ID_LEN]| (u32::from_be_bytes([*a, *b, *c, *d]), ChunkId(*id));
    let key = |(vault, id): (u32, ChunkId)| rows::key(vault, &id);
    let (one, other) = (chunk(one), chunk(other));
    assert_eq!(key(one).cmp(&key(other)), one.cmp(&other));
    assert_eq!(key(one).len(), key(other).len(), "no key is a prefix of another");
}
