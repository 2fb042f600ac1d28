//! Downloads many ranges of a snapshot's files with few requests.

use super::Attempt;
use holdfast_repo::{ChunkRef, Segment};
use holdfast_restore::{
    bounds::{BLOB_OVERHEAD, GROUP_BYTES},
    error::check_cancelled,
    read::ranges::{RangeReader, StoredFile},
    restorer::RestoreJob,
};
use std::{fs::File, io::Write as _, ops::Range};

pub(super) struct Download<'d, 'j> {
    pub job: &'d mut RestoreJob<'j>,
    /// Only locates chunks. It would fetch their content one at a time.
    pub locator: RangeReader,
    /// The number of bytes that may still be written.
    pub budget: u64,
}

impl Download<'_, '_> {
    /// Appends the content of the ranges to `out`, in order.
    pub fn append<'f>(
        &mut self,
        ranges: impl Iterator<Item = (&'f StoredFile, Range<u64>)> + Clone,
        out: &File,
    ) -> Attempt<()> {
        for (_, range) in ranges.clone() {
            let left = self.budget.checked_sub(range.end.saturating_sub(range.start));
            self.budget = left.ok_or("the target lacks too much data")?;
        }
        let mut group: Vec<(ChunkRef, Range<usize>)> = Vec::new();
        let mut group_len = 0;
        for (file, mut range) in ranges {
            while !range.is_empty() {
                // Git neither rewrites these files nor leaves holes in them.
                let (start, Segment::Whole(chunk)) = self.locator.segment_at(file, range.start)? else {
                    return Err("a file is not stored as whole chunks".into());
                };
                let end = range.end.min(start + u64::from(chunk.len));
                let is_new = group.last().is_none_or(|(last, _)| *last != chunk);
                group_len += BLOB_OVERHEAD + if is_new { chunk.len as usize } else { 0 };
                group.push((chunk, (range.start - start) as usize..(end - start) as usize));
                range.start = end;
                if group_len >= GROUP_BYTES {
                    self.append_group(&group, out)?;
                    group.clear();
                    group_len = 0;
                }
            }
        }
        self.append_group(&group, out)
    }

    fn append_group(&mut self, group: &[(ChunkRef, Range<usize>)], mut out: &File) -> Attempt<()> {
        check_cancelled(&self.job.options.cancel)?;
        let blobs = self.job.opener.fetch(group.iter().map(|(chunk, _)| chunk.id))?;
        let mut content = Vec::new();
        for parts in group.chunk_by(|(first, _), (second, _)| first == second) {
            let (chunk, _) = &parts[0];
            (self.job.opener).open_data(chunk, blobs.get(&chunk.id), &mut content)?;
            for (_, part) in parts {
                out.write_all(&content[part.clone()])?;
            }
        }
        Ok(())
    }
}
