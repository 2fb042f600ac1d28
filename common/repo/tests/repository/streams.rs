//! Range entries, frames and tail files: golden files, round trips, and damage.
//!
//! The golden files were produced from FORMAT.md by a separate implementation.

use crate::{
    golden::{golden, golden_exact},
    random::{Random, cases},
    samples::{VAULT, keys},
};
use holdfast_core::{
    SourceRef, StreamId, VaultId,
    limits::{STREAM_CURSOR_MAX, STREAM_FRAME_TARGET, STREAM_RECORD_MAX, STREAM_TIME_MAX},
};
use holdfast_repo::{
    RepoError, VaultKeys,
    stream::{Batch, Frame, FrameCodec},
    tail::{
        TAIL_FRAME_OVERHEAD, TAIL_HEADER_LEN, TailEnd, TailFile, TailId, encode_stamped_tail, encode_tail,
        encode_tail_frame,
    },
};
use std::sync::Arc;

const GENERATION: u64 = 2;

fn source() -> SourceRef {
    "web1/logs".parse().unwrap()
}

fn tail_id() -> TailId {
    TailId {
        vault: VAULT,
        source: source(),
        generation: GENERATION,
    }
}

fn codec() -> FrameCodec {
    FrameCodec::new(keys(), &source(), GENERATION).unwrap()
}

fn short_batch() -> Batch {
    let mut batch = Batch::new(StreamId(7), 100);
    batch.push(1000, b"hello").unwrap();
    batch.push(1000, b" world").unwrap();
    batch.push(1300, b"").unwrap();
    batch.set_cursor(b"cursor").unwrap();
    batch
}

fn long_batch() -> Batch {
    let mut batch = Batch::new(StreamId(7), 111);
    batch.push(1400, &b"line\n".repeat(1000)).unwrap();
    batch
}

fn golden_frames() -> [Frame; 2] {
    let files = [
        ("stream-frame-raw.bin", short_batch()),
        ("stream-frame-zstd.bin", long_batch()),
    ];
    files.map(|(name, batch)| {
        let bytes = golden(name, || codec().seal(&batch).unwrap().to_bytes());
        let frame = Frame::from_bytes(&bytes).unwrap();
        assert_eq!(frame.to_bytes(), bytes);
        frame
    })
}

/// Generates `count` consecutive batches of one stream, with records shorter than `record_max` bytes.
fn batches(random: &mut Random, count: usize, record_max: usize) -> Vec<Batch> {
    let (mut offset, mut time) = (random.next() >> 1, random.next() % (1 << 41));
    let mut all = Vec::new();
    for _ in 0..count {
        let mut batch = Batch::new(StreamId(1), offset);
        for _ in 0..=random.below(4) {
            time += random.below(3) as u64 * 200;
            let len = if random.one_in(4) {
                0
            } else {
                random.below(record_max)
            };
            batch.push(time, &random.content(len)).unwrap();
        }
        if random.one_in(3) {
            let len = random.below(20);
            batch.set_cursor(&random.bytes(len)).unwrap();
        }
        offset = batch.range().end;
        all.push(batch);
    }
    all
}

#[test]
fn golden_range_entry() {
    let batch = short_batch();
    let bytes = batch.encode_entry().unwrap();
    golden_exact("stream-entry.bin", &bytes);
    assert_eq!(Batch::decode_entry(&batch.range(), &bytes).unwrap(), batch);
    assert!(Batch::decode_entry(&long_batch().range(), &bytes).is_err());
    assert_eq!(
        batch.range().entry_name(),
        "s.0000000000000007.0000000000000064.000000000000006f.00000000514"
    );
    let records: Vec<_> = batch
        .records()
        .map(|record| (record.offset, record.time, record.bytes.len()))
        .collect();
    assert_eq!(records, [(100, 1000, 5), (105, 1000, 6), (111, 1300, 0)]);
}

#[test]
fn golden_frames_open() {
    for (frame, batch) in golden_frames().iter().zip([short_batch(), long_batch()]) {
        assert_eq!(codec().open(frame).unwrap(), batch);
        // The salt is random. Version, codec, epoch and length precede it; the writer chooses the codec.
        let mut sealed = codec().seal(&batch).unwrap().sealed;
        sealed[1] = frame.sealed[1];
        assert_eq!(sealed[..12], frame.sealed[..12]);
    }
}

#[test]
fn only_large_frames_are_compressed() {
    for (len, is_compressed) in [(60_000, false), (70_000, true)] {
        let mut batch = Batch::new(StreamId(1), 0);
        batch.push(1, &vec![7; len]).unwrap();
        let frame = codec().seal(&batch).unwrap();
        assert_eq!(frame.sealed.len() < len, is_compressed);
        assert_eq!(codec().open(&frame).unwrap(), batch);
    }
}

#[test]
fn golden_tail_file() {
    let frames = golden_frames();
    let mut bytes = encode_stamped_tail(&tail_id(), [3, 4, 5, 0], &frames[..1]);
    let synced = bytes.len() as u64;
    encode_tail_frame(&mut bytes, &frames[1].range, &frames[1].sealed, synced);
    let expected = TailFile {
        id: tail_id(),
        stamp: [3, 4, 5, 0],
        frames: frames.to_vec(),
        len: bytes.len() as u64,
        end: TailEnd::Clean,
    };
    bytes.resize(1024, 0);
    golden_exact("stream-tail.bin", &bytes);
    assert_eq!(TailFile::decode(&bytes).unwrap(), expected);
    let name = tail_id().file_name();
    assert_eq!(name, format!("{VAULT}@web1@logs@2"));
    assert_eq!(TailId::from_file_name(&name), Some(tail_id()));
    assert_eq!(TailId::from_file_name(&format!("{name}.tmp")), None);
}

#[test]
fn frames_merge_into_an_entry_with_the_same_records() {
    cases("stream round trip", 100, 5_000, |random| {
        let (all, mut codec) = (batches(random, 5, 6000), codec());
        let mut merged = Batch::new(StreamId(1), all[0].range().start);
        for batch in &all {
            let frame = Frame::from_bytes(&codec.seal(batch).unwrap().to_bytes()).unwrap();
            merged.append(&codec.open(&frame).unwrap()).unwrap();
        }
        let bytes = merged.encode_entry().unwrap();
        assert!(bytes.len() <= merged.encoded_len());
        let entry = Batch::decode_entry(&merged.range(), &bytes).unwrap();
        assert!(entry.records().eq(all.iter().flat_map(Batch::records)));
        assert_eq!(entry.cursor(), all.iter().rev().find_map(Batch::cursor));
    });
}

#[test]
fn a_rejected_change_leaves_the_batch_unchanged() {
    let mut batch = short_batch();
    assert!(batch.push(1299, b"earlier").is_err());
    assert!(batch.push(STREAM_TIME_MAX + 1, b"").is_err());
    assert!(batch.push(1300, &vec![0; STREAM_RECORD_MAX + 1]).is_err());
    assert!(batch.set_cursor(&vec![0; STREAM_CURSOR_MAX + 1]).is_err());
    assert!(batch.append(&short_batch()).is_err());
    assert_eq!(batch, short_batch());
    assert!(Batch::new(StreamId(1), u64::MAX).push(1, b"x").is_err());
    assert!(codec().seal(&Batch::new(StreamId(1), 0)).is_err());
}

#[test]
fn the_largest_frame_of_a_writer_fits() {
    let (mut random, mut batch) = (Random::new(1), Batch::new(StreamId(1), 0));
    batch.push(1, &random.bytes(STREAM_FRAME_TARGET)).unwrap();
    batch.push(1, &random.bytes(STREAM_RECORD_MAX)).unwrap();
    batch.set_cursor(&random.bytes(STREAM_CURSOR_MAX)).unwrap();
    let frame = codec().seal(&batch).unwrap();
    assert_eq!(codec().open(&frame).unwrap(), batch);
    batch.push(1, &random.bytes(STREAM_RECORD_MAX)).unwrap();
    assert!(matches!(codec().seal(&batch), Err(RepoError::TooLarge { .. })));
}

#[test]
fn every_changed_bit_and_every_truncation_of_a_frame_is_rejected() {
    let mut codec = codec();
    let mut opens = |bytes: &[u8]| {
        Frame::from_bytes(bytes)
            .and_then(|frame| codec.open(&frame))
            .is_ok()
    };
    for frame in golden_frames() {
        let bytes = frame.to_bytes();
        assert!(opens(&bytes));
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(!opens(&changed) && !opens(&bytes[..bit / 8]), "bit {bit}");
        }
    }
}

#[test]
fn a_frame_opens_only_in_its_own_journal() {
    let frame = codec().seal(&short_batch()).unwrap();
    let other_vault = Arc::new(VaultKeys::from_secrets(VaultId([9; 16]), [0x22; 32], [0x33; 32]));
    for (keys, source, generation) in [
        (other_vault, "web1/logs", GENERATION),
        (keys(), "web2/logs", GENERATION),
        (keys(), "web1l/ogs", GENERATION),
        (keys(), "web1/logs", GENERATION + 1),
    ] {
        let mut codec = FrameCodec::new(keys, &source.parse().unwrap(), generation).unwrap();
        assert!(codec.open(&frame).is_err(), "{source} {generation}");
    }
}

#[test]
fn a_running_writer_follows_a_key_rotation() {
    let shared = keys();
    let mut writer = FrameCodec::new(Arc::clone(&shared), &source(), GENERATION).unwrap();
    let before = writer.seal(&short_batch()).unwrap();
    shared.adopt(&shared.rotated().unwrap());
    let after = writer.seal(&long_batch()).unwrap();
    assert_eq!((before.epoch(), after.epoch()), (Some(1), Some(2)));
    assert_eq!(writer.open(&before).unwrap(), short_batch());
    assert_eq!(writer.open(&after).unwrap(), long_batch());
    assert_eq!(codec().open(&after), Err(RepoError::UnknownKey { number: 2 }));
}

/// Builds a tail file with two initial frames and three appended groups of two, followed by zeros. Returns its bytes,
/// the frames, and the offset at which each frame ends.
fn grown_tail(random: &mut Random) -> (Vec<u8>, Vec<Frame>, Vec<usize>) {
    let mut codec = codec();
    let frames: Vec<Frame> = batches(random, 8, 900)
        .iter()
        .map(|batch| codec.seal(batch).unwrap())
        .collect();
    let mut bytes = encode_tail(&tail_id(), &frames[..2]);
    for group in frames[2..].chunks(2) {
        let synced = bytes.len() as u64;
        for frame in group {
            encode_tail_frame(&mut bytes, &frame.range, &frame.sealed, synced);
        }
    }
    let ends = frames.iter().scan(TAIL_HEADER_LEN, |end, frame| {
        *end += TAIL_FRAME_OVERHEAD + frame.sealed.len();
        Some(*end)
    });
    let ends = ends.collect();
    bytes.resize(bytes.len() + 1000, 0);
    (bytes, frames, ends)
}

#[test]
fn an_interrupted_write_is_never_reported_as_corruption() {
    cases("torn tail", 200, 20_000, |random| {
        let (mut bytes, frames, ends) = grown_tail(random);
        // After a power cut, any blocks of the last group, which starts at `ends[5]`, may be missing.
        for block in bytes[ends[5]..].chunks_mut(128) {
            if random.one_in(4) {
                block.fill(0);
            }
        }
        let file = TailFile::decode(&bytes).unwrap();
        assert_ne!(file.end, TailEnd::Corrupt);
        assert!(file.frames.len() >= 6 && frames.starts_with(&file.frames));
        assert_eq!(file.len, ends[file.frames.len() - 1] as u64);
    });
}

#[test]
fn damage_before_the_last_group_is_reported_as_corruption() {
    cases("corrupt tail", 200, 20_000, |random| {
        let (bytes, frames, ends) = grown_tail(random);
        let (at, mut flipped) = (random.below(ends[5]), bytes.clone());
        flipped[at] ^= 1 << random.below(8);
        match TailFile::decode(&flipped) {
            Err(_) => assert!(at < TAIL_HEADER_LEN),
            Ok(file) => {
                assert!(at >= TAIL_HEADER_LEN);
                assert_eq!(file.end, TailEnd::Corrupt);
                assert_eq!(file.frames, frames[..ends.partition_point(|end| *end <= at)]);
            }
        }
        let mut zeroed = bytes.clone();
        zeroed[ends[3]..ends[5]].fill(0);
        assert_eq!(TailFile::decode(&zeroed).unwrap().end, TailEnd::Corrupt);
        assert_eq!(TailFile::decode(&bytes[..ends[0]]).unwrap().end, TailEnd::Corrupt);
    });
}
