//! Follows the systemd journal through `journalctl`.
//!
//! In this file, *journal* means the systemd journal, and a *cursor* is journald's identifier of an entry. An entry is
//! *late* if it appears after `journalctl` has delivered newer ones; it is then skipped and recorded as a gap.

use super::journal_files::JournalFiles;
use crate::restore::PathFilter;
use holdfast_engine::{blocking::blocking, config::journald::JournaldConfig};
use holdfast_logs::{
    Continuity, Event, GapReason, JournaldSettings, Round, Tracker,
    journald::{self, Entry},
};
use parking_lot::Mutex;
use std::{
    io::{self, BufReader, Read as _},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout_at},
};

/// A stream record is closed once it reaches this length. With the entry that crosses the limit, it still fits into 1
/// MiB.
const RECORD_LEN: usize = 512 << 10;
/// Maximum number of entries queued between the reading thread and the follower. Each has up to 256 KiB.
const QUEUE_LEN: usize = 16;
/// Maximum length of a cursor. journald's cursors have about 130 bytes.
const CURSOR_MAX: usize = 1024;
/// Maximum number of bytes kept from the standard error of `journalctl`.
pub(super) const STDERR_MAX: usize = 500;
/// The pause before `journalctl` is started again.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How often the journal's directories are checked for late entries and namespaces.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

pub(super) const NOT_ALLOWED: &str = "reading the systemd journal is not allowed on this host; set `allow = true` under [journald] in agent.toml";

/// A `journalctl` command that exports every entry.
pub(super) fn command(config: &JournaldConfig, settings: &JournaldSettings) -> Result<Command, &'static str> {
    let mut command = Command::new("journalctl");
    command
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    // Without --merge, --follow shows only the current boot.
    command.args(["--output=export", "--all", "--merge", "--no-pager"]);
    match (&config.directory, settings.other_namespace()) {
        (Some(_), Some(_)) => {
            return Err(
                "`namespace` cannot be used together with `directory` under [journald] in agent.toml",
            );
        }
        (Some(directory), None) => command.arg("--directory").arg(directory),
        (None, Some(namespace)) => command.arg(format!("--namespace={namespace}")),
        (None, None) => &mut command,
    };
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    Ok(command)
}

/// A reader of the systemd journal. It runs `journalctl`, and restarts it after a failure.
pub(super) struct Journal {
    settings: JournaldSettings,
    config: JournaldConfig,
    files: JournalFiles,
    next_scan_at: Instant,
    /// The systemd units to store. They are filtered here instead of by `journalctl`, so that the cursor keeps moving
    /// while the selected units are silent.
    units: PathFilter,
    process: Option<Process>,
    restart_at: Instant,
    /// Why no entries are being read.
    pub problem: Option<String>,
}

impl Journal {
    pub fn new(settings: &JournaldSettings, config: &JournaldConfig) -> Self {
        let patterns = settings.patterns();
        Self {
            settings: settings.clone(),
            config: config.clone(),
            files: JournalFiles::default(),
            next_scan_at: Instant::now(),
            units: PathFilter::new(patterns.iter().map(String::as_bytes)),
            process: None,
            restart_at: Instant::now(),
            problem: None,
        }
    }

    /// Returns warnings about omitted namespaces, and any messages of `journalctl`, such as missing permissions.
    pub fn warnings(&self) -> impl Iterator<Item = String> + use<> {
        let text = self.process.as_ref().map(|process| process.stderr.lock().clone());
        let printed = text
            .filter(|text| !text.is_empty())
            .map(|text| format!("journalctl: {text}"));
        let omitted = self
            .files
            .omitted_namespaces()
            .map(|(why, fix)| format!("{why}; {fix}"));
        printed.into_iter().chain(omitted)
    }

    /// Stops `journalctl`, which keeps deleted journal files open while its output is not read.
    pub fn pause(&mut self) {
        self.process = None;
    }

    /// Collects entries until the deadline or until the record is full, and advances the cursor past them.
    ///
    /// `since` is when the systemd journal was last read, which is the start time of any gap.
    pub async fn collect(&mut self, tracker: &mut Tracker, since: u64, deadline: Instant) -> Round {
        let mut round = Round::default();
        let is_scan_due = Instant::now() >= self.next_scan_at;
        if is_scan_due {
            self.scan_directories().await;
        }
        if self.process.is_none() && Instant::now() >= self.restart_at {
            match self.start(tracker) {
                Ok(process) => self.process = Some(process),
                Err(problem) => self.schedule_restart(problem),
            }
        }
        // One gap covers everything that is skipped in a round.
        let mut has_gap =
            is_scan_due && self.process.is_some() && tracker.skip_late_entries(&self.files.headers);
        if has_gap {
            round.add_gap(journald::NAME, GapReason::Vacuumed, since);
        }
        while let Some(process) = &mut self.process {
            let Ok(received) = timeout_at(deadline, process.entries.recv()).await else {
                // `journalctl` is silent but has kept running, so an earlier failure is over.
                if process.started.elapsed() >= RESTART_DELAY {
                    self.problem = None;
                }
                return round;
            };
            // A closed channel or an entry without a valid cursor means that `journalctl` has failed.
            let next_cursor = received.as_ref().and_then(cursor_of);
            let (Some(entry), Some(next_cursor)) = (received, next_cursor) else {
                let problem = format!(
                    "journalctl stopped or its output is invalid. {}",
                    process.stderr.lock()
                );
                self.schedule_restart(problem);
                break;
            };
            self.problem = None;
            let is_backlogged = !process.entries.is_empty();
            if tracker.needs_journal_headers(&next_cursor) {
                self.scan_directories().await;
            }
            match tracker.advance_journal(next_cursor, &self.files.headers) {
                Continuity::Repeated => continue,
                Continuity::AfterGap if !has_gap => {
                    round.add_gap(journald::NAME, GapReason::Vacuumed, since);
                    has_gap = true;
                }
                Continuity::AfterGap | Continuity::Next => {}
            }
            if self.units.is_empty() || journald::units(&entry.bytes).any(|unit| self.units.matches(unit)) {
                Event::Journal(&entry.bytes).encode(&mut round.record);
                if entry.is_shortened {
                    round.add_gap(journald::NAME, GapReason::Oversized, since);
                }
            }
            if round.record.len() >= RECORD_LEN || Instant::now() >= deadline {
                round.has_more = is_backlogged || round.record.len() >= RECORD_LEN;
                return round;
            }
        }
        sleep_until(deadline).await;
        round
    }

    fn start(&self, tracker: &mut Tracker) -> Result<Process, String> {
        if !self.config.allow {
            return Err(NOT_ALLOWED.to_owned());
        }
        let command = command(&self.config, &self.settings)?;
        Process::start(command, tracker.resume_journal(&self.files.headers))
            .map_err(|error| format!("cannot run journalctl: {error}"))
    }

    /// Lists the journal files again, and reads their headers.
    async fn scan_directories(&mut self) {
        let (settings, config) = (self.settings.clone(), self.config.clone());
        if let Ok(files) = blocking(move || Ok(JournalFiles::find(&settings, &config))).await {
            self.files = files;
        }
        self.next_scan_at = Instant::now() + SCAN_INTERVAL;
    }

    fn schedule_restart(&mut self, problem: String) {
        self.process = None;
        self.problem = Some(problem);
        self.restart_at = Instant::now() + RESTART_DELAY;
    }
}

fn cursor_of(entry: &Entry) -> Option<String> {
    let cursor = journald::field(&entry.bytes, "__CURSOR").filter(|cursor| cursor.len() <= CURSOR_MAX)?;
    String::from_utf8(cursor.to_vec()).ok()
}

/// A running `journalctl`. It is killed when this is dropped.
struct Process {
    child: Child,
    started: Instant,
    entries: mpsc::Receiver<Entry>,
    stderr: Arc<Mutex<String>>,
}

impl Process {
    fn start(mut command: Command, cursor: Option<String>) -> io::Result<Self> {
        command.args(["--follow", "--no-tail"]);
        command.args(cursor.map(|cursor| format!("--cursor={cursor}")));
        let (sender, entries) = mpsc::channel(QUEUE_LEN);
        let mut process = Self {
            child: command.spawn()?,
            started: Instant::now(),
            entries,
            stderr: Arc::default(),
        };
        let (Some(stdout), Some(mut stderr)) = (process.child.stdout.take(), process.child.stderr.take())
        else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let messages = Arc::clone(&process.stderr);
        std::thread::Builder::new().spawn(move || {
            let mut buffer = [0; STDERR_MAX];
            while let Ok(len @ 1..) = stderr.read(&mut buffer) {
                let mut messages = messages.lock();
                if messages.len() < STDERR_MAX {
                    messages.push_str(&String::from_utf8_lossy(&buffer[..len]).replace('\n', " "));
                }
            }
        })?;
        std::thread::Builder::new().spawn(move || {
            let mut stdout = BufReader::new(stdout);
            while let Ok(Some(entry)) = journald::read_entry(&mut stdout) {
                if sender.blocking_send(entry).is_err() {
                    break;
                }
            }
        })?;
        Ok(process)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
