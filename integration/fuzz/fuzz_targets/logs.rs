//! Fuzzes the parsers of log sources, with arbitrary bytes as the output of `journalctl`, a log record, a stored cursor
//! and a file name.

#![no_main]

use holdfast_logs::{Line, Lines, Tracker, events, journald, names};
use libfuzzer_sys::fuzz_target;
use std::io::BufReader;

fuzz_target!(|bytes: &[u8]| {
    // A tiny buffer makes fields span several reads.
    let mut input = BufReader::with_capacity(7, bytes);
    while let Ok(Some(entry)) = journald::read_entry(&mut input) {
        let again = journald::read_entry(&mut entry.bytes.as_slice())
            .unwrap()
            .unwrap();
        assert!(again.bytes == entry.bytes && !again.is_shortened);
        assert!(journald::fields(&entry.bytes).count() > 0);
    }
    assert!(journald::fields(bytes).count() <= bytes.len());

    let mut encoded = Vec::new();
    for event in events(bytes).flatten() {
        event.encode(&mut encoded);
    }
    assert!(bytes.starts_with(&encoded));

    if let Ok(tracker) = Tracker::resume(bytes, 0) {
        let cursor = tracker.cursor().unwrap();
        assert_eq!(Tracker::resume(&cursor, 0).unwrap().cursor().unwrap(), cursor);
    }

    let name = &bytes[..bytes.len().min(255)];
    let log = names::log_name(name, |_| true, |_| true).unwrap();
    assert!(log.len() <= name.len() && log.is_empty() == name.is_empty());

    // Splitting the input into lines must lose no bytes, even if it arrives in small pieces.
    let (mut lines, mut joined) = (Lines::default(), Vec::new());
    let mut emit = |line: Line<'_>| {
        joined.extend_from_slice(line.bytes);
        Ok::<(), ()>(())
    };
    for piece in bytes.chunks(5) {
        lines.push(b"log", 0, piece, &mut emit).unwrap();
    }
    lines.finish(&mut emit).unwrap();
    assert_eq!(joined, bytes);
});
