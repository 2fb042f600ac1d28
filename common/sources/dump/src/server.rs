//! A server's address and credentials: a `[postgres_dump.NAME]` section of `agent.toml`, or `--into`.

use crate::{DumpError, Result};
use holdfast_core::HasKind as _;
use serde::Deserialize;
use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    process::Command,
};
use tokio_postgres::config::{Host, SslMode};

const DEFAULT_SOCKET_DIR: &str = "/var/run/postgresql";
const DEFAULT_USER: &str = "postgres";
const DEFAULT_PORT: u16 = 5432;
/// Maximum size of a password file; enough for the access tokens of managed services.
const PASSWORD_MAX: usize = 16 << 10;
/// The CA bundles of Debian, Red Hat and SUSE. libpq finds them itself only from version 16.
const SYSTEM_CA_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// How to reach a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerConfig {
    /// A libpq connection string or URL with `host`, `port`, `user`, `dbname` and `sslmode`.
    pub connection: String,
    /// A file that contains the password.
    pub password_file: Option<PathBuf>,
    /// Trusted CA certificates in PEM format. Defaults to the system's.
    pub tls_ca_file: Option<PathBuf>,
    /// The client certificate in PEM format.
    pub tls_cert_file: Option<PathBuf>,
    /// The client certificate's private key in PEM format.
    pub tls_key_file: Option<PathBuf>,
    /// The directory of `pg_dump`, `pg_restore` and `psql`. Defaults to a search.
    pub bin_dir: Option<PathBuf>,
    /// Whether restores may write to this server.
    pub allow_restore: bool,
    /// The sources whose dumps may be restored into this server. Defaults to those of this agent.
    pub restore_from: Option<Vec<holdfast_core::SourceRef>>,
}

/// A validated [`ServerConfig`].
#[derive(Clone)]
pub struct Server {
    /// The role.
    pub user: String,
    /// The database that the connection string names.
    pub database: Option<String>,
    pub(crate) config: ServerConfig,
    /// Session settings. They override those of the server, the database and the role.
    pub(crate) options: String,
    pub(crate) is_scratch: bool,
    host: String,
    port: u16,
    uses_tls: bool,
}

impl Server {
    /// Validates the settings without reading any file.
    ///
    /// # Errors
    /// `Invalid`. The message does not repeat the connection string, which may contain a password.
    pub fn new(config: &ServerConfig) -> Result<Self> {
        // The parser does not know `verify-full`, which is the only TLS mode used here.
        let parsed = config
            .connection
            .replace("sslmode=verify-full", "sslmode=require")
            .parse();
        let parsed = parsed.ok().filter(is_supported).ok_or_else(|| {
            DumpError::invalid(
                "the connection must be postgresql://USER@HOST:PORT/DATABASE or a libpq string with one host, port, \
                 user, dbname and sslmode (verify-full or disable); use a password file for the password",
            )
        })?;
        let tls_files = [&config.tls_ca_file, &config.tls_cert_file, &config.tls_key_file];
        let mut paths = tls_files
            .into_iter()
            .chain([&config.password_file, &config.bin_dir])
            .flatten();
        if let Some(path) = paths.find(|path| !path.is_absolute()) {
            return Err(DumpError::invalid(format!(
                "{} is not an absolute path",
                path.display()
            )));
        }
        if config.tls_cert_file.is_some() != config.tls_key_file.is_some() {
            return Err(DumpError::invalid(
                "tls_cert_file and tls_key_file must be set together",
            ));
        }
        let host = match parsed.get_hosts().first() {
            Some(Host::Tcp(name)) => name.clone(),
            Some(Host::Unix(path)) => path.display().to_string(),
            None => DEFAULT_SOCKET_DIR.into(),
        };
        let is_socket = host.starts_with('/');
        let is_local =
            is_socket || host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let wants_tls =
            parsed.get_ssl_mode() == SslMode::Require || tls_files.iter().any(|file| file.is_some());
        let is_disabled = parsed.get_ssl_mode() == SslMode::Disable;
        if wants_tls && (is_socket || is_disabled) {
            return Err(DumpError::invalid(
                "TLS settings cannot be used with a Unix socket or sslmode=disable",
            ));
        }
        Ok(Self {
            user: parsed.get_user().unwrap_or(DEFAULT_USER).into(),
            database: parsed.get_dbname().map(String::from),
            config: config.clone(),
            options: String::new(),
            is_scratch: false,
            host,
            port: parsed.get_ports().first().copied().unwrap_or(DEFAULT_PORT),
            uses_tls: wants_tls || !(is_local || is_disabled),
        })
    }

    /// The host name or socket directory, and the port.
    #[must_use]
    pub fn host_and_port(&self) -> (String, u16) {
        (self.host.clone(), self.port)
    }

    /// A scratch server that trusts every client of its socket.
    #[must_use]
    pub fn scratch(socket_dir: &Path, port: u16, user: &str, options: &str) -> Self {
        Self {
            user: user.into(),
            database: None,
            config: ServerConfig::default(),
            options: options.into(),
            is_scratch: true,
            host: socket_dir.display().to_string(),
            port,
            uses_tls: false,
        }
    }

    /// Passes the connection through the environment, which other users cannot read.
    pub(crate) fn configure(&self, command: &mut Command) -> Result<()> {
        let config = &self.config;
        command
            .env("PGHOST", &self.host)
            .env("PGPORT", self.port.to_string())
            .env("PGUSER", &self.user)
            .env("PGSSLMODE", if self.uses_tls { "verify-full" } else { "disable" })
            // libpq would prefer GSSAPI encryption and skip the certificate check.
            .env("PGGSSENCMODE", "disable");
        let system_ca = SYSTEM_CA_FILES
            .into_iter()
            .map(PathBuf::from)
            .find(|path| path.exists());
        for (name, path) in [
            (
                "PGSSLROOTCERT",
                config.tls_ca_file.as_ref().or(system_ca.as_ref()),
            ),
            ("PGSSLCERT", config.tls_cert_file.as_ref()),
            ("PGSSLKEY", config.tls_key_file.as_ref()),
        ] {
            command.envs(path.map(|path| (name, path)));
        }
        if !self.options.is_empty() {
            command.env("PGOPTIONS", &self.options);
        }
        if let Some(path) = &config.password_file {
            let password = holdfast_net::durable::read_text(path, PASSWORD_MAX)
                .map_err(|error| DumpError::new(error.kind(), error.to_string()))?;
            command.env("PGPASSWORD", password.trim_end_matches(['\r', '\n']));
        }
        Ok(())
    }

    /// The phrases in which libpq and the server repeat the connection's settings.
    pub(crate) fn hidden_phrases(&self) -> Vec<String> {
        vec![format!("\"{}\"", self.host), format!("user \"{}\"", self.user)]
    }
}

fn is_supported(parsed: &tokio_postgres::Config) -> bool {
    parsed.get_password().is_none()
        && parsed.get_options().is_none()
        && parsed.get_hostaddrs().is_empty()
        && parsed.get_hosts().len() <= 1
        && parsed.get_ports().len() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(connection: &str) -> Result<Server> {
        Server::new(&ServerConfig {
            connection: connection.into(),
            ..ServerConfig::default()
        })
    }

    #[test]
    fn remote_connections_use_tls_unless_it_is_disabled() {
        for (connection, uses_tls) in [
            ("", false),
            ("postgresql://app@localhost:5433/shop", false),
            ("host=localhost sslmode=verify-full", true),
            ("host=db.example", true),
            ("host=db.example sslmode=prefer", true),
            ("postgres://db.example?sslmode=disable", false),
        ] {
            assert_eq!(parse(connection).unwrap().uses_tls, uses_tls, "{connection}");
        }
        for connection in [
            "postgres://u:secret@h",
            "password=secret",
            "secret",
            "host=secret,b",
            "host=/secret sslmode=require",
        ] {
            assert!(!parse(connection).err().unwrap().to_string().contains("secret"));
        }
    }
}
