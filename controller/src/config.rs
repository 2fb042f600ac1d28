//! `controller.toml`.

use crate::{
    error::{Error, Result},
    policies::local_zone,
};
use holdfast_core::{HasKind as _, Name, Size};
use holdfast_net::{pki::HostNames, settings, telemetry::TelemetryConfig};
use holdfast_notify::ChannelConfig;
use holdfast_policy::{Schedule, ScheduleError};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Stores of one controller in this version.
const STORES_MAX: usize = 1;
/// Sites have names like everything else.
const DEFAULT_SITE: &str = "primary";

/// In the identity directory of a cluster member.
pub(crate) const MEMBER_FILE: &str = "member.json";

/// The configuration of a controller.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Raft log, catalog, index, snapshots of the catalog.
    pub data_dir: PathBuf,
    /// Who it is; written by `holdfastctl init`.
    pub identity_dir: PathBuf,
    /// The node itself.
    pub node: Node,
    /// Where packs lie.
    #[serde(default)]
    pub store: Vec<Store>,
    /// Logs, traces, metrics.
    #[serde(default)]
    pub telemetry: TelemetryConfig,
    /// Who is told when something is wrong.
    #[serde(default)]
    pub notify: BTreeMap<Name, ChannelConfig>,
    /// When they get a report: a schedule as in policies, or `never`.
    #[serde(default = "default_report")]
    pub report: String,
}

/// The node itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Its number in the cluster; never given to another node again. A controller that has joined uses the number that it was assigned.
    pub id: u64,
    /// Where it listens, host:port.
    pub listen: String,
    /// Where others reach it, if that is not where it listens.
    pub advertise: Option<String>,
    /// Additional host names and IP addresses for its certificate.
    #[serde(default)]
    pub tls_names: Vec<String>,
    /// It votes and keeps the catalog, but has no store. Set by `join --witness`.
    #[serde(default)]
    pub witness: bool,
}

/// A directory that holds packs.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Store {
    /// The site it belongs to.
    #[serde(default = "default_site")]
    pub site: String,
    /// The directory.
    pub path: PathBuf,
    /// What it keeps free for commits, deletions and garbage collection, for example "10GiB".
    pub reserve: Option<Size>,
}

fn default_report() -> String {
    "0 7 * * 1".into()
}

fn default_site() -> String {
    DEFAULT_SITE.into()
}

impl Config {
    /// Reads and checks a configuration file.
    ///
    /// # Errors
    /// `Config` with file, line and what is wrong.
    pub fn load(path: &Path) -> Result<Self> {
        let wrong = |why: String| Error::Config(format!("{}: {why}", path.display()));
        let config: Self = settings::load(path).map_err(|error| match error.hint() {
            Some(hint) => Error::Config(format!("{error}; {hint}")),
            None => Error::Config(error.to_string()),
        })?;
        config.check().map_err(wrong)?;
        Ok(config)
    }

    fn check(&self) -> std::result::Result<(), String> {
        let paths = [&self.data_dir, &self.identity_dir]
            .into_iter()
            .chain(self.store.iter().map(|store| &store.path));
        if let Some(relative) = paths.into_iter().find(|path| !path.is_absolute()) {
            return Err(format!("{} is not an absolute path", relative.display()));
        }
        if self.node.id == 0 {
            return Err("node.id must be at least 1".into());
        }
        if self.store.len() > STORES_MAX {
            return Err(format!(
                "this version supports {STORES_MAX} [[store]] section; remove the others"
            ));
        }
        if self.node.witness && !self.store.is_empty() {
            return Err("a witness has no store; remove the [[store]] section or `node.witness`".into());
        }
        for store in &self.store {
            store
                .site
                .parse::<holdfast_core::Name>()
                .map_err(|error| format!("site: {error}"))?;
        }
        for (name, channel) in &self.notify {
            channel
                .check()
                .map_err(|error| format!("notify.{name}: {error}"))?;
        }
        self.report_schedule()
            .map_err(|error| format!("report: {error}"))?;
        if let Some(name) = self
            .node
            .tls_names
            .iter()
            .find(|name| !HostNames::default().add(name))
        {
            return Err(format!(
                "node.tls_names: {name:?} is not a valid host name or IP address"
            ));
        }
        let listen = holdfast_net::address::with_port(&self.node.listen)
            .map_err(|error| format!("node.listen: {error}"))?;
        match listen.strip_prefix("*:") {
            Some(port) => Err(format!(
                "node.listen: \"*\" is not a valid address; to listen on all addresses, use listen = \
                 \"0.0.0.0:{port}\", or \"[::]:{port}\" to include IPv6"
            )),
            None => Ok(()),
        }
    }

    /// The store that this controller serves.
    ///
    /// # Errors
    /// `Config` when there is none.
    pub fn served_store(&self) -> Result<&Store> {
        self.store
            .first()
            .ok_or_else(|| Error::Config("no [[store]] is configured: add one with `site` and `path`".into()))
    }

    /// The site of its store. In a cluster, the roster takes precedence.
    pub(crate) fn site(&self) -> Result<Name> {
        let site = self.served_store()?.site.parse::<Name>();
        site.map_err(|error| Error::Config(format!("site: {error}")))
    }

    /// When reports are due; none when never.
    ///
    /// # Errors
    /// What is wrong with the setting.
    pub fn report_schedule(&self) -> std::result::Result<Option<Schedule>, ScheduleError> {
        if self.report == "never" {
            return Ok(None);
        }
        Schedule::parse(&self.report, &local_zone(), 0).map(Some)
    }

    /// The file that a running controller holds locked.
    #[must_use]
    pub fn lock_path(&self) -> PathBuf {
        self.data_dir.join("lock")
    }

    /// The settings that differ from others, by name.
    #[must_use]
    pub fn differences(&self, other: &Self) -> Vec<&'static str> {
        let Self {
            data_dir,
            identity_dir,
            node,
            store,
            telemetry,
            notify,
            report,
        } = self;
        let differ = [
            ("data_dir", *data_dir != other.data_dir),
            ("identity_dir", *identity_dir != other.identity_dir),
            ("[node]", *node != other.node),
            ("[[store]]", *store != other.store),
            ("[telemetry]", *telemetry != other.telemetry),
            ("[notify]", *notify != other.notify),
            ("report", *report != other.report),
        ];
        let differ = differ.into_iter().filter(|(_, differs)| *differs);
        differ.map(|(name, _)| name).collect()
    }

    /// Where others reach this node.
    #[must_use]
    pub fn address(&self) -> &str {
        self.node.advertise.as_deref().unwrap_or(&self.node.listen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "data_dir = '/d'\nidentity_dir = '/i'\n[node]\nid = 1\nlisten = '127.0.0.1:7443'\n";

    fn load(text: &str) -> Result<Config> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Config::load(file.path())
    }

    #[test]
    fn sizes_have_units() {
        let config = load(&format!("{GOOD}[[store]]\npath = '/s'\nreserve = '10GiB'\n")).unwrap();
        assert_eq!(config.store[0].reserve, Some(Size(10 << 30)));
        assert_eq!(config.store[0].site, "primary");
        for bad in ["'10 Gb'", "'x'", "'99999999999TiB'", "-1"] {
            assert!(
                load(&format!("{GOOD}[[store]]\npath = '/s'\nreserve = {bad}\n")).is_err(),
                "{bad}"
            );
        }
    }

    #[test]
    fn unknown_keys_are_named_with_line_and_suggestion() {
        let error = load(&GOOD.replace("listen", "listne")).unwrap_err().to_string();
        assert!(
            error.contains("line 5") && error.contains("did you mean `listen`?"),
            "{error}"
        );
        assert!(load(&GOOD.replace("'/d'", "'d'")).is_err());
        assert!(load(&GOOD.replace("id = 1", "id = 0")).is_err());
        let error = load(&GOOD.replace("127.0.0.1", "*")).unwrap_err().to_string();
        assert!(error.contains("0.0.0.0:7443"), "{error}");
    }

    #[test]
    fn settings_that_changed_are_named() {
        let config = load(GOOD).unwrap();
        assert!(config.differences(&load(GOOD).unwrap()).is_empty());
        let other = load(&format!("{}[[store]]\npath = '/s'\n", GOOD.replace("/d", "/e"))).unwrap();
        assert_eq!(config.differences(&other), ["data_dir", "[[store]]"]);
    }
}
