//! The built-in commands of the recovery of a lost host. Each can be repeated.

use super::command;
use crate::restore::{
    consent::{Consent, Stage},
    host::{
        data::server_of,
        services::{self, systemctl},
    },
};
use holdfast_core::{Fault, Result, fault, shell};
use holdfast_engine::{blocking::blocking, job_context::JobContext, running::RunningAgent};
use holdfast_net::durable;
use holdfast_policy::host_recovery::{START_DATABASES, START_SERVICES, STOP};
use holdfast_restore::command::{CommandLine, Invocation, Process};
use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

/// Maximum size of the output of `protect` that is searched for its problems.
const LOG_MAX: usize = 4 << 20;
/// How long a service gets to fail after its start. Most units do not report when they are ready.
const SETTLING_TIME: Duration = Duration::from_secs(3);

pub(super) async fn run(context: &JobContext, name: &str, timeout: Option<Duration>) -> Result<String> {
    let mut consent = Consent::require(&context.config.state_dir)?;
    match (name, consent.progress.stage) {
        (STOP, _) => {
            consent.progress.aside = consent.aside_root().join(context.job.to_string());
            blocking(move || stop(consent)).await
        }
        (START_DATABASES, Stage::Restoring | Stage::Started) => {
            blocking(move || start_databases(consent)).await
        }
        (START_SERVICES, Stage::Started) => blocking(move || start_services(&consent)).await,
        (_, Stage::Started) => protect(context, name, timeout).await,
        _ => Err(fault::conflict(
            "the earlier steps of the recovery have not run on this host",
        )),
    }
}

fn list<'u>(units: impl IntoIterator<Item = &'u String>) -> String {
    let list = Vec::from_iter(units.into_iter().map(String::as_str)).join(", ");
    if list.is_empty() {
        "no service".into()
    } else {
        list
    }
}

/// Returns warnings about the services that the recovery would stop and start.
pub(super) async fn preview(consent: &mut Consent) -> Result<Vec<String>> {
    consent.require_unused()?;
    let owned = consent.clone();
    consent.progress.cleared.clear();
    consent
        .progress
        .stopped
        .extend(blocking(move || services::find(&owned)).await?);
    let stopped = &consent.progress.stopped;
    let unknown =
        (consent.scope.services.iter()).filter(|name| !stopped.contains_key(&services::full_name(name)));
    let mut warnings = vec![format!(
        "the recovery stops and restarts {}",
        list(stopped.keys())
    )];
    warnings.extend(
        unknown.map(|name| format!("there is no service {name}, unless the recovery restores its unit")),
    );
    Ok(warnings)
}

fn stop(mut consent: Consent) -> Result<String> {
    consent.require_unused()?;
    consent.progress.stage = Stage::Restoring;
    consent.progress.cleared.clear();
    consent.progress.begun.clear();
    services::stop(&mut consent, &[])?;
    // An abandoned run may have started servers.
    for (dir, kind) in std::mem::take(&mut consent.progress.servers) {
        server_of(&kind).map_or(Ok(()), |server| server.stop(&dir))?;
    }
    consent.save_progress()?;
    Ok(format!(
        "stopped {}; replaced files go to {}",
        list(consent.progress.stopped.keys()),
        consent.progress.aside.display()
    ))
}

fn start_databases(mut consent: Consent) -> Result<String> {
    if services::has_systemd() {
        systemctl(&["daemon-reload"])?;
    }
    let mut results = Vec::new();
    for (dir, kind) in &consent.progress.servers {
        let Some((driver, server)) = holdfast_drivers::setup(kind).zip(server_of(kind)) else {
            continue;
        };
        let unit = services::unit_for(&consent, server, dir);
        if let Some(unit) = &unit {
            systemctl(&["stop", "--", unit])?;
            server.stop(dir)?;
            systemctl(&["enable", "--now", "--", unit])?;
        }
        // Debian's unit for PostgreSQL succeeds even if the server does not start.
        let (is_running, dir) = (driver.live_directories().contains(dir), dir.display());
        results.push(match (unit, is_running) {
            (Some(unit), true) => format!("started {unit}"),
            (None, true) => {
                format!("the server in {dir} runs without a service, so it does not start at boot")
            }
            (Some(unit), false) => {
                return Err(fault::conflict(format!(
                    "no server runs in {dir}; see: journalctl -u {unit}"
                )));
            }
            (None, false) => {
                return Err(fault::conflict(format!(
                    "no service was found for {dir}; start its server"
                )));
            }
        });
    }
    consent.progress.stage = Stage::Started;
    consent.save_progress()?;
    Ok(if results.is_empty() {
        "no database server was restored".into()
    } else {
        results.join("; ")
    })
}

/// Tries every service, so that one failure does not keep the others down.
fn start_services(consent: &Consent) -> Result<String> {
    let named = BTreeSet::from_iter(
        consent
            .scope
            .services
            .iter()
            .map(|name| services::full_name(name)),
    );
    let stopped = consent
        .progress
        .stopped
        .iter()
        .filter(|(_, dir)| !consent.progress.servers.contains_key(*dir));
    let mut units = Vec::from_iter(BTreeSet::from_iter(stopped.map(|(unit, _)| unit).chain(&named)));
    // A socket cannot start while its service is running.
    units.sort_by_key(|unit| unit.ends_with(".service"));
    let mut problems = Vec::new();
    for unit in &units {
        let verb: &[&str] = if named.contains(*unit) {
            &["enable", "--now"]
        } else {
            &["start"]
        };
        problems.extend(
            systemctl(&[verb, &["--", unit]].concat())
                .err()
                .map(|error| error.to_string()),
        );
    }
    if problems.is_empty() && !units.is_empty() {
        std::thread::park_timeout(SETTLING_TIME);
        let inactive = units
            .iter()
            .filter(|unit| systemctl(&["is-active", "--", unit]).is_err());
        problems.extend(inactive.map(|unit| format!("{unit} is not running; see: journalctl -u {unit}")));
    }
    if problems.is_empty() {
        return Ok(format!("started {}", list(units)));
    }
    Err(fault::conflict(problems.join("; ")))
}

/// Runs `protect recovered`, which allows only the data that this host has restored.
async fn protect(context: &JobContext, name: &str, timeout: Option<Duration>) -> Result<String> {
    let state_dir = context.config.state_dir.clone();
    let agent = RunningAgent::find(&state_dir)
        .ok_or_else(|| fault::conflict("the agent was not found; restart it"))?;
    let program = std::env::current_exe().map_err(fault::io_at("find", Path::new("holdfast-agent")))?;
    let [program, config] = [program, agent.config].map(|path| shell::quoted(&path.to_string_lossy()));
    let invocation = Invocation {
        label: "`holdfast-agent protect recovered`".into(),
        line: CommandLine::script(&format!(
            "exec {program} protect recovered --yes --config {config}"
        ))
        .map_err(fault::internal)?,
        working_dir: Some("/".into()),
        timeout,
        isolation: None,
    };
    let (log, cancel) = (command::log_path(context, name), Arc::clone(&context.cancel));
    blocking(move || {
        if let Err(error) = Process::start_logged(&invocation, command::open_log(&log)?, &cancel)?.wait() {
            let output = durable::read_text(&log, LOG_MAX).unwrap_or_default();
            let start = output
                .find("NOT PROTECTED: ")
                .or_else(|| output.rfind("holdfast-agent: "));
            let problems = start.map_or_else(
                || error.to_string(),
                |start| Vec::from_iter(output[start..].split_whitespace()).join(" "),
            );
            return Err(Fault::new(
                error.kind,
                format!("the data is restored, but see {}: {problems}", log.display()),
            ));
        }
        Consent::revoke(&state_dir)?;
        Ok("the restored data is protected".into())
    })
    .await
}
