//! Implements `join --install-unit`, which installs the agent as a systemd service from the bundled unit files.

use holdfast_core::{Result, fault};
use holdfast_engine::{
    config::STATE_DIR,
    running::{SERVICE, UNIT_DIR},
};
use holdfast_net::durable;
use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

/// The directory for the units that the packages and the tarball install.
const PACKAGED_UNIT_DIR: &str = "/usr/lib/systemd/system";
const UNITS: [(&str, &str); 3] = [
    (
        SERVICE,
        include_str!("../../deploy/systemd/holdfast-agent.service"),
    ),
    (
        "holdfast-restore.socket",
        include_str!("../../deploy/systemd/holdfast-restore.socket"),
    ),
    (
        "holdfast-restore@.service",
        include_str!("../../deploy/systemd/holdfast-restore@.service"),
    ),
];
/// The path of the program in the unit files. They also contain `CONFIG` and `STATE_DIR`.
const PROGRAM: &str = "/usr/bin/holdfast-agent";
const CONFIG: &str = "/etc/holdfast/agent.toml";

/// The agent's systemd units, once it is known that they can be installed on this host.
#[derive(Debug)]
pub struct Units {
    program: String,
}

impl Units {
    /// Checks that the units can be installed. It runs before the join, which cannot be repeated.
    pub fn prepare(config: &Path, state_dir: &Path) -> Result<Self> {
        let refuse = |reason: &str| {
            Err(fault::invalid(format!(
                "--install-unit: {reason}; join without it, and install the units from deploy/systemd manually"
            )))
        };
        if config != Path::new(CONFIG) || state_dir != Path::new(STATE_DIR) {
            return refuse("the units require the default --config and --state-dir");
        }
        if !rustix::process::geteuid().is_root() || !sd_notify::booted().unwrap_or(false) {
            return refuse("this requires root on a host that runs systemd");
        }
        let program = env::current_exe().map_err(fault::io_at("find", Path::new(PROGRAM)))?;
        match program.to_str() {
            Some(path) if path.bytes().all(is_plain) => Ok(Self { program: path.into() }),
            _ => refuse("the path of this program contains characters that need escaping in a unit file"),
        }
    }

    /// Writes the missing units, starts the agent and enables it at boot. Returns each unit's path and whether it was
    /// written.
    pub fn install(&self) -> Result<Vec<(PathBuf, bool)>> {
        let mut units = Vec::new();
        for (name, text) in UNITS {
            let (local, packaged) = (
                Path::new(UNIT_DIR).join(name),
                Path::new(PACKAGED_UNIT_DIR).join(name),
            );
            // Prefer a packaged unit: a copy in /etc would override the units of later package versions.
            let is_packaged = self.program == PROGRAM && packaged.exists() && !local.exists();
            let path = if is_packaged { packaged } else { local };
            let is_new = !path.exists();
            if is_new {
                durable::create(&path, text.replace(PROGRAM, &self.program).as_bytes(), 0o644)?;
            }
            units.push((path, is_new));
        }
        for arguments in [&["daemon-reload"][..], &["enable", "--now", SERVICE]] {
            let output = Command::new("systemctl").args(arguments).output();
            let output = output.map_err(fault::io_at("run", Path::new("systemctl")))?;
            if !output.status.success() {
                return Err(fault::invalid(format!(
                    "this host has joined, but `systemctl {}` failed: {}",
                    arguments.join(" "),
                    String::from_utf8_lossy(&output.stderr).trim()
                )));
            }
        }
        Ok(units)
    }
}

/// Whether a byte needs no escaping in a unit file.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the setting lines of a unit, without comments.
    fn settings(name: &str) -> Vec<&'static str> {
        let unit = UNITS.iter().find(|(unit, _)| *unit == name).unwrap().1;
        unit.lines()
            .filter(|line| line.contains('=') && !line.starts_with('#'))
            .collect()
    }

    #[test]
    fn agent_unit_hides_no_files_from_backups() {
        let settings = settings(SERVICE);
        for forbidden in [
            "ProtectSystem",
            "ProtectHome",
            "ProtectKernelModules",
            "PrivateTmp",
            "PrivateDevices",
            "PrivateUsers",
            "TemporaryFileSystem",
            "RootDirectory",
            "RootImage",
            // This setting forbids `openat2`.
            "RestrictSUIDSGID",
            "DynamicUser",
        ] {
            let found = settings
                .iter()
                .find(|line| line.split('=').next() == Some(forbidden));
            assert_eq!(found, None);
        }
        assert!(settings.contains(&"ReadOnlyPaths=/"));
    }

    #[test]
    fn units_agree_with_each_other_and_with_the_join_paths() {
        let agent = settings(SERVICE);
        let run = agent.iter().find(|line| line.starts_with("ExecStart=")).unwrap();
        let socket = run.split_once("--restore-service ").unwrap().1;
        assert!(settings("holdfast-restore.socket").contains(&&*format!("ListenStream={socket}")));
        assert!(
            agent
                .iter()
                .any(|line| line.starts_with("Wants=") && line.contains("holdfast-restore.socket"))
        );
        let state = STATE_DIR.strip_prefix("/var/lib/").unwrap();
        assert!(agent.contains(&&*format!("StateDirectory={state}")));
        for name in [SERVICE, "holdfast-restore@.service"] {
            let run = settings(name)
                .into_iter()
                .find(|line| line.starts_with("ExecStart="))
                .unwrap();
            assert!(
                run.starts_with(&format!("ExecStart={PROGRAM} ")) && run.contains(CONFIG),
                "{run}"
            );
        }
    }

    #[test]
    fn non_default_paths_are_rejected() {
        let error = Units::prepare(Path::new("/srv/agent.toml"), Path::new(STATE_DIR)).unwrap_err();
        assert!(error.to_string().contains("--config"), "{error}");
    }
}
