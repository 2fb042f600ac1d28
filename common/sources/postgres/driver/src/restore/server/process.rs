//! Detects whether the server named in a `postmaster.pid`, or any of its orphaned sessions, is still running.

use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};
use std::{
    fs,
    os::fd::BorrowedFd,
    thread,
    time::{Duration, Instant},
};

/// How long to wait for a stopped server's processes to exit. Most sessions notice at once; busy ones do not.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the process is running. A zombie still has its PID, but does not count.
pub(crate) fn is_running(pid: Pid) -> bool {
    test_kill_process(pid) != Err(Errno::SRCH) && !is_zombie(pid)
}

/// Waits briefly until an exited process has been reaped. PostgreSQL takes a zombie for a running server.
pub(crate) fn wait_until_reaped(pid: Pid) {
    let started = Instant::now();
    while is_zombie(pid) && started.elapsed() < EXIT_TIMEOUT {
        thread::park_timeout(POLL_INTERVAL);
    }
}

/// Whether sessions of a dead server are still attached to the shared memory named in `pid_file`. They may still write,
/// and PostgreSQL also refuses to start while they exist.
pub(crate) fn has_sessions(pid_file: &str) -> bool {
    let Some(memory) = shared_memory_id(pid_file) else {
        return false;
    };
    let started = Instant::now();
    loop {
        // Another container's shared memory is not visible here, and neither are its processes.
        let table = fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default();
        if !is_attached(&table, memory) {
            return false;
        }
        if started.elapsed() >= EXIT_TIMEOUT {
            return true;
        }
        thread::park_timeout(POLL_INTERVAL);
    }
}

/// Finds a server process for which `path`, relative to its working directory, is `dir`.
///
/// Device and inode numbers are compared because, unlike PIDs and paths, they are the same in every container. A
/// process whose working directory is inaccessible matches if its PID inside its own container is `container_pid`.
pub(crate) fn server_using(dir: BorrowedFd<'_>, path: &str, container_pid: Option<i32>) -> Option<i32> {
    let wanted = rustix::fs::fstat(dir).ok()?;
    let is_match = |pid: &i32| {
        let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        matches!(read("comm").trim(), "postgres" | "postmaster")
            && match rustix::fs::stat(format!("/proc/{pid}/cwd/{path}")) {
                Ok(found) => (found.st_dev, found.st_ino) == (wanted.st_dev, wanted.st_ino),
                Err(Errno::ACCESS) => container_pid.is_some() && inner_pid(&read("status")) == container_pid,
                Err(_) => false,
            }
    };
    let started = Instant::now();
    loop {
        let entries = fs::read_dir("/proc").ok()?.flatten();
        let pid = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .find(is_match)?;
        // The last processes of a server that was just stopped need a moment to exit, so report a match only if it
        // persists.
        if started.elapsed() >= EXIT_TIMEOUT {
            return Some(pid);
        }
        thread::park_timeout(POLL_INTERVAL);
    }
}

/// A process's PID inside its container, from its `status` file. `None` if it is in this process's PID namespace.
fn inner_pid(status: &str) -> Option<i32> {
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    pids.split_whitespace().skip(1).last()?.parse().ok()
}

/// The key and ID of the shared memory segment, from the seventh line of `postmaster.pid`.
fn shared_memory_id(pid_file: &str) -> Option<(i32, i32)> {
    let mut numbers = pid_file.lines().nth(6)?.split_whitespace();
    // The key is written as an unsigned number, and may not fit an `i32`.
    let mut next = || Some(numbers.next()?.parse::<u64>().ok()? as i32);
    Some((next()?, next()?))
}

/// Whether any process is attached to the segment. The columns of `/proc/sysvipc/shm` are key, ID, permissions, size,
/// two PIDs and the number of attachments.
fn is_attached(table: &str, (key, id): (i32, i32)) -> bool {
    table.lines().any(|line| {
        let columns: Vec<i64> = line
            .split_whitespace()
            .map_while(|text| text.parse().ok())
            .collect();
        matches!(columns[..], [this_key, this_id, _, _, _, _, attachments, ..]
            if (this_key, this_id) == (i64::from(key), i64::from(id)) && attachments > 0)
    })
}

fn is_zombie(pid: Pid) -> bool {
    // If other users' processes are hidden, the process is assumed to be alive.
    let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    matches!(parse_state(&stat), Some(b'Z' | b'X'))
}

/// The state field of a `/proc/PID/stat` file. It follows the program name, which is in parentheses and may itself
/// contain them.
fn parse_state(stat: &[u8]) -> Option<u8> {
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    stat.get(name_end + 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn state_is_parsed_after_any_program_name() {
        assert_eq!(parse_state(b"5 (a) Z) S 1 5"), Some(b'S'));
        assert_eq!(parse_state(b"5 (postgres) Z 1 5"), Some(b'Z'));
        assert_eq!(parse_state(b""), None);
        assert_eq!(parse_state(b"5 (x)"), None);
    }

    #[test]
    fn process_in_a_container_has_two_pids() {
        assert_eq!(inner_pid("Pid:\t900\nNSpid:\t900\t7\n"), Some(7));
        assert_eq!(inner_pid("Pid:\t900\nNSpid:\t900\n"), None);
    }

    #[test]
    fn shared_memory_is_matched_by_key_and_id() {
        let file = "7\n/data\n1797000000\n5432\n/run\n\n 4294967290         3\nready   \n";
        assert_eq!(shared_memory_id(file), Some((-6, 3)));
        assert_eq!(shared_memory_id("7\n/data\n"), None);
        let all = "       key      shmid perms                  size  cpid  lpid nattch   uid\n\
                   \u{20}       -6          3   600                    56  11    12      2  106\n\
                   \u{20}        5          4   600                    56  11    12      0  106\n";
        assert!(is_attached(all, (-6, 3)));
        for other in [(-6, 4), (5, 4), (1, 3)] {
            assert!(!is_attached(all, other), "{other:?}");
        }
    }

    #[test]
    fn zombie_is_not_running() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&child);
        assert!(is_running(pid));
        child.kill().unwrap();
        while is_running(pid) {
            std::thread::yield_now();
        }
        // The zombie still has its PID.
        assert_eq!(test_kill_process(pid), Ok(()));
        child.wait().unwrap();
        assert!(!is_running(pid));
    }
}
