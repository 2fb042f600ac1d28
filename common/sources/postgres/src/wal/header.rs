//! Decodes WAL segment headers and checks that a file is the segment that its name claims.
//!
//! Every WAL page starts with a header. The first page of a segment has a long header, which also identifies the
//! cluster and the sizes. Source: the checks in `pg_waldump`, and headers of segments archived by all supported
//! versions (`tests/golden`).

use crate::{
    error::{PgError, malformed},
    fields::Fields,
    segment::Segment,
    version::PgVersion,
    wal::{
        history::TimelineHistory,
        records::{FLAG_CONTINUATION, FLAG_LONG_HEADER},
    },
};
use holdfast_job::wal::{Lsn, SystemId, TimelineId};
use std::fmt;

/// Size of a segment's header in bytes. The checks here need no more than this.
pub const WAL_HEADER_LEN: usize = 40;
/// All valid flags.
const VALID_FLAGS: u16 = 0x000f;
const ERROR_SUBJECT: &str = "a WAL segment";

/// The header of a segment's first page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalHeader {
    /// The version of the server that wrote the segment.
    pub version: PgVersion,
    /// Whether the segment starts with the continuation of a record from the previous segment.
    pub continues: bool,
    /// The timeline that wrote the first page.
    pub timeline: TimelineId,
    /// The position of the segment's first byte.
    pub start: Lsn,
    /// The cluster's system identifier.
    pub system_id: SystemId,
    /// The segment size in bytes.
    pub segment_len: u32,
    /// The WAL page size in bytes.
    pub block_len: u32,
}

/// The PostgreSQL cluster that WAL must come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cluster {
    /// The system identifier.
    pub system_id: SystemId,
    /// The PostgreSQL version.
    pub version: PgVersion,
}

impl WalHeader {
    /// Decodes the first bytes of a segment.
    pub fn decode(head: &[u8]) -> Result<Self, PgError> {
        let head = head
            .get(..WAL_HEADER_LEN)
            .ok_or(malformed(ERROR_SUBJECT, "it is shorter than its header"))?;
        if head.iter().all(|byte| *byte == 0) {
            return Err(malformed(
                ERROR_SUBJECT,
                "it starts with zeros: nothing has been written to it yet",
            ));
        }
        let fields = Fields::new(ERROR_SUBJECT, head);
        let version = PgVersion::from_wal_magic(fields.u16(0)?)?;
        let flags = fields.u16(2)?;
        if flags & FLAG_LONG_HEADER == 0 || flags & !VALID_FLAGS != 0 {
            return Err(fields.malformed("its first page is not the first of a segment"));
        }
        Ok(Self {
            version,
            continues: flags & FLAG_CONTINUATION != 0,
            timeline: TimelineId::new(fields.u32(4)?)
                .ok_or_else(|| fields.malformed("it is on timeline 0"))?,
            start: Lsn(fields.u64(8)?),
            system_id: SystemId(fields.u64(24)?),
            segment_len: fields.u32(32)?,
            block_len: fields.u32(36)?,
        })
    }

    /// Checks that a file of `len` bytes with this header is `segment` (or its `.partial` file) of `cluster`. The data
    /// after the header is not checked.
    ///
    /// The first page may belong to an older timeline, because a promotion in the middle of a segment copies the
    /// preceding WAL into the new timeline's segment of the same number. [`Self::check_history`] verifies that timeline
    /// separately, since history files may be archived later than segments.
    pub fn check(&self, segment: Segment, len: u64, cluster: &Cluster) -> Result<(), PgError> {
        let mismatch = |field, found: &dyn fmt::Display, expected: &dyn fmt::Display| {
            Err(PgError::Foreign {
                what: segment.to_string(),
                field,
                found: found.to_string(),
                expected: expected.to_string(),
            })
        };
        if self.version != cluster.version {
            return mismatch("version", &self.version, &cluster.version);
        }
        if self.system_id != cluster.system_id {
            return mismatch("system identifier", &self.system_id, &cluster.system_id);
        }
        if self.segment_len != segment.size().bytes() {
            return mismatch("segment size", &self.segment_len, &segment.size().bytes());
        }
        if len != u64::from(segment.size().bytes()) {
            return mismatch("length", &len, &segment.size().bytes());
        }
        if self.start != segment.start() {
            return mismatch("position", &self.start, &segment.start());
        }
        if self.timeline > segment.timeline() {
            return mismatch("timeline", &self.timeline, &segment.timeline());
        }
        Ok(())
    }

    /// Checks that the first page belongs to the timeline that `history` assigns to its position. `history` must be
    /// that of the segment's timeline.
    pub fn check_history(&self, segment: Segment, history: &TimelineHistory) -> Result<(), PgError> {
        let mismatch = |field, found: TimelineId, expected: TimelineId| PgError::Foreign {
            what: segment.to_string(),
            field,
            found: found.to_string(),
            expected: expected.to_string(),
        };
        if history.timeline() != segment.timeline() {
            return Err(mismatch(
                "history's timeline",
                history.timeline(),
                segment.timeline(),
            ));
        }
        let expected = history.timeline_at(segment.start());
        if self.timeline == expected {
            Ok(())
        } else {
            Err(mismatch("first page's timeline", self.timeline, expected))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::SegmentSize;
    use proptest::prelude::*;

    /// For each version: the header of a segment archived by a real server, the segment's name and its size.
    const GOLDEN: [(PgVersion, &[u8], &str, u64); 7] = [
        (
            PgVersion::V13,
            include_bytes!("../../tests/golden/wal-13-00000001000000000000000A.bin"),
            "00000001000000000000000A",
            1 << 20,
        ),
        (
            PgVersion::V14,
            include_bytes!("../../tests/golden/wal-14-000000010000000000000002.bin"),
            "000000010000000000000002",
            64 << 20,
        ),
        (
            PgVersion::V15,
            include_bytes!("../../tests/golden/wal-15-000000010000000000000003.bin"),
            "000000010000000000000003",
            4 << 20,
        ),
        (
            PgVersion::V16,
            include_bytes!("../../tests/golden/wal-16-000000010000000000000002.bin"),
            "000000010000000000000002",
            32 << 20,
        ),
        (
            PgVersion::V17,
            include_bytes!("../../tests/golden/wal-17-000000010000000000000002.bin"),
            "000000010000000000000002",
            8 << 20,
        ),
        (
            PgVersion::V18,
            include_bytes!("../../tests/golden/wal-18-000000010000000000000002.bin"),
            "000000010000000000000002",
            16 << 20,
        ),
        (
            PgVersion::V19,
            include_bytes!("../../tests/golden/wal-19-000000010000000000000002.bin"),
            "000000010000000000000002",
            16 << 20,
        ),
    ];

    fn timeline(number: u32) -> TimelineId {
        TimelineId::new(number).unwrap()
    }

    /// Returns the header, segment, length and cluster of the golden file for version 15.
    fn sample_segment() -> (Vec<u8>, Segment, u64, Cluster) {
        let (version, head, name, len) = GOLDEN[2];
        let segment = Segment::parse(name, SegmentSize::new(len).unwrap()).unwrap();
        let system_id = WalHeader::decode(head).unwrap().system_id;
        (head.to_vec(), segment, len, Cluster { system_id, version })
    }

    fn field_that_differs(head: &[u8], segment: Segment, len: u64, cluster: &Cluster) -> &'static str {
        match WalHeader::decode(head).unwrap().check(segment, len, cluster) {
            Err(PgError::Foreign { field, .. }) => field,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn golden_segments_of_every_version_match_their_names() {
        for (version, head, name, len) in GOLDEN {
            let header = WalHeader::decode(head).unwrap();
            let segment = Segment::parse(name, SegmentSize::new(len).unwrap()).unwrap();
            let cluster = Cluster {
                system_id: header.system_id,
                version,
            };
            assert_eq!(header.check(segment, len, &cluster), Ok(()), "{version}");
            assert_eq!(
                header.check_history(segment, &TimelineHistory::root(timeline(1))),
                Ok(())
            );
            assert_eq!((header.block_len, header.continues), (8192, false));
        }
    }

    #[test]
    fn header_and_control_file_have_the_same_system_id() {
        let mut file = include_bytes!("../../tests/golden/pg_control-15.bin").to_vec();
        file.resize(crate::CONTROL_FILE_LEN, 0);
        let control = crate::ControlFile::decode(&file).unwrap();
        assert_eq!(
            WalHeader::decode(&sample_segment().0).unwrap().system_id,
            control.system_id
        );
    }

    #[test]
    fn wrong_cluster_version_size_or_position_is_rejected() {
        let (head, segment, len, cluster) = sample_segment();
        let other = Cluster {
            system_id: SystemId(cluster.system_id.0 + 1),
            ..cluster
        };
        assert_eq!(
            field_that_differs(&head, segment, len, &other),
            "system identifier"
        );
        let newer = Cluster {
            version: PgVersion::V16,
            ..cluster
        };
        assert_eq!(field_that_differs(&head, segment, len, &newer), "version");
        let larger = Segment::parse(&segment.to_string(), SegmentSize::new(len * 2).unwrap()).unwrap();
        assert_eq!(
            field_that_differs(&head, larger, len * 2, &cluster),
            "segment size"
        );
        assert_eq!(field_that_differs(&head, segment, len - 1, &cluster), "length");
        let next = segment.next().unwrap();
        assert_eq!(field_that_differs(&head, next, len, &cluster), "position");
    }

    #[test]
    fn first_page_timeline_must_match_the_history() {
        let (mut head, segment, len, cluster) = sample_segment();
        let segment_on = |number| Segment::new(timeline(number), segment.number(), segment.size()).unwrap();
        let inside = segment.start().checked_add(100).unwrap();
        let switched_inside = TimelineHistory::root(timeline(1))
            .branch_off(timeline(3), inside, "")
            .unwrap();
        let switched_before = TimelineHistory::root(timeline(1))
            .branch_off(timeline(3), segment.start(), "")
            .unwrap();
        let header = WalHeader::decode(&head).unwrap();
        assert_eq!(header.check(segment_on(3), len, &cluster), Ok(()));
        assert_eq!(header.check_history(segment_on(3), &switched_inside), Ok(()));
        assert!(header.check_history(segment_on(3), &switched_before).is_err());
        assert!(header.check_history(segment_on(2), &switched_inside).is_err());
        // A header timeline that is newer than the name's is always an error.
        head[4] = 2;
        assert_eq!(
            field_that_differs(&head, segment_on(1), len, &cluster),
            "timeline"
        );
        let header = WalHeader::decode(&head).unwrap();
        assert_eq!(header.check(segment_on(3), len, &cluster), Ok(()));
        assert!(header.check_history(segment_on(3), &switched_inside).is_err());
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let (head, ..) = sample_segment();
        assert!(WalHeader::decode(&head[..WAL_HEADER_LEN - 1]).is_err());
        let zeros = WalHeader::decode(&[0; 8192]).unwrap_err();
        assert!(zeros.to_string().contains("nothing has been written"), "{zeros}");
        // Invalid bytes for the magic number, the flags and the timeline.
        for (at, byte) in [(0, 0x11), (1, 0), (2, 0), (3, 1), (4, 0)] {
            let mut changed = head.clone();
            changed[at] = byte;
            assert!(WalHeader::decode(&changed).is_err(), "{at}");
        }
        let mut continued = head;
        continued[2] |= 1;
        assert!(WalHeader::decode(&continued).unwrap().continues);
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(bytes: Vec<u8>, len: u64) {
            let (mut head, segment, _, cluster) = sample_segment();
            let _ = WalHeader::decode(&bytes);
            head.truncate(4);
            head.extend_from_slice(&bytes);
            if let Ok(header) = WalHeader::decode(&head) {
                let _ = header.check(segment, len, &cluster);
                let _ = header.check_history(segment, &TimelineHistory::root(timeline(1)));
            }
        }
    }
}
