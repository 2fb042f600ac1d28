//! The permission of this host's owner to undo the accidents of a source in its live server, and the login for that.

use holdfast_core::{Name, SourceRef};
use holdfast_driver_dump::undo::connect;
use holdfast_dump::{Server, ServerConfig};
use holdfast_engine::{
    config::Config,
    error::{AgentError, Result},
    setup::protect::{
        host::remove_file,
        record::{AdminLogin, Record},
    },
};
use holdfast_net::durable;
use holdfast_redis::InstanceConfig;
use serde::{Deserialize, Serialize};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

const FILE_MAX: usize = 64 << 10;
/// What the permission means.
pub(crate) const CONSEQUENCE: &str = "Operators and the controllers can then revert any backed-up change in this \
 server, but cannot run commands of their own or read its data.";

/// Allow `holdfastctl undo` to revert accidents in a server of this host.
///
/// Operators and the controllers can then revert any backed-up change in that PostgreSQL or Redis server, but cannot
/// run commands of their own or read its data. The agent logs in as `protect` did.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  holdfast-agent allow-undo db1/postgres
  holdfast-agent allow-undo db1/postgres --revoke")]
pub(crate) struct AllowUndoArgs {
    /// The server's source, for example db1/postgres.
    source: SourceRef,
    /// Name of the server's section in the configuration, if it is not that of the source.
    #[arg(long, value_name = "NAME")]
    section: Option<Name>,
    /// Superuser of PostgreSQL, or a Redis user that may write keys.
    #[arg(long)]
    user: Option<String>,
    /// File with that user's password. It is read for each undo.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Withdraw the permission.
    #[arg(long, conflicts_with_all = ["section", "user", "password_file"])]
    revoke: bool,
    /// Configuration file.
    #[arg(long, default_value = "/etc/holdfast/agent.toml")]
    config: PathBuf,
}

impl AllowUndoArgs {
    /// Returns the message for the user.
    pub fn run(self) -> Result<String> {
        let (config, source) = (Config::load(&self.config)?, &self.source);
        if self.revoke {
            Permission::read(&config, source)
                .map_err(|_| AgentError::Invalid(format!("this host does not allow undos in {source}")))?;
            return Permission::revoke(&config, source)
                .map(|()| format!("this host no longer allows undos in {source}\n"));
        }
        let bound = config
            .postgres
            .iter()
            .find(|(_, section)| section.source.as_ref() == Some(source));
        let section = self
            .section
            .as_ref()
            .or(bound.map(|(name, _)| name))
            .unwrap_or(&source.source);
        let record = Record::read_all(&self.config)?
            .into_iter()
            .find(|record| record.name == *section);
        if let Some(own) = record.as_ref().and_then(source_of).filter(|own| own != source) {
            return Err(AgentError::Invalid(format!("the source of that server is {own}")));
        }
        let logins = AdminLogin::candidates(
            self.user.as_deref(),
            self.password_file.as_deref(),
            record.as_ref(),
        );
        Permission::grant(&config, source, section, logins)
    }
}

/// The source that `protect` has set up with this record.
pub(crate) fn source_of(record: &Record) -> Option<SourceRef> {
    record.shared_source.clone().or_else(|| {
        Some(SourceRef {
            agent: record.agent.clone()?,
            source: record.name.clone(),
        })
    })
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Permission {
    section: Name,
    login: AdminLogin,
}

impl Permission {
    /// The private directory of a source's permission and conflict files.
    pub fn dir(config: &Config, source: &SourceRef) -> PathBuf {
        config
            .state_dir
            .join(format!("undo@{}@{}", source.agent, source.source))
    }

    fn file(config: &Config, source: &SourceRef) -> PathBuf {
        Self::dir(config, source).join("permission.json")
    }

    pub fn read(config: &Config, source: &SourceRef) -> Result<Self> {
        let file = Self::file(config, source);
        if !file.exists() {
            return Err(AgentError::NotAllowed(format!(
                "the host does not allow undos in {source}; use --into, or run there as root: holdfast-agent allow-undo {source}"
            )));
        }
        serde_json::from_slice(&durable::read(&file, FILE_MAX)?)
            .map_err(|error| AgentError::Invalid(format!("{}: {error}", file.display())))
    }

    /// Saves the first of the logins that works, and returns the message for the user.
    pub fn grant(
        config: &Config,
        source: &SourceRef,
        section: &Name,
        logins: Vec<AdminLogin>,
    ) -> Result<String> {
        let mut problem = String::new();
        for login in logins {
            let this = Self {
                section: section.clone(),
                login,
            };
            match this.try_login(config) {
                Err(error) => problem = error.to_string(),
                Ok(()) => {
                    durable::create_private_dir(&Self::dir(config, source))?;
                    durable::write(
                        &Self::file(config, source),
                        &serde_json::to_vec(&this).map_err(AgentError::internal)?,
                        durable::PRIVATE_FILE,
                    )?;
                    return Ok(format!("This host allows `holdfastctl undo {source}`.\n"));
                }
            }
        }
        Err(AgentError::NotAllowed(format!(
            "{problem}; see the options of: holdfast-agent allow-undo --help"
        )))
    }

    pub fn revoke(config: &Config, source: &SourceRef) -> Result<()> {
        remove_file(&Self::file(config, source))
    }

    fn try_login(&self, config: &Config) -> Result<()> {
        if config.redis.contains_key(&self.section) {
            return Ok(holdfast_driver_redis::restore::undo::try_login(
                &self.instance(config)?,
            )?);
        }
        let server = self.server(config)?;
        if !connect(&server, Arc::default())?
            .query::<bool>("SELECT to_json(current_setting('is_superuser')::bool)")?
        {
            return Err(AgentError::NotAllowed(format!(
                "the role {} is not a superuser",
                server.user
            )));
        }
        Ok(())
    }

    fn no_section(&self) -> AgentError {
        AgentError::Invalid(format!(
            "this host has no such PostgreSQL or Redis source: {}",
            self.section
        ))
    }

    /// The PostgreSQL server. A local one is reached through its socket, where its own account needs no password.
    pub fn server(&self, config: &Config) -> Result<Server> {
        let section = config
            .postgres
            .get(&self.section)
            .ok_or_else(|| self.no_section())?;
        let mut settings = ServerConfig {
            connection: section.connection.clone(),
            password_file: self.login.password_file.clone(),
            tls_ca_file: section.tls_ca_file.clone(),
            tls_cert_file: section.tls_cert_file.clone(),
            tls_key_file: section.tls_key_file.clone(),
            ..ServerConfig::default()
        };
        let configured = Server::new(&settings)?;
        let (host, port) = configured.host_and_port();
        let is_loopback = ["localhost", "127.0.0.1", "::1"].contains(&host.as_str());
        let local = holdfast_driver_postgres::detect::postgres()
            .found
            .into_iter()
            .find(|local| is_loopback && local.port == port && !local.addresses.is_empty());
        if let Some(dir) = local
            .as_ref()
            .and_then(|local| local.socket_dir.as_deref())
            .and_then(Path::to_str)
        {
            (
                settings.tls_ca_file,
                settings.tls_cert_file,
                settings.tls_key_file,
            ) = (None, None, None);
            settings.connection = format!(
                "host='{}' port={port}",
                dir.replace('\\', r"\\").replace('\'', r"\'")
            );
        }
        let mut server = Server::new(&settings)?;
        let account = section.user.as_ref().filter(|name| name.parse::<u32>().is_err());
        server.user = self
            .login
            .user
            .as_ref()
            .or(account)
            .map_or("postgres", String::as_str)
            .into();
        server.database = configured.database;
        Ok(server)
    }

    /// The Redis server. The user of its backups may not write, so only the password of the default user is reused.
    pub fn instance(&self, config: &Config) -> Result<InstanceConfig> {
        let mut instance = config
            .redis
            .get(&self.section)
            .ok_or_else(|| self.no_section())?
            .clone();
        if instance.user.is_some() || self.login != AdminLogin::default() {
            (instance.user, instance.password_file) =
                (self.login.user.clone(), self.login.password_file.clone());
        }
        Ok(instance)
    }
}
