//! Anomaly detection on simulated sources.

use super::*;
use crate::{ChangeBaseline, testing::Rng};

const MIB: u64 = 1 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;

#[derive(Clone, Copy, PartialEq)]
enum Content {
    Log,
    Archive,
    Photo,
    Document,
    Ciphertext,
    Zeros,
}

#[derive(Clone, Copy)]
struct File {
    content: Content,
    size: u64,
    /// The number of the file's bytes that are new to the vault; `None` if the file is unchanged and is not read.
    new: Option<u64>,
}

/// A file source with its history.
#[derive(Clone, Default)]
struct Disk {
    files: Vec<File>,
    history: History,
    change_baseline: ChangeBaseline,
    day: u64,
}

impl Disk {
    fn add(&mut self, content: Content, size: u64) {
        let new = Some(size);
        self.files.push(File { content, size, new });
    }

    fn encrypt(&mut self) {
        for file in &mut self.files {
            (file.content, file.new) = (Content::Ciphertext, Some(file.size));
        }
    }

    fn zero(&mut self) {
        for file in &mut self.files {
            (file.content, file.new) = (Content::Zeros, Some(0));
        }
    }

    fn back_up(&mut self) -> Assessment {
        let mut backup = Backup::default();
        (backup.measures.selection, backup.allows_clean_up) = (1, true);
        for file in &mut self.files {
            let new = file.new.take();
            let Measures { bytes, files, .. } = &mut backup.measures;
            for (tally, amount) in [(bytes, file.size), (files, 1)] {
                tally.total += amount;
                if new.is_none() {
                    tally.kept += amount;
                } else if file.content == Content::Ciphertext {
                    tally.dense = tally.dense.map(|dense| dense + amount);
                }
            }
            if file.content == Content::Zeros && new.is_some() {
                backup.measures.zeroed.files += 1;
                backup.measures.zeroed.bytes += file.size;
            }
            backup.new_bytes += new.unwrap_or(0);
        }
        (backup.entries, backup.bytes) = (backup.measures.files.total, backup.measures.bytes.total);
        let assessment = self.history.assess(&backup);
        self.day += 1;
        let base = self.history.surge_base(backup.bytes);
        self.change_baseline
            .note(self.day * DAY_MS, backup.new_bytes, base);
        assessment
    }

    /// Simulates one day of a server: logs grow and are rotated weekly, users upload photos and edit documents. The
    /// array holds the daily rates: bytes per log, photos and documents.
    fn simulate_day(&mut self, rng: &mut Rng, [logs, photos, documents]: [u64; 3]) {
        for file in &mut self.files {
            match file.content {
                Content::Log => {
                    let added = logs / 2 + rng.below(logs + 1);
                    (file.size, file.new) = (file.size + added, Some(added));
                }
                Content::Document | Content::Ciphertext if rng.below(20) == 0 => file.new = Some(file.size),
                _ => {}
            }
        }
        if self.day % 7 == 6 {
            for index in 0..self.files.len() {
                let File { content, size, .. } = self.files[index];
                if content == Content::Log {
                    (self.files[index].size, self.files[index].new) = (0, Some(0));
                    self.add(Content::Archive, size / (5 + rng.below(45)));
                }
            }
            let mut archives = self
                .files
                .iter()
                .filter(|file| file.content == Content::Archive)
                .count();
            self.files.retain(|file| {
                let expires = file.content == Content::Archive && archives > 12;
                archives -= usize::from(expires);
                !expires
            });
        }
        // Occasionally a user returns from a holiday and uploads many photos.
        let uploads = if rng.below(15) == 0 { photos * 50 } else { photos };
        for _ in 0..rng.below(uploads + 1) {
            self.add(Content::Photo, MIB + rng.below(8 * MIB));
        }
        for _ in 0..rng.below(documents + 1) {
            let content = if rng.below(10) == 0 {
                Content::Ciphertext
            } else {
                Content::Document
            };
            self.add(content, 100 + rng.below(MIB));
        }
        // `chown -R` makes the agent read everything again.
        if rng.below(30) == 0 {
            for file in &mut self.files {
                file.new.get_or_insert(0);
            }
        }
    }
}

/// A source with `count` documents of `size` bytes each, after its first backup.
fn documents(count: u64, size: u64) -> Disk {
    let mut disk = Disk::default();
    (0..count).for_each(|_| disk.add(Content::Document, size));
    assert_eq!(disk.back_up(), Assessment::Normal);
    disk
}

/// A backup that reads all its data. The data reaches the first `class` thresholds of `DENSITY_PERCENT`.
fn full_backup(kind: DataKind, items: Option<u64>, bytes: u64, class: usize) -> Backup {
    let mut backup = Backup {
        kind,
        entries: 3,
        bytes,
        new_bytes: bytes,
        ..Backup::default()
    };
    (backup.measures.selection, backup.measures.items) = (1, items);
    backup.measures.bytes.total = bytes;
    backup.measures.bytes.dense[..class].fill(bytes);
    backup
}

fn anomaly_of_second(first: &Backup, second: &Backup) -> Option<Anomaly> {
    let mut history = History::default();
    history.assess(first);
    history.assess(second).anomaly()
}

#[test]
fn ordinary_days_are_normal_and_a_later_attack_is_suspect() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        // Every combination of logs, photos and documents, at several scales. The three bits of `seed % 7 + 1` select
        // which of the rates are not zero.
        let rates = [1 << (10 + rng.below(20)), 1 + rng.below(10), 1 + rng.below(20)];
        let rates: [u64; 3] = std::array::from_fn(|at| rates[at] * (((seed % 7 + 1) >> at) & 1));
        let mut disk = Disk::default();
        (0..3).for_each(|_| disk.add(Content::Log, rates[0]));
        for day in 0..60 {
            disk.simulate_day(&mut rng, rates);
            assert_eq!(disk.back_up(), Assessment::Normal, "seed {seed}, day {day}");
            assert_eq!(disk.change_baseline.surged_at, 0, "seed {seed}, day {day}");
        }
        let mut emptied = disk.clone();
        emptied.files.clear();
        assert!(emptied.back_up().anomaly().is_some(), "seed {seed}");
        disk.encrypt();
        let found = disk.back_up().anomaly();
        assert!(
            matches!(found, Some(Anomaly::Incompressible { .. })),
            "seed {seed}"
        );
    }
}

#[test]
fn suspect_backups_never_become_the_reference_until_they_are_accepted() {
    for attack in [Disk::encrypt, Disk::zero, |disk: &mut Disk| {
        disk.files.truncate(5)
    }] {
        let mut disk = documents(1000, MIB);
        attack(&mut disk);
        assert!(matches!(disk.back_up(), Assessment::Began(_)));
        for _ in 0..100 {
            disk.add(Content::Document, 1000);
            assert!(matches!(disk.back_up(), Assessment::Persists(_)));
        }
        disk.history.accept();
        assert_eq!(disk.back_up(), Assessment::Normal);
    }
}

#[test]
fn only_the_former_data_counts_as_a_recovery() {
    for attack in [Disk::encrypt, Disk::zero, |disk: &mut Disk| disk.files.clear()] {
        for (new_bytes, expected) in [(0, Assessment::Recovered), (MIB, Assessment::Normal)] {
            let mut disk = documents(100, MIB);
            let files = disk.files.clone();
            attack(&mut disk);
            assert!(disk.back_up().anomaly().is_some());
            disk.files = files;
            disk.files.iter_mut().for_each(|file| file.new = Some(new_bytes));
            assert_eq!(disk.back_up(), expected);
        }
    }
    let mut spool = documents(2, 500);
    spool.files.clear();
    assert!(spool.back_up().anomaly().is_some());
    spool.add(Content::Document, 10);
    assert_eq!(spool.back_up(), Assessment::Recovered);
}

#[test]
fn a_deletion_in_progress_and_truncated_files_are_found() {
    let mut disk = documents(1000, MIB);
    disk.files.truncate(300);
    assert_eq!(disk.back_up(), Assessment::Normal);
    disk.files.truncate(90);
    let found = disk.back_up().anomaly().unwrap();
    assert_eq!(found.to_string(), "the number of files fell from 1000 to 90");

    let mut disk = documents(1000, MIB);
    disk.files
        .iter_mut()
        .for_each(|file| (file.size, file.new) = (300, Some(0)));
    assert!(disk.back_up().anomaly().is_some());

    let mut disk = documents(20, 1000);
    disk.add(Content::Archive, 5000 * MIB);
    assert_eq!(disk.back_up(), Assessment::Normal);
    disk.files.pop();
    assert_eq!(disk.back_up(), Assessment::Normal);
}

#[test]
fn a_drop_in_files_is_normal_only_if_the_former_bytes_remain() {
    for (new, is_suspect) in [(None, false), (Some(0), false), (Some(9 * MIB), true)] {
        let mut disk = documents(400, 2000);
        disk.add(Content::Archive, 9 * MIB);
        (0..3).for_each(|_| assert_eq!(disk.back_up(), Assessment::Normal));
        disk.files.drain(..390);
        disk.files.last_mut().unwrap().new = new;
        assert_eq!(disk.back_up().anomaly().is_some(), is_suspect, "{new:?}");
        // The former number of files is forgotten, so the large file may be rewritten later.
        disk.files.last_mut().unwrap().new = Some(9 * MIB);
        assert_eq!(disk.back_up().anomaly().is_some(), is_suspect, "{new:?}");
    }
}

#[test]
fn preallocated_files_are_normal_even_when_they_are_read_again() {
    let mut disk = documents(20, MIB);
    (0..50).for_each(|_| disk.add(Content::Zeros, 16 * MIB));
    for day in 0..60 {
        let rewritten = if day % 30 == 29 { 70 } else { 20 };
        disk.files[..rewritten]
            .iter_mut()
            .for_each(|file| file.new = Some(0));
        assert_eq!(disk.back_up(), Assessment::Normal, "day {day}");
    }
    disk.zero();
    assert_eq!(
        disk.back_up().anomaly().unwrap().to_string(),
        "20 files were overwritten with zeros"
    );
}

#[test]
fn replaced_files_are_a_surge() {
    let mut disk = documents(1000, MIB);
    (0..6).for_each(|_| assert_eq!(disk.back_up(), Assessment::Normal));
    disk.files.iter_mut().for_each(|file| file.new = Some(file.size));
    assert_eq!(disk.back_up(), Assessment::Normal);
    assert_ne!(disk.change_baseline.surged_at, 0);
}

#[test]
fn servers_are_compared_by_items_size_and_density() {
    use DataKind::{Command, Dump, Git, Postgres, Redis};
    // Each case: name, kind, (items, bytes, density class) of two consecutive backups, whether the second is suspect.
    let big = 500 * MIB;
    #[rustfmt::skip]
    let cases = [
        ("restarted empty", Redis, (Some(50_000), big, 0), (Some(0), 6000, 0), true),
        ("a few large keys", Redis, (Some(3), big, 0), (Some(3), 6000, 0), true),
        ("a tiny queue", Redis, (Some(8), 7000, 0), (Some(0), 6000, 0), false),
        ("encrypted values", Redis, (Some(500), big, 2), (Some(500), big, 4), true),
        ("always encrypted", Redis, (Some(500), big, 4), (Some(500), big, 4), false),
        ("near a threshold", Redis, (Some(500), big, 1), (Some(500), big, 2), false),
        ("DELETE", Postgres, (Some(90_000), big, 0), (Some(0), big, 0), true),
        ("VACUUM FULL", Postgres, (Some(90_000), big, 0), (Some(90_000), MIB, 3), false),
        ("the same without a count", Postgres, (None, big, 0), (None, 20 * MIB, 3), false),
        ("TRUNCATE without a count", Postgres, (None, big, 0), (None, 8192, 0), true),
        ("hexadecimal ciphertext", Dump, (Some(900), big, 0), (Some(900), 2 * big, 2), true),
        ("repacked", Git, (Some(9000), big, 0), (Some(8000), MIB, 0), false),
        ("history replaced", Git, (Some(9000), big, 0), (Some(3), MIB, 0), true),
        ("compressed and encrypted", Command, (None, big, 0), (None, big / 6, 4), true),
        ("a short message", Command, (None, 900, 0), (None, 20, 4), false),
    ];
    for (case, kind, before, now, is_suspect) in cases {
        let [before, now] = [before, now].map(|(items, bytes, class)| full_backup(kind, items, bytes, class));
        assert_eq!(anomaly_of_second(&before, &now).is_some(), is_suspect, "{case}");
    }
}

#[test]
fn rows_that_vanish_with_the_statistics_need_confirmation() {
    let before = full_backup(DataKind::Postgres, Some(90_000), 9 * MIB, 0);
    for (bytes, is_suspect) in [(9 * MIB, false), (MIB, true)] {
        let mut now = full_backup(DataKind::Postgres, Some(0), bytes, 0);
        now.measures.items_may_reset = true;
        assert_eq!(anomaly_of_second(&before, &now).is_some(), is_suspect);
    }
}

#[test]
fn new_selection_resets_history_and_extreme_numbers_do_not_panic() {
    let before = full_backup(DataKind::Dump, Some(90_000), 500 * MIB, 0);
    let mut now = full_backup(DataKind::Dump, Some(200), MIB, 4);
    assert!(anomaly_of_second(&before, &now).is_some());
    now.measures.selection = 2;
    assert_eq!(anomaly_of_second(&before, &now), None);

    let mut rng = Rng::new(1);
    let mut history = History::default();
    for _ in 0..2000 {
        let mut number = || [0, 1, 1 << 20, u64::MAX][usize::try_from(rng.below(4)).unwrap()];
        let mut tally = || Tally {
            total: number(),
            kept: number(),
            dense: [number(), number(), number(), number()],
        };
        (now.measures.bytes, now.measures.files) = (tally(), tally());
        (now.entries, now.new_bytes, now.measures.items) = (number(), number(), Some(number()));
        now.kind = [DataKind::Files, DataKind::Git][usize::from(number() == 0)];
        history.assess(&now);
        let _ = history.surge_base(now.bytes);
        if number() == 0 {
            history.accept();
        }
    }
}

#[test]
fn extra_backups_do_not_hide_a_gradual_loss() {
    let backup = |rows: u64| Backup {
        kind: DataKind::Postgres,
        measures: Measures {
            items: Some(rows),
            ..Measures::default()
        },
        ..Backup::default()
    };
    let (mut with_extras, mut with_scheduled) = (History::default(), History::default());
    let mut rows = 1_000_000;
    with_extras.assess(&backup(rows));
    with_scheduled.assess(&backup(rows));
    while rows > 50_000 {
        rows = rows / 10 * 9;
        assert_eq!(with_scheduled.assess(&backup(rows)), Assessment::Normal);
        let is_suspect = with_extras.assess_extra(&backup(rows)).anomaly().is_some();
        assert_eq!(is_suspect, lost_most(1_000_000, rows), "{rows}");
        assert_eq!(with_extras.has_extra(), !is_suspect);
    }
}

#[test]
fn a_database_may_return_to_its_usual_size_after_an_import() {
    use crate::items::{Inventory, Item, ItemHistory, Observation, Size};
    for (counts, is_loss) in [
        (&[5000, 5000, 105_000, 5500][..], false),
        (&[5000, 5000, 5000, 105_000, 205_000, 4000], false),
        (&[5000, 5000, 105_000, 1000], true),
        (&[5000, 105_000, 5500], true),
        (&[5000, 5000, 105_000, 105_000, 105_000, 5500], true),
        (&[20, 20, 20, 105_000, 20], true),
    ] {
        let (mut history, mut items) = (History::default(), ItemHistory::default());
        let (mut anomalies, mut losses) = (Vec::new(), Vec::new());
        for &count in counts {
            let (kind, bytes) = (DataKind::Dump, count * 100);
            let mut backup = Backup {
                kind,
                bytes,
                ..Backup::default()
            };
            backup.measures.items = Some(count);
            history.forget_peak(&backup);
            anomalies.extend(history.assess(&backup).anomaly());

            let item = Item {
                size: Size { count, bytes },
                ..Item::default()
            };
            let observation = Observation {
                at: 0,
                previous: None,
                unit: Unit::Rows,
                inventory: &Inventory {
                    items: vec![item],
                    ..Inventory::default()
                },
                reported: &[],
                unreadable: &[],
                new_bytes: 0,
                grown_bytes: 0,
            };
            items.forget_peaks(&observation);
            items.note(&mut losses, &observation);
        }
        assert_eq!(
            [anomalies.len(), losses.len()],
            [usize::from(is_loss); 2],
            "{counts:?}"
        );
    }
}
