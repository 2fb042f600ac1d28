//! The consent of this host's owner to the recovery of a lost host, and the progress of that recovery.
//!
//! Only a command on this host gives the consent. It lists the data that the recovery may replace, and also covers
//! the accounts, firewall, units, crontabs and hooks in the lost host's inventory.

use holdfast_core::{Fault, Name, Result, fault};
use holdfast_inventory::Inventory;
use holdfast_net::durable;
use holdfast_policy::host_recovery::{Aspect, Decisions};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::{Component, Path, PathBuf},
};

const FILE: &str = "recovery.json";
const FILE_MAX: usize = 16 << 20;

/// What a recovery may change.
#[derive(Debug, Clone, Default, clap::Args, Serialize, Deserialize)]
pub(crate) struct Scope {
    /// File or directory that the recovery may replace. May be repeated.
    #[arg(long, value_name = "PATH", requires = "recover")]
    pub files: Vec<PathBuf>,
    /// Directory of a database or of repositories that the recovery may replace. May be repeated.
    #[arg(long, value_name = "DIR", requires = "recover")]
    pub data: Vec<PathBuf>,
    /// Service to stop during the recovery, and then to enable and start. May be repeated.
    #[arg(long = "service", value_name = "UNIT", requires = "recover")]
    pub services: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    #[default]
    Waiting,
    Restoring,
    /// The databases run on the restored data.
    Started,
}

/// What a recovery has done so far.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub stage: Stage,
    /// The directory that receives the replaced files.
    pub aside: PathBuf,
    /// The paths whose former content has been moved aside in this run.
    pub cleared: BTreeSet<PathBuf>,
    /// The snapshots of files whose restore this run has begun.
    pub begun: BTreeSet<holdfast_core::SnapshotId>,
    /// The services that were stopped, each with its working directory.
    pub stopped: BTreeMap<String, PathBuf>,
    /// The kind of each data directory that was restored for a server.
    pub servers: BTreeMap<PathBuf, String>,
    /// The inventory of the lost host, if its snapshots have one.
    pub lost: Option<Box<Inventory>>,
    pub decisions: Decisions,
    /// Whether this run has installed the inventory's units and crontabs.
    pub has_surroundings: bool,
    /// The failures of `systemd-tmpfiles` and of the firewall's units, which the start of the services reports.
    pub failures: Vec<String>,
    /// Whether the services have had their turn, so that a backup would record the complete host.
    pub allows_backups: bool,
}

/// The addresses of an SSH session on this host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Login {
    pub server: SocketAddr,
    pub client: IpAddr,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Consent {
    /// The lost host.
    pub host: Name,
    pub scope: Scope,
    pub progress: Progress,
    /// The sessions at the time of the consent. The recovery must not lock them out.
    #[serde(default)]
    pub logins: BTreeSet<Login>,
    #[serde(skip)]
    pub state_dir: PathBuf,
}

impl Consent {
    /// Validates a new consent. An unfinished recovery of the same host can continue under it, or start again.
    pub fn new(state_dir: &Path, host: Name, scope: Scope) -> Result<Self> {
        let earlier = Self::read(state_dir)?.filter(|earlier| earlier.host == host);
        let mut progress = earlier.map(|earlier| earlier.progress).unwrap_or_default();
        if progress.stage == Stage::Started {
            progress.stage = Stage::Waiting;
            progress.allows_backups = false;
        }
        let this = Self {
            host,
            scope,
            progress,
            logins: BTreeSet::new(),
            state_dir: state_dir.into(),
        };
        let is_plain = |path: &Path| {
            path.is_absolute()
                && path.parent().is_some()
                && path.to_str().is_some()
                && path.components().all(|part| part != Component::ParentDir)
        };
        let problem = match this.paths().find(|path| !is_plain(path)) {
            Some(path) => Some(format!("{path:?}: use an absolute path below /, without '..'")),
            None => (this.paths().next().is_none())
                .then(|| "a recovery needs --files or --data; `holdfastctl host recover` prints them".into()),
        };
        problem.map_or(Ok(this), |text| Err(fault::invalid(text)))
    }

    pub fn read(state_dir: &Path) -> Result<Option<Self>> {
        let file = state_dir.join(FILE);
        if !file.exists() {
            return Ok(None);
        }
        let this = serde_json::from_slice(&durable::read(&file, FILE_MAX)?)
            .map_err(|error| fault::invalid(format!("{}: {error}", file.display())))?;
        Ok(Some(Self {
            state_dir: state_dir.into(),
            ..this
        }))
    }

    pub fn require(state_dir: &Path) -> Result<Self> {
        Self::read(state_dir)?.ok_or_else(|| not_allowed("a recovery"))
    }

    pub fn save(&self) -> Result<()> {
        let bytes = serde_json::to_vec(self).map_err(fault::internal)?;
        Ok(durable::write(&self.file(), &bytes, durable::PRIVATE_FILE)?)
    }

    /// Saves the progress, without reverting what the owner has changed or revoked in the meantime.
    pub fn save_progress(&self) -> Result<()> {
        Self {
            progress: self.progress.clone(),
            ..Self::require(&self.state_dir)?
        }
        .save()
    }

    pub fn revoke(state_dir: &Path) -> Result<()> {
        holdfast_engine::setup::protect::host::remove_file(&state_dir.join(FILE))
    }

    /// Fails once the restored data may be in use, because another run would move the new writes aside.
    pub fn require_unused(&self) -> Result<()> {
        if self.progress.stage == Stage::Started {
            return Err(not_allowed(
                "another recovery, which would replace the data that it now serves",
            ));
        }
        Ok(())
    }

    /// The file that exists as long as the consent.
    pub fn file(&self) -> PathBuf {
        self.state_dir.join(FILE)
    }

    /// The lost host's inventory, if it records the services.
    pub fn lost_services(&self) -> Option<&Inventory> {
        (self.progress.lost.as_deref()).filter(|lost| !lost.unread.contains(&Aspect::Services))
    }

    /// The lost host's inventory, if its firewall is to replace that of this host.
    pub fn firewall_to_restore(&self) -> Option<&Inventory> {
        let is_accepted = self.progress.decisions.accepts(Aspect::Firewall);
        (self.progress.lost.as_deref())
            .filter(|lost| !lost.unread.contains(&Aspect::Firewall) && !is_accepted)
    }

    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.scope.files.iter().chain(&self.scope.data)
    }

    /// Fails unless the recovery may replace this path. A symbolic link could lead anywhere.
    pub fn check(&self, path: &Path) -> Result<()> {
        if !self.paths().any(|allowed| path.starts_with(allowed))
            || path.components().any(|part| part == Component::ParentDir)
        {
            return Err(not_allowed(&format!("the recovery of {}", path.display())));
        }
        path.ancestors()
            .find(|part| part.is_symlink())
            .map_or(Ok(()), |link| {
                Err(fault::invalid(format!(
                    "{} is a symbolic link on this host; remove it, or use a bind mount",
                    link.display()
                )))
            })
    }

    /// The parent of the directories that receive replaced files.
    pub fn aside_root(&self) -> PathBuf {
        let mut name = self.state_dir.file_name().unwrap_or_default().to_owned();
        name.push("-replaced");
        self.state_dir.with_file_name(name)
    }
}

pub(crate) fn not_allowed(what: &str) -> Fault {
    fault::denied(format!(
        "this host has not allowed {what}; see `holdfast-agent allow-recovery --help`"
    ))
}
