//! Starts a server on a restored cluster, and follows it until it has recovered.
//!
//! What it reports is read from the files that servers keep for that: `postmaster.pid`, whose last line is their state,
//! `pg_control`, and the history of the timeline that a promotion begins, which says where and why it began. So no
//! connection is needed, and no name or password. Sources: the documentation of `pg_ctl`, and files of real servers.

pub(super) mod preload;
pub(super) mod process;
pub(super) mod run_as;
pub(super) mod scratch;
pub mod scratch_settings;
mod start_log;

use super::{DataDir, wal::replay_end};
use crate::{
    RestoreError, Result,
    error::postgres::{PostgresError, program_dirs::packaged},
};
use holdfast_core::limits::PG_HISTORY_MAX;
use holdfast_postgres::{Branch, CONTROL_FILE_LEN, ControlFile, DbState, Lsn, TimelineHistory, TimelineId};
use process::is_running;
use run_as::{Network, RunAs};
use start_log::{LOG, StartLog, TAIL};
use std::{
    collections::BTreeSet,
    env,
    io::Read as _,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    thread,
    time::Duration,
};

const PID_FILE: &str = "postmaster.pid";
const CONTROL: &str = "global/pg_control";
/// Between two looks.
const PAUSE: Duration = Duration::from_millis(200);
/// Longest that is waited for: replay may take days, and a server that ended is noticed.
const SECONDS: &str = "8640000";
/// Most of `postmaster.pid`.
const PID_MAX: usize = 4096;
/// Times that the control file is read while it does not match its checksum: the server may be writing it.
const TRIES: usize = 20;

/// A server to be started.
#[derive(Debug, Clone)]
pub struct Start {
    /// Its data directory.
    pub dir: PathBuf,
    /// Its major version.
    pub major: u32,
    /// Options for it, as `pg_ctl -o` takes them.
    pub options: Option<String>,
    /// What it does in the end.
    pub until: Until,
    /// What it reaches.
    pub network: Network,
    /// Somebody else asks for it than who runs this process: then no other user may be able to put another cluster in the directory's
    /// place meanwhile.
    pub for_others: bool,
}

/// What a server does once it has recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// It takes writes.
    Ready,
    /// It answers queries and waits for more WAL.
    Reading,
    /// It answers queries and has paused replay at its target.
    Paused,
    /// It stops.
    Stopped,
}

/// How far a server came.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Started {
    /// What it does now.
    pub state: ServerState,
    /// The timeline that it is on.
    pub timeline: TimelineId,
    /// Where recovery ended; of a server that still reads, where it surely came to.
    pub lsn: Lsn,
    /// Why there, as the server says it.
    pub reason: Option<String>,
    /// What it printed.
    pub log: PathBuf,
}

/// What a server does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    /// It takes writes.
    Ready,
    /// It answers queries, and replays or waits at its target.
    Reading,
    /// It stopped at its target.
    Stopped,
}

/// Starts it; calls `looked` with where replay surely came to, again and again. The server outlives this process. On a thread
/// that may wait.
///
/// # Errors
/// When its programs are not on this machine, or it ended: then with what it printed last; `Interrupted` when `looked` gives
/// false, and `Corrupt` when replay ended before the last commit: then the server goes on.
pub fn start(start: &Start, mut looked: impl FnMut(Lsn) -> bool) -> Result<Started> {
    let dir = &DataDir::open(&start.dir)?;
    if start.for_others {
        dir.refuse_replaceable()?;
    }
    let owner = dir.owner();
    let bin = programs(start.major, owner).ok_or(PostgresError::NoPrograms { major: start.major })?;
    let log = start.dir.join(LOG);
    let before = histories(dir)?;
    let last_commit = replay_end::last_commit(dir, control_file(dir)?.wal_segment_size)?;
    let mut logs = StartLog::before_start(dir);
    let mut waiter = launch(start, &bin, owner, &log)?;
    let mut failed = false;
    loop {
        let control = control_file(dir)?;
        let reached = control.recovery.min_lsn.max(control.checkpoint.redo);
        let is_waiting = waiter.try_wait().map_err(io("wait for", &bin))?;
        // `pg_ctl` ends when the server answers queries, or has ended.
        failed |= is_waiting.is_some_and(|status| !status.success());
        let is_readable =
            start.until == Until::Reading || (start.until == Until::Paused && logs.has_paused(dir)?);
        match (is_waiting.is_some(), state_of(dir)?) {
            // They call themselves ready as soon as they answer queries.
            (true, Some(State::Ready)) if control.state == DbState::InProduction => {
                return replay_end::check(ready(dir, &control, &before, log)?, last_commit);
            }
            (true, Some(State::Ready | State::Standby)) if is_readable => {
                return Ok(Started {
                    state: ServerState::Reading,
                    timeline: control
                        .recovery
                        .min_timeline
                        .unwrap_or(control.checkpoint.timeline),
                    lsn: reached,
                    reason: None,
                    log,
                });
            }
            (true, None) if control.state == DbState::ShutDownInRecovery && start.until == Until::Stopped => {
                return Ok(Started {
                    state: ServerState::Stopped,
                    timeline: control.checkpoint.timeline,
                    lsn: reached,
                    reason: None,
                    log,
                });
            }
            (true, None) => return Err(ended(start, dir, &logs, &complaint(&mut waiter))),
            (true, Some(_)) if failed => return Err(ended(start, dir, &logs, &complaint(&mut waiter))),
            _ => {}
        }
        if !looked(reached) {
            // The waiter is no server: it only looks.
            let _ = waiter.kill();
            let _ = waiter.wait();
            return Err(RestoreError::Interrupted);
        }
        thread::park_timeout(PAUSE);
    }
}

/// The directory with the programs of that version: where packages put them, or on the path.
#[must_use]
pub fn programs(major: u32, owner: RunAs) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let places = packaged(major)
        .into_iter()
        .map(PathBuf::from)
        .chain(env::split_paths(&path));
    places
        .filter(|dir| dir.is_absolute())
        .find(|dir| is_of(dir, major, owner))
}

fn is_of(dir: &Path, major: u32, owner: RunAs) -> bool {
    if !dir.join("pg_ctl").is_file() {
        return false;
    }
    let asked = owner
        .command(&dir.join("postgres"), Network::Shared)
        .arg("--version")
        .output();
    asked.is_ok_and(|said| major_in(&String::from_utf8_lossy(&said.stdout)) == Some(major))
}

/// The major version in what `postgres --version` prints.
fn major_in(text: &str) -> Option<u32> {
    let number = text.strip_prefix("postgres (PostgreSQL) ")?;
    let digits = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
    number[..digits].parse().ok()
}

fn launch(start: &Start, bin: &Path, owner: RunAs, log: &Path) -> Result<Child> {
    let program = bin.join("pg_ctl");
    let mut command = owner.command(&program, start.network);
    command.args(["start", "--wait", "--silent", "--timeout", SECONDS, "--pgdata"]);
    command.arg(&start.dir).arg("--log").arg(log);
    // Whatever files and options say: it is this directory that is started, and nobody else's.
    let dir = start.dir.display().to_string().replace('\'', r"'\''");
    let options = start.options.as_deref().unwrap_or_default();
    // Who answers queries needs settings as large as the origin's, which may have grown since the backup, and waits for
    // ever without them. One that only recovers does not.
    let more = match start.until {
        Until::Ready => " -c hot_standby=off",
        // Without a connection, only the log shows that replay has paused.
        Until::Paused => {
            " -c logging_collector=off -c log_destination=stderr -c log_min_messages=warning -c lc_messages=C"
        }
        Until::Reading | Until::Stopped => "",
    };
    command
        .arg("--options")
        .arg(format!("{options} -c data_directory='{dir}'{more}"));
    // What is typed here does not reach it: interrupted, it would stop the server.
    command.process_group(0);
    // The owner may not be allowed where this process runs.
    command.current_dir(&start.dir);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    command.spawn().map_err(io("run", &program))
}

/// The state in `postmaster.pid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Starting,
    Standby,
    Ready,
    Stopping,
}

/// None where no server runs; one that was killed leaves its file.
fn state_of(dir: &DataDir) -> Result<Option<State>> {
    let Some(bytes) = dir.read(PID_FILE, PID_MAX)? else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&bytes);
    let pid = text.lines().next().and_then(|line| line.trim().parse().ok());
    let is_gone = pid
        .and_then(rustix::process::Pid::from_raw)
        .is_some_and(|pid| !is_running(pid));
    Ok((!is_gone).then(|| state_in(&text)))
}

/// Its eighth line; it comes last, so that a file without it is of a server that starts.
fn state_in(text: &str) -> State {
    match text.lines().nth(7).map(str::trim) {
        Some("ready") => State::Ready,
        Some("standby") => State::Standby,
        Some("stopping") => State::Stopping,
        _ => State::Starting,
    }
}

fn control_file(dir: &DataDir) -> Result<ControlFile> {
    let mut tries = TRIES;
    loop {
        let bytes = dir.read(CONTROL, CONTROL_FILE_LEN + 1)?.unwrap_or_default();
        match ControlFile::decode(&bytes) {
            Ok(control) => return Ok(control),
            Err(_) if tries > 1 => tries -= 1,
            Err(source) => {
                return Err(PostgresError::File {
                    what: dir.shown(CONTROL),
                    source,
                }
                .into());
            }
        }
        thread::park_timeout(PAUSE / 10);
    }
}

/// A server that takes writes: if it was promoted, its timeline's history says where.
fn ready(
    dir: &DataDir,
    control: &ControlFile,
    before: &BTreeSet<TimelineId>,
    log: PathBuf,
) -> Result<Started> {
    // A promoted server makes its first checkpoint a little later; what lay there before is of others.
    let new = histories(dir)?.difference(before).max().copied();
    let (timeline, left) = match new {
        Some(timeline) => (timeline, history(dir, timeline)?),
        None => (control.checkpoint.timeline, None),
    };
    Ok(Started {
        state: ServerState::Ready,
        timeline,
        lsn: left.as_ref().map_or(control.checkpoint.redo, |left| left.left_at),
        reason: left.map(|left| left.reason).filter(|reason| !reason.is_empty()),
        log,
    })
}

/// The timelines of which there is a history. A promotion takes the first free number, which need not be the highest.
fn histories(dir: &DataDir) -> Result<BTreeSet<TimelineId>> {
    let names = dir.wal()?.names("")?;
    let timelines = names.iter().filter_map(|name| {
        let digits = name.strip_suffix(".history").filter(|digits| digits.len() == 8)?;
        TimelineId::new(u32::from_str_radix(digits, 16).ok()?)
    });
    Ok(timelines.collect())
}

/// Where a timeline left the one before it.
fn history(dir: &DataDir, timeline: TimelineId) -> Result<Option<Branch>> {
    let (dir, name) = (dir.wal()?, format!("{:08X}.history", timeline.get()));
    let bytes = dir.read(&name, PG_HISTORY_MAX + 1)?.unwrap_or_default();
    let history = TimelineHistory::parse(timeline, &bytes).map_err(|source| PostgresError::File {
        what: dir.shown(&name),
        source,
    })?;
    Ok(history.branches().last().cloned())
}

/// What `pg_ctl` itself printed before it ended.
fn complaint(waiter: &mut Child) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = waiter.stderr.take()
        && rustix::io::ioctl_fionbio(&pipe, true).is_ok()
    {
        // What was read before an error is all that there is.
        let _ = pipe.take(TAIL).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn ended(start: &Start, dir: &DataDir, logs: &StartLog, complaint: &str) -> RestoreError {
    let (log, said) = logs.collected(dir, &start.dir).unwrap_or_else(|| {
        let said = logs
            .printed(dir)
            .unwrap_or_else(|error| format!("(its log cannot be read: {error})"));
        (start.dir.join(LOG), said)
    });
    let said = if said.is_empty() { complaint } else { &said }.trim();
    PostgresError::NotRecovered {
        dir: start.dir.display().to_string(),
        log,
        // It goes to terminals, and whoever owns the directory may write anything into it.
        said: said.replace(|c: char| c.is_control() && c != '\n', " "),
    }
    .into()
}

fn io(doing: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> RestoreError {
    let what = path.display().to_string();
    move |source| RestoreError::Io { doing, what, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::postgres::wal::directory::NAME as WAL;

    #[test]
    fn versions_are_told_apart() {
        for (text, major) in [
            ("postgres (PostgreSQL) 15.13 (Debian 15.13-0+deb12u1)\n", Some(15)),
            ("postgres (PostgreSQL) 17\n", Some(17)),
            ("postgres (PostgreSQL) 18beta1\n", Some(18)),
            ("postgres (EnterpriseDB) 15.1\n", None),
            ("", None),
        ] {
            assert_eq!(major_in(text), major, "{text:?}");
        }
    }

    #[test]
    fn a_server_without_its_last_line_starts() {
        let lines = "42\n/srv/pg\n1764288000\n5432\n/tmp\n\n  5432001         3\n";
        assert_eq!(state_in(lines), State::Starting);
        for (word, state) in [
            ("starting", State::Starting),
            ("standby ", State::Standby),
            ("ready   ", State::Ready),
            ("stopping", State::Stopping),
        ] {
            assert_eq!(state_in(&format!("{lines}{word}\n")), state);
        }
    }

    #[test]
    fn the_newest_history_says_where_its_timeline_began() {
        let temporary = tempfile::tempdir().unwrap();
        let wal = temporary.path().join(WAL);
        std::fs::create_dir(&wal).unwrap();
        let write = |name: &str, text: &str| std::fs::write(wal.join(name), text).unwrap();
        let timeline = |number| TimelineId::new(number).unwrap();
        let dir = &DataDir::open(temporary.path()).unwrap();
        assert_eq!(histories(dir).unwrap().pop_last(), None);
        write("00000002.history", "1\t0/3000000\tno recovery target specified\n");
        write(
            "0000000A.history",
            "1\t0/3000000\tx\n2\t0/5000148\tbefore 2026-11-27\n",
        );
        write("x.history", "");
        assert_eq!(histories(dir).unwrap().pop_last(), Some(timeline(10)));
        let left = history(dir, timeline(10)).unwrap().unwrap();
        assert_eq!(left.reason, "before 2026-11-27");
        assert_eq!(left.left_at.to_string(), "0/5000148");
    }

    #[test]
    fn what_its_owner_puts_in_the_place_of_a_servers_files_is_not_told() {
        let temporary = tempfile::tempdir().unwrap();
        let (path, secret) = (temporary.path().join("data"), temporary.path().join("secret"));
        for dir in ["global", WAL] {
            std::fs::create_dir_all(path.join(dir)).unwrap();
        }
        std::fs::write(&secret, "root's secret").unwrap();
        let start = Start {
            dir: path.clone(),
            major: 15,
            options: None,
            until: Until::Ready,
            network: Network::None,
            for_others: true,
        };
        let dir = &DataDir::open(&path).unwrap();
        let timeline = TimelineId::new(2).unwrap();
        let history_name = format!("{WAL}/00000002.history");
        let names = [LOG, PID_FILE, CONTROL, &history_name];
        let pipe = |at: &Path| {
            use rustix::fs::{CWD, FileType, Mode, mknodat};
            mknodat(CWD, at, FileType::Fifo, Mode::RWXU, 0).unwrap();
        };
        let link = |at: &Path| std::os::unix::fs::symlink(&secret, at).unwrap();
        for replace in [&link as &dyn Fn(&Path), &pipe] {
            names.iter().for_each(|name| replace(&path.join(name)));
            let told = [
                ended(&start, dir, &StartLog::default(), "").to_string(),
                format!("{:?}", ended(&start, dir, &StartLog::default(), "")),
                state_of(dir).unwrap_err().to_string(),
                control_file(dir).unwrap_err().to_string(),
                history(dir, timeline).unwrap_err().to_string(),
            ];
            assert!(!told.iter().any(|told| told.contains("root's")), "{told:?}");
            names
                .iter()
                .for_each(|name| std::fs::remove_file(path.join(name)).unwrap());
        }
    }
}
