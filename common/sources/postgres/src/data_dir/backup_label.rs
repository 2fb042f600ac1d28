//! Parses `backup_label`, which tells PostgreSQL where WAL replay of a backup starts. The server returns its text when
//! the backup stops.
//!
//! The text is stored and restored byte for byte, except for the lines of an incremental backup. It is parsed only to
//! check the backup and to find the WAL that it needs. Sources: "Making a Base Backup Using the Low Level API" in the
//! PostgreSQL documentation, and labels from real servers.
//!
//! The `LABEL` value is the only text in the file that a user chooses, and a line break in it could inject another
//! line. An injected line is rejected because it is unknown, duplicated or out of order.

use crate::{
    error::{PgError, check_limit, malformed},
    parse::decimal_u32,
    segment::{Segment, SegmentSize},
};
use holdfast_core::limits::PG_BACKUP_LABEL_MAX;
use holdfast_job::wal::{Lsn, TimelineId};
use std::str::FromStr;

const FORMAT_NAME: &str = "a backup label";

/// How a backup was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupMethod {
    /// By a session that stays open until the backup ends, or over the replication protocol.
    Streamed,
    /// As an exclusive backup (up to PostgreSQL 14), whose session may end. The label is then in the live data
    /// directory.
    Exclusive,
}

/// The backup on which an incremental backup (PostgreSQL 17 and later) is based.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IncrementalFrom {
    /// The start position of the earlier backup.
    pub lsn: Lsn,
    /// The earlier backup's timeline.
    pub timeline: TimelineId,
}

/// A decoded label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupLabel {
    /// Where replay begins.
    pub start: Lsn,
    /// The segment that contains `start`, with its timeline. It is the first segment that the backup needs.
    pub segment: Segment,
    /// The position of the checkpoint record with which the backup started.
    pub checkpoint: Lsn,
    /// How the backup was started.
    pub method: BackupMethod,
    /// Whether it was taken from a standby.
    pub from_standby: bool,
    /// The start time in the server's log time zone, for display only.
    pub start_time: String,
    /// The user-supplied label, for display only. Invalid UTF-8 is replaced.
    pub label: String,
    /// Set for an incremental backup, which cannot be restored without the earlier backup.
    pub incremental: Option<IncrementalFrom>,
}

impl BackupLabel {
    /// Parses a label as the server returned it, for a cluster with the given WAL segment size.
    pub fn parse(bytes: &[u8], size: SegmentSize) -> Result<Self, PgError> {
        check_limit(FORMAT_NAME, bytes.len(), PG_BACKUP_LABEL_MAX)?;
        let lines = Lines::read(bytes)?;
        let (start, segment) = parse_start(lines.required(Key::Start)?, size)?;
        let timeline = parse_timeline(lines.required(Key::Timeline)?)?;
        if !segment.holds(start) || segment.timeline() != timeline {
            return Err(malformed(
                FORMAT_NAME,
                "its file, start position and timeline are inconsistent",
            ));
        }
        let checkpoint = parse_lsn(lines.required(Key::Checkpoint)?)?;
        if checkpoint < start {
            return Err(malformed(FORMAT_NAME, "its checkpoint is before its start"));
        }
        Ok(Self {
            start,
            segment,
            checkpoint,
            method: match lines.required(Key::Method)? {
                "streamed" => BackupMethod::Streamed,
                "pg_start_backup" => BackupMethod::Exclusive,
                _ => return Err(malformed(FORMAT_NAME, "its method is unknown")),
            },
            from_standby: match lines.required(Key::From)? {
                // PostgreSQL 13 and earlier write `master`.
                "primary" | "master" => false,
                "standby" => true,
                _ => {
                    return Err(malformed(
                        FORMAT_NAME,
                        "it comes neither from a primary nor from a standby",
                    ));
                }
            },
            start_time: lines.required(Key::Time)?.to_owned(),
            label: lines.required(Key::Label)?.to_owned(),
            incremental: match (
                lines.get(Key::IncrementalLsn),
                lines.get(Key::IncrementalTimeline),
            ) {
                (None, None) => None,
                (Some(from), Some(timeline)) => Some(IncrementalFrom {
                    lsn: parse_lsn(from)?,
                    timeline: parse_timeline(timeline)?,
                }),
                _ => {
                    return Err(malformed(
                        FORMAT_NAME,
                        "its incremental backup fields are incomplete",
                    ));
                }
            },
        })
    }

    /// Returns the label for an incremental backup whose files have been reconstructed. A server refuses to start with
    /// the original.
    pub fn reconstruct(bytes: &[u8], size: SegmentSize, from: IncrementalFrom) -> Result<Vec<u8>, PgError> {
        if Self::parse(bytes, size)?.incremental != Some(from) {
            return Err(malformed(FORMAT_NAME, "it is not based on the requested backup"));
        }
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');
        let kept = lines.filter(|line| !line.starts_with(b"INCREMENTAL FROM "));
        Ok(kept.flatten().copied().collect())
    }

    /// The timeline that the backup began on.
    pub const fn timeline(&self) -> TimelineId {
        self.segment.timeline()
    }
}

/// The keys of a label's lines, in the order in which the server writes them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Key {
    Start,
    Checkpoint,
    Method,
    From,
    Time,
    Label,
    Timeline,
    IncrementalLsn,
    IncrementalTimeline,
}

impl Key {
    const ALL: [(Self, &'static [u8]); 9] = [
        (Self::Start, b"START WAL LOCATION"),
        (Self::Checkpoint, b"CHECKPOINT LOCATION"),
        (Self::Method, b"BACKUP METHOD"),
        (Self::From, b"BACKUP FROM"),
        (Self::Time, b"START TIME"),
        (Self::Label, b"LABEL"),
        (Self::Timeline, b"START TIMELINE"),
        (Self::IncrementalLsn, b"INCREMENTAL FROM LSN"),
        (Self::IncrementalTimeline, b"INCREMENTAL FROM TLI"),
    ];

    fn find(name: &[u8]) -> Result<Self, PgError> {
        Self::ALL
            .iter()
            .find(|(_, text)| *text == name)
            .map(|(key, _)| *key)
            .ok_or_else(|| malformed(FORMAT_NAME, "it has a line that supported versions do not write"))
    }
}

/// The value of each line, indexed by `Key`. Lines must be in key order, and each may occur only once.
#[derive(Default)]
struct Lines {
    values: [Option<String>; Key::ALL.len()],
}

impl Lines {
    fn read(bytes: &[u8]) -> Result<Self, PgError> {
        let text = bytes
            .strip_suffix(b"\n")
            .ok_or_else(|| malformed(FORMAT_NAME, "its last line is incomplete"))?;
        let mut lines = Self::default();
        let mut last: Option<Key> = None;
        for line in text.split(|byte| *byte == b'\n') {
            let colon = line.windows(2).position(|pair| pair == b": ");
            let (name, value) = colon
                .and_then(|at| Some((line.get(..at)?, line.get(at + 2..)?)))
                .ok_or_else(|| malformed(FORMAT_NAME, "it has a line without a name"))?;
            let key = Key::find(name)?;
            if last.is_some_and(|last| last as usize >= key as usize) {
                return Err(malformed(FORMAT_NAME, "it has a duplicate or misplaced line"));
            }
            last = Some(key);
            if let Some(slot) = lines.values.get_mut(key as usize) {
                *slot = Some(String::from_utf8_lossy(value).into_owned());
            }
        }
        Ok(lines)
    }

    fn get(&self, key: Key) -> Option<&str> {
        self.values.get(key as usize)?.as_deref()
    }

    fn required(&self, key: Key) -> Result<&str, PgError> {
        self.get(key)
            .ok_or_else(|| malformed(FORMAT_NAME, "a required line is missing"))
    }
}

/// Parses a start location such as `0/2000028 (file 000000010000000000000002)`.
fn parse_start(value: &str, size: SegmentSize) -> Result<(Lsn, Segment), PgError> {
    let (position, file) = value
        .strip_suffix(')')
        .and_then(|value| value.split_once(" (file "))
        .ok_or_else(|| malformed(FORMAT_NAME, "its start is not a position and a file"))?;
    Ok((parse_lsn(position)?, Segment::parse(file, size)?))
}

fn parse_lsn(value: &str) -> Result<Lsn, PgError> {
    match Lsn::from_str(value) {
        Ok(lsn) if !lsn.is_zero() => Ok(lsn),
        _ => Err(malformed(FORMAT_NAME, "it has an invalid WAL position")),
    }
}

fn parse_timeline(value: &str) -> Result<TimelineId, PgError> {
    decimal_u32(value.as_bytes())
        .and_then(TimelineId::new)
        .ok_or_else(|| malformed(FORMAT_NAME, "it has an invalid timeline"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TEXT: &str = "START WAL LOCATION: 0/5000028 (file 000000030000000000000005)\n\
        CHECKPOINT LOCATION: 0/5000060\n\
        BACKUP METHOD: streamed\n\
        BACKUP FROM: primary\n\
        START TIME: 2026-11-27 14:00:00 UTC\n\
        LABEL: nightly: all of it\n\
        START TIMELINE: 3\n";

    fn size() -> SegmentSize {
        SegmentSize::new(16 << 20).unwrap()
    }

    fn parse(text: &str) -> Result<BackupLabel, PgError> {
        BackupLabel::parse(text.as_bytes(), size())
    }

    #[test]
    fn a_label_is_parsed() {
        let label = parse(TEXT).unwrap();
        assert_eq!(label.start, Lsn(0x500_0028));
        assert_eq!(label.checkpoint, Lsn(0x500_0060));
        assert_eq!(label.segment.to_string(), "000000030000000000000005");
        assert_eq!(label.timeline().get(), 3);
        assert_eq!(
            (label.method, label.from_standby),
            (BackupMethod::Streamed, false)
        );
        assert_eq!(label.start_time, "2026-11-27 14:00:00 UTC");
        assert_eq!(label.label, "nightly: all of it");
        assert_eq!(label.incremental, None);
    }

    #[test]
    fn standby_exclusive_and_incremental_labels_are_parsed() {
        let label = parse(&TEXT.replace("primary", "standby")).unwrap();
        assert!(label.from_standby);
        let label = parse(
            &TEXT
                .replace("primary", "master")
                .replace("streamed", "pg_start_backup"),
        )
        .unwrap();
        assert_eq!(
            (label.method, label.from_standby),
            (BackupMethod::Exclusive, false)
        );
        let label = parse(&format!(
            "{TEXT}INCREMENTAL FROM LSN: 0/3000028\nINCREMENTAL FROM TLI: 2\n"
        ));
        let from = IncrementalFrom {
            lsn: Lsn(0x300_0028),
            timeline: TimelineId::new(2).unwrap(),
        };
        assert_eq!(label.unwrap().incremental, Some(from));
        assert_eq!(parse(&TEXT.replace("nightly: all of it", "")).unwrap().label, "");
    }

    #[test]
    fn a_reconstructed_label_is_that_of_a_full_backup() {
        let incremental = format!("{TEXT}INCREMENTAL FROM LSN: 0/3000028\nINCREMENTAL FROM TLI: 1\n");
        let reconstruct = |text: &str, lsn| {
            let timeline = TimelineId::FIRST;
            BackupLabel::reconstruct(text.as_bytes(), size(), IncrementalFrom { lsn, timeline })
        };
        assert_eq!(
            reconstruct(&incremental, Lsn(0x300_0028)).unwrap(),
            TEXT.as_bytes()
        );
        assert!(reconstruct(&incremental, Lsn(0x400_0028)).is_err());
        assert!(reconstruct(TEXT, Lsn(0x300_0028)).is_err());
    }

    #[test]
    fn missing_duplicate_and_injected_lines_are_rejected() {
        for line in TEXT.split_inclusive('\n') {
            assert!(parse(&TEXT.replace(line, "")).is_err(), "{line}");
            assert!(parse(&format!("{TEXT}{line}")).is_err(), "{line}");
        }
        // A line break in the label cannot change where replay starts.
        let forged = TEXT.replace("nightly: all of it", "x\nSTART TIMELINE: 1");
        assert!(parse(&forged).is_err());
        let forged = "x\nINCREMENTAL FROM LSN: 0/28\nINCREMENTAL FROM TLI: 1";
        assert!(parse(&TEXT.replace("nightly: all of it", forged)).is_err());
        assert!(parse(&TEXT.replace("nightly: all of it", "x\ny: z")).is_err());
        assert!(parse(&TEXT.replace("nightly: all of it", "x\ny")).is_err());
    }

    #[test]
    fn inconsistent_and_truncated_labels_are_rejected() {
        for (from, to) in [
            ("0/5000028", "0/6000028"),
            ("0/5000028", "0/4000028"),
            ("0/5000028", "0/5000061"),
            ("0/5000028", "0/0"),
            ("0/5000028", "5000028"),
            ("START TIMELINE: 3", "START TIMELINE: 2"),
            ("START TIMELINE: 3", "START TIMELINE: 0"),
            ("0/5000060", "0/4FFFFFF"),
            ("streamed", "copied"),
            ("primary", "elsewhere"),
            (" (file ", " "),
            ("000000030000000000000005", "00000003000000000000000"),
            ("START TIMELINE: 3", "START TIMELINE:3"),
            (
                "START TIMELINE: 3\n",
                "START TIMELINE: 3\nINCREMENTAL FROM LSN: 0/3000028\n",
            ),
        ] {
            assert!(parse(&TEXT.replace(from, to)).is_err(), "{from} {to}");
        }
        for len in 0..TEXT.len() {
            assert!(parse(&TEXT[..len]).is_err(), "{len}");
        }
    }

    #[test]
    fn an_oversized_label_is_rejected() {
        let long = TEXT.replace("nightly: all of it", &"x".repeat(PG_BACKUP_LABEL_MAX));
        assert!(matches!(parse(&long), Err(PgError::TooLarge { .. })));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(bytes: Vec<u8>, at in any::<proptest::sample::Index>(), with: u8) {
            let _ = BackupLabel::parse(&bytes, size());
            let mut changed = TEXT.as_bytes().to_vec();
            let at = at.index(changed.len());
            changed[at] = with;
            let _ = BackupLabel::parse(&changed, size());
        }
    }
}
