//! The commands that PostgreSQL runs to push a WAL file to the local agent, or to fetch one from it.
//!
//! The exit codes follow PostgreSQL's conventions. For `archive_command`, any code but 0 means *retry*; a code above
//! 125 terminates the archiver, so it is used only at the end of a shutdown. For `restore_command`, 1 means *no such
//! file*, which ends WAL replay, and a code above 125 means *abort*. A failed fetch therefore exits with 126, unless the
//! catalog confirms that the file does not exist or the server is a standby.

use super::{
    local_server::{LocalServer, Purpose},
    protocol::{HANDLES_MAX, Request, Response, receive, send},
    watchdog::wait_until_frozen,
};
use holdfast_core::{ErrorKind, Fault, Result, fault, message};
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use std::{
    fs::{self, File},
    io,
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd},
        unix::fs::{FileExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{net::UnixStream, time::Instant};

/// The pause between attempts to reach an agent that is not running.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How much longer a client waits for a response than the agent itself keeps trying.
const RESPONSE_GRACE: Duration = Duration::from_secs(30);
/// Timeout for the response to a push.
const PUSH_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a standby waits for the agent or the controllers to answer.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a rewind, which does not retry.
const REWIND_TIMEOUT: Duration = Duration::from_secs(6);
/// How long archiving may delay a shutdown. The remaining files stay in `pg_wal`.
const SHUTDOWN_DELAY_MAX: Duration = Duration::from_secs(5);
const SHUTDOWN_POLL: Duration = Duration::from_millis(100);
/// How long a push may take while unarchived WAL is about to fill the disk.
const URGENT_PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The exit code that aborts a recovery or terminates the archiver.
const ABORT: u8 = 126;
const FROZEN: &str = "it is not responding";
/// The buffer size for comparing two segments.
const COMPARE_BUFFER_LEN: usize = 256 * 1024;

/// A file to push.
#[derive(Debug)]
pub struct Push {
    /// The agent's socket.
    pub socket: PathBuf,
    /// The name of the source.
    pub source: String,
    /// The file's path as the server passes it: `%p`.
    pub path: PathBuf,
}

/// A file to fetch.
#[derive(Debug)]
pub struct Fetch {
    /// The agent's socket.
    pub socket: PathBuf,
    /// The name of the source.
    pub source: String,
    /// The file's name: `%f`.
    pub name: String,
    /// The destination path: `%p`.
    pub path: PathBuf,
    /// How long to keep retrying.
    pub patience: Duration,
    /// Whether the server is a standby. A file that is currently unavailable is then reported as absent, because a
    /// standby retries automatically. The signal files in the data directory take precedence.
    pub standby: bool,
    /// Treat a file as absent even if it may be in the spool of an unreachable agent.
    pub accept_loss: bool,
}

/// Pushes a file and returns the exit code. A file that cannot be pushed is given up before the server's disk fills, which
/// leaves a gap in the journal.
pub async fn push(push: Push) -> u8 {
    // A command that runs in a data directory may push only the WAL of that server.
    let server = LocalServer::at(Path::new(".")).or_else(|| LocalServer::of(&push.path));
    let server = server.as_ref();
    let shutdown_delay = || server.and_then(LocalServer::shutdown_delay);
    let started = Instant::now();
    let shutdown_overdue = async {
        // A push that began before the shutdown gets no additional time.
        while shutdown_delay().is_none_or(|delay| delay.max(started.elapsed()) < SHUTDOWN_DELAY_MAX) {
            tokio::time::sleep(SHUTDOWN_POLL).await;
        }
    };
    let is_backlog_excessive = || server.is_some_and(LocalServer::is_backlog_excessive);
    let disk_endangered = async {
        loop {
            tokio::time::sleep(URGENT_PUSH_TIMEOUT).await;
            if is_backlog_excessive() {
                break;
            }
        }
    };
    let is_stopped = server.is_some_and(LocalServer::is_stopped);
    let error = tokio::select! {
        biased;
        result = try_push(&push, server) => match result {
            Ok(()) => return 0,
            Err(error) => error,
        },
        () = tokio::time::sleep(PUSH_TIMEOUT) => failure("the request timed out; the server will retry"),
        () = shutdown_overdue => failure("archiving is delaying the shutdown; the file remains in pg_wal"),
        () = wait_until_frozen(&push.socket, server, REWIND_TIMEOUT), if is_stopped => failure(FROZEN),
        () = disk_endangered => failure("archiving is too slow"),
    };
    if is_backlog_excessive() {
        message!(
            "holdfast-agent: giving up {}, because unarchived WAL is about to fill the disk ({error}); take a backup when \
             archiving works again",
            push.path.display()
        );
        return 0;
    }
    // With any other code, the archiver would delay the shutdown with up to five retries.
    report_error(&error, if shutdown_delay().is_some() { ABORT } else { 1 })
}

async fn try_push(push: &Push, server: Option<&LocalServer>) -> Result<()> {
    let current_dir = std::env::current_dir().map_err(fault::io_at("find", Path::new(".")));
    let (data, path) = match (server, current_dir) {
        (Some(server), Ok(dir)) if dir != server.data_dir => (server.data_dir.clone(), dir.join(&push.path)),
        (Some(server), _) => (server.data_dir.clone(), push.path.clone()),
        (None, dir) => (dir?, push.path.clone()),
    };
    let request = Request::Push {
        source: push.source.clone(),
        data,
        path,
    };
    // A push receives no file descriptors, so only the response is used.
    match send_request(&push.socket, &request, &[]).await?.0 {
        Response::Kept => Ok(()),
        Response::Failed { why } => Err(failure(&why)),
        Response::File { .. } | Response::Unfinished { .. } | Response::Absent => {
            Err(failure("unexpected response; upgrade the agent"))
        }
    }
}

/// Fetches a file and returns the exit code.
pub async fn fetch(fetch: Fetch) -> u8 {
    let server = LocalServer::of(&fetch.path);
    let purpose = server.as_ref().and_then(|server| server.purpose(&fetch.path));
    let (limit, failure_code) = match (purpose, fetch.standby) {
        (Some(Purpose::Recovery), _) | (None, false) => return fetch_patiently(&fetch).await,
        (Some(Purpose::Standby), _) | (None, true) => (STANDBY_TIMEOUT, 1),
        (Some(Purpose::Rewind), true) => (REWIND_TIMEOUT, 1),
        (Some(Purpose::Rewind), false) => (REWIND_TIMEOUT, ABORT),
    };
    let standby = server.as_ref().filter(|_| purpose == Some(Purpose::Standby));
    let is_history = fetch.name.ends_with(".history");
    if !is_history && standby.and_then(LocalServer::missed_history).is_some() {
        return 1;
    }
    let result = tokio::select! {
        biased;
        () = wait_until_frozen(&fetch.socket, server.as_ref(), limit) => Err(failure(FROZEN)),
        result = try_fetch(&fetch, fetch.patience, Some(limit)) => result.map_err(|failed| failed.error),
        () = tokio::time::sleep(fetch.patience + RESPONSE_GRACE) => Err(failure("the request timed out")),
    };
    if let Some(standby) = standby.filter(|_| is_history) {
        standby.record_history(&fetch.name, result.is_ok());
    }
    result.map_or_else(
        |error| report_error(&error, failure_code),
        |is_found| u8::from(!is_found),
    )
}

/// Fetches a file for a recovery, which waits for an outage to end and is otherwise aborted.
async fn fetch_patiently(fetch: &Fetch) -> u8 {
    let deadline = Instant::now() + fetch.patience;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let error =
            match tokio::time::timeout(remaining + RESPONSE_GRACE, try_fetch(fetch, remaining, None)).await {
                Ok(Ok(true)) => return 0,
                Ok(Ok(false)) => return 1,
                Ok(Err(FetchError {
                    error,
                    is_retryable: true,
                })) if Instant::now() + RETRY_PAUSE < deadline => {
                    // The agent is restarting, or has not started yet.
                    tokio::time::sleep(RETRY_PAUSE).await;
                    tracing::debug!(%error, "retrying");
                    continue;
                }
                Ok(Err(FetchError { error, .. })) => error,
                Err(_) => failure("the request timed out"),
            };
        return report_error(&error, ABORT);
    }
}

struct FetchError {
    error: Fault,
    is_retryable: bool,
}

/// Fetches the file to its destination. Returns `false` if it is absent.
async fn try_fetch(
    fetch: &Fetch,
    timeout: Duration,
    answer_timeout: Option<Duration>,
) -> std::result::Result<bool, FetchError> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let request = Request::Fetch {
        source: fetch.source.clone(),
        name: fetch.name.clone(),
        patience_ms: millis(timeout),
        answer_timeout_ms: answer_timeout.map(millis),
        accept_loss: fetch.accept_loss,
    };
    let retryable = |error| FetchError {
        error,
        is_retryable: true,
    };
    let tmpfiles = create_tmpfiles(&fetch.path);
    let (response, mut handles) = send_request(&fetch.socket, &request, &tmpfiles)
        .await
        .map_err(retryable)?;
    let len = match response {
        Response::File { len } => len,
        Response::Unfinished { len, filled } => {
            // The fetched segment is unfinished. Report it as absent if the server has its own copy, because the server
            // would replace that copy and lose any later WAL that it has received into it.
            if let Some(fetched) = handles.last()
                && server_has_copy(fetch, fetched, filled).map_err(retryable)?
            {
                return Ok(false);
            }
            len
        }
        Response::Absent => return Ok(false),
        // The agent has already retried for the whole timeout.
        Response::Failed { why } => {
            return Err(FetchError {
                error: failure(&why),
                is_retryable: false,
            });
        }
        Response::Kept => {
            return Err(FetchError {
                error: failure("unexpected response; upgrade the agent"),
                is_retryable: false,
            });
        }
    };
    let installed = match handles.pop() {
        Some(handle) => install_file(File::from(handle), len, &fetch.path),
        None => Err(failure("it returned no file; restart it")),
    };
    installed.map(|()| true).map_err(retryable)
}

/// Whether the server's `pg_wal` has this segment, with the same first `filled` bytes as the fetched file. If the fetch
/// reports the segment as absent, the server reads that copy.
fn server_has_copy(fetch: &Fetch, fetched: &OwnedFd, filled: u64) -> Result<bool> {
    let path = fetch.path.with_file_name(&fetch.name);
    // If the destination has the segment's name, a file there is an earlier download, not the server's copy.
    if path == fetch.path {
        return Ok(false);
    }
    let compare = || -> io::Result<bool> {
        let (server_copy, fetched) = (File::open(&path)?, File::from(fetched.try_clone()?));
        let (mut server_bytes, mut fetched_bytes) =
            (vec![0; COMPARE_BUFFER_LEN], vec![0; COMPARE_BUFFER_LEN]);
        for offset in (0..filled).step_by(COMPARE_BUFFER_LEN) {
            let len = usize::try_from(filled - offset)
                .map_or(COMPARE_BUFFER_LEN, |left| left.min(COMPARE_BUFFER_LEN));
            server_copy.read_exact_at(&mut server_bytes[..len], offset)?;
            fetched.read_exact_at(&mut fetched_bytes[..len], offset)?;
            if server_bytes[..len] != fetched_bytes[..len] {
                return Ok(false);
            }
        }
        Ok(true)
    };
    match compare() {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
            ) =>
        {
            Ok(false)
        }
        compared => compared.map_err(fault::io_at("read", &path)),
    }
}

/// Creates empty, unnamed files in the directory of `path`, which the agent fills with the requested file and with
/// prefetched ones. The list is empty if the file system does not support `O_TMPFILE`.
fn create_tmpfiles(path: &Path) -> Vec<OwnedFd> {
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    // As for any new file, the server's umask decides who else may read it.
    let mode = Mode::from_raw_mode(0o666);
    let make = |_| rustix::fs::open(dir, flags, mode).ok();
    (0..HANDLES_MAX).map_while(make).collect()
}

/// Links the file to `path`, or copies it if that is not possible.
fn install_file(mut file: File, len: u64, path: &Path) -> Result<()> {
    let metadata = file.metadata().map_err(fault::io_at("inspect", path))?;
    if metadata.len() != len {
        return Err(failure("the returned file does not have the announced length"));
    }
    // Link only a file that this user owns, because the server later overwrites and reuses its segment files.
    let is_own_tmpfile = metadata.nlink() == 0 && metadata.uid() == rustix::process::geteuid().as_raw();
    if is_own_tmpfile && link_file(&file, path).is_ok() {
        return Ok(());
    }
    let written = File::create(path).and_then(|mut out| io::copy(&mut file, &mut out));
    match written {
        Ok(written) if written == len => Ok(()),
        written => {
            let _ = fs::remove_file(path);
            written.map_err(fault::io_at("write", path))?;
            Err(failure("the returned file is truncated"))
        }
    }
}

/// Links an unnamed file to `path`. Fails if the path exists.
fn link_file(file: &File, path: &Path) -> rustix::io::Result<()> {
    let fd_path = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::linkat(CWD, fd_path, CWD, path, AtFlags::SYMLINK_FOLLOW)
}

async fn send_request(
    socket: &Path,
    request: &Request,
    tmpfiles: &[OwnedFd],
) -> Result<(Response, Vec<OwnedFd>)> {
    let connection = UnixStream::connect(socket).await.map_err(|error| {
        failure(&format!(
            "{}: {error}; check that the agent is running on this host with this `socket` in agent.toml",
            socket.display()
        ))
    })?;
    let tmpfiles: Vec<_> = tmpfiles.iter().map(|tmpfile| tmpfile.as_fd()).collect();
    send(&connection, request, &tmpfiles).await?;
    let mut handles = Vec::new();
    let response = receive(&connection, &mut handles).await?;
    Ok((response, handles))
}

fn failure(why: &str) -> Fault {
    fault::server(ErrorKind::Unavailable, "contact the Holdfast agent", why)
}

/// Prints an error to standard error, which the server writes to its log, and returns `code`.
fn report_error(error: &Fault, code: u8) -> u8 {
    message!("holdfast-agent: {error}");
    code
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Seek as _, Write as _};

    fn with_content(mut file: File) -> File {
        file.write_all(b"segment").unwrap();
        file.rewind().unwrap();
        file
    }

    #[test]
    fn own_tmpfile_is_linked_and_other_files_are_copied() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("RECOVERYXLOG");
        let mut all = create_tmpfiles(&path);
        assert_eq!(all.len(), HANDLES_MAX);
        let tmpfile = with_content(File::from(all.pop().unwrap()));
        let inode = tmpfile.metadata().unwrap().ino();
        install_file(tmpfile, 7, &path).unwrap();
        let metadata = fs::metadata(&path).unwrap();
        assert_eq!((metadata.ino(), metadata.nlink()), (inode, 1));

        // An existing, longer file is replaced.
        fs::write(&path, b"what was there before").unwrap();
        install_file(with_content(File::from(all.pop().unwrap())), 7, &path).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"segment");

        // A file that has a name keeps it, and is copied. So is a file on another file system.
        let named = with_content(
            File::options()
                .read(true)
                .write(true)
                .create_new(true)
                .open(dir.path().join("named"))
                .unwrap(),
        );
        for (number, other) in [named, with_content(tempfile::tempfile_in("/dev/shm").unwrap())]
            .into_iter()
            .enumerate()
        {
            let path = dir.path().join(number.to_string());
            let inode = other.metadata().unwrap().ino();
            install_file(other, 7, &path).unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"segment");
            assert_ne!(fs::metadata(&path).unwrap().ino(), inode);
        }
        assert!(dir.path().join("named").exists());
    }

    #[test]
    fn file_with_an_unexpected_length_is_not_installed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("RECOVERYXLOG");
        let tmpfile = with_content(File::from(create_tmpfiles(&path).pop().unwrap()));
        assert!(install_file(tmpfile, 8, &path).is_err());
        assert!(!path.exists());
    }
}
