//! The sources of this host, and the paths that their backups read. Discovery and volume backups judge by them whether
//! data is covered.

use crate::{
    config::{Config, postgres::cluster_of},
    detect::{self, Mounts},
    error::Result,
    selection::{EntryAction, Rules, Selection, open_allowed},
};
use holdfast_core::{ErrorKind, Name, SourceRef};
use holdfast_fs::place_of;
use holdfast_git_spec as git;
use holdfast_net::{client::Connection, retry::across_failover};
use holdfast_proto::v1::{
    FilesSpec, ListOwnSourcesRequest, ServedSource, registration_service_client::RegistrationServiceClient,
};
use serde::de::DeserializeOwned;
use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// An agent's settings and sources.
pub struct HostSources {
    pub config: Arc<Config>,
    pub agent: Name,
    pub sources: Vec<(SourceRef, ServedSource)>,
}

impl HostSources {
    pub fn new(config: Arc<Config>, agent: Name, sources: Vec<ServedSource>) -> Self {
        let named = sources
            .into_iter()
            .filter_map(|source| Some((source.source.parse().ok()?, source)));
        Self {
            config,
            agent,
            sources: named.collect(),
        }
    }

    /// Asks the controllers. If they are too old to answer, no source is known, so nothing counts as covered.
    pub async fn request(
        client: &RegistrationServiceClient<Connection>,
        config: Arc<Config>,
        agent: Name,
    ) -> Result<Self> {
        let list = || async { client.clone().list_own_sources(ListOwnSourcesRequest {}).await };
        let sources = match across_failover(list).await {
            Ok(response) => response.sources,
            Err(fault) if matches!(fault.kind, ErrorKind::Unsupported | ErrorKind::Denied) => Vec::new(),
            Err(fault) => return Err(fault.into()),
        };
        Ok(Self::new(config, agent, sources))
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

    /// The PostgreSQL and Redis sources that have a `data_directory`, each with that directory.
    pub fn data_directories(&self) -> Vec<(&SourceRef, &PathBuf)> {
        let postgres = self.sources.iter().filter_map(|(name, source)| {
            let section = cluster_of(
                &self.config,
                &self.agent,
                name,
                &source.postgres.as_ref()?.cluster,
            )
            .ok()?;
            Some((name, section.data_directory.as_ref()?))
        });
        let redis = self.sources_of::<holdfast_redis::Settings>(holdfast_redis::KIND);
        let redis = redis.into_iter().filter_map(|(name, settings)| {
            let section = self
                .config
                .redis
                .get(settings.instance.as_ref().unwrap_or(&name.source))?;
            Some((name, section.data_directory.as_ref()?))
        });
        postgres.chain(redis).collect()
    }

    /// The roots of the file and Git sources. Adds a gap for each source that cannot be opened in time. It blocks.
    pub fn roots(&self, gaps: &mut Vec<String>) -> Vec<Root> {
        let mut roots = Vec::new();
        let mut add = |name: &SourceRef, found: std::result::Result<Vec<Root>, &str>| match found {
            Ok(found) => roots.extend(found),
            Err(reason) => gaps.push(format!("{name}: {reason}")),
        };
        for (name, source) in &self.sources {
            let Some(spec) = source.files.clone() else {
                continue;
            };
            let (source, config) = (name.to_string(), Arc::clone(&self.config));
            let open = move || file_roots(&source, &spec, &config.allow);
            add(name, detect::with_timeout(&name.to_string(), open));
        }
        for (name, settings) in self.sources_of::<git::Settings>(git::KIND) {
            let (source, config) = (name.to_string(), Arc::clone(&self.config));
            let open = move || git_roots(&source, &settings, &config.allow);
            add(name, detect::with_timeout(&name.to_string(), open));
        }
        roots
    }
}

/// A root of a file or Git source that the agent may read.
pub struct Root {
    pub source: String,
    /// The path with symbolic links resolved.
    pub path: PathBuf,
    filter: Filter,
}

enum Filter {
    Files {
        rules: Box<Rules>,
        cross_mounts: bool,
    },
    /// The excluded paths, relative to the root.
    Git(Vec<PathBuf>),
}

impl Root {
    pub fn is_git(&self) -> bool {
        matches!(self.filter, Filter::Git(_))
    }

    /// Whether a backup of this root reaches `path`.
    pub fn includes(&self, path: &Path, mounts: &Mounts) -> bool {
        let Ok(relative) = path.strip_prefix(&self.path) else {
            return false;
        };
        let mut steps = relative.ancestors().filter(|step| !step.as_os_str().is_empty());
        steps.all(|step| match &self.filter {
            Filter::Git(excluded) => !excluded.iter().any(|path| path == step),
            Filter::Files { rules, cross_mounts } => {
                rules.fate_by_name(|| step.to_owned(), true) == Some(EntryAction::Take)
                    && (*cross_mounts || is_same_volume(mounts, &self.path, &self.path.join(step)))
            }
        })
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

/// Whether a path has the name of a bare repository or of a working tree's repository.
pub fn is_repository(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b".git")
}

/// Opens the roots as a backup does, so a source that the agent would refuse has none.
fn file_roots(source: &str, spec: &FilesSpec, allow: &[PathBuf]) -> Vec<Root> {
    let opened = Selection::open(spec, allow, &[]).map(|selection| selection.roots);
    let roots = opened.unwrap_or_default().into_iter().filter_map(|root| {
        let mut path = place_of(&root.dir).ok()?;
        path.extend(root.file.as_deref().map(OsStr::from_bytes));
        let filter = Filter::Files {
            rules: Box::new(root.rules),
            cross_mounts: spec.cross_mounts,
        };
        Some(Root {
            source: source.into(),
            path,
            filter,
        })
    });
    roots.collect()
}

fn git_roots(source: &str, settings: &git::Settings, allow: &[PathBuf]) -> Vec<Root> {
    let roots = settings.roots.iter().filter_map(|root| {
        let (_, path) = open_allowed(Path::new(root), allow).ok()?;
        let excluded = settings
            .exclude
            .iter()
            .filter_map(|path| Path::new(path).strip_prefix(root).ok());
        let filter = Filter::Git(excluded.map(Path::to_owned).collect());
        Some(Root {
            source: source.into(),
            path,
            filter,
        })
    });
    roots.collect()
}
