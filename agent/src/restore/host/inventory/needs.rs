//! Determines which units are applications, and the paths without which they must not start.

use super::{
    files::{digest, is_crontab, walk},
    is_text,
    units::{self, Properties, Table},
};
use crate::restore::host::paths::is_host_path;
use holdfast_core::Result;
use holdfast_inventory::{
    Inventory,
    roles::{Role, is_listed},
};
use std::{
    collections::BTreeSet,
    fs::Metadata,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The directories of packaged programs, and of files that an application recreates.
const REPLACEABLE: &str = "/bin /boot /dev /lib /lib64 /proc /run /sbin /snap /sys /tmp /usr /var/backups /var/cache /var/lock \
    /var/log /var/run /var/tmp";
/// The directories that belong to no single application.
const SHARED: &str =
    "/ /etc /home /mnt /opt /root /srv /usr/local /usr/local/bin /usr/local/sbin /var /var/lib";
const CRON_UNITS: &str = "cron.service crond.service";
/// Their ports are those of containers, and they must run before volumes can be restored.
const CONTAINER_UNITS: &str = "docker* containerd* podman*";

pub(super) fn add(
    inventory: &mut Inventory,
    properties: &Table,
    packaged_files: &BTreeSet<PathBuf>,
) -> Result<()> {
    let triggers = properties.values().filter(|unit| unit.is_hand_written());
    let triggered = units::show(triggers.flat_map(|unit| unit.get("Triggers").split_whitespace()))?;
    let mut applications = Vec::new();
    for (name, unit) in properties {
        let is_listening = inventory
            .listeners
            .values()
            .any(|listener| listener.unit.as_ref() == Some(name));
        let mut paths = Vec::new();
        if !Role::of(name).is_managed() || is_listed(CONTAINER_UNITS, name) {
            continue;
        } else if inventory.is_server_unit(name) {
            let servers = inventory
                .servers
                .iter()
                .filter(|server| server.unit.as_ref() == Some(name));
            paths.extend(servers.map(|server| server.dir.clone()));
        } else if is_listed(CRON_UNITS, name) {
            let is_own = |path: &Path| !packaged_files.contains(path) || path == Path::new("/etc/crontab");
            let crontabs = inventory
                .files
                .iter()
                .filter(|file| is_crontab(&file.path) && is_own(&file.path));
            paths.extend(
                crontabs.flat_map(|file| paths_in_crontab(&String::from_utf8_lossy(file.content.as_bytes()))),
            );
        } else if is_listening || unit.is_hand_written() {
            let services = unit
                .get("Triggers")
                .split_whitespace()
                .filter_map(|name| triggered.get(name));
            paths.extend(services.chain([unit]).flat_map(paths_of_unit));
            paths.extend(own_configuration(name, packaged_files));
        } else {
            paths.extend(own_configuration(name, packaged_files));
            if paths.is_empty() || !name.ends_with(".service") {
                continue;
            }
        }
        paths.retain(|path| is_needed(inventory, path));
        applications.push((name, paths));
    }
    for (name, paths) in applications {
        let Some(unit) = inventory.units.active.get_mut(name) else {
            continue;
        };
        unit.is_application = true;
        for path in paths {
            let digest = (path.starts_with("/etc") || !path.is_dir()).then(|| digest(&path));
            unit.needs.insert(path, digest);
        }
    }
    Ok(())
}

/// A network file system survives the host, and is not examined because it could hang.
fn is_needed(inventory: &Inventory, path: &Path) -> bool {
    let is_remote = inventory
        .mounts
        .iter()
        .any(|(point, is_remote)| *is_remote && path.starts_with(point));
    let is_replaceable =
        REPLACEABLE.split(' ').any(|dir| path.starts_with(dir)) && !path.starts_with("/usr/local");
    let is_shared = SHARED.split(' ').any(|dir| path == Path::new(dir));
    let is_output = path
        .extension()
        .is_some_and(|suffix| ["log", "pid", "lock", "sock"].iter().any(|own| suffix == *own));
    let is_recorded = is_crontab(path) || inventory.files.iter().any(|file| file.path == path);
    let is_omitted =
        is_remote || is_replaceable || is_shared || is_output || is_recorded || is_host_path(path);
    !is_omitted && is_text(path) && path.exists()
}

fn paths_of_unit(unit: &Properties) -> Vec<PathBuf> {
    let keys = [
        "FragmentPath",
        "WorkingDirectory",
        "EnvironmentFiles",
        "ExecStartPre",
        "ExecStart",
    ];
    let mut paths = Vec::from_iter(keys.iter().flat_map(|key| unit.all(key)).flat_map(paths_in));
    let states = unit.get("StateDirectory").split_whitespace();
    paths.extend(states.map(|name| Path::new("/var/lib").join(name)));
    paths
}

/// The configuration that is named like a unit, unless it is as its package has installed it.
fn own_configuration(unit: &str, packaged_files: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let name = unit.split(['@', '.']).next().unwrap_or_default();
    let short_name = name
        .strip_suffix('d')
        .filter(|_| !Path::new("/etc").join(name).exists());
    let paths = [name]
        .into_iter()
        .chain(short_name)
        .flat_map(|name| [format!("/etc/{name}"), format!("/etc/{name}.conf")]);
    // A package's file keeps the modification time that it had when the package was built.
    let is_changed = |(path, metadata): (PathBuf, Metadata)| {
        !packaged_files.contains(&path) || metadata.mtime() + 1 >= metadata.ctime()
    };
    let is_candidate = |path: &PathBuf| !name.is_empty() && !is_host_path(path);
    paths
        .map(PathBuf::from)
        .filter(is_candidate)
        .filter(|path| walk(path).into_iter().any(is_changed))
        .collect()
}

fn paths_in_crontab(text: &str) -> Vec<PathBuf> {
    let is_command = |line: &&str| !line.starts_with('#') && !line.starts_with("PATH");
    text.lines()
        .map(str::trim)
        .filter(is_command)
        .flat_map(paths_in)
        .collect()
}

/// The words of a command that are absolute paths.
fn paths_in(text: &str) -> impl Iterator<Item = PathBuf> {
    let words = text.split(|char: char| !char.is_alphanumeric() && !"/._-+@".contains(char));
    let paths = words.filter(|word| word.starts_with('/') && !word.starts_with("//"));
    paths.map(|path| Path::new(path).components().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crontab_needs_the_paths_in_its_commands() {
        let crontab =
            "# /a\nPATH=/b:/c\n*/5 * * * * clean --dir='/srv/uploads/' https://example.org/d >/dev/null\n";
        assert_eq!(
            paths_in_crontab(crontab),
            ["/5", "/srv/uploads", "/dev/null"].map(PathBuf::from)
        );
        let inventory = Inventory::default();
        for path in [
            "/5",
            "/dev/null",
            "/etc/hosts",
            "/etc/cron.daily",
            "/usr/bin/env",
            "/",
        ] {
            assert!(!is_needed(&inventory, Path::new(path)), "{path}");
        }
    }
}
