//! Runs a command in a container over a WebSocket. The first byte of each message names its channel.

use super::{Connection, explain};
use crate::{
    client::{Exit, Input},
    error::Refusal,
    object::{items, text},
};
use futures::{
    SinkExt as _, StreamExt as _,
    stream::{BoxStream, SplitSink},
};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use serde_json::Value;
use std::{io, time::Duration};
use tokio_tungstenite::tungstenite::{Error as SocketError, Message};

const STDIN: u8 = 0;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
/// Followed by a channel, it closes that channel.
const CLOSE: u8 = 255;
/// Maximum size of a message with input.
const MESSAGE_LEN: usize = 256 << 10;
/// Number of bytes of the standard error that are kept.
const STDERR_MAX: usize = 400;
/// The pause between pings, which keep proxies from closing the connection of a silent command.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// Starts the command at `url`, passes it what `input` writes, and waits for its exit. `timeout` limits that wait, and
/// the time for which the command may accept no input.
pub(super) fn run(
    connection: &Connection,
    url: &str,
    input: Option<Input<'_>>,
    timeout: Duration,
) -> Result<Exit> {
    let request = http::Request::get(url)
        .header("user-agent", "holdfast")
        .body(Vec::new());
    let request = request.map_err(|error| fault::invalid(format!("cannot build a request: {error}")))?;
    let connecting = async {
        connection
            .client
            .connect(request)
            .await
            .map_err(|error| refusal(&error))
    };
    let socket = connection.executor.run(connecting)?;
    if input.is_some() && !socket.supports_stream_close() {
        let message = "the cluster cannot pass input to a Pod; Kubernetes 1.30 or later is required";
        return Err(fault::unsupported(message));
    }
    let (sink, stream) = socket.into_stream().split();
    let mut session = Session {
        connection,
        timeout,
        sink,
        output: Output {
            stream: stream.boxed(),
            stderr: Vec::new(),
        },
        early_end: None,
    };
    if let Some(input) = input {
        let mut buffered = io::BufWriter::with_capacity(MESSAGE_LEN, &mut session);
        let written = input(&mut buffered).map(|()| io::Write::flush(&mut buffered));
        // Discard the buffer after an error. Dropping it would send it.
        drop(buffered.into_parts());
        match session.early_end.take() {
            Some(Ok(exit)) if exit.code == 0 => {
                return Err(broken("the command did not read all of its input"));
            }
            Some(end) => return end,
            None => written?.map_err(|error| broken(&error.to_string()))?,
        }
        if let Some(exit) = session.send(vec![CLOSE, STDIN])? {
            return Ok(exit);
        }
    }
    session.wait()
}

struct Session<'c, S> {
    connection: &'c Connection,
    timeout: Duration,
    sink: SplitSink<S, Message>,
    output: Output,
    /// How the command or the connection ended while input was being sent.
    early_end: Option<Result<Exit>>,
}

impl<S: futures::Sink<Message, Error = SocketError>> Session<'_, S> {
    /// Sends a message. Returns the exit of a command that has ended instead of accepting it.
    fn send(&mut self, message: Vec<u8>) -> Result<Option<Exit>> {
        let (sink, output) = (&mut self.sink, &mut self.output);
        self.connection
            .executor
            .run_within(self.timeout, too_slow, async {
                tokio::select! {
                    biased;
                    exit = output.exit() => exit.map(Some),
                    Ok(()) = sink.send(Message::binary(message)) => Ok(None),
                }
            })
    }

    fn wait(&mut self) -> Result<Exit> {
        let (sink, output) = (&mut self.sink, &mut self.output);
        self.connection
            .executor
            .run_within(self.timeout, too_slow, async {
                loop {
                    if let Ok(exit) = tokio::time::timeout(PING_INTERVAL, output.exit()).await {
                        return exit;
                    }
                    // The next read reports a broken connection.
                    let _ = sink.send(Message::Ping(Vec::new().into())).await;
                }
            })
    }
}

impl<S: futures::Sink<Message, Error = SocketError>> io::Write for Session<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(MESSAGE_LEN);
        if self.early_end.is_none() {
            self.early_end = self.send([&[STDIN], &bytes[..len]].concat()).transpose();
        }
        match self.early_end {
            None => Ok(len),
            Some(_) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Output {
    stream: BoxStream<'static, Result<Message, SocketError>>,
    stderr: Vec<u8>,
}

impl Output {
    /// Reads until the command's status arrives. The future may be dropped and created again.
    async fn exit(&mut self) -> Result<Exit> {
        while let Some(Ok(message)) = self.stream.next().await {
            let Message::Binary(data) = message else { continue };
            match data.split_first() {
                Some((&STDERR, text)) => self
                    .stderr
                    .extend(text.iter().take(STDERR_MAX - self.stderr.len())),
                // The server opens a channel with an empty message.
                Some((&STATUS, status)) if !status.is_empty() => {
                    return Ok(Exit {
                        code: exit_code(&serde_json::from_slice(status).unwrap_or_default())?,
                        stderr: String::from_utf8_lossy(&self.stderr).into(),
                    });
                }
                _ => {}
            }
        }
        Err(broken("the connection was closed before the command ended"))
    }
}

/// Reads a `Status` object. Its message is not passed on, because it quotes the command.
fn exit_code(status: &Value) -> Result<i32> {
    if status["status"] == "Success" {
        return Ok(0);
    }
    let mut causes = items(status, "/details/causes").iter();
    let cause = causes.find(|cause| cause["reason"] == "ExitCode");
    (cause.and_then(|cause| text(cause, "/message").parse().ok()))
        .filter(|code| *code != 0)
        .ok_or_else(|| broken("the command could not be started or was lost; try it with `kubectl exec`"))
}

fn refusal(error: &kube::Error) -> Fault {
    match error {
        kube::Error::Api(status) if status.code == 403 => fault::external(
            ErrorKind::Denied,
            "the cluster refused the command; the verbs `get` and `create` on pods/exec are required",
        ),
        kube::Error::Api(status) => fault::conflict(format!(
            "the cluster did not start it ({}); check that the container is running",
            Refusal::of(status.code, &[]).summary
        )),
        kube::Error::UpgradeConnection(_) => {
            fault::unsupported("the API server or a proxy did not accept a WebSocket")
        }
        other => explain(other),
    }
}

fn broken(reason: &str) -> Fault {
    fault::external(ErrorKind::Io, reason)
}

fn too_slow() -> Fault {
    fault::external(
        ErrorKind::Timeout,
        "the command did not respond in time, and may still be running",
    )
}
