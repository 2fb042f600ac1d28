//! The `[postgres.NAME]` sections of `agent.toml`, which specify how to connect to a PostgreSQL cluster, and the rules
//! that match sources to sections.
//!
//! A section is *assigned* to a source if its `source` setting names that source.

mod server_settings;
mod standby;

pub use server_settings::{ServerFiles, ServerSettings};
pub use standby::{STANDBYS, StandbyConfig, standby};

use holdfast_core::{Fault, Name, Result, Size, SourceRef, fault, text};
use holdfast_dump::{
    Tls,
    connection::{ConnectionSettings, DEFAULT_ROLE_AND_DATABASE, DEFAULT_SOCKET_DIR, Tunnel},
};
use holdfast_engine::{
    config::{Config, Table, drop_in},
    state::State,
};
use holdfast_net::{client::database_tls, durable};
use holdfast_proto::v1::PostgresSpec;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio_postgres::config::SslMode;
use zeroize::Zeroizing;

pub use holdfast_dump::connection::is_remote;

pub static CLUSTERS: Table<ClusterConfig> =
    Table::new(holdfast_postgres_spec::KIND, ClusterConfig::check).checked_together(check_assignments);

/// The default timeout for connecting to the server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The section `[postgres.NAME]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// A libpq connection string, for example `host=/var/run/postgresql port=5433 user=holdfast`. The host defaults to
    /// the standard socket directory, and the user and database default to `postgres`. Of several hosts, the primary is
    /// used.
    #[serde(default)]
    pub connection: String,
    /// A file that contains only the role's password, optionally followed by a line ending.
    pub password_file: Option<PathBuf>,
    /// The user that the server runs as, by name or ID. Only this user and root may push and fetch its WAL. Defaults to
    /// `postgres`.
    pub user: Option<String>,
    /// Set if this server belongs to the PostgreSQL cluster of another agent's source, given as AGENT/NAME. This agent
    /// is then a member of that source.
    pub source: Option<SourceRef>,
    /// Sources of other agents in this vault, as AGENT/NAME, whose WAL `user` may also fetch, for standbys and restored
    /// clusters on this host.
    #[serde(default)]
    pub fetch: Vec<SourceRef>,
    /// Maximum size of the spool, such as "1GiB". The spool holds WAL in the agent's state directory that was reported
    /// to the server as archived but has not reached the controllers yet. There is no spool by default.
    pub spool: Option<Size>,
    /// Where the server's data directory is on this host, if the server sees it under another path, as in a container.
    pub data_directory: Option<PathBuf>,
    /// Whether unlogged tables may be restored empty. Otherwise, they are a gap of each backup.
    #[serde(default)]
    pub omit_unlogged: bool,
    /// The REST API of the Patroni that manages this server, such as `http://127.0.0.1:8008`.
    pub patroni_url: Option<String>,
    /// Trusted CA certificates in PEM format. Defaults to the system's.
    pub tls_ca_file: Option<PathBuf>,
    /// The client certificate in PEM format.
    pub tls_cert_file: Option<PathBuf>,
    /// The client certificate's private key in PEM format.
    pub tls_key_file: Option<PathBuf>,
}

/// The allowed spool sizes, 32 MiB to 4 TiB. A spool is only useful with space for a few segments, and a size above the
/// maximum is surely a mistake.
const SPOOL_SIZE_RANGE: std::ops::RangeInclusive<u64> = 32 << 20..=4 << 40;

impl ClusterConfig {
    /// A section for each host in `connection`.
    pub fn hosts(&self) -> Result<Vec<Self>, String> {
        let connections = holdfast_dump::hosts::split(&self.connection).map_err(|error| error.to_string())?;
        Ok(Vec::from_iter(connections.into_iter().map(|connection| Self {
            connection,
            ..self.clone()
        })))
    }

    /// Whether `connection` lists several hosts.
    pub fn has_several_hosts(&self) -> bool {
        self.hosts().is_ok_and(|hosts| hosts.len() > 1)
    }

    /// Parses the connection settings and fills in the defaults. The password is not included. Of several hosts, all
    /// are validated, and the first is returned.
    ///
    /// # Errors
    /// A description of the problem that does not repeat any value.
    pub fn settings(&self) -> Result<tokio_postgres::Config, String> {
        Ok(self.first_host()?.login)
    }

    fn first_host(&self) -> Result<ConnectionSettings, String> {
        let hosts = self.hosts()?;
        let mut all = hosts
            .iter()
            .map(Self::single_host)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(all.remove(0))
    }

    fn single_host(&self) -> Result<ConnectionSettings, String> {
        let has_tls_files = self.tls_ca_file.is_some() || self.tls_cert_file.is_some();
        let parsed = ConnectionSettings::parse(&self.connection, has_tls_files, Tunnel::Trusted);
        let mut parsed = parsed.map_err(|error| {
            let cause =
                std::error::Error::source(&error).map_or_else(String::new, |cause| format!(": {cause}"));
            format!("`connection` is invalid{cause}")
        })?;
        if parsed.tls == Tls::VerifyCa {
            return Err(
                "`connection` is invalid: only dumps support sslmode=verify-ca; use verify-full".into(),
            );
        }
        let settings = &mut parsed.login;
        if settings.get_password().is_some() {
            return Err("`connection` contains a password: store it in a file and set password_file".into());
        }
        if settings.get_hosts().len() > 1 || settings.get_hostaddrs().len() > 1 {
            return Err("`connection` repeats host or hostaddr: separate several hosts with commas".into());
        }
        if settings.get_dbname().is_none() {
            settings.dbname(DEFAULT_ROLE_AND_DATABASE);
        }
        if settings.get_connect_timeout().is_none() {
            settings.connect_timeout(CONNECT_TIMEOUT);
        }
        settings.application_name("holdfast");
        if has_tls_files && parsed.tls == Tls::Disabled {
            return Err("TLS needs a host name or an address in `connection`, and no sslmode=disable".into());
        }
        if self.tls_cert_file.is_some() != self.tls_key_file.is_some() {
            return Err("tls_cert_file and tls_key_file must be set together".into());
        }
        Ok(parsed)
    }

    fn check(&self) -> Result<(), String> {
        self.settings()?;
        self.check_spool()?;
        let is_http = |url: reqwest::Url| matches!(url.scheme(), "http" | "https");
        if (self.patroni_url.as_deref()).is_some_and(|url| !reqwest::Url::parse(url).is_ok_and(is_http)) {
            return Err("patroni_url is not an HTTP or HTTPS URL".into());
        }
        self.check_paths()
    }

    /// Checks that all paths are absolute.
    fn check_paths(&self) -> Result<(), String> {
        for (key, path) in [
            ("password_file", &self.password_file),
            ("data_directory", &self.data_directory),
            ("tls_ca_file", &self.tls_ca_file),
            ("tls_cert_file", &self.tls_cert_file),
            ("tls_key_file", &self.tls_key_file),
        ] {
            if path.as_ref().is_some_and(|path| !path.is_absolute()) {
                return Err(format!("{key} is not an absolute path"));
            }
        }
        Ok(())
    }

    /// Validates the spool size.
    pub fn check_spool(&self) -> Result<(), String> {
        match self.spool {
            Some(Size(bytes)) if !SPOOL_SIZE_RANGE.contains(&bytes) => Err(format!(
                "spool size of {bytes} bytes: it must be 32MiB to 4TiB; omit it to disable the spool"
            )),
            _ => Ok(()),
        }
    }

    /// Returns the connection settings, including the password from `password_file` if that is set.
    pub fn settings_with_password(&self) -> Result<tokio_postgres::Config> {
        let login = self.with_password()?.login;
        if is_remote(&login) || self.has_several_hosts() {
            return Err(fault::invalid("`connection` points to another host"));
        }
        Ok(login)
    }

    fn with_password(&self) -> Result<ConnectionSettings> {
        let mut settings = self.first_host().map_err(fault::invalid)?;
        if let Some(path) = &self.password_file {
            settings.login.password(read_password(path)?.as_slice());
        }
        Ok(settings)
    }

    /// Returns the complete settings, including the password and the certificates from their files.
    pub fn server_settings(&self) -> Result<ServerSettings> {
        let ConnectionSettings { mut login, tls, .. } = self.with_password()?;
        let identity = self.tls_cert_file.as_deref().zip(self.tls_key_file.as_deref());
        let load_tls = || database_tls::load(self.tls_ca_file.as_deref(), identity);
        let tls = (tls != Tls::Disabled).then(load_tls).transpose();
        login.ssl_mode(SslMode::Disable);
        let files = match &self.data_directory {
            Some(dir) => ServerFiles::Mapped(dir.clone()),
            None if is_remote(&login) => ServerFiles::Inaccessible,
            None => ServerFiles::AsReported,
        };
        Ok(ServerSettings {
            login,
            tls: tls.map_err(fault::invalid)?,
            files,
            repair_advice: drop_in::repair_advice("postgres", self.password_file.as_deref()),
        })
    }

    /// Returns the settings for a source. With `method: replication`, the agent reads none of the server's files.
    pub fn settings_for(&self, spec: &PostgresSpec) -> Result<ServerSettings> {
        let mut settings = self.server_settings()?;
        if uses_replication(spec)? {
            settings.files = ServerFiles::Inaccessible;
        } else if self.has_several_hosts() {
            return Err(fault::invalid(
                "`connection` in agent.toml lists several hosts, which needs `method: replication` in the source",
            ));
        }
        Ok(settings)
    }
}

/// Checks that no source has two sections.
fn check_assignments(sections: &BTreeMap<Name, ClusterConfig>) -> Result<(), String> {
    let mut assigned = BTreeSet::new();
    for (name, section) in sections {
        if let Some(source) = &section.source
            && !assigned.insert(source)
        {
            return Err(format!(
                "[postgres.{name}]: another section is already assigned to source {source}"
            ));
        }
    }
    Ok(())
}

/// Whether a source has `method: replication`.
pub fn uses_replication(spec: &PostgresSpec) -> Result<bool> {
    match spec.method.as_str() {
        "" | "local" => Ok(false),
        "replication" => Ok(true),
        other => Err(fault::invalid(format!(
            "this agent does not support the method {other:?}; upgrade it"
        ))),
    }
}

/// Like [`durable::read_password`], but also accepts bytes that are not text.
fn read_password(path: &Path) -> Result<Zeroizing<Vec<u8>>> {
    let bytes = Zeroizing::new(durable::read(path, durable::PASSWORD_MAX)?);
    let mut password = match text::decode(&bytes) {
        Ok(text) => Zeroizing::new(text.into_owned().into_bytes()),
        // The server compares bytes, so a password need not be UTF-8.
        Err(_) => bytes,
    };
    while password.last().is_some_and(|byte| matches!(byte, b'\n' | b'\r')) {
        password.pop();
    }
    Ok(password)
}

/// Returns the name and section of `agent.toml` for a source's server. The first match applies:
///
/// 1. The section that is assigned to the source.
/// 2. For a source of this agent, the unassigned section with the source's name.
/// 3. For a source of this agent, the only section, if it is unassigned.
pub fn section_of<'c>(
    config: &'c Config,
    this_agent: &Name,
    source: &SourceRef,
) -> Option<(&'c Name, &'c ClusterConfig)> {
    let mut assigned = CLUSTERS
        .of(config)
        .iter()
        .filter(|(_, section)| section.source.as_ref() == Some(source));
    if let Some(section) = assigned.next() {
        return Some(section);
    }
    if source.agent != *this_agent {
        return None;
    }
    let mut unassigned = CLUSTERS
        .of(config)
        .iter()
        .filter(|(_, section)| section.source.is_none());
    let named = unassigned.clone().find(|(name, _)| **name == source.source);
    if named.is_none() && CLUSTERS.of(config).len() == 1 {
        return unassigned.next();
    }
    named
}

/// Returns the section through which a source's WAL is archived. This is the result of [`section_of`], except for a
/// source of this agent without an assigned section. Such a source uses the section that its `Source` document names,
/// once the agent has recorded that name.
pub fn archiving_section<'c>(
    config: &'c Config,
    state: &State,
    source: &SourceRef,
) -> Option<(&'c Name, &'c ClusterConfig)> {
    let this_agent = &state.membership.name;
    let default_section = section_of(config, this_agent, source);
    if source.agent != *this_agent || default_section.is_some_and(|(_, section)| section.source.is_some()) {
        return default_section;
    }
    let recorded_section = state
        .servers
        .get(source)
        .and_then(|record| CLUSTERS.of(config).get_key_value(&record.section?));
    recorded_section
        .filter(|(_, section)| section.source.is_none())
        .or(default_section)
}

/// Returns the section with which a source is backed up: the section `name` for a source of this agent, and the section
/// assigned to it for another agent's source.
pub fn cluster_of<'c>(
    config: &'c Config,
    this_agent: &Name,
    source: &SourceRef,
    name: &str,
) -> Result<&'c ClusterConfig> {
    if source.agent != *this_agent {
        let section = section_of(config, this_agent, source);
        return section
            .map(|(_, section)| section)
            .ok_or_else(|| not_a_member(source));
    }
    let section = section_named(config, name)?;
    match &section.source {
        Some(other) if other != source => Err(fault::denied(format!(
            "[postgres.{name}] in agent.toml on this host is assigned to source {other}, not to {source}"
        ))),
        _ => Ok(section),
    }
}

/// Returns the error for another agent's source that no section is assigned to.
pub fn not_a_member(source: &SourceRef) -> Fault {
    fault::denied(format!(
        "{source} belongs to another agent, and agent.toml on this host assigns no server to it; add this line \
         to the server's section [postgres.NAME], and reload the agent:\n\
         source = \"{source}\""
    ))
}

/// Returns the section `[postgres.NAME]`.
pub fn section_named<'c>(config: &'c Config, name: &str) -> Result<&'c ClusterConfig> {
    let name: Name = name.parse().map_err(fault::invalid)?;
    CLUSTERS.of(config).get(&name).ok_or_else(|| {
        // TOML requires quotes around a key that contains a dot.
        let key = if name.as_str().contains('.') {
            format!("{:?}", name.as_str())
        } else {
            name.to_string()
        };
        fault::denied(format!(
            "the PostgreSQL cluster {name} is not allowed on this host; add these lines to agent.toml, with its data directory \
             in `allow`, and reload the agent:\n[postgres.{key}]\nconnection = \"host={DEFAULT_SOCKET_DIR} user={DEFAULT_ROLE_AND_DATABASE}\""
        ))
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use tokio_postgres::config::Host;

    fn section(connection: &str) -> ClusterConfig {
        ClusterConfig {
            connection: connection.into(),
            ..ClusterConfig::default()
        }
    }

    fn settings(connection: &str) -> Result<tokio_postgres::Config, String> {
        section(connection).settings()
    }

    #[test]
    fn connection_defaults_to_the_standard_socket() {
        let settings = settings("").unwrap();
        assert_eq!(settings.get_hosts(), [Host::Unix(DEFAULT_SOCKET_DIR.into())]);
        assert_eq!(
            (settings.get_user(), settings.get_dbname()),
            (Some("postgres"), Some("postgres"))
        );
    }

    #[test]
    fn only_other_hosts_use_tls_by_default() {
        let uses_tls = |connection| section(connection).first_host().unwrap().tls != Tls::Disabled;
        for local in [
            "host=/tmp/x",
            "host=localhost",
            "host=127.0.0.2 port=5433",
            "host=::1",
            "hostaddr=127.0.0.1",
            "host=db.example hostaddr=127.0.0.1",
        ] {
            assert!(!uses_tls(local), "{local}");
        }
        for remote in [
            "host=db.example",
            "host=10.0.0.1",
            "hostaddr=10.0.0.1",
            "host=localhost hostaddr=10.0.0.1",
        ] {
            assert!(uses_tls(remote), "{remote}");
        }
        assert!(!uses_tls("host=db.example sslmode=disable"));
        assert!(uses_tls("host=localhost sslmode=verify-full"));
        assert!(!uses_tls("host=/tmp sslmode=require"));
        assert!(settings("host=db.example sslmode=verify-ca").is_err());
        assert_eq!(settings("host=/a,/b").unwrap().get_hosts().len(), 1);
        assert!(settings("host=/a host=/b").unwrap_err().contains("several hosts"));
    }

    #[test]
    fn invalid_connections_are_rejected_without_leaking_secrets() {
        let error = settings("host=/tmp password=hunter2").unwrap_err();
        assert!(
            error.contains("password_file") && !error.contains("hunter2"),
            "{error}"
        );
        let error = settings("host=/tmp prot=5433").unwrap_err();
        assert!(error.contains("prot"), "{error}");
    }

    pub(crate) fn load(text: &str) -> Result<Config> {
        static TABLES: holdfast_engine::config::Tables = &[&CLUSTERS, &STANDBYS];
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Config::load(file.path(), TABLES)
    }

    fn config(text: &str) -> Config {
        load(&format!("state_dir = '/x'\n{text}")).unwrap()
    }

    #[test]
    fn postgres_sections_are_validated() {
        let cluster = |lines: &str| load(&format!("state_dir = '/x'\n[postgres.main]\n{lines}"));
        let config = cluster("connection = 'host=/tmp port=5433'\npassword_file = '/etc/p'").unwrap();
        assert_eq!(
            CLUSTERS.of(&config).keys().map(Name::as_str).collect::<Vec<_>>(),
            ["main"]
        );
        assert!(cluster("").is_ok());
        let spool = |lines| {
            CLUSTERS
                .of(&cluster(lines).unwrap())
                .values()
                .next()
                .and_then(|c| c.spool)
        };
        assert_eq!(spool(""), None);
        assert_eq!(spool("spool = '1GiB'"), Some(holdfast_core::Size(1 << 30)));
        for (lines, expected) in [
            ("conection = ''", "conection"),
            ("connection = 'port=none'", "[postgres.main]"),
            ("password_file = 'p'", "absolute"),
            ("spool = '1Gb'", "is not a unit"),
            ("spool = 'lots'", "spool"),
            ("spool = 1000", "32MiB"),
            ("spool = '5TiB'", "4TiB"),
            ("spool = -1", "spool"),
            ("source = 'main'", "AGENT/SOURCE"),
            (
                "source = 'db1/main'\n[postgres.other]\nsource = 'db1/main'",
                "already",
            ),
        ] {
            let error = cluster(lines).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(load("state_dir = '/x'\n[postgres.\"Main DB\"]").is_err());
    }

    #[test]
    fn an_assigned_section_serves_only_its_source() {
        let this_agent: Name = "db2".parse().unwrap();
        let find = |config: &Config, source: &str| {
            section_of(config, &this_agent, &source.parse().unwrap()).map(|(name, _)| name.to_string())
        };
        let member = config("[postgres.main]\nsource = 'db1/main'\n[postgres.other]");
        assert_eq!(find(&member, "db1/main").as_deref(), Some("main"));
        assert_eq!(find(&member, "db2/other").as_deref(), Some("other"));
        // The section with that name is assigned to another source, and no other section applies.
        assert_eq!(find(&member, "db2/main"), None);
        assert_eq!(find(&member, "db1/other"), None);
        // A configuration that does not use `source`.
        let plain = config("[postgres.main]");
        assert_eq!(find(&plain, "db2/anything").as_deref(), Some("main"));
        assert_eq!(find(&plain, "db1/main"), None);
        assert_eq!(
            find(&config("[postgres.main]\nsource = 'db1/main'"), "db2/main"),
            None
        );

        let backs_up =
            |source: &str, name| cluster_of(&member, &this_agent, &source.parse().unwrap(), name).is_ok();
        assert!(backs_up("db1/main", "whatever") && backs_up("db2/other", "other"));
        assert!(!backs_up("db2/main", "main") && !backs_up("db1/other", "other"));
    }

    #[test]
    fn a_password_is_the_content_of_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "s3cret pass\r\n").unwrap();
        assert_eq!(read_password(file.path()).unwrap().as_slice(), b"s3cret pass");
    }
}
