//! Fuzzes the search for flushes in a Redis replication stream, and the parser of event IDs.

#![no_main]

use holdfast_job::event::EventId;
use holdfast_redis::flushes::FlushScan;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    // The scan must give the same result whether it gets the bytes at once or one by one.
    let [whole, in_pieces] = [usize::MAX, 1].map(|step| {
        let (mut scan, mut found) = (FlushScan::new(0, 0), Vec::new());
        let mut parts = bytes.chunks(step);
        let is_valid = parts.all(|part| scan.feed(part, |flush| found.push(flush)).is_ok());
        (is_valid, found)
    });
    assert_eq!(whole, in_pieces);
    assert!(whole.1.iter().all(|flush| bytes[flush.offset as usize] == b'*'));

    if let Ok(id) = String::from_utf8_lossy(bytes).parse::<EventId>() {
        assert_eq!(id.to_string().parse(), Ok(id));
    }
});
