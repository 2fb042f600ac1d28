//! The content of a log source's stream. Each record is a sequence of whole events.
//!
//! An event is a tag (1 byte), a name and a payload. The name and the payload each follow their length (4 bytes,
//! little-endian).

use crate::journald;
use std::collections::BTreeSet;

const DATA: u8 = 1;
const JOURNAL: u8 = 2;
const GAP: u8 = 3;
const RESUMED: u8 = 4;

/// A record or cursor that this version cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the stored {0} is damaged or was written by a newer version")]
pub struct FormatError(pub(crate) &'static str);

/// An event that the agent observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event<'a> {
    /// The next bytes of a log.
    Data {
        /// The absolute path of the current file, even if the bytes were read from a rotated one.
        log: &'a [u8],
        /// The data, usually whole lines.
        bytes: &'a [u8],
    },
    /// One entry of the systemd journal, in its export format.
    Journal(&'a [u8]),
    /// Data may be missing.
    Gap {
        /// The log's path, or [`journald::NAME`].
        log: &'a [u8],
        /// Why data may be missing.
        reason: GapReason,
        /// When the log was last checked, in Unix milliseconds; 0 if never.
        since: u64,
    },
    /// The agent resumed reading after a pause.
    Resumed {
        /// When the pause began, in Unix milliseconds.
        since: u64,
    },
}

/// Why data may be missing. The discriminants are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum GapReason {
    /// The file was truncated. Lines written between its copy and the truncation exist nowhere.
    Truncated = 1,
    /// A file disappeared before it was known to be read completely.
    Deleted = 2,
    /// A rotated file has a compression format that is not supported.
    Unsupported = 3,
    /// A compressed file cannot be decoded.
    Damaged = 4,
    /// A deleted or moved file was closed while a program still wrote to it.
    Abandoned = 5,
    /// Entries of the systemd journal were deleted before they were read, or arrived out of order.
    Vacuumed = 6,
    /// A field of a journal entry was shortened or omitted.
    Oversized = 7,
    /// The log's directory does not exist.
    Unreachable = 8,
    /// A file is not followed, because the source has too many.
    Skipped = 9,
}

impl GapReason {
    const ALL: [Self; 9] = [
        Self::Truncated,
        Self::Deleted,
        Self::Unsupported,
        Self::Damaged,
        Self::Abandoned,
        Self::Vacuumed,
        Self::Oversized,
        Self::Unreachable,
        Self::Skipped,
    ];

    /// Whether the gap counts as data loss. A truncation does not, because it is routine with `copytruncate` and
    /// usually loses nothing.
    pub fn is_loss(self) -> bool {
        self != Self::Truncated
    }

    /// A short name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Truncated => "truncated",
            Self::Deleted => "deleted",
            Self::Unsupported => "unsupported",
            Self::Damaged => "damaged",
            Self::Abandoned => "abandoned",
            Self::Vacuumed => "vacuumed",
            Self::Oversized => "oversized",
            Self::Unreachable => "unreachable",
            Self::Skipped => "skipped",
        }
    }

    /// A description for users.
    pub fn description(self) -> &'static str {
        match self {
            Self::Truncated => "the file was truncated; lines written just before that may be missing",
            Self::Deleted => {
                "a file with possibly unread lines was deleted, truncated, excluded or given an unknown name"
            }
            Self::Unsupported => "a rotated file could not be read, because only gzip and zstd are supported",
            Self::Damaged => "a compressed file could not be decoded",
            Self::Abandoned => "a program kept writing to a file that had been deleted or moved away",
            Self::Vacuumed => {
                "journal entries were deleted before they were read, or arrived after newer entries of another host"
            }
            Self::Unreachable => "the directory has disappeared, possibly with unread lines",
            Self::Skipped => "a file was not read, because the source has too many files",
            Self::Oversized => "an entry was too large and was shortened",
        }
    }
}

impl Event<'_> {
    /// Appends the event to a record.
    pub fn encode(&self, record: &mut Vec<u8>) {
        let mut put = |tag: u8, name: &[u8], payload: &[u8]| {
            record.push(tag);
            for part in [name, payload] {
                record.extend_from_slice(&(part.len() as u32).to_le_bytes());
                record.extend_from_slice(part);
            }
        };
        match *self {
            Self::Data { log, bytes } => put(DATA, log, bytes),
            Self::Journal(entry) => put(JOURNAL, &[], entry),
            Self::Gap { log, reason, since } => {
                let mut payload = vec![reason as u8];
                payload.extend_from_slice(&since.to_le_bytes());
                put(GAP, log, &payload);
            }
            Self::Resumed { since } => put(RESUMED, &[], &since.to_le_bytes()),
        }
    }
}

/// The events of a record. The iterator ends after an error.
pub fn events(mut record: &[u8]) -> impl Iterator<Item = Result<Event<'_>, FormatError>> {
    std::iter::from_fn(move || {
        let (tag, rest) = record.split_first()?;
        let decoded = decode(*tag, rest);
        record = decoded.map_or(&[][..], |(_, rest)| rest);
        Some(decoded.map(|(event, _)| event).ok_or(FormatError("log record")))
    })
}

/// Condenses records into one, which has their pauses and an empty [`Event::Data`] for each log with data or a gap.
/// Returns `None` if a record cannot be read.
pub fn summarize(records: &[&[u8]]) -> Option<Vec<u8>> {
    let mut summary = Vec::new();
    let mut logs: BTreeSet<&[u8]> = BTreeSet::new();
    for event in records.iter().copied().flat_map(events) {
        let log = match event.ok()? {
            Event::Data { log, .. } | Event::Gap { log, .. } => log,
            Event::Journal(_) => journald::NAME,
            pause @ Event::Resumed { .. } => {
                pause.encode(&mut summary);
                continue;
            }
        };
        logs.insert(log);
    }
    for log in logs {
        Event::Data { log, bytes: &[] }.encode(&mut summary);
    }
    Some(summary)
}

fn decode(tag: u8, bytes: &[u8]) -> Option<(Event<'_>, &[u8])> {
    let (log, rest) = part(bytes)?;
    let (payload, rest) = part(rest)?;
    let event = match tag {
        DATA => Event::Data { log, bytes: payload },
        JOURNAL if log.is_empty() => Event::Journal(payload),
        GAP => {
            let (code, since) = payload.split_first()?;
            Event::Gap {
                log,
                reason: GapReason::ALL.into_iter().find(|reason| *reason as u8 == *code)?,
                since: u64::from_le_bytes(since.try_into().ok()?),
            }
        }
        RESUMED if log.is_empty() => Event::Resumed {
            since: u64::from_le_bytes(payload.try_into().ok()?),
        },
        _ => return None,
    };
    Some((event, rest))
}

/// Splits off a length-prefixed name or payload, and returns it with the remaining bytes.
fn part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_stable() {
        let written = [
            Event::Data {
                log: b"/a",
                bytes: b"x\n",
            },
            Event::Journal(b"A=\n\n"),
            Event::Gap {
                log: b"/a",
                reason: GapReason::Deleted,
                since: 7,
            },
            Event::Resumed { since: 9 },
        ];
        let mut record = Vec::new();
        for event in &written {
            event.encode(&mut record);
        }
        let expected: &[u8] = b"\x01\x02\0\0\0/a\x02\0\0\0x\n\
            \x02\0\0\0\0\x04\0\0\0A=\n\n\
            \x03\x02\0\0\0/a\x09\0\0\0\x02\x07\0\0\0\0\0\0\0\
            \x04\0\0\0\0\x08\0\0\0\x09\0\0\0\0\0\0\0";
        assert_eq!(record, expected);
        assert_eq!(events(&record).collect::<Result<Vec<_>, _>>().unwrap(), written);
        assert!(events(&record[..record.len() - 1]).last().unwrap().is_err());
        assert!(events(b"\x63\0\0\0\0\0\0\0\0").all(|event| event.is_err()));
    }

    #[test]
    fn a_summary_has_the_pauses_and_names_each_log_once() {
        let data = Event::Data {
            log: b"/a",
            bytes: b"x\n",
        };
        let gap = Event::Gap {
            log: b"/b",
            reason: GapReason::Skipped,
            since: 7,
        };
        let mut record = Vec::new();
        for event in [Event::Journal(b"A=\n\n"), gap, data] {
            event.encode(&mut record);
        }
        let mut paused = Vec::new();
        Event::Resumed { since: 9 }.encode(&mut paused);
        data.encode(&mut paused);
        let expected: &[u8] = b"\x04\0\0\0\0\x08\0\0\0\x09\0\0\0\0\0\0\0\
            \x01\x02\0\0\0/a\0\0\0\0\
            \x01\x02\0\0\0/b\0\0\0\0\
            \x01\x08\0\0\0journald\0\0\0\0";
        assert_eq!(summarize(&[&record[..], &paused[..]]).unwrap(), expected);
        assert_eq!(summarize(&[&record[..0]]), Some(Vec::new()));
        assert_eq!(summarize(&[&record[..record.len() - 1]]), None);
    }
}
