//! Fuzzes the stream formats. The input is used as a range entry, a frame, the plaintext of an authentic frame, and a
//! stream tail file. Decoders must not panic, and any input that they accept must encode to the same bytes.

#![no_main]

use holdfast_core::{StreamId, StreamRange};
use holdfast_repo::{
    stream::{Batch, Frame, FrameCodec},
    tail::{TAIL_HEADER_LEN, TailEnd, TailFile, encode_tail},
};
use holdfast_repo_fuzz::{forged_frame, keys};
use libfuzzer_sys::fuzz_target;
use std::{cell::RefCell, sync::Arc};

thread_local! {
    static CODEC: RefCell<FrameCodec> = RefCell::new({
        let source = "web1/logs".parse().expect("a name");
        FrameCodec::new(Arc::new(keys()), &source, 2).expect("a codec")
    });
}

fuzz_target!(|bytes: &[u8]| {
    CODEC.with_borrow_mut(|codec| {
        if let Ok(frame) = Frame::from_bytes(bytes) {
            assert_eq!(frame.to_bytes(), bytes);
            let _ = codec.open(&frame);
        }
        check_entry(codec, bytes);
    });
    check_tail(bytes);
    if bytes.len() >= TAIL_HEADER_LEN {
        let (mut repaired, crc_at) = (bytes.to_vec(), TAIL_HEADER_LEN - 4);
        repaired[crc_at..TAIL_HEADER_LEN].copy_from_slice(&crc32c::crc32c(&bytes[..crc_at]).to_le_bytes());
        check_tail(&repaired);
    }
    if let Some(range) = str::from_utf8(bytes).ok().and_then(StreamRange::from_entry_name) {
        assert_eq!(range.entry_name().as_bytes(), bytes);
    }
});

fn check_entry(codec: &mut FrameCodec, bytes: &[u8]) {
    let Some((header, body)) = bytes.split_at_checked(40) else {
        return;
    };
    let word = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("8 bytes"));
    let range = StreamRange {
        stream: StreamId(word(8)),
        start: word(16),
        end: word(24),
        last_time: word(32),
    };
    // Open the body as compressed data (codec 1) of an arbitrary raw length, then as uncompressed data (codec 0).
    let _ = codec.open(&forged_frame(range, 1, word(0) as u32, body));
    let opened = codec.open(&forged_frame(range, 0, body.len() as u32, body));
    if let Ok(batch) = Batch::decode_entry(&range, bytes) {
        assert_eq!(batch.encode_entry().expect("a valid batch"), bytes);
        assert_eq!(opened.as_ref(), Ok(&batch));
        let len: usize = batch.records().map(|record| record.bytes.len()).sum();
        assert_eq!(len as u64, range.len());
    }
}

fn check_tail(bytes: &[u8]) {
    let Ok(file) = TailFile::decode(bytes) else {
        return;
    };
    let round_tripped = TailFile::decode(&encode_tail(&file.id, &file.frames)).expect("a new file");
    assert_eq!(
        (round_tripped.frames, round_tripped.len, round_tripped.end),
        (file.frames, file.len, TailEnd::Clean)
    );
}
