//! The sections `[command.NAME]` and `[hooks.NAME]` of `agent.toml`.

use holdfast_core::{Name, Size, SourceRef};
use holdfast_restore::command::{CommandLine, Environment, Invocation, Isolation};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

/// The directory below `state_dir` for the messages of commands and for pending post-hooks.
pub(crate) const STATE_SUBDIR: &str = "commands";
/// Maximum length of the `last_line` setting, and of the last output line that is compared with it.
pub const LAST_LINE_MAX: usize = 4096;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const HOOK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// `NAME_MAX` of Linux file systems.
const FILE_NAME_MAX: usize = 255;

/// A positive duration such as `90s` or `2h`.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub struct Interval(pub Duration);

impl TryFrom<String> for Interval {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let millis = holdfast_policy::millis(&text).filter(|millis| *millis > 0);
        millis
            .map(|millis| Self(Duration::from_millis(millis)))
            .ok_or("expected a duration such as \"90s\" or \"2h\"")
    }
}

/// The commands of the source with the same name.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommandConfig {
    /// Writes the data to standard output.
    pub backup: Option<CommandLine>,
    /// Reads the data from standard input.
    pub restore: Option<CommandLine>,
    /// Reads the data from standard input in a test restore.
    pub test: Option<CommandLine>,
    /// The sources whose snapshots `restore` and `test` may receive. Defaults to this agent's source of that name.
    pub restore_from: Option<Vec<SourceRef>>,
    /// The name of the file in the snapshot. Defaults to the section's name.
    pub file: Option<String>,
    /// Smaller output fails the backup. Defaults to one byte.
    pub min_size: Option<Size>,
    /// Larger output fails the backup.
    pub max_size: Option<Size>,
    /// The last line of the output must start with this text.
    pub last_line: Option<String>,
    timeout: Option<Interval>,
    user: Option<String>,
    #[serde(default)]
    env: Environment,
    #[serde(default)]
    env_files: BTreeMap<String, PathBuf>,
}

impl CommandConfig {
    pub fn check(&self) -> Result<(), String> {
        if self.backup.is_none() && self.restore.is_none() && self.test.is_none() {
            return Err("set at least one of `backup`, `restore` and `test`".into());
        }
        if self.file.as_deref().is_some_and(|file| {
            matches!(file, "" | "." | "..") || file.len() > FILE_NAME_MAX || file.contains(['/', '\0'])
        }) {
            return Err("`file` must be a file name without a directory".into());
        }
        if self.last_line.as_deref().is_some_and(|line| {
            line.is_empty() || line.len() >= LAST_LINE_MAX || line.contains('\n') || line.trim_end() != line
        }) {
            return Err("`last_line` must be one line of text without trailing spaces".into());
        }
        if self.max_size.is_some_and(|Size(max)| max < self.min_bytes()) {
            return Err("`max_size` is less than `min_size`".into());
        }
        check_environment(&self.env, &self.env_files)
    }

    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(COMMAND_TIMEOUT, |Interval(timeout)| timeout)
    }

    pub fn min_bytes(&self) -> u64 {
        self.min_size.map_or(1, |Size(bytes)| bytes)
    }

    /// Builds the invocation of `line`, whose key in the section is `step`.
    pub fn invocation(&self, state_dir: &Path, name: &Name, step: &str, line: &CommandLine) -> Invocation {
        Invocation {
            label: format!("the {step} command of [command.{name}]"),
            line: line.clone(),
            working_dir: Some("/".into()),
            timeout: Some(self.timeout()),
            isolation: Some(Isolation {
                user: self.user.clone(),
                env: self.env.clone(),
                env_files: self.env_files.clone(),
                messages_file: messages_file(state_dir, name.as_str(), step),
            }),
        }
    }
}

/// Commands that run before and after each backup of a source of any kind.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HooksConfig {
    /// Runs before the backup. If it fails, the backup fails.
    pub pre: Option<CommandLine>,
    /// Runs after the backup, whatever its result.
    pub post: Option<CommandLine>,
    /// Maps directories to the file system snapshots of them that `pre` creates. The source is read from these.
    #[serde(default)]
    pub read_from: BTreeMap<PathBuf, PathBuf>,
    backup_timeout: Option<Interval>,
    timeout: Option<Interval>,
    user: Option<String>,
    #[serde(default)]
    env: Environment,
    #[serde(default)]
    env_files: BTreeMap<String, PathBuf>,
}

impl HooksConfig {
    /// Validates the section, whose name is `key`.
    pub fn check(&self, key: &str) -> Result<(), String> {
        if key.parse::<Name>().is_err() && key.parse::<SourceRef>().is_err() {
            return Err("the section must be named after a source: NAME or \"AGENT/NAME\"".into());
        }
        if self.pre.is_none() && self.post.is_none() {
            return Err("set `pre`, `post` or both".into());
        }
        if self.pre.is_none() && !self.read_from.is_empty() {
            return Err("`read_from` needs a `pre` command that creates the snapshot".into());
        }
        if !self
            .read_from
            .iter()
            .all(|(dir, snapshot)| dir.is_absolute() && snapshot.is_absolute())
        {
            return Err("`read_from` must contain absolute paths".into());
        }
        check_environment(&self.env, &self.env_files)
    }

    /// The timeout of each hook. It also limits how long a backup between the hooks waits for the controllers.
    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(HOOK_TIMEOUT, |Interval(timeout)| timeout)
    }

    /// The time limit for the backup between the hooks. `command` is the source's `[command.NAME]` section, if any; a
    /// longer timeout there raises the default.
    pub fn backup_timeout(&self, command: Option<&CommandConfig>) -> Duration {
        let default = COMMAND_TIMEOUT.max(command.map_or(Duration::ZERO, CommandConfig::timeout));
        self.backup_timeout.map_or(default, |Interval(timeout)| timeout)
    }

    /// Whether `backup_timeout` is enforced, so that the post-hook runs in time. Without a pre-hook, it is enforced
    /// only if it is set explicitly.
    pub(crate) fn limits_backup(&self) -> bool {
        self.post.is_some() && (self.pre.is_some() || self.backup_timeout.is_some())
    }

    /// Builds the invocation of a hook. `local_name` is the source's name in `state_dir`, and `step` is `pre` or
    /// `post`.
    pub fn invocation(
        &self,
        state_dir: &Path,
        local_name: &str,
        step: &str,
        line: &CommandLine,
        variables: &[(&str, String)],
    ) -> Invocation {
        let mut env = self.env.clone();
        env.0.extend(
            variables
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.clone())),
        );
        Invocation {
            label: format!("the {step}-hook"),
            line: line.clone(),
            working_dir: Some("/".into()),
            timeout: Some(self.timeout()),
            isolation: Some(Isolation {
                user: self.user.clone(),
                env,
                env_files: self.env_files.clone(),
                messages_file: messages_file(state_dir, local_name, step),
            }),
        }
    }
}

fn messages_file(state_dir: &Path, name: &str, step: &str) -> PathBuf {
    state_dir.join(STATE_SUBDIR).join(format!("{name}.{step}.stderr"))
}

pub(crate) fn check_environment(env: &Environment, files: &BTreeMap<String, PathBuf>) -> Result<(), String> {
    let is_name = |name: &String| !name.is_empty() && !name.contains(['=', '\0']);
    if !env.0.keys().chain(files.keys()).all(is_name) || env.0.values().any(|value| value.contains('\0')) {
        return Err("`env` or `env_files` contains an invalid variable".into());
    }
    match files.iter().find(|(_, path)| !path.is_absolute()) {
        Some((name, _)) => Err(format!("env_files.{name} is not an absolute path")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    fn load(sections: &str) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("state_dir = '/x'\n{sections}")).unwrap();
        Config::load(file.path(), &[]).map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_sections_are_rejected_without_revealing_secrets() {
        let valid = load(
            "[command.a]\nbackup = 'dump -pSECRET'\nenv = { A = 'SECRET' }\n[hooks.'b/c']\npre = ['/p']",
        );
        assert!(!format!("{:?}", valid.unwrap()).contains("SECRET"));
        for (sections, reason) in [
            ("[command.a]", "at least one"),
            ("[command.a]\nbackup = ' '", "empty"),
            ("[command.a]\nbackup = []", "absolute"),
            ("[command.a]\nbackup = ['dump', 'SECRET']", "absolute"),
            ("[command.a]\nbackup = 7", "list of strings"),
            ("[command.a]\nbackup = 'x'\ntimeout = '0s'", "duration"),
            ("[command.a]\nbackup = 'x'\nfile = '../x'", "file name"),
            ("[command.a]\nbackup = 'x'\nlast_line = ''", "last_line"),
            (
                "[command.a]\nbackup = 'x'\nmin_size = 2\nmax_size = 1",
                "less than",
            ),
            ("[command.a]\nbackup = 'x'\nenv = 'A=SECRET'", "env"),
            ("[command.a]\nbackup = 'x'\nenv = { 'A=SECRET' = '' }", "variable"),
            (
                "[command.a]\nbackup = 'x'\nenv_files = { A = 'SECRET' }",
                "absolute",
            ),
            ("[hooks.a]", "`pre`"),
            (
                "[hooks.a]\npost = 'x'\nread_from = { '/a' = '/b' }",
                "creates the snapshot",
            ),
            ("[hooks.a]\npre = 'x'\nread_from = { '/a' = 'b' }", "absolute"),
            ("[hooks.A]\npre = 'x'", "named after a source"),
        ] {
            let error = load(sections).unwrap_err();
            assert!(error.contains(reason) && !error.contains("SECRET"), "{error}");
        }
    }
}
