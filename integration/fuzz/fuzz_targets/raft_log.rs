//! Fuzzes the segment parser of the Raft log with arbitrary bytes, and with valid segments that are truncated anywhere.
//! The result must stay within the input, and must equal the frames written before the cut.

#![no_main]

use holdfast_controller::raft::frame::{
    Frame, SEGMENT_HEADER_LEN, Scan, encode_entries, encode_void_from, record_header, scan, segment_header,
};
use libfuzzer_sys::fuzz_target;

// An arbitrary segment number.
const NUMBER: u64 = 7;

fuzz_target!(|bytes: &[u8]| {
    for is_last in [false, true] {
        check_scan(bytes, scan(bytes, NUMBER, is_last));
        let with_header = [&segment_header(NUMBER)[..], bytes].concat();
        check_scan(&with_header, scan(&with_header, NUMBER, is_last));
    }
    check_truncated_segment(bytes);
});

/// Checks that a successful scan stays within the input, and that its frames encode to the same offsets.
fn check_scan(bytes: &[u8], found: Result<Option<Scan>, holdfast_controller::Error>) {
    let Ok(Some(found)) = found else { return };
    assert!((SEGMENT_HEADER_LEN..=bytes.len()).contains(&found.end));
    let mut reencoded = segment_header(NUMBER).to_vec();
    for frame in &found.frames {
        match frame {
            Frame::VoidFrom(index) => reencoded.extend_from_slice(&encode_void_from(*index)),
            Frame::Entries(locations) => {
                let records: Vec<&[u8]> = locations.iter().map(|(at, len)| &bytes[*at..at + len]).collect();
                let starts = locations.iter().map(|(at, _)| *at);
                let (frame, offsets) = encode_entries(&records).expect("a parsed frame encodes");
                assert!(starts.eq(offsets.iter().map(|offset| reencoded.len() + offset)));
                reencoded.extend_from_slice(&frame);
            }
        }
    }
    assert_eq!(reencoded.len(), found.end, "frames follow each other");
}

/// Reads the input as a truncation point and a list of entry lengths, writes that segment, and checks the truncated
/// result.
fn check_truncated_segment(script: &[u8]) {
    let [cut, lengths @ ..] = script else { return };
    let mut segment = segment_header(NUMBER).to_vec();
    let mut ends = vec![segment.len()];
    for batch in lengths.chunks(3).take(8) {
        let entries: Vec<Vec<u8>> = batch.iter().map(|len| vec![*len; usize::from(*len)]).collect();
        let (frame, offsets) = encode_entries(&entries).expect("short entries");
        for (entry, offset) in entries.iter().zip(offsets) {
            assert_eq!(frame[offset - 8..offset], record_header(entry));
        }
        segment.extend_from_slice(&frame);
        ends.push(segment.len());
    }
    // Scale the byte `cut` to an offset between the header and the segment's end.
    let cut = SEGMENT_HEADER_LEN + (segment.len() - SEGMENT_HEADER_LEN) * usize::from(*cut) / 255;
    let complete_frames = ends.iter().filter(|end| **end <= cut).count() - 1;
    let found = scan(&segment[..cut], NUMBER, true)
        .expect("a torn end is not corruption")
        .expect("a header");
    assert_eq!(
        (found.frames.len(), found.end),
        (complete_frames, ends[complete_frames])
    );
}
