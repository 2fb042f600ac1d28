//! Finds and controls the services that use the paths of a recovery.

use super::layout::{Layout, Treatment, is_kept_unit};
use crate::restore::consent::Consent;
use holdfast_core::{Result, fault};
use holdfast_engine::setup::server::ServerSetup;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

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

/// The system service of the process with this directory in `/proc`.
fn unit_of(process: &Path) -> Option<String> {
    let groups = fs::read_to_string(process.join("cgroup")).ok()?;
    let (_, group) = groups
        .lines()
        .find_map(|line| line.split_once(":/system.slice/"))?;
    group
        .split('/')
        .find(|name| name.ends_with(".service"))
        .map(String::from)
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
        unit: unit_of(&process),
        is_daemon: fs::read_to_string(process.join("status"))
            .is_ok_and(|status| status.contains("\nPPid:\t1\n")),
        working_dir,
        open_file,
    })
}

/// The services to stop, each with its working directory. Fails if another process has one of the files open.
pub(crate) fn find(consent: &Consent) -> Result<BTreeMap<String, PathBuf>> {
    let (layout, scope) = (Layout::read(consent)?, &consent.scope);
    let is_affected = |path: &Path| {
        scope.data.iter().any(|dir| path.starts_with(dir))
            || (scope.files.iter().any(|root| path.starts_with(root))
                && layout.treatment(path) != Treatment::Keep)
    };
    let entries = fs::read_dir("/proc").map_err(fault::io_at("list", Path::new("/proc")))?;
    let pids = entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let users = Vec::from_iter(pids.filter_map(|pid| examine(pid, is_affected)));

    let own_unit = unit_of(Path::new("/proc/self"));
    let daemons = users
        .iter()
        .filter(|user| user.is_daemon && user.unit != own_unit && has_systemd());
    let mut units =
        BTreeMap::from_iter(daemons.filter_map(|user| Some((user.unit.clone()?, user.working_dir.clone()))));
    units.retain(|unit, _| !is_kept_unit(unit));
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

/// Stops the services that use the paths of the recovery, and records them. If the host has restarted and run them on
/// the `unfinished` paths, those count as not cleared.
pub(crate) fn stop(consent: &mut Consent, unfinished: &[PathBuf]) -> Result<()> {
    let units = find(consent)?;
    if units.is_empty() {
        return Ok(());
    }
    let before = running()?;
    if units.keys().any(|unit| before.contains(unit)) {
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
            .filter(|name| before.contains(*name) && !is_kept_unit(name))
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
    stopped
        .map(|(unit, _)| unit.clone())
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

pub(crate) fn has_systemd() -> bool {
    sd_notify::booted().unwrap_or(false)
}

pub(crate) fn exists(unit: &str) -> bool {
    has_systemd()
        && systemctl(&["show", "--value", "--property=LoadState", "--", unit])
            .is_ok_and(|state| state == "loaded")
}

/// Runs `systemctl`, and returns its output.
pub(crate) fn systemctl(arguments: &[&str]) -> Result<String> {
    let output = Command::new("systemctl").args(arguments).output();
    let output = output.map_err(fault::io_at("run", Path::new("systemctl")))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().replace('\n', " ");
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(fault::conflict(format!(
        "`systemctl {}` failed: {}",
        arguments.join(" "),
        text(&output.stderr)
    )))
}
