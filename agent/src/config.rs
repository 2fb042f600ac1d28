//! `agent.toml`: where state is, and what this host allows, whatever a controller asks.

pub mod actions;
pub mod commands;
pub mod git;
pub mod journald;
pub mod postgres;

use crate::{
    config::journald::JournaldConfig,
    config::{
        actions::{ActionConfig, CheckConfig, StandbyConfig},
        commands::{CommandConfig, HooksConfig},
        postgres::ClusterConfig,
    },
    engine::Levels,
    error::{AgentError, Result},
};
use holdfast_core::{Name, limits::SEGMENT_CHUNKS_MAX};
use holdfast_net::{address::with_port, settings, telemetry::TelemetryConfig};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// zstd levels unless one is named: those at which size and speed both pay (measured by the bench). Databases
/// and disk images gain little by more effort and are large.
pub const DEFAULT_LEVELS: Levels = Levels {
    content: 3,
    segments: 1,
};
/// zstd levels that are accepted: beyond 19 memory is no longer bounded as promised.
const LEVELS: std::ops::RangeInclusive<i32> = 1..=19;
/// Most addresses of controllers that are named.
const CONTROLLERS_MAX: usize = 8;
/// Most worker threads: each holds buffers.
const WORKERS_MAX: usize = 64;

/// The configuration of an agent.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Identity, keys, caches.
    pub state_dir: PathBuf,
    /// Where controllers are, beside what they said themselves.
    #[serde(default)]
    pub controllers: Vec<String>,
    /// Directories that may be backed up; none unless named.
    #[serde(default)]
    pub allow: Vec<PathBuf>,
    /// Directories that restores may write to; none unless named.
    #[serde(default)]
    pub restore_targets: Vec<PathBuf>,
    /// Whether what restores bring from other agents' sources may give rights here: set-user-id programs, devices, capabilities.
    #[serde(default)]
    pub restore_foreign_privileges: bool,
    /// The directory for test restores. If `test_restores` is set, [`Config::load`] supplies a default.
    pub scratch: Option<PathBuf>,
    /// Who starts test restores.
    pub test_restores: Option<TestRestores>,
    /// Remote Git repositories that may be backed up, by name.
    #[serde(default)]
    pub git: BTreeMap<Name, crate::config::git::RemoteConfig>,
    /// PostgreSQL clusters that may be backed up, by name; none unless named.
    #[serde(default)]
    pub postgres: BTreeMap<Name, ClusterConfig>,
    /// The commands of command sources, by source name.
    #[serde(default)]
    pub command: BTreeMap<Name, CommandConfig>,
    /// Commands that run before and after backups, by `NAME` or `AGENT/NAME` of the source.
    #[serde(default)]
    pub hooks: BTreeMap<String, HooksConfig>,
    /// Commands that recovery plans may run, by name.
    #[serde(default)]
    pub action: BTreeMap<Name, ActionConfig>,
    /// Checks that recovery plans may run, by name.
    #[serde(default)]
    pub check: BTreeMap<Name, CheckConfig>,
    /// PostgreSQL standbys that recovery plans may build and promote, by name.
    #[serde(default)]
    pub standby: BTreeMap<Name, StandbyConfig>,
    /// Redis and Valkey instances that may be backed up, by name.
    #[serde(default)]
    pub redis: BTreeMap<Name, holdfast_redis::InstanceConfig>,
    /// PostgreSQL servers that may be dumped, by name.
    #[serde(default)]
    pub postgres_dump: BTreeMap<Name, holdfast_dump::ServerConfig>,
    /// Kubernetes clusters that may be backed up, by name.
    #[serde(default)]
    pub kubernetes: BTreeMap<Name, holdfast_kubernetes::ClusterConfig>,
    /// Whether log sources may read the systemd journal, and from where.
    #[serde(default)]
    pub journald: JournaldConfig,
    /// Where servers on this host push and fetch their WAL; nowhere unless named.
    pub socket: Option<PathBuf>,
    /// Logs, traces, metrics.
    #[serde(default)]
    pub telemetry: TelemetryConfig,
    /// The engine.
    #[serde(default)]
    pub pipeline: Pipeline,
}

/// Who starts the test restores of this host's sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TestRestores {
    /// Also the controller, after a source's first backup and then weekly.
    Automatic,
    /// Only commands and policies.
    OnRequest,
}

/// The scratch directory of an agent that names none. It is beside the state directory, which database users cannot enter.
pub(crate) fn default_scratch(state_dir: &Path) -> PathBuf {
    let mut name = state_dir.file_name().unwrap_or_default().to_owned();
    name.push("-scratch");
    state_dir.with_file_name(name)
}

/// Settings of the engine.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pipeline {
    /// Threads that read, hash, compress and seal; one per core when absent.
    pub workers: Option<usize>,
    /// zstd level for everything.
    pub level: Option<i32>,
    /// Most chunks that a segment of a file which is rewritten in place may be put together from. More means that
    /// less is stored, and that restores read more.
    pub segment_chunks: Option<usize>,
}

impl Pipeline {
    /// Threads.
    #[must_use]
    pub fn workers(&self) -> usize {
        self.workers
            .unwrap_or_else(|| std::thread::available_parallelism().map_or(2, |n| n.get()))
    }

    /// Most chunks of one segment.
    #[must_use]
    pub fn segment_chunks(&self) -> usize {
        self.segment_chunks.unwrap_or(SEGMENT_CHUNKS_MAX)
    }

    /// zstd levels.
    #[must_use]
    pub fn levels(&self) -> Levels {
        self.level.map_or(DEFAULT_LEVELS, |level| Levels {
            content: level,
            segments: level,
        })
    }
}

impl Config {
    /// Reads and checks a configuration file.
    ///
    /// # Errors
    /// `Invalid` with file, line and what is wrong.
    pub fn load(path: &Path) -> Result<Self> {
        let mut config: Self = settings::load(path)?;
        if config.test_restores.is_some() && config.scratch.is_none() {
            config.scratch = Some(default_scratch(&config.state_dir));
        }
        config
            .check()
            .map_err(|why| AgentError::Invalid(format!("{}: {why}", path.display())))?;
        Ok(config)
    }

    /// The configuration of a running agent after it has read `new`, and the names of the changed settings that need a restart.
    #[must_use]
    pub fn reloaded(&self, new: Self) -> (Self, Vec<&'static str>) {
        let waiting = [
            ("state_dir", self.state_dir != new.state_dir),
            ("[telemetry]", self.telemetry != new.telemetry),
        ];
        let waiting = waiting.into_iter().filter(|(_, changed)| *changed);
        let jobs = Self {
            state_dir: self.state_dir.clone(),
            telemetry: self.telemetry.clone(),
            ..new
        };
        (jobs, waiting.map(|(name, _)| name).collect())
    }

    fn check(&self) -> std::result::Result<(), String> {
        if self.controllers.len() > CONTROLLERS_MAX {
            return Err(format!(
                "`controllers` can list at most {CONTROLLERS_MAX} addresses"
            ));
        }
        for address in &self.controllers {
            with_port(address).map_err(|error| format!("`controllers`: {error}"))?;
        }
        for (name, remote) in &self.git {
            remote.check().map_err(|why| format!("[git.{name}]: {why}"))?;
        }
        let dirs = self
            .allow
            .iter()
            .chain(&self.restore_targets)
            .chain([&self.state_dir])
            .chain(&self.socket)
            .chain(&self.journald.directory)
            .chain(&self.scratch);
        if let Some(relative) = dirs.into_iter().find(|path| !path.is_absolute()) {
            return Err(format!("{} is not an absolute path", relative.display()));
        }
        for (name, command) in &self.command {
            command
                .check()
                .map_err(|why| format!("[command.{name}]: {why}"))?;
        }
        for (name, hooks) in &self.hooks {
            hooks
                .check(name)
                .map_err(|why| format!("[hooks.{name}]: {why}"))?;
        }
        for (name, action) in &self.action {
            action.check().map_err(|why| format!("[action.{name}]: {why}"))?;
        }
        for (name, check) in &self.check {
            check.check().map_err(|why| format!("[check.{name}]: {why}"))?;
        }
        for (name, standby) in &self.standby {
            standby
                .check()
                .map_err(|why| format!("[standby.{name}]: {why}"))?;
        }
        for (name, instance) in &self.redis {
            instance
                .check()
                .map_err(|error| format!("[redis.{name}]: {error}"))?;
        }
        for (name, server) in &self.postgres_dump {
            holdfast_dump::Server::new(server).map_err(|error| format!("[postgres_dump.{name}]: {error}"))?;
        }
        for (name, cluster) in &self.kubernetes {
            cluster
                .check()
                .map_err(|error| format!("[kubernetes.{name}]: {error}"))?;
        }
        let mut served = BTreeSet::new();
        for (name, cluster) in &self.postgres {
            if let Some(source) = &cluster.source
                && !served.insert(source)
            {
                return Err(format!(
                    "[postgres.{name}]: another section is already assigned to source {source}"
                ));
            }
            cluster
                .settings()
                .map_err(|why| format!("[postgres.{name}]: {why}"))?;
            cluster
                .check_spool()
                .map_err(|why| format!("[postgres.{name}]: {why}"))?;
            if cluster
                .password_file
                .as_ref()
                .is_some_and(|path| !path.is_absolute())
            {
                return Err(format!(
                    "[postgres.{name}]: password_file is not an absolute path"
                ));
            }
        }
        if !(1..=WORKERS_MAX).contains(&self.pipeline.workers()) {
            return Err(format!("pipeline.workers must be 1 to {WORKERS_MAX}"));
        }
        if self.pipeline.level.is_some_and(|level| !LEVELS.contains(&level)) {
            return Err(format!(
                "pipeline.level must be {} to {}",
                LEVELS.start(),
                LEVELS.end()
            ));
        }
        if !(1..=SEGMENT_CHUNKS_MAX).contains(&self.pipeline.segment_chunks()) {
            return Err(format!(
                "pipeline.segment_chunks must be 1 to {SEGMENT_CHUNKS_MAX}"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Config> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Config::load(file.path())
    }

    #[test]
    fn nothing_is_allowed_by_default() {
        let config = load("state_dir = '/var/lib/x'").unwrap();
        assert!(config.allow.is_empty() && config.restore_targets.is_empty());
    }

    #[test]
    fn scratch_has_a_default_only_with_test_restores() {
        let scratch = |lines: &str| {
            load(&format!("state_dir = '/var/lib/x/'\n{lines}"))
                .unwrap()
                .scratch
        };
        assert_eq!(scratch(""), None);
        assert_eq!(
            scratch("test_restores = 'automatic'"),
            Some("/var/lib/x-scratch".into())
        );
        assert_eq!(
            scratch("test_restores = 'on-request'\nscratch = '/s'"),
            Some("/s".into())
        );
    }

    #[test]
    fn mistakes_are_named() {
        let error = load("state_dir = '/x'\nallowed = ['/srv']")
            .unwrap_err()
            .to_string();
        assert!(error.contains("allowed") && error.contains("line 2"), "{error}");
        assert!(load("state_dir = 'x'").is_err());
        assert!(load("state_dir = '/x'\n[pipeline]\nworkers = 0").is_err());
        assert!(load("state_dir = '/x'\n[pipeline]\nlevel = 22").is_err());
        assert!(load("state_dir = '/x'\n[pipeline]\nsegment_chunks = 65").is_err());
    }

    #[test]
    fn a_reload_changes_jobs_and_names_what_waits() {
        let running = load("state_dir = '/x'").unwrap();
        let new = "state_dir = '/y'\nallow = ['/srv']\nrestore_targets = ['/back']\n";
        let (jobs, waiting) = running.reloaded(load(new).unwrap());
        assert_eq!(waiting, ["state_dir"]);
        assert_eq!(
            (&jobs.state_dir, &jobs.allow),
            (&running.state_dir, &vec!["/srv".into()])
        );
        let running = load("state_dir = '/x'\nsocket = '/run/s'").unwrap();
        let (applied, waiting) =
            running.reloaded(load("state_dir = '/x'\nsocket = '/run/t'\nallow = ['/srv']").unwrap());
        assert!(waiting.is_empty() && applied.socket == Some("/run/t".into()));
    }

    #[test]
    fn clusters_have_names_and_connections_to_this_host() {
        let cluster = |lines: &str| load(&format!("state_dir = '/x'\n[postgres.main]\n{lines}"));
        let config = cluster("connection = 'host=/tmp port=5433'\npassword_file = '/etc/p'").unwrap();
        assert_eq!(
            config.postgres.keys().map(Name::as_str).collect::<Vec<_>>(),
            ["main"]
        );
        assert!(cluster("").is_ok());
        let spool = |lines| {
            cluster(lines)
                .unwrap()
                .postgres
                .values()
                .next()
                .and_then(|c| c.spool)
        };
        assert_eq!(spool(""), None);
        assert_eq!(spool("spool = '1GiB'"), Some(holdfast_core::Size(1 << 30)));
        for (lines, named) in [
            ("conection = ''", "conection"),
            ("connection = 'host=db.example'", "[postgres.main]"),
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
            assert!(error.contains(named), "{error}");
        }
        assert!(load("state_dir = '/x'\n[postgres.\"Main DB\"]").is_err());
    }
}
