//! One SFTP connection, which carries concurrent requests. A broken session is never used again.

use super::{
    access::Access,
    handles::Handles,
    ssh::{self, Ssh},
};
use bytes::Bytes;
use openssh_sftp_client_lowlevel::{
    Error, Extensions, Id, Queue, ReadEnd, SftpErrorKind, SharedData, WriteEnd, connect,
};
use parking_lot::Mutex;
use std::{
    io,
    num::NonZeroUsize,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter},
    sync::{Notify, oneshot, watch},
    time::timeout,
};

/// Time allowed for connecting, authenticating and starting the SFTP server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// A session is closed if a request is pending and no response of any kind arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// A session is also closed if one request waits for this many periods of `STALL_TIMEOUT`.
const STALL_PERIODS_MAX: usize = 30;
/// Time for which the error output of an exiting `ssh` is awaited.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a response, in bytes. OpenSSH has the same limit.
const PACKET_MAX: usize = 256 * 1024;
const BUFFER_LEN: NonZeroUsize = NonZeroUsize::new(64 * 1024).unwrap();
/// Packet types of SFTP version 3.
const PACKET_VERSION: u8 = 2;
const PACKET_NAME: u8 = 104;
/// Minimum size of one entry in a `PACKET_NAME`: two string lengths and the attribute flags.
const NAME_ENTRY_MIN: usize = 12;

pub(super) type Requests = WriteEnd<Vec<u8>, Outbox>;
pub(super) type RequestId = Id<Vec<u8>>;
pub(super) type Outcome<T> = Result<T, Failure>;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The server refused the request.
    #[error("the server returned \"{1}\"")]
    Refused(SftpErrorKind, String),
    /// The session is unusable. The request may or may not have been executed.
    #[error("{0}")]
    Broken(String),
}

impl Failure {
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused(SftpErrorKind::NoSuchFile, _))
    }
}

/// Serialised requests that have not been sent yet. Their number is bounded by each store's limit on concurrent operations
/// and each operation's limit on pending requests.
#[derive(Default)]
pub(super) struct Outbox {
    packets: Mutex<Vec<Bytes>>,
    filled: Notify,
}

impl Queue for Outbox {
    fn push(&self, bytes: Bytes) {
        self.extend(bytes, &[]);
    }

    fn extend(&self, header: Bytes, body: &[&[Bytes]]) {
        let mut packets = self.packets.lock();
        packets.push(header);
        packets.extend(body.iter().copied().flatten().cloned());
        self.filled.notify_one();
    }
}

/// The state that a session shares with the task that drives it.
#[derive(Default)]
struct Link {
    /// Why the session was closed; `None` while it is open.
    closed: watch::Sender<Option<String>>,
    responses: AtomicU64,
}

impl Link {
    /// Closes the session. The first reason is kept.
    fn close(&self, reason: String) {
        self.closed.send_modify(|closed| {
            closed.get_or_insert(reason);
        });
    }

    async fn wait_until_closed(&self) -> Failure {
        let mut closed = self.closed.subscribe();
        let reason = closed
            .wait_for(Option::is_some)
            .await
            .map(|reason| reason.clone());
        Failure::Broken(reason.ok().flatten().unwrap_or_default())
    }
}

pub(super) struct Session {
    requests: Mutex<Requests>,
    link: Arc<Link>,
    pub extensions: Extensions,
    pub handles: Handles,
}

impl Session {
    pub async fn connect(access: &Arc<Access>) -> Outcome<Arc<Self>> {
        let ssh = Ssh::start(access).map_err(Failure::Broken)?;
        let requests: Requests =
            connect(Outbox::default(), ()).map_err(|e| Failure::Broken(e.to_string()))?;
        let (link, (hello_sender, hello)) = (Arc::<Link>::default(), oneshot::channel());
        let shared = SharedData::clone(&requests);
        tokio::spawn(drive(
            ssh,
            shared,
            Arc::clone(&link),
            hello_sender,
            Arc::clone(access),
        ));
        // From here on, dropping `session` stops `ssh`.
        let mut session = Self {
            requests: Mutex::new(requests),
            link,
            extensions: Extensions::empty(),
            handles: Handles::new(),
        };
        session.extensions = match timeout(CONNECT_TIMEOUT, hello).await {
            Ok(Ok(extensions)) => extensions,
            Ok(Err(_)) => {
                let closed = timeout(CONNECT_TIMEOUT, session.link.wait_until_closed()).await;
                return Err(closed.unwrap_or_else(|_| session.fail("the SFTP handshake failed")));
            }
            Err(_) => return Err(session.fail("the server did not start an SFTP session in time")),
        };
        Ok(Arc::new(session))
    }

    pub fn is_open(&self) -> bool {
        self.link.closed.borrow().is_none()
    }

    /// Closes the session, and returns the error for the current request.
    pub fn fail(&self, reason: impl Into<String>) -> Failure {
        let reason = reason.into();
        self.link.close(reason.clone());
        Failure::Broken(reason)
    }

    /// Queues a request without waiting for its response.
    pub fn send<A>(&self, request: impl FnOnce(&mut Requests, RequestId) -> Result<A, Error>) -> Outcome<A> {
        let mut requests = self.requests.lock();
        let id = requests.create_response_id();
        request(&mut requests, id).map_err(|error| self.fail(error.to_string()))
    }

    /// Sends a request and waits for its response.
    pub async fn call<T, F: Future<Output = Result<(RequestId, T), Error>>>(
        &self,
        request: impl FnOnce(&mut Requests, RequestId) -> Result<F, Error>,
    ) -> Outcome<T> {
        let response = self.send(request)?;
        self.receive(response).await
    }

    /// Waits for the response to a request that was queued with [`Self::send`].
    pub async fn receive<T>(
        &self,
        response: impl Future<Output = Result<(RequestId, T), Error>>,
    ) -> Outcome<T> {
        match self.watch(response).await? {
            Ok((_, value)) => Ok(value),
            Err(Error::SftpError(kind, message)) => {
                Err(Failure::Refused(kind, ssh::printable(message.get().0)))
            }
            Err(error) => Err(self.fail(ssh::printable(&error.to_string()))),
        }
    }

    /// Waits for an event that depends on the server's responses. Fails if the session is closed or stalls.
    pub async fn watch<T>(&self, event: impl Future<Output = T>) -> Outcome<T> {
        let mut event = pin!(event);
        for _ in 0..STALL_PERIODS_MAX {
            let responses = self.link.responses.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                value = &mut event => return Ok(value),
                failure = self.link.wait_until_closed() => return Err(failure),
                () = tokio::time::sleep(STALL_TIMEOUT) => {}
            }
            if self.link.responses.load(Ordering::Relaxed) == responses {
                break;
            }
        }
        Err(self.fail("the server stopped responding"))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.link.close("the session was closed".into());
    }
}

/// Moves requests and responses until the session is closed or the connection fails, and then stops `ssh`.
async fn drive(
    mut ssh: Ssh,
    shared: SharedData<Vec<u8>, Outbox>,
    link: Arc<Link>,
    hello: oneshot::Sender<Extensions>,
    access: Arc<Access>,
) {
    let child = &mut ssh.child;
    let (Some(stdin), Some(stdout), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return link.close("ssh has no pipes".into());
    };
    let errors = tokio::spawn(ssh::read_errors(stderr));
    let (checked_sender, checked) = tokio::io::duplex(PACKET_MAX);
    let mut responses = ReadEnd::new(checked, BUFFER_LEN, shared.clone());
    let dispatch = async {
        // The receiver is gone if connecting timed out.
        let _ = hello.send(responses.receive_server_hello().await?);
        loop {
            responses.read_in_one_packet().await?;
            link.responses.fetch_add(1, Ordering::Relaxed);
        }
    };
    let reason = tokio::select! {
        _ = link.wait_until_closed() => return,
        Err::<(), _>(error) = send_requests(shared.queue(), stdin) => error.to_string(),
        Err::<(), _>(error) = check_responses(stdout, checked_sender) => match error.kind() {
            io::ErrorKind::UnexpectedEof => "the server closed the connection".into(),
            _ => error.to_string(),
        },
        Err::<(), Error>(error) = dispatch => ssh::printable(&error.to_string()),
    };
    let errors = timeout(EXIT_TIMEOUT, errors).await.ok().and_then(Result::ok);
    link.close(ssh::explain(&errors.unwrap_or_default(), &access).unwrap_or(reason));
}

async fn send_requests(outbox: &Outbox, stdin: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut stdin = BufWriter::with_capacity(BUFFER_LEN.get(), stdin);
    loop {
        outbox.filled.notified().await;
        let packets = std::mem::take(&mut *outbox.packets.lock());
        for packet in packets {
            stdin.write_all(&packet).await?;
        }
        stdin.flush().await?;
    }
}

/// Forwards responses whose lengths and counts are plausible. The SFTP crate allocates memory for them unchecked.
async fn check_responses(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let malformed = || {
        io::Error::other(
            "the server's response is not SFTP; make sure that the user's shell prints nothing at login",
        )
    };
    let (mut from, mut packet) = (BufReader::with_capacity(BUFFER_LEN.get(), from), Vec::new());
    loop {
        let len = from.read_u32().await?;
        if len as usize > PACKET_MAX {
            return Err(malformed());
        }
        packet.resize(len as usize, 0);
        from.read_exact(&mut packet).await?;
        let is_plausible = match packet[..] {
            [PACKET_VERSION, _, _, _, _, ..] => true,
            [PACKET_NAME, _, _, _, _, a, b, c, d, ..] => {
                u32::from_be_bytes([a, b, c, d]) as usize <= packet.len() / NAME_ENTRY_MIN
            }
            // Every other response has a type, a request ID and at least one field.
            [_, _, _, _, _, _, _, _, _, ..] => true,
            _ => false,
        };
        if !is_plausible {
            return Err(malformed());
        }
        to.write_u32(len).await?;
        to.write_all(&packet).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn implausible_responses_are_not_forwarded() {
        let empty_listing = b"\0\0\0\x09\x68\0\0\0\x01\0\0\0\0";
        let huge_listing = b"\0\0\0\x09\x68\0\0\0\x01\xff\xff\xff\xff";
        for bad in [&b"Welcome to the NAS\n"[..], b"\0\0\0\x01\x67", huge_listing] {
            let (input, mut forwarded) = ([empty_listing, bad].concat(), Vec::new());
            let error = check_responses(&input[..], &mut forwarded).await.unwrap_err();
            assert!(error.to_string().contains("is not SFTP"), "{error}");
            assert_eq!(forwarded, empty_listing);
        }
    }
}
