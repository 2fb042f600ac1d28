//! A running command in its own process group, with a deadline and cancellation. All methods block.
//!
//! The end of an isolated command's standard error is captured and saved to a private file, to which errors refer.
//! Public names and error texts call this output the command's *messages*.

use super::Invocation;
use holdfast_core::{ErrorKind, Fault, fault};
use holdfast_net::durable;
use holdfast_process::{ProcessGroup, Signal, spawn_group};
use rustix::process::WaitIdStatus;
use std::{
    fs::File,
    io::{self, PipeWriter},
    os::unix::fs::fchown,
    path::PathBuf,
    process::{Child, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{io::AsyncReadExt as _, net::unix::pipe::Receiver, runtime::Runtime};

/// How often cancellation, the deadline and the exit status are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of bytes kept from the end of a command's standard error. This is also the capacity of a pipe.
const STDERR_TAIL_MAX: usize = 64 << 10;
/// How long a background process may keep the output of a finished command open without writing to it.
const BACKGROUND_IDLE_MAX: Duration = Duration::from_secs(30);
const OUTPUT_LEFT_OPEN: &str = "a background process still has its standard output open; redirect that process's output, as in `program >/dev/null &`, or wait for it";
/// With these statuses, a shell reports that a program is missing or was killed.
const SHELL_STATUSES: std::ops::RangeFrom<i32> = 126..;

/// A running command. Its process group is terminated on drop, unless [`Self::wait`] succeeded.
pub struct Process {
    child: Option<Child>,
    group: ProcessGroup,
    stdout: Option<Receiver>,
    stderr: Option<Receiver>,
    /// Waits for both pipes with a timeout. A descendant that left the group may keep them open indefinitely.
    runtime: Runtime,
    /// The most recent bytes of standard error.
    stderr_tail: Vec<u8>,
    /// The file to which `stderr_tail` is saved on drop.
    stderr_file: Option<PathBuf>,
    label: String,
    started: Instant,
    timeout: Option<Duration>,
    cancel: Arc<AtomicBool>,
    /// The kind of error that a non-zero exit status causes, except for `SHELL_STATUSES`.
    failure_kind: ErrorKind,
    has_succeeded: bool,
}

impl Process {
    /// Starts a command. With `reads_output`, its standard output is available from [`Self::read`].
    /// Otherwise that output is treated like standard error.
    pub fn start(
        invocation: &Invocation,
        input: Stdio,
        reads_output: bool,
        cancel: &Arc<AtomicBool>,
    ) -> Result<Self, Fault> {
        Self::spawn(invocation, input, reads_output, None, cancel)
    }

    /// Starts a command that writes its output directly to `log`, so that a daemon that it starts can keep writing.
    pub fn start_logged(invocation: &Invocation, log: File, cancel: &Arc<AtomicBool>) -> Result<Self, Fault> {
        let mut process = Self::spawn(invocation, Stdio::null(), false, Some(log), cancel)?;
        process.stderr_file = None;
        Ok(process)
    }

    fn spawn(
        invocation: &Invocation,
        input: Stdio,
        reads_output: bool,
        log: Option<File>,
        cancel: &Arc<AtomicBool>,
    ) -> Result<Self, Fault> {
        if cancel.load(Ordering::Relaxed) {
            return Err(invocation.cannot_start(ErrorKind::Interrupted, "the job was cancelled"));
        }
        let failed = |error: io::Error| invocation.cannot_start(ErrorKind::of_io(&error), error);
        let (mut command, user) = (invocation.command()?, invocation.user()?);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_io().enable_time().build().map_err(failed)?;
        let pipe = || -> io::Result<(Receiver, PipeWriter)> {
            let (reader, writer) = io::pipe()?;
            if let Some(user) = user {
                // Lets the command open /dev/stdout. The change needs CAP_CHOWN, and a failure is ignored because the
                // pipe itself still works.
                let _ = fchown(&writer, Some(user.uid), Some(user.gid));
            }
            let _context = runtime.enter();
            Ok((Receiver::from_owned_fd(reader.into())?, writer))
        };
        let (mut stdout, mut stderr) = (None, None);
        command.stdin(input).stdout(io::stderr());
        if let Some(log) = log {
            if let Some(user) = user {
                let _ = fchown(&log, Some(user.uid), Some(user.gid));
            }
            command.stdout(log.try_clone().map_err(failed)?).stderr(log);
        } else if invocation.isolation.is_some() {
            let (reader, writer) = pipe().map_err(failed)?;
            command.stdout(writer.try_clone().map_err(failed)?).stderr(writer);
            stderr = Some(reader);
        }
        if reads_output {
            let (reader, writer) = pipe().map_err(failed)?;
            command.stdout(writer);
            stdout = Some(reader);
        }
        let child = spawn_group(&mut command).map_err(failed)?;
        let isolation = invocation.isolation.as_ref();
        Ok(Self {
            group: ProcessGroup::led_by(&child),
            child: Some(child),
            stdout,
            stderr,
            runtime,
            stderr_tail: Vec::new(),
            stderr_file: isolation.map(|isolation| isolation.messages_file.clone()),
            label: invocation.label.clone(),
            started: Instant::now(),
            timeout: invocation.timeout,
            cancel: Arc::clone(cancel),
            failure_kind: ErrorKind::Io,
            has_succeeded: false,
        })
    }

    /// Sets the kind of error for a non-zero exit status. A status that indicates a problem of this host, such as a
    /// missing program, is always reported as `Io`.
    pub fn set_failure_kind(&mut self, kind: ErrorKind) {
        self.failure_kind = kind;
    }

    /// Reads standard output. It returns 0 only after the output has ended and the command has succeeded.
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize, Fault> {
        let mut exited_at = None;
        loop {
            self.check_cancel_and_timeout()?;
            let len = self.receive(buffer).map_err(|error| self.io_error(&error))?;
            if len > 0 {
                return Ok(len);
            }
            if let Some(status) = self
                .group
                .leader_status()
                .map_err(|error| self.io_error(&error))?
            {
                self.check_status(&status)?;
                if self.stdout.is_none() {
                    return Ok(0);
                }
                // The command has exited, but a background process still has the pipe open. It might write more data,
                // so the output cannot be accepted as complete.
                if exited_at.get_or_insert_with(Instant::now).elapsed() >= BACKGROUND_IDLE_MAX {
                    return Err(self.error(ErrorKind::Io, &format!("has exited, but {OUTPUT_LEFT_OPEN}")));
                }
            }
        }
    }

    /// Waits for the command to succeed. Processes that it started in the background then keep running.
    pub fn wait(mut self) -> Result<(), Fault> {
        while self.read(&mut [0; 512])? > 0 {}
        self.has_succeeded = true;
        Ok(())
    }

    /// Whether the command, or the last program of its shell, was ended by SIGTERM, SIGKILL, SIGINT or SIGHUP. A shell
    /// reports this as an exit status of 128 plus the signal's number.
    pub fn was_terminated(&self) -> bool {
        let Ok(Some(status)) = self.group.leader_status() else {
            return false;
        };
        let signal = status
            .terminating_signal()
            .or(status.exit_status().map(|code| code - 128));
        [Signal::TERM, Signal::KILL, Signal::INT, Signal::HUP]
            .iter()
            .any(|known| Some(known.as_raw()) == signal)
    }

    /// An error that names the command and the file with its standard error.
    #[must_use]
    pub fn error(&mut self, kind: ErrorKind, reason: &str) -> Fault {
        self.drain_stderr();
        let mut message = format!("{} {reason}", self.label);
        if let Some(file) = &self.stderr_file
            && !self.stderr_tail.is_empty()
        {
            message += &format!("; its messages are in {} on that host", file.display());
        }
        fault::external(kind, message)
    }

    /// A note about a command that has succeeded, if it wrote to standard error.
    pub fn messages_note(&mut self) -> Option<String> {
        // Only the message is used, so the kind does not matter.
        let note = self.error(ErrorKind::Io, "succeeded but wrote to standard error");
        (!self.stderr_tail.is_empty()).then_some(note.message)
    }

    fn io_error(&mut self, error: &io::Error) -> Fault {
        self.error(ErrorKind::Io, &format!("cannot be monitored: {error}"))
    }

    fn check_cancel_and_timeout(&mut self) -> Result<(), Fault> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(self.error(ErrorKind::Interrupted, "was cancelled"));
        }
        match self.timeout.filter(|timeout| self.started.elapsed() > *timeout) {
            Some(timeout) => {
                let mut reason = format!("exceeded its timeout of {} s", timeout.as_secs_f64());
                if self.stdout.as_ref().is_some_and(has_writer)
                    && matches!(self.group.leader_status(), Ok(Some(_)))
                {
                    reason += &format!(": it has exited, but {OUTPUT_LEFT_OPEN}");
                }
                Err(self.error(ErrorKind::Timeout, &reason))
            }
            None => Ok(()),
        }
    }

    fn check_status(&mut self, status: &WaitIdStatus) -> Result<(), Fault> {
        let (kind, reason) = match status.exit_status() {
            Some(0) => return Ok(()),
            Some(code) if SHELL_STATUSES.contains(&code) => {
                (ErrorKind::Io, format!("exited with status {code}"))
            }
            Some(code) => (self.failure_kind, format!("exited with status {code}")),
            None => {
                let signal = status.terminating_signal().unwrap_or_default();
                (ErrorKind::Io, format!("was killed by signal {signal}"))
            }
        };
        Err(self.error(kind, &reason))
    }

    /// Waits briefly for either pipe. Returns the number of bytes of standard output, which may be 0.
    fn receive(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (stdout, stderr, stderr_tail) = (&mut self.stdout, &mut self.stderr, &mut self.stderr_tail);
        let len = self.runtime.block_on(async {
            let mut stderr_buffer = [0; 4096];
            tokio::select! {
                len = read_pipe(stdout, buffer) => len,
                len = read_pipe(stderr, &mut stderr_buffer) => {
                    stderr_tail.extend_from_slice(&stderr_buffer[..len?]);
                    Ok(0)
                }
                () = tokio::time::sleep(POLL_INTERVAL) => Ok(0),
            }
        });
        if self.stderr_tail.len() > 2 * STDERR_TAIL_MAX {
            self.stderr_tail.drain(..STDERR_TAIL_MAX);
        }
        len
    }

    /// Appends the bytes that are waiting in the standard error pipe to `stderr_tail`.
    fn drain_stderr(&mut self) {
        if let Some(stderr) = &self.stderr {
            let mut rest = vec![0; STDERR_TAIL_MAX];
            let len = rustix::io::read(stderr, &mut rest[..]).unwrap_or(0);
            self.stderr_tail.extend_from_slice(&rest[..len]);
        }
    }

    /// Saves the end of standard error to its file. If there was no output, deletes the file of an earlier run.
    fn save_stderr(&mut self) {
        self.drain_stderr();
        let Some(file) = &self.stderr_file else { return };
        if self.stderr_tail.is_empty() {
            let _ = std::fs::remove_file(file);
            return;
        }
        let end = &self.stderr_tail[self.stderr_tail.len().saturating_sub(STDERR_TAIL_MAX)..];
        let saved = file
            .parent()
            .map_or(Ok(()), durable::create_private_dir)
            .and_then(|()| durable::write(file, end, durable::PRIVATE_FILE));
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot save the messages of {}", self.label);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.has_succeeded {
            let group = self.group;
            for signal in [Signal::TERM, Signal::KILL] {
                // Keep reading, so that the command does not block on a full pipe.
                group.signal_and_wait(signal, || drop(self.receive(&mut [0; 4096])));
            }
        }
        if let Some(mut child) = self.child.take()
            && matches!(child.try_wait(), Ok(None))
        {
            tracing::warn!("{} is still running after SIGKILL", self.label);
            // Reap the child in the background, so that the drop does not block.
            let _ = std::thread::Builder::new().spawn(move || child.wait());
        }
        self.save_stderr();
    }
}

/// Whether the pipe is empty but still open for writing. It may discard a byte, so use it only after the command has
/// failed.
fn has_writer(pipe: &Receiver) -> bool {
    rustix::io::read(pipe, &mut [0; 1][..]) == Err(rustix::io::Errno::AGAIN)
}

/// Reads from the pipe and closes it at end of file. Never completes if the pipe is already closed.
async fn read_pipe(pipe: &mut Option<Receiver>, buffer: &mut [u8]) -> io::Result<usize> {
    let Some(receiver) = pipe else {
        return std::future::pending().await;
    };
    let len = receiver.read(buffer).await?;
    if len == 0 && !buffer.is_empty() {
        *pipe = None;
    }
    Ok(len)
}
