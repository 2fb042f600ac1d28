//! Messages to a program of the user's: JSON on its standard input, without a shell.

use crate::{error::SendError, message::Message, wording};
use rustix::process::{Pid, Signal, kill_process_group};
use std::{process::Stdio, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
};

/// What is kept of a program's standard error: its end, where the reason stands.
const STDERR_MAX: usize = 1_000;
/// How long the rest of its output is waited for after its end: whatever it left running holds the pipe open.
const REST: Duration = Duration::from_millis(500);

/// A program with all that it started, which end together when their time is over.
struct Group(Option<Pid>);

impl Drop for Group {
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
    let mut group = Group(id.and_then(Pid::from_raw));
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let mut said = Vec::new();
    let ended = {
        let feed = async {
            if let Some(mut stdin) = stdin {
                // Whoever needs no details need not read them.
                let _ = stdin.write_all(&input).await;
            }
        };
        let talk = async { tokio::join!(feed, keep_end(stderr, &mut said)) };
        tokio::pin!(talk);
        tokio::select! {
            ended = child.wait() => {
                // What it left running on purpose may go on.
                group.0 = None;
                let _ = tokio::time::timeout(REST, talk).await;
                ended
            }
            _ = &mut talk => child.wait().await,
        }
    };
    group.0 = None;
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => {
            let said = wording::line(&String::from_utf8_lossy(&said));
            let said = if said.is_empty() {
                "it wrote nothing to standard error".to_owned()
            } else {
                said
            };
            Err(SendError::soon(format!("{program} failed ({status}): {said}")))
        }
        Err(error) => Err(SendError::soon(format!("cannot wait for {program}: {error}"))),
    }
}

async fn keep_end(output: Option<impl AsyncRead + Unpin>, end: &mut Vec<u8>) {
    let Some(mut output) = output else { return };
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = output.read(&mut buffer).await {
        end.extend_from_slice(&buffer[..length]);
        end.drain(..end.len().saturating_sub(STDERR_MAX));
    }
}
