//! Restores the full-page images in WAL records, with every method of `wal_compression`.

use super::body::Reader;
use crate::version::{PAGE_LEN, PgVersion};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compression {
    Pglz,
    Lz4,
    Zstd,
}

/// A page without its unused middle part, the *hole*.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Image<'r> {
    pub(crate) bytes: &'r [u8],
    pub(crate) hole_offset: usize,
    pub(crate) hole_len: usize,
    pub(crate) compression: Option<Compression>,
}

impl Image<'_> {
    /// The method that an image header's flags specify.
    pub(crate) fn compression(flags: u8, version: PgVersion) -> Option<Compression> {
        if version < PgVersion::V15 {
            return (flags & 0x02 != 0).then_some(Compression::Pglz);
        }
        match flags & 0x1c {
            0 => None,
            0x04 => Some(Compression::Pglz),
            0x08 => Some(Compression::Lz4),
            _ => Some(Compression::Zstd),
        }
    }

    /// The whole page; `None` if the image is malformed.
    pub(crate) fn page(&self) -> Option<Vec<u8>> {
        let len = PAGE_LEN.checked_sub(self.hole_len)?;
        let mut page = match self.compression {
            None => self.bytes.to_vec(),
            Some(Compression::Pglz) => decompress_pglz(self.bytes, len)?,
            Some(Compression::Lz4) => {
                let mut page = vec![0; len];
                let written = lz4_flex::block::decompress_into(self.bytes, &mut page).ok()?;
                page.truncate(written);
                page
            }
            Some(Compression::Zstd) => zstd::bulk::decompress(self.bytes, len).ok()?,
        };
        if page.len() != len || self.hole_offset > len {
            return None;
        }
        page.splice(
            self.hole_offset..self.hole_offset,
            std::iter::repeat_n(0, self.hole_len),
        );
        Some(page)
    }
}

/// Decodes PostgreSQL's own LZ format. Each bit of a control byte announces a literal byte or a match. A match has a
/// 12-bit distance and a 4-bit length, whose highest value is extended by another byte.
fn decompress_pglz(input: &[u8], len: usize) -> Option<Vec<u8>> {
    let (mut reader, mut output) = (Reader(input), Vec::with_capacity(len));
    while output.len() < len {
        let control = reader.u8()?;
        for bit in 0..8 {
            if output.len() == len {
                break;
            }
            let first = reader.u8()?;
            if (control >> bit) & 1 == 0 {
                output.push(first);
                continue;
            }
            let distance = (usize::from(first & 0xf0) << 4) | usize::from(reader.u8()?);
            let count = match first & 0x0f {
                0x0f => 18 + usize::from(reader.u8()?),
                short => 3 + usize::from(short),
            };
            let start = output.len().checked_sub(distance)?;
            for index in start..start + count.min(len - output.len()) {
                output.push(*output.get(index)?);
            }
        }
    }
    Some(output)
}
