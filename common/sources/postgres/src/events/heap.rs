//! Holds the tuples of one system catalog by their physical address, and applies heap records to them.
//!
//! A record identifies the tuple that it deletes or updates only by its address, and may store only the difference
//! between the old and the new tuple. Tuples do not move to another address, so pruning and freezing can be ignored.

use crate::wal::body::{Block, Body, Reader};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(super) const INSERT: u8 = 0x00;
pub(super) const DELETE: u8 = 0x10;
pub(super) const UPDATE: u8 = 0x20;
pub(super) const HOT_UPDATE: u8 = 0x40;
pub(super) const IN_PLACE: u8 = 0x70;
/// An operation of the second heap resource manager. `COPY` uses it.
pub(super) const MULTI_INSERT: u8 = 0x50;

const PAGE_HEADER_LEN: usize = 24;
/// The length of a tuple header without its bitmap of nulls.
const TUPLE_HEADER_LEN: usize = 23;
/// The approximate memory that a tuple needs in addition to its data.
const TUPLE_OVERHEAD: usize = 96;

/// Whether a transaction had ended when a page was copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Status {
    Committed,
    Aborted,
    /// The tuple's flags do not show it. The transaction log does.
    Unknown(u32),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Tuple {
    /// The transactions that inserted and deleted the tuple, as its page image showed them.
    pub(super) inserted: Status,
    pub(super) deleted: Status,
    pub(super) data: Box<[u8]>,
}

/// The data of the tuples that a record replaced and wrote.
#[derive(Debug, Default)]
pub(super) struct Replaced {
    pub(super) old: Option<Box<[u8]>>,
    pub(super) new: Option<Box<[u8]>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Heap {
    /// By block number and line pointer.
    tuples: BTreeMap<(u32, u16), Tuple>,
    memory: usize,
}

impl Heap {
    pub(super) fn tuples(&self) -> impl Iterator<Item = &Tuple> {
        self.tuples.values()
    }

    /// The approximate memory in use, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    /// Replaces the tuples of a block. Malformed tuples are skipped: a backup may contain torn pages, which the WAL
    /// then replaces.
    pub(super) fn set_page(&mut self, block: u32, page: &[u8]) {
        for (_, tuple) in self
            .tuples
            .extract_if((block, 0)..=(block, u16::MAX), |_, _| true)
        {
            self.memory -= tuple.data.len() + TUPLE_OVERHEAD;
        }
        let pointers_end = usize::from(Reader::at(page, 12).u16().unwrap_or(0));
        let mut pointers = Reader(page.get(PAGE_HEADER_LEN..pointers_end).unwrap_or_default());
        // Tuples do not overlap, so a page cannot expand to more than its own size.
        let mut unused = page.len();
        for line in 1.. {
            let Some(pointer) = pointers.u32() else { break };
            let (offset, len) = ((pointer & 0x7fff) as usize, (pointer >> 17) as usize);
            let is_in_use = (pointer >> 15) & 3 == 1;
            if is_in_use
                && len <= unused
                && let Some(tuple) = page.get(offset..offset + len).and_then(parse_tuple)
            {
                unused -= len;
                self.put((block, line), tuple);
            }
        }
    }

    /// Applies a heap operation whose page images have already been set. Returns `None` if the record is malformed or
    /// refers to an unknown tuple.
    pub(super) fn apply(&mut self, operation: u8, body: &Body<'_>) -> Option<Replaced> {
        let block = body.block(0)?;
        let line_at = |offset| Reader::at(body.main, offset).u16();
        let (old, new_line) = match operation {
            INSERT => (None, Some(line_at(0)?)),
            DELETE => (Some((block.number, line_at(4)?)), None),
            UPDATE | HOT_UPDATE => {
                let old_block = body.block(1).unwrap_or(block);
                (Some((old_block.number, line_at(4)?)), Some(line_at(12)?))
            }
            IN_PLACE => (None, Some(line_at(0)?)),
            _ => return Some(Replaced::default()),
        };
        let old = match old {
            Some(address) => Some(self.tuples.get(&address)?.data.clone()),
            None => None,
        };
        let Some(address) = new_line.map(|line| (block.number, line)) else {
            return Some(Replaced { old, new: None });
        };
        if block.image.is_none() {
            let data = match (operation, &old) {
                (IN_PLACE, _) => block.data.into(),
                (_, Some(old)) => logged_tuple(block, *body.main.get(7)?, old)?,
                (_, None) => logged_tuple(block, 0, &[])?,
            };
            let tuple = Tuple {
                inserted: Status::Committed,
                deleted: Status::Aborted,
                data,
            };
            self.put(address, tuple);
        }
        let new = Some(self.tuples.get(&address)?.data.clone());
        Some(Replaced { old, new })
    }

    /// Applies a `MULTI_INSERT` whose page image has already been set. Returns `None` if the record is malformed.
    pub(super) fn insert_many(&mut self, body: &Body<'_>) -> Option<()> {
        let block = body.block(0)?;
        if block.image.is_some() {
            return Some(());
        }
        let (mut main, mut tuples) = (Reader::at(body.main, 2), Reader(block.data));
        for index in 1..=main.u16()? {
            let line = if block.is_new { index } else { main.u16()? };
            // Each tuple starts at an even offset.
            tuples.take((block.data.len() - tuples.0.len()) % 2)?;
            let len = usize::from(tuples.u16()?);
            let header_len = usize::from(*tuples.take(5)?.last()?);
            let data = tuples
                .take(len)?
                .get(header_len.checked_sub(TUPLE_HEADER_LEN)?..)?;
            let tuple = Tuple {
                inserted: Status::Committed,
                deleted: Status::Aborted,
                data: data.into(),
            };
            self.put((block.number, line), tuple);
        }
        Some(())
    }

    /// Removes the tuples of a block whose data is not wanted.
    pub(super) fn retain(&mut self, block: u32, is_wanted: impl Fn(&[u8]) -> bool) {
        let lines = (block, 0)..=(block, u16::MAX);
        for (_, tuple) in self.tuples.extract_if(lines, |_, tuple| !is_wanted(&tuple.data)) {
            self.memory -= tuple.data.len() + TUPLE_OVERHEAD;
        }
    }

    fn put(&mut self, address: (u32, u16), tuple: Tuple) {
        self.memory += tuple.data.len() + TUPLE_OVERHEAD;
        if let Some(replaced) = self.tuples.insert(address, tuple) {
            self.memory -= replaced.data.len() + TUPLE_OVERHEAD;
        }
    }
}

/// The number of rows in a page, if every transaction whose outcome is unknown commits.
pub(super) fn live_rows(page: &[u8]) -> u64 {
    let mut heap = Heap::default();
    heap.set_page(0, page);
    let is_live = |tuple: &&Tuple| tuple.inserted != Status::Aborted && tuple.deleted == Status::Aborted;
    heap.tuples().filter(is_live).count() as u64
}

/// The data of the tuple in an insert or update record. An update's `flags` show whether it omits a prefix and a suffix
/// that it shares with the `old` tuple.
fn logged_tuple(block: &Block<'_>, flags: u8, old: &[u8]) -> Option<Box<[u8]>> {
    let mut reader = Reader(block.data);
    let mut shared = |flag: u8| match flags & flag {
        0 => Some(0),
        _ => reader.u16().map(usize::from),
    };
    let (prefix_len, suffix_len) = (shared(1 << 5)?, shared(1 << 6)?);
    let header_len = usize::from(*reader.take(5)?.last()?);
    reader.take(header_len.checked_sub(TUPLE_HEADER_LEN)?)?;
    let (prefix, suffix) = (old.get(..prefix_len)?, &old[old.len().checked_sub(suffix_len)?..]);
    let data = [prefix, reader.0, suffix].concat();
    (data.len() <= crate::version::PAGE_LEN).then(|| data.into())
}

fn parse_tuple(bytes: &[u8]) -> Option<Tuple> {
    const ONLY_LOCKED: u16 = 0x0080;
    const INSERT_COMMITTED: u16 = 0x0100;
    const INSERT_ABORTED: u16 = 0x0200;
    const DELETE_COMMITTED: u16 = 0x0400;
    const DELETE_ABORTED: u16 = 0x0800;
    const DELETE_IS_MULTIXACT: u16 = 0x1000;
    let mut header = Reader(bytes);
    let (xmin, xmax) = (header.u32()?, header.u32()?);
    header.take(12)?;
    let (flags, header_len) = (header.u16()?, usize::from(header.u8()?));
    // A frozen tuple has both insert flags. The IDs 1 and 2 are permanent.
    let inserted = if flags & INSERT_COMMITTED != 0 || matches!(xmin, 1 | 2) {
        Status::Committed
    } else if flags & INSERT_ABORTED != 0 || xmin == 0 {
        Status::Aborted
    } else {
        Status::Unknown(xmin)
    };
    // The updater in a multixact is not looked up. If it aborted, a name is missing, but none is wrong.
    let deleted = if xmax == 0 || flags & (DELETE_ABORTED | ONLY_LOCKED) != 0 {
        Status::Aborted
    } else if flags & (DELETE_COMMITTED | DELETE_IS_MULTIXACT) != 0 {
        Status::Committed
    } else {
        Status::Unknown(xmax)
    };
    let data = bytes
        .get(header_len..)
        .filter(|_| header_len >= TUPLE_HEADER_LEN)?;
    Some(Tuple {
        inserted,
        deleted,
        data: data.into(),
    })
}
