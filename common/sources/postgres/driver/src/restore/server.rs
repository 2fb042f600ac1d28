//! Starts a server on a restored cluster and monitors it until it has recovered.
//!
//! Progress is read from the server's own files, so no connection, user name or password is needed. The last line of
//! `postmaster.pid` gives its state, and `pg_control` its position. After a promotion, the new timeline's history file
//! records where and why recovery ended. This is based on the `pg_ctl` documentation and on files from real servers.

pub(super) mod copy;
pub(super) mod preload;
pub(super) mod process;
pub(super) mod running;
pub(super) mod scratch;
pub mod scratch_settings;
mod start_log;

use super::{
    DataDir,
    instant::{self, promotion, state::CONTROL_NAME},
    plan::owner_view::OwnerView,
    wal::replay_end,
};
use crate::restore::error::{PostgresError, program_dirs::package_bin_dirs};
use holdfast_core::{fault::denied, limits::PG_HISTORY_MAX};
use holdfast_postgres::{Branch, CONTROL_FILE_LEN, ControlFile, DbState, Lsn, TimelineHistory, TimelineId};
use holdfast_process::{Network, RunAs};
use holdfast_restore::{RestoreError, Result, error::io_error};
use process::is_running;
use start_log::{LOG, QUOTED_LEN_MAX, StartLog};
use std::{
    collections::BTreeSet,
    env,
    io::Read as _,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

const PID_FILE: &str = "postmaster.pid";
const CONTROL_FILE: &str = "global/pg_control";
/// Interval between checks of the server's state.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for `pg_ctl`. It is very long because replay may take days, and a server that exits is noticed anyway.
const PG_CTL_TIMEOUT_SECS: &str = "8640000";
/// Maximum number of bytes read from `postmaster.pid`.
const PID_FILE_LEN_MAX: usize = 4096;
/// Maximum number of attempts to read the control file. Its checksum can be wrong while the server is writing it.
const CONTROL_READ_ATTEMPTS: usize = 20;
/// How long `pg_ctl` may take to create the server's process.
const SPAWN_TIMEOUT: Duration = Duration::from_secs(30);
/// The first major version with the setting `recovery_prefetch`.
const RECOVERY_PREFETCH_SINCE: u32 = 15;

/// A request to start a server.
#[derive(Debug, Clone)]
pub struct Start {
    /// Its data directory.
    pub dir: PathBuf,
    /// Its major version.
    pub major: u32,
    /// Server options, in the form that `pg_ctl -o` takes.
    pub options: Option<String>,
    /// The state to wait for.
    pub until: Until,
    /// The server's network access.
    pub network: Network,
    /// Whether the request comes from someone other than this process's user. If so, the start is refused when another
    /// user could swap the directory for another cluster.
    pub for_others: bool,
}

/// The state that a server should reach after recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Until {
    /// It accepts writes.
    Ready,
    /// It answers queries and waits for more WAL.
    Reading,
    /// It answers queries and has paused replay at its target.
    Paused,
    /// It shuts down.
    Stopped,
}

/// The state that a started server has reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Started {
    /// The server's current state.
    pub state: ServerState,
    /// The server's timeline.
    pub timeline: TimelineId,
    /// Where recovery ended or, if it continues, a position that replay has certainly reached.
    pub lsn: Lsn,
    /// The server's reason for ending recovery there.
    pub reason: Option<String>,
    /// The path of the server's log.
    pub log: PathBuf,
}

/// The state of a server after its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    /// It accepts writes.
    Ready,
    /// It answers queries, and is replaying or paused at its target.
    Reading,
    /// It shut down at its target.
    Stopped,
}

/// Starts the server and waits for it, repeatedly calling `on_progress` with a position that replay has reached. The
/// server outlives this process. Blocking.
///
/// # Errors
/// If the server programs are not installed, or if the server exits, in which case the error quotes the end of its log.
/// `Interrupted` if `on_progress` returns false, and `Corrupt` if replay ended before the last commit; in these two
/// cases the server keeps running.
pub fn start(start: &Start, on_progress: impl FnMut(Lsn) -> bool) -> Result<Started> {
    let started = Starting::begin(start)?.wait(on_progress);
    started.inspect(|_| instant::state::remove_after_start(&start.dir))
}

/// A server that has been launched, and may still be recovering. It keeps running when this is dropped.
pub struct Starting {
    start: Start,
    dir: DataDir,
    bin: PathBuf,
    old_timelines: BTreeSet<TimelineId>,
    /// The last commit in the WAL, which replay must reach.
    pub(super) last_commit: Option<Lsn>,
    logs: StartLog,
    pg_ctl: Child,
}

impl Drop for Starting {
    fn drop(&mut self) {
        // This kills only the waiting `pg_ctl`, not the server.
        let _ = self.pg_ctl.kill();
        let _ = self.pg_ctl.wait();
    }
}

impl Starting {
    pub(super) fn begin(start: &Start) -> Result<Self> {
        Self::begin_in(start, DataDir::open(&start.dir)?)
    }

    /// Launches the server, and reads its files through `dir`.
    fn begin_in(start: &Start, dir: DataDir) -> Result<Self> {
        if start.for_others {
            dir.refuse_replaceable()?;
        }
        let owner = dir.owner();
        let bin = programs(start.major, owner).ok_or(PostgresError::NoPrograms { major: start.major })?;
        let old_timelines = timelines_with_history(&dir)?;
        let last_commit = replay_end::last_commit(&dir, control_file(&dir)?.wal_segment_size)?;
        if let Some(pid) = dir
            .read(PID_FILE, PID_FILE_LEN_MAX)?
            .as_deref()
            .and_then(parse_pid)
        {
            process::wait_until_reaped(pid);
        }
        let logs = StartLog::before_start(&dir);
        let pg_ctl = launch(start, &dir, &bin, &dir.log_dir().path_of(LOG))?;
        Ok(Self {
            start: start.clone(),
            dir,
            bin,
            old_timelines,
            last_commit,
            logs,
            pg_ctl,
        })
    }

    /// Whether the server is running or about to run, and its directory is still accessible.
    pub(super) fn is_alive(&mut self) -> bool {
        let is_launching = matches!(self.pg_ctl.try_wait(), Ok(None));
        read_state(&self.dir).is_ok_and(|state| is_launching || state.is_some())
    }

    /// Waits until the server's process exists or has failed. Before that, an attempt to stop it could miss it.
    pub(super) fn wait_until_spawned(&mut self) {
        let deadline = Instant::now() + SPAWN_TIMEOUT;
        while self.is_alive() && matches!(read_state(&self.dir), Ok(None)) && Instant::now() < deadline {
            thread::park_timeout(POLL_INTERVAL);
        }
    }

    /// Waits for the server as [`start`] does. Blocking.
    pub fn wait(mut self, mut on_progress: impl FnMut(Lsn) -> bool) -> Result<Started> {
        let (start, dir, bin) = (&self.start, &self.dir, &self.bin);
        let (logs, pg_ctl) = (&mut self.logs, &mut self.pg_ctl);
        let log = dir.log_dir().path_of(LOG);
        let mut has_pg_ctl_failed = false;
        loop {
            let control = control_file(dir)?;
            let replayed_lsn = control.recovery.min_lsn.max(control.checkpoint.redo);
            let exit_status = pg_ctl.try_wait().map_err(io_error("wait for", bin))?;
            // `pg_ctl` exits once the server answers queries or has exited.
            has_pg_ctl_failed |= exit_status.is_some_and(|status| !status.success());
            let accepts_standby =
                start.until == Until::Reading || (start.until == Until::Paused && logs.has_paused(dir)?);
            // Whether `pg_ctl` has exited, and the server's state. The state is `None` if no server is running.
            match (exit_status.is_some(), read_state(dir)?) {
                // A server reports "ready" as soon as it answers queries, so also check that recovery has ended.
                (true, Some(PidFileState::Ready)) if control.state == DbState::InProduction => {
                    let started = describe_ready(dir, &control, &self.old_timelines, log)?;
                    return replay_end::check(started, self.last_commit);
                }
                (true, Some(PidFileState::Ready | PidFileState::Standby)) if accepts_standby => {
                    return Ok(Started {
                        state: ServerState::Reading,
                        timeline: control
                            .recovery
                            .min_timeline
                            .unwrap_or(control.checkpoint.timeline),
                        lsn: replayed_lsn,
                        reason: (start.until == Until::Paused).then(|| "paused at its target".to_owned()),
                        log,
                    });
                }
                (true, None)
                    if control.state == DbState::ShutDownInRecovery && start.until == Until::Stopped =>
                {
                    return Ok(Started {
                        state: ServerState::Stopped,
                        timeline: control.checkpoint.timeline,
                        lsn: replayed_lsn,
                        reason: None,
                        log,
                    });
                }
                (true, None) => return Err(start_failure(start, dir, logs, &pg_ctl_stderr(pg_ctl))),
                (true, Some(_)) if has_pg_ctl_failed => {
                    return Err(start_failure(start, dir, logs, &pg_ctl_stderr(pg_ctl)));
                }
                _ => {}
            }
            if !on_progress(replayed_lsn) {
                return Err(RestoreError::Interrupted);
            }
            thread::park_timeout(POLL_INTERVAL);
        }
    }
}

/// Finds the directory with the programs of this major version, in the usual package locations or on `PATH`.
pub fn programs(major: u32, owner: RunAs) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let candidates = package_bin_dirs(major)
        .into_iter()
        .map(PathBuf::from)
        .chain(env::split_paths(&path));
    candidates
        .filter(|dir| dir.is_absolute())
        .find(|dir| has_version(dir, major, owner))
}

fn has_version(dir: &Path, major: u32, owner: RunAs) -> bool {
    if !dir.join("pg_ctl").is_file() {
        return false;
    }
    let result = owner
        .command(&dir.join("postgres"), Network::Shared)
        .arg("--version")
        .output();
    result.is_ok_and(|output| parse_major_version(&String::from_utf8_lossy(&output.stdout)) == Some(major))
}

/// Parses the major version from the output of `postgres --version`.
fn parse_major_version(text: &str) -> Option<u32> {
    let number = text.strip_prefix("postgres (PostgreSQL) ")?;
    let digits = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
    number[..digits].parse().ok()
}

fn launch(start: &Start, data_dir: &DataDir, bin: &Path, log: &Path) -> Result<Child> {
    let program = bin.join("pg_ctl");
    let mut command = data_dir.owner().command(&program, start.network);
    command.args([
        "start",
        "--wait",
        "--silent",
        "--timeout",
        PG_CTL_TIMEOUT_SECS,
        "--pgdata",
    ]);
    command.arg(&start.dir).arg("--log").arg(log);
    // Force `data_directory`, so that no setting or option can start another cluster.
    let dir = holdfast_core::shell::quoted(&start.dir.to_string_lossy());
    let options = start.options.as_deref().unwrap_or_default();
    // Disable hot standby if only the end of recovery matters. A hot standby needs limits as high as the original
    // server's, which may have grown since the backup, and otherwise waits forever.
    let mode_options = match start.until {
        Until::Ready => " -c hot_standby=off",
        // Without a connection, only the log shows that replay has paused.
        Until::Paused => {
            " -c logging_collector=off -c log_destination=stderr -c log_min_messages=warning -c lc_messages=C"
        }
        Until::Reading | Until::Stopped => "",
    };
    // Replay prefetches even pages that it then replaces with an image from the WAL. In a mounted directory, each of
    // them would fetch a chunk from the backup. WAL without such images needs every page that it names.
    let defaults = if start.major >= RECOVERY_PREFETCH_SINCE
        && data_dir.is_mounted()
        && control_file(data_dir)?.checkpoint.full_page_writes
    {
        "-c recovery_prefetch=off "
    } else {
        ""
    };
    let delay = promotion::delay_setting(data_dir, start.until);
    let delay = delay.map_or_else(String::new, |setting| format!("-c {setting} "));
    command.arg("--options").arg(format!(
        "{defaults}{delay}{options} -c data_directory={dir}{mode_options}"
    ));
    // Use a separate process group, so that Ctrl-C does not reach `pg_ctl`, which would stop the server.
    command.process_group(0);
    // The owner may have no access to this process's working directory. The child must not enter this process's own
    // mount either, because it holds the FUSE device until it executes the program.
    command.current_dir(data_dir.log_dir().path_of("."));
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    start
        .network
        .spawn(&mut command)
        .map_err(io_error("run", &program))
}

/// The state in `postmaster.pid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PidFileState {
    Starting,
    Standby,
    Ready,
    Stopping,
}

/// The server's state, or `None` if no server is running. A killed server leaves a stale file.
fn read_state(dir: &DataDir) -> Result<Option<PidFileState>> {
    Ok(dir
        .read(PID_FILE, PID_FILE_LEN_MAX)?
        .and_then(|bytes| running_state(&bytes)))
}

fn running_state(pid_file: &[u8]) -> Option<PidFileState> {
    let is_gone = parse_pid(pid_file).is_some_and(|pid| !is_running(pid));
    (!is_gone).then(|| parse_state(&String::from_utf8_lossy(pid_file)))
}

fn parse_pid(pid_file: &[u8]) -> Option<rustix::process::Pid> {
    let pid: i32 = String::from_utf8_lossy(pid_file)
        .lines()
        .next()?
        .trim()
        .parse()
        .ok()?;
    // A single-user server writes its process ID as a negative number.
    rustix::process::Pid::from_raw(pid.checked_abs()?)
}

/// Parses the state in the eighth line. That line is written last, so a file without it means that the server is
/// starting.
fn parse_state(text: &str) -> PidFileState {
    match text.lines().nth(7).map(str::trim) {
        Some("ready") => PidFileState::Ready,
        Some("standby") => PidFileState::Standby,
        Some("stopping") => PidFileState::Stopping,
        _ => PidFileState::Starting,
    }
}

fn control_file(dir: &DataDir) -> Result<ControlFile> {
    let mut attempts_left = CONTROL_READ_ATTEMPTS;
    loop {
        let mut bytes = dir.read(CONTROL_FILE, CONTROL_FILE_LEN + 1)?;
        if bytes.is_none() && dir.is_below_mount() {
            bytes = dir.read(&format!("global/{CONTROL_NAME}"), CONTROL_FILE_LEN + 1)?;
        }
        match ControlFile::decode(&bytes.unwrap_or_default()) {
            Ok(control) => return Ok(control),
            Err(_) if attempts_left > 1 => attempts_left -= 1,
            Err(source) => {
                return Err(PostgresError::file(dir.display_path(CONTROL_FILE), source).into());
            }
        }
        thread::park_timeout(POLL_INTERVAL / 2);
    }
}

/// Describes a server that accepts writes. If it was promoted, the new timeline's history gives the position.
fn describe_ready(
    dir: &DataDir,
    control: &ControlFile,
    old_timelines: &BTreeSet<TimelineId>,
    log: PathBuf,
) -> Result<Started> {
    // A promoted server writes its first checkpoint a little later, so the control file may still have the old
    // timeline. Look for a new history file instead; those in `old_timelines` came from other servers.
    let new_timeline = timelines_with_history(dir)?
        .difference(old_timelines)
        .max()
        .copied();
    let (timeline, branch) = match new_timeline {
        Some(timeline) => (timeline, branch_point(dir, timeline)?),
        None => (control.checkpoint.timeline, None),
    };
    Ok(Started {
        state: ServerState::Ready,
        timeline,
        lsn: branch
            .as_ref()
            .map_or(control.checkpoint.redo, |branch| branch.left_at),
        reason: branch
            .map(|branch| branch.reason)
            .filter(|reason| !reason.is_empty()),
        log,
    })
}

/// The timelines that have a history file. A promotion takes the first free ID, which need not be the highest.
fn timelines_with_history(dir: &DataDir) -> Result<BTreeSet<TimelineId>> {
    let names = dir.wal()?.names("")?;
    let timelines = names.iter().filter_map(|name| {
        let digits = name.strip_suffix(".history").filter(|digits| digits.len() == 8)?;
        TimelineId::new(u32::from_str_radix(digits, 16).ok()?)
    });
    Ok(timelines.collect())
}

/// The point at which a timeline branched from its parent.
fn branch_point(dir: &DataDir, timeline: TimelineId) -> Result<Option<Branch>> {
    let (dir, name) = (dir.wal()?, format!("{:08X}.history", timeline.get()));
    let bytes = dir.read(&name, PG_HISTORY_MAX + 1)?.unwrap_or_default();
    let history = TimelineHistory::parse(timeline, &bytes)
        .map_err(|source| PostgresError::file(dir.display_path(&name), source))?;
    Ok(history.branches().last().cloned())
}

/// The error output of `pg_ctl`, which has exited.
fn pg_ctl_stderr(pg_ctl: &mut Child) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = pg_ctl.stderr.take()
        && rustix::io::ioctl_fionbio(&pipe, true).is_ok()
    {
        // A read error means that no more output is available.
        let _ = pipe.take(QUOTED_LEN_MAX).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The error for a server that exited during its start, with the end of its log.
fn start_failure(start: &Start, dir: &DataDir, logs: &StartLog, stderr: &str) -> RestoreError {
    let has_log = dir.log_dir().path_of(LOG).symlink_metadata().is_ok();
    if !has_log && !OwnerView::of(dir.owner()).can_write_in(&start.dir) {
        return RestoreError::Fault(denied(format!(
            "the restored server did not start, because the owner of its data cannot enter or write to {}; restore to \
             a directory whose parents that user can enter",
            start.dir.display()
        )));
    }
    let (log, output) = logs.collected(dir, &start.dir).unwrap_or_else(|| {
        let output = logs
            .printed(dir)
            .unwrap_or_else(|error| format!("(its log cannot be read: {error})"));
        (dir.log_dir().path_of(LOG), output)
    });
    let output = if output.is_empty() { stderr } else { &output }.trim();
    PostgresError::NotRecovered {
        dir: start.dir.display().to_string(),
        log,
        // The text is shown on terminals, and the directory's owner can write anything to the log.
        said: output.replace(|c: char| c.is_control() && c != '\n', " "),
    }
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::wal::directory::NAME as WAL;

    #[test]
    fn major_version_is_parsed() {
        for (text, major) in [
            ("postgres (PostgreSQL) 15.13 (Debian 15.13-0+deb12u1)\n", Some(15)),
            ("postgres (PostgreSQL) 17\n", Some(17)),
            ("postgres (PostgreSQL) 18beta1\n", Some(18)),
            ("postgres (EnterpriseDB) 15.1\n", None),
            ("", None),
        ] {
            assert_eq!(parse_major_version(text), major, "{text:?}");
        }
    }

    #[test]
    fn pid_file_without_state_line_means_starting() {
        let lines = "42\n/srv/pg\n1764288000\n5432\n/tmp\n\n  5432001         3\n";
        assert_eq!(parse_state(lines), PidFileState::Starting);
        for (word, state) in [
            ("starting", PidFileState::Starting),
            ("standby ", PidFileState::Standby),
            ("ready   ", PidFileState::Ready),
            ("stopping", PidFileState::Stopping),
        ] {
            assert_eq!(parse_state(&format!("{lines}{word}\n")), state);
        }
    }

    #[test]
    fn newest_history_file_gives_the_branch_point() {
        let temporary = tempfile::tempdir().unwrap();
        let wal = temporary.path().join(WAL);
        std::fs::create_dir(&wal).unwrap();
        let write = |name: &str, text: &str| std::fs::write(wal.join(name), text).unwrap();
        let timeline = |number| TimelineId::new(number).unwrap();
        let dir = &DataDir::open(temporary.path()).unwrap();
        assert_eq!(timelines_with_history(dir).unwrap().pop_last(), None);
        write("00000002.history", "1\t0/3000000\tno recovery target specified\n");
        write(
            "0000000A.history",
            "1\t0/3000000\tx\n2\t0/5000148\tbefore 2026-11-27\n",
        );
        write("x.history", "");
        assert_eq!(
            timelines_with_history(dir).unwrap().pop_last(),
            Some(timeline(10))
        );
        let branch = branch_point(dir, timeline(10)).unwrap().unwrap();
        assert_eq!(branch.reason, "before 2026-11-27");
        assert_eq!(branch.left_at.to_string(), "0/5000148");
    }

    #[test]
    fn an_inaccessible_directory_is_reported_instead_of_its_log() {
        use std::os::unix::fs::{PermissionsExt as _, chown};
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path();
        // This has an effect only for root, to whom modes do not apply.
        let _ = chown(path, Some(1234), Some(1234));
        let dir = DataDir::open(path).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o500)).unwrap();
        let start = Start {
            dir: path.into(),
            major: 15,
            options: None,
            until: Until::Ready,
            network: Network::None,
            for_others: false,
        };
        let text = start_failure(&start, &dir, &StartLog::default(), "").to_string();
        assert!(text.contains("cannot enter") && !text.contains(LOG), "{text}");
    }

    #[test]
    fn symlinks_and_fifos_in_place_of_server_files_leak_nothing() {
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
        let names = [LOG, PID_FILE, CONTROL_FILE, &history_name];
        let pipe = |at: &Path| {
            use rustix::fs::{CWD, FileType, Mode, mknodat};
            mknodat(CWD, at, FileType::Fifo, Mode::RWXU, 0).unwrap();
        };
        let link = |at: &Path| std::os::unix::fs::symlink(&secret, at).unwrap();
        for replace in [&link as &dyn Fn(&Path), &pipe] {
            names.iter().for_each(|name| replace(&path.join(name)));
            let messages = [
                start_failure(&start, dir, &StartLog::default(), "").to_string(),
                format!("{:?}", start_failure(&start, dir, &StartLog::default(), "")),
                read_state(dir).unwrap_err().to_string(),
                control_file(dir).unwrap_err().to_string(),
                branch_point(dir, timeline).unwrap_err().to_string(),
            ];
            assert!(
                !messages.iter().any(|messages| messages.contains("root's")),
                "{messages:?}"
            );
            names
                .iter()
                .for_each(|name| std::fs::remove_file(path.join(name)).unwrap());
        }
    }
}
