//! Tests of assembling segments from parts of chunks.

use crate::{
    Result, Snapshot,
    bounds::{PART_BYTES_PER_FETCH, REGION_BYTES},
    read::content::SegmentReader,
    testing::*,
};
use holdfast_core::{ChunkId, ErrorKind, HasKind as _, limits::SEGMENT_CHUNKS_MAX};
use holdfast_repo::{EntryKind, Extent, FileBuilder, Parts, Segment, Strategy};
use std::sync::{Arc, atomic::Ordering::Relaxed};

const OLD_LEN: usize = 1 << 20;
const PATCH_LEN: usize = 50_000;
/// Indexes into the chunks of a test.
const OLD: usize = 0;
const PATCH: usize = 1;

/// The chunk, offset and length of each extent.
type Layout = &'static [(usize, usize, usize)];

const LAYOUTS: [Layout; 6] = [
    // A page was rewritten.
    &[(OLD, 0, 8192), (PATCH, 7, 8192), (OLD, 16_384, OLD_LEN - 16_384)],
    // Both ends were rewritten.
    &[(PATCH, 0, 1), (OLD, 1, OLD_LEN - 2), (PATCH, 1, 1)],
    // The segment has grown, or shrunk.
    &[(OLD, 0, OLD_LEN), (PATCH, 0, PATCH_LEN)],
    &[(OLD, 0, OLD_LEN - 20_001)],
    // Bytes were inserted, or copied from the same chunk.
    &[(OLD, 0, 900_000), (PATCH, 0, 10), (OLD, 900_000, 100_000)],
    &[(OLD, 500, 100), (OLD, 100, OLD_LEN - 100)],
];

/// Returns a segment and its content.
fn segment(repo: &mut Repo, layout: Layout) -> (Parts, Vec<u8>) {
    let chunks = [noise(1, OLD_LEN), noise(2, PATCH_LEN)];
    let ids = chunks.each_ref().map(|chunk| repo.chunk(chunk).id);
    let (mut content, mut extents) = (Vec::new(), Vec::new());
    for &(chunk, offset, len) in layout {
        content.extend_from_slice(&chunks[chunk][offset..offset + len]);
        extents.push(Extent {
            chunk: ids[chunk],
            offset: offset as u32,
            len: len as u32,
        });
    }
    let hash = repo.keys.data_id(&content);
    (Parts { hash, extents }, content)
}

/// Reads a segment into a buffer that holds other bytes. Returns the outcome and the buffer.
async fn read(snapshot: &Snapshot, parts: Parts) -> (Result<()>, Vec<u8>) {
    let read = snapshot.reader().blocking(move |opener| {
        let mut reader = SegmentReader::new(opener.reader(), Arc::default())?;
        let (segment, mut raw) = (Segment::Parts(parts), vec![9; 2 * OLD_LEN]);
        let fetched = reader.fetch([&segment])?;
        Ok((reader.read(&segment, &fetched, &mut raw), raw))
    });
    read.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_segment_takes_one_request_and_is_verified() {
    for layout in LAYOUTS {
        let mut repo = Repo::new();
        let (parts, content) = segment(&mut repo, layout);
        let (snapshot, counts) = counted(&mut repo, &[("/f", file("f"))]).await;
        let (outcome, raw) = read(&snapshot, parts.clone()).await;
        outcome.unwrap();
        assert!(raw == content, "{layout:?}");
        assert_eq!(counts.requests.load(Relaxed), 1, "{layout:?}");

        // The ID of the old chunk must not pass as that of the changed segment.
        for hash in [ChunkId([1; 32]), repo.keys.data_id(&noise(1, OLD_LEN))] {
            let (outcome, raw) = read(
                &snapshot,
                Parts {
                    hash,
                    ..parts.clone()
                },
            )
            .await;
            assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Corrupt, "{layout:?}");
            assert!(raw.is_empty());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_copy_replaces_a_corrupt_old_chunk() {
    for corrupt_pack in 0..2 {
        let mut repo = Repo::new();
        repo.store_twice = true;
        let (parts, content) = segment(&mut repo, LAYOUTS[0]);
        let (snapshot, store) = snapshot(&mut repo, &[("/f", file("f"))]).await;
        // The old chunk fills most of both copies of the pack.
        let (pack, mut bytes) = repo.packs[corrupt_pack].clone();
        bytes[OLD_LEN / 2] ^= 1;
        damage(&store, &pack, bytes);
        let (outcome, raw) = read(&snapshot, parts).await;
        outcome.unwrap();
        assert!(raw == content);
    }
}

/// A file of two segments, each with the maximum number of patches of its own. Also returns the content.
fn heavily_patched_file(repo: &mut Repo) -> (Item, Vec<u8>) {
    const EXTENT_LEN: usize = OLD_LEN / SEGMENT_CHUNKS_MAX;
    let mut builder = FileBuilder::default();
    let mut expected = Vec::new();
    for first_seed in [0, SEGMENT_CHUNKS_MAX] {
        let start = expected.len();
        let mut extents = Vec::new();
        for seed in first_seed..first_seed + SEGMENT_CHUNKS_MAX {
            let patch = noise(seed as u8, 128 << 10);
            expected.extend_from_slice(&patch[..EXTENT_LEN]);
            extents.push(Extent {
                chunk: repo.chunk(&patch).id,
                offset: 0,
                len: EXTENT_LEN as u32,
            });
        }
        let hash = repo.keys.data_id(&expected[start..]);
        builder
            .push(&repo.keys, Segment::Parts(Parts { hash, extents }))
            .unwrap();
    }
    let (content, nodes) = builder.finish(&repo.keys).unwrap();
    for node in nodes {
        repo.node(node);
    }
    let kind = EntryKind::File {
        size: expected.len() as u64,
        strategy: Strategy::ContentDefined,
        content,
    };
    (Item::Raw(kind), expected)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heavily_patched_file_takes_few_and_bounded_fetches() {
    let mut repo = Repo::new();
    let (item, expected) = heavily_patched_file(&mut repo);
    let (snapshot, counts) = counted(&mut repo, &[("/f", item)]).await;
    let this = snapshot.clone();
    let reading = snapshot
        .reader()
        .blocking(move |opener| this.read_small(opener, b"/f", usize::MAX));
    assert!(reading.await.unwrap() == Some(expected));
    assert!(counts.largest_fetch.load(Relaxed) <= REGION_BYTES + PART_BYTES_PER_FETCH);
    // The node, the first segment's patches, and those of the second in four groups.
    assert_eq!(counts.requests.load(Relaxed), 6);
}
