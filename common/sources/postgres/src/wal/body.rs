//! Decodes the block references and the main data of a WAL record, and the records that end transactions.

use super::image::Image;
use crate::version::{PAGE_LEN, PgVersion};
use serde::{Deserialize, Serialize};

/// The bits of a heap or transaction record's type that select the operation.
pub(crate) const OPERATION_MASK: u8 = 0x70;
pub(crate) const COMMIT: u8 = 0x00;
pub(crate) const ABORT: u8 = 0x20;
pub(crate) const COMMIT_PREPARED: u8 = 0x30;
pub(crate) const ABORT_PREPARED: u8 = 0x40;

const HEADER_LEN: usize = 24;
const BLOCK_ID_MAX: u8 = 32;

/// The identity of a relation's file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct FileId {
    /// Zero for a relation that all databases share.
    pub(crate) database: u32,
    pub(crate) number: u32,
    pub(crate) tablespace: u32,
}

/// A page that a record changes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Block<'r> {
    pub(crate) id: u8,
    pub(crate) file: FileId,
    pub(crate) is_main_fork: bool,
    pub(crate) number: u32,
    /// Whether the record starts from an empty page.
    pub(crate) is_new: bool,
    /// The page after the change.
    pub(crate) image: Option<Image<'r>>,
    pub(crate) data: &'r [u8],
}

/// The parts of a record that follow its header.
#[derive(Debug)]
pub(crate) struct Body<'r> {
    pub(crate) blocks: Vec<Block<'r>>,
    /// The main data, as far as it was captured.
    pub(crate) main: &'r [u8],
}

impl<'r> Body<'r> {
    /// Decodes a record, including its header. Only the end of the main data may be missing.
    pub(crate) fn parse(record: &'r [u8], version: PgVersion) -> Option<Self> {
        let total_len = Reader(record).u32()? as usize;
        let mut reader = Reader(record.get(HEADER_LEN..)?);
        let (mut blocks, mut lengths) = (Vec::<Block<'r>>::new(), [(0, 0); BLOCK_ID_MAX as usize + 1]);
        // The headers end where only the announced payload remains.
        let mut payload_len = 0;
        while record.len() - reader.0.len() + payload_len < total_len {
            match reader.u8()? {
                // The length of the main data, in its short or long form, is the last header.
                255 => {
                    reader.u8()?;
                    break;
                }
                254 => {
                    reader.u32()?;
                    break;
                }
                // The replication origin, and the ID of the top-level transaction.
                253 => _ = reader.u16()?,
                252 => _ = reader.u32()?,
                id if id <= BLOCK_ID_MAX && blocks.last().is_none_or(|last| last.id < id) => {
                    let previous = blocks.last().map(|block| block.file);
                    let (block, image_len, data_len) = block_header(&mut reader, id, previous, version)?;
                    lengths[blocks.len()] = (image_len, data_len);
                    payload_len += image_len + data_len;
                    blocks.push(block);
                }
                _ => return None,
            }
        }
        for (block, (image_len, data_len)) in blocks.iter_mut().zip(lengths) {
            if let Some(image) = &mut block.image {
                image.bytes = reader.take(image_len)?;
            }
            block.data = reader.take(data_len)?;
        }
        Some(Self {
            blocks,
            main: reader.0,
        })
    }

    pub(crate) fn block(&self, id: u8) -> Option<&Block<'r>> {
        self.blocks.iter().find(|block| block.id == id)
    }
}

/// Returns a block without its payload, and the lengths of its image and its data.
fn block_header<'r>(
    reader: &mut Reader<'r>,
    id: u8,
    previous: Option<FileId>,
    version: PgVersion,
) -> Option<(Block<'r>, usize, usize)> {
    const HAS_IMAGE: u8 = 0x10;
    const WILL_INIT: u8 = 0x40;
    const SAME_FILE: u8 = 0x80;
    let (flags, data_len) = (reader.u8()?, usize::from(reader.u16()?));
    let (mut image, mut image_len) = (None, 0);
    if flags & HAS_IMAGE != 0 {
        image_len = usize::from(reader.u16()?);
        let (hole_offset, info) = (usize::from(reader.u16()?), reader.u8()?);
        let compression = Image::compression(info, version);
        let hole_len = match (info & 1 != 0, compression) {
            (false, _) => 0,
            (true, Some(_)) => usize::from(reader.u16()?),
            (true, None) => PAGE_LEN.checked_sub(image_len)?,
        };
        image = Some(Image {
            bytes: &[],
            hole_offset,
            hole_len,
            compression,
        });
    }
    let file = if flags & SAME_FILE == 0 {
        reader.file()?
    } else {
        previous?
    };
    let block = Block {
        id,
        file,
        is_main_fork: flags & 0x0f == 0,
        number: reader.u32()?,
        is_new: flags & WILL_INIT != 0,
        image,
        data: &[],
    };
    Some((block, image_len, data_len))
}

/// The main data of a commit or abort record.
#[derive(Debug, Default)]
pub(crate) struct TransactionEnd {
    /// The ID of a prepared transaction. Its record is written by another session.
    pub(crate) prepared_xid: Option<u32>,
    /// The subtransactions that were not rolled back earlier.
    pub(crate) children: Vec<u32>,
    /// The files that are deleted with this record.
    pub(crate) deleted_files: Vec<FileId>,
}

impl TransactionEnd {
    pub(crate) fn parse(info: u8, main: &[u8], version: PgVersion) -> Option<Self> {
        const HAS_FLAGS: u8 = 0x80;
        const DATABASE: u32 = 1;
        const CHILDREN: u32 = 1 << 1;
        const FILES: u32 = 1 << 2;
        const INVALIDATIONS: u32 = 1 << 3;
        const PREPARED: u32 = 1 << 4;
        const STATISTICS: u32 = 1 << 8;
        let mut reader = Reader(main.get(8..)?);
        let flags = if info & HAS_FLAGS == 0 { 0 } else { reader.u32()? };
        if flags & DATABASE != 0 {
            reader.take(8)?;
        }
        let mut array = |flag: u32, item_len: usize| {
            let count = if flags & flag == 0 { 0 } else { reader.u32()? };
            let items = reader.take((count as usize).checked_mul(item_len)?)?;
            Some(items.chunks_exact(item_len).map(Reader))
        };
        let mut end = Self {
            children: array(CHILDREN, 4)?.filter_map(|mut item| item.u32()).collect(),
            deleted_files: array(FILES, 12)?.filter_map(|mut item| item.file()).collect(),
            prepared_xid: None,
        };
        if flags & PREPARED != 0 {
            _ = array(STATISTICS, if version >= PgVersion::V18 { 16 } else { 12 })?;
            _ = array(INVALIDATIONS, 16)?;
            end.prepared_xid = Some(reader.u32()?);
        }
        Some(end)
    }
}

/// Reads little-endian fields from the front of a slice.
#[derive(Debug)]
pub(crate) struct Reader<'r>(pub(crate) &'r [u8]);

impl<'r> Reader<'r> {
    pub(crate) fn at(bytes: &'r [u8], offset: usize) -> Self {
        Self(bytes.get(offset..).unwrap_or_default())
    }

    pub(crate) fn take(&mut self, len: usize) -> Option<&'r [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.take(1)?.first().copied()
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.take(2)?.first_chunk().copied().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take(4)?.first_chunk().copied().map(u32::from_le_bytes)
    }

    pub(crate) fn file(&mut self) -> Option<FileId> {
        Some(FileId {
            tablespace: self.u32()?,
            database: self.u32()?,
            number: self.u32()?,
        })
    }
}
