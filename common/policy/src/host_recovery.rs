//! The commands that are built into an agent for the recovery of a lost host. A plan names them like those of
//! `agent.toml`, and an agent runs them only with the consent of its host's owner.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Prepares the host: stops its services, and recreates the firewall and the accounts. It precedes the restores.
pub const STOP: &str = "holdfast.stop";
/// Starts the restored databases under their services.
pub const START_DATABASES: &str = "holdfast.start-databases";
/// Starts the other services.
pub const START_SERVICES: &str = "holdfast.start-services";
/// Protects the restored data, and ends the consent.
pub const PROTECT: &str = "holdfast.protect";
/// All commands, in the order in which they run.
pub const COMMANDS: [&str; 4] = [STOP, START_DATABASES, START_SERVICES, PROTECT];

/// An aspect in which a new host can differ from the lost one. The aspects that concern security come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Aspect {
    Firewall,
    Logins,
    Standbys,
    Packages,
    Mounts,
    Services,
}

impl Aspect {
    pub const ALL: [Self; 6] = [
        Self::Firewall,
        Self::Logins,
        Self::Standbys,
        Self::Packages,
        Self::Mounts,
        Self::Services,
    ];

    /// Its name in plans and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Firewall => "firewall",
            Self::Logins => "logins",
            Self::Standbys => "standbys",
            Self::Packages => "packages",
            Self::Mounts => "mounts",
            Self::Services => "services",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|aspect| aspect.name() == name)
    }
}

impl std::fmt::Display for Aspect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// What an administrator has decided about a recovery. The step [`STOP`] carries it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Decisions {
    /// The aspects in which the new host is accepted as it is.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accept: BTreeSet<Aspect>,
    /// The units that stay stopped, because their data is not restored.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub hold: BTreeSet<String>,
}

impl Decisions {
    pub fn is_empty(&self) -> bool {
        self.accept.is_empty() && self.hold.is_empty()
    }

    pub fn accepts(&self, aspect: Aspect) -> bool {
        self.accept.contains(&aspect)
    }
}
