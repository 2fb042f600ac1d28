//! Round trips of random content through the whole pipeline: chunk, seal, pack, verify, parse, open.

use crate::{
    random::{Random, cases},
    samples::{VAULT, keys},
};
use holdfast_core::{ChunkId, PackId, limits};
use holdfast_repo::{
    Chunker, Kind, Opener, PackDirectory, PackEntry, PackWriter, Sealer,
    pack::{TRAILER_LEN, Trailer, pack_vault},
};
use std::collections::HashMap;

struct Pack {
    id: PackId,
    bytes: Vec<u8>,
}

/// Splits `content` into fixed-size or content-defined chunks, chosen at random, and returns their lengths.
fn chunk_lengths(random: &mut Random, chunker: &Chunker, content: &[u8]) -> Vec<usize> {
    if random.one_in(3) {
        return content.chunks(limits::SEGMENT_LEN).map(<[u8]>::len).collect();
    }
    let mut lens = Vec::new();
    let mut rest = content;
    while !rest.is_empty() {
        lens.push(chunker.cut(rest));
        rest = &rest[lens[lens.len() - 1]..];
    }
    lens
}

/// Reads a pack's directory as a remote reader does: first the trailer, then the directory that it locates.
fn read_directory(pack: &Pack) -> PackDirectory {
    let total = pack.bytes.len();
    let trailer = Trailer::decode(&pack.bytes[total - TRAILER_LEN..], total as u64).unwrap();
    assert_eq!(trailer.id, pack.id);
    let start = trailer.directory_offset as usize;
    let bytes = &pack.bytes[start..start + trailer.directory_len as usize];
    PackDirectory::decode(bytes, trailer.directory_offset).unwrap()
}

fn blob<'a>(pack: &'a Pack, entry: &PackEntry) -> &'a [u8] {
    &pack.bytes[entry.offset as usize..][..entry.len as usize]
}

fn round_trip(random: &mut Random) {
    let len = match random.below(4) {
        0 => random.below(3),
        1 => random.below(5000),
        2 => random.below(1 << 20),
        _ => random.below(9 << 20),
    };
    let content = random.content(len);
    let keys = keys();
    let mut sealer = Sealer::new(keys.clone(), 1 + random.below(4) as i32).unwrap();
    let lens = chunk_lengths(random, &Chunker::new(keys.gear_key()), &content);
    assert_eq!(lens.iter().sum::<usize>(), content.len());

    let mut packs = Vec::new();
    let mut writer = PackWriter::new(VAULT, Vec::new());
    let mut ids = Vec::new();
    let mut rest = &content[..];
    for len in lens {
        let (chunk, tail) = rest.split_at(len);
        rest = tail;
        let id = keys.data_id(chunk);
        ids.push(id);
        writer.push(&sealer.seal_data(id, chunk).unwrap());
        if writer.is_full() || random.one_in(5) {
            let (id, bytes) = std::mem::replace(&mut writer, PackWriter::new(VAULT, Vec::new())).finish();
            packs.push(Pack { id, bytes });
        }
    }
    let (id, bytes) = writer.finish();
    packs.push(Pack { id, bytes });
    assert_eq!(read_back(&packs, &ids), content);

    // Repacking needs no keys and preserves the content.
    let mut merged = PackWriter::new(VAULT, Vec::new());
    for pack in &packs {
        for entry in read_directory(pack).entries {
            merged.push_verbatim(blob(pack, &entry)).unwrap();
        }
    }
    let (id, bytes) = merged.finish();
    assert_eq!(read_back(&[Pack { id, bytes }], &ids), content);
}

fn read_back(packs: &[Pack], ids: &[ChunkId]) -> Vec<u8> {
    let mut blobs = HashMap::new();
    for pack in packs {
        let listed = read_directory(pack);
        assert_eq!(
            PackDirectory::verify(&pack.bytes, pack.id, VAULT).unwrap(),
            listed
        );
        assert_eq!(PackDirectory::salvage(&pack.bytes), listed);
        assert_eq!(pack_vault(&pack.bytes).unwrap(), VAULT);
        for entry in listed.entries {
            blobs.insert(entry.id, blob(pack, &entry));
        }
    }
    let mut opener = Opener::new(keys()).unwrap();
    let (mut content, mut chunk) = (Vec::new(), Vec::new());
    for id in ids {
        let header = opener.open(*id, blobs[id], &mut chunk).unwrap();
        assert_eq!(header.kind, Kind::Data);
        content.extend_from_slice(&chunk);
    }
    content
}

#[test]
fn random_content_round_trips() {
    cases("random_content_round_trips", 40, 1000, round_trip);
}
