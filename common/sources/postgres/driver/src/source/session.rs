//! A SQL session with a PostgreSQL server. Its queries can be cancelled, and the loss of its connection is detected.

use super::{login, socket};
use crate::{config::ServerSettings, source::wal::user_name};
use futures::{FutureExt as _, future::BoxFuture};
use holdfast_core::{ErrorKind, Fault, Result, fault, text::is_blank};
use holdfast_dump::connection::DEFAULT_PORT;
use holdfast_engine::cancel::cancelled;
use std::{
    error::Error as _,
    io,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::task::JoinHandle;
use tokio_postgres::{Client, NoTls, Row, config::Host, error::SqlState, types::ToSql};
use tokio_util::sync::CancellationToken;

const CONNECT_ACTION: &str = "connect to the PostgreSQL server";
/// Timeout for sending a cancel request to the server.
pub(super) const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for connecting with TLS, unless `connection` sets one.
const TLS_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Disables any timeouts that are set for the role or the database, as far as this server version has them. The search
/// path is set first, because a database's owner could otherwise make the session run the owner's functions.
const SESSION_SETUP: &str = "SET search_path = pg_catalog; SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN \
    ('statement_timeout', 'lock_timeout', 'idle_session_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')";

/// A session. When it is dropped, the server releases everything that is tied to it.
pub struct Session {
    client: Client,
    settings: ServerSettings,
    connection: JoinHandle<()>,
    closed: CancellationToken,
    cancel: Arc<AtomicBool>,
}

impl Drop for Session {
    fn drop(&mut self) {
        // Close the socket immediately, because a clean shutdown would wait for the running query.
        self.connection.abort();
    }
}

impl Session {
    /// Connects to the server. Setting `cancel` aborts any query.
    pub async fn open(settings: &ServerSettings, cancel: &Arc<AtomicBool>) -> Result<Self> {
        let (client, connection) = connect(settings).await?;
        let closed = CancellationToken::new();
        let on_end = closed.clone().drop_guard();
        let connection = tokio::spawn(async move {
            let _on_end = on_end;
            if let Err(error) = connection.await {
                tracing::warn!(%error, "lost the connection to the PostgreSQL server");
            }
        });
        let session = Self {
            client,
            settings: settings.clone(),
            connection,
            closed,
            cancel: Arc::clone(cancel),
        };
        // Detect a pooler before changing any setting, because in a pool the settings would persist for other clients.
        let is_pooled = session
            .cancellable("set up the session", login::is_pooled(&session.client))
            .await?;
        if is_pooled {
            return Err(fault::invalid(format!(
                "{} is a connection pooler such as pgbouncer, but a backup needs a dedicated session; set \
                 `connection` in agent.toml to the server's own port and socket directory (lines 4 and 5 of its \
                 postmaster.pid)",
                describe_endpoints(settings)
            )));
        }
        let setup = session.client.batch_execute(SESSION_SETUP);
        session.cancellable("set up the session", setup).await?;
        Ok(session)
    }

    /// Runs a query that returns exactly one row.
    pub async fn row(&self, action: &'static str, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Row> {
        self.cancellable(action, self.client.query_one(sql, params)).await
    }

    /// Runs the session's last query, which returns exactly one row. It uses no prepared statement, because closing the
    /// socket while a statement is still open would make the server log a connection reset.
    pub async fn last_row(self, action: &'static str, sql: &str) -> Result<Row> {
        self.cancellable(action, self.client.query_typed_one(sql, &[]))
            .await
    }

    /// Runs a query and returns all rows.
    pub async fn rows(&self, action: &'static str, sql: &str) -> Result<Vec<Row>> {
        self.cancellable(action, self.client.query(sql, &[])).await
    }

    /// Waits until the connection has closed.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Returns the error for a session that ended too early.
    pub fn lost() -> Fault {
        fault::server(
            ErrorKind::Unavailable,
            "keep the PostgreSQL session open",
            "it was closed before the backup finished; see the server log",
        )
    }

    /// Waits for a query's result. If the job is cancelled first, it also cancels the query on the server.
    async fn cancellable<T>(
        &self,
        action: &'static str,
        query: impl Future<Output = std::result::Result<T, tokio_postgres::Error>>,
    ) -> Result<T> {
        tokio::select! {
            result = query => result.map_err(|error| server_error(action, &error)),
            () = cancelled(&self.cancel) => {
                // Send a cancel request, because a server that waits for a checkpoint would not notice a closed socket.
                let request = async {
                    let socket = socket::open(&self.settings).await.ok()?;
                    self.client.cancel_token().cancel_query_raw(socket, NoTls).await.ok()
                };
                let _ = tokio::time::timeout(CANCEL_TIMEOUT, request).await;
                Err(fault::interrupted("the job was cancelled or its lease expired"))
            }
        }
    }
}

/// The task that drives a client's connection.
type Connection = BoxFuture<'static, std::result::Result<(), tokio_postgres::Error>>;

async fn connect(settings: &ServerSettings) -> Result<(Client, Connection)> {
    if settings.tls.is_none() {
        let (client, connection) =
            (settings.connect(NoTls).await).map_err(|error| login_error(settings, &error))?;
        return Ok((client, connection.boxed()));
    }
    let timeout = settings
        .get_connect_timeout()
        .copied()
        .unwrap_or(TLS_CONNECT_TIMEOUT);
    let opened = tokio::time::timeout(timeout, socket::open(settings)).await;
    let opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let socket = opened.map_err(|error| {
        fault::server(
            match error.kind() {
                io::ErrorKind::PermissionDenied => ErrorKind::Denied,
                _ => ErrorKind::Unavailable,
            },
            CONNECT_ACTION,
            format!("{error} ({})", describe_endpoints(settings)),
        )
    })?;
    // The socket is already encrypted, so the driver must not negotiate TLS again.
    let login = settings.connect_raw(socket, NoTls).await;
    let (client, connection) = login.map_err(|error| login_error(settings, &error))?;
    Ok((client, connection.boxed()))
}

/// Converts a failed login, and adds advice.
fn login_error(settings: &ServerSettings, error: &tokio_postgres::Error) -> Fault {
    let mut failure = server_error(CONNECT_ACTION, error);
    {
        let message = &mut failure.message;
        message.push_str(&format!(" ({})", describe_endpoints(settings)));
        if error.code() == Some(&SqlState::INVALID_PASSWORD)
            && let Some(mistake) = password_file_mistake(settings.get_password())
        {
            message.push_str(&format!("; check password_file: {mistake}"));
        }
        let account = user_name(rustix::process::geteuid().as_raw());
        if let Some(advice) = (error.as_db_error().and_then(login::Rejection::of))
            .and_then(|rejection| rejection.advice(settings, account.as_deref()))
        {
            message.push_str(&format!("; {advice}"));
        }
    }
    failure
}

/// Returns the value of a row's column.
pub fn column<'r, T: tokio_postgres::types::FromSql<'r>>(row: &'r Row, index: usize) -> Result<T> {
    row.try_get(index)
        .map_err(|error| server_error("read the PostgreSQL server's response", &error))
}

/// Describes a likely mistake in a password file. The whole file is the password, except for trailing line endings.
fn password_file_mistake(password: Option<&[u8]>) -> Option<&'static str> {
    let password = String::from_utf8_lossy(password?);
    let ends = [password.chars().next(), password.chars().next_back()];
    if password.contains('\n') {
        Some("it has several lines, all of which are part of the password")
    } else if ends.into_iter().flatten().any(is_blank) {
        Some("it starts or ends with whitespace, which is part of the password")
    } else {
        None
    }
}

/// Describes the addresses and sockets at which the server is expected.
pub(super) fn describe_endpoints(settings: &tokio_postgres::Config) -> String {
    let ports = settings.get_ports();
    let port = |index: usize| {
        ports
            .get(index)
            .or(ports.first())
            .copied()
            .unwrap_or(DEFAULT_PORT)
    };
    let hosts = settings.get_hosts().iter().enumerate();
    let endpoints = hosts.map(|(index, host)| match host {
        Host::Tcp(name) => format!("{name}, port {}", port(index)),
        Host::Unix(dir) => dir
            .join(format!(".s.PGSQL.{}", port(index)))
            .display()
            .to_string(),
    });
    let mut endpoints: Vec<String> = endpoints.collect();
    if endpoints.is_empty() {
        let addresses = settings.get_hostaddrs().iter().enumerate();
        endpoints.extend(addresses.map(|(index, address)| format!("{address}, port {}", port(index))));
    }
    endpoints.join("; ")
}

pub fn server_error(action: &'static str, error: &tokio_postgres::Error) -> Fault {
    let Some(db_error) = error.as_db_error() else {
        let cause = error
            .source()
            .map_or_else(String::new, |cause| format!(": {cause}"));
        return fault::server(ErrorKind::Unavailable, action, format!("{error}{cause}"));
    };
    let mut message = db_error.message().to_owned();
    for extra in [db_error.detail(), db_error.hint()].into_iter().flatten() {
        message.push_str("; ");
        message.push_str(extra);
    }
    fault::server(kind_of(db_error.code()), action, message)
}

/// Maps a SQLSTATE to an error kind, mostly by its class, which is its first two characters:
///
/// - 28 and 42501: invalid authorisation and insufficient privilege
/// - 57014: query cancelled; 53100: disk full
/// - 08, 53 and 57: connection failure, insufficient resources and operator intervention
/// - 55: object not in the required state; 58: system error; XX: internal error
pub(super) fn kind_of(code: &SqlState) -> ErrorKind {
    match code.code().as_bytes() {
        [b'2', b'8', ..] | b"42501" => ErrorKind::Denied,
        b"57014" => ErrorKind::Interrupted,
        b"53100" => ErrorKind::NoSpace,
        [b'0', b'8', ..] | [b'5', b'3', ..] | [b'5', b'7', ..] => ErrorKind::Unavailable,
        [b'5', b'5', ..] => ErrorKind::Conflict,
        [b'5', b'8', ..] => ErrorKind::Io,
        [b'X', b'X', ..] => ErrorKind::Corrupt,
        _ => ErrorKind::Invalid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whitespace_around_a_password_is_reported() {
        assert_eq!(password_file_mistake(None), None);
        assert_eq!(password_file_mistake(Some(b"se cret")), None);
        assert!(
            password_file_mistake(Some("secret\u{a0}".as_bytes()))
                .unwrap()
                .contains("whitespace")
        );
        assert!(
            password_file_mistake(Some(b"secret\n# of main"))
                .unwrap()
                .contains("lines")
        );
    }

    #[test]
    fn sqlstate_classes_map_to_error_kinds() {
        for (code, kind) in [
            (SqlState::INVALID_PASSWORD, ErrorKind::Denied),
            (SqlState::INSUFFICIENT_PRIVILEGE, ErrorKind::Denied),
            (SqlState::TOO_MANY_CONNECTIONS, ErrorKind::Unavailable),
            (SqlState::CANNOT_CONNECT_NOW, ErrorKind::Unavailable),
            (SqlState::CONFIGURATION_LIMIT_EXCEEDED, ErrorKind::Unavailable),
            (SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE, ErrorKind::Conflict),
            (SqlState::UNDEFINED_FUNCTION, ErrorKind::Invalid),
        ] {
            assert_eq!(kind_of(&code), kind, "{code:?}");
        }
    }
}
