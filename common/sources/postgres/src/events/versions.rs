//! Remembers which row versions transactions added and removed, in bounded memory.

use super::{blocks::Blocks, heap};
use crate::wal::body::{Body, Reader};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of changes that are kept of one transaction in one file.
const CHANGES_MAX: usize = 100_000;
/// Maximum number of entries in [`Versions`].
const VERSIONS_MAX: usize = 500_000;
/// The offset of `old_infobits_set` in `xl_heap_update`, and its flag `XLHL_KEYS_UPDATED`.
const INFOBITS_AT: usize = 6;
const KEYS_UPDATED: u8 = 0x10;

/// The block and the line pointer of a row version.
pub(super) type Place = (u32, u16);

/// The file number, the block and the line pointer of a row version.
pub type Version = (u32, u32, u16);

/// The insertion, update or deletion of one row.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct RowChange {
    /// The WAL position.
    pub(super) at: u64,
    pub(super) old: Option<Place>,
    pub(super) new: Option<Place>,
}

/// What the record of an update shows besides its [`RowChange`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Update {
    /// The `xmin` of the new version.
    pub(super) xid: u32,
    /// Also set if another unique column changed, or if the row was locked `FOR UPDATE`.
    pub(super) may_change_key: bool,
}

/// What a transaction wrote to one file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Written {
    pub(super) blocks: Blocks,
    changes: Vec<RowChange>,
    /// With their WAL positions.
    #[serde(default)]
    pub(super) updates: Vec<(u64, Update)>,
    is_incomplete: bool,
}

impl Written {
    /// Adds the heap record at a position. Without an operation, it is a `MULTI_INSERT`.
    pub(super) fn add_record(&mut self, at: u64, xid: u32, operation: Option<u8>, body: &Body<'_>) {
        self.add(changes_in(at, operation, body).as_deref());
        if !self.is_incomplete && matches!(operation, Some(heap::UPDATE | heap::HOT_UPDATE)) {
            let infobits = body.main.get(INFOBITS_AT).copied().unwrap_or(KEYS_UPDATED);
            let may_change_key = operation == Some(heap::UPDATE) && infobits & KEYS_UPDATED != 0;
            self.updates.push((at, Update { xid, may_change_key }));
        }
    }

    /// `None` stands for unknown changes.
    pub(super) fn add(&mut self, changes: Option<&[RowChange]>) {
        match changes.filter(|new| !self.is_incomplete && self.changes.len() + new.len() <= CHANGES_MAX) {
            Some(new) => self.changes.extend(new),
            None => (self.changes, self.updates, self.is_incomplete) = (Vec::new(), Vec::new(), true),
        }
    }

    /// The memory that the changes occupy, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.changes.capacity() * size_of::<RowChange>()
            + self.updates.capacity() * size_of::<(u64, Update)>()
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.blocks.merge(&other.blocks);
        self.add((!other.is_incomplete).then_some(&other.changes));
        if !self.is_incomplete {
            self.updates.extend_from_slice(&other.updates);
        }
    }

    /// The changes in the order in which they were made, if they are known.
    pub(super) fn in_order(&self) -> Option<Vec<RowChange>> {
        let mut changes = self.changes.clone();
        changes.sort_by_key(|change| change.at);
        (!self.is_incomplete).then_some(changes)
    }
}

/// The version that a deletion or an update removes.
pub(super) fn old_place(operation: u8, body: &Body<'_>) -> Option<Place> {
    let block = body
        .block(1)
        .filter(|_| operation != heap::DELETE)
        .or(body.block(0))?;
    Some((block.number, Reader::at(body.main, 4).u16()?))
}

/// The version that an update writes.
pub(super) fn new_place(body: &Body<'_>) -> Option<Place> {
    Some((body.block(0)?.number, Reader::at(body.main, 12).u16()?))
}

/// The changes of the heap record at a position. Without an operation, it is a `MULTI_INSERT`.
fn changes_in(at: u64, operation: Option<u8>, body: &Body<'_>) -> Option<Vec<RowChange>> {
    let (block, number_at) = (body.block(0)?, |offset| Reader::at(body.main, offset).u16());
    let change = |old, new| RowChange { at, old, new };
    let added = |line| change(None, Some((block.number, line)));
    match operation {
        Some(heap::INSERT) => Some(vec![added(number_at(0)?)]),
        Some(heap::DELETE) => Some(vec![change(Some(old_place(heap::DELETE, body)?), None)]),
        Some(update) => Some(vec![change(
            Some(old_place(update, body)?),
            Some(new_place(body)?),
        )]),
        None if block.is_new => Some((1..=number_at(2)?).map(added).collect()),
        None => (0..number_at(2)?)
            .map(|index| number_at(4 + 2 * usize::from(index)).map(added))
            .collect(),
    }
}

/// The net effect of some transactions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Versions {
    /// The versions that existed before the transactions, and that they deleted or replaced.
    pub removed: BTreeSet<Version>,
    /// The versions that they wrote, and did not remove again.
    pub added: BTreeSet<Version>,
}

impl Versions {
    /// The effect of one transaction on these files; `None` if it is not known.
    pub(super) fn of<'w>(files: impl Iterator<Item = (u32, Option<&'w Written>)>) -> Option<Self> {
        let mut sums = BTreeMap::<_, i32>::new();
        for (file, written) in files {
            for change in &written
                .filter(|written| !written.is_incomplete && sums.len() < VERSIONS_MAX)?
                .changes
            {
                for (place, sign) in [(change.old, -1), (change.new, 1)] {
                    if let Some((block, line)) = place {
                        *sums.entry((file, block, line)).or_default() += sign;
                    }
                }
            }
        }
        let with_sign = |sign| {
            sums.iter()
                .filter(|(_, sum)| sum.signum() == sign)
                .map(|(place, _)| *place)
                .collect()
        };
        Some(Self {
            removed: with_sign(-1),
            added: with_sign(1),
        })
    }

    /// Adds later transactions. They may reuse the place of a removed version.
    pub(super) fn append(&mut self, later: Self) {
        self.removed.extend(
            later
                .removed
                .into_iter()
                .filter(|place| !self.added.remove(place)),
        );
        self.added.extend(later.added);
    }

    /// Whether these transactions changed a row that `earlier` wrote.
    pub(super) fn builds_on(&self, earlier: &Self) -> bool {
        !self.removed.is_disjoint(&earlier.added)
    }

    pub(super) fn len(&self) -> usize {
        self.removed.len() + self.added.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() > VERSIONS_MAX
    }
}
