//! Tests of stream tail files with restarts, interrupted writes, damage and copies between members.

use super::*;
use holdfast_core::{ErrorKind, HasKind as _, StreamId, VaultId};
use holdfast_repo::tail::{TAIL_FRAME_OVERHEAD, TAIL_HEADER_LEN};
use tempfile::TempDir;

const CLAIM: UnixMillis = 1000;
const SEALED_LEN: usize = 200;
const NO_RESERVE: Reserve = Reserve {
    configured: Some(0),
    divisor: 1,
};

fn frame(number: u64) -> Frame {
    Frame {
        range: StreamRange {
            stream: StreamId(1),
            start: number * 10,
            end: number * 10 + 10,
            last_time: number,
        },
        sealed: vec![0xA5; SEALED_LEN],
    }
}

fn frames(numbers: std::ops::Range<u64>) -> Vec<Frame> {
    numbers.map(frame).collect()
}

fn log_without_file(dir: &TempDir) -> TailLog {
    fs::write(dir.path().join(MARKER), "").unwrap();
    let id = TailId {
        vault: VaultId([1; 16]),
        source: "db1/main".parse().unwrap(),
        generation: 0,
    };
    TailLog::new(id, dir.path(), &dir.path().join("claims"))
}

fn restarted(dir: &TempDir) -> TailLog {
    let mut log = log_without_file(dir);
    log.load().unwrap();
    log
}

fn append(log: &mut TailLog, frames: &[Frame]) -> bool {
    log.append(log.state.version, frames, NO_RESERVE).unwrap()
}

/// A tail that was opened in tenure 7 by writer 1, with `count` frames and one synced write for each.
fn filled(count: u64) -> (TempDir, TailLog) {
    let dir = tempfile::tempdir().unwrap();
    let mut log = log_without_file(&dir);
    log.begin(7, 1, CLAIM).unwrap();
    for number in 0..count {
        assert!(append(&mut log, &[frame(number)]));
    }
    (dir, log)
}

/// Overwrites one payload byte of the frame at index `number` in the file.
fn damage(log: &TailLog, number: usize) {
    let at = TAIL_HEADER_LEN + number * (TAIL_FRAME_OVERHEAD + SEALED_LEN) + TAIL_FRAME_OVERHEAD + 1;
    let file = File::options().write(true).open(&log.path).unwrap();
    file.write_all_at(&[0], at as u64).unwrap();
}

#[test]
fn frames_and_version_survive_trimming_and_a_restart() {
    let (dir, mut log) = filled(5);
    assert!(fs::metadata(&log.path).unwrap().len() >= log.state.bytes + PREALLOCATION_MIN / 2);
    let version = log.state.version;
    log.trim(|range| range.end <= 30).unwrap();
    assert_eq!(log.state.version, version);
    assert!(append(&mut log, &frames(5..7)));

    let mut reloaded = restarted(&dir);
    assert_eq!(reloaded.state, log.state);
    assert_eq!(reloaded.read().unwrap(), frames(3..7));
    assert_eq!(reloaded.state.ranges.len(), 1);
    assert!(!reloaded.append(version, &frames(7..8), NO_RESERVE).unwrap());
}

#[test]
fn trimming_reads_only_the_sections_that_it_may_keep() {
    for (damaged, is_noticed) in [(10, false), (3900, true)] {
        let (dir, mut log) = filled(1);
        assert!(append(&mut log, &frames(1..4000)));
        damage(&log, damaged);
        let trimmed = log.trim(|range| range.end <= 35_000);
        assert_eq!(log.state.is_damaged, is_noticed, "{trimmed:?}");
        if !is_noticed {
            assert_eq!(restarted(&dir).read().unwrap(), frames(3500..4000));
        }
    }
}

#[test]
fn remains_of_an_interrupted_write_never_reappear() {
    let (dir, mut log) = filled(2);
    assert!(append(&mut log, &frames(2..5)));
    // Only the later blocks of the last write reached the disk.
    damage(&log, 2);
    let mut log = restarted(&dir);
    assert_eq!(log.state.problem(), None);
    assert!(append(&mut log, &[frame(20)]));
    assert_eq!(restarted(&dir).read().unwrap(), [frame(0), frame(1), frame(20)]);
}

#[test]
fn damage_is_reported_until_a_writer_continues() {
    let (dir, log) = filled(4);
    damage(&log, 2);
    let mut log = restarted(&dir);
    assert!(log.state.is_damaged && !log.state.has(Version::default()));
    assert!(!append(&mut log, &frames(4..5)));
    // `begin` and `salvage` take a tenure and a writer number.
    assert!(log.export().is_err() && log.begin(8, 1, CLAIM).is_err() && log.trim(|_| true).is_err());

    log.salvage(8, 1, None).unwrap();
    assert!(with_suffix(&log.path, DAMAGED_SUFFIX).exists());
    let mut log = restarted(&dir);
    log.begin(8, 2, CLAIM).unwrap();
    assert_eq!(log.read().unwrap(), frames(0..2));
    assert!(log.state.is_incomplete);
    assert!(append(&mut log, &frames(2..3)));
    assert_eq!(restarted(&dir).state.problem(), None);
}

#[test]
fn a_deleted_or_shortened_file_is_damaged() {
    let (dir, mut log) = filled(3);
    let file = File::options().write(true).open(&log.path).unwrap();
    file.set_len(log.state.bytes - 1).unwrap();
    assert!(!append(&mut log, &frames(3..4)));
    assert!(log.state.is_damaged);
    assert_eq!(log.read().unwrap(), frames(0..2));
    assert!(log.state.is_damaged);

    fs::remove_file(&log.path).unwrap();
    assert!(restarted(&dir).state.is_damaged);
}

#[test]
fn an_unmounted_store_is_not_damage() {
    let (dir, mut log) = filled(1);
    fs::remove_file(dir.path().join(MARKER)).unwrap();
    fs::remove_dir_all(dir.path().join(TAIL_DIR)).unwrap();
    assert_eq!(log.read().unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(!log.state.is_damaged && log.salvage(8, 1, None).is_err());
    assert!(!dir.path().join(TAIL_DIR).exists());
}

#[test]
fn a_copy_replaces_only_an_older_or_damaged_file() {
    let (_dir, mut leader) = filled(2);
    let old = leader.export().unwrap();
    assert!(append(&mut leader, &frames(2..4)));
    let new = leader.export().unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut follower = log_without_file(&dir);
    assert!(
        follower
            .install(&new[..new.len() - 1], Some(CLAIM), NO_RESERVE)
            .is_err()
    );
    for copy in [&old, &new, &old] {
        follower.install(copy, Some(CLAIM), NO_RESERVE).unwrap();
    }
    assert_eq!(follower.state, leader.state);

    damage(&follower, 0);
    assert_eq!(follower.read().unwrap(), frames(0..0));
    follower.install(&new, Some(CLAIM), NO_RESERVE).unwrap();
    assert_eq!(restarted(&dir).state, leader.state);
}

#[test]
fn a_full_tail_and_a_full_store_refuse_frames() {
    let (_dir, mut log) = filled(1);
    let sized = |len| Frame {
        sealed: vec![1; len],
        ..frame(1)
    };
    let full = Reserve {
        configured: Some(u64::MAX),
        divisor: 2,
    };
    let error = log
        .append(log.state.version, &[sized(1 << 20)], full)
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert!(!append(
        &mut log,
        &vec![sized(1 << 20); limits::STREAM_TAIL_MAX >> 20]
    ));
    assert_eq!(log.read().unwrap(), frames(0..1));
}

#[test]
fn a_file_of_another_catalog_keeps_its_frames_but_not_its_tenure() {
    let (dir, log) = filled(2);
    fs::remove_file(&log.claim_path).unwrap();
    let mut log = restarted(&dir);
    assert_eq!((log.state.claim, log.state.version.tenure), (None, 0));
    log.adopt(2 * CLAIM).unwrap();
    let mut log = restarted(&dir);
    assert_eq!((log.state.claim, log.state.version.tenure), (Some(2 * CLAIM), 0));
    assert_eq!(log.read().unwrap(), frames(0..2));

    // A new source with the same name does not inherit the frames.
    log.begin(0, 1, 3 * CLAIM).unwrap();
    assert_eq!(log.read().unwrap(), frames(0..0));
}
