//! Fuzzes the agent's record cache with arbitrary file contents. The cache must open, return only records that the file
//! holds under the requested ID, and accept new records.

#![no_main]

use holdfast_core::ChunkId;
use holdfast_engine::engine::{Keep, RecordCache};
use holdfast_fuzz::in_memory_file;
use libfuzzer_sys::fuzz_target;

const MAX: u64 = 1 << 20;

fuzz_target!(|bytes: &[u8]| {
    for keep in [Keep::Used, Keep::Newest] {
        let path = in_memory_file("cache", bytes);
        let cache = RecordCache::open(&path, keep, MAX);
        let own = ChunkId([0xab; 32]);
        // Look up IDs taken from the file itself, so that some lookups can succeed.
        let asked = bytes
            .windows(32)
            .step_by(4)
            .take(64)
            .filter_map(|id| ChunkId::try_from(id).ok());
        for id in asked {
            if let Some(found) = cache.get(&id) {
                let mut record = id.0.to_vec();
                record.extend_from_slice(&found);
                let is_there = bytes.windows(record.len()).any(|window| window == record);
                assert!(is_there, "returned a record that the file does not hold");
            }
        }
        // If the fuzzed file already has the test's own ID, the content read back is not checked.
        let had = cache.touch(&own);
        cache.put(&own, &[b"new ", b"record"]);
        cache.finish();
        let again = RecordCache::open(&path, keep, MAX);
        if !had {
            assert_eq!(again.get(&own).as_deref(), Some(&b"new record"[..]));
        }
    }
});
