//! The agent's configuration file, `agent.toml`. It locates the agent's state and defines what this host allows,
//! regardless of what a controller requests.

pub mod actions;
pub mod commands;
pub mod drop_in;
pub mod journald;
mod sections;

pub use sections::{AnyTable, Sections, Table, Tables};

use crate::{
    config::{
        actions::ActionConfig,
        commands::{CommandConfig, HooksConfig},
        journald::JournaldConfig,
    },
    engine::Levels,
};
use holdfast_core::{Fault, Name, Result, fault, limits::SEGMENT_CHUNKS_MAX};
use holdfast_net::{address::with_port, settings, telemetry::TelemetryConfig};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The default socket on which an agent serves the PostgreSQL servers on its host, if `socket` is configured.
pub const DEFAULT_SOCKET: &str = "/run/holdfast/agent.sock";

/// The default zstd levels, which give the best trade-off between size and speed in the benchmark. Databases and disk
/// images are large and gain little from higher levels.
pub const DEFAULT_LEVELS: Levels = Levels {
    content: 3,
    segments: 1,
};
/// The accepted zstd levels. Above 19, the documented memory bound no longer holds.
const LEVELS: std::ops::RangeInclusive<i32> = 1..=19;
/// The state directory of the shipped unit.
pub const STATE_DIR: &str = "/var/lib/holdfast-agent";
/// Maximum number of configured controller addresses.
const CONTROLLERS_MAX: usize = 8;
/// Maximum number of worker threads. Each one holds buffers.
const WORKERS_MAX: usize = 64;

/// The configuration of an agent.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The directory for the agent's identity, keys and caches.
    pub state_dir: PathBuf,
    /// Controller addresses, in addition to those that the controllers announce.
    #[serde(default)]
    pub controllers: Vec<String>,
    /// Directories that may be backed up. Empty by default.
    #[serde(default)]
    pub allow: Vec<PathBuf>,
    /// Directories that restores may write to. Empty by default.
    #[serde(default)]
    pub restore_targets: Vec<PathBuf>,
    /// Whether restores from other agents' sources may create files that grant privileges on this host: setuid
    /// programs, devices and file capabilities.
    #[serde(default)]
    pub restore_foreign_privileges: bool,
    /// The directory for test restores. If `test_restores` is set, [`Config::load`] supplies a default.
    pub scratch: Option<PathBuf>,
    /// Whether test restores start automatically or only on request.
    pub test_restores: Option<TestRestores>,
    /// The pressure on this host, in percent, from which automatic test restores wait. With 100, they never do.
    pub test_pressure_limit: Option<u8>,
    /// Whether the controllers may list this host's servers and file systems. On by default.
    pub discovery: Option<bool>,
    /// The commands of command sources, by source name.
    #[serde(default)]
    pub command: BTreeMap<Name, CommandConfig>,
    /// Commands that run before and after backups, by `NAME` or `AGENT/NAME` of the source.
    #[serde(default)]
    pub hooks: BTreeMap<String, HooksConfig>,
    /// Commands that recovery plans may run, by name.
    #[serde(default)]
    pub action: BTreeMap<Name, ActionConfig>,
    /// Whether log sources may read the systemd journal, and from where.
    #[serde(default)]
    pub journald: JournaldConfig,
    /// The socket through which PostgreSQL servers on this host push and fetch WAL. There is none by default.
    pub socket: Option<PathBuf>,
    /// Settings for logs, traces and metrics.
    #[serde(default)]
    pub telemetry: TelemetryConfig,
    /// Settings of the backup engine.
    #[serde(default)]
    pub pipeline: Pipeline,
    /// The sections that a [`Table`] reads.
    #[serde(skip)]
    pub sections: Sections,
}

/// When test restores of this host's sources run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TestRestores {
    /// On request, and also started by the controller after a source's first backup and then weekly.
    Automatic,
    /// Only when a command or a policy requests one.
    OnRequest,
}

/// Returns the default scratch directory. It is a sibling of the state directory rather than a subdirectory, because
/// database users cannot enter the state directory.
pub fn default_scratch(state_dir: &Path) -> PathBuf {
    let mut name = state_dir.file_name().unwrap_or_default().to_owned();
    name.push("-scratch");
    state_dir.with_file_name(name)
}

/// Settings of the backup engine.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pipeline {
    /// The number of threads that read, hash, compress and encrypt. Defaults to one per core, up to 64.
    pub workers: Option<usize>,
    /// A single zstd level for all data, instead of the default levels.
    pub level: Option<i32>,
    /// Maximum number of chunks from which one segment of a file that is rewritten in place may be assembled. A higher
    /// value stores less data, but makes restores read more.
    pub segment_chunks: Option<usize>,
}

impl Pipeline {
    /// The number of worker threads.
    pub fn workers(&self) -> usize {
        self.workers
            .unwrap_or_else(|| std::thread::available_parallelism().map_or(2, |n| n.get().min(WORKERS_MAX)))
    }

    /// The maximum number of chunks per segment.
    pub fn segment_chunks(&self) -> usize {
        self.segment_chunks.unwrap_or(SEGMENT_CHUNKS_MAX)
    }

    /// The zstd levels to use.
    pub fn levels(&self) -> Levels {
        self.level.map_or(DEFAULT_LEVELS, |level| Levels {
            content: level,
            segments: level,
        })
    }
}

impl Config {
    /// Reads and validates a configuration file and its drop-in files.
    pub fn load(path: &Path, tables: Tables) -> Result<Self> {
        let mut config = Self::read(path, tables)?;
        drop_in::load_into(&mut config, path)?;
        if config.test_restores.is_some() && config.scratch.is_none() {
            config.scratch = Some(default_scratch(&config.state_dir));
        }
        Ok(config)
    }

    /// Reads and validates a configuration file without its drop-in files.
    fn read(path: &Path, tables: Tables) -> Result<Self> {
        let (mut config, sections) = settings::load_with(path, |text| Sections::parse::<Self>(text, tables))?;
        config.sections = Sections::new(tables);
        let checked = config.check().and_then(|()| config.sections.add(&sections));
        checked.map_err(|reason| fault::invalid(format!("{}: {reason}", path.display())))?;
        Ok(config)
    }

    /// Returns the configuration that a running agent uses after reloading `new`, and the names of the changed settings
    /// that need a restart.
    pub fn reloaded(&self, new: Self) -> (Self, Vec<&'static str>) {
        let needs_restart = [
            ("state_dir", self.state_dir != new.state_dir),
            ("[telemetry]", self.telemetry != new.telemetry),
        ];
        let needs_restart = needs_restart.into_iter().filter(|(_, changed)| *changed);
        let applied = Self {
            state_dir: self.state_dir.clone(),
            telemetry: self.telemetry.clone(),
            ..new
        };
        (applied, needs_restart.map(|(name, _)| name).collect())
    }

    pub fn has_discovery(&self) -> bool {
        self.discovery.unwrap_or(true)
    }

    /// Validates the settings, and returns the first error.
    fn check(&self) -> std::result::Result<(), String> {
        if self.controllers.len() > CONTROLLERS_MAX {
            return Err(format!(
                "`controllers` can list at most {CONTROLLERS_MAX} addresses"
            ));
        }
        for address in &self.controllers {
            with_port(address).map_err(|error| format!("`controllers`: {error}"))?;
        }
        if self.test_pressure_limit > Some(100) {
            return Err("`test_pressure_limit` must be a percentage from 0 to 100".into());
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
        self.check_named_sections()?;

        self.check_pipeline()
    }

    /// Validates the sections that define commands.
    fn check_named_sections(&self) -> std::result::Result<(), String> {
        check_each("command", &self.command, CommandConfig::check)?;
        for (name, hooks) in &self.hooks {
            hooks
                .check(name)
                .map_err(|reason| format!("[hooks.{name}]: {reason}"))?;
        }
        check_each("action", &self.action, ActionConfig::check)
    }

    fn check_pipeline(&self) -> std::result::Result<(), String> {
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

/// Validates the sections `[KEY.NAME]`, and returns the first error.
fn check_each<S, T, E: std::fmt::Display>(
    key: &str,
    sections: &BTreeMap<Name, S>,
    check: impl Fn(&S) -> Result<T, E>,
) -> Result<(), String> {
    for (name, section) in sections {
        check(section).map_err(|reason| format!("[{key}.{name}]: {reason}"))?;
    }
    Ok(())
}

/// `agent.toml` lacks the section `[table.name]`. `content` is empty, or a phrase such as "with `url`".
pub fn no_section(table: &str, name: impl std::fmt::Display, content: &str) -> Fault {
    let space = if content.is_empty() { "" } else { " " };
    fault::denied(format!(
        "agent.toml has no section [{table}.{name}]; add it{space}{content} and reload the agent"
    ))
}

/// The section `[table.name]` lacks `allow_restore`.
pub fn restore_not_allowed(table: &str, name: impl std::fmt::Display) -> Fault {
    fault::denied(format!(
        "restores into [{table}.{name}] are not allowed; set `allow_restore = true` in that section of agent.toml and reload the agent"
    ))
}

/// Returns the section `name` of a table. An invalid name has no section.
pub fn named<'c, T>(sections: &'c BTreeMap<Name, T>, name: &str) -> Option<&'c T> {
    sections.get(&name.parse::<Name>().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Config> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Config::load(file.path(), &[])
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
    fn invalid_settings_are_rejected() {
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
    fn reload_applies_settings_and_lists_those_needing_a_restart() {
        let running = load("state_dir = '/x'").unwrap();
        let new = "state_dir = '/y'\nallow = ['/srv']\nrestore_targets = ['/back']\n";
        let (reloaded, needs_restart) = running.reloaded(load(new).unwrap());
        assert_eq!(needs_restart, ["state_dir"]);
        assert_eq!(
            (&reloaded.state_dir, &reloaded.allow),
            (&running.state_dir, &vec!["/srv".into()])
        );
        let running = load("state_dir = '/x'\nsocket = '/run/s'").unwrap();
        let (applied, needs_restart) =
            running.reloaded(load("state_dir = '/x'\nsocket = '/run/t'\nallow = ['/srv']").unwrap());
        assert!(needs_restart.is_empty() && applied.socket == Some("/run/t".into()));
    }
}
