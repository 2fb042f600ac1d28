//! Parses the header and table of contents of an archive in the custom format of `pg_dump`.
//!
//! An archive is a header, a table of contents, and one block for each entry that has data.

#[cfg(test)]
pub(crate) mod testing;

use std::{
    io::{self, ErrorKind, Read},
    ops::Range,
};

/// An integer is a sign byte and four bytes of magnitude. A string is such a length, negative for null, and its bytes.
pub(crate) const INTEGER_LEN: usize = 5;
/// Maximum size of a table of contents.
pub(crate) const CONTENTS_LEN_MAX: usize = 1 << 30;
/// The kinds of block.
pub(crate) const BLOCK_ROWS: u8 = 1;
pub(crate) const BLOCK_LARGE_OBJECTS: u8 = 3;
/// The flag before a known offset of a block.
pub(crate) const OFFSET_IS_SET: u8 = 2;
/// The minor version of the format that PostgreSQL 17 and later write.
pub(crate) const VERSION_RELATION_KIND: u8 = 16;
/// Those of PostgreSQL 13 to 15, and of 16.
const VERSION_OLDEST: u8 = 14;
const VERSION_COMPRESSION_BYTE: u8 = 15;
/// The signature and the major version of the format.
const MAGIC: &[u8] = b"PGDMP\x01";
const FORMAT_CUSTOM: u8 = 1;
/// Number of integers in the archive's creation time.
const TIME_FIELDS: usize = 7;

/// The position of encoded fields in [`Reader::bytes`].
pub(crate) type Span = Range<usize>;

/// The header of an archive.
pub(crate) struct Header {
    pub is_compressed: bool,
    /// Its length, without the number of entries that follows it.
    pub len: usize,
    pub entry_count: u32,
}

/// One object in an archive.
pub(crate) struct Entry {
    /// The position of its first field, which is the ID.
    pub start: usize,
    pub id: u32,
    pub has_data: bool,
    /// The OID of the object's catalog.
    pub class: Span,
    pub oid: Span,
    pub name: Span,
    pub kind: Span,
    pub section: u32,
    pub create: Span,
    pub drop: Span,
    pub schema: Span,
    pub tablespace: Span,
    pub access_method: Span,
    pub owner: Span,
    /// The IDs of the entries that this one depends on.
    pub needs: Vec<u32>,
    /// The list of those IDs, including the null string that ends it.
    pub encoded_needs: Span,
    /// The flag before the offset of its block.
    pub offset_state: u8,
}

/// Reads the start of an archive, and nothing beyond the requested entries.
///
/// Its errors are `InvalidData` for an unknown format, `UnexpectedEof`, `FileTooLarge`, and those of the input.
pub(crate) struct Reader<R> {
    /// What has been read. The caller may clear it between two entries.
    pub bytes: Vec<u8>,
    /// The minor version of the format, once the header has been read.
    pub version: u8,
    pub input: R,
    remaining: usize,
}

impl<R: Read> Reader<R> {
    /// Creates a reader of at most `len_max` bytes.
    pub fn new(input: R, len_max: usize) -> Self {
        Self {
            bytes: Vec::new(),
            version: 0,
            input,
            remaining: len_max,
        }
    }

    /// Reads the header. Call this first.
    pub fn header(&mut self) -> io::Result<Header> {
        // The sizes of an integer and of an offset precede the format.
        let Some(&[version, _revision, 4, 8, FORMAT_CUSTOM]) =
            self.take(MAGIC.len() + 5)?.strip_prefix(MAGIC)
        else {
            return Err(ErrorKind::InvalidData.into());
        };
        self.version = version;
        let compression = match version {
            VERSION_OLDEST => self.take(INTEGER_LEN)?,
            VERSION_COMPRESSION_BYTE | VERSION_RELATION_KIND => self.take(1)?,
            _ => return Err(ErrorKind::InvalidData.into()),
        };
        let is_compressed = compression.iter().any(|byte| *byte != 0);
        self.take(TIME_FIELDS * INTEGER_LEN)?;
        let _database_and_versions = (self.string()?, self.string()?, self.string()?);
        let len = self.bytes.len();
        Ok(Header {
            is_compressed,
            len,
            entry_count: self.integer()?,
        })
    }

    /// Reads the next entry.
    pub fn entry(&mut self) -> io::Result<Entry> {
        let start = self.bytes.len();
        let (id, has_data) = (self.integer()?, self.integer()? != 0);
        let (class, oid) = (self.string()?, self.string()?);
        let (name, kind, section) = (self.string()?, self.string()?, self.integer()?);
        let (create, drop, _copy) = (self.string()?, self.string()?, self.string()?);
        let (schema, tablespace, access_method) = (self.string()?, self.string()?, self.string()?);
        if self.version >= VERSION_RELATION_KIND {
            self.integer()?;
        }
        let (owner, _has_oids) = (self.string()?, self.string()?);
        let (needs_start, mut needs) = (self.bytes.len(), Vec::new());
        loop {
            let need = self.string()?;
            let Some(need) = self.number(&need) else { break };
            needs.push(need);
        }
        let encoded_needs = needs_start..self.bytes.len();
        let offset_state = self.take(1 + size_of::<u64>())?[0];
        Ok(Entry {
            start,
            id,
            has_data,
            class,
            oid,
            name,
            kind,
            section,
            create,
            drop,
            schema,
            tablespace,
            access_method,
            owner,
            needs,
            encoded_needs,
            offset_state,
        })
    }

    /// The content of a string. That of a null string is empty.
    pub fn text(&self, string: &Span) -> &[u8] {
        &self.bytes[string.start + INTEGER_LEN..string.end]
    }

    /// The value of a string of digits.
    pub fn number(&self, string: &Span) -> Option<u32> {
        str::from_utf8(self.text(string)).ok()?.parse().ok()
    }

    fn take(&mut self, len: usize) -> io::Result<&[u8]> {
        self.remaining = self.remaining.checked_sub(len).ok_or(ErrorKind::FileTooLarge)?;
        let start = self.bytes.len();
        if (&mut self.input).take(len as u64).read_to_end(&mut self.bytes)? < len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(&self.bytes[start..])
    }

    /// Reads an integer. A negative one, which is the length of a null string, is read as 0.
    fn integer(&mut self) -> io::Result<u32> {
        Ok(match *self.take(INTEGER_LEN)? {
            [0, a, b, c, d] => u32::from_le_bytes([a, b, c, d]),
            _ => 0,
        })
    }

    fn string(&mut self) -> io::Result<Span> {
        let start = self.bytes.len();
        let len = self.integer()?;
        self.take(len as usize)?;
        Ok(start..self.bytes.len())
    }
}
