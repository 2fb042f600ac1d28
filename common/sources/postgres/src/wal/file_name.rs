//! Parses the names of the files that PostgreSQL passes to `archive_command`.

use crate::{
    error::{PgError, invalid_text},
    segment::{NAME_LEN, Segment, SegmentSize, hex_8},
};
use holdfast_job::wal::TimelineId;
use std::fmt;

/// A file that PostgreSQL archives. Any other file passed to the archiver is a mistake and is rejected.
///
/// Source: the documentation, "Continuous Archiving", and names found in archives of real servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WalFile {
    /// A complete segment.
    Segment(Segment),
    /// The last segment of a timeline that ended mid-segment: `.partial`.
    Partial(Segment),
    /// A timeline history file: `.history`.
    History(TimelineId),
    /// A backup history file, named after the segment and offset at which the backup began.
    Backup {
        /// The segment in which the backup began.
        segment: Segment,
        /// The byte offset within that segment.
        offset: u32,
    },
}

impl WalFile {
    /// Parses a file name without its directory.
    ///
    /// # Errors
    /// `NotOne` for a name that a server with this segment size would never archive.
    pub fn parse(name: &str, size: SegmentSize) -> Result<Self, PgError> {
        let bad = |why| invalid_text("the name of a file to archive", name, why);
        if let Some(timeline) = name.strip_suffix(".history") {
            return hex_8(timeline.as_bytes())
                .and_then(TimelineId::new)
                .map(Self::History)
                .ok_or_else(|| bad("a timeline must have 8 digits from 0-9 and A-F, and must not be 0"));
        }
        let (segment, rest) = name
            .split_at_checked(NAME_LEN)
            .ok_or_else(|| bad("it is not a segment, .partial, .history or .backup file"))?;
        let segment = Segment::parse(segment, size)?;
        if rest.is_empty() {
            return Ok(Self::Segment(segment));
        }
        if rest == ".partial" {
            return Ok(Self::Partial(segment));
        }
        let offset = rest
            .strip_prefix('.')
            .and_then(|rest| rest.strip_suffix(".backup"))
            .and_then(|offset| hex_8(offset.as_bytes()))
            .ok_or_else(|| bad("it is not a segment, .partial, .history or .backup file"))?;
        if offset >= size.bytes() {
            return Err(bad("its offset is beyond the segment"));
        }
        Ok(Self::Backup { segment, offset })
    }

    /// Returns the file's timeline.
    pub const fn timeline(&self) -> TimelineId {
        match self {
            Self::Segment(segment) | Self::Partial(segment) | Self::Backup { segment, .. } => {
                segment.timeline()
            }
            Self::History(timeline) => *timeline,
        }
    }

    /// Returns the maximum file size in bytes. Segments, including `.partial` ones, have exactly this size.
    pub const fn len_max(&self) -> usize {
        match self {
            Self::Segment(segment) | Self::Partial(segment) => segment.size().bytes() as usize,
            Self::History(_) => holdfast_core::limits::PG_HISTORY_MAX,
            Self::Backup { .. } => holdfast_core::limits::PG_BACKUP_LABEL_MAX,
        }
    }
}

impl fmt::Display for WalFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(segment) => segment.fmt(f),
            Self::Partial(segment) => write!(f, "{segment}.partial"),
            Self::History(timeline) => write!(f, "{:08X}.history", timeline.get()),
            Self::Backup { segment, offset } => write!(f, "{segment}.{offset:08X}.backup"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::wal::Lsn;
    use proptest::prelude::*;

    const SIZE: SegmentSize = SegmentSize::MIN;

    proptest! {
        #[test]
        fn each_kind_round_trips(timeline in 1..=u32::MAX, lsn: u64) {
            let timeline = TimelineId::new(timeline).unwrap();
            let segment = SIZE.segment_at(timeline, Lsn(lsn));
            let offset = SIZE.offset_at(Lsn(lsn));
            for file in [
                WalFile::Segment(segment),
                WalFile::Partial(segment),
                WalFile::History(timeline),
                WalFile::Backup { segment, offset },
            ] {
                prop_assert_eq!(WalFile::parse(&file.to_string(), SIZE).unwrap(), file);
                prop_assert_eq!(file.timeline(), timeline);
            }
        }

        #[test]
        fn a_mutated_name_is_rejected_or_round_trips(
            at in any::<proptest::sample::Index>(), with in any::<char>(), kind in 0..4_usize,
        ) {
            let names = [
                "00000001000000000000000A",
                "00000001000000000000000A.partial",
                "0000000A.history",
                "00000001000000000000000A.00000028.backup",
            ];
            let mut chars: Vec<char> = names[kind].chars().collect();
            let at = at.index(chars.len());
            chars[at] = with;
            let name: String = chars.into_iter().collect();
            if let Ok(file) = WalFile::parse(&name, SIZE) {
                prop_assert_eq!(file.to_string(), name);
            }
        }

        #[test]
        fn any_name_is_read_without_panic(name: String) {
            let _ = WalFile::parse(&name, SIZE);
        }
    }

    #[test]
    fn other_files_in_pg_wal_are_rejected() {
        for name in [
            "",
            "archive_status",
            "xlogtemp.123",
            "RECOVERYXLOG",
            "RECOVERYHISTORY",
            "00000001000000000000000A.ready",
            "00000001000000000000000A.partial.gz",
            "00000001000000000000000A.PARTIAL",
            "00000001000000000000000A.28.backup",
            "00000001000000000000000A.00100000.backup",
            "00000001000000000000000A.00000028.backup.done",
            "00000000.history",
            "0000000a.history",
            "2.history",
            ".history",
            "../00000002.history",
            "pg_wal/00000001000000000000000A",
            "00000001000000000000000A\n",
        ] {
            assert!(WalFile::parse(name, SIZE).is_err(), "{name:?}");
        }
    }
}
