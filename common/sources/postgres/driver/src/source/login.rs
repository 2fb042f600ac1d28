//! Diagnoses logins that do not yield a dedicated server session: detects connection poolers, and gives advice when
//! the server rejects the agent.

use crate::config::ServerSettings;
use holdfast_postgres::quote;
use tokio::io::AsyncReadExt as _;
use tokio_postgres::{
    Client, NoTls, SimpleQueryMessage,
    config::Host,
    error::{DbError, SqlState},
};

/// The size of a cancel request, which holds its length, its code, the process ID and the key.
const CANCEL_REQUEST_LEN: usize = 16;

/// Whether the connection goes through a pooler. A pooler announces a made-up process ID at login, which differs from
/// that of the actual backend. The check does not change the session.
pub(super) async fn is_pooled(client: &Client) -> Result<bool, tokio_postgres::Error> {
    let response = client.simple_query("SELECT pg_catalog.pg_backend_pid()").await?;
    let backend = response.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.try_get(0).ok()??.parse::<i32>().ok(),
        _ => None,
    });
    Ok(backend
        .zip(announced_pid(client).await)
        .is_some_and(|(backend, announced)| backend != announced))
}

/// Returns the process ID that was announced at login. The driver exposes it only in a cancel request, so one is
/// written to memory.
async fn announced_pid(client: &Client) -> Option<i32> {
    let (writer, mut reader) = tokio::io::duplex(CANCEL_REQUEST_LEN);
    let token = client.cancel_token();
    let read = async move {
        let mut request = [0; CANCEL_REQUEST_LEN];
        reader.read_exact(&mut request).await.ok()?;
        request[8..].first_chunk().copied().map(i32::from_be_bytes)
    };
    tokio::join!(token.cancel_query_raw(writer, NoTls), read).1
}

/// Why a server rejected a login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejection {
    /// No line of `pg_hba.conf` matches, or the one that does rejects the connection.
    NoRule,
    /// The role is missing, or may not log in.
    NoRole,
    /// An authentication method without a password, such as `peer`, has failed.
    Method,
    Password,
    NoDatabase,
    NoConnectPrivilege,
}

impl Rejection {
    /// Classifies an error. The server's routine distinguishes errors with the same code, whatever their language.
    pub fn of(error: &DbError) -> Option<Self> {
        Some(match (error.code(), error.routine()) {
            (&SqlState::INVALID_AUTHORIZATION_SPECIFICATION, Some("ClientAuthentication")) => Self::NoRule,
            (&SqlState::INVALID_AUTHORIZATION_SPECIFICATION, Some("InitializeSessionUserId")) => Self::NoRole,
            (&SqlState::INVALID_AUTHORIZATION_SPECIFICATION, _) => Self::Method,
            (&SqlState::INVALID_PASSWORD, _) => Self::Password,
            (&SqlState::INVALID_CATALOG_NAME, _) => Self::NoDatabase,
            (&SqlState::INSUFFICIENT_PRIVILEGE, _) => Self::NoConnectPrivilege,
            _ => return None,
        })
    }

    /// Returns what to do about it. `account` is the user that the agent runs as.
    pub fn advice(self, settings: &ServerSettings, account: Option<&str>) -> Option<String> {
        if let Some(repair) = &settings.repair_advice {
            return Some(match self {
                Self::NoRule | Self::Method => {
                    format!("pg_hba.conf lacks the lines that admit the agent; {repair}")
                }
                _ => repair.clone(),
            });
        }
        let role = quote::identifier(settings.get_user().unwrap_or_default());
        let is_local = matches!(settings.get_hosts().first(), Some(Host::Unix(_)));
        let method = if settings.get_password().is_some() {
            "scram-sha-256"
        } else {
            "peer"
        };
        let needs_own_role =
            account.filter(|account| method == "peer" && settings.get_user() != Some(account));
        Some(match (self, needs_own_role) {
            (Self::Password, _) => return None,
            (Self::NoRole, _) => {
                format!("the role must exist and be allowed to log in: CREATE ROLE {role} LOGIN;")
            }
            (Self::NoDatabase, _) => {
                "add dbname= with an existing database to `connection` in agent.toml".into()
            }
            (Self::NoConnectPrivilege, _) => {
                format!(
                    "run: GRANT CONNECT ON DATABASE {} TO {role};",
                    quote::identifier(settings.get_dbname()?)
                )
            }
            _ if settings.tls.is_some() => {
                format!("add a `hostssl` line for {role} to pg_hba.conf, and reload the server")
            }
            _ if !is_local => format!(
                "add a `host` line for {role} to pg_hba.conf, and reload the server; this connection does not use TLS, so \
                 if the server requires it, set tls_ca_file in agent.toml, or specify the server's socket directory \
                 instead: connection = \"host=/var/run/postgresql …\""
            ),
            (_, Some(account)) => format!(
                "peer authentication requires a `local` line in pg_hba.conf, and a role with the name of the agent's \
                 account: run `CREATE ROLE {} LOGIN;` on the server and set user={account} in `connection` in agent.toml; \
                 `holdfastctl check` then lists the privileges to grant",
                quote::identifier(account)
            ),
            (_, None) => format!(
                "add the lines `local all {role} {method}` and `local replication {role} {method}` at the top of \
                 pg_hba.conf, and reload the server"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Rejection::*;

    #[test]
    fn advice_matches_the_error_and_the_connection() {
        #[rustfmt::skip]
        let cases = [
            (NoRule, "host=localhost user=postgres", "TLS"),
            (Method, "host=/run/postgresql user=postgres", "user=holdfast"),
            (NoRole, "host=localhost user=backup", "CREATE ROLE \"backup\""),
            (NoRule, "host=/run/postgresql user=holdfast", "local all \"holdfast\" peer"),
            (Method, "host=/run/postgresql user=backup password=x", "local all \"backup\" scram-sha-256"),
            (NoDatabase, "host=/run/postgresql user=postgres", "dbname="),
        ];
        for (rejection, connection, advice) in cases {
            let settings = connection.parse::<tokio_postgres::Config>().unwrap().into();
            let text = rejection.advice(&settings, Some("holdfast")).unwrap();
            assert!(text.contains(advice), "{text}");
        }
    }
}
