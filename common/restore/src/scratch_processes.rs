//! Database programs that run from a directory, and how they are stopped.
//!
//! A number in a `postmaster.pid` may be anybody's by now. So what counts is what the kernel says of a process: which program it
//! is, and that its working directory, which a server's is its data directory, lies in ours. It is asked again through a handle
//! that cannot become another process, and only then is it signalled.

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal, test_kill_process};
use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt as _},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

/// What a test restore runs: the server, what starts and checks it, and those two before they have become it.
/// On Debian, `redis-server` is a symbolic link to `redis-check-rdb`.
const PROGRAMS: [&str; 9] = [
    "postgres",
    "pg_ctl",
    "pg_amcheck",
    "unshare",
    "setpriv",
    "redis-server",
    "redis-check-rdb",
    "valkey-server",
    "valkey-check-rdb",
];
/// What the kernel adds to the path of what was removed.
const REMOVED: &[u8] = b" (deleted)";
/// How long a server may take to end by itself, and to be gone once it is killed.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long stopped daemons are given to be reaped. The first process of a container may never do that.
const REAP_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two looks.
const PAUSE: Duration = Duration::from_millis(50);

/// The environment variable that holds a process's [`Mark`].
pub(crate) const MARK_VARIABLE: &str = "HOLDFAST_DRILL_MARK";
/// The line of `/proc/PID/limits` for `RLIMIT_LOCKS`.
const MARK_LIMIT: &str = "Max file locks";

/// Identifies the descendants of the commands that were started for one directory, wherever they work.
///
/// They inherit it in two ways. The soft `RLIMIT_LOCKS`, which Linux does not enforce, survives a cleared or overwritten
/// environment. An environment variable survives the PAM session of `su`, which may reset limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark(pub(crate) u64);

impl Mark {
    /// The mark of an existing directory.
    ///
    /// # Errors
    /// If the directory cannot be inspected.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let metadata = dir.metadata()?;
        // Far above any limit that an administrator would set, and below "unlimited".
        let base = 1 << 62;
        Ok(Self(
            base | ((metadata.dev().rotate_left(40) ^ metadata.ino()) % base),
        ))
    }

    fn is_on(self, pid: Pid) -> bool {
        let (process, number) = (format!("/proc/{}", pid.as_raw_nonzero()), self.0.to_string());
        let limits = fs::read_to_string(format!("{process}/limits")).unwrap_or_default();
        let limit = limits.lines().find_map(|line| line.strip_prefix(MARK_LIMIT));
        if limit.and_then(|values| values.split_whitespace().next()) == Some(number.as_str()) {
            return true;
        }
        let environment = fs::read(format!("{process}/environ")).unwrap_or_default();
        let variable = format!("{MARK_VARIABLE}={number}");
        (environment.split(|byte| *byte == 0)).any(|entry| entry == variable.as_bytes())
    }
}

/// A process as the kernel shows it.
#[derive(Debug)]
struct Seen {
    pid: Pid,
    program: PathBuf,
    works_in: PathBuf,
}

impl Seen {
    fn of(pid: Pid) -> Option<Self> {
        let about = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
        Some(Self {
            pid,
            program: fs::read_link(about.join("exe")).ok()?,
            works_in: fs::read_link(about.join("cwd")).ok()?,
        })
    }

    fn is_from(&self, dir: &Path) -> bool {
        let name = self
            .program
            .file_name()
            .map(OsStrExt::as_bytes)
            .unwrap_or_default();
        let name = name.strip_suffix(REMOVED).unwrap_or(name);
        PROGRAMS.iter().any(|program| program.as_bytes() == name) && self.works_in.starts_with(dir)
    }
}

/// Stops everything that runs from a directory: at once, as after a crash, and by force what does not obey. On a thread that may
/// wait.
///
/// # Errors
/// When something still runs.
pub fn stop(dir: &Path) -> io::Result<()> {
    // A server takes this for an immediate stop.
    stop_matching(dir, Signal::QUIT, &Seen::is_from)
}

/// Stops every process whose working directory is in `dir`, or that has the [`Mark`] of `dir`.
///
/// # Errors
/// As [`stop`].
pub fn stop_all(dir: &Path) -> io::Result<()> {
    let mark = match Mark::of(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        mark => mark?,
    };
    let belongs = |seen: &Seen, dir: &Path| seen.works_in.starts_with(dir) || mark.is_on(seen.pid);
    let started = running(dir, &|seen, _| mark.is_on(seen.pid))?;
    // For PostgreSQL, SIGTERM means waiting for its clients and writing a checkpoint.
    stop_matching(dir, Signal::TERM, &|seen, dir| {
        !seen.program.ends_with("postgres") && belongs(seen, dir)
    })?;
    stop_matching(dir, Signal::QUIT, &belongs)?;
    // Until a daemon has been reaped, its PID file appears valid, and its other threads may still hold its ports.
    let end = Instant::now() + REAP_TIMEOUT;
    while Instant::now() < end && started.iter().any(|pid| test_kill_process(*pid).is_ok()) {
        thread::park_timeout(PAUSE);
    }
    Ok(())
}

/// Whether a process belongs to a directory.
type Matches<'m> = &'m dyn Fn(&Seen, &Path) -> bool;

fn stop_matching(dir: &Path, first: Signal, matches: Matches<'_>) -> io::Result<()> {
    let dir = match dir.canonicalize() {
        Ok(dir) => dir,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for signal in [first, Signal::KILL] {
        let end = Instant::now() + PATIENCE;
        let mut told = BTreeSet::new();
        loop {
            let running = running(&dir, matches)?;
            if running.is_empty() {
                return Ok(());
            }
            if Instant::now() >= end {
                break;
            }
            for pid in running {
                if told.insert(pid.as_raw_nonzero()) {
                    tell(pid, &dir, signal, matches);
                }
            }
            thread::park_timeout(PAUSE);
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Who runs from there.
fn running(dir: &Path, matches: Matches<'_>) -> io::Result<Vec<Pid>> {
    let entries = fs::read_dir("/proc")?;
    let pids = entries.filter_map(|entry| {
        let name = entry.ok()?.file_name();
        Pid::from_raw(name.to_str()?.parse().ok()?)
    });
    Ok(pids
        .filter(|pid| Seen::of(*pid).is_some_and(|seen| matches(&seen, dir)))
        .collect())
}

fn tell(pid: Pid, dir: &Path, signal: Signal, matches: Matches<'_>) {
    // One that ended meanwhile needs no signal.
    let Ok(handle) = pidfd_open(pid, PidfdFlags::empty()) else {
        return;
    };
    if Seen::of(pid).is_some_and(|seen| matches(&seen, dir)) {
        tracing::info!(pid = pid.as_raw_nonzero(), ?signal, "stopping a scratch server");
        let _ = pidfd_send_signal(handle, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    fn seen(program: &str, works_in: &str) -> Seen {
        Seen {
            pid: Pid::INIT,
            program: program.into(),
            works_in: works_in.into(),
        }
    }

    #[test]
    fn only_programs_of_postgresql_in_that_directory_are_ours() {
        let dir = Path::new("/scratch/test-1");
        for (program, works_in, is_ours) in [
            (
                "/usr/lib/postgresql/15/bin/postgres",
                "/scratch/test-1/data",
                true,
            ),
            (
                "/usr/lib/postgresql/15/bin/postgres (deleted)",
                "/scratch/test-1/data",
                true,
            ),
            (
                "/usr/lib/postgresql/15/bin/pg_ctl",
                "/scratch/test-1/data (deleted)",
                true,
            ),
            (
                "/usr/lib/postgresql/15/bin/postgres",
                "/scratch/test-10/data",
                false,
            ),
            ("/usr/lib/postgresql/15/bin/postgres", "/srv/pg/main", false),
            ("/bin/bash", "/scratch/test-1/data", false),
        ] {
            assert_eq!(
                seen(program, works_in).is_from(dir),
                is_ours,
                "{program} {works_in}"
            );
        }
    }

    #[test]
    fn a_foreign_process_in_the_directory_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new("sleep")
            .arg("100")
            .current_dir(dir.path())
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        stop(dir.path()).unwrap();
        assert!(child.try_wait().unwrap().is_none());
        child.kill().unwrap();
        child.wait().unwrap();
        stop(&dir.path().join("absent")).unwrap();
    }

    #[test]
    fn what_runs_there_is_stopped() {
        let dir = tempfile::tempdir().unwrap();
        // Any program under that name will do.
        let program = dir.path().join("postgres");
        fs::copy("/bin/sleep", &program).unwrap();
        let mut child = Command::new(&program)
            .arg("100")
            .current_dir(dir.path())
            .spawn()
            .unwrap();
        let waiter = thread::spawn(move || child.wait().unwrap());
        stop(dir.path()).unwrap();
        assert!(!waiter.join().unwrap().success());
    }
}
