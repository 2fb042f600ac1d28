//! The section `[volumes.NAME]` of `agent.toml`.

use holdfast_core::SourceRef;
use holdfast_engine::config::{Table, commands::Interval};
use holdfast_volumes_spec::is_name;
use serde::{Deserialize, Serialize};
use std::{fmt, path::PathBuf, time::Duration};

pub(crate) static SECTIONS: Table<VolumesConfig> =
    Table::new(holdfast_volumes_spec::KIND, VolumesConfig::check);

const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);
const STEP_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// A container engine, the volumes that may be backed up or restored there, and what happens to their containers.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumesConfig {
    /// The engine's Unix socket.
    pub socket: PathBuf,
    /// Selects volumes by name.
    #[serde(default)]
    pub names: Vec<String>,
    /// Selects the volumes that have one of these labels, each as `KEY` or `KEY=VALUE`.
    #[serde(default)]
    pub labels: Vec<String>,
    /// Selects the volumes of Compose projects.
    #[serde(default)]
    pub projects: Vec<String>,
    /// The names of volumes to skip, and the mounts that need no backup, each as `/HOST/PATH` or `CONTAINER:/PATH`.
    #[serde(default)]
    pub except: Vec<String>,
    /// The volumes that are still worth a backup when their last container has been removed.
    #[serde(default)]
    pub may_be_unused: Vec<String>,
    /// Whether the backups that `on_change` starts may pause the containers.
    #[serde(default)]
    pub pause_on_change: bool,
    /// What happens to the containers that can write to the volumes while these are read.
    pub quiesce: Option<Quiesce>,
    /// Commands that run in containers before and after the volumes are read.
    #[serde(default)]
    pub exec: Vec<ExecConfig>,
    /// The limit for each command, and for stopping or starting a container.
    pub timeout: Option<Interval>,
    /// The limit for the time during which containers are suspended.
    pub backup_timeout: Option<Interval>,
    /// The volumes that restores may create or replace. A final `*` matches any text.
    #[serde(default)]
    pub restore_into: Vec<String>,
    /// The sources whose snapshots may be restored. Defaults to all sources of this agent.
    pub restore_from: Option<Vec<SourceRef>>,
}

/// How containers are kept from writing during a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Quiesce {
    /// Freeze their processes.
    Pause,
    /// Shut them down, and start them again.
    Stop,
}

impl Quiesce {
    /// The value in `agent.toml`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Stop => "stop",
        }
    }
}

/// The commands for one container.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecConfig {
    /// The container's name.
    pub container: String,
    /// Runs before the volumes are read. If it fails, the backup fails.
    pub pre: Option<Arguments>,
    /// Runs afterwards, whatever the result.
    pub post: Option<Arguments>,
    /// The user in the container. Defaults to the container's own.
    pub user: Option<String>,
}

/// A program in a container, and its arguments. `Debug` hides them, because they may contain a password.
#[derive(Clone, Serialize, Deserialize)]
pub struct Arguments(pub Vec<String>);

impl fmt::Debug for Arguments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Arguments").finish_non_exhaustive()
    }
}

impl VolumesConfig {
    pub fn check(&self) -> Result<(), String> {
        if !self.socket.is_absolute() {
            return Err(
                "`socket` must be the absolute path of a Unix socket, such as \"/run/docker.sock\"".into(),
            );
        }
        let containers = self.exec.iter().map(|exec| &exec.container);
        let mut names = self
            .names
            .iter()
            .chain(self.except.iter().filter(|item| !is_mount(item)))
            .chain(&self.may_be_unused)
            .chain(&self.projects)
            .chain(containers);
        if let Some(name) = names.find(|name| !is_name(name)) {
            return Err(format!(
                "{name:?} is not a valid name; only `restore_into` accepts patterns"
            ));
        }
        if self
            .labels
            .iter()
            .any(|label| label.is_empty() || label.starts_with('='))
        {
            return Err("each of `labels` must be KEY or KEY=VALUE".into());
        }
        let is_pattern = |text: &str| text == "*" || is_name(text.strip_suffix('*').unwrap_or(text));
        if let Some(pattern) = self.restore_into.iter().find(|pattern| !is_pattern(pattern)) {
            return Err(format!(
                "`restore_into`: {pattern:?} is neither a name nor a prefix followed by *"
            ));
        }
        for exec in &self.exec {
            let commands: Vec<_> = exec.pre.iter().chain(&exec.post).collect();
            if commands.is_empty() || commands.iter().any(|command| command.0.is_empty()) {
                return Err(format!(
                    "`exec` for {}: set `pre`, `post` or both to a program and its arguments",
                    exec.container
                ));
            }
        }
        Ok(())
    }

    /// Whether a backup pauses or stops containers, or runs commands in them.
    pub fn suspends(&self) -> bool {
        self.quiesce.is_some() || !self.exec.is_empty()
    }

    /// Fails if a backup after every change would disturb the containers more than the host has allowed. A stop or a
    /// command can also write to the volumes, so that each backup would start the next.
    pub fn check_on_change(&self) -> Result<(), String> {
        let (effect, remedy) = match self.quiesce {
            _ if !self.exec.is_empty() => (
                "run commands in",
                "move these volumes to a section without `exec`",
            ),
            Some(Quiesce::Stop) => ("stop", "move these volumes to a section without `quiesce`"),
            Some(Quiesce::Pause) if !self.pause_on_change => (
                "pause",
                "remove `quiesce` from agent.toml, or accept this with `pause_on_change = true`",
            ),
            Some(Quiesce::Pause) | None => return Ok(()),
        };
        Err(format!(
            "backups on change would {effect} the containers up to once a minute; {remedy}"
        ))
    }

    /// Whether a backup keeps a container's files consistent. A `pre` command is trusted to do so.
    pub fn prepares(&self, container: &str) -> bool {
        self.quiesce.is_some()
            || self
                .exec
                .iter()
                .any(|exec| exec.container == container && exec.pre.is_some())
    }

    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(STEP_TIMEOUT, |Interval(timeout)| timeout)
    }

    pub fn backup_timeout(&self) -> Duration {
        self.backup_timeout
            .map_or(BACKUP_TIMEOUT, |Interval(timeout)| timeout)
    }

    pub fn allows_restore_into(&self, volume: &str) -> bool {
        self.restore_into
            .iter()
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => volume.starts_with(prefix),
                None => volume == pattern,
            })
    }
}

/// Whether an item of `except` has the form `/HOST/PATH` or `CONTAINER:/PATH`.
fn is_mount(item: &str) -> bool {
    item.starts_with('/')
        || item
            .split_once(":/")
            .is_some_and(|(container, _)| is_name(container))
}
