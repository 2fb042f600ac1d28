//! Chooses the journal pages that an export includes.

use holdfast_core::{SnapshotId, StreamPosition, StreamRange, UnixMillis};
use holdfast_job::wal::Lsn;
use holdfast_postgres::{Inheritance, RECORD_PREFIX, SegmentSize, WalFile};
use std::collections::BTreeSet;

/// The point in a journal at which the replay after a snapshot starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayStart {
    /// PostgreSQL's WAL from this position, on any timeline.
    Wal(Lsn, SegmentSize),
    /// A stream from this position, and all later streams.
    Stream(StreamPosition),
}

/// A file in a journal's listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedFile {
    pub name: String,
    pub page: SnapshotId,
    /// When the file was archived.
    pub kept_at: UnixMillis,
    /// When the source last wrote to it; 0 if unknown.
    pub written_at: UnixMillis,
}

/// The part of a journal that is exported.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct JournalSelection {
    pub pages: BTreeSet<SnapshotId>,
    /// Whether the selection extends to the end of the journal, so that it includes the stream tail.
    pub reaches_end: bool,
}

impl ReplayStart {
    fn needs(self, name: &str) -> bool {
        match (self, StreamRange::from_entry_name(name)) {
            // A segment is rebuilt from a stream only if its header is there.
            (Self::Wal(lsn, size), Some(range)) => {
                range.stream.is_timeline() && range.end >= lsn.0 - u64::from(size.offset_at(lsn))
            }
            (Self::Wal(lsn, size), None) => match WalFile::parse(name, size) {
                Ok(WalFile::Segment(segment) | WalFile::Partial(segment)) => {
                    segment.number() >= size.number_at(lsn)
                }
                Ok(WalFile::History(_)) => true,
                Ok(WalFile::Backup { .. }) | Err(_) => name.starts_with(RECORD_PREFIX),
            },
            (Self::Stream(start), Some(range)) => (range.stream, range.end) >= (start.stream, start.offset),
            (Self::Stream(_), None) => false,
        }
    }
}

impl JournalSelection {
    /// Whether it extends to the WAL that the next generation has replaced.
    pub fn reaches_fork(&self, files: &[ListedFile], inheritance: Inheritance, size: SegmentSize) -> bool {
        let is_wal = |name: &str| {
            StreamRange::from_entry_name(name).is_some()
                || matches!(
                    WalFile::parse(name, size),
                    Ok(WalFile::Segment(_) | WalFile::Partial(_))
                )
        };
        let mut selected = files.iter().filter(|file| self.pages.contains(&file.page));
        self.reaches_end || selected.any(|file| is_wal(&file.name) && !inheritance.includes(&file.name, size))
    }

    /// Selects the pages for a replay from any of `starts` up to the time `until`, or to the end of the journal.
    ///
    /// The journal is cut by arrival, so the export has what the journal had at one moment. That moment is when
    /// everything up to `until` had arrived, and also the next file, which holds the rest of that time's changes.
    pub fn new(files: &[ListedFile], starts: &[ReplayStart], until: Option<UnixMillis>) -> Self {
        let is_needed = |file: &&ListedFile| starts.iter().any(|start| start.needs(&file.name));
        let needed: Vec<_> = files.iter().filter(is_needed).collect();
        let cut = until.and_then(|until| {
            // The history and the record of a timeline hold no changes.
            let changes = needed
                .iter()
                .filter(|file| !file.name.ends_with(".history") && !file.name.starts_with(RECORD_PREFIX));
            let next = changes
                .map(|file| file.written_at)
                .filter(|at| *at > until)
                .min()?;
            let earlier = needed.iter().filter(|file| file.written_at <= next);
            earlier.map(|file| file.kept_at).max()
        });
        let arrived = needed
            .iter()
            .filter(|file| cut.is_none_or(|cut| file.kept_at <= cut));
        Self {
            pages: arrived.map(|file| file.page).collect(),
            reaches_end: cut.is_none(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::StreamId;

    /// Each file is in its own page, whose ID is the file's index.
    fn select(files: &[(String, u64, u64)], start: ReplayStart, until: Option<u64>) -> (Vec<u8>, bool) {
        let listed = files
            .iter()
            .zip(0..)
            .map(|((name, written_at, kept_at), index)| ListedFile {
                name: name.clone(),
                page: SnapshotId([index; 16]),
                kept_at: *kept_at,
                written_at: *written_at,
            });
        let selection = JournalSelection::new(&listed.collect::<Vec<_>>(), &[start], until);
        let pages = selection.pages.iter().map(|page| page.0[0]);
        (pages.collect(), selection.reaches_end)
    }

    #[test]
    fn wal_starts_with_the_backup_and_covers_the_end_time() {
        let segment = |timeline: u32, number: u32| format!("{timeline:08X}00000000{number:08X}");
        let files = [
            (segment(1, 1), 10, 11),
            ("00000002.history".into(), 12, 13),
            (segment(2, 2), 20, 21),
            // A spool delayed this segment.
            (segment(2, 3), 30, 45),
            (segment(2, 4), 40, 41),
            ("00000003.history".into(), 50, 51),
            (segment(3, 5), 60, 61),
        ];
        let start = ReplayStart::Wal(Lsn((2 << 24) + 40), SegmentSize::new(1 << 24).unwrap());
        assert_eq!(select(&files, start, Some(15)), (vec![1, 2], false));
        assert_eq!(select(&files, start, Some(35)), (vec![1, 2, 3, 4], false));
        assert_eq!(select(&files, start, Some(45)), (vec![1, 2, 3, 4, 5, 6], false));
        assert_eq!(select(&files, start, Some(60)), (vec![1, 2, 3, 4, 5, 6], true));
        assert_eq!(select(&files, start, None), (vec![1, 2, 3, 4, 5, 6], true));
    }

    #[test]
    fn a_stream_starts_at_the_snapshots_position() {
        let (old, new) = (StreamId(1 << 40), StreamId(1 << 41));
        let entry = |stream, start, end, last_time| {
            let range = StreamRange {
                stream,
                start,
                end,
                last_time,
            };
            (range.entry_name(), last_time, last_time + 1)
        };
        let files = [
            entry(old, 0, 100, 10),
            entry(old, 100, 200, 20),
            entry(new, 0, 50, 30),
        ];
        let start = ReplayStart::Stream(StreamPosition {
            stream: old,
            offset: 150,
        });
        assert_eq!(select(&files, start, None), (vec![1, 2], true));
        assert_eq!(select(&files, start, Some(15)), (vec![1], false));
    }
}
