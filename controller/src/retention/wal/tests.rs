//! Tests of WAL retention with realistic histories of backups and timelines.

use super::*;
use crate::catalog::model::{RunStats, SnapshotState, WalRange};
use holdfast_core::{JobId, SnapshotId, VaultId};

const DAY: u64 = 24 * 3600 * 1000;

/// A snapshot taken on `day`, whose WAL runs from segment `first` to segment `last` of `timeline`.
fn snapshot(day: u64, timeline: u32, first: u32, last: u32) -> Snapshot {
    let name = |segment: u32| format!("{timeline:08X}{:08X}{segment:08X}", 0);
    Snapshot {
        id: SnapshotId([day as u8; 16]),
        source: "db1/main".parse().unwrap(),
        vault: VaultId([1; 16]),
        sequence: day,
        root_hash: [0; 32],
        root_len: 1,
        prev_root_hash: None,
        started_at: day * DAY,
        finished_at: day * DAY,
        stats: RunStats::default(),
        partial: false,
        state: SnapshotState::Visible,
        deleted_at: 0,
        undo_until: 0,
        hold: String::new(),
        hold_until: 0,
        held_at: None,
        is_brought_back: false,
        label: None,
        is_on_change: false,
        policy: None,
        finished_counted: day * DAY,
        committed_index: 0,
        deleted_counted: 0,
        job: JobId([0; 16]),
        problems: Vec::new(),
        left_out: Vec::new(),
        unused_excludes: Vec::new(),
        wal: Some(WalRange {
            first: name(first),
            last: name(last),
            stop_lsn: 0,
        }),
        position: None,
        last_test: None,
        anomaly: None,
        is_assessed: false,
        used_at: None,
        full_read: 0,
        state_at: None,
        merged_from: None,
        listed_below: 0,
        is_extra: false,
    }
}

/// Builds timelines from `(ID, first segment, has_recent_wal)`. Without `has_recent_wal`, a timeline has received no
/// WAL for a long time.
fn timelines(all: &[(u32, u32, bool)]) -> Timelines {
    let known = all.iter().map(|(timeline, begin, has_recent_wal)| {
        let known = Timeline {
            first_position: format!("{:08X}{begin:08X}", 0),
            has_recent_wal: *has_recent_wal,
            last_at: 0,
        };
        (format!("{timeline:08X}"), known)
    });
    known.collect()
}

/// Returns the segments of `timeline`, among the first 100, that are retained. `timeline_specs` is the argument for
/// `timelines`.
fn retained_segments(
    newest_first: &[Snapshot],
    window_days: u64,
    timeline_specs: &[(u32, u32, bool)],
    timeline: u32,
) -> Vec<u32> {
    let needed = NeededWal::of(
        newest_first,
        window_days.saturating_mul(DAY),
        &timelines(timeline_specs),
    )
    .unwrap();
    let is_kept = |segment: &u32| needed.contains(&format!("{timeline:08X}{:08X}{segment:08X}", 0));
    (0..100).filter(is_kept).collect()
}

#[test]
fn wal_of_the_window_and_of_each_backup_is_retained() {
    let monthly = [
        snapshot(90, 1, 80, 82),
        snapshot(80, 1, 70, 71),
        snapshot(60, 1, 50, 50),
        snapshot(30, 1, 20, 22),
    ];
    let one = [(1, 0, true)];
    // A window of seven days starts after the backup of day 80.
    let expected: Vec<u32> = (20..=22).chain([50]).chain(70..100).collect();
    assert_eq!(retained_segments(&monthly, 7, &one, 1), expected);
    // With nine days, the restore margin reaches back past the backup of day 80.
    assert_eq!(
        retained_segments(&monthly, 9, &one, 1),
        (20..=22).chain(50..100).collect::<Vec<_>>()
    );
    // Without a window, or if no backup is old enough, WAL is retained from the oldest backup onwards.
    assert_eq!(
        retained_segments(&monthly, u64::MAX, &one, 1),
        (20..100).collect::<Vec<_>>()
    );
    assert_eq!(
        retained_segments(&monthly, 61, &one, 1),
        (20..100).collect::<Vec<_>>()
    );
}

#[test]
fn wal_before_and_after_a_point_in_time_recovery_is_retained() {
    // On day 85 the server was recovered to position 40, on a new timeline that has no backup yet.
    let before = [snapshot(80, 1, 70, 71), snapshot(60, 1, 30, 31)];
    let both = [(1, 0, true), (2, 40, true)];
    assert_eq!(
        retained_segments(&before, 2, &both, 1),
        (30..100).collect::<Vec<_>>()
    );
    assert_eq!(retained_segments(&before, 2, &both, 2).len(), 100);
    // Once the new timeline has a backup, earlier times still belong to the window.
    let after = [
        snapshot(95, 2, 45, 46),
        snapshot(80, 1, 70, 71),
        snapshot(60, 1, 30, 31),
    ];
    assert_eq!(
        retained_segments(&after, 10, &both, 1),
        (30..100).collect::<Vec<_>>()
    );
    assert_eq!(retained_segments(&after, 10, &both, 2).len(), 100);
    // Later the old timeline expires, except for the WAL that its backups need.
    let later = [snapshot(120, 2, 80, 81), after[0].clone(), after[1].clone()];
    assert_eq!(retained_segments(&later, 10, &both, 1), [70, 71]);
    assert_eq!(
        retained_segments(&later, 10, &both, 2),
        (45..100).collect::<Vec<_>>()
    );
}

#[test]
fn timeline_of_a_test_promotion_expires() {
    let nightly = [
        snapshot(90, 1, 80, 82),
        snapshot(80, 1, 70, 71),
        snapshot(60, 1, 50, 50),
    ];
    let dead = [(1, 0, true), (2, 10, false)];
    assert_eq!(
        retained_segments(&nightly, 7, &dead, 1),
        [50].into_iter().chain(70..100).collect::<Vec<_>>()
    );
    assert!(retained_segments(&nightly, 7, &dead, 2).is_empty());
    let needed = NeededWal::of(&nightly, 7 * DAY, &timelines(&dead)).unwrap();
    assert!(needed.contains("00000002.history"));
    assert!(!needed.contains("000000010000000000000020.00000028.backup"));
}

#[test]
fn nothing_expires_if_a_backup_has_no_wal_range() {
    let mut all = [snapshot(90, 1, 80, 82), snapshot(30, 1, 20, 22)];
    all[1].wal = None;
    assert!(NeededWal::of(&all, DAY, &Timelines::new()).is_none());
    assert!(NeededWal::of(&[], DAY, &Timelines::new()).is_none());
}

#[test]
fn closed_journal_is_retained_until_superseded_or_without_snapshots() {
    let old = snapshot(1, 1, 2, 2);
    let new = |day| Snapshot {
        sequence: Generation(1).first_snapshot() + day,
        ..snapshot(day, 1, 2, 2)
    };
    for (newest_first, window, is_retained) in [
        (vec![old.clone()], 7 * DAY, true),
        (vec![new(30), old.clone()], 7 * DAY, true),
        (vec![new(30), new(25), old.clone()], 7 * DAY, true),
        (vec![new(30), new(20), old.clone()], 7 * DAY, false),
        (vec![new(30), new(20), old], u64::MAX, true),
        (vec![new(30)], u64::MAX, false),
    ] {
        assert_eq!(
            is_closed_journal_needed(Generation::FIRST, &newest_first, window),
            is_retained
        );
    }
}

#[test]
fn idle_timeline_between_two_failovers_is_retained() {
    let all = [(1, 0, false), (2, 30, false), (3, 50, true)];
    let backups = [snapshot(90, 3, 80, 80), snapshot(60, 1, 20, 20)];
    for window in [7, u64::MAX] {
        assert_eq!(retained_segments(&backups, window, &all, 2).len(), 100);
        assert_eq!(retained_segments(&backups[1..], window, &all, 2).len(), 100);
    }
    // The timeline expires once the window starts after it.
    let later = [snapshot(120, 3, 90, 90), backups[0].clone(), backups[1].clone()];
    assert!(retained_segments(&later, 7, &all, 2).is_empty());
}

#[test]
fn newest_timeline_is_retained_when_its_server_is_idle() {
    let all = [(1, 0, false), (2, 30, false)];
    let backups = [snapshot(70, 2, 40, 40), snapshot(60, 1, 20, 20)];
    assert_eq!(retained_segments(&backups, u64::MAX, &all, 2).len(), 100);
    assert_eq!(retained_segments(&backups[1..], 7, &all, 2).len(), 100);
    // An idle timeline is also retained if it began with a PostgreSQL recovery to a point before the newest backup.
    let mut recovered = timelines(&all);
    recovered.get_mut("00000002").unwrap().last_at = 75 * DAY;
    let backups = [snapshot(70, 1, 40, 40), snapshot(60, 1, 20, 20)];
    let needed = NeededWal::of(&backups, DAY, &recovered).unwrap();
    assert!(needed.contains("000000020000000000000020"));
}

#[test]
fn backup_of_a_test_promotion_does_not_expire_production_wal() {
    let all = [(1, 0, true), (2, 30, false)];
    let backups = [
        snapshot(90, 1, 80, 80),
        snapshot(70, 2, 35, 35),
        snapshot(60, 1, 20, 20),
    ];
    assert_eq!(
        retained_segments(&backups, 7, &all, 1),
        (20..100).collect::<Vec<_>>()
    );
    assert_eq!(
        retained_segments(&backups[..2], u64::MAX, &all, 1),
        (80..100).collect::<Vec<_>>()
    );
}

#[test]
fn fork_during_a_backup_retains_wal_from_the_previous_backup() {
    let all = [(1, 0, false), (2, 41, true)];
    let backups = [
        snapshot(90, 2, 80, 80),
        snapshot(70, 1, 40, 42),
        snapshot(60, 1, 20, 20),
    ];
    assert_eq!(
        retained_segments(&backups, 7, &all, 1),
        (20..100).collect::<Vec<_>>()
    );
}

#[test]
fn window_has_a_base_backup_with_keep_last_one() {
    let mut decisions: Vec<RetentionDecision> = Vec::new();
    for day in 1..=60 {
        decisions.iter_mut().for_each(|decision| decision.stays.clear());
        decisions.insert(
            0,
            RetentionDecision {
                snapshot: snapshot(day, 1, 1, 1),
                stays: vec!["last".into()],
            },
        );
        keep_bases(&mut decisions, 14 * DAY);
        decisions.retain(|decision| !decision.stays.is_empty());
        let days_covered = day - decisions.last().unwrap().snapshot.sequence;
        assert!(
            decisions.len() <= 3 && (14.min(day - 1)..28).contains(&days_covered),
            "day {day}: {days_covered}"
        );
    }
}

#[test]
fn production_keeps_its_wal_while_only_a_promoted_standby_is_backed_up() {
    let backups = [
        snapshot(90, 2, 40, 40),
        snapshot(70, 2, 35, 35),
        snapshot(60, 1, 20, 20),
    ];
    // Columns: the number of backups, the window, the last day on which timeline 1 received WAL, and its first retained
    // segment.
    for (case, count, window, last_day, from) in [
        ("production still archives", 3, 7 * DAY, 90, Some(20)),
        ("production failed within the window", 3, 7 * DAY, 84, Some(20)),
        ("production has no backup", 2, 7 * DAY, 90, Some(0)),
        ("no backup and no window", 2, u64::MAX, 88, Some(0)),
        ("a failover long ago", 2, 7 * DAY, 65, None),
        ("the same without a window", 2, u64::MAX, 65, None),
    ] {
        let mut all = timelines(&[(1, 0, false), (2, 30, true)]);
        all.get_mut("00000001").unwrap().last_at = last_day * DAY;
        let needed = NeededWal::of(&backups[..count], window, &all).unwrap();
        let kept = (0..100).filter(|segment| needed.contains(&format!("0000000100000000{segment:08X}")));
        assert!(kept.eq(from.unwrap_or(100)..100), "{case}");
    }
}

#[test]
fn base_of_a_timeline_is_chosen_by_position_not_date() {
    let begin = format!("{:016X}", 30);
    // `ends` has the timeline and last segment of each backup, newest first. `base` is the expected index.
    for (case, ends, timeline, base) in [
        (
            "usually the newest backup",
            [(1, 50), (1, 40), (1, 20)],
            "00000001",
            Some(0),
        ),
        (
            "the newest backup is from a delayed standby",
            [(1, 25), (1, 40), (1, 20)],
            "00000001",
            Some(1),
        ),
        (
            "an old primary is backed up",
            [(1, 50), (1, 25), (1, 20)],
            "00000002",
            Some(1),
        ),
        (
            "the timeline has its own backup",
            [(1, 50), (2, 31), (1, 20)],
            "00000002",
            Some(1),
        ),
        (
            "a fork in the last segment",
            [(1, 50), (1, 40), (1, 30)],
            "00000002",
            Some(2),
        ),
        (
            "only promoted copies",
            [(2, 50), (2, 40), (2, 35)],
            "00000001",
            None,
        ),
    ] {
        let all = ends.map(|(timeline, last)| snapshot(1, timeline, last, last));
        assert_eq!(base_of(all.iter(), timeline, &begin), base, "{case}");
    }
}
