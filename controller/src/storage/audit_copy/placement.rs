//! Decides where an imported segment belongs. The decision needs no other segment, so a log is imported page by page.

use crate::{
    catalog::audit::{AuditLog, OWN_LOG},
    error::Result,
};
use holdfast_net::{audit::Head, audit_copy::Segment};

pub(super) enum Placement {
    /// A log has all records of the segment.
    Known,
    /// No log has the records before the segment.
    Detached,
    /// The segment belongs to `log`, which has `length` records. The log `twin` has all records before the segment.
    Append { log: u32, length: u64, twin: u32 },
}

/// `head_at` returns the head of a log at a sequence number. Equal heads imply equal earlier records.
pub(super) fn place(
    logs: &[AuditLog],
    head_at: impl Fn(u32, u64) -> Result<Option<Head>>,
    segment: &Segment,
) -> Result<Placement> {
    let log_with = |head: Head| -> Result<Option<u32>> {
        if head.sequence == 0 {
            return Ok(Some(OWN_LOG));
        }
        for log in logs {
            if head_at(log.number, head.sequence)? == Some(head) {
                return Ok(Some(log.number));
            }
        }
        Ok(None)
    };
    if log_with(segment.head())?.is_some() {
        return Ok(Placement::Known);
    }
    let Some(twin) = log_with(segment.previous)? else {
        return Ok(Placement::Detached);
    };
    let (mut log, mut length) = (logs.last().map_or(OWN_LOG, |last| last.number) + 1, 0);
    for known in logs.iter().filter(|known| known.number != OWN_LOG) {
        let is_continued = if known.head.sequence <= segment.previous.sequence {
            head_at(twin, known.head.sequence)? == Some(known.head)
        } else {
            segment
                .records
                .iter()
                .any(|record| Head::at(record) == known.head)
        };
        if is_continued && known.head.sequence > length {
            (log, length) = (known.number, known.head.sequence);
        }
    }
    Ok(Placement::Append { log, length, twin })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ClusterId;
    use holdfast_net::audit::{Record, chain};

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    /// A log with one record for each letter.
    fn log(letters: &str) -> Vec<Record> {
        let (mut records, mut hash) = (Vec::new(), [0; 32]);
        for (sequence, letter) in (1..).zip(letters.chars()) {
            let mut record = Record {
                sequence,
                at: sequence,
                actor: "system".into(),
                action: "backup.finish".into(),
                object: letter.into(),
                outcome: "ok".into(),
                hash,
            };
            hash = chain(&hash, &record);
            record.hash = hash;
            records.push(record);
        }
        records
    }

    fn placement(logs: &[Vec<Record>], previous: Head, records: &[Record]) -> Placement {
        let known: Vec<_> = (0..)
            .zip(logs)
            .map(|(number, records)| AuditLog {
                number,
                cluster: CLUSTER,
                head: Head::at(records.last().unwrap()),
                last_at: 0,
            })
            .collect();
        let head_at = |number: u32, sequence: u64| {
            let mut heads = logs[number as usize].iter().map(Head::at);
            Ok(heads.find(|head| head.sequence == sequence))
        };
        let segment = Segment {
            cluster: CLUSTER,
            previous,
            records: records.to_vec(),
            signature: String::new(),
        };
        place(&known, head_at, &segment).unwrap()
    }

    fn import(logs: &mut Vec<Vec<Record>>, records: &[Record], page_size: usize) {
        let mut previous = Head::default();
        for page in records.chunks(page_size) {
            if let Placement::Append { log, length, twin } = placement(logs, previous, page) {
                let shared = logs[twin as usize]
                    .iter()
                    .filter(|record| record.sequence <= previous.sequence);
                let new: Vec<_> = shared
                    .chain(page)
                    .filter(|record| record.sequence > length)
                    .cloned()
                    .collect();
                logs.resize(logs.len().max(log as usize + 1), Vec::new());
                logs[log as usize].extend(new);
            }
            previous = Head::at(page.last().unwrap());
        }
    }

    #[test]
    fn the_page_size_does_not_change_the_imported_logs() {
        for page_size in 1..=8 {
            let mut logs = vec![log("abcd")];
            for letters in ["abc", "uvw", "uvwxyz", "uvwx", "uvwxYZ", "abcdefg", "uvwxyz"] {
                import(&mut logs, &log(letters), page_size);
            }
            assert_eq!(
                logs,
                ["abcd", "uvwxyz", "uvwxYZ", "abcdefg"].map(log),
                "{page_size}"
            );
        }
    }

    #[test]
    fn a_segment_after_a_gap_is_not_imported() {
        let records = log("uvwx");
        let outcome = placement(&[log("ab"), log("u")], Head::at(&records[1]), &records[2..]);
        assert!(matches!(outcome, Placement::Detached));
    }
}
