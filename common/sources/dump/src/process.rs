//! Runs a client program, stops it on cancellation, and turns its failure into an error.

use crate::{
    DumpError, Result,
    error::{STDERR_MAX, failure::Failure},
};
use holdfast_core::ErrorKind;
use holdfast_process::{Signal, spawn_group};
use std::{
    io::{Read, Write as _},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

/// The longest interval between two checks of a running program.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum size of output that is held in memory: the result of a catalog query, or a table's definition.
const OUTPUT_MAX: u64 = 64 << 20;

/// A program that is ready to run.
pub(crate) struct Process<'p> {
    pub command: Command,
    pub cancel: &'p AtomicBool,
    /// Phrases to remove from error messages.
    pub hidden: Vec<String>,
}

impl Process<'_> {
    /// Runs the program while `transfer` uses its pipes. An error from `watch`, which is polled, stops the program.
    pub fn run<T>(
        mut self,
        watch: impl FnMut() -> Result<()> + Send,
        transfer: impl FnOnce(ChildStdin, ChildStdout) -> Result<T>,
    ) -> Result<T> {
        let name = Path::new(self.command.get_program())
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string();
        self.command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = spawn_group(&mut self.command)
            .map_err(|error| DumpError::from(error).context(format!("cannot run {name}")))?;
        let (Some(stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(internal());
        };
        let (cancel, abort) = (self.cancel, &AtomicBool::new(false));
        let (transferred, status, stderr) = thread::scope(|scope| {
            let stderr = scope.spawn(|| read_tail(stderr));
            let supervisor = scope.spawn(move || supervise(child, cancel, abort, watch));
            let transferred = transfer(stdin, stdout);
            abort.store(transferred.is_err(), Relaxed);
            supervisor.thread().unpark();
            (transferred, supervisor.join(), stderr.join())
        });
        // The outer error is a panic of the supervisor thread, and the inner one is its reason for stopping the
        // program.
        let status = status.map_err(|_| internal())??;
        if status.success() {
            return transferred;
        }
        let stderr = stderr.unwrap_or_default();
        let stderr = String::from_utf8_lossy(&stderr);
        Err(DumpError::from_stderr(&name, &stderr, &self.hidden)
            .map(|error| error.with_failures(Failure::parse_all(&stderr, &self.hidden)))
            .or(transferred.err())
            .unwrap_or_else(|| DumpError::unavailable(format!("{name} failed ({status})"))))
    }

    /// Runs the program with `input` and returns its output.
    pub fn output(self, input: &[u8], timeout: Option<Duration>) -> Result<Vec<u8>> {
        let started = Instant::now();
        let watch = || match timeout {
            Some(timeout) if started.elapsed() > timeout => Err(DumpError::new(
                ErrorKind::Timeout,
                format!("the server did not answer within {} seconds", timeout.as_secs()),
            )),
            _ => Ok(()),
        };
        self.exchange(watch, |stdin| Ok(stdin.write_all(input)?))
    }

    /// Runs the program while `write` produces its input, and returns its output.
    pub fn exchange(
        self,
        watch: impl FnMut() -> Result<()> + Send,
        write: impl FnOnce(&mut ChildStdin) -> Result<()> + Send,
    ) -> Result<Vec<u8>> {
        self.run(watch, |mut stdin, stdout| {
            thread::scope(|scope| {
                let writer = scope.spawn(move || write(&mut stdin));
                let mut output = Vec::new();
                if stdout.take(OUTPUT_MAX).read_to_end(&mut output)? as u64 == OUTPUT_MAX {
                    let message = format!("the server's answer exceeds {} MiB", OUTPUT_MAX >> 20);
                    return Err(DumpError::new(ErrorKind::TooLarge, message));
                }
                writer.join().map_err(|_| internal())??;
                Ok(output)
            })
        })
    }
}

/// Waits for the program. It is stopped with SIGINT, which makes it cancel its query, so that the server releases the
/// locks at once.
fn supervise(
    child: Child,
    cancel: &AtomicBool,
    abort: &AtomicBool,
    mut watch: impl FnMut() -> Result<()>,
) -> Result<ExitStatus> {
    let (status, verdict) = holdfast_process::supervise(child, Signal::INT, POLL_INTERVAL, || {
        let verdict = if cancel.load(Relaxed) {
            Err(DumpError::cancelled())
        } else {
            watch()
        };
        (verdict.is_err() || abort.load(Relaxed)).then_some(verdict)
    })?;
    match verdict {
        // Report the stop only if the program failed. One that succeeded meanwhile may have committed its transaction.
        Some(Err(error)) if !status.success() => Err(error),
        _ => Ok(status),
    }
}

/// Reads to the end, and returns the last `STDERR_MAX` bytes.
fn read_tail(mut input: impl Read) -> Vec<u8> {
    let mut tail = Vec::new();
    while input
        .by_ref()
        .take(STDERR_MAX as u64)
        .read_to_end(&mut tail)
        .is_ok_and(|len| len > 0)
    {
        tail.drain(..tail.len().saturating_sub(STDERR_MAX));
    }
    tail
}

fn internal() -> DumpError {
    DumpError::new(
        ErrorKind::Internal,
        "a thread that supervises a PostgreSQL program failed",
    )
}
