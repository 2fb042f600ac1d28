//! A replication connection: login, commands, and the messages of a running stream.

mod logical;
mod observer;
mod shutdown;

pub use logical::LogicalConnection;
pub(super) use observer::observer_settings;
pub(super) use shutdown::wait_for_shutdown;

use crate::{
    config::ServerSettings,
    source::{
        session::{CANCEL_TIMEOUT, kind_of},
        socket::{self, Socket},
    },
};
use bytes::{Bytes, BytesMut};
use holdfast_core::{Clock as _, ErrorKind, Fault, Result, SystemClock};
use holdfast_postgres::{
    Authentication, Leg, Lsn, ServerIdentity, ServerMessage, TimelineHistory, TimelineId, standby_status,
};
use postgres_protocol::{
    authentication::{
        md5_hash,
        sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256},
    },
    message::frontend,
};
use std::{io, time::Duration};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_postgres::{Config, error::SqlState};

/// Timeout for the login, a command's result, or a write.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The buffer space that is reserved for reads. A server sends up to 128 KiB of WAL at a time.
const READ_LEN: usize = 256 << 10;

type Row = Vec<Option<Vec<u8>>>;

/// A connection to a WAL sender.
pub(super) struct ReplicationConnection {
    socket: Box<dyn Socket>,
    input: BytesMut,
    /// The process ID and the secret with which a command can be cancelled.
    cancel_key: (i32, i32),
}

impl ReplicationConnection {
    /// Connects and logs in. `name` is the `application_name`, which `synchronous_standby_names` matches.
    pub async fn connect(settings: &ServerSettings, name: &str) -> Result<Self> {
        Self::open(settings, name, "true", None).await
    }

    /// Runs a query in a WAL sender that is connected to a database, and returns the first row as text. This works even
    /// when no SQL connection is free.
    pub async fn query_database(
        settings: &ServerSettings,
        name: &str,
        sql: &str,
    ) -> Result<Vec<Option<String>>> {
        let database = settings.get_dbname();
        let mut this = Self::open(settings, name, database.map_or("true", |_| "database"), database).await?;
        let row = this.command(sql).await;
        this.close().await;
        let row = row?;
        Ok((0..row.len()).map(|index| text_column(&row, index)).collect())
    }

    /// `replication` is the value of the connection parameter of that name.
    async fn open(
        settings: &ServerSettings,
        name: &str,
        replication: &str,
        database: Option<&str>,
    ) -> Result<Self> {
        with_timeout(async {
            let mut this = Self {
                socket: socket::open(settings).await.map_err(connection_error)?,
                input: BytesMut::new(),
                cancel_key: (0, 0),
            };
            match (
                this.log_in(settings, name, replication, database).await,
                &settings.repair_advice,
            ) {
                (Err(error), Some(repair)) if error.kind == ErrorKind::Denied => {
                    Err(denied(&format!("{error}; {repair}")))
                }
                (result, _) => result.map(|()| this),
            }
        })
        .await
    }

    async fn log_in(
        &mut self,
        settings: &Config,
        name: &str,
        replication: &str,
        database: Option<&str>,
    ) -> Result<()> {
        let user = settings.get_user().unwrap_or_default();
        let mut parameters = vec![
            ("user", user),
            ("replication", replication),
            ("application_name", name),
            // With this default off, `transaction_read_only` is on only while the server is in recovery.
            ("default_transaction_read_only", "off"),
            // A base backup reports the files that it skips only in warnings.
            ("client_min_messages", "warning"),
        ];
        parameters.extend(database.map(|database| ("database", database)));
        parameters.extend(settings.get_options().map(|options| ("options", options)));
        let password = || {
            let missing = || denied("the server requires a password: set password_file in agent.toml");
            settings.get_password().ok_or_else(missing)
        };
        let mut out = BytesMut::new();
        frontend::startup_message(parameters, &mut out).map_err(connection_error)?;
        let mut scram: Option<ScramSha256> = None;
        loop {
            self.send(&out.split()).await?;
            let message = self.receive().await?;
            // `BackendKeyData`
            if let [b'K', _, _, _, _, a, b, c, d, e, f, g, h] = message[..] {
                self.cancel_key = (i32::from_be_bytes([a, b, c, d]), i32::from_be_bytes([e, f, g, h]));
            }
            let step = match ServerMessage::parse(&message)? {
                ServerMessage::Authentication(step) => step,
                ServerMessage::Error { code, text } => return Err(server_error(&code, text)),
                ServerMessage::Ready => return Ok(()),
                _ => continue,
            };
            let written = match (step, scram.take()) {
                (Authentication::Ok, None) => Ok(()),
                (Authentication::Password, None) => frontend::password_message(password()?, &mut out),
                (Authentication::Md5(salt), None) => {
                    let hash = md5_hash(user.as_bytes(), password()?, salt);
                    frontend::password_message(hash.as_bytes(), &mut out)
                }
                (Authentication::Scram, None) => {
                    let exchange = scram.insert(ScramSha256::new(password()?, ChannelBinding::unsupported()));
                    frontend::sasl_initial_response(SCRAM_SHA_256, exchange.message(), &mut out)
                }
                (Authentication::ScramContinue(challenge), Some(mut exchange)) => {
                    exchange.update(challenge).map_err(connection_error)?;
                    frontend::sasl_response(scram.insert(exchange).message(), &mut out)
                }
                (Authentication::ScramFinal(signature), Some(mut exchange)) => exchange.finish(signature),
                _ => {
                    return Err(denied(
                        "the server requested an unsupported authentication method",
                    ));
                }
            };
            written.map_err(connection_error)?;
        }
    }

    /// Runs `IDENTIFY_SYSTEM`.
    pub async fn identify(&mut self) -> Result<ServerIdentity> {
        let row = self.command("IDENTIFY_SYSTEM").await?;
        Ok(ServerIdentity::from_row(&row)?)
    }

    /// The content of a timeline's history file; `NotFound` if the server has none.
    pub async fn history_file(&mut self, timeline: TimelineId) -> Result<Vec<u8>> {
        let row = self.command(&format!("TIMELINE_HISTORY {timeline}")).await?;
        let content = row.into_iter().nth(1).flatten();
        content.ok_or_else(|| unavailable("the server returned no timeline history"))
    }

    /// The history of one of the server's timelines.
    pub async fn history(&mut self, timeline: TimelineId) -> Result<TimelineHistory> {
        if timeline == TimelineId::FIRST {
            return Ok(TimelineHistory::root(timeline));
        }
        match self.history_file(timeline).await {
            Ok(content) => Ok(TimelineHistory::parse(timeline, &content)?),
            // Without a history file, the server also assumes that the timeline has no ancestors.
            Err(error) if error.kind == ErrorKind::NotFound => Ok(TimelineHistory::root(timeline)),
            Err(error) => Err(error),
        }
    }

    /// Creates a slot that retains WAL from the last checkpoint on.
    pub async fn create_slot(&mut self, slot: &str) -> Result<()> {
        let command = format!("CREATE_REPLICATION_SLOT {slot} PHYSICAL RESERVE_WAL");
        self.command(&command).await.map(drop)
    }

    /// Creates a slot that retains WAL from the last checkpoint on, until this connection ends.
    pub async fn create_temporary_slot(&mut self, slot: &str) -> Result<()> {
        let command = format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY PHYSICAL RESERVE_WAL");
        self.command(&command).await.map(drop)
    }

    /// Drops a slot, and returns whether it existed. This fails while a connection uses the slot.
    pub async fn drop_slot(&mut self, slot: &str) -> Result<bool> {
        let command = format!("DROP_REPLICATION_SLOT {slot}");
        let row = self.try_command(&command, Some(&SqlState::UNDEFINED_OBJECT));
        Ok(row.await?.is_some())
    }

    /// Runs `READ_REPLICATION_SLOT`, which needs PostgreSQL 15. Returns whether the slot exists, and its `restart_lsn`.
    pub async fn read_slot(&mut self, slot: &str) -> Result<(bool, Option<Lsn>)> {
        let row = self.command(&format!("READ_REPLICATION_SLOT {slot}")).await?;
        let start = text_column(&row, 1).map(|start| start.parse()).transpose()?;
        Ok((text_column(&row, 0).is_some(), start))
    }

    /// The value of a setting; empty if the server does not know it.
    pub async fn show(&mut self, name: &str) -> Result<String> {
        let command = format!("SHOW {name}");
        let row = self.try_command(&command, Some(&SqlState::UNDEFINED_OBJECT));
        Ok(row
            .await?
            .and_then(|row| text_column(&row, 0))
            .unwrap_or_default())
    }

    /// Requests the WAL of `leg`, a range on one timeline. The server's answer, including a refusal, arrives through
    /// [`Self::receive`].
    pub async fn start(&mut self, slot: Option<&str>, leg: Leg) -> Result<()> {
        self.query(&start_command(slot, leg)).await
    }

    /// Runs `UPLOAD_MANIFEST`, which needs PostgreSQL 17, and waits until the server expects the manifest.
    pub async fn start_manifest(&mut self) -> Result<()> {
        with_timeout(async {
            self.query("UPLOAD_MANIFEST").await?;
            loop {
                let message = self.receive().await?;
                // `CopyInResponse`
                if message.starts_with(b"G") {
                    return Ok(());
                }
                if let ServerMessage::Error { code, text } = ServerMessage::parse(&message)? {
                    return Err(server_error(&code, text));
                }
            }
        })
        .await
    }

    /// Sends the next part of the manifest. After an error, the server discards the remaining parts.
    pub async fn send_manifest(&mut self, part: &[u8]) -> Result<()> {
        let mut out = BytesMut::new();
        frontend::CopyData::new(part)
            .map_err(connection_error)?
            .write(&mut out);
        with_timeout(self.send(&out)).await
    }

    /// Ends the manifest, and waits until the server has accepted it.
    pub async fn finish_manifest(&mut self) -> Result<()> {
        let mut out = BytesMut::new();
        frontend::copy_done(&mut out);
        with_timeout(async {
            self.send(&out).await?;
            // TLS holds data back while the socket is full.
            self.socket.flush().await.map_err(connection_error)?;
            self.result(None).await.map(drop)
        })
        .await
    }

    /// Tells the server that the WAL before `durable` is stored.
    pub async fn confirm(&mut self, durable: Lsn, wants_reply: bool) -> Result<()> {
        let status = standby_status(durable, SystemClock.wall(), wants_reply);
        with_timeout(self.send(&status)).await
    }

    /// Asks the server to cancel the running command, which it may not do.
    pub async fn cancel(&self, settings: &ServerSettings) {
        let mut out = BytesMut::new();
        frontend::cancel_request(self.cancel_key.0, self.cancel_key.1, &mut out);
        let request = async {
            let mut socket = socket::open(settings).await?;
            socket.write_all(&out).await?;
            // The server closes the socket when it has acted.
            socket.read_u8().await
        };
        let _ = tokio::time::timeout(CANCEL_TIMEOUT, request).await;
    }

    /// Ends the connection without an error in the server's log.
    pub async fn close(&mut self) {
        let mut out = BytesMut::new();
        frontend::terminate(&mut out);
        // If the server is not reading, it notices the closed socket instead.
        let _ = tokio::time::timeout(Duration::ZERO, self.send(&out)).await;
        self.socket = Box::new(tokio::io::empty());
    }

    /// The next complete message. Cancel-safe.
    pub async fn receive(&mut self) -> Result<Bytes> {
        loop {
            if let Some(message) = self.buffered_message()? {
                return Ok(message);
            }
            if self.input.capacity() - self.input.len() < READ_LEN / 2 {
                self.input.reserve(READ_LEN);
            }
            let read = self.socket.read_buf(&mut self.input).await;
            if read.map_err(connection_error)? == 0 {
                return Err(unavailable("the server closed the connection"));
            }
        }
    }

    /// The next message, if all of it has arrived.
    pub fn buffered_message(&mut self) -> Result<Option<Bytes>> {
        let len = ServerMessage::complete_len(&self.input)?;
        Ok(len.map(|len| self.input.split_to(len).freeze()))
    }

    /// Runs a command, and returns its only row.
    async fn command(&mut self, command: &str) -> Result<Row> {
        Ok(self.try_command(command, None).await?.unwrap_or_default())
    }

    /// Like [`Self::command`], but returns `None` if the server reports the `expected` error.
    async fn try_command(&mut self, command: &str, expected: Option<&SqlState>) -> Result<Option<Row>> {
        with_timeout(async {
            self.query(command).await?;
            self.result(expected).await
        })
        .await
    }

    /// Receives the result of a command, as [`Self::try_command`] returns it.
    async fn result(&mut self, expected: Option<&SqlState>) -> Result<Option<Row>> {
        let mut result = Ok(Some(Row::new()));
        loop {
            let message = match self.receive().await {
                Ok(message) => message,
                // The server closes the connection after a fatal error. If it sent one, return that instead of the
                // connection error, because it gives the reason.
                Err(error) => return result.and(Err(error)),
            };
            match ServerMessage::parse(&message)? {
                ServerMessage::Row(row) => {
                    result = Ok(Some(
                        row.into_iter().map(|value| value.map(<[u8]>::to_vec)).collect(),
                    ));
                }
                ServerMessage::Error { code, .. } if expected == Some(&SqlState::from_code(&code)) => {
                    result = Ok(None);
                }
                ServerMessage::Error { code, text } => result = Err(server_error(&code, text)),
                ServerMessage::Ready => return result,
                _ => {}
            }
        }
    }

    /// Sends a command. Its result arrives through [`Self::receive`].
    pub async fn query(&mut self, command: &str) -> Result<()> {
        let mut out = BytesMut::new();
        frontend::query(command, &mut out).map_err(connection_error)?;
        with_timeout(self.send(&out)).await
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.socket.write_all(bytes).await.map_err(connection_error)
    }
}

fn start_command(slot: Option<&str>, Leg { timeline, from, .. }: Leg) -> String {
    let slot = slot.map(|slot| format!("SLOT {slot} ")).unwrap_or_default();
    format!("START_REPLICATION {slot}PHYSICAL {from} TIMELINE {timeline}")
}

fn text_column(row: &Row, index: usize) -> Option<String> {
    Some(String::from_utf8_lossy(row.get(index)?.as_ref()?).into_owned())
}

async fn with_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(TIMEOUT, work).await;
    result.unwrap_or_else(|_| Err(failure(ErrorKind::Timeout, "the server did not respond in time")))
}

/// The SQLSTATE of an error that the server reported.
#[derive(Debug, thiserror::Error)]
#[error("SQLSTATE {}", .0.code())]
struct Reply(SqlState);

/// Returns `None` unless `error` comes from [`server_error`].
pub(super) fn sql_state(error: &Fault) -> Option<&SqlState> {
    error.source.as_deref()?.downcast_ref().map(|Reply(code)| code)
}

/// Converts an error that the server reported. A missing WAL file is `NotFound`.
pub(super) fn server_error(code: &str, text: String) -> Fault {
    let code = SqlState::from_code(code);
    let mut error = match code {
        SqlState::CANNOT_CONNECT_NOW => {
            unavailable(format!("the server is not accepting connections: {text}"))
        }
        SqlState::UNDEFINED_FILE => failure(ErrorKind::NotFound, format!("replication failed: {text}")),
        _ => failure(kind_of(&code), format!("replication failed: {text}")),
    };
    error.source = Some(std::sync::Arc::new(Reply(code)));
    error
}

pub(super) fn failure(kind: ErrorKind, message: impl std::fmt::Display) -> Fault {
    Fault::new(kind, message)
}

pub(super) fn unavailable(message: impl std::fmt::Display) -> Fault {
    failure(ErrorKind::Unavailable, message)
}

fn denied(message: &str) -> Fault {
    failure(ErrorKind::Denied, message)
}

fn connection_error(error: io::Error) -> Fault {
    let kind = match error.kind() {
        io::ErrorKind::PermissionDenied => ErrorKind::Denied,
        _ => ErrorKind::Unavailable,
    };
    failure(kind, format!("the replication connection failed: {error}"))
}
