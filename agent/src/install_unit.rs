//! `join --install-unit`: the agent of this host as a service of systemd, with the units that are shipped.

use crate::error::{AgentError, Result};
use holdfast_net::durable;
use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

/// Units of the administrator; those of packages lie elsewhere.
const UNIT_DIR: &str = "/etc/systemd/system";
/// Units that the packages and the tarball install.
const PACKAGED_UNIT_DIR: &str = "/usr/lib/systemd/system";
const SERVICE: &str = "holdfast-agent.service";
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
/// Where the units expect the program, and what else they name.
const PROGRAM: &str = "/usr/bin/holdfast-agent";
const CONFIG: &str = "/etc/holdfast/agent.toml";
pub(crate) const STATE_DIR: &str = "/var/lib/holdfast-agent";

/// Units that can be installed here.
#[derive(Debug)]
pub struct Units {
    program: String,
}

impl Units {
    /// Looks whether they can be, before anything is done that cannot be done twice.
    ///
    /// # Errors
    /// `Invalid` with what to do instead.
    pub fn prepare(config: &Path, state_dir: &Path) -> Result<Self> {
        let refused = |why: &str| {
            Err(AgentError::Invalid(format!(
                "--install-unit: {why}; join without it, and install the units from deploy/systemd manually"
            )))
        };
        if config != Path::new(CONFIG) || state_dir != Path::new(STATE_DIR) {
            return refused("the units require the default --config and --state-dir");
        }
        if !rustix::process::geteuid().is_root() || !sd_notify::booted().unwrap_or(false) {
            return refused("this requires root on a host that runs systemd");
        }
        let program = env::current_exe().map_err(AgentError::io("find", Path::new(PROGRAM)))?;
        match program.to_str() {
            Some(path) if path.bytes().all(is_plain) => Ok(Self { program: path.into() }),
            _ => refused("the path of this program contains characters that need escaping in a unit file"),
        }
    }

    /// Writes those that are not there, and starts the agent now and with the host. Says of each whether it was written.
    ///
    /// # Errors
    /// When they cannot be written or started.
    pub fn install(&self) -> Result<Vec<(PathBuf, bool)>> {
        let mut units = Vec::new();
        for (name, text) in UNITS {
            let (own, packaged) = (
                Path::new(UNIT_DIR).join(name),
                Path::new(PACKAGED_UNIT_DIR).join(name),
            );
            // A copy in /etc would override the units of later package versions.
            let is_packaged = self.program == PROGRAM && packaged.exists() && !own.exists();
            let path = if is_packaged { packaged } else { own };
            let is_new = !path.exists();
            if is_new {
                durable::create(&path, text.replace(PROGRAM, &self.program).as_bytes(), 0o644)?;
            }
            units.push((path, is_new));
        }
        for arguments in [&["daemon-reload"][..], &["enable", "--now", SERVICE]] {
            let ended = Command::new("systemctl").args(arguments).output();
            let ended = ended.map_err(AgentError::io("run", Path::new("systemctl")))?;
            if !ended.status.success() {
                return Err(AgentError::Invalid(format!(
                    "this host has joined, but `systemctl {}` failed: {}",
                    arguments.join(" "),
                    String::from_utf8_lossy(&ended.stderr).trim()
                )));
            }
        }
        Ok(units)
    }
}

/// What systemd takes as it is.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The settings of a unit, without comments.
    fn settings(name: &str) -> Vec<&'static str> {
        let unit = UNITS.iter().find(|(unit, _)| *unit == name).unwrap().1;
        unit.lines()
            .filter(|line| line.contains('=') && !line.starts_with('#'))
            .collect()
    }

    #[test]
    fn the_agents_unit_hides_nothing_that_is_backed_up() {
        let settings = settings(SERVICE);
        for hides in [
            "ProtectSystem",
            "ProtectHome",
            "ProtectKernelModules",
            "PrivateTmp",
            "PrivateDevices",
            "PrivateUsers",
            "TemporaryFileSystem",
            "RootDirectory",
            "RootImage",
            // It forbids openat2.
            "RestrictSUIDSGID",
            "DynamicUser",
        ] {
            let found = settings.iter().find(|line| line.split('=').next() == Some(hides));
            assert_eq!(found, None);
        }
        assert!(settings.contains(&"ReadOnlyPaths=/"));
    }

    #[test]
    fn units_name_each_other_and_the_files_of_join() {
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
    fn only_the_usual_places_are_installed() {
        let error = Units::prepare(Path::new("/srv/agent.toml"), Path::new(STATE_DIR)).unwrap_err();
        assert!(error.to_string().contains("--config"), "{error}");
    }
}
