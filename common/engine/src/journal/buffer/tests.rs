//! Tests of the stream buffer's framing, backpressure and sealing, with simulated time and a controller that
//! acknowledges on request.

use super::*;
use holdfast_core::{StreamId, limits::STREAM_ENTRY_MAX};

const INTERVAL: u64 = 120_000;
const DAY: u64 = 24 * 3600 * 1000;
const MIB: u64 = 1 << 20;

fn position(stream: u64, offset: u64) -> StreamPosition {
    StreamPosition {
        stream: StreamId(stream),
        offset,
    }
}

/// Returns the bytes `start..end` of a stream, whose last record has the time `last_time`.
fn range(stream: u64, start: u64, end: u64, last_time: u64) -> StreamRange {
    StreamRange {
        stream: StreamId(stream),
        start,
        end,
        last_time,
    }
}

/// Returns a buffer that has started stream 1 at offset 0 and time 1.
fn started(is_wal: bool) -> Buffer {
    let mut buffer = Buffer::new(is_wal, INTERVAL);
    buffer.switch(position(1, 0), 1, b"first").unwrap();
    buffer
}

fn acknowledge_all(buffer: &mut Buffer, now: u64) {
    while buffer.next_frame(true).is_some() {
        buffer.acknowledge(1, now).unwrap();
    }
}

/// Stores every page that is due, and returns the entries of each.
fn seal(buffer: &mut Buffer, now: u64) -> Vec<Vec<Batch>> {
    let mut pages = Vec::new();
    while let Some(page) = buffer.take_page(now) {
        pages.push(entries(page).unwrap());
        buffer.page_stored();
    }
    pages
}

/// Returns a frame with one record at offset `start` of a stream.
fn frame(stream: u64, start: u64, time: u64, bytes: &[u8], cursor: Option<&[u8]>) -> Batch {
    let mut frame = Batch::new(StreamId(stream), start);
    frame.push(time, bytes).unwrap();
    if let Some(cursor) = cursor {
        frame.set_cursor(cursor).unwrap();
    }
    frame
}

#[test]
fn a_stream_stores_fewer_than_2000_objects_a_day() {
    for (record, pages_expected) in [(&b"a line"[..], 700..=720), (&b""[..], 85..=90)] {
        let mut buffer = started(false);
        let mut pages = 0;
        for now in (1000..=DAY).step_by(1000) {
            buffer.append(now, record, None).unwrap();
            acknowledge_all(&mut buffer, now);
            pages += seal(&mut buffer, now).len();
        }
        // Each page is one root and one pack.
        assert!(pages_expected.contains(&pages), "{pages} pages");
    }
}

#[test]
fn records_collect_in_one_frame_while_the_window_is_full() {
    let mut buffer = started(false);
    assert!(buffer.next_frame(false).is_none());
    for time in 10..10 + FRAMES_IN_FLIGHT as u64 {
        buffer.append(time, b"x", None).unwrap();
        buffer.close_frame();
        assert!(buffer.next_frame(false).is_some());
    }
    for _ in 0..100 {
        buffer.append(20, b"y", None).unwrap();
        assert!(buffer.next_frame(true).is_none());
    }
    let sent = FRAMES_IN_FLIGHT as u64;
    assert_eq!((buffer.durable(), buffer.lag()), (None, sent + 100));
    buffer.acknowledge(2, 30).unwrap();
    assert_eq!(buffer.durable().unwrap().end, 2);
    assert_eq!(
        buffer.next_frame(true).unwrap().range(),
        range(1, sent, sent + 100, 20)
    );
    assert!(buffer.acknowledge(sent, 30).is_err());
}

#[test]
fn compressed_records_join_the_others_in_a_range_entry() {
    let mut buffer = started(true);
    let bytes = vec![7; MIB as usize];
    let compressed = zstd::bulk::compress(&bytes, 1).unwrap();
    buffer.append(10, b"plain", None).unwrap();
    buffer
        .append_compressed(20, bytes.len(), compressed, b"second")
        .unwrap();
    buffer.append(30, b"last", None).unwrap();
    acknowledge_all(&mut buffer, 30);
    assert!(buffer.held_len() < 1000);
    let [entry] = &seal(&mut buffer, DAY).concat()[..] else {
        panic!("the records are contiguous");
    };
    let records = entry.records().filter(|record| !record.bytes.is_empty());
    let records = Vec::from_iter(records.map(|record| (record.time, record.bytes)));
    assert!(records == [(10, &b"plain"[..]), (20, &bytes), (30, b"last")]);
    assert_eq!(entry.cursor(), Some(&b"second"[..]));
}

#[test]
fn a_full_buffer_is_relieved_by_acknowledgements_and_pages() {
    for is_wal in [false, true] {
        let mut buffer = started(is_wal);
        let (record, mut sealed) = (vec![7; 300_000], 0);
        for _ in 0..4 {
            while !buffer.is_full() {
                buffer.append(5, &record, Some(b"cursor")).unwrap();
            }
            let held = buffer.end().unwrap().offset - sealed;
            assert!(held <= if is_wal { 37 * MIB } else { 13 * MIB });
            acknowledge_all(&mut buffer, 5);
            for entry in seal(&mut buffer, 5).into_iter().flatten() {
                assert_eq!(entry.range().start, sealed);
                assert!(entry.encoded_len() <= STREAM_ENTRY_MAX);
                sealed = entry.range().end;
            }
            assert!(!buffer.is_full());
        }
    }
}

#[test]
fn only_acknowledged_records_are_sealed_and_each_entry_has_its_cursor() {
    let mut buffer = started(false);
    buffer.append(10, b"one", Some(b"after one")).unwrap();
    acknowledge_all(&mut buffer, 10);
    buffer.append(20, b"two", Some(b"after two")).unwrap();
    assert!(seal(&mut buffer, INTERVAL + 9).is_empty());
    let first = seal(&mut buffer, INTERVAL + 10).concat();
    assert_eq!(first[0].range(), range(1, 0, 3, 10));
    assert_eq!(first[0].cursor(), Some(&b"after one"[..]));

    acknowledge_all(&mut buffer, 20);
    assert_eq!(seal(&mut buffer, DAY).len(), 1);
    buffer.append(30, b"three", None).unwrap();
    buffer.switch(position(2, 100), 30, b"").unwrap();
    acknowledge_all(&mut buffer, 30);
    buffer.begin_closing();
    let last = seal(&mut buffer, 30).concat();
    let found: Vec<_> = last
        .iter()
        .map(|entry| (entry.range(), entry.cursor().unwrap()))
        .collect();
    let expected = [
        (range(1, 6, 11, 30), &b"after two"[..]),
        (range(2, 100, 100, 31), &b""[..]),
    ];
    assert_eq!(found, expected);
    assert!(buffer.is_sealed());
}

#[test]
fn times_never_decrease_and_positions_never_go_back() {
    let mut buffer = started(false);
    buffer.append(50, b"a", None).unwrap();
    buffer.append(40, b"b", None).unwrap();
    acknowledge_all(&mut buffer, 50);
    assert_eq!(buffer.durable(), Some(range(1, 0, 2, 50)));
    buffer.append(50, b"", None).unwrap();
    assert!(buffer.next_frame(true).is_none());
    buffer.append(50, b"", Some(b"moved")).unwrap();
    assert_eq!(buffer.next_frame(true).unwrap().range(), range(1, 2, 2, 51));
    assert!(buffer.switch(position(1, 1), 60, b"").is_err());
    assert!(buffer.switch(position(0, 9), 60, b"").is_err());
    assert!(
        buffer
            .append(60, b"c", Some(&vec![0; STREAM_CURSOR_MAX + 1]))
            .is_err()
    );
    assert_eq!(buffer.end(), Some(position(1, 2)));
    assert!(Buffer::new(false, INTERVAL).append(1, b"a", None).is_err());
}

#[test]
fn a_busy_wal_stream_needs_no_range_entries() {
    let mut buffer = started(true);
    let record = vec![1; 1 << 16];
    for segment in 0..5 {
        let now = 10 + segment * INTERVAL / 2;
        for _ in 0..256 {
            acknowledge_all(&mut buffer, now);
            buffer.append(now, &record, None).unwrap();
            assert!(!buffer.is_page_due(now) && !buffer.is_full());
        }
        // The last frame is acknowledged only after its segment was archived.
        buffer.cover(range(1, segment * 16 * MIB, (segment + 1) * 16 * MIB, 0));
        acknowledge_all(&mut buffer, now);
        assert!(buffer.is_sealed());
    }
    buffer.append(DAY, b"", None).unwrap();
    acknowledge_all(&mut buffer, DAY);
    assert!(!buffer.is_sealed());
}

#[test]
fn large_cursors_do_not_fill_the_memory_or_the_tail() {
    let mut buffer = started(false);
    let cursor = vec![3; STREAM_CURSOR_MAX];
    let mut frames = 0;
    while !buffer.is_page_due(5) {
        buffer.append(5, b"line", Some(&cursor)).unwrap();
        acknowledge_all(&mut buffer, 5);
        assert!(buffer.chunk_bytes() < 2 * STREAM_CURSOR_MAX);
        frames += 1;
    }
    assert_eq!(frames, TAIL_THRESHOLD / STREAM_CURSOR_MAX);
}

#[test]
fn a_page_has_a_bounded_number_of_entries() {
    let mut buffer = started(false);
    for stream in 2..=100 {
        buffer.switch(position(stream, 0), 5, b"").unwrap();
    }
    acknowledge_all(&mut buffer, 5);
    let sizes: Vec<usize> = seal(&mut buffer, DAY).iter().map(Vec::len).collect();
    assert_eq!(sizes, [JOURNAL_PAGE_FILES, 100 - JOURNAL_PAGE_FILES]);
}

#[test]
fn an_adopted_tail_is_sealed_once_without_its_duplicates() {
    let mut buffer = Buffer::new(false, INTERVAL);
    buffer.start_after(range(1, 0, 2, 10), b"of the entry".to_vec());
    let tail = [
        frame(1, 0, 10, b"ab", Some(b"older")),
        frame(1, 2, 11, b"c", None),
        frame(1, 3, 12, b"d", None),
        frame(1, 2, 11, b"c", None),
    ];
    for frame in tail {
        buffer.adopt(frame, 1000).unwrap();
    }
    assert_eq!(
        (buffer.end(), buffer.cursor()),
        (Some(position(1, 4)), &b"of the entry"[..])
    );
    assert!(!buffer.is_page_due(INTERVAL));
    let sealed = seal(&mut buffer, 1000 + INTERVAL).concat();
    assert_eq!(
        sealed.iter().map(Batch::range).collect::<Vec<_>>(),
        [range(1, 2, 4, 12)]
    );
    // The frames before this one were replaced by an archived WAL segment, so their cursor is unknown.
    buffer.adopt(frame(1, 900, 20, b"", None), 1000).unwrap();
    assert!(buffer.cursor().is_empty());
}

#[test]
fn a_reconnection_continues_only_the_same_journal() {
    let mut buffer = started(false);
    buffer.append(10, b"durable", None).unwrap();
    acknowledge_all(&mut buffer, 10);
    buffer.append(11, b"sent", None).unwrap();
    let sent = buffer.next_frame(true).unwrap();
    buffer.append(12, b"later", None).unwrap();
    for end in [
        None,
        Some(position(1, 6)),
        Some(position(1, 17)),
        Some(position(2, 0)),
    ] {
        assert!(!buffer.resend(end), "{end:?}");
    }
    for end in [position(1, 7), position(1, 11)] {
        assert!(buffer.resend(Some(end)));
        assert_eq!(buffer.next_frame(true).unwrap(), sent);
    }
}
