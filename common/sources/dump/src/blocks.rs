//! Records where each block of an archive starts, so that a restore can read one table without the others.
//!
//! `pg_dump` stores these offsets only if it can seek in its output, which a backup reads through a pipe.

use crate::{
    manifest::BlockOffsets,
    toc::{BLOCK_LARGE_OBJECTS, BLOCK_ROWS, CONTENTS_LEN_MAX, INTEGER_LEN, OFFSET_IS_SET, Reader},
};
use std::{
    fs::File,
    io::{self, BufReader, ErrorKind, Read},
    os::unix::fs::FileExt as _,
    path::Path,
};

/// A block starts with its kind and the ID of its entry.
const BLOCK_START_LEN: usize = 1 + INTEGER_LEN;

/// Passes an archive on unchanged, and records the offsets of its blocks.
pub struct Indexed<R> {
    reader: Reader<R>,
    /// How much of the parsed header or entry has been passed on.
    passed: usize,
    stage: Stage,
}

enum Stage {
    Header,
    /// This many entries of the table of contents remain.
    Entries(u32),
    Blocks(Scanner),
    /// The archive has an unknown format.
    Unknown,
}

impl<R: Read> Indexed<R> {
    /// Reads a complete archive.
    pub fn new(input: R) -> Self {
        Self {
            reader: Reader::new(input, CONTENTS_LEN_MAX),
            passed: 0,
            stage: Stage::Header,
        }
    }

    /// Reads an archive from its first block.
    pub fn after_contents(input: R) -> Self {
        Self {
            stage: Stage::Blocks(Scanner::default()),
            ..Self::new(input)
        }
    }

    /// The offsets of the blocks that were read. There are none if the format is unknown.
    pub fn into_offsets(self) -> BlockOffsets {
        match self.stage {
            Stage::Blocks(scanner) => scanner.offsets,
            _ => BlockOffsets::new(),
        }
    }

    /// Parses the header or the next entry, unless the blocks have begun.
    fn parse_contents(&mut self) -> io::Result<()> {
        self.reader.bytes.clear();
        self.passed = 0;
        let remaining = match self.stage {
            Stage::Header => self.reader.header().map(|header| header.entry_count),
            Stage::Entries(count) => self.reader.entry().map(|_| count - 1),
            Stage::Blocks(_) | Stage::Unknown => return Ok(()),
        };
        self.stage = match remaining {
            Ok(0) => Stage::Blocks(Scanner::default()),
            Ok(count) => Stage::Entries(count),
            Err(error) => match error.kind() {
                ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::FileTooLarge => Stage::Unknown,
                _ => return Err(error),
            },
        };
        Ok(())
    }
}

impl<R: Read> Read for Indexed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.passed == self.reader.bytes.len() {
            self.parse_contents()?;
        }
        let mut parsed = &self.reader.bytes[self.passed..];
        if !parsed.is_empty() {
            let len = parsed.read(buffer)?;
            self.passed += len;
            return Ok(len);
        }
        let len = self.reader.input.read(buffer)?;
        if let Stage::Blocks(scanner) = &mut self.stage
            && scanner.push(&buffer[..len]).is_none()
        {
            self.stage = Stage::Unknown;
        }
        Ok(len)
    }
}

/// Follows the blocks. Their content consists of pieces with a length each, up to an empty piece.
#[derive(Default)]
struct Scanner {
    offsets: BlockOffsets,
    position: u64,
    /// The number of content bytes before the next field.
    content_len: usize,
    next: Field,
    /// The bytes of that field so far.
    field: Vec<u8>,
}

#[derive(Clone, Copy, Default)]
enum Field {
    #[default]
    BlockStart,
    RowsLen,
    /// The OID of a large object, or 0 after the last one.
    Oid,
    ObjectLen,
}

impl Scanner {
    /// Returns `None` if the format is unknown.
    fn push(&mut self, mut bytes: &[u8]) -> Option<()> {
        while !bytes.is_empty() {
            let field_len = match self.next {
                Field::BlockStart => BLOCK_START_LEN,
                _ => INTEGER_LEN,
            };
            let start = self.content_len.min(bytes.len());
            let end = (start + field_len - self.field.len()).min(bytes.len());
            self.field.extend_from_slice(&bytes[start..end]);
            self.content_len -= start;
            self.position += end as u64;
            bytes = &bytes[end..];
            if self.field.len() == field_len {
                self.next = self.finish_field()?;
                self.field.clear();
            }
        }
        Some(())
    }

    /// Interprets a complete field, and returns the next one.
    fn finish_field(&mut self) -> Option<Field> {
        let value = u32::from_le_bytes(*self.field.last_chunk()?);
        match (self.next, value) {
            (Field::BlockStart, id) => {
                self.offsets.insert(id, self.position - BLOCK_START_LEN as u64);
                match self.field[0] {
                    BLOCK_ROWS => Some(Field::RowsLen),
                    BLOCK_LARGE_OBJECTS => Some(Field::Oid),
                    _ => None,
                }
            }
            (Field::RowsLen | Field::Oid, 0) => Some(Field::BlockStart),
            (Field::Oid, _) => Some(Field::ObjectLen),
            (Field::ObjectLen, 0) => Some(Field::Oid),
            (Field::RowsLen | Field::ObjectLen, len) => {
                self.content_len = len as usize;
                Some(self.next)
            }
        }
    }
}

/// Stores the offsets in an archive's table of contents. A parallel `pg_restore` then starts with the largest tables,
/// and its workers do not read each other's blocks.
pub fn write_offsets(path: &Path, offsets: &BlockOffsets) -> io::Result<()> {
    if offsets.is_empty() {
        return Ok(());
    }
    let file = File::options().read(true).write(true).open(path)?;
    let mut reader = Reader::new(BufReader::new(&file), CONTENTS_LEN_MAX);
    let count = reader.header()?.entry_count;
    let mut contents_len = reader.bytes.len() as u64;
    let mut blocks = Vec::new();
    for _ in 0..count {
        reader.bytes.clear();
        let id = reader.entry()?.id;
        contents_len += reader.bytes.len() as u64;
        blocks.extend(offsets.get(&id).map(|offset| (id, contents_len, *offset)));
    }
    for (id, entry_end, offset) in blocks {
        let offset = contents_len.saturating_add(offset);
        // `pg_restore` trusts a stored offset, and searches for a block that has none.
        let mut start = [0; BLOCK_START_LEN];
        if file.read_exact_at(&mut start, offset).is_ok() && start.ends_with(&id.to_le_bytes()) {
            let field = [&[OFFSET_IS_SET][..], &offset.to_le_bytes()].concat();
            file.write_all_at(&field, entry_end - field.len() as u64)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toc::testing::{Object, block, contents, integer, text};

    /// Reads at most `step` bytes at a time, and checks that they are unchanged.
    fn index(archive: &[u8], step: usize) -> BlockOffsets {
        let mut indexed = Indexed::new(archive);
        let mut passed = Vec::new();
        while indexed
            .by_ref()
            .take(step as u64)
            .read_to_end(&mut passed)
            .unwrap()
            > 0
        {}
        assert_eq!(passed, archive);
        indexed.into_offsets()
    }

    #[test]
    fn offsets_of_rows_and_large_objects_do_not_depend_on_the_size_of_reads() {
        let start = contents(&[Object::new(1, "TABLE", "t", &[]), Object::rows(2, "t", 1)]);
        let rows = block(2, &["a\n", "bc\n"]);
        let object = [integer(70), text("large"), integer(0)].concat();
        let objects = [
            vec![BLOCK_LARGE_OBJECTS],
            integer(3),
            object.repeat(2),
            integer(0),
        ]
        .concat();
        let expected = [(2, 0), (3, rows.len()), (4, rows.len() + objects.len())];
        let expected = BlockOffsets::from(expected.map(|(id, offset)| (id, offset as u64)));
        let archive = [start, rows, objects, block(4, &[])].concat();
        for step in [1, 7, archive.len()] {
            assert_eq!(index(&archive, step), expected);
        }
    }

    #[test]
    fn truncated_and_altered_archives_are_passed_on_in_bounded_memory() {
        const BUFFER_MAX: usize = 64 << 10;
        let start = contents(&[Object::new(1, "TABLE", "t", &[]), Object::rows(2, "t", 1)]);
        let objects = [vec![BLOCK_LARGE_OBJECTS], integer(3), integer(70), text("large")].concat();
        let archive = [start, block(2, &["a\n", "bc\n"]), objects, integer(0).repeat(2)].concat();
        let mut state = 110_u32;
        for at in 0..archive.len() {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let altered = [0, 1, 0x3f, 0xff, state.to_be_bytes()[0]].map(|byte| {
                let mut altered = archive.clone();
                altered[at] = byte;
                altered
            });
            for input in altered.iter().map(Vec::as_slice).chain([&archive[..at]]) {
                assert_eq!(index(input, 3), index(input, archive.len()));
                let mut indexed = Indexed::new(input);
                io::copy(&mut indexed, &mut io::sink()).unwrap();
                assert!(indexed.reader.bytes.capacity() <= BUFFER_MAX);
                assert!(indexed.into_offsets().len() <= input.len() / BLOCK_START_LEN);
            }
        }
    }

    #[test]
    fn an_unknown_format_is_passed_on_without_offsets() {
        let start = contents(&[Object::rows(2, "t", 1)]);
        let unknown_block = [start.clone(), block(2, &[]), vec![9; 20]].concat();
        for archive in [
            &b""[..],
            b"not an archive of pg_dump",
            &start[..start.len() - 1],
            &unknown_block,
        ] {
            assert!(index(archive, 64).is_empty());
        }
    }
}
