//! Reads a WAL segment from the archive, where it may be complete or partial, or from the cluster that is being
//! replaced.

use super::old_wal::OldWal;
use crate::restore::WalJournal as _;
use holdfast_core::UnixMillis;
use holdfast_postgres::{Segment, UNARCHIVED_SEGMENTS_MAX, WalFile};
use holdfast_restore::{BlobOpener, RestoreError, Result, read::journal::Journal};
use std::io::{self, Write};

/// All WAL that a recovery can use, except the backup's own.
#[derive(Clone, Copy)]
pub(crate) struct WalSource<'w> {
    pub journal: &'w Journal,
    pub(crate) old_wal: Option<&'w OldWal>,
}

impl WalSource<'_> {
    /// The replaced cluster's WAL, if it provides this segment.
    fn local(&self, segment: Segment) -> Option<&OldWal> {
        self.old_wal.filter(|old| old.continues_archive(segment))
    }

    /// The segment's name in the journal. The complete file is preferred to the `.partial` one.
    fn archived(&self, segment: Segment) -> Option<String> {
        let names = [WalFile::Segment(segment), WalFile::Partial(segment)].map(|file| file.to_string());
        names
            .into_iter()
            .find(|name| self.journal.files().contains_key(name))
    }

    /// Whether the segment is available, possibly as `.partial`.
    pub(super) fn has(&self, segment: Segment) -> bool {
        self.local(segment).is_some() || self.archived(segment).is_some()
    }

    /// When the segment was archived or, for a local segment, last modified.
    pub(super) fn archived_or_modified_at(&self, segment: Segment) -> Option<UnixMillis> {
        match self.local(segment) {
            Some(old) => old.written_at(&[segment].into()).ok()?,
            None => Some(self.journal.files().get(&self.archived(segment)?)?.kept_at),
        }
    }

    /// The time up to which the WAL that ends in `last` has every commit. A stream that is behind the server dates its
    /// segments earlier than the files before them.
    pub(super) fn complete_at(&self, last: Segment) -> Result<Option<UnixMillis>> {
        let numbers = last.number().saturating_sub(UNARCHIVED_SEGMENTS_MAX + 1)..last.number();
        let earlier = numbers.filter_map(|number| Segment::new(last.timeline(), number, last.size()));
        // The recovery reports a damaged segment if it needs it.
        let earlier = earlier.filter_map(|segment| self.written_at(segment).ok()?).max();
        Ok(self.written_at(last)?.map(|at| at.max(earlier.unwrap_or(0))))
    }

    /// When the segment was last written to. After an archiving backlog, that is long before it was archived.
    fn written_at(&self, segment: Segment) -> Result<Option<UnixMillis>> {
        let written_at = match (self.local(segment), self.archived(segment)) {
            (None, Some(name)) => self.journal.written_at(&name)?,
            _ => self.archived_or_modified_at(segment),
        };
        // Stream heartbeats can prove that the server wrote nothing after this segment until `idle_until`, which then
        // counts as the time of the last write. This does not apply if only the streamed beginning of the segment is
        // available.
        let is_unfinished = self
            .journal
            .streamed_file(&WalFile::Partial(segment).to_string())
            .is_some();
        let idle_until = self.journal.added_wal().complete_at(segment);
        if is_unfinished && self.local(segment).is_none() {
            return Ok(written_at);
        }
        Ok(written_at.max(idle_until))
    }

    /// Writes the segment's content to `out`. Writes nothing if the segment is unavailable.
    pub(super) fn write(
        &self,
        opener: &mut BlobOpener,
        segment: Segment,
        out: &mut impl Write,
    ) -> Result<()> {
        if let Some(old) = self.local(segment) {
            io::copy(&mut old.read(segment)?, out)
                .map_err(|source| RestoreError::io("read", segment.to_string(), source))?;
        } else if let Some(name) = self.archived(segment) {
            self.journal.write(opener, &name, out)?;
        }
        Ok(())
    }
}
