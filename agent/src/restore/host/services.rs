//! Finds and stops the services that must not run while a host is recovered.

use super::{
    gates,
    inventory::{files::expand, network, units},
    layout::{Layout, Treatment},
    tools::{has_systemd, processes, systemctl, unit_of},
};
use crate::restore::consent::Consent;
use holdfast_core::{Result, fault};
use holdfast_engine::setup::server::ServerSetup;
use holdfast_inventory::roles::Role;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// The port of a local name server, through which the agent may find the controllers.
const DNS_PORT: u16 = 53;
/// The links with which generators enable units.
const GENERATED_LINKS: &str = "/run/systemd/generator/*.wants/*";

/// A process that uses one of the paths.
struct User {
    pid: u32,
    unit: Option<String>,
    /// Whether the service manager is its parent.
    is_daemon: bool,
    working_dir: PathBuf,
    /// A regular file that it has open there.
    open_file: Option<PathBuf>,
}

fn examine(pid: u32, is_affected: impl Fn(&Path) -> bool) -> Option<User> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    let working_dir = fs::read_link(process.join("cwd")).ok()?;
    let mut files = fs::read_dir(process.join("fd"))
        .ok()?
        .flatten()
        .filter_map(|file| fs::read_link(file.path()).ok());
    // Files in `/etc` are only read, and are replaced safely.
    let open_file = files.find(|path| is_affected(path) && path.is_file() && !path.starts_with("/etc"));
    let arguments = String::from_utf8_lossy(&fs::read(process.join("cmdline")).ok()?).into_owned();
    let is_named = arguments
        .split(['\0', '='])
        .any(|word| is_affected(Path::new(word)));
    (open_file.is_some() || is_named || is_affected(&working_dir)).then(|| User {
        pid,
        unit: unit_of(pid),
        is_daemon: fs::read_to_string(process.join("status"))
            .is_ok_and(|status| status.contains("\nPPid:\t1\n")),
        working_dir,
        open_file,
    })
}

/// The units to stop, each with its working directory if it uses the paths of the recovery. Fails if another process has one of the files open.
pub(crate) fn find(consent: &Consent) -> Result<BTreeMap<String, PathBuf>> {
    let layout = Layout::read(consent)?;
    let scope = &consent.scope;
    let is_affected = |path: &Path| {
        scope.data.iter().any(|dir| path.starts_with(dir))
            || (scope.files.iter().any(|root| path.starts_with(root))
                && layout.treatment(path) != Treatment::Keep)
    };
    let users = Vec::from_iter(processes()?.filter_map(|pid| examine(pid, is_affected)));

    let own_unit = unit_of("self");
    let daemons = users
        .iter()
        .filter(|user| user.is_daemon && user.unit != own_unit && has_systemd());
    let mut units =
        BTreeMap::from_iter(daemons.filter_map(|user| Some((user.unit.clone()?, user.working_dir.clone()))));
    if has_systemd() {
        for unit in exposed_units(consent)?
            .into_iter()
            .chain(default_instances(consent))
        {
            units.entry(unit).or_default();
        }
    }
    units.retain(|unit, _| Role::of(unit).is_managed());
    for unit in scope
        .services
        .iter()
        .map(|name| full_name(name))
        .filter(|unit| exists(unit))
    {
        units.entry(unit).or_default();
    }
    for user in users {
        let is_handled = user.unit.as_ref().is_some_and(|unit| units.contains_key(unit))
            || consent.progress.servers.contains_key(&user.working_dir);
        let used = user
            .open_file
            .or(scope.data.contains(&user.working_dir).then_some(user.working_dir));
        if let Some(path) = used.filter(|_| !is_handled) {
            return Err(fault::conflict(format!(
                "process {} uses {}; stop it",
                user.pid,
                path.display()
            )));
        }
    }
    Ok(units)
}

/// The running units that could act on a half-restored host, or serve it: the schedulers, the lost host's applications, and
/// those with a port.
fn exposed_units(consent: &Consent) -> Result<Vec<String>> {
    let (present, properties) = units::read()?;
    let mut listeners = network::listeners(&network::listening_sockets()?, &properties);
    let name_server = listeners.remove(&DNS_PORT).and_then(|listener| listener.unit);
    let listening = listeners.into_values().filter_map(|listener| listener.unit);
    let is_application = |unit: &String| {
        let lost = consent
            .lost_services()
            .and_then(|lost| lost.units.active.get(unit));
        lost.is_some_and(|unit| unit.is_application)
    };
    let acting = present
        .active
        .into_keys()
        .filter(|unit| Role::of(unit) == Role::Scheduler || is_application(unit));
    Ok(acting
        .chain(listening)
        .filter(|unit| Some(unit) != name_server.as_ref())
        .collect())
}

/// The instances that a generator enables only on this host, such as Debian's default PostgreSQL cluster. Even if one is not
/// running, it would start with its parent unit.
fn default_instances(consent: &Consent) -> Vec<String> {
    let Some(lost) = consent.lost_services() else {
        return Vec::new();
    };
    let links = expand(GENERATED_LINKS);
    let names = links.iter().filter_map(|link| link.file_name()?.to_str());
    names
        .filter(|unit| unit.contains('@') && lost.units.is_switched_off(unit) && exists(unit))
        .map(String::from)
        .collect()
}

/// Keeps the stopped units and those of the lost host from starting.
pub(crate) fn block(consent: &Consent) -> Result<()> {
    if !has_systemd() {
        return Ok(());
    }
    let running = units::read()?.0.active;
    let lost = consent.lost_services().into_iter();
    let lost = lost.flat_map(|lost| lost.units.active.keys().chain(&lost.units.enabled));
    let mut blocked = BTreeSet::from_iter(lost.chain(consent.progress.stopped.keys()));
    blocked.retain(|unit| Role::of(unit).is_managed() && !running.contains_key(*unit));
    gates::close(consent, blocked)
}

/// Stops the services that [`find`] returns, and records them. If the host has restarted and run them on
/// the `unfinished` paths, those count as not cleared.
pub(crate) fn stop(consent: &mut Consent, unfinished: &[PathBuf]) -> Result<()> {
    let units = find(consent)?;
    if units.is_empty() {
        return Ok(());
    }
    let before = running()?;
    let uses_paths = |(unit, dir): (&String, &PathBuf)| before.contains(unit) && !dir.as_os_str().is_empty();
    if units.iter().any(uses_paths) {
        consent.progress.cleared.retain(|path| !unfinished.contains(path));
    }
    for (unit, dir) in &units {
        consent
            .progress
            .stopped
            .entry(unit.clone())
            .or_insert_with(|| dir.clone());
    }
    consent.save_progress()?;
    for unit in units.keys() {
        // A socket would start the service again.
        for socket in
            systemctl(&["show", "--value", "--property=TriggeredBy", "--", unit])?.split_whitespace()
        {
            if systemctl(&["is-active", "--", socket]).is_ok() {
                consent.progress.stopped.entry(socket.into()).or_default();
                consent.save_progress()?;
                systemctl(&["stop", "--", socket])?;
            }
        }
        // systemd also stops the units that require this one.
        let dependents = systemctl(&[
            "list-dependencies",
            "--reverse",
            "--all",
            "--plain",
            "--full",
            "--",
            unit,
        ])?;
        for dependent in dependents
            .split_whitespace()
            .filter(|name| before.contains(*name) && Role::of(name).is_managed())
        {
            consent.progress.stopped.entry(dependent.into()).or_default();
        }
        consent.save_progress()?;
        systemctl(&["stop", "--", unit])?;
    }
    Ok(())
}

fn running() -> Result<BTreeSet<String>> {
    let table = systemctl(&[
        "list-units",
        "--type=service",
        "--state=running",
        "--plain",
        "--full",
        "--no-legend",
    ])?;
    Ok(table
        .split_whitespace()
        .filter(|word| word.ends_with(".service"))
        .map(String::from)
        .collect())
}

/// The service that runs the server in a data directory.
pub(crate) fn unit_for(consent: &Consent, server: &dyn ServerSetup, dir: &Path) -> Option<String> {
    let stopped = consent
        .progress
        .stopped
        .iter()
        .filter(|(_, working_dir)| *working_dir == dir);
    let recorded = consent
        .lost_services()
        .and_then(|lost| lost.server_in(dir)?.unit.clone());
    (recorded.into_iter())
        .chain(stopped.map(|(unit, _)| unit.clone()))
        .chain(server.units(dir))
        .find(|unit| exists(unit))
}

/// Adds `.service` to a name without the suffix of a unit, as `systemctl` does.
pub(crate) fn full_name(name: &str) -> String {
    let has_suffix = [".service", ".socket", ".target", ".timer", ".path"]
        .iter()
        .any(|suffix| name.ends_with(suffix));
    if has_suffix {
        name.into()
    } else {
        format!("{name}.service")
    }
}

pub(crate) fn exists(unit: &str) -> bool {
    has_systemd()
        && systemctl(&["show", "--value", "--property=LoadState", "--", unit])
            .is_ok_and(|state| state == "loaded")
}

pub(crate) fn list<'u>(units: impl IntoIterator<Item = &'u String>) -> String {
    let list = Vec::from_iter(units.into_iter().map(String::as_str)).join(", ");
    if list.is_empty() {
        "no service".into()
    } else {
        list
    }
}
