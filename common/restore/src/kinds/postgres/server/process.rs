//! Whether the server still runs that a `postmaster.pid` is of, or sessions that it left behind.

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

/// How long sessions are waited for whose server was killed: most notice at once, those that compute do not.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);

/// Whether it runs. One that has ended and that its parent never asked about does not, though it still has its number.
pub(crate) fn is_running(pid: Pid) -> bool {
    test_kill_process(pid) != Err(Errno::SRCH) && !has_ended(pid)
}

/// Whether sessions go on whose server has ended, by the shared memory that its file names: they may still write. Servers do not start
/// beside them either.
pub(crate) fn has_sessions(pid_file: &str) -> bool {
    let Some(memory) = memory_in(pid_file) else {
        return false;
    };
    let begun = Instant::now();
    loop {
        // Memory of another container is not seen, and its processes are not either.
        let all = fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default();
        if !is_attached(&all, memory) {
            return false;
        }
        if begun.elapsed() >= PATIENCE {
            return true;
        }
        thread::park_timeout(PAUSE);
    }
}

/// A server process for which `path`, from its working directory, is `dir`. Device and inode are the same in every container;
/// process numbers and paths are not. A process whose directory is hidden counts if its number in its own container is `inner`.
pub(crate) fn server_using(dir: BorrowedFd<'_>, path: &str, inner: Option<i32>) -> Option<i32> {
    let wanted = rustix::fs::fstat(dir).ok()?;
    let is_it = |pid: &i32| {
        let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        matches!(read("comm").trim(), "postgres" | "postmaster")
            && match rustix::fs::stat(format!("/proc/{pid}/cwd/{path}")) {
                Ok(found) => (found.st_dev, found.st_ino) == (wanted.st_dev, wanted.st_ino),
                Err(Errno::ACCESS) => inner.is_some() && inner_pid(&read("status")) == inner,
                Err(_) => false,
            }
    };
    let begun = Instant::now();
    loop {
        let all = fs::read_dir("/proc").ok()?.flatten();
        let pid = all
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .find(is_it)?;
        // The last processes of a server that was just stopped take a moment.
        if begun.elapsed() >= PATIENCE {
            return Some(pid);
        }
        thread::park_timeout(PAUSE);
    }
}

/// The number that a process has in its container; none if it is in ours.
fn inner_pid(status: &str) -> Option<i32> {
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    numbers.split_whitespace().skip(1).last()?.parse().ok()
}

/// Key and number of the shared memory, in the seventh line.
fn memory_in(pid_file: &str) -> Option<(i32, i32)> {
    let mut numbers = pid_file.lines().nth(6)?.split_whitespace();
    // Written without a sign, and too long for it.
    let mut next = || Some(numbers.next()?.parse::<u64>().ok()? as i32);
    Some((next()?, next()?))
}

/// Whether a process uses that memory: of each line the columns are key, number, rights, size, two processes, and how many use it.
fn is_attached(all: &str, (key, number): (i32, i32)) -> bool {
    all.lines().any(|line| {
        let columns: Vec<i64> = line
            .split_whitespace()
            .map_while(|text| text.parse().ok())
            .collect();
        matches!(columns[..], [this_key, this, _, _, _, _, users, ..]
            if (this_key, this) == (i64::from(key), i64::from(number)) && users > 0)
    })
}

fn has_ended(pid: Pid) -> bool {
    // Where others' processes are hidden, none is known to have ended.
    let about = fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    matches!(state_in(&about), Some(b'Z' | b'X'))
}

/// The state in such a file: behind the program's name, which is in brackets and may hold some itself.
fn state_in(about: &[u8]) -> Option<u8> {
    let name_end = about.iter().rposition(|byte| *byte == b')')?;
    about.get(name_end + 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn the_state_is_found_behind_any_name() {
        assert_eq!(state_in(b"5 (a) Z) S 1 5"), Some(b'S'));
        assert_eq!(state_in(b"5 (postgres) Z 1 5"), Some(b'Z'));
        assert_eq!(state_in(b""), None);
        assert_eq!(state_in(b"5 (x)"), None);
    }

    #[test]
    fn a_process_in_a_container_has_two_numbers() {
        assert_eq!(inner_pid("Pid:\t900\nNSpid:\t900\t7\n"), Some(7));
        assert_eq!(inner_pid("Pid:\t900\nNSpid:\t900\n"), None);
    }

    #[test]
    fn memory_is_known_by_key_and_number() {
        let file = "7\n/data\n1797000000\n5432\n/run\n\n 4294967290         3\nready   \n";
        assert_eq!(memory_in(file), Some((-6, 3)));
        assert_eq!(memory_in("7\n/data\n"), None);
        let all = "       key      shmid perms                  size  cpid  lpid nattch   uid\n\
                   \u{20}       -6          3   600                    56  11    12      2  106\n\
                   \u{20}        5          4   600                    56  11    12      0  106\n";
        assert!(is_attached(all, (-6, 3)));
        for other in [(-6, 4), (5, 4), (1, 3)] {
            assert!(!is_attached(all, other), "{other:?}");
        }
    }

    #[test]
    fn a_process_that_nobody_waited_for_does_not_run() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&child);
        assert!(is_running(pid));
        child.kill().unwrap();
        while is_running(pid) {
            std::thread::yield_now();
        }
        // Still there, as a number.
        assert_eq!(test_kill_process(pid), Ok(()));
        child.wait().unwrap();
        assert!(!is_running(pid));
    }
}
