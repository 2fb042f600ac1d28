//! Adds the rows of tables to an archive in the custom format of `pg_dump`.
//!
//! The added entries and blocks equal those that `pg_dump` writes, except for their IDs and their place, which is after
//! all other data.

use crate::{
    DumpError, Result,
    toc::{BLOCK_ROWS, INTEGER_LEN, OFFSET_IS_SET, Reader, VERSION_RELATION_KIND},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead, Cursor, Read},
    ops::Range,
};

const NULL_TEXT: [u8; INTEGER_LEN] = [1, 1, 0, 0, 0];
const SECTION_DATA: u32 = 3;
const SECTION_POST_DATA: u32 = 4;
/// The line that follows the rows of a table. `COPY` doubles the backslashes of values, so no row equals it.
const END_OF_ROWS: &[u8] = b"\\.\n";
/// Maximum size of a table of contents, which is held in memory.
const CONTENTS_LEN_MAX: usize = 32 << 20;
/// A longer row is written in several pieces.
const PIECE_LEN_MAX: u64 = 1 << 20;
/// The amount of a block that is prepared at a time.
const BATCH_LEN: usize = 64 << 10;

/// The header and table of contents of an archive.
pub(super) struct Contents {
    bytes: Vec<u8>,
    version: u8,
    /// The position of the number of entries, and that number.
    count: (usize, u32),
    /// The position of the first entry that must follow all data.
    post_data: usize,
    /// The highest ID that an entry has or refers to.
    last_id: u32,
    /// The added entries, each without the offset of its block.
    added: Vec<Vec<u8>>,
    /// The tables that have a definition but no rows, by OID.
    tables: BTreeMap<u32, Table>,
}

/// The ID of a table's definition, and the positions of its encoded fields.
struct Table {
    id: u32,
    oid_and_name: Range<usize>,
    schema: Range<usize>,
    owner: Range<usize>,
}

impl Contents {
    /// Reads up to the first block.
    pub fn read(input: &mut dyn Read) -> Result<Self> {
        let mut reader = Reader::new(input, CONTENTS_LEN_MAX);
        let header = reader.header().map_err(read_error)?;
        let (mut tables, mut with_rows) = (BTreeMap::new(), BTreeSet::new());
        let (mut post_data, mut last_id) = (None, 0_u32);
        for _ in 0..header.entry_count {
            let entry = reader.entry().map_err(read_error)?;
            let oid = reader.number(&entry.oid).ok_or_else(unknown_format)?;
            if entry.section == SECTION_POST_DATA {
                post_data.get_or_insert(entry.start);
            }
            if entry.has_data && post_data.is_some() {
                return Err(unknown_format());
            }
            last_id = entry.needs.iter().copied().fold(last_id.max(entry.id), u32::max);
            let kind = reader.text(&entry.kind);
            if kind == b"TABLE" {
                let table = Table {
                    id: entry.id,
                    oid_and_name: entry.oid.start..entry.name.end,
                    schema: entry.schema,
                    owner: entry.owner,
                };
                tables.insert(oid, table);
            } else if kind == b"TABLE DATA" {
                with_rows.insert(oid);
            }
        }
        tables.retain(|oid, _| !with_rows.contains(oid));
        Ok(Self {
            post_data: post_data.unwrap_or(reader.bytes.len()),
            bytes: reader.bytes,
            version: reader.version,
            count: (header.len, header.entry_count),
            last_id,
            added: Vec::new(),
            tables,
        })
    }

    /// Adds an entry for the rows of a table, and returns its ID. `copy` is the statement that loads them. Returns
    /// `None` unless the archive has the table's definition and lacks its rows.
    pub fn add(&mut self, oid: u32, copy: &[u8]) -> Option<u32> {
        let table = self.tables.remove(&oid)?;
        self.last_id += 1;
        let has_relation_kind = self.version >= VERSION_RELATION_KIND;
        let fields: [&[u8]; 17] = [
            &integer(self.last_id),
            &integer(1), // It has data.
            &text(b"0"), // The catalog.
            &self.bytes[table.oid_and_name],
            &text(b"TABLE DATA"),
            &integer(SECTION_DATA),
            &NULL_TEXT, // The definition.
            &NULL_TEXT, // The DROP statement.
            &text(copy),
            &self.bytes[table.schema],
            &NULL_TEXT, // The tablespace.
            &NULL_TEXT, // The access method.
            &integer(0)[..INTEGER_LEN * usize::from(has_relation_kind)],
            &self.bytes[table.owner],
            &text(b"false"), // Whether it has OIDs.
            &text(table.id.to_string().as_bytes()),
            &NULL_TEXT, // The end of the dependencies.
        ];
        self.added.push(fields.concat());
        Some(self.last_id)
    }

    /// Returns the start of the archive. `sizes` has the total size of the original blocks, and then that of each added
    /// block. With their offsets, a parallel `pg_restore` need not search for them, and starts with the largest.
    pub fn finish(self, sizes: &[u64]) -> Vec<u8> {
        let added_len: usize = self
            .added
            .iter()
            .map(|entry| entry.len() + 1 + size_of::<u64>())
            .sum();
        let (mut bytes, mut entries) = (self.bytes, Vec::new());
        let mut offset = (bytes.len() + added_len) as u64;
        for (entry, preceding) in self.added.iter().zip(sizes) {
            offset += preceding;
            entries.extend_from_slice(entry);
            entries.push(OFFSET_IS_SET);
            entries.extend(offset.to_le_bytes());
        }
        let (position, count) = self.count;
        bytes[position..position + INTEGER_LEN].copy_from_slice(&integer(count + self.added.len() as u32));
        bytes.splice(self.post_data..self.post_data, entries);
        bytes
    }
}

/// Converts the output of `COPY`, followed by the line `\.`, to a block. It fails if that line is missing.
///
/// Each row has its own length, as in `pg_dump`, so that a changed row does not change the bytes around it.
pub(super) struct Block<R> {
    rows: R,
    batch: Cursor<Vec<u8>>,
    is_within_row: bool,
    is_complete: bool,
}

impl<R: BufRead> Block<R> {
    pub fn new(id: u32, rows: R) -> Self {
        Self {
            rows,
            batch: Cursor::new([&[BLOCK_ROWS][..], &integer(id)].concat()),
            is_within_row: false,
            is_complete: false,
        }
    }

    fn refill(&mut self) -> io::Result<()> {
        self.batch.set_position(0);
        let batch = self.batch.get_mut();
        batch.clear();
        while batch.len() < BATCH_LEN && !self.is_complete {
            batch.extend_from_slice(&[0; INTEGER_LEN]);
            let start = batch.len();
            let mut len = (&mut self.rows).take(PIECE_LEN_MAX).read_until(b'\n', batch)?;
            if len == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.is_complete = !self.is_within_row && batch[start..] == *END_OF_ROWS;
            self.is_within_row = batch.last() != Some(&b'\n');
            if self.is_complete {
                // `pg_dump` writes two empty lines, and then an empty piece.
                batch.extend_from_slice(b"\n\n");
                len += 2;
                batch.extend_from_slice(&integer(0));
            }
            batch[start - INTEGER_LEN..start].copy_from_slice(&integer(len as u32));
        }
        Ok(())
    }
}

impl<R: BufRead> Read for Block<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.batch.position() == self.batch.get_ref().len() as u64 {
            self.refill()?;
        }
        self.batch.read(buffer)
    }
}

fn integer(value: u32) -> [u8; INTEGER_LEN] {
    let [a, b, c, d] = value.to_le_bytes();
    [0, a, b, c, d]
}

fn text(bytes: &[u8]) -> Vec<u8> {
    [&integer(bytes.len() as u32)[..], bytes].concat()
}

fn read_error(error: io::Error) -> DumpError {
    match error.kind() {
        io::ErrorKind::InvalidData => unknown_format(),
        io::ErrorKind::FileTooLarge => {
            DumpError::unsupported(format!("the definitions exceed {} MiB", CONTENTS_LEN_MAX >> 20))
        }
        _ => error.into(),
    }
}

fn unknown_format() -> DumpError {
    DumpError::unsupported("the archive format of this version of pg_dump is not supported")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(rows: &[u8]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        Block::new(7, rows).read_to_end(&mut bytes).map(|_| bytes)
    }

    #[test]
    fn only_a_complete_line_ends_a_block() {
        let expected = [
            &[1][..],
            &integer(7),
            &text(b"\\\\.\n"),
            &text(b"\\.\n\n\n"),
            &integer(0),
        ];
        assert_eq!(block(b"\\\\.\n\\.\nnext\n").unwrap(), expected.concat());
        // The last piece of this row equals the final line.
        let long = [&vec![b'x'; PIECE_LEN_MAX as usize - 1][..], b"\\\\.\n"].concat();
        for rows in [&b""[..], b"1\n", b"1\n\\.", &long] {
            assert!(block(rows).is_err());
        }
    }
}
