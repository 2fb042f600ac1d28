//! The options and the sources of a set-up with `--url`, as its record holds them.

use crate::KIND;
use clap::{Args, ValueEnum};
use holdfast_core::{Name, Result, fault};
use holdfast_dump::{Server, ServerConfig};
use holdfast_engine::{config::drop_in::path_text, setup::protect::record::Record};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use toml::Table;

/// The length to which a source's name is cut before a hash is appended.
const STEM_MAX: usize = 54;
const HASH_LEN: usize = 8;

/// The options for a server that is reached through a URL.
#[derive(Debug, Clone, Args, Serialize, Deserialize)]
pub(super) struct Remote {
    /// Protect the server at postgresql://ROLE@HOST:PORT, on another host or in a container. For a replicated
    /// cluster, list every HOST:PORT, separated by commas. The password is prompted for, or read from --password-file.
    #[arg(long, conflicts_with_all = ["port", "data_dir", "slot_limit", "user"])]
    pub url: Option<String>,
    /// Use this method instead of the best one: physical, logical or dump.
    #[arg(long, requires = "url", hide_possible_values = true)]
    pub method: Option<Method>,
    /// Do not back up this database. Can be repeated.
    #[arg(long, requires = "url", value_name = "NAME")]
    pub exclude_database: Vec<String>,
    /// CA certificates that verify the server. Defaults to the system's.
    #[arg(long, requires = "url", value_name = "FILE")]
    pub tls_ca_file: Option<PathBuf>,
    /// Client certificate, if the server requires one.
    #[arg(long, requires_all = ["url", "tls_key_file"], value_name = "FILE")]
    pub tls_cert_file: Option<PathBuf>,
    /// Private key of the client certificate.
    #[arg(long, requires = "tls_cert_file", value_name = "FILE")]
    pub tls_key_file: Option<PathBuf>,
    /// Directory of pg_dump and psql, if they are not installed from a package.
    #[arg(long, requires = "url", value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
}

/// How a server is protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Method {
    Physical,
    Logical,
    Dump,
}

/// What a source backs up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Scope {
    /// The whole server, through physical replication.
    Cluster,
    /// One database, with its logical stream.
    Stream(String),
    /// Dumps of the databases that had no stream when the source was registered, and of all later ones.
    Dumps,
}

/// A source of the set-up. Its section has the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    pub name: Name,
    pub scope: Scope,
}

/// The content of `Record::remote`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Saved {
    pub remote: Remote,
    pub has_password: bool,
    /// Every source that may be registered or have a slot.
    pub sources: Vec<Source>,
    /// The databases without a stream, as of the last run.
    #[serde(default)]
    pub dumped: Vec<String>,
}

impl Remote {
    pub fn with_absolute_paths(&self) -> Result<Self> {
        let mut this = self.clone();
        let paths = [
            &mut this.tls_ca_file,
            &mut this.tls_cert_file,
            &mut this.tls_key_file,
            &mut this.bin_dir,
        ];
        for path in paths.into_iter().flatten() {
            *path = std::path::absolute(&*path).map_err(fault::io_at("resolve", path))?;
        }
        Ok(this)
    }

    pub fn config(&self, password_file: Option<&Path>) -> ServerConfig {
        ServerConfig {
            connection: self.url.clone().unwrap_or_default(),
            password_file: password_file.map(Path::to_owned),
            tls_ca_file: self.tls_ca_file.clone(),
            tls_cert_file: self.tls_cert_file.clone(),
            tls_key_file: self.tls_key_file.clone(),
            bin_dir: self.bin_dir.clone(),
            ..ServerConfig::default()
        }
    }

    /// The hosts and ports, which identify a set-up. `hostaddr` takes precedence, because the certificates of several
    /// servers may have the same name. Refuses a URL with a password, without repeating it.
    pub fn addresses(&self) -> Result<Vec<(String, u16)>> {
        let address = |server: &Server| {
            let (host, port) = server.host_and_port();
            (
                server.hostaddr().map_or(host, |address| address.to_string()),
                port,
            )
        };
        Ok(Server::new(&self.config(None))?
            .hosts()
            .iter()
            .map(address)
            .collect())
    }

    /// The keys of a source's section.
    pub fn section(&self, scope: &Scope, password_file: Option<&Path>) -> Result<Table> {
        let config = self.config(password_file);
        let mut section = Table::from_iter([("connection".to_owned(), config.connection.into())]);
        for (key, path) in [
            ("password_file", config.password_file),
            ("tls_ca_file", config.tls_ca_file),
            ("tls_cert_file", config.tls_cert_file),
            ("tls_key_file", config.tls_key_file),
            ("bin_dir", config.bin_dir.filter(|_| *scope != Scope::Cluster)),
        ] {
            if let Some(path) = path {
                section.insert(key.into(), path_text(&path)?.into());
            }
        }
        Ok(section)
    }
}

impl Source {
    /// The source of one database. Different databases get different names, which are the same in every run.
    pub fn of_database(set_up: &Name, database: &str) -> Result<Self> {
        Ok(Self {
            name: derived_name(&format!("{set_up}-{database}"))?,
            scope: Scope::Stream(database.into()),
        })
    }

    /// The database whose logical stream the source stores.
    pub fn streamed(&self) -> Option<&String> {
        match &self.scope {
            Scope::Stream(database) => Some(database),
            _ => None,
        }
    }

    /// Puts `value` in the place of the source's section.
    pub fn insert_into(&self, settings: &mut Table, value: impl Into<toml::Value>) {
        let kind = match self.scope {
            Scope::Cluster => holdfast_postgres_spec::KIND,
            _ => KIND,
        };
        if let toml::Value::Table(sections) = settings.entry(kind).or_insert_with(|| Table::new().into()) {
            sections.insert(self.name.to_string(), value.into());
        }
    }
}

impl Saved {
    /// Returns `None` for the record of a local server.
    pub fn of(record: &Record) -> Result<Option<Self>> {
        let saved = record.remote.clone().map(serde_json::from_value).transpose();
        saved.map_err(|error| fault::invalid(format!("the record of {}: {error}", record.name)))
    }

    /// Whether a record is that of a server at one of `addresses`.
    pub fn is_for(record: &Record, addresses: &[(String, u16)]) -> bool {
        let saved = Self::of(record).ok().flatten();
        let own = saved.and_then(|saved| saved.remote.addresses().ok());
        own.iter().flatten().any(|own| addresses.contains(own))
    }

    pub fn store_in(&self, record: &mut Record) -> Result<()> {
        record.remote = Some(serde_json::to_value(self).map_err(fault::invalid)?);
        Ok(())
    }
}

/// `text` if it is a valid name, and otherwise a similar name that ends with its hash.
pub(super) fn derived_name(text: &str) -> Result<Name> {
    text.parse().or_else(|_| {
        let valid = |char: char| {
            if char.is_ascii_alphanumeric() {
                char.to_ascii_lowercase()
            } else {
                '-'
            }
        };
        let stem: String = text.chars().take(STEM_MAX).map(valid).collect();
        let hash = blake3::hash(text.as_bytes()).to_hex();
        format!("{stem}-{}", &hash[..HASH_LEN])
            .parse()
            .map_err(fault::invalid)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn different_databases_have_different_sources() {
        let name = |database: &str| {
            Source::of_database(&"pg".parse().unwrap(), database)
                .unwrap()
                .name
        };
        assert_eq!(name("shop_2").as_str(), "pg-shop_2");
        let (long, longer) = ("x".repeat(62), "x".repeat(63));
        let databases = ["shop", "Shop", "a b", "a-b", "a/b", "é", "è", &long, &longer];
        assert_eq!(BTreeSet::from(databases.map(name)).len(), databases.len());
    }
}
