//! Tests of how far WAL replay can go for various archive contents.

use super::*;

const SIZE: u64 = 16 << 20;

/// Timeline, number and arrival time of each segment.
type Arrivals<'a> = &'a [(u32, u64, UnixMillis)];

fn segment(timeline: u32, number: u64) -> Segment {
    Segment::new(
        TimelineId::new(timeline).unwrap(),
        number,
        SegmentSize::new(SIZE).unwrap(),
    )
    .unwrap()
}

fn name(timeline: u32, number: u64) -> String {
    segment(timeline, number).to_string()
}

fn archive(arrivals: Arrivals<'_>) -> ArchiveState {
    let files = arrivals.iter().map(|(timeline, number, at)| ArchivedFile {
        name: name(*timeline, *number),
        len: SIZE,
        at: *at,
        written_at: None,
    });
    ArchiveState {
        files: files.collect(),
        last_at: arrivals.iter().map(|file| file.2).max(),
        ..ArchiveState::default()
    }
}

/// Evaluates `archive` for a backup that contains segments 253 and 254 of timeline 1 and ended at time 10. The low part
/// of a segment name wraps after 255.
fn evaluate(archive: &ArchiveState, now: UnixMillis) -> Recoverable {
    let backup = BaseBackup {
        first: name(1, 253),
        last: name(1, 254),
        stop: Lsn(segment(1, 254).start().0 + 800),
        finished_at: 10,
    };
    recoverable(&backup, archive, now).unwrap()
}

#[test]
fn recovery_follows_the_live_timeline_to_its_first_gap() {
    let (end, gap) = (Limit::EndOfArchive, |timeline, number| {
        Limit::Gap(segment(timeline, number))
    });
    #[rustfmt::skip]
    // The case, the archive, and the expected recoverable time, limit and presence of concurrent timelines.
    let cases: [(&str, Arrivals<'_>, UnixMillis, Limit, bool); 12] = [
        ("nothing yet", &[], 10, end, false),
        ("complete", &[(1, 255, 11), (1, 256, 12)], 12, end, false),
        ("a gap before the backup", &[(1, 250, 5), (1, 255, 11)], 11, end, false),
        ("a gap after it", &[(1, 255, 11), (1, 257, 13)], 11, gap(1, 256), false),
        ("two failovers", &[(1, 255, 11), (2, 256, 12), (3, 257, 13)], 13, end, false),
        ("a failover that lost WAL", &[(1, 255, 11), (2, 258, 12)], 11, gap(1, 256), false),
        ("the lost WAL arrived later", &[(1, 255, 13), (2, 256, 12), (2, 258, 12)], 13, gap(2, 257), false),
        ("a standby archives the old end", &[(2, 255, 11), (1, 255, 12)], 11, end, false),
        ("a recovery to an earlier time", &[(1, 255, 11), (1, 256, 12), (2, 255, 13)], 13, end, false),
        ("to before the backup", &[(1, 255, 11), (2, 250, 12)], 10, Limit::Forked(segment(2, 250)), false),
        ("a promotion for a test", &[(2, 255, 11), (1, 255, 12), (1, 256, 13)], 13, end, true),
        ("before the backup", &[(2, 250, 5), (1, 255, 11)], 11, end, true),
    ];
    for (case, arrivals, until, limit, is_split) in cases {
        let found = evaluate(&archive(arrivals), 20);
        assert_eq!(
            (found.until, found.limit, found.split.is_some()),
            (until, limit, is_split),
            "{case}"
        );
    }
}

#[test]
fn reported_server_state_limits_recovery() {
    type Change = fn(&mut ArchiveState);
    #[rustfmt::skip]
    // The change, and the expected recoverable time and limit.
    let cases: [(Change, UnixMillis, Limit); 9] = [
        (|a| a.server.is_archiving_off = true, 12, Limit::ArchivingOff),
        (|a| a.server.is_other_cluster = true, 12, Limit::OtherCluster),
        (|a| a.server.last_archived = Some(name(1, 256)), 12, Limit::EndOfArchive),
        (|a| a.server.last_archived = Some(name(1, 259)), 12, Limit::Gap(segment(1, 257))),
        (|a| a.server.minimal_in = Some(name(1, 256)), 11, Limit::MinimalWal(segment(1, 256))),
        (|a| a.server.minimal_in = Some(name(1, 252)), 12, Limit::EndOfArchive),
        (|a| a.refused = Some((name(1, 256), 15)), 11, Limit::Refused(15)),
        (|a| a.refused = Some((name(1, 250), 15)), 12, Limit::Refused(15)),
        (|a| a.refused = Some((name(1, 250), 5)), 12, Limit::EndOfArchive),
    ];
    for (case, (change, until, limit)) in cases.into_iter().enumerate() {
        let mut archive = archive(&[(1, 255, 11), (1, 256, 12)]);
        change(&mut archive);
        let found = evaluate(&archive, 20);
        assert_eq!((found.until, found.limit), (until, limit), "case {case}");
    }
}

#[test]
fn a_history_shows_that_a_timeline_began_before_it_was_archived() {
    let mut archive = archive(&[(1, 255, 11), (1, 256, 12), (2, 257, 13)]);
    let fork = segment(2, 256);
    let history =
        TimelineHistory::root(TimelineId::FIRST).branch_off(fork.timeline(), Lsn(fork.start().0 + 800), "");
    archive.server.histories.push(history.unwrap());
    assert_eq!(evaluate(&archive, 20).limit, Limit::Gap(fork));
}

#[test]
fn empty_archive_is_reported_and_old_split_expires_over_time() {
    let later = 2 * SPLIT_REPORT_MS;
    assert_eq!(evaluate(&archive(&[]), later).limit, Limit::NoArchive);
    assert_eq!(
        evaluate(&archive(&[(2, 250, 5), (1, 255, 11)]), later).split,
        None
    );
    assert!(
        evaluate(&archive(&[(2, 255, 11), (1, 256, 13)]), later)
            .split
            .is_some()
    );
}

#[test]
fn a_promoted_server_whose_wal_never_arrives_is_a_gap() {
    let mut archive = archive(&[(1, 255, 11)]);
    archive.server.last_archived = Some(name(2, 258));
    let found = evaluate(&archive, 20);
    assert_eq!((found.until, found.limit), (11, Limit::Gap(segment(2, 258))));
}

#[test]
fn the_time_is_when_the_last_segment_was_written() {
    for (case, number, written_at, until) in [
        ("a backlog", 255, Some(12), 12),
        ("the agent reports no time", 255, None, 19),
        ("its clock is ahead", 255, Some(99), 19),
        ("the backup's last segment", 254, Some(8), 8),
    ] {
        let mut archive = archive(&[(1, number, 19)]);
        archive.files[0].written_at = written_at;
        assert_eq!(evaluate(&archive, 20).until, until, "{case}");
    }
}

#[test]
fn a_fork_in_the_last_segment_of_a_backup_must_not_precede_its_end() {
    let fork = segment(2, 254);
    for (offset, limit) in [
        (792, Limit::Forked(fork)),
        (800, Limit::EndOfArchive),
        (808, Limit::EndOfArchive),
    ] {
        let mut archive = archive(&[(2, 254, 11), (2, 255, 12)]);
        let history = TimelineHistory::root(TimelineId::FIRST).branch_off(
            fork.timeline(),
            Lsn(fork.start().0 + offset),
            "",
        );
        archive.server.histories.push(history.unwrap());
        assert_eq!(evaluate(&archive, 20).limit, limit, "{offset}");
    }
}

#[test]
fn streamed_wal_extends_the_period_up_to_its_first_hole() {
    // Each range is (segment number, start offset, end offset, time of its last data).
    let with_streamed = |ranges: &[(u64, u64, u64, UnixMillis)]| {
        let ranges = ranges.iter().map(|(number, from, to, last_time)| {
            let start = segment(1, *number).start().0;
            holdfast_core::StreamRange {
                stream: holdfast_core::StreamId(1),
                start: start + from,
                end: start + to,
                last_time: *last_time,
            }
        });
        let archive = ArchiveState {
            streamed: StreamedWal::new(ranges),
            ..archive(&[(1, 254, 11), (1, 255, 20)])
        };
        let found = evaluate(&archive, 100);
        (found.until, found.limit)
    };
    let gap = Limit::Gap(segment(1, 256));
    assert_eq!(
        with_streamed(&[(255, 0, 80, 15), (256, 0, 80, 30)]),
        (30, Limit::EndOfArchive)
    );
    // A heartbeat after a segment switch.
    assert_eq!(with_streamed(&[(256, 0, 0, 40)]), (40, Limit::EndOfArchive));
    assert_eq!(with_streamed(&[(256, 0, 80, 30), (256, 160, 240, 50)]), (30, gap));
    assert_eq!(with_streamed(&[(256, 0, 80, 30), (257, 0, 80, 50)]), (30, gap));
    assert_eq!(with_streamed(&[(257, 0, 0, 50)]), (20, gap));
}
