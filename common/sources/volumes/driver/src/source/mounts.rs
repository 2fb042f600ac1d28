//! Finds the other mounts of the containers that use a source's volumes, and the sources that cover them.

use super::{
    client::{Container, Mount, Volume},
    selector::{is_in_project, is_selected},
};
use crate::config::{SECTIONS, VolumesConfig};
use holdfast_core::{escape, shell};
use holdfast_engine::{
    detect::{self, Database, Mounts, find_database, has_other_files},
    setup::coverage::{HostSources, Root},
};
use holdfast_volumes_spec::{KIND, Settings};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The host's paths that containers mount for their function, and that hold no data of an application.
const SYSTEM_PATHS: [&str; 7] = [
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/run",
    "/etc/localtime",
    "/etc/timezone",
];
/// Removable disks are mounted here.
const MEDIA_DIR: &str = "/run/media";

/// A mount of a protected container that its section neither selects nor lists in `except`.
#[derive(Clone)]
pub struct OtherMount {
    pub container: String,
    /// The path in the container.
    pub destination: PathBuf,
    /// `None` for a bind mount.
    pub volume: Option<Volume>,
    /// The path on the host.
    pub path: PathBuf,
    /// Whether it is mounted `inside` or `around` a selected volume, and that volume's name.
    relation: Option<(&'static str, String)>,
}

/// What covers a mount.
#[derive(Default)]
pub struct Cover {
    /// The sources that together include all its files; empty if it is not covered.
    pub sources: BTreeSet<String>,
    /// The database in a mount that is not covered.
    pub database: Option<Database>,
    /// Why the agent could not inspect it.
    problem: Option<&'static str>,
}

/// Lists each such mount once. A container is *protected* if it belongs to a selected project or uses a selected volume.
///
/// Compose does not label external and anonymous volumes. An image that declares a volume above or below the path of a
/// selected one gets an anonymous volume there, which then receives the data.
pub fn others(config: &VolumesConfig, all: &[Volume], containers: &[Container]) -> Vec<OtherMount> {
    let selected: Vec<_> = all.iter().filter(|volume| is_selected(config, volume)).collect();
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    for container in containers {
        let is_in_project = (config.projects.iter()).any(|project| is_in_project(&container.labels, project));
        if !is_in_project && !selected.iter().any(|volume| container.uses(volume)) {
            continue;
        }
        let volume_of = |mount: &Mount| selected.iter().find(|volume| mount.is_of(volume));
        for mount in &container.mounts {
            let relation = container.mounts.iter().find_map(|other| {
                let name = volume_of(other)?.name.clone();
                if mount.destination.starts_with(&other.destination) {
                    return Some(("inside", name));
                }
                other
                    .destination
                    .starts_with(&mount.destination)
                    .then_some(("around", name))
            });
            let may_have_data = match &mount.volume {
                Some(_) => mount.is_writable || is_in_project || relation.is_some(),
                None => mount.is_writable && mount.is_bind && !is_system_path(&mount.source),
            };
            if !may_have_data
                || volume_of(mount).is_some()
                || is_excepted(config, container, mount)
                || !seen.insert((&mount.volume, &mount.source))
            {
                continue;
            }
            let volume = mount.volume.as_ref().map(|name| {
                let listed = all.iter().find(|volume| volume.name == *name).cloned();
                listed.unwrap_or_else(|| Volume {
                    name: name.clone(),
                    ..Volume::default()
                })
            });
            found.push(OtherMount {
                container: container.name.clone(),
                destination: mount.destination.clone(),
                path: volume
                    .as_ref()
                    .map_or(&mount.source, |volume| &volume.mount_point)
                    .clone(),
                volume,
                relation,
            });
        }
    }
    found
}

fn is_system_path(path: &Path) -> bool {
    SYSTEM_PATHS.iter().any(|system| path.starts_with(system)) && !path.starts_with(MEDIA_DIR)
}

fn is_excepted(config: &VolumesConfig, container: &Container, mount: &Mount) -> bool {
    config.except.iter().any(|item| match item.split_once(':') {
        _ if item.starts_with('/') => mount.volume.is_none() && mount.source.starts_with(item),
        Some((name, path)) => name == container.name && mount.destination == Path::new(path),
        None => mount.volume.as_ref() == Some(item),
    })
}

/// Determines what covers each mount of the engine at `socket`, and drops those that cannot hold an application's data.
/// It blocks.
pub fn covers(host: &HostSources, socket: &Path, others: Vec<OtherMount>) -> Vec<(OtherMount, Cover)> {
    if others.is_empty() {
        return Vec::new();
    }
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
    let sections = host
        .sources_of::<Settings>(KIND)
        .into_iter()
        .filter_map(|(name, settings)| {
            let instance = settings.instance.as_ref().unwrap_or(&name.source);
            let section = SECTIONS.of(&host.config).get(instance)?;
            (resolved(&section.socket) == resolved(socket)).then(|| (name.to_string(), section.clone()))
        });
    let data_dirs = host.data_directories().into_iter();
    let known = Arc::new(Known {
        sections: sections.collect(),
        data_dirs: data_dirs
            .map(|(name, dir)| (name.to_string(), resolved(&dir)))
            .collect(),
        roots: host.roots(&mut Vec::new()),
        mounts: detect::mounts_of("self"),
        state_dir: resolved(&host.config.state_dir),
    });
    let judge = |mount: OtherMount| {
        let (known, subject) = (Arc::clone(&known), mount.clone());
        let cover = detect::with_timeout(&mount.path.to_string_lossy(), move || known.cover(&subject));
        let cover = cover.unwrap_or_else(|problem| {
            Some(Cover {
                problem: Some(problem),
                ..Cover::default()
            })
        });
        Some((mount, cover?))
    };
    others.into_iter().filter_map(judge).collect()
}

/// The data that the sources of this host read.
struct Known {
    sections: Vec<(String, VolumesConfig)>,
    data_dirs: Vec<(String, PathBuf)>,
    roots: Vec<Root>,
    mounts: Mounts,
    state_dir: PathBuf,
}

impl Known {
    /// Returns `None` for a socket, a device, or the agent's own state.
    fn cover(&self, mount: &OtherMount) -> Option<Cover> {
        let mut cover = Cover::default();
        for (source, section) in &self.sections {
            if mount
                .volume
                .as_ref()
                .is_some_and(|volume| is_selected(section, volume))
            {
                cover.sources.insert(source.clone());
            }
        }
        let (true, Ok(path)) = (cover.sources.is_empty(), mount.path.canonicalize()) else {
            return Some(cover);
        };
        if !(path.is_dir() || path.is_file()) || path == self.state_dir {
            return None;
        }
        let mut is_known = |path: &Path| {
            let mut data_dirs = self.data_dirs.iter();
            let database = data_dirs
                .find(|(_, dir)| path.starts_with(dir))
                .map(|(source, _)| source);
            let mut roots = self.roots.iter().filter(|root| (root.stores)(path));
            let root = roots.find(|root| root.includes(path, &self.mounts));
            let source = database.or(root.map(|root| &root.source));
            cover.sources.extend(source.cloned());
            source.is_some()
        };
        if has_other_files(&path, &self.mounts, &mut is_known) {
            cover.sources.clear();
            cover.database = find_database(&path).map(|(database, _)| database);
        }
        Some(cover)
    }
}

impl OtherMount {
    /// States that this mount is not covered, and the remedy.
    pub(super) fn warning(&self, cover: &Cover) -> (String, String) {
        let text = |path: &Path| escape(&path.to_string_lossy());
        let (container, destination, path) = (&self.container, text(&self.destination), text(&self.path));
        let (subject, item, mut remedy) = match &self.volume {
            Some(volume) => {
                let name = escape(&volume.name);
                let (item, remedy) = match volume.is_anonymous() {
                    true => (
                        format!("{container}:{destination}"),
                        "mount a selected volume at that path instead",
                    ),
                    false => (name.clone(), "add it to `names`"),
                };
                (format!("volume {name}"), item, remedy.to_owned())
            }
            None => (
                format!("the bind mount {path}"),
                path.clone(),
                format!("run `holdfast-agent protect files {}`", shell::word(&path)),
            ),
        };
        let place = match &self.relation {
            Some((relation, volume)) => format!("{relation} volume {volume}, at {destination}"),
            None => format!("at {destination}"),
        };
        let mut why = format!("{subject} is not backed up: container {container} mounts it {place}");
        if let Some(problem) = cover.problem {
            why += &format!(" (its inspection failed: {problem})");
        }
        if let Some(database) = cover.database {
            why += &format!(", and it holds a {} database", database.product());
            remedy = format!("use {}", database.better_source());
        }
        let fix = format!(
            "{remedy}; if it needs no backup, or has one over the network, add {item:?} to `except` in the section of agent.toml or agent.d"
        );
        (why, fix)
    }
}
