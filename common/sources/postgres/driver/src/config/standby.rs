//! The `[standby.NAME]` sections of `agent.toml`.

use super::{ClusterConfig, is_remote};
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::config::{Config, Table};
use serde::Deserialize;
use std::path::PathBuf;

pub static STANDBYS: Table<StandbyConfig> = Table::new("standby", StandbyConfig::check);

/// A PostgreSQL standby on this host that recovery plans may build and promote.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StandbyConfig {
    pub source: SourceRef,
    pub data_dir: PathBuf,
    /// The standby's `primary_conninfo`.
    pub primary: String,
    #[serde(default)]
    connection: String,
    password_file: Option<PathBuf>,
    /// Server options, as for `pg_ctl -o`.
    pub options: Option<String>,
}

impl StandbyConfig {
    pub fn check(&self) -> Result<(), String> {
        let mut paths = [&self.data_dir].into_iter().chain(&self.password_file);
        if let Some(path) = paths.find(|path| !path.is_absolute()) {
            return Err(format!("{} is not an absolute path", path.display()));
        }
        // In a libpq string, each keyword is the last word before an `=`.
        let keys = self
            .primary
            .split('=')
            .filter_map(|part| part.split_whitespace().last());
        let keys: Vec<&str> = keys.collect();
        let has_host = keys.contains(&"host") || keys.contains(&"hostaddr");
        if !has_host || self.primary.contains("://") || self.primary.contains(['\n', '\0']) {
            return Err(
                "`primary` must be a libpq string such as \"host=db1 port=5432 user=replicator\"".into(),
            );
        }
        if self.primary.contains(',') {
            return Err(
                "`primary` must name one server, so that its state can be checked before a promotion".into(),
            );
        }
        // The string is passed to `psql` as an argument, where other users could read a password.
        if keys.contains(&"password") || keys.contains(&"sslpassword") {
            return Err("`primary` contains a password: use passfile=FILE instead".into());
        }
        if is_remote(&self.local().settings()?) || self.local().has_several_hosts() {
            return Err(
                "`connection` points to another host; specify the standby's socket directory or localhost"
                    .into(),
            );
        }
        Ok(())
    }

    /// The settings with which the agent connects to the standby.
    pub fn local(&self) -> ClusterConfig {
        ClusterConfig {
            connection: self.connection.clone(),
            password_file: self.password_file.clone(),
            ..ClusterConfig::default()
        }
    }
}

/// The section `[standby.NAME]`. Drills may not use it: a standby connects to production and inherits its archive.
pub fn standby<'c>(config: &'c Config, name: &str, drill: Option<&str>) -> Result<&'c StandbyConfig> {
    if drill.is_some() {
        return Err(fault::denied("a drill cannot build or promote a standby"));
    }
    STANDBYS.section(config, name)
}
