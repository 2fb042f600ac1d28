//! Reads the table of contents of an archive in the custom format of `pg_dump`.
//!
//! `pg_restore --list` omits the statements, and a script does not show reliably where each object starts.

use crate::{DumpError, Result};

/// The signature and the major version of the format.
const MAGIC: &[u8] = b"PGDMP\x01";
/// Minor versions of the format: that of PostgreSQL 13 to 15, of 16, and of 17 and later.
const VERSION_OLDEST: u8 = 14;
const VERSION_COMPRESSION_BYTE: u8 = 15;
const VERSION_RELATION_KIND: u8 = 16;
/// The format number of custom archives.
const FORMAT_CUSTOM: u8 = 1;
/// Number of integers in the archive's creation time.
const TIME_FIELDS: usize = 7;
const SECTION_PRE_DATA: u32 = 2;

/// One object in an archive.
#[derive(Default)]
pub(super) struct Entry {
    pub id: u32,
    /// The OID of the object's catalog, or 0.
    pub class: u32,
    pub oid: u32,
    pub name: String,
    pub kind: String,
    pub is_pre_data: bool,
    pub create: String,
    pub drop: String,
    pub schema: String,
    pub tablespace: String,
    pub access_method: String,
    pub owner: String,
    /// The IDs of the entries that this one depends on.
    pub needs: Vec<u32>,
}

/// Returns the entries in the order in which they can be created.
pub(super) fn entries(archive: &[u8]) -> Result<Vec<Entry>> {
    parse(archive).ok_or_else(|| {
        DumpError::unsupported("the archive format of this version of pg_dump is not supported")
    })
}

fn parse(archive: &[u8]) -> Option<Vec<Entry>> {
    let mut input = Input(archive.strip_prefix(MAGIC)?);
    let &[version, _revision, 4, offset_len, FORMAT_CUSTOM] = input.take(5)? else {
        return None;
    };
    if !(VERSION_OLDEST..=VERSION_RELATION_KIND).contains(&version) {
        return None;
    }
    let compression_len = if version >= VERSION_COMPRESSION_BYTE {
        1
    } else {
        Input::INTEGER_LEN
    };
    input.take(compression_len + TIME_FIELDS * Input::INTEGER_LEN)?;
    let _database_and_versions = (input.text()?, input.text()?, input.text()?);
    let mut entries = Vec::new();
    for _ in 0..input.integer()? {
        let (id, _has_data) = (input.integer()?, input.integer()?);
        let mut entry = Entry {
            id,
            class: input.text()?.parse().ok()?,
            oid: input.text()?.parse().ok()?,
            name: input.text()?,
            kind: input.text()?,
            is_pre_data: input.integer()? == SECTION_PRE_DATA,
            create: input.text()?,
            drop: input.text()?,
            ..Entry::default()
        };
        let _copy_statement = input.text()?;
        (entry.schema, entry.tablespace, entry.access_method) = (input.text()?, input.text()?, input.text()?);
        if version >= VERSION_RELATION_KIND {
            input.integer()?;
        }
        entry.owner = input.text()?;
        let _has_oids = input.text()?;
        // A null string ends the list.
        while let Ok(need) = input.text()?.parse() {
            entry.needs.push(need);
        }
        let _data_offset = input.take(1 + usize::from(offset_len))?;
        entries.push(entry);
    }
    Some(entries)
}

/// The unread part of an archive.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    /// A sign byte and four bytes of magnitude.
    const INTEGER_LEN: usize = 5;

    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    /// Reads an integer. A negative one, which is the length of a null string, is read as 0.
    fn integer(&mut self) -> Option<u32> {
        let (&sign, magnitude) = self.take(Self::INTEGER_LEN)?.split_first()?;
        let magnitude = u32::from_le_bytes(magnitude.try_into().ok()?);
        Some(if sign == 0 { magnitude } else { 0 })
    }

    fn text(&mut self) -> Option<String> {
        let len = usize::try_from(self.integer()?).ok()?;
        String::from_utf8(self.take(len)?.to_vec()).ok()
    }
}
