//! The protocol of the WAL socket. Each message is one line of JSON, optionally accompanied by file descriptors.
//!
//! A fetched file is passed as a descriptor, so that none of its bytes go through the socket. The client first passes
//! empty, unnamed files that it created in the destination directory. Once the agent has filled one, the client only
//! has to link it.

use holdfast_core::{Fault, Result, fault};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{BorrowedFd, OwnedFd},
    path::PathBuf,
};
use tokio::{
    io::{AsyncReadExt as _, Interest},
    net::UnixStream,
};

/// Maximum length of a line, which holds two paths or an error message.
const LINE_MAX: usize = 16 * 1024;
/// The size of one read. Nearly all lines are shorter.
const READ_BUFFER_LEN: usize = 4096;
/// Maximum number of descriptors per message: one for the requested file, and the rest for prefetching.
pub(super) const HANDLES_MAX: usize = 5;
/// Maximum length of an error message in a response.
pub(super) const TEXT_MAX: usize = 1000;

/// A client's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum Request {
    /// Archives a file.
    Push {
        /// The name of the source on this agent.
        source: String,
        /// The server's data directory.
        data: PathBuf,
        /// The file, absolute or relative to the data directory.
        path: PathBuf,
    },
    /// Fetches a file.
    Fetch {
        /// The name of the source: `NAME` on this agent, or `AGENT/NAME`.
        source: String,
        name: String,
        /// How long to keep retrying, in milliseconds.
        patience_ms: u64,
        /// If set, an outage is not waited for, and the controllers must answer within this many milliseconds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        answer_timeout_ms: Option<u64>,
        /// Report a file as absent even if an unreachable agent may have it.
        #[serde(default)]
        accept_loss: bool,
    },
}

/// The agent's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum Response {
    /// The file is archived.
    Kept,
    /// The file's descriptor is attached, positioned at the start.
    File { len: u64 },
    /// The descriptor of an unfinished, zero-padded segment is attached.
    Unfinished {
        /// The length in bytes, including the padding.
        len: u64,
        /// The number of bytes of WAL.
        filled: u64,
    },
    /// The catalog confirms that the file does not exist.
    Absent,
    /// The request failed.
    Failed {
        /// The reason and the remedy.
        why: String,
    },
}

/// Sends one message with attached descriptors.
pub(super) async fn send<T: Serialize>(
    out: &UnixStream,
    message: &T,
    handles: &[BorrowedFd<'_>],
) -> Result<()> {
    let mut line = serde_json::to_vec(message).map_err(fault::internal)?;
    line.push(b'\n');
    let (mut remaining, mut handles) = (&line[..], handles);
    while !remaining.is_empty() {
        let sent = out
            .async_io(Interest::WRITABLE, || send_some(out, remaining, handles))
            .await
            .map_err(|error| protocol_error(&format!("the connection was closed ({error})")))?;
        // The descriptors were sent with the first byte.
        (remaining, handles) = (&remaining[sent..], &[]);
    }
    Ok(())
}

fn send_some(out: &UnixStream, bytes: &[u8], handles: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(HANDLES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    // Check the count explicitly, because alignment leaves spare space in the buffer.
    let handles_fit = handles.len() <= HANDLES_MAX
        && (handles.is_empty() || control.push(SendAncillaryMessage::ScmRights(handles)));
    if !handles_fit {
        return Err(io::Error::other("too many file descriptors for one message"));
    }
    Ok(rustix::net::sendmsg(
        out,
        &[IoSlice::new(bytes)],
        &mut control,
        SendFlags::NOSIGNAL,
    )?)
}

/// Receives one message, and appends its descriptors to `handles`. The line length and the descriptor count are
/// limited.
///
/// The caller must close the descriptors, even after an error, and closing them may block.
pub(super) async fn receive<T: DeserializeOwned>(
    input: &UnixStream,
    handles: &mut Vec<OwnedFd>,
) -> Result<T> {
    let mut line = Vec::new();
    let mut buffer = [0; READ_BUFFER_LEN];
    let end = loop {
        let received = input
            .async_io(Interest::READABLE, || receive_some(input, &mut buffer, handles))
            .await
            .map_err(|error| protocol_error(&error.to_string()))?;
        let before = line.len();
        line.extend_from_slice(&buffer[..received]);
        if handles.len() > HANDLES_MAX {
            return Err(protocol_error("received more files than requested"));
        }
        if let Some(at) = line[before..].iter().position(|byte| *byte == b'\n') {
            break before + at;
        }
        if received == 0 {
            return Err(protocol_error(
                "the connection was closed before a complete message arrived",
            ));
        }
        if line.len() > LINE_MAX {
            return Err(protocol_error("the message is too long"));
        }
    };
    serde_json::from_slice(&line[..end])
        .map_err(|error| protocol_error(&format!("invalid message ({error})")))
}

/// Returns when the peer disconnects or sends more data. A client sends nothing after its request, so both count as a
/// hang-up.
pub(super) async fn wait_for_hangup(connection: &UnixStream) {
    loop {
        let read = match connection.readable().await {
            Ok(()) => connection.try_read(&mut [0]),
            Err(_) => return,
        };
        if !read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return;
        }
    }
}

/// Reads and discards one line. The kernel closes any attached descriptors, so this process never receives them.
pub(super) async fn discard_line(input: &mut UnixStream) -> Result<()> {
    let mut buffer = [0; READ_BUFFER_LEN];
    for _ in 0..=LINE_MAX / READ_BUFFER_LEN {
        let received = input.read(&mut buffer).await;
        let received = received.map_err(|error| protocol_error(&error.to_string()))?;
        if received == 0 || buffer[..received].contains(&b'\n') {
            break;
        }
    }
    Ok(())
}

fn receive_some(input: &UnixStream, bytes: &mut [u8], handles: &mut Vec<OwnedFd>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(HANDLES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = rustix::net::recvmsg(
        input,
        &mut [IoSliceMut::new(bytes)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            handles.extend(received);
        }
    }
    Ok(received.bytes)
}

fn protocol_error(message: &str) -> Fault {
    fault::server(
        holdfast_core::ErrorKind::Unavailable,
        "communicate over the agent's socket",
        message,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs::File,
        io::{Read as _, Seek as _, Write as _},
        os::fd::AsFd as _,
    };
    use tokio::io::AsyncWriteExt as _;

    async fn receive_bytes(bytes: &[u8]) -> Result<Request> {
        let (mut from, to) = UnixStream::pair().unwrap();
        let bytes = bytes.to_vec();
        let sent = tokio::spawn(async move {
            // The receiver may disconnect before it has read everything.
            let _ = from.write_all(&bytes).await;
        });
        let received = receive(&to, &mut Vec::new()).await;
        drop(to);
        sent.await.unwrap();
        received
    }

    #[tokio::test]
    async fn messages_round_trip() {
        let request = Request::Push {
            source: "main".into(),
            data: "/var/lib/pg".into(),
            path: "pg_wal/00000001000000000000000A".into(),
        };
        let (from, to) = UnixStream::pair().unwrap();
        send(&from, &request, &[]).await.unwrap();
        assert_eq!(receive::<Request>(&to, &mut Vec::new()).await.unwrap(), request);
        for response in [
            Response::Kept,
            Response::File { len: 3 },
            Response::Absent,
            Response::Failed { why: "a\nb".into() },
        ] {
            let (from, to) = UnixStream::pair().unwrap();
            send(&from, &response, &[]).await.unwrap();
            assert_eq!(receive::<Response>(&to, &mut Vec::new()).await.unwrap(), response);
        }
    }

    #[tokio::test]
    async fn descriptors_are_passed_up_to_the_limit() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"WAL").unwrap();
        file.rewind().unwrap();
        let (from, to) = UnixStream::pair().unwrap();
        send(&from, &Response::File { len: 3 }, &[file.as_fd()])
            .await
            .unwrap();
        let mut handles = Vec::new();
        receive::<Response>(&to, &mut handles).await.unwrap();
        let mut text = String::new();
        File::from(handles.pop().unwrap())
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!((text.as_str(), handles.len()), ("WAL", 0));

        let many = [file.as_fd(); HANDLES_MAX + 1];
        assert!(send(&from, &Response::Kept, &many).await.is_err());
        send(&from, &Response::Kept, &many[1..]).await.unwrap();
        receive::<Response>(&to, &mut handles).await.unwrap();
        assert_eq!(handles.len(), HANDLES_MAX);
        // The limit also applies to a line in two parts, with descriptors attached to each.
        for part in [&b"\"kept"[..], b"\"\n"] {
            send_some(&from, part, &many[..3]).unwrap();
        }
        assert!(receive::<Response>(&to, &mut Vec::new()).await.is_err());
    }

    #[tokio::test]
    async fn malformed_and_oversized_requests_are_rejected() {
        for bad in [
            &b""[..],
            b"{",
            b"\n",
            b"{\"push\":{}}\n",
            b"{\"fetch\":{\"source\":\"main\",\"name\":\"x\",\"patience_ms\":1,\"more\":1}}\n",
            b"{\"push\":{\"source\":\"a\",\"data\":\"/\",\"path\":\"b\"}}",
            &[b'x'; LINE_MAX + 2 * READ_BUFFER_LEN],
        ] {
            assert!(
                receive_bytes(bad).await.is_err(),
                "{:?}",
                &bad[..bad.len().min(40)]
            );
        }
    }

    #[tokio::test]
    async fn descriptors_of_a_discarded_line_are_closed() {
        let (from, mut to) = UnixStream::pair().unwrap();
        let (mut read, write) = std::io::pipe().unwrap();
        send(&from, &Response::Kept, &[write.as_fd()]).await.unwrap();
        drop(write);
        discard_line(&mut to).await.unwrap();
        // The pipe is at end of file, because its write end has been closed everywhere.
        assert_eq!(read.read(&mut [0]).unwrap(), 0);
        from.try_write(&[b'x'; 2 * LINE_MAX]).unwrap();
        discard_line(&mut to).await.unwrap();
    }

    #[tokio::test]
    async fn hangup_is_detected_only_after_a_disconnect() {
        let (from, to) = UnixStream::pair().unwrap();
        send(&from, &Response::Kept, &[]).await.unwrap();
        receive::<Response>(&to, &mut Vec::new()).await.unwrap();
        let hangup = wait_for_hangup(&to);
        tokio::pin!(hangup);
        assert!(futures::poll!(&mut hangup).is_pending());
        drop(from);
        hangup.await;
    }
}
