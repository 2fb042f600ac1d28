//! Fuzzes the search for the blocks of a `pg_dump` archive, and the storing of their offsets.

#![no_main]

use holdfast_dump::blocks::{Indexed, write_offsets};
use holdfast_fuzz::in_memory_file;
use libfuzzer_sys::fuzz_target;
use std::{fs, io::Read as _};

fuzz_target!(|bytes: &[u8]| {
    // The archive must be passed on unchanged, with the same offsets for every size of read.
    let [offsets, in_pieces] = [u64::MAX, 1].map(|step| {
        let (mut indexed, mut passed) = (Indexed::new(bytes), Vec::new());
        while indexed.by_ref().take(step).read_to_end(&mut passed).unwrap() > 0 {}
        assert_eq!(passed, bytes);
        indexed.into_offsets()
    });
    assert_eq!(offsets, in_pieces);
    assert!(offsets.values().all(|offset| *offset < bytes.len() as u64));

    let path = in_memory_file("archive", bytes);
    write_offsets(&path, &offsets).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().len(), bytes.len() as u64);
});
