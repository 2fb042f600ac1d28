//! Finds and stops the database processes that run in a scratch directory.
//!
//! The PID in a `postmaster.pid` may have been reused, so processes are identified by their executable and their
//! working directory in `/proc`. A server's working directory is its data directory. The check is repeated after
//! opening a pidfd, which cannot refer to another process, and only then is the signal sent.

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal, test_kill_process};
use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt as _},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

/// The programs that a test restore runs: the servers, the tools that start and check them, and the two wrappers that
/// exec them. On Debian, `redis-server` is a symbolic link to `redis-check-rdb`.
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
/// The suffix that the kernel appends to the path of a deleted file.
const DELETED_SUFFIX: &[u8] = b" (deleted)";
/// How long to wait for processes to exit after each signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for stopped daemons to be reaped. A container's init process may never reap them.
const REAP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks for running processes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The environment variable that holds a process's [`Mark`].
pub(crate) const MARK_VARIABLE: &str = "HOLDFAST_DRILL_MARK";
/// The line of `/proc/PID/limits` for `RLIMIT_LOCKS`.
const MARK_LIMIT: &str = "Max file locks";

/// Removes the FUSE mounts in `dir` that a killed process has left. They would prevent the removal of `dir`.
pub fn detach_dead_mounts(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) && crate::fuse::is_disconnected(&entry.path()) {
            crate::fuse::detach(&entry.path()).map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    Ok(())
}

/// Identifies the descendants of the commands that were started for one directory, whatever their working directory.
///
/// They inherit the mark in two ways. The soft `RLIMIT_LOCKS`, which Linux does not enforce, survives a cleared or
/// overwritten environment. An environment variable survives the PAM session of `su`, which may reset limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark(pub(crate) u64);

impl Mark {
    /// The mark of an existing directory.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let metadata = dir.metadata()?;
        // Far above any limit that an administrator would set, and below "unlimited".
        let base = 1 << 62;
        Ok(Self(
            // Mix the device and inode numbers into the low 62 bits.
            base | ((metadata.dev().rotate_left(40) ^ metadata.ino()) % base),
        ))
    }

    fn is_set_on(self, pid: Pid) -> bool {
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

/// A process's executable and working directory, from `/proc`.
#[derive(Debug)]
struct ProcessInfo {
    pid: Pid,
    program: PathBuf,
    working_dir: PathBuf,
}

impl ProcessInfo {
    fn of(pid: Pid) -> Option<Self> {
        let proc_dir = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
        Some(Self {
            pid,
            program: fs::read_link(proc_dir.join("exe")).ok()?,
            working_dir: fs::read_link(proc_dir.join("cwd")).ok()?,
        })
    }

    fn is_database_program_in(&self, dir: &Path) -> bool {
        let name = self
            .program
            .file_name()
            .map(OsStrExt::as_bytes)
            .unwrap_or_default();
        let name = name.strip_suffix(DELETED_SUFFIX).unwrap_or(name);
        PROGRAMS.iter().any(|program| program.as_bytes() == name) && self.working_dir.starts_with(dir)
    }
}

/// Stops all database programs that run in a directory, without a clean shutdown. Those that do not exit are killed.
/// Blocking.
pub fn stop(dir: &Path) -> io::Result<()> {
    // PostgreSQL treats SIGQUIT as an immediate shutdown.
    stop_matching(dir, Signal::QUIT, &ProcessInfo::is_database_program_in)
}

/// Kills the database programs that run in the resolved directory `dir`. It neither accesses the directory nor waits for
/// their exit, so the mount that they use can call it while it holds their requests.
pub fn kill(dir: &Path) -> io::Result<()> {
    let matches: ProcessFilter<'_> = &ProcessInfo::is_database_program_in;
    let mut killed = BTreeSet::new();
    // A process may have forked since it was listed.
    loop {
        let mut running = matching_pids(dir, matches)?;
        running.retain(|pid| killed.insert(pid.as_raw_nonzero()));
        if running.is_empty() {
            return Ok(());
        }
        for pid in running {
            signal_if_matching(pid, dir, Signal::KILL, matches);
        }
    }
}

/// Stops every process whose working directory is in `dir`, or that has the [`Mark`] of `dir`.
pub fn stop_all(dir: &Path) -> io::Result<()> {
    let mark = match Mark::of(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        mark => mark?,
    };
    let belongs = |process: &ProcessInfo, dir: &Path| {
        process.working_dir.starts_with(dir) || mark.is_set_on(process.pid)
    };
    let marked = matching_pids(dir, &|process, _| mark.is_set_on(process.pid))?;
    // Spare PostgreSQL the SIGTERM, which would make it wait for its clients and write a checkpoint. It gets SIGQUIT
    // below.
    stop_matching(dir, Signal::TERM, &|process, dir| {
        !process.program.ends_with("postgres") && belongs(process, dir)
    })?;
    stop_matching(dir, Signal::QUIT, &belongs)?;
    // Until a daemon has been reaped, its PID file appears valid, and its other threads may still hold its ports.
    let deadline = Instant::now() + REAP_TIMEOUT;
    while Instant::now() < deadline && marked.iter().any(|pid| test_kill_process(*pid).is_ok()) {
        thread::park_timeout(POLL_INTERVAL);
    }
    Ok(())
}

/// A predicate for whether a process belongs to a directory.
type ProcessFilter<'m> = &'m dyn Fn(&ProcessInfo, &Path) -> bool;

/// Sends `first_signal` to the matching processes, and SIGKILL to those that remain after `EXIT_TIMEOUT`.
fn stop_matching(dir: &Path, first_signal: Signal, matches: ProcessFilter<'_>) -> io::Result<()> {
    let dir = match dir.canonicalize() {
        Ok(dir) => dir,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        // The mount of an instant restore has lost its process. The caller has resolved its path.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => dir.to_owned(),
        Err(error) => return Err(error),
    };
    for signal in [first_signal, Signal::KILL] {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        let mut signalled = BTreeSet::new();
        loop {
            let running = matching_pids(&dir, matches)?;
            if running.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                break;
            }
            for pid in running {
                if signalled.insert(pid.as_raw_nonzero()) {
                    signal_if_matching(pid, &dir, signal, matches);
                }
            }
            thread::park_timeout(POLL_INTERVAL);
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// The PIDs of the processes that belong to `dir`.
fn matching_pids(dir: &Path, matches: ProcessFilter<'_>) -> io::Result<Vec<Pid>> {
    let entries = fs::read_dir("/proc")?;
    let pids = entries.filter_map(|entry| {
        let name = entry.ok()?.file_name();
        Pid::from_raw(name.to_str()?.parse().ok()?)
    });
    Ok(pids
        .filter(|pid| ProcessInfo::of(*pid).is_some_and(|process| matches(&process, dir)))
        .collect())
}

fn signal_if_matching(pid: Pid, dir: &Path, signal: Signal, matches: ProcessFilter<'_>) {
    // A process that has already exited needs no signal.
    let Ok(handle) = pidfd_open(pid, PidfdFlags::empty()) else {
        return;
    };
    if ProcessInfo::of(pid).is_some_and(|process| matches(&process, dir)) {
        tracing::info!(pid = pid.as_raw_nonzero(), ?signal, "stopping a scratch server");
        let _ = pidfd_send_signal(handle, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    fn process_info(program: &str, working_dir: &str) -> ProcessInfo {
        ProcessInfo {
            pid: Pid::INIT,
            program: program.into(),
            working_dir: working_dir.into(),
        }
    }

    #[test]
    fn only_database_programs_in_the_directory_match() {
        let dir = Path::new("/scratch/test-1");
        for (program, working_dir, is_match) in [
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
                process_info(program, working_dir).is_database_program_in(dir),
                is_match,
                "{program} {working_dir}"
            );
        }
    }

    #[test]
    fn unrelated_process_in_the_directory_keeps_running() {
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
    fn database_program_in_the_directory_is_stopped() {
        let dir = tempfile::tempdir().unwrap();
        // Any program with this name matches.
        let program = dir.path().join("postgres");
        fs::copy("/bin/sleep", &program).unwrap();
        let ways: [fn(&Path) -> io::Result<()>; 2] = [stop, kill];
        for end in ways {
            let mut child = Command::new(&program)
                .arg("100")
                .current_dir(dir.path())
                .spawn()
                .unwrap();
            let waiter = thread::spawn(move || child.wait().unwrap());
            end(&dir.path().canonicalize().unwrap()).unwrap();
            assert!(!waiter.join().unwrap().success());
        }
    }
}
