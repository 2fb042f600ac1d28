//! The sources of this host, and the paths that their backups read. Discovery and volume backups judge by them whether
//! data is covered.

use super::{
    Setups,
    discovery::{Servers, resolved},
};
use crate::{
    config::Config,
    detect::{self, Mounts},
};
use holdfast_core::{ErrorKind, Name, Result, SourceRef};
use holdfast_net::{client::Connection, retry::across_failover};
use holdfast_proto::v1::{
    ListOwnSourcesRequest, ServedSource, registration_service_client::RegistrationServiceClient,
};
use serde::de::DeserializeOwned;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// An agent's settings and sources.
pub struct HostSources {
    pub config: Arc<Config>,
    pub agent: Name,
    pub sources: Vec<(SourceRef, ServedSource)>,
    setups: Setups,
}

impl HostSources {
    /// Omits the sources with an invalid name.
    pub fn new(config: Arc<Config>, agent: Name, sources: Vec<ServedSource>, setups: Setups) -> Self {
        let named = sources
            .into_iter()
            .filter_map(|source| Some((source.source.parse().ok()?, source)));
        Self {
            config,
            agent,
            sources: named.collect(),
            setups,
        }
    }

    /// Asks the controllers. If they are too old to answer, no source is known, so nothing counts as covered.
    pub async fn request(
        client: &RegistrationServiceClient<Connection>,
        config: Arc<Config>,
        agent: Name,
        setups: Setups,
    ) -> Result<Self> {
        let list = || async { client.clone().list_own_sources(ListOwnSourcesRequest {}).await };
        let sources = match across_failover(list).await {
            Ok(response) => response.sources,
            Err(fault) if matches!(fault.kind, ErrorKind::Unsupported | ErrorKind::Denied) => Vec::new(),
            Err(fault) => return Err(fault),
        };
        Ok(Self::new(config, agent, sources, setups))
    }

    /// The resolved data directories of the servers that have a source. It blocks.
    pub fn protected_servers(&self) -> Vec<PathBuf> {
        let mut servers = Servers::default();
        for (_, driver) in self.setups {
            driver.find_servers(self, &mut servers);
        }
        let found = servers
            .report
            .items
            .into_iter()
            .filter(|item| !item.sources.is_empty());
        let mapped = self.data_directories().into_iter().map(|(_, dir)| dir);
        resolved(found.map(|item| PathBuf::from(item.location)).chain(mapped))
    }

    /// The agent's own sources of a kind other than files and PostgreSQL, with their settings.
    pub fn sources_of<T: DeserializeOwned>(&self, kind: &str) -> Vec<(&SourceRef, T)> {
        let own = self.sources.iter().filter(|(name, _)| name.agent == self.agent);
        let parsed = own.filter_map(|(name, source)| {
            let spec = source.spec.as_ref().filter(|spec| spec.kind == kind)?;
            Some((name, serde_json::from_str(&spec.settings).ok()?))
        });
        parsed.collect()
    }

    /// The data that the sources back up, in the order of their kinds.
    pub fn covered(&self) -> impl Iterator<Item = (&SourceRef, Covered)> {
        self.setups.iter().flat_map(|(_, driver)| driver.covered(self))
    }

    /// The sources that have a `data_directory`, each with that directory.
    pub fn data_directories(&self) -> Vec<(&SourceRef, PathBuf)> {
        let dirs = self.covered().filter_map(|(name, covered)| match covered {
            Covered::DataDirectory(dir) => Some((name, dir)),
            _ => None,
        });
        dirs.collect()
    }

    /// The roots of the sources. Adds a gap for each source that cannot be opened in time. It blocks.
    pub fn roots(&self, gaps: &mut Vec<String>) -> Vec<Root> {
        let mut roots = Vec::new();
        for (name, covered) in self.covered() {
            let Covered::Roots(open) = covered else { continue };
            match detect::with_timeout(&name.to_string(), open) {
                Ok(found) => roots.extend(found),
                Err(reason) => gaps.push(format!("{name}: {reason}")),
            }
        }
        roots
    }
}

/// Data that a source backs up.
pub enum Covered {
    /// The data directory of a server.
    DataDirectory(PathBuf),
    /// Directory trees. The function opens them as a backup does, so a source that the agent would refuse has none.
    Roots(Box<dyn FnOnce() -> Vec<Root> + Send>),
    /// A server that the driver of another kind discovers.
    Server {
        /// That kind.
        kind: &'static str,
        /// The host name or socket directory, and the port.
        address: (String, u16),
        /// A note if the source backs up only a part of the server.
        omission: Option<String>,
    },
}

/// Whether a backup enters a path, which is relative to its root.
pub type Filter = Box<dyn Fn(&Path, &Mounts) -> bool + Send + Sync>;

/// A root of a source that the agent may read.
pub struct Root {
    /// The name of the source.
    pub source: String,
    /// The kind of the source.
    pub kind: &'static str,
    /// The path with symbolic links resolved.
    pub path: PathBuf,
    /// The paths that a backup enters.
    pub filter: Filter,
    /// Whether a backup stores all files at or below a path that it reaches.
    pub stores: fn(&Path) -> bool,
}

impl Root {
    /// Whether a backup of this root reaches `path`.
    pub fn includes(&self, path: &Path, mounts: &Mounts) -> bool {
        let Ok(relative) = path.strip_prefix(&self.path) else {
            return false;
        };
        let mut steps = relative.ancestors().filter(|step| !step.as_os_str().is_empty());
        steps.all(|step| (self.filter)(step, mounts))
    }
}

/// Whether two paths are on the same file system.
pub fn is_same_volume(mounts: &Mounts, a: &Path, b: &Path) -> bool {
    let volume = |path: &Path| {
        path.ancestors()
            .find_map(|dir| mounts.get(dir))
            .map(|mount| &mount.volume)
    };
    volume(a) == volume(b)
}
