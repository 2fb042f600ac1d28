//! The superuser session through which `protect` inspects and changes a PostgreSQL server.

use crate::{
    detect::PostgresServer,
    error::{AgentError, Result},
    protect::{
        account::run_as, args::PostgresArgs, host::real_path, record::read_password, refusal,
        selector::local_address,
    },
    sources::postgres::server_error,
};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_net::{Fault, retry::Backoff};
use holdfast_postgres::StandbyNames;
use postgres_protocol::escape::escape_literal;
use std::{
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    rc::Rc,
    str::FromStr,
    time::Duration,
};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

/// Timeout for the login, a statement, and a change to take effect.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The session neither waits for standbys nor holds up others for long. Its statements are not logged or tracked,
/// because one contains a password hash.
const SESSION_SETUP: &str = "SET search_path = pg_catalog; SELECT set_config(name, value, false) FROM (VALUES \
    ('statement_timeout', '20s'), ('lock_timeout', '5s'), ('idle_session_timeout', '0'), ('synchronous_commit', 'local'), \
    ('default_transaction_read_only', 'off'), ('log_statement', 'none'), ('log_min_error_statement', 'panic'), \
    ('log_min_duration_statement', '-1'), ('log_min_duration_sample', '-1'), ('log_transaction_sample_rate', '0'), \
    ('track_activities', 'off'), ('pg_stat_statements.track_utility', 'off')) AS wanted (name, value) \
    JOIN pg_settings USING (name)";

#[derive(Clone)]
pub(super) struct Admin(Rc<Client>);

impl Admin {
    /// Connects as the server's account, which peer authentication accepts.
    pub async fn connect(server: &PostgresServer, args: &PostgresArgs) -> Result<Self> {
        let mut settings = Config::new();
        let user = args
            .user
            .as_deref()
            .or(server.owner.name.as_deref())
            .unwrap_or("postgres");
        settings
            .user(user)
            .dbname("postgres")
            .application_name("holdfast protect");
        if let Some(file) = &args.password_file {
            settings.password(read_password(file)?.as_bytes());
        }
        let next = "specify a superuser with --user, and its password with --password-file";
        let client = log_in(server, settings)
            .await
            .map_err(|error| refusal(error.kind(), error.to_string(), next))?;
        let this = Self(Rc::new(client));
        if this.setting("is_superuser").await? != "on" {
            return Err(refusal(
                ErrorKind::Denied,
                format!("the role {user} is not a superuser"),
                next,
            ));
        }
        this.execute(SESSION_SETUP).await?;
        if real_path(Path::new(&this.setting("data_directory").await?)) != server.data_dir {
            return Err(AgentError::Invalid(format!(
                "another server answers at the address of {}",
                server.data_dir.display()
            )));
        }
        Ok(this)
    }

    /// Runs statements in one transaction, and returns the first column of their rows. Null is returned as empty text.
    pub async fn list(&self, sql: &str) -> Result<Vec<String>> {
        let messages = timed(
            "run a statement on the PostgreSQL server",
            self.0.simple_query(sql),
        )
        .await?;
        let values = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some(row.try_get(0).ok().flatten().unwrap_or_default().to_owned())
            }
            _ => None,
        });
        Ok(values.collect())
    }

    pub async fn execute(&self, sql: &str) -> Result<()> {
        self.list(sql).await.map(drop)
    }

    /// Evaluates an expression.
    pub async fn value<T: FromStr>(&self, expression: &str) -> Result<T> {
        let value = self
            .list(&format!("SELECT ({expression})::pg_catalog.text"))
            .await?
            .pop();
        value.and_then(|text| text.parse().ok()).ok_or_else(|| {
            AgentError::Invalid(format!(
                "the server returned an unexpected value for {expression}"
            ))
        })
    }

    pub async fn is_true(&self, condition: &str) -> Result<bool> {
        self.value(condition).await
    }

    /// The value of a setting; empty if it does not exist.
    pub async fn setting(&self, name: &str) -> Result<String> {
        self.value(&format!(
            "pg_catalog.current_setting({}, true)",
            escape_literal(name)
        ))
        .await
    }

    /// The last value of a setting in the configuration files, which the next reload applies.
    pub async fn file_setting(&self, name: &str) -> Result<Option<String>> {
        let sql = format!(
            "SELECT setting FROM pg_file_settings WHERE lower(name) = {} ORDER BY seqno",
            escape_literal(name)
        );
        Ok(self.list(&sql).await?.pop())
    }

    /// Whether commits may wait for a connection of this name, now or after a reload.
    pub async fn may_wait_for(&self, name: &str) -> Result<bool> {
        const SETTING: &str = "synchronous_standby_names";
        let values = [
            Some(self.setting(SETTING).await?),
            self.file_setting(SETTING).await?,
        ];
        Ok(values
            .iter()
            .flatten()
            .any(|value| StandbyNames::parse(value).matches(name)))
    }

    pub async fn reload(&self) -> Result<()> {
        self.execute("SELECT pg_reload_conf()").await
    }

    /// Waits until a condition is true. `problem` is the error if it stays false.
    pub async fn wait_for(&self, condition: &str, problem: &str) -> Result<()> {
        let mut backoff = Backoff::within(TIMEOUT);
        while !self.is_true(condition).await? {
            if !backoff.pause().await {
                return Err(Fault::new(ErrorKind::Timeout, problem).into());
            }
        }
        Ok(())
    }
}

/// The path of a server's Unix socket.
pub(super) fn socket(server: &PostgresServer) -> Option<PathBuf> {
    Some(
        server
            .socket_dir
            .as_ref()?
            .join(format!(".s.PGSQL.{}", server.port)),
    )
}

async fn log_in(server: &PostgresServer, mut settings: Config) -> Result<Client> {
    const ACTION: &str = "log in to the PostgreSQL server";
    if let Some(socket) = socket(server) {
        let stream = run_as(&server.owner, || UnixStream::connect(&socket))
            .and_then(|stream| {
                stream
                    .set_nonblocking(true)
                    .and_then(|()| tokio::net::UnixStream::from_std(stream))
            })
            .map_err(AgentError::io("connect to", &socket))?;
        let (client, connection) = timed(ACTION, settings.connect_raw(stream, NoTls)).await?;
        tokio::spawn(connection);
        return Ok(client);
    }
    if let Some(address) = local_address(server.addresses.iter().copied()) {
        settings.hostaddr(address.ip()).port(address.port());
    }
    let (client, connection) = timed(ACTION, settings.connect(NoTls)).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn timed<T>(
    action: &'static str,
    call: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T> {
    match tokio::time::timeout(TIMEOUT, call).await {
        Ok(result) => result.map_err(|error| server_error(action, &error)),
        Err(_) => Err(AgentError::Server {
            action,
            message: "the server did not respond in time".into(),
            kind: ErrorKind::Timeout,
        }),
    }
}
