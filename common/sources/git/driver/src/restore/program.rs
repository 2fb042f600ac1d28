//! Runs the `git` program without hooks, prompts, network access or the user's configuration.

use super::error;
use holdfast_core::ErrorKind;
use holdfast_process::{Network, RunAs, Signal, spawn_group, supervise};
use holdfast_restore::{RestoreError, Result, shown};
use rustix::fs::{MemfdFlags, memfd_create};
use std::{
    ffi::OsString,
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Long enough to fetch or check a very large repository.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
const POLL_INTERVAL: Duration = Duration::from_millis(4);
/// The largest output that is collected in memory: about 400,000 refs.
const OUTPUT_LEN_MAX: u64 = 32 << 20;
/// Maximum number of bytes of Git's messages that an error quotes.
const QUOTED_LEN_MAX: usize = 300;
/// The shell's exit statuses for a program that cannot be executed or found.
const NOT_EXECUTED: [i32; 2] = [126, 127];
/// These settings override the repository's own.
const FIXED_CONFIG: [(&str, &str); 7] = [
    ("core.hooksPath", "/dev/null"),
    ("core.fsmonitor", ""),
    ("core.fsync", "all"),
    ("core.commitGraph", "false"),
    ("core.multiPackIndex", "false"),
    ("gc.autoDetach", "false"),
    ("maintenance.autoDetach", "false"),
];

/// How to run Git in one Git directory.
#[derive(Debug)]
pub struct Git {
    dir: PathBuf,
    cancel: Arc<AtomicBool>,
    /// The account to switch to, if this process is root.
    pub account: Option<RunAs>,
    /// The umask for new files.
    pub umask: u32,
    /// The time limit for each command.
    pub timeout: Duration,
    /// Additional settings. They are passed in the environment, not as arguments.
    pub config: Vec<(String, String)>,
    /// Additional environment variables.
    pub env: Vec<(&'static str, OsString)>,
}

impl Git {
    /// Runs as the current user, and stops when `cancel` is set.
    pub fn new(dir: &Path, cancel: &Arc<AtomicBool>) -> Self {
        Self {
            dir: dir.into(),
            cancel: Arc::clone(cancel),
            account: None,
            umask: 0o077,
            timeout: DEFAULT_TIMEOUT,
            config: Vec::new(),
            env: Vec::new(),
        }
    }

    /// Runs a command and returns its standard output.
    pub fn run(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        self.run_with(arguments, None, None)
    }

    /// As [`Self::run`], for one line of output.
    pub(super) fn line(&self, arguments: &[&str]) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.run(arguments)?).trim_end().into())
    }

    /// As [`Self::run`], with files as standard input and output.
    pub(super) fn run_with(
        &self,
        arguments: &[&str],
        input: Option<File>,
        output: Option<&File>,
    ) -> Result<Vec<u8>> {
        let name = format!("git {}", arguments.first().unwrap_or(&""));
        let failed = |source| RestoreError::io("run", name.clone(), source);
        let (stdout, stderr) = (
            memory_file(b"").map_err(failed)?,
            memory_file(b"").map_err(failed)?,
        );
        let mut command = self.command();
        command
            .args(arguments)
            .stdin(input.map_or_else(Stdio::null, Stdio::from))
            .stdout(output.unwrap_or(&stdout).try_clone().map_err(failed)?)
            .stderr(stderr.try_clone().map_err(failed)?);
        let child = spawn_group(&mut command).map_err(failed)?;
        let status = self.wait(&name, child, [&stdout, &stderr])?;
        let printed = contents(&stdout).map_err(failed)?;
        let kind = match status.code() {
            Some(0) => return Ok(printed),
            Some(code) if NOT_EXECUTED.contains(&code) => {
                return Err(error(
                    ErrorKind::Unsupported,
                    "cannot run the program git; install Git 2.31 or later",
                ));
            }
            Some(_) => ErrorKind::Findings,
            None => ErrorKind::Io,
        };
        let messages = quote(&contents(&stderr).map_err(failed)?, &printed);
        Err(error(kind, format!("{name} failed with {status}: {messages}")))
    }

    fn command(&self) -> Command {
        // Git is started through a shell in order to set its umask.
        let shell = Path::new("/bin/sh");
        let mut command = (self.account).map_or_else(
            || Command::new(shell),
            |account| account.command(shell, Network::Shared),
        );
        command
            .args([
                "-c",
                r#"umask "$0" && exec git "$@""#,
                &format!("{:03o}", self.umask),
            ])
            .current_dir(&self.dir)
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .envs([
                ("GIT_DIR", "."),
                ("HOME", "/nonexistent"),
                ("GIT_CONFIG_NOSYSTEM", "1"),
                ("GIT_TERMINAL_PROMPT", "0"),
                ("GIT_NO_REPLACE_OBJECTS", "1"),
                // Before Git 2.34, a ref whose object is missing is otherwise not listed.
                ("GIT_REF_PARANOIA", "1"),
                ("GIT_ALLOW_PROTOCOL", "none"),
                ("LC_ALL", "C"),
            ])
            .envs(self.env.iter().cloned());
        let added = self
            .config
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        for (index, (key, value)) in FIXED_CONFIG.into_iter().chain(added).enumerate() {
            command
                .env(format!("GIT_CONFIG_KEY_{index}"), key)
                .env(format!("GIT_CONFIG_VALUE_{index}"), value)
                .env("GIT_CONFIG_COUNT", (index + 1).to_string());
        }
        command
    }

    /// Waits for Git to exit. On cancellation, a timeout or too much output, stops it with SIGTERM, so that it removes
    /// its lock files.
    fn wait(&self, name: &str, child: Child, outputs: [&File; 2]) -> Result<ExitStatus> {
        let started = Instant::now();
        let too_large = || {
            let mut sizes = outputs.iter().filter_map(|file| file.metadata().ok());
            sizes.any(|metadata| metadata.len() > OUTPUT_LEN_MAX).then(|| {
                let message = format!("{name} printed more than {} MiB", OUTPUT_LEN_MAX >> 20);
                error(ErrorKind::TooLarge, message)
            })
        };
        let watch = || {
            if let Some(reason) = too_large() {
                Some(reason)
            } else if self.cancel.load(Ordering::Relaxed) {
                Some(RestoreError::Interrupted)
            } else if started.elapsed() > self.timeout {
                let message = format!("{name} timed out after {} s", self.timeout.as_secs());
                Some(error(ErrorKind::Timeout, message))
            } else {
                None
            }
        };
        let (status, reason) = supervise(child, Signal::TERM, POLL_INTERVAL, watch)
            .map_err(|cause| error(ErrorKind::Io, format!("wait for {name}: {cause}")))?;
        reason.or_else(too_large).map_or(Ok(status), Err)
    }
}

/// A temporary file in memory. Unlike a pipe, it needs no thread to drain it.
pub(super) fn memory_file(content: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("git", MemfdFlags::CLOEXEC)?);
    file.write_all(content)?;
    io::Seek::rewind(&mut file)?;
    Ok(file)
}

fn contents(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.metadata()?.len().min(OUTPUT_LEN_MAX) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Joins Git's first messages into one line for an error. Includes standard output, where `git fsck` reports missing
/// objects.
fn quote(stderr: &[u8], stdout: &[u8]) -> String {
    let lines = [stderr, stdout]
        .into_iter()
        .flat_map(|text| text.split(|byte| *byte == b'\n'));
    let mut quoted = Vec::new();
    for line in lines.map(<[u8]>::trim_ascii) {
        if quoted.len() >= QUOTED_LEN_MAX {
            break;
        }
        if !(line.is_empty() || line.starts_with(b"notice") || line.starts_with(b"warning")) {
            quoted.extend_from_slice(if quoted.is_empty() { b"" } else { b"; " });
            quoted.extend(line.iter().take(QUOTED_LEN_MAX));
        }
    }
    shown(&quoted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::HasKind as _;

    #[test]
    fn commands_are_stopped_and_failures_are_classified() {
        let (dir, cancel) = (tempfile::tempdir().unwrap(), Arc::default());
        let mut git = Git::new(dir.path(), &cancel);
        git.run(&["init", "--bare", "--quiet"]).unwrap();
        assert_eq!(
            git.run(&["show-ref", "--verify", "refs/x"]).unwrap_err().kind(),
            ErrorKind::Findings
        );
        git.config.push(("alias.hang".into(), "!sleep 600".into()));
        git.config.push(("alias.flood".into(), "!yes".into()));
        assert_eq!(git.run(&["flood"]).unwrap_err().kind(), ErrorKind::TooLarge);
        git.env.push(("PATH", "/nonexistent".into()));
        assert_eq!(git.run(&["version"]).unwrap_err().kind(), ErrorKind::Unsupported);
        git.env.clear();
        git.timeout = Duration::ZERO;
        assert_eq!(git.run(&["hang"]).unwrap_err().kind(), ErrorKind::Timeout);
        cancel.store(true, Ordering::Relaxed);
        assert_eq!(git.run(&["hang"]).unwrap_err().kind(), ErrorKind::Interrupted);
    }
}
