//! Lets a command find the running agent, reload it, and see which configuration is in effect.

use crate::{
    config::{Config, drop_in::fingerprint},
    state::Layout,
};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_net::{durable, retry::Backoff};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

/// The directory for the administrator's units. Packaged units are in another one.
pub const UNIT_DIR: &str = "/etc/systemd/system";
/// The agent's systemd unit.
pub const SERVICE: &str = "holdfast-agent.service";
const FILE: &str = "running.json";
const FILE_MAX: usize = 16 << 10;
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The bit of `CAP_DAC_OVERRIDE` in a capability set.
const DAC_OVERRIDE: u64 = 1 << 1;

/// What the agent publishes in its state directory after its start and after each reload.
#[derive(Serialize, Deserialize)]
pub struct RunningAgent {
    pub pid: u32,
    /// The path of its configuration file.
    pub config: PathBuf,
    fingerprint: String,
}

impl RunningAgent {
    /// Publishes that this process uses `config`. A failure is only logged, so that the agent starts on a full disk.
    pub fn announce(path: &Path, config: &Config) {
        let this = Self {
            pid: std::process::id(),
            config: std::path::absolute(path).unwrap_or_default(),
            fingerprint: fingerprint(config),
        };
        let bytes = serde_json::to_vec(&this).unwrap_or_default();
        if let Err(error) = durable::write(&config.state_dir.join(FILE), &bytes, durable::PRIVATE_FILE) {
            tracing::warn!(%error, "`holdfast-agent protect` will not find this agent until it is reloaded");
        }
    }

    /// Finds the agent that runs on a state directory.
    pub fn find(state_dir: &Path) -> Option<Self> {
        let this: Self =
            serde_json::from_slice(&durable::read(&state_dir.join(FILE), FILE_MAX).ok()?).ok()?;
        // The file outlives the agent, and another process may have its PID by now.
        let lock = Layout(state_dir).lock().canonicalize().ok()?;
        let mut open_files = fs::read_dir(format!("/proc/{}/fd", this.pid)).ok()?.flatten();
        open_files
            .any(|file| fs::read_link(file.path()).is_ok_and(|path| path == lock))
            .then_some(this)
    }

    /// Whether the agent has loaded the drop-in settings of `config`.
    pub fn uses(&self, config: &Config) -> bool {
        self.fingerprint == fingerprint(config)
    }

    /// Reloads the agent if it is running and does not use `config` yet, and waits until it does.
    pub async fn reload(config: &Config) -> Result<()> {
        let (mut backoff, mut signalled) = (Backoff::within(RELOAD_TIMEOUT), None);
        while let Some(agent) = Self::find(&config.state_dir).filter(|agent| !agent.uses(config)) {
            if signalled.replace(agent.pid) != Some(agent.pid)
                && let Some(pid) = i32::try_from(agent.pid).ok().and_then(Pid::from_raw)
            {
                kill_process(pid, Signal::HUP).map_err(fault::io_at("reload", &agent.config))?;
            }
            if !backoff.pause().await {
                let fault = Fault::new(
                    ErrorKind::Timeout,
                    "the agent has not loaded the new configuration",
                );
                return Err(fault.with_hint("check its log, restart it, and repeat this command"));
            }
        }
        Ok(())
    }

    /// Whether the agent may connect to a Unix socket. In its systemd unit, permissions also apply to root.
    pub fn may_connect(&self, socket: &Path) -> bool {
        let (Ok(socket), Ok(status)) = (
            fs::metadata(socket),
            fs::read_to_string(format!("/proc/{}/status", self.pid)),
        ) else {
            return false;
        };
        let field = |name: &str| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap_or_default()
                .trim()
        };
        let lists = |name: &str, id: u32| field(name).split_whitespace().any(|word| word.parse() == Ok(id));
        let write_bit = if lists("Uid:", socket.uid()) {
            0o200
        } else if lists("Gid:", socket.gid()) || lists("Groups:", socket.gid()) {
            0o020
        } else {
            0o002
        };
        socket.mode() & write_bit != 0
            || u64::from_str_radix(field("CapEff:"), 16).is_ok_and(|set| set & DAC_OVERRIDE != 0)
    }

    /// Whether the agent runs in this systemd unit.
    pub fn is_in_unit(&self, unit: &str) -> bool {
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).unwrap_or_default();
        groups.lines().any(|line| line.rsplit('/').next() == Some(unit))
    }
}
