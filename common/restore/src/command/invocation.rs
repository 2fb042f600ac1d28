//! Describes an external command: its arguments, user and environment.

use crate::scratch_processes::{MARK_VARIABLE, Mark};
use holdfast_core::{Accounts, ErrorKind, Fault, fault};
use holdfast_process::{Network, RunAs};
use rustix::thread::CapabilitySet;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fmt,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// Runs scripts. Without `pipefail`, `dump | gzip` would succeed although `dump` failed.
/// Without `inherit_errexit`, so would `x=$(dump; echo done)`.
const SHELL: [&str; 7] = ["/bin/bash", "-e", "-o", "pipefail", "-O", "inherit_errexit", "-c"];
/// The variables that an isolated command inherits.
const INHERITED: [&str; 4] = ["PATH", "LANG", "LC_ALL", "TZ"];
/// The longest file in `env_files`. Linux limits a variable to 128 KiB.
const ENV_FILE_MAX: usize = 64 << 10;

/// A program with its arguments. It is written as a list, or as a string that bash interprets.
#[derive(Clone, Deserialize)]
#[serde(try_from = "CommandText")]
pub struct CommandLine {
    program: PathBuf,
    arguments: Vec<String>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a command: a string, or a list of strings")]
enum CommandText {
    Script(String),
    List(Vec<String>),
}

impl CommandLine {
    /// A bash script.
    pub fn script(script: &str) -> Result<Self, &'static str> {
        if script.trim().is_empty() {
            return Err("the command is empty");
        }
        let words = SHELL.into_iter().chain([script]).map(String::from);
        CommandText::List(words.collect()).try_into()
    }
}

impl TryFrom<CommandText> for CommandLine {
    type Error = &'static str;

    fn try_from(text: CommandText) -> Result<Self, Self::Error> {
        let words = match text {
            CommandText::Script(script) => return Self::script(&script),
            CommandText::List(words) => words,
        };
        match words.split_first() {
            _ if words.iter().any(|word| word.contains('\0')) => Err("the command contains a NUL character"),
            Some((program, arguments)) if program.starts_with('/') => Ok(Self {
                program: program.into(),
                arguments: arguments.to_vec(),
            }),
            _ => Err("the list must start with the absolute path of a program"),
        }
    }
}

impl fmt::Debug for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandLine").finish_non_exhaustive()
    }
}

/// Environment variables. `Debug` shows only their names.
#[derive(Clone, Default, Deserialize)]
pub struct Environment(pub BTreeMap<String, String>);

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// How a service runs a command: with a clean environment, and with messages that are kept in a file on this host.
#[derive(Debug, Clone)]
pub struct Isolation {
    /// The user's name; `None` keeps the user of this process.
    pub user: Option<String>,
    /// Variables to set.
    pub env: Environment,
    /// Variables whose values are read from files.
    pub env_files: BTreeMap<String, PathBuf>,
    /// The private file that receives the end of the command's messages.
    pub messages_file: PathBuf,
}

/// One run of a command.
#[derive(Debug, Clone)]
pub struct Invocation {
    /// Names the command in errors and reports, for example "the pre-hook of db1/shop".
    pub label: String,
    /// What to run.
    pub line: CommandLine,
    /// `None` keeps the working directory of this process.
    pub working_dir: Option<PathBuf>,
    /// The command is terminated after this time.
    pub timeout: Option<Duration>,
    /// With `None`, the command inherits the environment and standard error of this process.
    pub isolation: Option<Isolation>,
}

impl Invocation {
    /// Checks that the command could be started, without starting it.
    pub fn check(&self) -> Result<(), Fault> {
        let program = &self.line.program;
        let metadata = program.metadata();
        if !metadata.is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0) {
            let reason = format!("{} is not an executable file", program.display());
            return Err(self.cannot_start(ErrorKind::NotFound, reason));
        }
        self.command().map(drop)
    }

    /// Makes the command and all its descendants carry a mark, by which they can be found later. A shell wrapper stores
    /// the mark's number in a resource limit (`ulimit -x`) and in an environment variable, which child processes
    /// inherit.
    pub fn mark(&mut self, Mark(number): Mark) {
        let script = format!("ulimit -S -x {number}; export {MARK_VARIABLE}={number}; exec \"$0\" \"$@\"");
        let program = std::mem::replace(&mut self.line.program, SHELL[0].into());
        let wrapper = ["-c".into(), script, program.display().to_string()];
        self.line.arguments.splice(..0, wrapper);
    }

    /// The user to switch to, if it differs from the user of this process.
    pub fn user(&self) -> Result<Option<RunAs>, Fault> {
        let Some(name) = self
            .isolation
            .as_ref()
            .and_then(|isolation| isolation.user.as_ref())
        else {
            return Ok(None);
        };
        let users = Accounts::read(Accounts::USERS).unwrap_or_default();
        let user = users.number(name.as_bytes()).and_then(|uid| {
            // The lookup uses only the UID; the GID is a placeholder.
            let gid = RunAs { uid, gid: 0 }.login_group()?;
            Some(RunAs { uid, gid })
        });
        let user = user.ok_or_else(|| {
            self.cannot_start(ErrorKind::NotFound, format!("/etc/passwd has no user {name:?}"))
        })?;
        let current_uid = rustix::process::geteuid();
        if user.uid == current_uid.as_raw() {
            return Ok(None);
        }
        // Without CAP_KILL, the command could be started but not cancelled.
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::KILL;
        let is_capable = rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed));
        if !(current_uid.is_root() && is_capable) {
            let reason = "`user` requires an agent that runs as root with CAP_SETUID, CAP_SETGID and CAP_KILL; \
                          add them to CapabilityBoundingSet with `systemctl edit holdfast-agent`";
            return Err(self.cannot_start(ErrorKind::Denied, reason));
        }
        Ok(Some(user))
    }

    pub(super) fn command(&self) -> Result<Command, Fault> {
        let user = self.user()?;
        let program: &Path = &self.line.program;
        let mut command = user.map_or_else(
            || Command::new(program),
            |user| user.command(program, Network::Shared),
        );
        command.args(&self.line.arguments);
        if let Some(dir) = &self.working_dir {
            command.current_dir(dir);
        }
        for name in holdfast_core::OWN_ENVIRONMENT {
            command.env_remove(name);
        }
        let Some(isolation) = &self.isolation else {
            return Ok(command);
        };
        let inherited = INHERITED.map(|name| Some((name, std::env::var_os(name)?)));
        command.env_clear().envs(inherited.into_iter().flatten());
        let account = user.unwrap_or(RunAs {
            uid: rustix::process::geteuid().as_raw(),
            gid: 0,
        });
        if let Some((name, home)) = account.name_and_home() {
            command.env("USER", &name).env("LOGNAME", name).env("HOME", home);
        }
        command.envs(&isolation.env.0);
        for (name, path) in &isolation.env_files {
            let value = holdfast_net::durable::read_text(path, ENV_FILE_MAX).map_err(|error| {
                self.cannot_start(ErrorKind::Invalid, format!("env_files.{name}: {error}"))
            })?;
            command.env(name, value.trim_end_matches(['\r', '\n']));
        }
        Ok(command)
    }

    pub(super) fn cannot_start(&self, kind: ErrorKind, reason: impl fmt::Display) -> Fault {
        fault::external(kind, format!("cannot start {}: {reason}", self.label))
    }
}
