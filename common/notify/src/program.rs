//! Delivers a message by running the user's program, without a shell, with JSON on its standard input.

use crate::{error::SendError, message::Message, wording};
use rustix::process::{Pid, Signal, kill_process_group};
use std::{process::Stdio, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
};

/// Maximum number of bytes kept from the end of standard error, where the reason for a failure usually is.
const STDERR_MAX: usize = 1_000;
/// How long to wait for remaining output after the program exits. A background process may hold the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Kills the program's process group on drop, so that a timeout also stops its children.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

pub(crate) async fn run(command: &[String], message: &Message) -> Result<(), SendError> {
    let Some((program, arguments)) = command.split_first() else {
        return Err(SendError::never("program is empty"));
    };
    let input = message.document(&wording::subject(message));
    let mut command = Command::new(program);
    for name in holdfast_core::OWN_ENVIRONMENT {
        command.env_remove(name);
    }
    let mut child = command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| {
            SendError::never(format!("cannot start {program}: {error}"))
                .hint("check that it exists and that the controller's user can execute it")
        })?;
    let id = child.id().and_then(|id| i32::try_from(id).ok());
    let mut group = ProcessGroupGuard(id.and_then(Pid::from_raw));
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let mut stderr_tail = Vec::new();
    let exit = {
        let write_input = async {
            if let Some(mut stdin) = stdin {
                // The program is not required to read its input.
                let _ = stdin.write_all(&input).await;
            }
        };
        let pipe_io = async { tokio::join!(write_input, read_tail(stderr, &mut stderr_tail)) };
        tokio::pin!(pipe_io);
        tokio::select! {
            exit = child.wait() => {
                // Processes that the program deliberately left running are not killed.
                group.0 = None;
                let _ = tokio::time::timeout(DRAIN_TIMEOUT, pipe_io).await;
                exit
            }
            _ = &mut pipe_io => child.wait().await,
        }
    };
    group.0 = None;
    match exit {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => {
            let stderr_tail = wording::sanitize_line(&String::from_utf8_lossy(&stderr_tail));
            let stderr_tail = if stderr_tail.is_empty() {
                "it wrote nothing to standard error".to_owned()
            } else {
                stderr_tail
            };
            Err(SendError::soon(format!(
                "{program} failed ({status}): {stderr_tail}"
            )))
        }
        Err(error) => Err(SendError::soon(format!("cannot wait for {program}: {error}"))),
    }
}

/// Reads `output` to its end, and keeps the last `STDERR_MAX` bytes in `tail`.
async fn read_tail(output: Option<impl AsyncRead + Unpin>, tail: &mut Vec<u8>) {
    let Some(mut output) = output else { return };
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = output.read(&mut buffer).await {
        tail.extend_from_slice(&buffer[..length]);
        tail.drain(..tail.len().saturating_sub(STDERR_MAX));
    }
}
