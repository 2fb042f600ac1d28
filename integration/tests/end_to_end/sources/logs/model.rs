//! Tests the log tracker against a seeded model of a writer, logrotate and agent restarts.
//!
//! A *round* is one scan of the log by the tracker. The writer and the rotation can advance between rounds, and also
//! between any two reads within a round.

use holdfast_integration::seed::{self, Rng};
use holdfast_logs::{
    Event, File, Files, GapReason, Listing, ReadError, Role, Round, Stamp, Tracker, events, names,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

const LOG: &str = "app.log";
const PATH: &[u8] = b"/log/app.log";
const ROUNDS: usize = 40;

#[derive(Debug, Clone, Copy)]
struct Setup {
    is_copytruncate: bool,
    /// The first rotation number that is compressed: 1 for `compress`, 2 for `delaycompress`, or 0 for no compression.
    compress_at: usize,
    /// Whether only three rotated files are kept.
    deletes_old_files: bool,
    /// Whether the writer reopens its file only after the compression.
    reopens_late: bool,
    reuses_inodes: bool,
    /// Whether files end with NUL bytes, which later lines replace.
    preallocates: bool,
    /// The length of a line that starts every file.
    banner_len: usize,
}

#[derive(Default)]
struct Inode {
    number: u64,
    /// The decompressed content.
    data: Vec<u8>,
    /// Whether this is a compressed file that is still being written.
    is_unfinished: bool,
    modified: i64,
    changed_at: u64,
}

impl Inode {
    /// The file's size, including preallocated padding.
    fn size(&self, setup: Setup) -> usize {
        if setup.preallocates && !self.is_unfinished && !self.data.is_empty() {
            (self.data.len() + 4).next_multiple_of(2048)
        } else {
            self.data.len()
        }
    }
}

/// One file operation of a rotation.
enum Step {
    Rename(String, String),
    Delete(String),
    Create(String),
    /// Copies or compresses part of a file. The step is repeated until the whole file is copied.
    Copy(String, String),
    Truncate,
    Reopen,
}

/// A simulated log directory with a writer and logrotate.
struct Simulation {
    setup: Setup,
    rng: Rng,
    now: u64,
    /// A counter that makes modification times unique.
    ticks: i64,
    inodes: Vec<Inode>,
    /// The directory: for each file name, its index in `inodes`.
    names: BTreeMap<String, usize>,
    /// The names at the time of the last listing.
    listed: BTreeMap<String, usize>,
    open_inodes: BTreeSet<usize>,
    steps: VecDeque<Step>,
    writer_inode: usize,
    /// The rest of a half-written line.
    unwritten: Vec<u8>,
    lines: usize,
    rotations: usize,
    /// Whether the writer and logrotate pause while the tracker reads.
    is_quiet: bool,
    /// The files that the tracker saw and the data that it stored, for failure messages.
    history: Vec<String>,
}

#[test]
fn every_line_is_stored_once_or_a_gap_is_recorded() {
    let use_run_seed = seed::long() || std::env::var_os("HOLDFAST_SEED").is_some();
    let first_seed = if use_run_seed {
        seed::of_run("log model")
    } else {
        0
    };
    let (mut rotations, mut losses) = (0, 0);
    for case in 0..seed::count(300, 10_000) as u64 {
        // The short run stops once it has the coverage that is asserted below.
        if !seed::long() && case >= 100 && rotations > 1000 && losses > 0 {
            break;
        }
        let (rotated, lost) = run(first_seed + case);
        rotations += rotated;
        losses += usize::from(lost);
    }
    println!("{rotations} rotations; {losses} cases lost lines");
    assert!(rotations > 1000 && losses > 0);
}

#[test]
fn regression_seeds_store_every_line_once() {
    // These seeds once failed. Three have a deleted file next to its compressed copy, one has a write after the
    // listing, and one has a refilled file.
    for seed in [347_212, 351_573, 352_645, 347_407, 354_200] {
        run(59_015_235_000_000 + seed);
    }
    // Here, a later file reuses the inode of a partial copy.
    run(92_740_607_824_274);
    // Here, a stalled copy is completed just after the listing.
    run(74_805_020_365_611);
    run(74_805_020_367_578);
    // Here, two unread files have the same first lines, and the older one is compressed.
    run(180_701_378_754_178);
}

/// Runs one seeded case. Returns the number of rotations, and whether lines were lost.
fn run(seed: u64) -> (usize, bool) {
    let mut simulation = Simulation::new(seed);
    let setup = simulation.setup;
    let mut tracker = Tracker::default();
    let mut stored = vec![simulation.round(&mut tracker)];
    simulation.is_quiet = false;
    for _ in 0..ROUNDS {
        if simulation.rng.chance(0.15) {
            // Simulate an agent restart in which the last records had not become durable.
            let kept = stored.len().saturating_sub(simulation.rng.index(3)).max(1);
            stored.truncate(kept);
            simulation.open_inodes.clear();
            simulation.history.push(format!("restart after round {kept}"));
            tracker = Tracker::resume(&stored[kept - 1].1, simulation.now).unwrap();
            simulation.run_steps(200);
        }
        simulation.run_steps(10);
        // Occasionally more than a minute passes, but only between rotations or during a copy.
        let may_stall = matches!(simulation.steps.front(), None | Some(Step::Copy(..)));
        simulation.now += if may_stall && simulation.rng.chance(0.05) {
            61_000
        } else {
            500
        };
        stored.push(simulation.round(&mut tracker));
    }
    while !simulation.steps.is_empty() || !simulation.unwritten.is_empty() {
        simulation.step();
    }
    simulation.is_quiet = true;
    // Let the tracker catch up in idle rounds, two of which follow a pause of over a minute.
    for pause in [500, 500, 500, 61_000, 500, 500, 61_000, 500, 500] {
        simulation.now += pause;
        stored.push(simulation.round(&mut tracker));
    }

    let (mut data, mut gaps) = (Vec::new(), BTreeSet::new());
    for event in stored.iter().flat_map(|(record, _)| events(record)) {
        match event.unwrap() {
            Event::Data { bytes, .. } => data.extend_from_slice(bytes),
            Event::Gap { reason, .. } => {
                gaps.insert(reason);
            }
            other => panic!("{other:?}"),
        }
    }
    let case = format!(
        "HOLDFAST_SEED={seed} {setup:?} {gaps:?}\n{}",
        simulation.history.join("\n")
    );
    let mut seen = BTreeSet::new();
    for number in line_numbers(&data, &case) {
        assert!(seen.insert(number), "line {number} was stored twice: {case}");
    }
    for inode in simulation.names.values() {
        for number in line_numbers(&simulation.inodes[*inode].data, &case) {
            assert!(
                seen.contains(&number),
                "line {number} is on disk but not stored: {case}"
            );
        }
    }
    let has_lost = seen.len() < simulation.lines;
    let has_gap = gaps.iter().any(|reason| reason.is_loss());
    let has_truncation = setup.is_copytruncate && gaps.contains(&GapReason::Truncated);
    // With `reopens_late`, lines can be written to a deleted file while the agent is stopped. They leave no trace, so
    // that loss cannot be detected.
    assert!(
        !has_lost || has_gap || has_truncation || setup.reopens_late,
        "silent loss: {case}"
    );
    assert!(
        !has_gap || setup.deletes_old_files || setup.reopens_late,
        "false alarm: {case}"
    );
    assert!(simulation.open_inodes.len() <= 1, "files stay open: {case}");
    (simulation.rotations, has_lost)
}

/// Parses the line numbers in `data`, skipping banners. Panics on a torn line.
fn line_numbers(data: &[u8], case: &str) -> Vec<usize> {
    let lines = std::str::from_utf8(data).unwrap().lines();
    let number = |line: &str| {
        line.strip_prefix("line ")?
            .trim_end_matches('.')
            .parse::<usize>()
            .ok()
    };
    lines
        .filter(|line| line.is_empty() || line.bytes().any(|byte| byte != b'#'))
        .map(|line| number(line).unwrap_or_else(|| panic!("torn line {line:?}: {case}")))
        .collect()
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let (is_copytruncate, deletes) = (rng.chance(0.5), rng.chance(0.3));
        let setup = Setup {
            is_copytruncate,
            compress_at: rng.index(3),
            deletes_old_files: deletes,
            reopens_late: !is_copytruncate && rng.chance(0.3),
            // If a file is deleted and its successor has the same inode number and banner, the two cannot be told
            // apart. So a setup that deletes files has neither inode reuse nor a banner.
            reuses_inodes: !deletes && rng.chance(0.5),
            preallocates: seed.is_multiple_of(4),
            banner_len: if deletes { 0 } else { [0, 20, 1500][rng.index(3)] },
        };
        let mut simulation = Self {
            setup,
            rng,
            now: 1_000_000,
            ticks: 0,
            inodes: Vec::new(),
            names: BTreeMap::new(),
            listed: BTreeMap::new(),
            open_inodes: BTreeSet::new(),
            steps: VecDeque::new(),
            writer_inode: 0,
            unwritten: Vec::new(),
            lines: 0,
            rotations: 0,
            is_quiet: true,
            history: Vec::new(),
        };
        simulation.create(LOG.into());
        simulation.write();
        simulation
    }

    /// Advances the tracker by one round. Returns the round's record and the new cursor.
    fn round(&mut self, tracker: &mut Tracker) -> (Vec<u8>, Vec<u8>) {
        self.listed = self.names.clone();
        let named = self.names.iter().map(|(name, inode)| {
            self.describe(
                name,
                *inode,
                if name == LOG { Role::Current } else { Role::Rotated },
            )
        });
        let detached = self.open_inodes.iter().filter(|held| !self.is_named(**held));
        let detached = detached.map(|inode| self.describe(LOG, *inode, Role::Detached));
        let mut listing = Listing::default();
        listing
            .logs
            .insert(PATH.to_vec(), named.chain(detached).collect());
        let (mut round, now) = (Round::default(), self.now);
        tracker.advance(self, &listing, now, &mut round);
        self.record_history(&listing, &round);
        (round.record, tracker.cursor().unwrap())
    }

    fn record_history(&mut self, listing: &Listing, round: &Round) {
        let files = listing.logs.values().flatten().map(|file| {
            let name = String::from_utf8_lossy(&file.name);
            format!("{name}#{}/{}:{}", file.key.1, file.stamp.inode, file.stamp.size)
        });
        let stored = events(&round.record).flatten().map(|event| match event {
            Event::Data { bytes, .. } => String::from_utf8_lossy(bytes)
                .replace(['.', '#'], "")
                .replace("\nline", ""),
            Event::Gap { reason, .. } => reason.as_str().to_owned(),
            Event::Journal(_) | Event::Resumed { .. } => String::new(),
        });
        let (files, stored) = (files.collect::<Vec<_>>().join(" "), stored.collect::<Vec<_>>());
        self.history.push(format!("{}: {files} => {stored:?}", self.now));
    }

    fn describe(&self, name: &str, index: usize, role: Role) -> File {
        let inode = &self.inodes[index];
        File {
            key: (0, index as u64),
            name: name.as_bytes().to_vec(),
            role,
            encoding: names::split_encoding(name.as_bytes()).1,
            stamp: Stamp {
                inode: inode.number,
                size: inode.size(self.setup) as u64,
                modified: inode.modified,
            },
            idle: Duration::from_millis(self.now - inode.changed_at),
        }
    }

    fn is_named(&self, inode: usize) -> bool {
        self.names.values().any(|named| *named == inode)
    }

    fn run_steps(&mut self, max_steps: usize) {
        for _ in 0..self.rng.index(max_steps + 1) {
            self.step();
        }
    }

    fn step(&mut self) {
        if self.rng.chance(0.3) || !self.unwritten.is_empty() && self.rng.chance(0.5) {
            return self.write();
        }
        match self.steps.pop_front() {
            None if self.rng.chance(0.15) && !self.inodes[self.writer_inode].data.is_empty() => {
                self.plan_rotation()
            }
            None => {}
            Some(Step::Rename(from, to)) => {
                let inode = self.names.remove(&from).unwrap();
                self.inodes[inode].changed_at = self.now;
                self.names.insert(to, inode);
            }
            Some(Step::Delete(name)) => {
                let inode = self.names.remove(&name).unwrap();
                self.inodes[inode].changed_at = self.now;
            }
            Some(Step::Create(name)) => self.create(name),
            Some(Step::Copy(from, to)) => {
                let is_complete = self.copy(self.names[&from], self.names[&to], to.ends_with(".gz"));
                if !is_complete {
                    self.steps.push_front(Step::Copy(from, to));
                }
            }
            Some(Step::Truncate) => self.touch(self.writer_inode).data.clear(),
            Some(Step::Reopen) if self.unwritten.is_empty() => self.writer_inode = self.names[LOG],
            Some(Step::Reopen) => self.steps.push_front(Step::Reopen),
        }
    }

    fn write(&mut self) {
        let setup = self.setup;
        let mut bytes = std::mem::take(&mut self.unwritten);
        if bytes.is_empty() {
            if self.inodes[self.writer_inode].data.is_empty() && setup.banner_len > 0 {
                bytes = format!("{}\n", "#".repeat(setup.banner_len)).into_bytes();
            }
            let padding = ".".repeat([0, 30, 700][self.rng.index(3)]);
            bytes.extend_from_slice(format!("line {}{padding}\n", self.lines).as_bytes());
            self.lines += 1;
            if !(setup.is_copytruncate || setup.deletes_old_files || setup.reopens_late)
                && self.rng.chance(0.2)
            {
                let at = 1 + self.rng.index(bytes.len() - 1);
                self.unwritten = bytes.split_off(at);
            }
        }
        self.touch(self.writer_inode).data.extend(bytes);
    }

    fn touch(&mut self, inode: usize) -> &mut Inode {
        self.ticks += 1;
        let inode = &mut self.inodes[inode];
        (inode.modified, inode.changed_at) = (self.now as i64 * 1_000_000 + self.ticks, self.now);
        inode
    }

    fn create(&mut self, name: String) {
        let open = self
            .names
            .values()
            .chain(&self.open_inodes)
            .chain([&self.writer_inode]);
        let used: BTreeSet<u64> = open.filter_map(|at| Some(self.inodes.get(*at)?.number)).collect();
        let index = self.inodes.len();
        let lowest = if self.setup.reuses_inodes {
            1
        } else {
            index as u64 + 1
        };
        self.inodes.push(Inode {
            number: (lowest..u64::MAX).find(|number| !used.contains(number)).unwrap(),
            is_unfinished: name.ends_with(".gz"),
            ..Inode::default()
        });
        self.touch(index);
        self.names.insert(name, index);
    }

    /// Copies all or a random part of the remaining data. Returns whether the copy is complete.
    fn copy(&mut self, from: usize, to: usize, is_compressed: bool) -> bool {
        let mut rest = self.inodes[from].data[self.inodes[to].data.len()..].to_vec();
        let (is_last, modified) = (self.rng.chance(0.5), self.inodes[from].modified);
        if !is_last {
            rest.truncate(self.rng.index(rest.len() + 1));
        }
        let copy = self.touch(to);
        copy.data.extend(rest);
        if is_last && is_compressed {
            (copy.is_unfinished, copy.modified) = (false, modified);
        }
        is_last
    }

    /// Queues the steps of one rotation, in the order in which logrotate performs them.
    fn plan_rotation(&mut self) {
        let setup = self.setup;
        let is_compressed = |number: usize| setup.compress_at > 0 && number >= setup.compress_at;
        let name = |number: usize, gz: bool| format!("{LOG}.{number}{}", if gz { ".gz" } else { "" });
        let compress = || {
            let (plain, compressed) = (name(1, false), name(1, true));
            [
                Step::Create(compressed.clone()),
                Step::Copy(plain.clone(), compressed),
                Step::Delete(plain),
            ]
        };
        let existing = self.names.len() - 1;
        let steps = &mut self.steps;
        if setup.compress_at == 2 && existing > 0 {
            steps.extend(compress());
        }
        for number in (1..=existing).rev() {
            let gz = is_compressed(number + 1);
            steps.push_back(Step::Rename(name(number, gz), name(number + 1, gz)));
        }
        if setup.is_copytruncate {
            steps.extend([
                Step::Create(name(1, false)),
                Step::Copy(LOG.into(), name(1, false)),
                Step::Truncate,
            ]);
        } else {
            steps.extend([Step::Rename(LOG.into(), name(1, false)), Step::Create(LOG.into())]);
        }
        steps.extend((!setup.reopens_late).then_some(Step::Reopen));
        if setup.compress_at == 1 {
            steps.extend(compress());
        }
        if setup.deletes_old_files && existing == 3 {
            steps.push_back(Step::Delete(name(4, is_compressed(4))));
        }
        steps.extend(setup.reopens_late.then_some(Step::Reopen));
        self.rotations += 1;
    }

    /// Sometimes lets the writer and logrotate advance, then opens a file. Fails if the file is not held open and no
    /// longer has its listed name.
    fn open(&mut self, file: &File) -> Result<&Inode, ReadError> {
        if !self.is_quiet && self.rng.chance(0.1) {
            self.run_steps(12);
        }
        let index = file.key.1 as usize;
        let has_name =
            |(name, inode): (&String, &usize)| *inode == index && self.listed.get(name) == Some(inode);
        if self.open_inodes.contains(&index) || self.names.iter().any(has_name) {
            Ok(&self.inodes[index])
        } else {
            Err(ReadError::Changed)
        }
    }
}

impl Files for Simulation {
    fn read(&mut self, file: &File, offset: u64, len: usize) -> Result<Vec<u8>, ReadError> {
        let setup = self.setup;
        let inode = self.open(file)?;
        let rest = inode.data.get(offset as usize..).unwrap_or_default();
        if inode.is_unfinished && rest.len() < len {
            return Err(ReadError::Damaged);
        }
        let mut bytes = rest[..len.min(rest.len())].to_vec();
        bytes.resize(len.min(inode.size(setup).saturating_sub(offset as usize)), 0);
        Ok(bytes)
    }

    fn content_len(&mut self, file: &File) -> Result<u64, ReadError> {
        let setup = self.setup;
        let inode = self.open(file)?;
        if inode.is_unfinished {
            return Err(ReadError::Damaged);
        }
        Ok(inode.size(setup) as u64)
    }

    fn hold(&mut self, _: &[u8], file: &File) {
        if self.open(file).is_ok() {
            self.open_inodes.insert(file.key.1 as usize);
        }
    }

    fn release(&mut self, file: &File) {
        self.open_inodes.remove(&(file.key.1 as usize));
    }
}
