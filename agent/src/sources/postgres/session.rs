//! One session with a server, watched while it lasts.

use super::login;
use crate::{
    error::{AgentError, Result},
    sources::postgres::wal::user_name,
};
use holdfast_core::{ErrorKind, text::is_blank};
use std::{
    error::Error as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::task::JoinHandle;
use tokio_postgres::{
    Client, NoTls, Row,
    config::{Host, SslMode},
    error::SqlState,
    types::ToSql,
};
use tokio_util::sync::CancellationToken;

/// How long a query goes on before it is seen that the run was cancelled.
const CANCEL_LOOK: Duration = Duration::from_millis(100);
/// Longest wait for the server to take the wish to end a query.
const CANCEL_PATIENCE: Duration = Duration::from_secs(2);
/// Where servers listen unless told.
pub(super) const DEFAULT_PORT: u16 = 5432;
/// Disables the timeouts of roles and databases that this server version has. The search path is set first: a database's owner
/// could otherwise make the session run functions of their own.
const SETTINGS: &str = "SET search_path = pg_catalog; SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN \
    ('statement_timeout', 'lock_timeout', 'idle_session_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')";

/// A session. The server undoes what hangs on it when it is dropped.
pub(crate) struct Session {
    client: Client,
    connection: JoinHandle<()>,
    closed: CancellationToken,
    cancel: Arc<AtomicBool>,
}

impl Drop for Session {
    fn drop(&mut self) {
        // Closes the socket at once: a farewell would wait for the query that runs.
        self.connection.abort();
    }
}

impl Session {
    /// Connects; `cancel` ends every query.
    pub async fn open(settings: &tokio_postgres::Config, cancel: &Arc<AtomicBool>) -> Result<Self> {
        let (client, connection) = settings.connect(NoTls).await.map_err(|error| {
            let mut failure = failure("connect to the PostgreSQL server", &error);
            if let AgentError::Server { message, .. } = &mut failure {
                message.push_str(&format!(" ({})", places(settings)));
                let is_refused = error
                    .code()
                    .is_some_and(|code| *code == SqlState::INVALID_PASSWORD);
                if let Some(odd) = odd_password(settings.get_password()).filter(|_| is_refused) {
                    message.push_str(&format!("; check password_file: {odd}"));
                }
                let wants_tls = settings.get_ssl_mode() == SslMode::Require;
                if wants_tls {
                    message.push_str("; the agent does not use TLS for the local server: remove sslmode");
                } else if error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
                    && let Some(account) = user_name(rustix::process::geteuid().as_raw())
                {
                    message.push_str(&format!("; {}", login::remedy(settings, &account)));
                }
            }
            failure
        })?;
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
            connection,
            closed,
            cancel: Arc::clone(cancel),
        };
        // Before anything is set: in a pool, settings would stay behind for other clients.
        if session
            .watched("set up the session", login::is_pooled(&session.client))
            .await?
        {
            return Err(AgentError::Invalid(format!(
                "{} is a connection pooler such as pgbouncer, but a backup needs a dedicated session; set \
                 `connection` in agent.toml to the server's own port and socket directory (lines 4 and 5 of its \
                 postmaster.pid)",
                places(settings)
            )));
        }
        let set = session.client.batch_execute(SETTINGS);
        session.watched("set up the session", set).await?;
        Ok(session)
    }

    /// The one row that a query brings.
    pub async fn row(&self, action: &'static str, sql: &str, params: &[&(dyn ToSql + Sync)]) -> Result<Row> {
        self.watched(action, self.client.query_one(sql, params)).await
    }

    /// The one row of the last query. No statement is prepared: the server would log the reset of a socket that is closed before
    /// the statement is.
    pub async fn last_row(self, action: &'static str, sql: &str) -> Result<Row> {
        self.watched(action, self.client.query_typed_one(sql, &[])).await
    }

    /// All rows that a query brings.
    pub async fn rows(&self, action: &'static str, sql: &str) -> Result<Vec<Row>> {
        self.watched(action, self.client.query(sql, &[])).await
    }

    /// Returns when the session has ended.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// What to say when it ended too early.
    pub fn lost() -> AgentError {
        AgentError::Server {
            action: "keep the PostgreSQL session open",
            message: "it was closed before the backup finished; see the server log".into(),
            kind: ErrorKind::Unavailable,
        }
    }

    /// Waits for an answer, or for the run's end, which ends the query too.
    async fn watched<T>(
        &self,
        action: &'static str,
        query: impl Future<Output = std::result::Result<T, tokio_postgres::Error>>,
    ) -> Result<T> {
        tokio::select! {
            answer = query => answer.map_err(|error| failure(action, &error)),
            () = self.cancelled() => {
                // A server that waits for a checkpoint would not notice a closed socket.
                let end = self.client.cancel_token();
                let _ = tokio::time::timeout(CANCEL_PATIENCE, end.cancel_query(NoTls)).await;
                Err(AgentError::Interrupted("the job was cancelled or its lease expired".into()))
            }
        }
    }

    async fn cancelled(&self) {
        while !self.cancel.load(Ordering::Relaxed) {
            tokio::time::sleep(CANCEL_LOOK).await;
        }
    }
}

/// A value of a row.
pub(crate) fn column<'r, T: tokio_postgres::types::FromSql<'r>>(row: &'r Row, index: usize) -> Result<T> {
    row.try_get(index)
        .map_err(|error| failure("read the PostgreSQL server's response", &error))
}

/// What of a password may not have been meant: all of the file counts, but for line ends behind it.
fn odd_password(password: Option<&[u8]>) -> Option<&'static str> {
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

/// Where a server is looked for.
fn places(settings: &tokio_postgres::Config) -> String {
    let ports = settings.get_ports();
    let port = |at: usize| ports.get(at).or(ports.first()).copied().unwrap_or(DEFAULT_PORT);
    let hosts = settings.get_hosts().iter().enumerate();
    let places = hosts.map(|(at, host)| match host {
        Host::Tcp(name) => format!("{name}, port {}", port(at)),
        Host::Unix(dir) => dir.join(format!(".s.PGSQL.{}", port(at))).display().to_string(),
    });
    let mut places: Vec<String> = places.collect();
    if places.is_empty() {
        let addresses = settings.get_hostaddrs().iter().enumerate();
        places.extend(addresses.map(|(at, address)| format!("{address}, port {}", port(at))));
    }
    places.join("; ")
}

fn failure(action: &'static str, error: &tokio_postgres::Error) -> AgentError {
    let Some(refusal) = error.as_db_error() else {
        let why = error.source().map_or_else(String::new, |why| format!(": {why}"));
        return AgentError::Server {
            action,
            message: format!("{error}{why}"),
            kind: ErrorKind::Unavailable,
        };
    };
    let mut message = refusal.message().to_owned();
    for more in [refusal.detail(), refusal.hint()].into_iter().flatten() {
        message.push_str("; ");
        message.push_str(more);
    }
    AgentError::Server {
        action,
        message,
        kind: kind_of(refusal.code()),
    }
}

/// By the classes of SQLSTATE.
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
    fn blanks_around_a_password_are_told() {
        assert_eq!(odd_password(None), None);
        assert_eq!(odd_password(Some(b"se cret")), None);
        assert!(
            odd_password(Some("secret\u{a0}".as_bytes()))
                .unwrap()
                .contains("whitespace")
        );
        assert!(
            odd_password(Some(b"secret\n# of main"))
                .unwrap()
                .contains("lines")
        );
    }

    #[test]
    fn refusals_have_the_kind_of_their_class() {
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
