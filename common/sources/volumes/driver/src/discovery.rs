//! Matches the volumes of the container engines in `agent.toml` with their sources. No other engine is contacted.

use crate::{
    config::SECTIONS,
    source::{
        client::{Container, Engine, USUAL_SOCKETS, Volume},
        directory, mounts,
        selector::is_selected,
        usage,
    },
};
use holdfast_core::{Fault, Result, escape};
use holdfast_engine::{
    detect::{Database, FOUND_MAX, find_database},
    setup::{coverage::HostSources as Host, discovery::attempt, endpoint::is_same_path},
};
use holdfast_proto::v1::{DiscoveredItem, DiscoveryReport};
use holdfast_volumes_spec::{KIND, Settings};
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;

/// Maximum number of containers that the description of a volume names.
const NAMED_USERS_MAX: usize = 3;

struct Found {
    volume: Volume,
    users: Vec<Container>,
    /// The database in it with its data directory, or why the agent cannot read it.
    content: Result<Option<(Database, PathBuf)>>,
}

/// Adds an item for each volume, and for each engine that has no section.
pub(crate) fn add(host: &Host, report: &mut DiscoveryReport) {
    let mut sockets: Vec<&Path> = Vec::new();
    for section in SECTIONS.of(&host.config).values() {
        if !sockets.iter().any(|known| is_same_socket(known, &section.socket)) {
            sockets.push(&section.socket);
        }
    }
    for usual in USUAL_SOCKETS.map(Path::new) {
        if usual.exists() && !sockets.iter().any(|known| is_same_socket(known, usual)) {
            report.items.push(DiscoveredItem {
                kind: KIND.into(),
                location: usual.display().to_string(),
                description: "container engine".into(),
                note: "its volumes are listed once a section [volumes.NAME] of agent.toml names this socket"
                    .into(),
                ..Default::default()
            });
        }
    }
    let mut count = 0;
    for socket in sockets {
        let (runtime, path) = (Handle::current(), socket.to_owned());
        let (found, containers) = match attempt(socket.display(), report, move || scan(&runtime, &path)) {
            Some(Ok(found)) => found,
            Some(Err(error)) => {
                report.gaps.push(error.to_string());
                continue;
            }
            None => continue,
        };
        add_bind_mounts(host, socket, &found, &containers, report);
        for found in found {
            count += 1;
            if count > FOUND_MAX {
                return report.gaps.push(format!("only {FOUND_MAX} volumes are listed"));
            }
            let mut item = item(host, socket, &found);
            if report.items.iter().any(|other| other.key() == item.key()) {
                item.location = format!("{}@{}", item.location, socket.display());
            }
            report.items.push(item);
        }
    }
}

/// Adds an item for each writable bind mount of the containers that volumes sources protect.
fn add_bind_mounts(
    host: &Host,
    socket: &Path,
    found: &[Found],
    containers: &[Container],
    report: &mut DiscoveryReport,
) {
    let volumes: Vec<_> = found.iter().map(|found| found.volume.clone()).collect();
    let mut binds = Vec::new();
    for (name, settings) in host.sources_of::<Settings>(KIND) {
        let instance = settings.instance.as_ref().unwrap_or(&name.source);
        let section = SECTIONS.of(&host.config).get(instance);
        if let Some(section) = section.filter(|section| is_same_socket(&section.socket, socket)) {
            let others = mounts::others(section, &volumes, containers).into_iter();
            binds.extend(others.filter(|mount| mount.volume.is_none()));
        }
    }
    if binds.len() > FOUND_MAX {
        binds.truncate(FOUND_MAX);
        report
            .gaps
            .push(format!("only {FOUND_MAX} bind mounts are listed"));
    }
    for (mount, cover) in mounts::covers(host, socket, binds) {
        let item = DiscoveredItem {
            kind: "files".into(),
            location: mount.path.display().to_string(),
            port: 0,
            description: format!(
                "bind mount of container {} at {}",
                mount.container,
                escape(&mount.destination.to_string_lossy())
            ),
            note: cover.database.map_or_else(String::new, |database| {
                format!(
                    "it holds a {} database; prefer {}",
                    database.product(),
                    database.better_source()
                )
            }),
            sources: cover.sources.into_iter().collect(),
        };
        if report.items.iter().all(|other| other.key() != item.key()) {
            report.items.push(item);
        }
    }
}

fn is_same_socket(a: &Path, b: &Path) -> bool {
    a == b || is_same_path(a, b)
}

/// Lists the volumes, other than anonymous ones whose container has been removed, and the containers.
fn scan(runtime: &Handle, socket: &Path) -> Result<(Vec<Found>, Vec<Container>)> {
    let (pid, volumes, containers) = runtime.block_on(async {
        let engine = Engine::connect(socket).await?;
        Ok::<_, Fault>((engine.pid, engine.volumes().await?.0, engine.containers().await?))
    })?;
    let found = volumes.into_iter().filter_map(|volume| {
        let users: Vec<_> = containers
            .iter()
            .filter(|container| container.uses(&volume))
            .cloned()
            .collect();
        (!volume.is_anonymous() || !users.is_empty()).then(|| Found {
            content: directory::locate(&volume, pid).map(|dir| find_database(&dir)),
            volume,
            users,
        })
    });
    let found = found.take(FOUND_MAX + 1).collect();
    Ok((found, containers))
}

fn item(host: &Host, socket: &Path, found: &Found) -> DiscoveredItem {
    let mut item = DiscoveredItem {
        kind: KIND.into(),
        location: escape(&found.volume.name),
        description: "volume".into(),
        ..Default::default()
    };
    match &found.content {
        Err(error) => item.note = error.to_string(),
        Ok(None) => {}
        Ok(Some((database, dir))) => {
            item.description = format!("volume with a {} database", database.product());
            item.sources = mapped_sources(host, dir);
            item.note = format!(
                "a copy of its files is consistent only with `quiesce`; prefer {}, and ignore this item if that source connects over the network",
                database.better_source()
            );
        }
    }
    let users: Vec<_> = found
        .users
        .iter()
        .take(NAMED_USERS_MAX)
        .map(|user| user.name.as_str())
        .collect();
    if !users.is_empty() {
        item.description += &format!(", used by {}", users.join(", "));
    } else if let Some(container) = usage::last_user(&host.config.state_dir, &found.volume) {
        item.description += &format!(", no longer used by {container} or any other container");
    }
    for (name, settings) in host.sources_of::<Settings>(KIND) {
        let instance = settings.instance.as_ref().unwrap_or(&name.source);
        let Some(section) = SECTIONS.of(&host.config).get(instance) else {
            continue;
        };
        let is_consistent = match &found.content {
            Ok(database) => {
                database.is_none()
                    || !found
                        .users
                        .iter()
                        .any(|user| user.is_writing(&found.volume) && !section.prepares(&user.name))
            }
            Err(_) => false,
        };
        if is_consistent && is_same_socket(&section.socket, socket) && is_selected(section, &found.volume) {
            item.sources.push(name.to_string());
        }
    }
    item
}

/// The sources whose `data_directory` is `dir`.
fn mapped_sources(host: &Host, dir: &Path) -> Vec<String> {
    let mapped = host
        .data_directories()
        .into_iter()
        .filter(|(_, mapped)| is_same_path(mapped, dir));
    mapped.map(|(name, _)| name.to_string()).collect()
}
