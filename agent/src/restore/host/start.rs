//! Starts a recovered host in order: the databases, then the services, then cron and the timers.

use super::{
    data::{self, server_of},
    environment, firewall, gates,
    inventory::{files::digest, network, units},
    services::{self, exists, full_name, list},
    surroundings,
    tools::{has_systemd, systemctl},
};
use crate::restore::consent::{Consent, Stage};
use holdfast_core::{Result, fault};
use holdfast_engine::setup::protect::host::remove_file;
use holdfast_inventory::{Inventory, roles::Role};
use holdfast_policy::host_recovery::Aspect;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// How long a service must keep running after its start. Most units do not report when they are ready.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// How long the services get to open their ports.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Without these files, Debian's cron and cronie run the `@reboot` jobs when they start.
const CRON_BOOT_MARKERS: [&str; 2] = ["/run/crond.reboot", "/run/cron.reboot"];
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Units that stay stopped, each with the paths that it lacks.
type Held<'c> = BTreeMap<&'c String, Vec<&'c Path>>;

/// The unit of each restored server, if it has one.
fn server_units(consent: &Consent) -> BTreeMap<&PathBuf, Option<String>> {
    let servers = consent.progress.servers.iter();
    let unit = |dir, kind: &String| services::unit_for(consent, server_of(kind)?, dir);
    servers.map(|(dir, kind)| (dir, unit(dir, kind))).collect()
}

pub(crate) fn databases(mut consent: Consent) -> Result<String> {
    // After a failed start, the administrator may have corrected one of the files that this installs.
    if !consent.progress.has_surroundings {
        surroundings::complete(&consent)?;
        consent.progress.has_surroundings = true;
        consent.save_progress()?;
    }
    if has_systemd() {
        systemctl(&["daemon-reload"])?;
    }
    let mut failures = Vec::new();
    if let Some(lost) = &consent.progress.lost
        && let Err(error) = environment::create_temporary_files(lost)
    {
        failures.push(error.to_string());
    }
    // A unit of the firewall may have failed for lack of a file that is restored by now.
    if let Some(lost) = consent.firewall_to_restore() {
        failures.extend(firewall::start(lost, "start")?);
    }
    consent.progress.failures = failures;
    let mut started = Vec::new();
    for (dir, unit) in server_units(&consent) {
        let kind = &consent.progress.servers[dir];
        let Some((driver, server)) = holdfast_drivers::setup(kind).zip(server_of(kind)) else {
            continue;
        };
        if let Some(unit) = &unit {
            systemctl(&["stop", "--", unit])?;
            server.stop(dir)?;
            data::link_separate_dir(&consent, server, dir)?;
            gates::open(|other| other == unit)?;
            if consent.lost_services().is_none() {
                systemctl(&["enable", "--", unit])?;
            }
            systemctl(&["start", "--", unit])?;
        }
        // Debian's unit for PostgreSQL succeeds even if the server does not start.
        if !driver.live_directories().contains(dir) {
            return Err(fault::conflict(match unit {
                Some(unit) => format!("no server runs in {}; see: journalctl -u {unit}", dir.display()),
                None => format!("no service was found for {}; start its server", dir.display()),
            }));
        }
        started.extend(unit);
    }
    consent.progress.stage = Stage::Started;
    consent.save_progress()?;
    Ok(format!("started {}", list(&started)))
}

/// The lost host's units that stay stopped. `--service` overrides that.
pub(crate) fn held(consent: &Consent) -> Held<'_> {
    let Some(lost) = consent.lost_services() else {
        return BTreeMap::new();
    };
    let decisions = &consent.progress.decisions;
    let is_restored = |path: &Path| consent.paths().any(|root| path.starts_with(root));
    let mut held = BTreeMap::new();
    for unit in lost
        .units
        .active
        .keys()
        .filter(|unit| !named(consent).contains(*unit))
    {
        let mut lacks = lost.lacks_of(unit, is_restored);
        lacks.retain(|(path, wanted)| *wanted != Some(digest(path)));
        // An empty database must not replace the real one without a decision about that server.
        if decisions.accepts(Aspect::Services) && !lost.is_server_unit(unit) {
            lacks.clear();
        }
        if !lacks.is_empty() || decisions.hold.contains(unit) {
            held.insert(unit, lacks.into_iter().map(|(path, _)| path).collect());
        }
    }
    held
}

fn named(consent: &Consent) -> BTreeSet<String> {
    consent
        .scope
        .services
        .iter()
        .map(|name| full_name(name))
        .collect()
}

/// Tries every service, so that one failure does not keep the others down.
pub(crate) fn services(consent: &Consent) -> Result<String> {
    let servers = server_units(consent);
    let unserved = servers.iter().filter(|(_, unit)| unit.is_none());
    let mut problems = consent.progress.failures.clone();
    problems.extend(unserved.map(|(dir, _)| {
        format!(
            "the server in {} runs without a service, so it does not start at boot",
            dir.display()
        )
    }));
    let servers = BTreeSet::from_iter(servers.into_values().flatten());
    let mut wanted = named(consent);
    if has_systemd() {
        surroundings::require_firewall(consent)?;
        let held = held(consent);
        gates::open(|unit| !held.keys().any(|name| *name == unit))?;
        if let Some(lost) = consent.lost_services() {
            let keeps = |unit: &String| wanted.contains(unit) || servers.contains(unit);
            problems.extend(switch_off(consent, lost, &held, &keeps));
        }
        problems.extend(enable(consent, &held)?);
        let restarted = restarted(consent, &held).into_iter();
        wanted.extend(restarted.filter(|unit| !servers.contains(unit) && exists(unit)));
        problems.extend(start_in_order(consent, &wanted, held.is_empty())?);
        gates::open(|_| true)?;
    } else if !wanted.is_empty() {
        problems.push(format!("this host has no systemd to start {}", list(&wanted)));
    }
    if problems.is_empty() {
        return Ok(format!("started {}", list(&wanted)));
    }
    Err(fault::conflict(problems.join("; ")))
}

/// The lost host's active units, and the stopped ones that only this host has.
fn restarted(consent: &Consent, held: &Held<'_>) -> BTreeSet<String> {
    let stopped = consent.progress.stopped.iter();
    let stopped = stopped.filter(|(_, dir)| !consent.progress.servers.contains_key(*dir));
    let mut units = BTreeSet::from_iter(stopped.map(|(unit, _)| unit.clone()));
    if let Some(lost) = consent.lost_services().map(|lost| &lost.units) {
        units.retain(|unit| !lost.is_switched_off(unit) && !lost.enabled.contains(unit));
        units.extend(
            lost.active
                .keys()
                .filter(|unit| Role::of(unit).is_managed())
                .cloned(),
        );
    }
    units.retain(|unit| !held.contains_key(unit));
    units
}

/// Enables the named units and those that the lost host had enabled, and disables those that it had started manually.
/// Returns the failures.
fn enable(consent: &Consent, held: &Held<'_>) -> Result<Vec<String>> {
    let present = units::read()?.0.enabled;
    let mut wanted = named(consent);
    let mut manual = Vec::new();
    if let Some(lost) = consent.lost_services().map(|lost| &lost.units) {
        let is_managed = |unit: &&String| Role::of(unit).is_managed() && !held.contains_key(*unit);
        let missing = lost.enabled.difference(&present).filter(is_managed);
        wanted.extend(missing.filter(|unit| exists(unit)).cloned());
        let is_manual = |unit: &&String| lost.active.contains_key(*unit) && !wanted.contains(*unit);
        manual.extend(
            present
                .difference(&lost.enabled)
                .filter(is_managed)
                .filter(is_manual),
        );
    }
    let disabled = manual.into_iter().map(|unit| ("disable", unit));
    let commands = disabled.chain(wanted.difference(&present).map(|unit| ("enable", unit)));
    let failures = commands.filter_map(|(verb, unit)| systemctl(&[verb, "--", unit]).err());
    Ok(failures.map(|error| error.to_string()).collect())
}

/// Starts the services with the jobs of a boot around them, and then the schedulers. Returns the problems.
fn start_in_order(consent: &Consent, units: &BTreeSet<String>, is_complete: bool) -> Result<Vec<String>> {
    let (schedulers, services): (Vec<&String>, _) =
        units.iter().partition(|unit| Role::of(unit) == Role::Scheduler);
    let (early_jobs, late_jobs) = split_by_order(boot_jobs(consent)?, &services);
    let mut problems = run_jobs(&early_jobs, is_complete);
    start_all(consent, &services)?;
    await_ports(consent, &services)?;
    problems.extend(run_jobs(&late_jobs, is_complete));
    if consent.lost_services().is_some() {
        for marker in CRON_BOOT_MARKERS {
            remove_file(Path::new(marker))?;
        }
    }
    start_all(consent, &schedulers)?;
    await_ports(consent, &schedulers)?;
    problems.extend(unsteady(units)?);
    Ok(problems)
}

/// Stops and disables the held units, and those that the lost host had switched off. Returns the failures.
fn switch_off(
    consent: &Consent,
    lost: &Inventory,
    held: &Held<'_>,
    keeps: &dyn Fn(&String) -> bool,
) -> Vec<String> {
    let present = match units::read() {
        Ok((present, _)) => present,
        Err(error) => return vec![error.to_string()],
    };
    let used = (present.enabled.iter().chain(present.active.keys())).chain(consent.progress.stopped.keys());
    let masked = lost.units.masked.difference(&present.masked);
    let unwanted = used
        .chain(masked)
        .filter(|unit| Role::of(unit).is_managed() && lost.units.is_switched_off(unit));
    let switch_off = |unit: &String| {
        systemctl(&["disable", "--now", "--", unit])?;
        // A generator or a dependency would still start these.
        let is_enabled = systemctl(&["is-enabled", "--", unit]).is_ok_and(|state| state == "enabled-runtime");
        let is_packaged = !Path::new(holdfast_engine::running::UNIT_DIR).join(unit).exists();
        if is_packaged && (is_enabled || lost.is_server_unit(unit) || lost.units.masked.contains(unit)) {
            systemctl(&["mask", "--", unit])?;
        }
        Result::<()>::Ok(())
    };
    let units = BTreeSet::from_iter(unwanted.chain(held.keys().copied()));
    let units = units.into_iter().filter(|unit| !keeps(unit) && exists(unit));
    units
        .filter_map(|unit| Some(switch_off(unit).err()?.to_string()))
        .collect()
}

/// The administrator's units that run once at each boot.
fn boot_jobs(consent: &Consent) -> Result<units::Table> {
    let lost = consent.lost_services().map(|lost| &lost.units);
    let inactive = lost.into_iter().flat_map(|lost| {
        lost.enabled
            .iter()
            .filter(|unit| !lost.active.contains_key(*unit))
    });
    let mut jobs = units::show(
        inactive
            .filter(|unit| Role::of(unit) == Role::Service && !unit.contains("@."))
            .map(String::as_str),
    )?;
    jobs.retain(|_, unit| {
        unit.get("Type") == "oneshot" && unit.is_hand_written() && unit.get("TriggeredBy").is_empty()
    });
    // A unit that only a shutdown wants is not among the dependencies of a boot.
    let at_boot = systemctl(&["list-dependencies", "--plain", "--full", "multi-user.target"])?;
    jobs.retain(|name, _| at_boot.split_whitespace().any(|unit| unit == name));
    Ok(jobs)
}

/// Returns the units that need not wait for any of `services`, and the others.
fn split_by_order(units: units::Table, services: &[&String]) -> (Vec<String>, Vec<String>) {
    let is_early = |name: &String| {
        let mut predecessors = units[name].get("After").split(' ');
        !predecessors.any(|unit| services.iter().any(|service| *service == unit))
    };
    units.keys().cloned().partition(is_early)
}

/// Returns the problems. Unless the host `is_complete`, a job could act on missing data.
fn run_jobs(jobs: &[String], is_complete: bool) -> Vec<String> {
    let run = |job: &String| match is_complete {
        true => systemctl(&["start", "--", job])
            .err()
            .map(|error| error.to_string()),
        false => Some(format!(
            "{job} was not run, because other units are stopped (run it after them)"
        )),
    };
    jobs.iter().filter_map(run).collect()
}

/// systemd orders the jobs of one command. A running service is restarted, so that it reads the restored configuration.
fn start_all(consent: &Consent, units: &[&String]) -> Result<()> {
    let has_process = |unit: &&String| {
        let active = consent
            .lost_services()
            .and_then(|lost| lost.units.active.get(*unit));
        unit.ends_with(".service") && active.is_none_or(|unit| !unit.has_exited)
    };
    let (restarted, started): (Vec<&String>, _) = units.iter().copied().partition(has_process);
    // Sockets are among the early units. One cannot start while its service is running.
    let (early, late) = split_by_order(units::show(started.iter().map(|unit| unit.as_str()))?, &restarted);
    let restarted = Vec::from_iter(restarted.into_iter().cloned());
    for (verb, units) in [("start", early), ("restart", restarted), ("start", late)] {
        let arguments = Vec::from_iter([verb, "--"].into_iter().chain(units.iter().map(String::as_str)));
        // `unsteady` reports each unit that has failed.
        if !units.is_empty()
            && let Err(error) = systemctl(&arguments)
        {
            tracing::warn!(%error, "some units did not start");
        }
    }
    Ok(())
}

/// Waits until these units have the ports that they had on the lost host, or have stopped.
fn await_ports(consent: &Consent, units: &[&String]) -> Result<()> {
    let Some(lost) = consent.lost_services() else {
        return Ok(());
    };
    let is_awaited = |unit: &&String| {
        units.contains(unit)
            && unit.ends_with(".service")
            && lost
                .units
                .active
                .get(*unit)
                .is_some_and(|unit| unit.is_application)
    };
    let started = Instant::now();
    while started.elapsed() < LISTEN_TIMEOUT {
        let open = BTreeSet::from_iter(
            network::listening_sockets()?
                .iter()
                .map(|socket| socket.local.port()),
        );
        let closed = lost.listeners.iter().filter(|(port, _)| !open.contains(port));
        let mut waiting = closed.filter_map(|(_, listener)| listener.unit.as_ref().filter(is_awaited));
        if !waiting.any(|unit| systemctl(&["is-active", "--", unit]).is_ok()) {
            break;
        }
        pause(POLL_INTERVAL);
    }
    Ok(())
}

/// Describes the units that do not keep running.
fn unsteady(units: &BTreeSet<String>) -> Result<Vec<String>> {
    if units.is_empty() {
        return Ok(Vec::new());
    }
    let before = units::show(units.iter().map(String::as_str))?;
    pause(SETTLING_TIME);
    let after = units::show(units.iter().map(String::as_str))?;
    let is_steady = |name: &String, unit: &units::Properties| {
        unit.get("ActiveState") == "active"
            && before
                .get(name)
                .is_some_and(|before| before.get("InvocationID") == unit.get("InvocationID"))
    };
    let failed = after.iter().filter(|(name, unit)| !is_steady(name, unit));
    Ok(failed
        .map(|(name, _)| format!("{name} does not keep running (see `journalctl -u {name}`)"))
        .collect())
}

/// A parked thread can wake early.
fn pause(duration: Duration) {
    let started = Instant::now();
    while let Some(remaining) = duration.checked_sub(started.elapsed()) {
        std::thread::park_timeout(remaining);
    }
}
