//! Tests the log tracker against seeded histories of many logs, preallocated files, journald vacuums and agent kills.
//!
//! A *round* is one scan of all logs by the tracker. Unlike in `model`, nothing changes during a round. In return, the
//! check is stricter: each missing line must be covered by a gap in its own log.

use holdfast_integration::seed::{self, Rng};
use holdfast_logs::{
    Continuity, Event, File, Files, GapReason, JournalHeader, Listing, ReadError, Role, Round, Stamp,
    Tracker, events, journald, names,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

const ROUNDS: usize = 40;
/// Preallocated files grow in steps of this size.
const EXTENT: usize = 2048;
/// The number of rotated files that a log keeps if it deletes old ones.
const ROTATED_FILES_KEPT: usize = 2;

#[test]
fn every_line_of_a_history_is_stored_once_or_covered_by_a_gap() {
    let uses_run_seed = seed::long() || std::env::var_os("HOLDFAST_SEED").is_some();
    let first_seed = if uses_run_seed {
        seed::of_run("log histories")
    } else {
        0
    };
    let (cases, mut totals) = (seed::count(100, 5000) as u64, Totals::default());
    for case in 0..cases {
        run(first_seed.wrapping_add(case), &mut totals);
    }
    println!("{cases} histories: {totals:?}");
    assert!(totals.lost_lines > 0 && totals.lost_entries > 0 && totals.kills > 0);
}

#[derive(Debug, Default)]
struct Totals {
    lines: usize,
    lost_lines: usize,
    entries: usize,
    lost_entries: usize,
    kills: usize,
}

/// The record that a round produced, the tracker's cursor after it, and its time in milliseconds.
type StoredRound = (Vec<u8>, Vec<u8>, u64);

/// Simulates one history, and checks the stored lines against the written ones.
fn run(seed: u64, totals: &mut Totals) {
    let mut rng = Rng::new(seed);
    let (mut disk, mut journal) = (Disk::new(&mut rng), Journal::new(&mut rng));
    let (mut tracker, mut now) = (Tracker::default(), 1_000_000);
    let mut stored: Vec<StoredRound> = Vec::new();
    // The last eight rounds are idle, so that the tracker can catch up. One of them follows a pause of over a minute.
    for number in 0..ROUNDS + 8 {
        let is_active = (1..ROUNDS).contains(&number);
        let mut steps = if is_active { rng.index(4) } else { 0 };
        now += if rng.chance(0.05) || number == ROUNDS + 3 {
            61_000
        } else {
            500
        };
        if is_active && rng.chance(0.12) {
            // Kill the agent. Up to two of its last records had not become durable.
            stored.truncate(stored.len().saturating_sub(rng.index(3)).max(1));
            let (_, cursor, time) = stored.last().unwrap();
            tracker = Tracker::resume(cursor, *time).unwrap();
            disk.held.clear();
            journal.is_running = false;
            (steps, now) = (rng.index(40), now + 20_000);
            totals.kills += 1;
        }
        for _ in 0..steps {
            disk.step(&mut rng, now);
            journal.step(&mut rng, now);
        }
        if number == ROUNDS {
            journal.write(0, now, 0);
        }
        let (mut round, listing) = (Round::default(), disk.list(now));
        tracker.advance(&mut disk, &listing, now, &mut round);
        let entries_per_round = if is_active { rng.index(5) } else { usize::MAX };
        journal.read(&mut tracker, entries_per_round, &mut round);
        stored.push((round.record, tracker.cursor().unwrap(), now));
    }

    let (mut data, mut last_gap_times) = (BTreeMap::<&[u8], Vec<u8>>::new(), BTreeMap::<&[u8], u64>::new());
    for (record, _, time) in &stored {
        for event in events(record) {
            match event.unwrap() {
                Event::Data { log, bytes } => data.entry(log).or_default().extend(bytes),
                Event::Journal(entry) => data.entry(journald::NAME).or_default().extend(entry),
                Event::Gap { log, reason, .. } if reason.is_loss() => drop(last_gap_times.insert(log, *time)),
                _ => {}
            }
        }
    }
    // Asserts that each line of `log` is stored once or covered by a gap. Returns the number of missing lines.
    let check_log = |log: &[u8], written_at: &[u64], may_lose: bool| {
        let case = format!("HOLDFAST_SEED={seed} {}", String::from_utf8_lossy(log));
        let mut seen = BTreeSet::new();
        for line in String::from_utf8_lossy(&data[log]).lines() {
            let number = line
                .split(' ')
                .next()
                .and_then(|number| number.parse::<usize>().ok());
            let number = number.filter(|_| line.ends_with('.') && !line.contains('\0'));
            let number = number.unwrap_or_else(|| panic!("torn line {line:?}: {case}"));
            assert!(seen.insert(number), "line {number} was stored twice: {case}");
        }
        for (number, time) in written_at.iter().enumerate() {
            let is_covered = last_gap_times.get(log).is_some_and(|gap| gap >= time);
            assert!(
                seen.contains(&number) || is_covered,
                "line {number} is lost: {case}"
            );
        }
        assert!(
            may_lose || !last_gap_times.contains_key(log),
            "false alarm: {case}"
        );
        written_at.len() - seen.len()
    };
    for log in &disk.logs {
        totals.lines += log.written_at.len();
        totals.lost_lines += check_log(log.path.as_bytes(), &log.written_at, log.deletes_old_files);
    }
    totals.entries += journal.written_at.len();
    let may_lose = journal.vacuums || journal.has_remote;
    totals.lost_entries += check_log(journald::NAME, &journal.written_at, may_lose);
}

#[derive(Clone, Default)]
struct Inode {
    /// The decompressed content, including the padding.
    data: Vec<u8>,
    /// The length without the padding.
    len: usize,
    is_compressed: bool,
    modified: i64,
    changed_at: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Writer {
    Appends,
    Preallocates,
    /// Preallocates and writes through a memory map, which does not change the file's times.
    Maps,
}

struct Log {
    path: String,
    writer: Writer,
    /// Indexes of the log's inodes, the current file first.
    files: Vec<usize>,
    /// Whether rotation deletes old files.
    deletes_old_files: bool,
    /// The time at which each line was written.
    written_at: Vec<u64>,
}

#[derive(Default)]
struct Disk {
    logs: Vec<Log>,
    inodes: Vec<Inode>,
    /// The inodes that the tracker keeps open, each with the path of its log.
    held: BTreeMap<usize, Vec<u8>>,
    /// A counter that makes modification times unique.
    ticks: i64,
}

impl Disk {
    fn new(rng: &mut Rng) -> Self {
        let mut disk = Self::default();
        let count = if rng.chance(0.05) { 150 } else { 1 + rng.index(4) };
        for index in 0..count {
            disk.inodes.push(Inode::default());
            disk.logs.push(Log {
                path: format!("/log/app{index}.log"),
                writer: [Writer::Appends, Writer::Preallocates, Writer::Maps][rng.index(3)],
                files: vec![index],
                deletes_old_files: rng.chance(0.3),
                written_at: Vec::new(),
            });
            disk.write(index, rng, 0);
        }
        disk
    }

    fn step(&mut self, rng: &mut Rng, now: u64) {
        let index = rng.index(self.logs.len());
        if rng.chance(0.2) {
            self.rotate(index, rng, now);
        }
        self.write(index, rng, now);
    }

    fn write(&mut self, index: usize, rng: &mut Rng, now: u64) {
        let log = &mut self.logs[index];
        let dots = ".".repeat([1, 30, 700][rng.index(3)]);
        let line = format!("{} of {index}{dots}\n", log.written_at.len());
        log.written_at.push(now);
        let (current, writer) = (log.files[0], log.writer);
        let inode = &mut self.inodes[current];
        let (end, old_size) = (inode.len + line.len(), inode.data.len());
        // The tracker treats fewer than four NUL bytes as content, so leave at least four as padding.
        let size = if writer == Writer::Appends {
            end
        } else {
            (end + 4).next_multiple_of(EXTENT)
        };
        inode.data.resize(size, 0);
        inode.data[inode.len..end].copy_from_slice(line.as_bytes());
        inode.len = end;
        if writer != Writer::Maps || size != old_size {
            self.touch(current, now);
        }
    }

    fn touch(&mut self, inode: usize, now: u64) {
        self.ticks += 1;
        self.inodes[inode].modified = now as i64 * 1_000_000 + self.ticks;
        self.inodes[inode].changed_at = now;
    }

    fn rotate(&mut self, index: usize, rng: &mut Rng, now: u64) {
        let mut old = self.logs[index].files[0];
        if rng.chance(0.3) {
            // The writer removes the padding when it closes the file.
            let len = self.inodes[old].len;
            self.inodes[old].data.truncate(len);
            self.touch(old, now);
        }
        self.inodes[old].changed_at = now;
        if rng.chance(0.4) {
            self.inodes.push(Inode {
                is_compressed: true,
                ..self.inodes[old].clone()
            });
            old = self.inodes.len() - 1;
        }
        let log = &mut self.logs[index];
        log.files.splice(..1, [self.inodes.len(), old]);
        self.inodes.push(Inode::default());
        if log.deletes_old_files {
            for deleted in log.files.split_off(log.files.len().min(ROTATED_FILES_KEPT + 1)) {
                self.inodes[deleted].changed_at = now;
            }
        }
    }

    fn list(&self, now: u64) -> Listing {
        let describe = |index: usize, name: String, role| {
            let inode = &self.inodes[index];
            File {
                key: (0, index as u64),
                encoding: names::split_encoding(name.as_bytes()).1,
                name: name.into_bytes(),
                role,
                stamp: Stamp {
                    inode: index as u64 + 1,
                    size: inode.data.len() as u64,
                    modified: inode.modified,
                },
                idle: Duration::from_millis(now - inode.changed_at),
            }
        };
        let mut listing = Listing::default();
        for log in &self.logs {
            let name = log.path.trim_start_matches("/log/");
            let named = log.files.iter().enumerate().map(|(age, index)| {
                let suffix = if self.inodes[*index].is_compressed {
                    ".gz"
                } else {
                    ""
                };
                match age {
                    0 => describe(*index, name.into(), Role::Current),
                    _ => describe(*index, format!("{name}.{age}{suffix}"), Role::Rotated),
                }
            });
            let detached = self
                .held
                .iter()
                .filter(|(index, path)| *path == log.path.as_bytes() && !log.files.contains(index))
                .map(|(index, _)| describe(*index, name.into(), Role::Detached));
            listing
                .logs
                .insert(log.path.clone().into_bytes(), named.chain(detached).collect());
        }
        listing
    }
}

impl Files for Disk {
    fn read(&mut self, file: &File, offset: u64, len: usize) -> Result<Vec<u8>, ReadError> {
        let rest = self.inodes[file.key.1 as usize]
            .data
            .get(offset as usize..)
            .unwrap_or_default();
        Ok(rest[..len.min(rest.len())].to_vec())
    }

    fn content_len(&mut self, file: &File) -> Result<u64, ReadError> {
        Ok(self.inodes[file.key.1 as usize].data.len() as u64)
    }

    fn hold(&mut self, log: &[u8], file: &File) {
        self.held.insert(file.key.1 as usize, log.to_vec());
    }

    fn release(&mut self, file: &File) {
        self.held.remove(&(file.key.1 as usize));
    }
}

/// The `origin` of journald entries that come from another host. Origin 0 is the system's journal, and 1 is a user's.
const REMOTE: usize = 2;

struct Entry {
    origin: usize,
    number: u64,
    line: usize,
}

/// Simulates journald before version 254, and a `journalctl` that delivers only entries that are newer than the last
/// one it delivered.
#[derive(Default)]
struct Journal {
    /// The entries by time.
    entries: BTreeMap<u64, Entry>,
    /// The last sequence number of local entries, and that of remote entries.
    counters: [u64; 2],
    remote_time: u64,
    written_at: Vec<u64>,
    vacuums: bool,
    has_remote: bool,
    /// Whether `journalctl` is running.
    is_running: bool,
    /// The earliest time of an entry that `journalctl` still delivers.
    next_time: u64,
}

impl Journal {
    fn new(rng: &mut Rng) -> Self {
        let mut journal = Self {
            vacuums: rng.chance(0.5),
            has_remote: rng.chance(0.3),
            ..Self::default()
        };
        journal.write(0, 0, 0);
        journal
    }

    fn step(&mut self, rng: &mut Rng, now: u64) {
        if self.vacuums && rng.chance(0.1) {
            let origin = rng.index(2);
            let oldest = self.entries.iter().filter(|(_, entry)| entry.origin == origin);
            let oldest: Vec<u64> = oldest.map(|(time, _)| *time).take(rng.index(30)).collect();
            self.entries.retain(|time, _| !oldest.contains(time));
        }
        let origin = rng.index(2 + usize::from(self.has_remote));
        self.write(origin, now, rng.below(3));
    }

    /// Appends an entry. A remote entry is dated before the last `delay` others.
    fn write(&mut self, origin: usize, now: u64, delay: u64) {
        let line = self.written_at.len();
        self.written_at.push(now);
        let mut time = (line as u64 + 10) * 1000;
        if origin == REMOTE {
            time = (time - delay * 1000).max(self.remote_time) + 1;
            self.remote_time = time;
        }
        let counter = &mut self.counters[usize::from(origin == REMOTE)];
        *counter += 1;
        let number = *counter;
        self.entries.insert(time, Entry { origin, number, line });
    }

    /// Builds the header of the remote host's journal file.
    fn remote_header(&self) -> Option<JournalHeader> {
        let mut bytes = [0; JournalHeader::LEN];
        bytes[..8].copy_from_slice(b"LPKSHHRH");
        bytes[72..80].copy_from_slice(&(REMOTE as u64).to_be_bytes());
        let last = self.counters[1];
        // The number of entries, the last and first sequence numbers, and the time of the last entry.
        for (offset, value) in [(152, last), (160, last), (168, 1), (192, self.remote_time)] {
            bytes[offset..offset + 8].copy_from_slice(&value.to_le_bytes());
        }
        JournalHeader::parse(&bytes)
    }

    /// Reads at most `count` entries, calling the tracker as the agent's follower does.
    fn read(&mut self, tracker: &mut Tracker, count: usize, round: &mut Round) {
        let headers = Vec::from_iter(self.remote_header());
        if !std::mem::replace(&mut self.is_running, true) {
            let time = |cursor: String| u64::from_str_radix(cursor.split_once("t=").unwrap().1, 16).unwrap();
            self.next_time = tracker.resume_journal(&headers).map_or(0, time);
        }
        if tracker.skip_late_entries(&headers) {
            round.add_gap(journald::NAME, GapReason::Vacuumed, 0);
        }
        for (time, Entry { origin, number, line }) in self.entries.range(self.next_time..).take(count) {
            self.next_time = time + 1;
            let mut cursor = format!("s={origin:016x}{:016};i={number:x};", 0);
            write!(
                cursor,
                "b={:016x}{:016};t={time:x}",
                u8::from(*origin == REMOTE),
                0
            )
            .unwrap();
            match tracker.advance_journal(cursor, &headers) {
                Continuity::Repeated => continue,
                Continuity::AfterGap => round.add_gap(journald::NAME, GapReason::Vacuumed, 0),
                Continuity::Next => {}
            }
            Event::Journal(format!("{line} .\n").as_bytes()).encode(&mut round.record);
        }
    }
}
