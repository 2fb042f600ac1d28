//! Fuzzes the reader of catalog dumps. Arbitrary bytes must yield an error, or rows that fit within the file.

#![no_main]

use holdfast_controller::catalog::dump::{self, DumpReader};
use holdfast_fuzz::in_memory_file;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    read(bytes);
    // Try again with a correct trailing hash, so that the input gets past the checksum.
    if let Some((body, _)) = bytes.split_last_chunk::<32>() {
        read(&[body, blake3::hash(body).as_bytes()].concat());
    }
});

fn read(bytes: &[u8]) {
    let path = in_memory_file("dump", bytes);
    if let Ok(reader) = DumpReader::open(&path) {
        let mut length = 0;
        for row in reader {
            let Ok((key, value)) = row else { break };
            // Each row starts with two 4-byte lengths.
            length += 8 + key.len() + value.len();
            assert!(!key.is_empty() && length <= bytes.len());
        }
    }
    let _ = dump::verify(&path);
}
