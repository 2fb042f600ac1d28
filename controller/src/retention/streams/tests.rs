//! Tests with random histories of a stream and its snapshots: every time in the recovery window stays restorable.

use super::*;
use crate::catalog::{
    model::{Journal, RunStats},
    query::ranges::add_range,
};
use holdfast_core::{JobId, StreamId, VaultId};
use proptest::{prelude::*, test_runner::RngSeed};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

#[derive(Debug, Clone, Copy)]
enum Event {
    Write,
    Heartbeat,
    Backup,
    /// A backup without a position, such as that of another host.
    BackupWithoutPosition,
    PartialBackup,
    NewStream,
    Hole,
}

/// A simulated source with `keep: {last: 1, recovery: WINDOW}`, and its complete history.
struct History {
    window: u64,
    now: UnixMillis,
    end: StreamPosition,
    /// The number of the current run, that is, uninterrupted part of the stream. A new stream or a hole starts the next
    /// run.
    run: u32,
    /// Every entry that was written, with its run. The first `pruned` entries have been deleted.
    entries: Vec<(StreamRange, u32)>,
    pruned: usize,
    /// Every usable backup that was taken, with its run.
    bases: Vec<(Snapshot, u32)>,
    /// The catalog's snapshots, newest first.
    snapshots: Vec<Snapshot>,
    journal: Journal,
}

impl History {
    fn new(window: u64) -> Self {
        Self {
            window,
            now: 100 * DAY,
            end: StreamPosition {
                stream: StreamId(1),
                offset: 5,
            },
            run: 0,
            entries: Vec::new(),
            pruned: 0,
            bases: Vec::new(),
            snapshots: Vec::new(),
            journal: Journal::new(0),
        }
    }

    fn write(&mut self, len: u64) {
        let range = StreamRange {
            stream: self.end.stream,
            start: self.end.offset,
            end: self.end.offset + len,
            last_time: self.now,
        };
        self.end = range.end_position();
        self.entries.push((range, self.run));
    }

    fn back_up(&mut self, position: Option<StreamPosition>, partial: bool) {
        let snapshot = Snapshot {
            id: SnapshotId(u128::from(self.now).to_be_bytes()),
            source: "cache1/main".parse().unwrap(),
            vault: VaultId([1; 16]),
            sequence: self.now / HOUR,
            root_hash: [0; 32],
            root_len: 1,
            prev_root_hash: None,
            started_at: self.now,
            finished_at: self.now,
            stats: RunStats::default(),
            partial,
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
            finished_counted: self.now,
            committed_index: 0,
            deleted_counted: 0,
            job: JobId([0; 16]),
            problems: Vec::new(),
            left_out: Vec::new(),
            unused_excludes: Vec::new(),
            wal: None,
            position,
            last_test: None,
            anomaly: None,
            is_assessed: false,
            used_at: None,
            full_read: 0,
            state_at: None,
            merged_from: None,
            listed_below: 0,
            is_extra: false,
        };
        if position.is_some() && !partial {
            self.bases.push((snapshot.clone(), self.run));
        }
        self.snapshots.insert(0, snapshot);
    }

    fn step(&mut self, hours: u64, event: Event) {
        self.now += hours * HOUR;
        match event {
            Event::NewStream => (self.end.stream, self.run) = (StreamId(self.now), self.run + 1),
            Event::Hole => (self.end.offset, self.run) = (self.end.offset + 3, self.run + 1),
            _ => {}
        }
        self.write(if matches!(event, Event::Heartbeat) { 0 } else { 10 });
        match event {
            Event::Backup => self.back_up(Some(self.end), false),
            Event::BackupWithoutPosition => self.back_up(None, false),
            Event::PartialBackup => self.back_up(Some(self.end), true),
            _ => {}
        }
        self.retain();
    }

    /// Simulates the retention duties and garbage collection.
    fn retain(&mut self) {
        let (now, mut spans) = (self.now, Vec::new());
        for (range, _) in &self.entries[self.pruned..] {
            add_range(&mut spans, *range, self.journal.expired);
        }
        let bases = window_bases(self.snapshots.iter(), &spans, self.window);
        let newest = self.snapshots.iter().find(|snapshot| is_usable(snapshot));
        let kept: Vec<SnapshotId> = bases
            .into_iter()
            .chain(newest)
            .map(|snapshot| snapshot.id)
            .collect();
        for snapshot in &mut self.snapshots {
            if snapshot.state == SnapshotState::Visible && !kept.contains(&snapshot.id) {
                (snapshot.state, snapshot.undo_until) = (SnapshotState::Deleted, now + GRACE_MS);
            }
        }
        self.snapshots
            .retain(|snapshot| snapshot.state == SnapshotState::Visible || now < snapshot.undo_until);
        let needed = NeededRanges::of(&self.snapshots, &spans, Some(self.window), now);
        while let Some((range, _)) = self.entries.get(self.pruned)
            && !needed.includes(range, range.last_time)
        {
            self.journal.expire(range);
            self.pruned += 1;
        }
    }

    /// Asserts that retention has not made any time in the window unrestorable.
    fn check(&self) {
        let targets = self
            .entries
            .iter()
            .filter(|(range, _)| range.last_time + self.window >= self.now);
        for (target, run) in targets {
            let mut bases = self
                .bases
                .iter()
                .filter(|(base, base_run)| base_run == run && base.finished_at <= target.last_time);
            let is_intact = |(base, _): &(Snapshot, u32)| {
                let mut visible = self.snapshots.iter().filter(|snapshot| is_usable(snapshot));
                let mut deleted = self.entries[..self.pruned].iter();
                visible.any(|snapshot| snapshot.id == base.id)
                    && deleted.all(|(range, _)| Some(range.end_position()) < base.position)
            };
            assert!(
                bases.clone().next().is_none() || bases.any(is_intact),
                "{target:?} at {}",
                self.now
            );
        }
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => Just(Event::Write),
        4 => Just(Event::Heartbeat),
        6 => Just(Event::Backup),
        1 => Just(Event::BackupWithoutPosition),
        1 => Just(Event::PartialBackup),
        1 => Just(Event::NewStream),
        1 => Just(Event::Hole),
    ]
}

/// `HOLDFAST_SEED` selects other histories.
fn config() -> ProptestConfig {
    let seed = std::env::var("HOLDFAST_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    let is_long = std::env::var_os("HOLDFAST_LONG").is_some();
    ProptestConfig {
        rng_seed: RngSeed::Fixed(seed.unwrap_or(1)),
        ..ProptestConfig::with_cases(if is_long { 200 } else { 50 })
    }
}

proptest! {
    #![proptest_config(config())]
    #[test]
    fn retention_never_removes_what_the_window_needs(
        days in 1..20_u64,
        steps in proptest::collection::vec((1..60_u64, event()), 1..100),
    ) {
        let mut history = History::new(days * DAY);
        for (hours, event) in steps {
            history.step(hours, event);
            history.check();
        }
    }
}

#[test]
fn journal_stays_bounded_with_keep_last_one() {
    let mut history = History::new(3 * DAY);
    for _ in 0..100 {
        history.step(24, Event::Backup);
        history.check();
    }
    // One entry per day for two 3-day windows, the 7-day undo period of a replaced base, and the current day.
    assert!(history.entries.len() - history.pruned <= 2 * 3 + 7 + 1);
    assert!(
        history
            .snapshots
            .iter()
            .filter(|snapshot| is_usable(snapshot))
            .count()
            <= 3
    );
}

#[test]
fn without_a_window_the_oldest_snapshot_keeps_its_stream() {
    let mut history = History::new(100 * DAY);
    for event in [Event::Write, Event::Write, Event::Backup, Event::Write] {
        history.step(24, event);
    }
    let mut spans = Vec::new();
    for (range, _) in &history.entries {
        add_range(&mut spans, *range, None);
    }
    let needed = NeededRanges::of(&history.snapshots, &spans, None, 1000 * DAY);
    let kept: Vec<bool> = history
        .entries
        .iter()
        .map(|(range, _)| needed.includes(range, 0))
        .collect();
    assert_eq!(kept, [false, false, true, true]);
}

#[test]
fn a_stream_that_is_behind_keeps_the_base_of_its_window() {
    let mut history = History::new(DAY);
    history.step(1, Event::Backup);
    history.now += 3 * DAY;
    let ahead = StreamPosition {
        offset: history.end.offset + 10,
        ..history.end
    };
    history.back_up(Some(ahead), false);
    history.retain();
    assert_eq!(history.snapshots[1].state, SnapshotState::Visible);

    // A new stream shows that the old one will not catch up.
    history.step(1, Event::NewStream);
    assert_eq!(history.snapshots[1].state, SnapshotState::Deleted);
}
