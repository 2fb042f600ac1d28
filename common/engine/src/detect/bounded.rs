//! File access with limits on size and time, for paths that other users control or that are on a dead network mount.

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use std::{
    fs::File,
    io::Read as _,
    path::Path,
    sync::mpsc,
    thread::{self, JoinHandle},
    time::Duration,
};

/// Time limit for inspecting one server or directory.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of threads that are left waiting for a file system.
const STUCK_MAX: usize = 16;
/// Maximum number of bytes read from a configuration or PID file.
const FILE_MAX: u64 = 1 << 20;

/// The threads that exceeded [`TIMEOUT`], by subject. A blocked system call cannot be cancelled.
static STUCK: Mutex<Vec<(String, JoinHandle<()>)>> = Mutex::new(Vec::new());

/// Runs `work` on its own thread, and abandons it after three seconds. Fails at once while an earlier call for the
/// same subject is still blocked.
pub fn with_timeout<T: Send + 'static>(
    subject: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, &'static str> {
    const TIMED_OUT: &str = "timed out; a file system may be unresponsive";
    {
        let mut stuck = STUCK.lock();
        stuck.retain(|(_, thread)| !thread.is_finished());
        if stuck.len() >= STUCK_MAX || stuck.iter().any(|(other, _)| other == subject) {
            return Err(TIMED_OUT);
        }
    }
    let (sender, receiver) = mpsc::sync_channel(1);
    let thread = thread::Builder::new()
        .name("detect".into())
        .spawn(move || drop(sender.send(work())))
        .map_err(|_| "cannot start a thread")?;
    receiver.recv_timeout(TIMEOUT).map_err(|_| {
        STUCK.lock().push((subject.to_owned(), thread));
        TIMED_OUT
    })
}

/// Opens a regular file. A device or FIFO is not opened, because that can block or have side effects.
pub(super) fn open(path: impl AsRef<Path>) -> Option<File> {
    let path = path.as_ref();
    path.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).ok().map(File::from)
}

/// The first `limit` bytes of a regular file; empty if it cannot be read.
pub fn bytes(path: impl AsRef<Path>, limit: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes).ok());
    read.map_or_else(Vec::new, |_| bytes)
}

/// The text of a small file; empty if it cannot be read.
pub fn text(path: impl AsRef<Path>) -> String {
    String::from_utf8(bytes(path, FILE_MAX))
        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}
