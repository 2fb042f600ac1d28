//! Fault tests of the Raft log: any damage to its files yields an error or a valid prefix of the entries.

use super::*;
use crate::{Actor, Command, Proposal, store::LeaderId};
use openraft::EntryPayload;
use proptest::prelude::*;

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 1 }, index)
}

fn entry(term: u64, index: u64) -> Entry {
    let proposal = Proposal {
        request: None,
        time: index * 10,
        elapsed: 0,
        audits_outcomes: false,
        replication: Default::default(),
        actor: Actor::System,
        on_behalf_of: None,
        trace: "x".repeat((index % 7) as usize * 9),
        command: Command::GcEnd {
            fence: term * 1000 + index,
        },
    };
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(proposal),
    }
}

fn encoded(entries: &[Entry]) -> Vec<(LogId, Vec<u8>)> {
    entries
        .iter()
        .map(|entry| (entry.log_id, encode_entry(entry).unwrap()))
        .collect()
}

fn read_all(log: &Log) -> Result<Vec<Entry>> {
    log.places(0..u64::MAX)
        .into_iter()
        .map(|(_, place)| place.read())
        .collect()
}

fn same_entries(a: &[Entry], b: &[Entry]) -> bool {
    encoded(a) == encoded(b)
}

/// Writes a log with several frames and segments, including a truncation, and returns its entries. The tests use
/// 400-byte segments, so that a few entries fill one.
fn write_sample_log(dir: &Path) -> Vec<Entry> {
    let mut log = Log::open_with(dir, 400).unwrap();
    let mut all = Vec::new();
    let append = |log: &mut Log, all: &mut Vec<Entry>, entries: Vec<Entry>| {
        log.append(&encoded(&entries)).unwrap();
        all.extend(entries);
    };
    append(&mut log, &mut all, vec![entry(1, 0), entry(1, 1)]);
    append(&mut log, &mut all, (2..6).map(|i| entry(1, i)).collect());
    append(&mut log, &mut all, vec![entry(1, 6)]);
    log.truncate(4).unwrap();
    all.truncate(4);
    append(&mut log, &mut all, vec![entry(2, 4), entry(2, 5)]);
    append(&mut log, &mut all, vec![entry(2, 6)]);
    assert!(log.segments.len() > 1);
    all
}

#[test]
fn appended_entries_survive_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let all = write_sample_log(dir.path());
    let log = Log::open_with(dir.path(), 400).unwrap();
    assert!(same_entries(&read_all(&log).unwrap(), &all));
    assert_eq!(log.last(), Some(log_id(2, 6)));
}

#[test]
fn purging_removes_segments_and_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let all = write_sample_log(dir.path());
    let before = segment_numbers(dir.path()).unwrap().len();
    let mut log = Log::open_with(dir.path(), 400).unwrap();
    log.purge(log_id(2, 5)).unwrap();
    assert!(segment_numbers(dir.path()).unwrap().len() < before);
    drop(log);
    let mut log = Log::open_with(dir.path(), 400).unwrap();
    assert!(same_entries(&read_all(&log).unwrap(), &all[6..]));
    assert_eq!(
        (log.purged(), log.last()),
        (Some(log_id(2, 5)), Some(log_id(2, 6)))
    );
    // A snapshot from another node may be far ahead.
    log.purge(log_id(3, 100)).unwrap();
    log.append(&encoded(&[entry(3, 101)])).unwrap();
    drop(log);
    let log = Log::open_with(dir.path(), 400).unwrap();
    assert!(same_entries(&read_all(&log).unwrap(), &[entry(3, 101)]));
}

#[test]
fn fully_purged_log_continues_after_the_last_purged_entry() {
    let dir = tempfile::tempdir().unwrap();
    write_sample_log(dir.path());
    let mut log = Log::open_with(dir.path(), 400).unwrap();
    log.purge(log_id(2, 6)).unwrap();
    drop(log);
    let log = Log::open_with(dir.path(), 400).unwrap();
    assert!(read_all(&log).unwrap().is_empty());
    assert_eq!(log.last(), Some(log_id(2, 6)));
}

#[test]
fn a_log_cut_at_any_byte_of_its_last_segment_is_a_clean_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let all = write_sample_log(dir.path());
    let last = segment_path(dir.path(), *segment_numbers(dir.path()).unwrap().last().unwrap());
    let original = std::fs::read(&last).unwrap();
    for cut in 0..original.len() {
        std::fs::write(&last, &original[..cut]).unwrap();
        let mut log = Log::open_with(dir.path(), 400).unwrap();
        let found = read_all(&log).unwrap();
        // If the cut removes the frame that truncated the log, the overridden entries of term 1 reappear. That is
        // allowed, because a truncation that is not on disk was never acknowledged.
        let is_prefix = found.len() <= all.len() && same_entries(&found, &all[..found.len()]);
        assert!(
            is_prefix || found.iter().all(|e| e.log_id.leader_id.term == 1),
            "cut at {cut}"
        );
        let next = log.last().map_or(0, |id| id.index + 1);
        log.append(&encoded(&[entry(9, next)])).unwrap();
        drop(log);
        let log = Log::open_with(dir.path(), 400).unwrap();
        assert_eq!(log.last(), Some(log_id(9, next)), "cut at {cut}");
        // Restore the original set of segments for the next cut.
        for number in segment_numbers(dir.path()).unwrap() {
            if segment_path(dir.path(), number) > last {
                std::fs::remove_file(segment_path(dir.path(), number)).unwrap();
            }
        }
    }
}

#[test]
fn a_log_cut_in_an_earlier_segment_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_sample_log(dir.path());
    let first = segment_path(dir.path(), segment_numbers(dir.path()).unwrap()[0]);
    let original = std::fs::read(&first).unwrap();
    for cut in 0..original.len() {
        std::fs::write(&first, &original[..cut]).unwrap();
        // A cut right after the header leaves a valid empty segment, but then later entries lack their predecessors.
        assert!(Log::open_with(dir.path(), 400).is_err(), "cut at {cut}");
    }
    std::fs::remove_file(&first).unwrap();
    assert!(
        Log::open_with(dir.path(), 400).is_err(),
        "without its first segment"
    );
}

#[test]
fn any_flipped_bit_is_an_error_or_leaves_a_clean_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let all = write_sample_log(dir.path());
    for number in segment_numbers(dir.path()).unwrap() {
        let path = segment_path(dir.path(), number);
        let original = std::fs::read(&path).unwrap();
        for at in 0..original.len() {
            let mut bytes = original.clone();
            bytes[at] ^= 1 << (at % 8);
            std::fs::write(&path, &bytes).unwrap();
            if let Ok(log) = Log::open_with(dir.path(), 400) {
                let found = read_all(&log).unwrap();
                assert!(
                    found.len() < all.len() && same_entries(&found, &all[..found.len()]),
                    "byte {at} of segment {number}"
                );
            }
            // Opening the log may have truncated the segment.
            std::fs::write(&path, &original).unwrap();
        }
    }
}

#[test]
fn damage_to_an_open_log_is_detected_on_read() {
    let dir = tempfile::tempdir().unwrap();
    write_sample_log(dir.path());
    let log = Log::open_with(dir.path(), 400).unwrap();
    let path = segment_path(dir.path(), log.segments.back().unwrap().number);
    let mut bytes = std::fs::read(&path).unwrap();
    let last = bytes.len() - 2;
    bytes[last] ^= 4;
    std::fs::write(&path, &bytes).unwrap();
    assert!(matches!(read_all(&log), Err(Error::Corrupt { .. })));
}

#[test]
fn small_files_are_refused_when_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("vote");
    let vote = crate::raft::types::Vote::new(7, 3);
    write_small(&path, &vote).unwrap();
    assert_eq!(read_small::<crate::raft::types::Vote>(&path).unwrap(), Some(vote));
    let original = std::fs::read(&path).unwrap();
    for at in 0..original.len() {
        let mut bytes = original.clone();
        bytes[at] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        match read_small::<crate::raft::types::Vote>(&path) {
            Err(Error::Corrupt { .. }) => {}
            other => panic!("byte {at}: {other:?}"),
        }
        std::fs::write(&path, &original[..at]).unwrap();
        assert!(
            read_small::<crate::raft::types::Vote>(&path).is_err(),
            "cut at {at}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        if std::env::var_os("HOLDFAST_LONG").is_some() { 64 } else { 20 }
    ))]

    /// Compares the log with an in-memory model after random steps: append (0, 1), truncate (2), purge (3) and reopen
    /// (4).
    #[test]
    fn behaves_like_a_list(steps in proptest::collection::vec((0_u8..5, 1_u64..6), 1..40)) {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open_with(dir.path(), 300).unwrap();
        let mut model: BTreeMap<u64, Entry> = BTreeMap::new();
        let (mut term, mut next, mut purged) = (1, 0, None::<u64>);
        for (step, amount) in steps {
            match step {
                0 | 1 => {
                    let entries: Vec<Entry> = (next..next + amount).map(|i| entry(term, i)).collect();
                    log.append(&encoded(&entries)).unwrap();
                    next += amount;
                    model.extend(entries.into_iter().map(|e| (e.log_id.index, e)));
                }
                2 => {
                    let from = next.saturating_sub(amount).max(purged.map_or(0, |p| p + 1));
                    log.truncate(from).unwrap();
                    model.split_off(&from);
                    next = from;
                    term += 1;
                }
                3 => {
                    if let Some(upto) = model.keys().nth(amount as usize).copied() {
                        log.purge(model[&upto].log_id).unwrap();
                        model = model.split_off(&(upto + 1));
                        purged = Some(upto);
                    }
                }
                _ => {
                    drop(log);
                    log = Log::open_with(dir.path(), 300).unwrap();
                }
            }
            let expected: Vec<Entry> = model.values().cloned().collect();
            prop_assert!(same_entries(&read_all(&log).unwrap(), &expected));
            prop_assert_eq!(log.last().map(|id| id.index), next.checked_sub(1));
        }
    }
}

#[test]
fn a_raised_level_survives_purges_and_locks_older_programs_out() {
    let dir = tempfile::tempdir().unwrap();
    // Releases that predate cluster levels read the file in this way.
    let read_as_old_release = || read_small::<Option<LogId>>(&dir.path().join(PURGED_FILE));
    let mut log = Log::open(dir.path()).unwrap();
    log.purge(log_id(0, 1)).unwrap();
    assert!(read_as_old_release().is_ok());
    log.raise_level(CLUSTER_LEVEL).unwrap();
    log.purge(log_id(0, 2)).unwrap();
    assert!(
        read_as_old_release()
            .unwrap_err()
            .to_string()
            .contains("use a newer")
    );
    let mut log = Log::open(dir.path()).unwrap();
    assert_eq!((log.level(), log.purged().unwrap().index), (CLUSTER_LEVEL, 2));
    log.raise_level(CLUSTER_LEVEL + 1).unwrap();
    assert!(Log::open(dir.path()).is_err());
}

#[test]
fn a_single_controller_locks_out_older_programs_without_becoming_a_member() {
    let dir = tempfile::tempdir().unwrap();
    Log::open(dir.path()).unwrap().require_level(2).unwrap();
    // Programs of level 1 accept the version bytes 1 and 2.
    let version = || std::fs::read(dir.path().join(PURGED_FILE)).unwrap()[0];
    assert!(version() > 2);
    let mut log = Log::open(dir.path()).unwrap();
    assert_eq!(log.level(), 0);
    log.purge(log_id(0, 1)).unwrap();
    assert!(version() > 2);
    log.raise_level(2).unwrap();
    log.require_level(2).unwrap();
    assert_eq!((Log::open(dir.path()).unwrap().level(), version()), (2, 3));
}

#[test]
fn a_batch_is_split_at_the_limit_of_a_frame() {
    let count = |lengths: &[usize]| frame::entries_in_next_frame(lengths.iter().copied());
    let half = frame::FRAME_BODY_MAX / 2 - frame::record_header(&[]).len();
    assert_eq!(count(&[1, 2, 3]), 3);
    assert_eq!(count(&[half, half, 0]), 2);
    assert_eq!(count(&[half, half + 1]), 1);
    assert_eq!(count(&[frame::FRAME_BODY_MAX, 1]), 1);
}

#[tokio::test]
async fn only_uncommitted_entries_yield_to_a_conflicting_snapshot() {
    use crate::raft::storage::LogStore;
    use openraft::storage::RaftLogStorage as _;

    let dir = tempfile::tempdir().unwrap();
    let entries: Vec<Entry> = (0..6).map(|index| entry(1, index)).collect();
    Log::open(&dir.path().join("log"))
        .unwrap()
        .append(&encoded(&entries))
        .unwrap();
    let mut store = LogStore::open(dir.path()).unwrap();
    store.save_committed(Some(log_id(1, 2))).await.unwrap();
    // The snapshot matches the log, lies beyond it, contradicts a committed entry, or contradicts an uncommitted one.
    for (snapshot, last_index) in [
        (log_id(1, 4), 5),
        (log_id(2, 9), 5),
        (log_id(2, 2), 5),
        (log_id(2, 4), 2),
    ] {
        store.truncate_conflict(snapshot).await.unwrap();
        let state = store.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id, Some(log_id(1, last_index)));
    }
}
