//! Adds up the disk space and the inodes that the planned writes need.

use super::{Surveyor, survey_dir::SurveyDir};
use crate::{
    bounds::REWRITE_MIN,
    files::{leftovers, lookup, metadata::link_key::LinkKey},
    read::wanted::totals,
};
use holdfast_repo::Entry;
use rustix::fs::Stat;

impl Surveyor<'_> {
    /// Records the disk space and the inode that writing `entry` needs, and the space that replacing `existing` frees.
    pub(super) fn record_space(&mut self, dir: &SurveyDir, entry: &Entry, existing: Option<&Stat>) {
        let (_, size) = totals(entry);
        // A replaced file frees its blocks unless a hard link outside the snapshot keeps them.
        let allocated = |stat: &Stat| u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512);
        let old_bytes = existing
            .filter(|existing| existing.st_nlink == 1 || LinkKey::of(entry).is_some())
            .map_or(0, allocated);
        let link_count = entry
            .attributes
            .as_ref()
            .and_then(|attrs| attrs.hard_link)
            .map_or(1, |link| link.names.max(1));
        self.result.inodes += u64::from(link_count == 1 && existing.is_none());
        // The snapshot does not record how much of a sparse file is allocated.
        let new_bytes = if entry.is_sparse {
            old_bytes.min(size)
        } else {
            let block = self.block_sizes.get(&dir.device).copied().unwrap_or(1);
            size.checked_next_multiple_of(block).unwrap_or(size) / link_count
        };
        // An interrupted restore may have left part of a large file, whose space is already allocated.
        let partial = dir.fd().filter(|_| size > REWRITE_MIN).and_then(|fd| {
            let temporary_names = dir.leftovers.get_or_init(|| leftovers::list_temporary(fd));
            lookup::stat(fd, leftovers::find_partial(temporary_names, &entry.name)?)
        });
        let new_bytes = new_bytes.saturating_sub(partial.as_ref().map_or(0, allocated));
        let space = self.spaces.entry(dir.device).or_default();
        space.written = space.written.saturating_add(new_bytes);
        space.freed = space.freed.saturating_add(old_bytes / link_count);
        if let Some(existing) = existing {
            let path = || dir.path.path_of(&entry.name);
            let large = &mut self.result.large;
            large.record_replaced(existing, entry, path);
        }
    }
}
