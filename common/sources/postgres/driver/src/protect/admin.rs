//! The superuser session through which `protect` inspects and changes a PostgreSQL server.

use super::PostgresArgs;
use crate::{
    detect::PostgresServer,
    source::{rows::IS_COUNTED, server_error},
};
use holdfast_core::{ErrorKind, Result, fault};
use holdfast_engine::setup::protect::{
    account::run_as,
    denied,
    host::real_path,
    record::{AdminLogin, MARKER_PREFIX, Record, read_password},
    refusal,
    selector::local_address,
};
use holdfast_net::retry::Backoff;
use holdfast_postgres::{StandbyNames, quote};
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

const DEFAULT_DATABASE: &str = "postgres";
/// The database through which the others are found if the default one is missing.
pub(super) const TEMPLATE: &str = "template1";

#[derive(Clone)]
pub(super) struct Admin {
    client: Rc<Client>,
    /// The session's database, which is also the agent's. Privileges on functions are specific to it.
    pub database: String,
    pub login: AdminLogin,
}

impl Admin {
    /// Connects to the database in which an agent already has its privileges, or else to `postgres`, or else to the
    /// oldest database. It is [`TEMPLATE`] only if there is no other.
    pub async fn connect(
        server: &PostgresServer,
        args: &PostgresArgs,
        record: Option<&Record>,
    ) -> Result<Self> {
        let mut first = Err(fault::internal("no login was tried"));
        for login in AdminLogin::candidates(args.user.as_deref(), args.password_file.as_deref(), record) {
            first = match Self::open(server, &login, DEFAULT_DATABASE).await {
                // The database is missing, or accepts no connections.
                Err(error) if matches!(error.kind, ErrorKind::Invalid | ErrorKind::Conflict) => {
                    Self::open(server, &login, TEMPLATE).await.map_err(|_| error)
                }
                result => result,
            };
            if first.is_ok() {
                break;
            }
        }
        let first = first?;
        let sql = format!(
            "SELECT datname FROM pg_database d WHERE {IS_COUNTED} OR (datname = '{DEFAULT_DATABASE}' AND datallowconn) \
             ORDER BY EXISTS (SELECT FROM pg_shdepend WHERE dbid = d.oid AND classid = 'pg_proc'::regclass \
             AND objid::regprocedure::text ~ '^pg_(backup_start|start_backup)' \
             AND starts_with(shobj_description(refobjid, 'pg_authid'), '{MARKER_PREFIX}')) DESC, \
             datname = '{DEFAULT_DATABASE}' DESC, oid LIMIT 1"
        );
        match first.list(&sql).await?.pop() {
            Some(database) if database != first.database => Self::open(server, &first.login, &database).await,
            _ => Ok(first),
        }
    }

    /// Opens another session with the same login.
    pub async fn in_database(&self, server: &PostgresServer, database: &str) -> Result<Self> {
        Self::open(server, &self.login, database).await
    }

    /// Connects as the server's account, which peer authentication accepts.
    async fn open(server: &PostgresServer, login: &AdminLogin, database: &str) -> Result<Self> {
        let mut settings = Config::new();
        let user = login
            .user
            .as_deref()
            .or(server.owner.name.as_deref())
            .unwrap_or("postgres");
        settings
            .user(user)
            .dbname(database)
            .application_name("holdfast protect");
        if let Some(file) = &login.password_file {
            settings.password(read_password(file)?.as_bytes());
        }
        let next = "specify a superuser with --user, and its password with --password-file";
        let client = log_in(server, settings).await.map_err(|error| {
            let next = match error.kind {
                ErrorKind::Invalid | ErrorKind::Conflict => {
                    "connect to another database, and run: CREATE DATABASE postgres TEMPLATE template0;"
                }
                _ => next,
            };
            refusal(error.kind, error.to_string(), next)
        })?;
        let this = Self {
            client: Rc::new(client),
            database: database.into(),
            login: login.clone(),
        };
        if this.setting("is_superuser").await? != "on" {
            return Err(denied(format!("the role {user} is not a superuser"), next));
        }
        this.execute(SESSION_SETUP).await?;
        if real_path(Path::new(&this.setting("data_directory").await?)) != server.data_dir {
            return Err(fault::invalid(format!(
                "another server answers at the address of {}",
                server.data_dir.display()
            )));
        }
        Ok(this)
    }

    /// Runs statements in one transaction, and returns their rows. Null is returned as empty text.
    pub async fn rows(&self, sql: &str) -> Result<Vec<Vec<String>>> {
        let messages = timed(
            "run a statement on the PostgreSQL server",
            self.client.simple_query(sql),
        )
        .await?;
        let rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                let value = |index| row.try_get(index).ok().flatten().unwrap_or_default().to_owned();
                Some((0..row.len()).map(value).collect())
            }
            _ => None,
        });
        Ok(rows.collect())
    }

    /// As [`Self::rows`], but returns only the first column.
    pub async fn list(&self, sql: &str) -> Result<Vec<String>> {
        let rows = self.rows(sql).await?.into_iter();
        Ok(rows.filter_map(|row| row.into_iter().next()).collect())
    }

    /// The databases whose rows a backup counts, and that meet a condition.
    pub async fn databases(&self, condition: &str) -> Result<Vec<String>> {
        let sql = format!("SELECT datname FROM pg_database WHERE {IS_COUNTED} AND {condition} ORDER BY 1");
        self.list(&sql).await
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
            fault::invalid(format!(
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
            quote::literal(name)
        ))
        .await
    }

    /// The last value of a setting in the configuration files, which the next reload applies.
    pub async fn file_setting(&self, name: &str) -> Result<Option<String>> {
        let sql = format!(
            "SELECT setting FROM pg_file_settings WHERE lower(name) = {} ORDER BY seqno",
            quote::literal(name)
        );
        Ok(self.list(&sql).await?.pop())
    }

    /// Whether commits may wait for an agent of this name, now or after a reload. A `*` does not count, because an
    /// asynchronous agent is never a candidate.
    pub async fn may_wait_for(&self, name: &str) -> Result<bool> {
        const SETTING: &str = "synchronous_standby_names";
        let values = [
            Some(self.setting(SETTING).await?),
            self.file_setting(SETTING).await?,
        ];
        Ok(values
            .iter()
            .flatten()
            .any(|value| StandbyNames::parse(value).lists(name)))
    }

    pub async fn reload(&self) -> Result<()> {
        self.execute("SELECT pg_reload_conf()").await
    }

    /// Waits until a condition is true. `problem` is the error if it stays false.
    pub async fn wait_for(&self, condition: &str, problem: &str) -> Result<()> {
        let mut backoff = Backoff::within(TIMEOUT);
        while !self.is_true(condition).await? {
            if !backoff.pause().await {
                return Err(fault::timeout(problem));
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
            .map_err(fault::io_at("connect to", &socket))?;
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
        Err(_) => Err(fault::server(
            ErrorKind::Timeout,
            action,
            "the server did not respond in time",
        )),
    }
}
