//! Reads only the changed pages of a relation file, or checks during a full read that earlier increments missed none.

use super::{
    cutter::{Cutter, read_into},
    patch::{blocks_within, indexes},
    piece::cached_signature,
};
use crate::selection::paged::{ChecksumResult, PagedFile};
use holdfast_core::{Result, limits::SEGMENT_LEN};
use holdfast_repo::delta::{BLOCK_LEN, Signature, chaining_value};
use rustix::fs::{Advice, fadvise};
use std::os::fd::OwnedFd;

/// Maximum number of separate reads in one segment. Beyond it, reading the whole segment is about as fast.
const READS_MAX: u32 = 8;

/// Reads one relation file for an increment.
pub(super) struct ChangedPageReader<'r> {
    relation: &'r dyn PagedFile,
    fd: &'r OwnedFd,
    /// Whether the previous segment had to be read entirely.
    follows_whole_segment: bool,
}

impl<'r> ChangedPageReader<'r> {
    /// Returns `None` if the file must be read entirely. `is_modified` is whether its modification time differs from
    /// that in the parent snapshot; the WAL must then name at least one of its pages.
    pub fn new(relation: &'r dyn PagedFile, fd: &'r OwnedFd, is_modified: bool) -> Option<Self> {
        relation.has_known_changes(is_modified).then_some(Self {
            relation,
            fd,
            follows_whole_segment: false,
        })
    }

    /// Stores the next segment of a file of `size` bytes from its changed pages. Returns `false` if the caller must read
    /// the whole segment instead.
    pub fn patch_segment(
        &mut self,
        cutter: &mut Cutter<'_>,
        size: u64,
        checksums: &mut ChecksumResult,
    ) -> Result<bool> {
        let is_patched = self.try_patch(cutter, size, checksums)?;
        if !is_patched {
            self.allow_read_ahead(self.follows_whole_segment);
        }
        self.follows_whole_segment = !is_patched;
        Ok(is_patched)
    }

    fn try_patch(&self, cutter: &mut Cutter<'_>, size: u64, checksums: &mut ChecksumResult) -> Result<bool> {
        let len = (size - cutter.offset).min(SEGMENT_LEN as u64) as usize;
        let changed = self.relation.changed(cutter.offset) & blocks_within(len);
        // The first page of each run of changed pages.
        let starts = changed & !(changed << 1);
        if starts.count_ones() > READS_MAX {
            return Ok(false);
        }
        let Some(patch) = cutter.prepare_patch(len, changed)? else {
            return Ok(false);
        };
        let mut pages = Vec::new();
        if changed != 0 {
            self.allow_read_ahead(false);
            for start in indexes(starts) {
                let offset = cutter.offset + (start * BLOCK_LEN) as u64;
                let (mut run, run_len) = (
                    Vec::new(),
                    (changed >> start).trailing_ones() as usize * BLOCK_LEN,
                );
                // The file has been truncated since it was opened.
                if read_into(cutter.shared, self.fd, offset, &mut run, run_len)? {
                    return Ok(false);
                }
                self.relation.check(self.fd, offset, &mut run, checksums)?;
                pages.append(&mut run);
            }
        }
        cutter.apply_patch(patch, pages)?;
        Ok(true)
    }

    /// Read-ahead after each changed page would read much of the file. An error only costs time.
    fn allow_read_ahead(&self, is_allowed: bool) {
        let advice = if is_allowed {
            Advice::Normal
        } else {
            Advice::Random
        };
        let _ = fadvise(self.fd, 0, None, advice);
    }
}

/// Compares the next segment, whose content is `bytes`, with the parent snapshot if the backup has an audit. Only pages
/// whose hash has changed are fetched.
pub(super) fn audit_segment(cutter: &mut Cutter<'_>, relation: &dyn PagedFile, bytes: &[u8]) -> Result<()> {
    let shared = cutter.shared;
    let (pages, _) = bytes.as_chunks::<BLOCK_LEN>();
    let covered = relation.audited(cutter.offset, pages);
    if covered == 0 {
        return Ok(());
    }
    let Some(old) = cutter.old_segment()? else {
        return Ok(());
    };
    let hashes = match cached_signature(shared, &old) {
        Some(Signature::Aligned(hashes)) => hashes,
        _ if old.segment.hash() == Some(shared.settings.keys.data_id(bytes)) => return Ok(()),
        _ => Vec::new(),
    };
    let differs = |index: &usize| {
        let hash = chaining_value(&shared.settings.keys, index * BLOCK_LEN, &pages[*index]);
        hashes.get(*index) != Some(&hash)
    };
    let candidates = (indexes(covered).filter(differs)).fold(0_u128, |all, index| all | (1_u128 << index));
    let candidates = candidates & blocks_within(old.segment.len() as usize);
    if candidates == 0 || !relation.may_fetch() {
        return Ok(());
    }
    match cutter.load_blocks(&old, candidates) {
        Ok(stored) => {
            for (index, stored) in indexes(candidates).zip(stored.as_chunks::<BLOCK_LEN>().0) {
                relation.compare(cutter.offset, index, &pages[index], stored);
            }
        }
        // A damaged parent snapshot must not prevent a new one.
        Err(error) => {
            tracing::warn!(%error, "cannot compare pages with the previous snapshot")
        }
    }
    Ok(())
}
