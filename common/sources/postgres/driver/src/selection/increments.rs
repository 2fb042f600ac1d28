//! Determines which pages of a cluster a backup reads, and which ones it compares with the parent snapshot.
//!
//! An *increment* reads only the pages that the WAL names. A backup that follows increments and reads whole files
//! *audits* them: a page whose LSN precedes the parent's start has not changed since, so the parent must have the same
//! LSN for it. Hint bits do not change a page's LSN unless they are logged, and therefore cause no false alarm.

use holdfast_core::limits::SEGMENT_LEN;
use holdfast_postgres::{
    ChangedPages, Fork, Layout, Lsn, PAGE_LEN, PAGES_PER_MASK, PageCheck, Place, RelationFile, RelationId,
    page_lsn,
};
use std::{
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering},
    },
};

/// Maximum number of stored segments that an audit fetches. It needs many only if hint bits changed in a cluster without
/// data checksums, or if signatures were lost.
const AUDITED_SEGMENTS_MAX: u32 = 4096;

const _: () = assert!(PAGES_PER_MASK as usize * PAGE_LEN == SEGMENT_LEN);

/// How much of a cluster one backup reads. By default, it reads every changed file.
#[derive(Debug, Default)]
pub struct ReadPlan {
    /// The pages that changed since the parent snapshot started, if the backup is an increment.
    pub changes: Option<ChangedPages>,
    /// Whether files are read even if their metadata is unchanged.
    pub reads_unchanged_files: bool,
    /// Set if the parent snapshot is an increment, and this backup is not.
    pub audit: Option<Audit>,
    /// Collects the OIDs of the databases in which the backup finds unlogged relations.
    pub unlogged_databases: parking_lot::Mutex<std::collections::BTreeSet<u32>>,
}

impl ReadPlan {
    /// Records the database of a file if that shows an unlogged relation.
    pub fn see(&self, layout: &Layout, place: Place, path: &[u8]) {
        if let Some(database) = layout.database_of_init_fork(place, path) {
            self.unlogged_databases.lock().insert(database);
        }
    }
}

/// The search for a page that increments have missed.
#[derive(Debug)]
pub struct Audit {
    check: PageCheck,
    /// The start positions of the last full read and of the parent snapshot.
    period: (Lsn, Lsn),
    fetched_segments: AtomicU32,
    missed_page: OnceLock<String>,
}

impl Audit {
    /// Audits the increments between the start positions of a full read and of the parent snapshot.
    pub fn new(check: PageCheck, full_read: Lsn, parent: Lsn) -> Self {
        Self {
            check,
            period: (full_read, parent),
            fetched_segments: AtomicU32::new(0),
            missed_page: OnceLock::new(),
        }
    }

    /// Describes the first missed page that was found.
    pub fn missed_page(&self) -> Option<&str> {
        self.missed_page.get().map(String::as_str)
    }

    /// Whether the page was last changed in the period that the increments should have covered. A damaged page is
    /// reported separately, and its LSN means nothing.
    pub(crate) fn covers(&self, page: &[u8; PAGE_LEN], block: u32) -> bool {
        let lsn = page_lsn(page);
        self.period.0 < lsn && lsn < self.period.1 && self.check.fault(page, block).is_none()
    }

    /// Returns whether another stored segment should be fetched, and counts it.
    pub(crate) fn may_fetch(&self) -> bool {
        self.missed_page.get().is_none()
            && self.fetched_segments.fetch_add(1, Ordering::Relaxed) < AUDITED_SEGMENTS_MAX
    }

    /// Compares a page that the audit [covers](Self::covers) with its version in the parent snapshot.
    pub(crate) fn compare(&self, file: &str, block: u32, page: &[u8; PAGE_LEN], stored: &[u8; PAGE_LEN]) {
        let (lsn, stored_lsn) = (page_lsn(page), page_lsn(stored));
        if stored_lsn < lsn {
            let text = format!("block {block} of {file} changed at {lsn}, but was stored as of {stored_lsn}");
            let _ = self.missed_page.set(text);
        }
    }
}

/// A file of a main fork. Only those are fully logged; the other forks are small, and are always read entirely.
#[derive(Debug)]
pub(crate) struct MainFork<'r> {
    pub plan: &'r ReadPlan,
    relation: RelationId,
    /// The index of the mask for the file's first segment, and the number of segments in a full file.
    first_mask: u32,
    masks_per_file: u32,
}

impl<'r> MainFork<'r> {
    /// Returns `None` unless `file`, which is at `path`, is part of a main fork.
    pub(super) fn new(
        plan: &'r ReadPlan,
        path: &Path,
        file: RelationFile,
        blocks_per_file: u32,
    ) -> Option<Self> {
        let masks_per_file = blocks_per_file / PAGES_PER_MASK;
        if file.fork != Fork::Main || masks_per_file == 0 || !blocks_per_file.is_multiple_of(PAGES_PER_MASK) {
            return None;
        }
        let database = match path.parent()?.file_name()?.to_str()? {
            "global" => 0,
            name => name.parse().ok()?,
        };
        Some(Self {
            plan,
            relation: RelationId {
                database,
                number: file.relation,
            },
            first_mask: file.first_block(blocks_per_file)? / PAGES_PER_MASK,
            masks_per_file,
        })
    }

    /// Whether the backup is an increment, and the WAL names a page of this file.
    pub fn has_changes(&self) -> bool {
        let masks = self.first_mask..=self.first_mask + (self.masks_per_file - 1);
        (self.plan.changes.as_ref()).is_some_and(|changes| changes.has_changes(self.relation, masks))
    }

    /// Returns one bit for each page of the segment at `offset`, which is set if the page must be read.
    pub fn changed(&self, offset: u64) -> u128 {
        match (&self.plan.changes, self.mask_index(offset)) {
            (Some(changes), Some(index)) => changes.mask(self.relation, index),
            _ => u128::MAX,
        }
    }

    /// Returns the block number, within the fork, of the segment at `offset`.
    pub fn first_block(&self, offset: u64) -> Option<u32> {
        self.mask_index(offset)?.checked_mul(PAGES_PER_MASK)
    }

    fn mask_index(&self, offset: u64) -> Option<u32> {
        let index = u32::try_from(offset / SEGMENT_LEN as u64).ok()?;
        (index < self.masks_per_file).then(|| self.first_mask + index)
    }
}
