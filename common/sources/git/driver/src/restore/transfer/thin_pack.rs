//! Builds a *thin pack* from some entries of a Git pack. Its deltas name their bases by ID, and the bases may be
//! outside it. The formats are described in gitformat-pack(5).
//!
//! Only the headers of entries are parsed. `git index-pack` resolves the deltas and computes the objects' IDs.

use super::{Attempt, lines};
use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write as _},
    ops::Range,
    os::unix::fs::FileExt as _,
};

/// The types of delta entries, as bits of the header's first byte.
const OFFSET_DELTA: u8 = 0x60;
const ID_DELTA: u8 = 0x70;
const TYPE_MASK: u8 = 0x70;
/// Enough for a 64-bit size and a SHA-256 ID.
const HEADER_LEN_MAX: u64 = 48;

struct Entry {
    /// The encoded type and size, as they are written to the thin pack.
    header: Vec<u8>,
    base: Option<Base>,
    /// The position of the compressed data among the downloaded entries.
    data: Range<u64>,
}

enum Base {
    Offset(u64),
    Id(String),
}

/// The offsets and IDs in the output of `git show-index`, ordered by ID.
pub(super) fn objects(index: &File) -> io::Result<impl Iterator<Item = (u64, String)>> {
    Ok(lines(index)?.map_while(|line| {
        let mut fields = line.split(' ');
        Some((fields.next()?.parse().ok()?, fields.next()?.to_owned()))
    }))
}

/// Writes a thin pack to `out`, and returns the IDs of all delta bases. `ranges` has the start and end of each entry in
/// the original pack, and `downloaded` has their concatenated content. `id_len` is in bytes.
pub(super) fn write(
    index: &File,
    ranges: &BTreeMap<u64, u64>,
    mut downloaded: File,
    id_len: usize,
    mut out: &File,
) -> Attempt<Vec<String>> {
    let mut entries = Vec::new();
    let mut ids_by_offset = HashMap::new();
    let mut position = 0;
    for (start, end) in ranges {
        let len = end.saturating_sub(*start);
        let mut bytes = vec![0; len.min(HEADER_LEN_MAX) as usize];
        downloaded.read_exact_at(&mut bytes, position)?;
        let entry = parse(&bytes, *start, position..position + len, id_len).ok_or("a pack is invalid")?;
        if let Some(Base::Offset(offset)) = entry.base {
            ids_by_offset.insert(offset, String::new());
        }
        entries.push(entry);
        position += len;
    }
    for (offset, id) in objects(index)? {
        ids_by_offset.entry(offset).and_modify(|unknown| *unknown = id);
    }

    out.write_all(b"PACK\0\0\0\x02")?;
    out.write_all(&u32::try_from(entries.len())?.to_be_bytes())?;
    let mut bases = Vec::new();
    for entry in entries {
        out.write_all(&entry.header)?;
        if let Some(base) = entry.base {
            let id = match base {
                Base::Offset(offset) => ids_by_offset[&offset].clone(),
                Base::Id(id) => id,
            };
            out.write_all(&hex::decode(&id)?)?;
            bases.push(id);
        }
        downloaded.seek(SeekFrom::Start(entry.data.start))?;
        let mut data = (&downloaded).take(entry.data.end - entry.data.start);
        io::copy(&mut data, &mut out)?;
    }
    append_checksum(out, id_len)?;
    Ok(bases)
}

/// Parses the first bytes of an entry. `offset` is its start in the original pack, and `place` is its position among
/// the downloaded entries.
fn parse(bytes: &[u8], offset: u64, place: Range<u64>, id_len: usize) -> Option<Entry> {
    let number_len = |bytes: &[u8]| Some(bytes.iter().position(|byte| byte & 0x80 == 0)? + 1);
    let (header, rest) = bytes.split_at(number_len(bytes)?);
    let mut header = header.to_vec();
    let (base, base_len) = match header[0] & TYPE_MASK {
        OFFSET_DELTA => {
            header[0] |= ID_DELTA;
            let digits = &rest[..number_len(rest)?];
            // Every digit except the last is stored as one less than its value.
            let sum = digits.iter().try_fold(0_u64, |sum, digit| {
                sum.checked_mul(0x80)?.checked_add(u64::from(digit & 0x7f) + 1)
            })?;
            (Some(Base::Offset(offset.checked_sub(sum - 1)?)), digits.len())
        }
        ID_DELTA => (Some(Base::Id(hex::encode(rest.get(..id_len)?))), id_len),
        _ => (None, 0),
    };
    let data = place.start + (header.len() + base_len) as u64..place.end;
    Some(Entry { header, base, data })
}

fn append_checksum(mut pack: &File, id_len: usize) -> io::Result<()> {
    let is_sha256 = id_len == SHA256.output_len();
    let mut hash = Context::new(if is_sha256 {
        &SHA256
    } else {
        &SHA1_FOR_LEGACY_USE_ONLY
    });
    pack.rewind()?;
    let mut reader = BufReader::new(pack);
    while !reader.fill_buf()?.is_empty() {
        hash.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    pack.write_all(hash.finish().as_ref())
}
